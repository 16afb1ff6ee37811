//! A broker with durable streams, synced on commit, is killed again and again: at random times and at failpoints
//! (`durable::places`). It must restart from the same directory with every acknowledged record at its offset, with the
//! same bytes, and with nothing that was not sent.
//!
//! `FELIX_KILLS=1000` kills that often, `SEED=n` replays the choices (not the timing).

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use crate::durable::ledger::{Content, Ledger};
use crate::durable::places::{DELETING, PLACES, Place};
use crate::durable::reading::{Live, read};
use crate::durable::writing::Writer;
use crate::support::cluster::{SMALL_FILES, TestCluster};
use crate::support::{DEADLINE, seed};
use felix_harness::{Server, Signal, wait_for};
use felix_sdk::Client;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Every incarnation has this name, to check that nothing from an earlier one shows.
const STREAM: &str = "s";
const SHARDS: u32 = 4;
/// Kills per stream. The stream is then deleted and recreated.
const DEATHS_OF_A_STREAM: u32 = 8;
/// How long to wait for a failpoint to be reached.
const PATIENCE: Duration = Duration::from_millis(2_500);
/// The retention per shard of every fourth stream.
const RETENTION_BYTES: u64 = 3 << 20;
/// A kill at a random time comes within this period.
const LONGEST_WRITING_MS: u64 = 600;

/// What has been done so far.
#[derive(Default)]
struct Tally {
    kills: u32,
    orderly: u32,
    /// Failpoints that killed the broker, and those that were never reached.
    reached: BTreeMap<&'static str, u32>,
    missed: BTreeMap<&'static str, u32>,
    acked: usize,
    unknown: usize,
    starts: u32,
    start_ms_max: u128,
}

struct Run {
    cluster: TestCluster,
    rng: StdRng,
    kills_wanted: u32,
    tally: Tally,
    /// The position in the rotation of failpoints.
    turn: usize,
    deletions: usize,
    broker: Option<Server>,
    verbose: bool,
}

/// One incarnation of the stream, and its clients.
struct Incarnation {
    client: Client,
    writer: Writer,
    live: Live,
    idempotent: bool,
    /// Retention removes what is old.
    trimmed: bool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_acknowledged_survives_every_kill_and_nothing_else_appears() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seed = seed().unwrap_or_else(rand::random);
    let kills_wanted = u32::try_from(number("FELIX_KILLS").unwrap_or(100)).unwrap();
    eprintln!("SEED={seed}");
    let began = Instant::now();
    let mut run = Run {
        cluster: TestCluster::stopped(&SMALL_FILES),
        rng: StdRng::seed_from_u64(seed),
        kills_wanted,
        tally: Tally::default(),
        turn: 0,
        deletions: 0,
        broker: None,
        verbose: number("FELIX_KILLS_VERBOSE").is_some(),
    };
    run.start(None);
    let mut incarnation = 0;
    while run.tally.kills < kills_wanted {
        incarnation += 1;
        if let Err(why) = run.live(incarnation).await {
            panic!("SEED={seed}, stream {incarnation}, after {} kills: {why}", run.tally.kills);
        }
    }
    run.broker.take().unwrap().stop();
    run.cluster.broker.assert_no_complaint();
    run.tally.show(began.elapsed());
    if kills_wanted >= 100 {
        assert!(run.tally.reached.len() >= 20, "SEED={seed}: only {:?} were reached", run.tally.reached);
    }
}

impl Run {
    /// Runs one stream from creation to deletion.
    async fn live(&mut self, number: u64) -> Result<(), String> {
        let trimmed = number.is_multiple_of(4);
        self.cluster.stream_of_bytes(STREAM, SHARDS, trimmed.then_some(RETENTION_BYTES));
        let client = self.cluster.sdk_client().await;
        let idempotent = number % 2 == 1;
        let ledger = Ledger::new(number, SHARDS);
        let mut writer = Writer::open(&client, STREAM, idempotent, ledger).await;
        // The first record is published once the stream is served, so the reader sees all records.
        let live = Live::open(&client, STREAM, writer.ledger.clone()).await;
        let ends = writer.append_to_each().await?;
        wait_for("only the logs of this incarnation", || self.cluster.broker.logs().len() == SHARDS as usize);
        let mut incarnation = Incarnation { client, writer, live, idempotent, trimmed };
        incarnation.verify(&ends).await?;
        for _ in 0..DEATHS_OF_A_STREAM {
            if self.tally.kills >= self.kills_wanted {
                break;
            }
            self.die_and_return(&mut incarnation).await?;
        }
        self.tally.acked += incarnation.writer.ledger.lock().unwrap().acked();
        self.tally.unknown += incarnation.writer.ledger.lock().unwrap().unknown();
        self.delete()
    }

    /// Deletes the stream, kills the broker during the deletion, and checks that it restarts without the stream.
    fn delete(&mut self) -> Result<(), String> {
        let place = &DELETING[self.deletions % DELETING.len()];
        self.deletions += 1;
        self.kill_now();
        self.start(Some(place));
        self.cluster.delete(STREAM);
        if let Some(mut broker) = self.broker.take() {
            let status = broker.wait_for(PATIENCE);
            broker.kill();
            self.count(Some(place), status)?;
        }
        self.start(None);
        // A broker that died before it recorded the deletion finds the tombstone.
        wait_for("the removal of a deleted stream", || self.cluster.broker.logs().is_empty());
        Ok(())
    }

    /// Writes, kills the broker and restarts it. A third of the time it is killed and restarted again before any write.
    async fn die_and_return(&mut self, incarnation: &mut Incarnation) -> Result<(), String> {
        let place = self.rng.random_bool(0.6).then(|| self.next_place());
        match place {
            Some(place) if place.name.starts_with("recovery.") => {
                self.write_and_kill(incarnation, None).await?;
                self.start(Some(place));
            }
            Some(place) if place.name.starts_with("stop.") => self.write_and_stop(incarnation, place).await?,
            _ => self.write_and_kill(incarnation, place).await?,
        }
        if self.broker.is_none() {
            self.start(None);
        }
        incarnation.writer.settle().await?;
        let ends = incarnation.writer.append_to_each().await?;
        let content = incarnation.verify(&ends).await?;
        if self.rng.random_bool(0.3) {
            // Nothing has changed since: the second start finds what the first found.
            self.kill_now();
            self.start(None);
            let again = incarnation.verify(&ends).await?;
            same(&again, &content, incarnation.trimmed).map_err(|why| format!("a second start: {why}"))?;
        }
        Ok(())
    }

    fn next_place(&mut self) -> &'static Place {
        let place = &PLACES[self.turn % PLACES.len()];
        self.turn += 1;
        place
    }

    /// Writes until the broker is dead: at `place` if it is reached, otherwise at a random time.
    async fn write_and_kill(
        &mut self,
        incarnation: &mut Incarnation,
        place: Option<&'static Place>,
    ) -> Result<(), String> {
        if let Some(place) = place {
            // The failpoint can only be set at startup.
            self.kill_now();
            self.start(Some(place));
        }
        let Some(mut broker) = self.broker.take() else {
            // It was reached before anything was written.
            return Ok(());
        };
        let wait = match place {
            Some(_) => PATIENCE,
            None => Duration::from_millis(self.rng.random_range(0..LONGEST_WRITING_MS)),
        };
        let killing = tokio::task::spawn_blocking(move || {
            let status = broker.wait_for(wait);
            broker.kill();
            status
        });
        let mut ended = None;
        let over = async { ended = Some(killing.await) };
        incarnation.writer.write_until(&mut self.rng, over).await?;
        let by_itself = ended.and_then(Result::ok).flatten();
        self.count(place, by_itself)
    }

    /// Writes for a while, then starts a graceful shutdown during which `place` kills the broker.
    async fn write_and_stop(
        &mut self,
        incarnation: &mut Incarnation,
        place: &'static Place,
    ) -> Result<(), String> {
        self.kill_now();
        self.start(Some(place));
        let Some(mut broker) = self.broker.take() else { return Ok(()) };
        let wait = tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..200)));
        incarnation.writer.write_until(&mut self.rng, wait).await?;
        broker.signal(Signal::TERM);
        let waiting = tokio::task::spawn_blocking(move || broker.wait());
        let mut ended = None;
        incarnation.writer.write_until(&mut self.rng, async { ended = Some(waiting.await) }).await?;
        let status = ended.and_then(Result::ok).ok_or("the broker was not waited for")?;
        if was_killed(status) {
            return self.count(Some(place), Some(status));
        }
        if !status.success() {
            return Err(format!("a stopped broker left with {status}"));
        }
        self.tally.orderly += 1;
        *self.tally.missed.entry(place.name).or_default() += 1;
        Ok(())
    }

    fn count(&mut self, place: Option<&'static Place>, by_itself: Option<ExitStatus>) -> Result<(), String> {
        self.tally.kills += 1;
        match (place, by_itself) {
            (Some(place), Some(status)) if was_killed(status) => {
                *self.tally.reached.entry(place.name).or_default() += 1;
            }
            (_, Some(status)) => return Err(format!("the broker ended by itself with {status}")),
            (Some(place), None) => *self.tally.missed.entry(place.name).or_default() += 1,
            (None, None) => {}
        }
        Ok(())
    }

    fn kill_now(&mut self) {
        if let Some(mut broker) = self.broker.take() {
            broker.kill();
            self.tally.kills += 1;
        }
    }

    /// Starts the broker. If `place` kills it during startup, no broker is left running.
    fn start(&mut self, place: Option<&'static Place>) {
        let failpoint =
            place.map(|place| format!("{}:{}", place.name, self.rng.random_range(1..=place.times)));
        if self.verbose {
            eprintln!("{} kills, {failpoint:?}", self.tally.kills);
        }
        let began = Instant::now();
        let started = tokio::task::block_in_place(|| self.cluster.broker.launch(failpoint.as_deref()));
        self.tally.starts += 1;
        self.tally.start_ms_max = self.tally.start_ms_max.max(began.elapsed().as_millis());
        match (started, place) {
            (Ok(running), Some(place)) if place.name.starts_with("recovery.") => {
                *self.tally.missed.entry(place.name).or_default() += 1;
                self.broker = Some(running);
            }
            (Ok(running), _) => self.broker = Some(running),
            (Err(status), Some(place)) if was_killed(status) => {
                self.tally.kills += 1;
                *self.tally.reached.entry(place.name).or_default() += 1;
            }
            (Err(status), _) => panic!("the broker ended with {status}\n{}", self.cluster.broker.log()),
        }
    }
}

impl Incarnation {
    /// Reads everything there is, compares it with what was published and with what the live reader saw.
    async fn verify(&mut self, ends: &BTreeMap<u32, u64>) -> Result<Content, String> {
        let end = Instant::now() + DEADLINE;
        let content = loop {
            match read(&self.client, STREAM, &self.writer.ledger, ends).await {
                // A broker that has just restarted applies overdue retention, and may overtake a slow reader, which
                // then starts over.
                Err(why) if self.trimmed && why.contains("no longer available") && Instant::now() < end => {}
                read => break read?,
            }
        };
        let seen = self.live.reached(ends).await?;
        same(&seen, &content, self.trimmed).map_err(|why| format!("the live reader: {why}"))?;
        let ledger = self.writer.ledger.lock().unwrap();
        // It has seen everything since the first record, also what retention has removed.
        ledger.check(&seen)?;
        if self.idempotent && ledger.unknown() > 0 {
            let why = ledger.why_unknown.as_deref().unwrap_or_default();
            return Err(format!("{} records of a producer have an unknown outcome: {why}", ledger.unknown()));
        }
        Ok(content)
    }
}

fn was_killed(status: ExitStatus) -> bool {
    status.signal() == Some(Signal::KILL.as_raw())
}

/// Checks that two readers saw the same records. With retention, only the offsets that both saw are compared.
fn same(one: &Content, other: &Content, trimmed: bool) -> Result<(), String> {
    let none = BTreeMap::new();
    for shard in 0..SHARDS {
        let (one, other) = (one.get(&shard).unwrap_or(&none), other.get(&shard).unwrap_or(&none));
        let first = |held: &BTreeMap<u64, _>| held.first_key_value().map(|(offset, _)| *offset);
        let from = if trimmed { first(one).max(first(other)).unwrap_or(0) } else { 0 };
        if !one.range(from..).eq(other.range(from..)) {
            return Err(format!("shard {shard} from {from}: {} records and {}", one.len(), other.len()));
        }
    }
    Ok(())
}

impl Tally {
    fn show(&self, took: Duration) {
        eprintln!(
            "{} kills, {} orderly stops, {} starts (longest {} ms), {} records acked, {} unknown, {:.0} s",
            self.kills,
            self.orderly,
            self.starts,
            self.start_ms_max,
            self.acked,
            self.unknown,
            took.as_secs_f64()
        );
        eprintln!("{} places reached: {:?}", self.reached.len(), self.reached);
        let missed: BTreeSet<_> =
            self.missed.keys().filter(|name| !self.reached.contains_key(*name)).collect();
        eprintln!("never reached: {missed:?}");
    }
}
