//! Overloads the broker, and publishes to a blocked stream. Scope: one phase of each cycle.
//! Owns: the publishers, the accepted rate, how late refusals are.
//! Invariants: offered load does not wait for acks; a batch that does not fit in a publisher is neither sent nor
//! counted; every publish that was sent has an outcome at the end of the phase.
//! Not here: the verdict (`judge`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use felix_sdk::{
    Bytes, Client, Idempotence, PublishError, Published, Publisher, Receipt, Start, TryPublishError,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::SoakError;
use super::judge::Overload;
use super::site::{self, Site};
use super::steady::{acked, record};
use super::tally::{Ledger, Part};

/// The multiples of the capacity that are offered, in order.
const FACTORS: [u32; 2] = [2, 5];
/// Clients in the closed loop, each with a publisher for both kinds of stream. An open loop multiplies this by its
/// factor.
const CLIENTS: u32 = 2;
const BATCH: u64 = 64;
const RECORD_BYTES: usize = 1_024;
/// Batches in flight per publisher in the closed loop.
const INFLIGHT: usize = 4;
/// The limit on a publisher's unacknowledged bytes.
const BUDGET_BYTES: u32 = 1 << 20;
/// The interval between checks for due batches.
const PACE: Duration = Duration::from_millis(10);
/// The share of each load step that is not counted, while the load settles.
const SETTLE: f64 = 0.2;

/// How publishes are paced.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Offer {
    /// Each ack triggers the next publish.
    Closed,
    /// A fixed number of records per second, regardless of acks.
    PerSecond(f64),
}

impl Offer {
    /// Batches in flight: the closed loop's depth, or else more than the budget admits.
    fn depth(self) -> usize {
        if self == Offer::Closed { INFLIGHT } else { 1_024 }
    }
}

/// Runs until `until`, plus the time that its clients take to connect and close.
///
/// # Errors
/// A client could not be created, or a stream created at the start is missing.
pub(crate) async fn run(site: &Site, until: Instant) -> Result<(Ledger, Overload), SoakError> {
    let each = until.saturating_duration_since(Instant::now()) / (FACTORS.len() as u32 + 1);
    let mut ledger = Ledger::default();
    let capacity = flood(site, CLIENTS, Offer::Closed, each, &mut ledger).await?;
    let until = Instant::now() + each * FACTORS.len() as u32;
    let (blocking, floods) = (blocked(site, until), async {
        let mut offered = Vec::new();
        for factor in FACTORS {
            let offer = Offer::PerSecond(capacity * f64::from(factor));
            let taken = flood(site, CLIENTS * factor, offer, each, &mut ledger).await?;
            offered.push((factor, taken));
        }
        Ok::<_, SoakError>(offered)
    });
    let (refused, offered) = tokio::join!(blocking, floods);
    let offered = offered?;
    let (refusals, latest, of_blocked) = refused?;
    ledger.add(of_blocked);
    Ok((ledger, Overload { capacity, offered, refusals, latest_ms: latest.as_millis() as u64 }))
}

/// Publishes from several clients for `each`, and returns the records accepted per second.
async fn flood(
    site: &Site,
    clients: u32,
    offer: Offer,
    each: Duration,
    whole: &mut Ledger,
) -> Result<f64, SoakError> {
    let taken = Arc::new(AtomicU64::new(0));
    // Connect before the load starts. Under overload, connecting would use up the whole step.
    let (mut open, mut publishers) = (Vec::new(), Vec::new());
    for number in 0..u64::from(clients) {
        let client = site.client().await?;
        for stream in [site::FLOOD_MEMORY, site::FLOOD_DURABLE] {
            publishers.push((number, publisher(&client, stream, offer).await?));
        }
        open.push(client);
    }
    let share = match offer {
        Offer::Closed => Offer::Closed,
        Offer::PerSecond(all) => Offer::PerSecond(all / f64::from(2 * clients)),
    };
    let until = Instant::now() + each;
    let mut flooding = JoinSet::new();
    for (number, publisher) in publishers {
        flooding.spawn(publish(publisher, number, share, until, taken.clone()));
    }
    let settle = each.mul_f64(SETTLE);
    tokio::time::sleep_until((Instant::now() + settle).min(until)).await;
    let (begun, before) = (Instant::now(), taken.load(Relaxed));
    tokio::time::sleep_until(until).await;
    let (seconds, records) = (begun.elapsed().as_secs_f64(), taken.load(Relaxed) - before);
    while let Some(flooded) = flooding.join_next().await {
        whole.add(flooded?);
    }
    for client in open {
        client.close().await;
    }
    Ok(records as f64 / seconds.max(f64::MIN_POSITIVE))
}

async fn publisher(client: &Client, stream: &str, offer: Offer) -> Result<Publisher, SoakError> {
    let builder = client.publisher(stream).idempotent(Idempotence::Off).retry_refused(Duration::ZERO);
    let builder = builder.batch(felix_sdk::BatchLimits::one_send_per_frame());
    Ok(builder.max_in_flight(offer.depth()).budget_bytes(BUDGET_BYTES).open().await?)
}

async fn publish(
    publisher: Publisher,
    number: u64,
    offer: Offer,
    until: Instant,
    taken: Arc<AtomicU64>,
) -> Ledger {
    let (sent, mut unanswered) = mpsc::channel::<Receipt>(offer.depth());
    let counting = tokio::spawn(async move {
        let mut ledger = Ledger::default();
        while let Some(receipt) = unanswered.recv().await {
            let outcome = receipt.await;
            flooded(&mut ledger, &outcome);
            if outcome.is_ok() {
                taken.fetch_add(BATCH, Relaxed);
            }
        }
        ledger
    });
    let batch: Vec<Bytes> = (0..BATCH).map(|at| record(0, 0, at, RECORD_BYTES)).collect();
    let key = Bytes::from(format!("flood-{number}"));
    let mut held = Ledger::default();
    match offer {
        Offer::Closed => {
            while Instant::now() < until {
                match publisher.send_batch(batch.clone(), key.clone()).await {
                    Ok(receipt) => drop(sent.send(receipt).await),
                    Err(error) => flooded(&mut held, &Err(error)),
                }
            }
        }
        Offer::PerSecond(rate) => {
            let begun = Instant::now();
            let mut ticks = tokio::time::interval(PACE);
            let mut offered = 0.0;
            while Instant::now() < until {
                ticks.tick().await;
                let due = begun.elapsed().as_secs_f64() * rate / BATCH as f64;
                while offered < due {
                    offered += 1.0;
                    match publisher.try_publish_batch(batch.clone(), key.clone()) {
                        Ok(receipt) => drop(sent.send(receipt).await),
                        // The broker is applying backpressure, so skip the remaining due batches.
                        Err(TryPublishError::Full) => offered = due,
                        Err(TryPublishError::Publish(error)) => flooded(&mut held, &Err(error)),
                    }
                }
            }
        }
    }
    drop(sent);
    let mut ledger = counting.await.unwrap_or_default();
    ledger.add(held);
    if let Err(error) = publisher.close().await {
        ledger.wrong(Part::Flood, || format!("cannot close a publisher: {error}"));
    }
    ledger
}

/// Overload refusals are expected in this phase; other errors are not.
fn flooded(ledger: &mut Ledger, outcome: &Result<Published, PublishError>) {
    if outcome.as_ref().is_err_and(is_overloaded) {
        let tally = ledger.part(Part::Flood);
        (tally.asked, tally.refused) = (tally.asked + BATCH, tally.refused + BATCH);
    } else if !ledger.published(Part::Flood, BATCH, outcome) {
        ledger.part(Part::Flood).wrong += 1;
    }
}

fn is_overloaded(error: &PublishError) -> bool {
    error.code() == Some(&felix_sdk::ErrorCode::Overloaded)
}

/// An in-memory stream whose only subscriber does not read blocks once its buffers are full, and then refuses every
/// publish after the configured wait. Returns the number of refusals, and how far the latest one exceeded that wait.
async fn blocked(site: &Site, until: Instant) -> Result<(u64, Duration, Ledger), SoakError> {
    let (reader, client) = (site.client().await?, site.client().await?);
    let reading = reader.subscribe(site::BLOCKED).from(Start::Latest).buffer_bytes(1).open().await?;
    let builder = client.publisher(site::BLOCKED).retry_refused(Duration::ZERO);
    let publisher = builder.open().await?;
    let mut ledger = Ledger::default();
    let (mut refusals, mut latest) = (0, Duration::ZERO);
    while Instant::now() < until {
        let begun = Instant::now();
        let batch = (0..BATCH).map(|at| record(0, 0, at, RECORD_BYTES)).collect();
        let outcome = acked(publisher.send_batch(batch, None)).await;
        if outcome.as_ref().is_err_and(is_overloaded) {
            refusals += 1;
            latest = latest.max(begun.elapsed().saturating_sub(site::QUEUE_WAIT));
        }
        flooded(&mut ledger, &outcome);
    }
    drop(reading);
    publisher.close().await?;
    client.close().await;
    reader.close().await;
    Ok((refusals, latest, ledger))
}
