//! Long-lived clients across restarts, kills, freezes and clock steps. Scope: one phase after the last cycle, because a
//! restart would hide the leaks that the cycles look for.
//! Invariants: every acknowledged record reaches the subscriber once and the group at least once; nothing is dead-lettered;
//! no client fails.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use felix_sdk::{Bytes, Client, Condition, Group, Publisher, Start, Subscription};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::SoakError;
use super::site::{self, Site};
use super::steady::{Checked, PATIENCE, acked, mixed_len, read, record};
use super::tally::{Ledger, Part};
use crate::cluster::Cluster;

const STREAM: &str = "soak-restarts";
const IDLE_STREAM: &str = "soak-idle";
/// Routing keys; each has its own sequence of records.
const KEYS: u32 = 4;
const PACE: Duration = Duration::from_millis(10);
/// Records of each key that must be acknowledged between two restarts.
const RECORDS_PER_RUN: u64 = 16;
const VISIBILITY: Duration = Duration::from_secs(3);
/// Longer than the visibility timeout, the connection idle timeout and the idle stream's retention.
const PAUSE: Duration = Duration::from_secs(site::IDLE.as_secs() + 1);
/// Readers pause once per this many records.
const PAUSE_EVERY: u64 = 256;
/// The broker is frozen once per this many restarts.
const FREEZE_EVERY: u32 = 10;
/// One record in this many has `LARGE_BYTES`.
const LARGE_EVERY: u64 = 199;
const LARGE_BYTES: usize = 1 << 20;
/// Names a file with the offset of the broker's wall clock. Only builds with debug assertions read it.
const CLOCK_ENV: &str = "FELIX_FAILPOINT_CLOCK";
/// Successive offsets. Every step is longer than `LOCK_TTL`, and tokens stay valid throughout.
const CLOCK_OFFSETS_MS: [i64; 3] = [0, 120_000, -25_000];
const LOCK_TTL: Duration = Duration::from_secs(20);

/// How many records of each key are acknowledged. The sender is dropped when the writer ends.
type Progress = watch::Receiver<u64>;

/// Restarts the broker `restarts` times. It blocks its thread meanwhile, so the clients run as tasks.
///
/// # Errors
/// The broker did not come back, or a client failed for good.
pub(crate) async fn run(broker: &mut Cluster, site: &Site, restarts: u32) -> Result<Ledger, SoakError> {
    let shards = site::SHARDS.to_string();
    for (name, limit, value) in
        [(STREAM, "--retention-bytes", "128MiB"), (IDLE_STREAM, "--retention-age", "1s")]
    {
        broker.felix(&["stream", "create", name, "--durable", "--shards", &shards, limit, value])?;
    }
    let clients: [Client; 3] = [site.client().await?, site.client().await?, site.client().await?];
    let [writing, reading, consuming] = &clients;
    let ((stop, stopped), (written, progress)) = (watch::channel(false), watch::channel(0));
    let subscription = reading.subscribe(STREAM).from(Start::Earliest).buffer_bytes(64 << 10).open().await?;
    let tasks = [
        tokio::spawn(write(writing.publisher(STREAM).open().await?, written, stopped.clone())),
        tokio::spawn(write_rarely(writing.publisher(IDLE_STREAM).open().await?, stopped)),
        tokio::spawn(subscribe(subscription, progress.clone())),
        tokio::spawn(consume(consuming.group(STREAM, "slow")?.visibility(VISIBILITY), progress.clone())),
    ];
    let mut ledger = disrupt(broker, site, restarts, progress).await?;
    stop.send_replace(true);
    for task in tasks {
        let ended = timeout(3 * PATIENCE, task).await.map_err(|_| SoakError::Late(3 * PATIENCE.as_secs()))?;
        ledger.add(ended??);
    }
    for client in clients {
        client.close().await;
    }
    Ok(ledger)
}

/// Alternates between killing the broker and restarting both servers gracefully.
async fn disrupt(
    broker: &mut Cluster,
    site: &Site,
    restarts: u32,
    mut progress: Progress,
) -> Result<Ledger, SoakError> {
    let mut ledger = Ledger::default();
    let clock = broker.ready_file().with_file_name("clock-offset");
    broker.set_env(CLOCK_ENV, &clock);
    if !cfg!(debug_assertions) {
        ledger.say(Part::ClockSteps, || {
            "skipped: stepping the clock needs a build with `--profile ci`".to_owned()
        });
    }
    for round in 0..restarts {
        let goal = *progress.borrow() + RECORDS_PER_RUN;
        if progress.wait_for(|written| *written >= goal).await.is_err() {
            // The writer has failed and reports why.
            break;
        }
        if cfg!(debug_assertions) && round > 0 {
            step_clock(site, &clock, round, &mut ledger).await?;
        }
        if round % FREEZE_EVERY == 3 {
            broker.freeze_broker(PAUSE);
            sleep(Duration::from_millis(500)).await;
        }
        if round % 2 == 1 {
            broker.kill_broker()?;
        } else if broker.restart()? != Some(0) {
            ledger.wrong(Part::RestartStream, || format!("the shutdown of round {round} failed"));
        }
    }
    Ok(ledger)
}

/// Steps the clock. A lock taken before the step and one taken after it must each have a single winner.
async fn step_clock(site: &Site, clock: &Path, round: u32, ledger: &mut Ledger) -> Result<(), SoakError> {
    let client = site.client().await?;
    let (cache, began) = (client.cache(site::CACHE)?, Instant::now());
    let mut lock = async |name: &str, wins: bool| {
        let key = format!("lock/{round}/{name}");
        let outcome = cache.put_if(&key, "held", LOCK_TTL, Condition::Absent).await;
        if ledger.count(Part::ClockSteps, outcome)?.applied != wins && began.elapsed() < LOCK_TTL {
            ledger.wrong(Part::ClockSteps, || format!("{key} does not have exactly one winner"));
        }
        Ok::<(), SoakError>(())
    };
    lock("before", true).await?;
    let staged = clock.with_extension("new");
    std::fs::write(&staged, CLOCK_OFFSETS_MS[round as usize % CLOCK_OFFSETS_MS.len()].to_string())?;
    std::fs::rename(staged, clock)?;
    for (name, wins) in [("after", true), ("after", false), ("before", false)] {
        lock(name, wins).await?;
    }
    client.close().await;
    Ok(())
}

async fn write(
    publisher: Publisher,
    written: watch::Sender<u64>,
    stopped: watch::Receiver<bool>,
) -> Result<Ledger, SoakError> {
    let (mut ledger, mut number) = (Ledger::default(), 0);
    while !*stopped.borrow() {
        for key in 0..KEYS {
            let index = number * u64::from(KEYS) + u64::from(key);
            let len = if index.is_multiple_of(LARGE_EVERY) { LARGE_BYTES } else { mixed_len(index) };
            publisher.send(record(0, key, number, len), Bytes::from(format!("key-{key}"))).await?.await?;
            ledger.published(Part::RestartStream, 1, &Ok(()));
            sleep(PACE).await;
        }
        number += 1;
        written.send_replace(number);
    }
    Ok(ledger)
}

/// A restart may leave one of its publishes with an unknown outcome, but none may be refused.
async fn write_rarely(publisher: Publisher, mut stopped: watch::Receiver<bool>) -> Result<Ledger, SoakError> {
    let mut ledger = Ledger::default();
    loop {
        let outcome = acked(publisher.send("rare", Bytes::from_static(b"key"))).await;
        ledger.published(Part::IdleProducer, 1, &outcome);
        if let Err(error) = outcome {
            ledger.part(Part::IdleProducer).wrong += u64::from(!error.is_outcome_unknown());
            return Ok(ledger);
        }
        if timeout(PAUSE, stopped.changed()).await.is_ok() {
            return Ok(ledger);
        }
    }
}

/// Waits for the writer to end and returns its final count.
async fn finished(progress: &mut Progress) -> u64 {
    while progress.changed().await.is_ok() {}
    *progress.borrow()
}

async fn pause_sometimes(received: u64, progress: &mut Progress) {
    if received % PAUSE_EVERY == RECORDS_PER_RUN {
        let _ = timeout(PAUSE, finished(progress)).await;
    }
}

async fn subscribe(mut events: Subscription, mut progress: Progress) -> Result<Ledger, SoakError> {
    let mut checked = Checked::new(Part::RestartStream, 0);
    let end = loop {
        tokio::select! {
            Some(item) = events.next() => checked.handle_event(item),
            end = finished(&mut progress) => break end,
        }
        pause_sometimes(checked.count(), &mut progress).await;
    };
    let expected: Vec<_> = (0..KEYS).map(|key| (key, end, BTreeSet::new())).collect();
    Ok(checked.finish(&mut events, &expected).await)
}

async fn consume(group: Group, mut progress: Progress) -> Result<Ledger, SoakError> {
    const PART: Part = Part::RestartGroup;
    let mut deliveries = group.deliveries().wait(Duration::from_millis(250)).open().await?;
    let (mut ledger, mut seen) = (Ledger::default(), BTreeSet::new());
    let (mut expected, mut deadline) = (None, Instant::now());
    while expected.is_none_or(|records| (seen.len() as u64) < records) {
        let item = tokio::select! {
            item = deliveries.next() => item,
            end = finished(&mut progress), if expected.is_none() => {
                (expected, deadline) = (Some(end * u64::from(KEYS)), Instant::now() + PATIENCE);
                continue;
            }
            () = tokio::time::sleep_until(deadline), if expected.is_some() => None,
        };
        let Some(delivery) = item.transpose().map_err(|failed| *failed.error)? else { break };
        // A restart voids the claim, and the record is delivered again.
        drop(group.ack(delivery.claim).await);
        match read(&delivery.payload) {
            Some(id) if seen.insert(id) => pause_sometimes(seen.len() as u64, &mut progress).await,
            Some(_) => {}
            None => ledger.wrong(PART, || format!("{:?} is corrupt", delivery.claim)),
        }
    }
    deliveries.stop().await;
    let (records, seen) = (finished(&mut progress).await * u64::from(KEYS), seen.len() as u64);
    let tally = ledger.part(PART);
    (tally.asked, tally.done, tally.told, tally.missing) =
        (records, records, seen, records.saturating_sub(seen));
    for shard in 0..site::SHARDS {
        for offset in group.dead_letters(shard).await? {
            ledger.wrong(PART, || format!("{shard}/{offset} was dead-lettered"));
        }
    }
    Ok(ledger)
}
