//! A writer with known contents and many batches in flight. Scope: one per stream.
//! Owns: the publisher and the receipts that have not been checked.
//! Invariants: every send is recorded in the ledger, whatever its outcome.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use felix_sdk::{BatchLimits, Client, Idempotence, Publisher, Receipt};
use rand::Rng;
use rand::rngs::StdRng;

use super::ledger::{KEYS, Ledger, Send, key_bytes, shard_of};
use crate::support::DEADLINE;

/// Bytes written at full speed. After that sends are sparse, so that the log also runs on an idle core.
const BURST_BYTES: usize = 4 << 20;
/// Between two sends after the burst.
const PAUSE: Duration = Duration::from_millis(10);
/// The limit on sends in flight.
const IN_FLIGHT: usize = 400;

/// Publishes to one stream and records every outcome in a ledger.
pub struct Writer {
    pub ledger: Arc<Mutex<Ledger>>,
    pub burst_bytes: usize,
    publisher: Publisher,
    open: std::collections::VecDeque<(Send, Receipt)>,
}

impl Writer {
    /// Opens a publisher to a stream, optionally an idempotent one, whose sends survive a broker restart.
    pub async fn open(client: &Client, stream: &str, is_idempotent: bool, ledger: Ledger) -> Writer {
        let builder = client.publisher(stream);
        let builder = if is_idempotent {
            builder.idempotent(Idempotence::On)
        } else {
            builder.idempotent(Idempotence::Off).retry_refused(Duration::ZERO)
        };
        let limits = BatchLimits { max_records: 64, ..BatchLimits::default() };
        let publisher = builder.batch(limits).open().await.unwrap();
        Writer {
            ledger: Arc::new(Mutex::new(ledger)),
            burst_bytes: BURST_BYTES,
            publisher,
            open: std::collections::VecDeque::new(),
        }
    }

    /// Sends until `stop` completes.
    ///
    /// # Errors
    /// An impossible outcome.
    pub async fn write_until(
        &mut self,
        rng: &mut StdRng,
        stop: impl Future<Output = ()>,
    ) -> Result<(), String> {
        tokio::pin!(stop);
        let mut bytes = 0;
        loop {
            tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                sent = self.send(rng, bytes < self.burst_bytes) => bytes += sent?,
            }
        }
    }

    async fn send(&mut self, rng: &mut StdRng, fast: bool) -> Result<usize, String> {
        if !fast {
            tokio::time::sleep(PAUSE).await;
        }
        while self.open.len() >= IN_FLIGHT {
            // Wait in place, so that cancelling loses nothing.
            let Some((send, receipt)) = self.open.front_mut() else { break };
            let (send, outcome) = (*send, receipt.await);
            self.open.pop_front();
            self.ledger.lock().unwrap().settle(send, &outcome)?;
        }
        let count = if rng.random_ratio(1, 20) { rng.random_range(50..200) } else { rng.random_range(1..12) };
        self.publish(rng.random_range(0..KEYS), count).await
    }

    /// A send that is cancelled before it is accepted is settled as an error, never as written.
    async fn publish(&mut self, key: u32, count: u32) -> Result<usize, String> {
        let (send, records) = self.ledger.lock().unwrap().make(key, count);
        let bytes = records.iter().map(|record| record.len()).sum();
        let refused = Refused { ledger: self.ledger.clone(), send: Some(send) };
        let receipt = self.publisher.send_batch(records, key_bytes(key)).await;
        refused.accepted();
        let receipt = receipt.map_err(|error| format!("not accepted: {error}"))?;
        self.open.push_back((send, receipt));
        Ok(bytes)
    }

    /// Waits for every ack.
    ///
    /// # Errors
    /// An impossible outcome, or a timeout.
    pub async fn settle(&mut self) -> Result<(), String> {
        while let Some((send, receipt)) = self.open.pop_front() {
            let outcome = tokio::time::timeout(2 * DEADLINE, receipt).await;
            let outcome = outcome.map_err(|_| format!("{send:?} was never answered"))?;
            self.ledger.lock().unwrap().settle(send, &outcome)?;
        }
        Ok(())
    }

    /// Appends one more record to each shard, and returns their offsets.
    ///
    /// # Errors
    /// A record is not accepted.
    pub async fn append_to_each(&mut self) -> Result<BTreeMap<u32, u64>, String> {
        let shards = self.ledger.lock().unwrap().shards;
        let mut ends = BTreeMap::new();
        for shard in 0..shards {
            let key = (0..KEYS).find(|key| shard_of(*key, shards) == shard).expect("keys fall on all shards");
            let end = tokio::time::Instant::now() + DEADLINE;
            loop {
                let (send, records) = self.ledger.lock().unwrap().make(key, 1);
                let receipt = self.publisher.send_batch(records, key_bytes(key)).await;
                let outcome = receipt.map_err(|error| error.to_string())?.await;
                self.ledger.lock().unwrap().settle(send, &outcome)?;
                match outcome {
                    Ok(published) => {
                        let offset = published.offset.ok_or("no offset")?.get();
                        ends.insert(shard, offset);
                        break;
                    }
                    // Without a producer nothing is resent, but the next record may be accepted.
                    Err(error) if tokio::time::Instant::now() > end => {
                        return Err(format!("the next append to shard {shard}: {error}"));
                    }
                    Err(_) => tokio::time::sleep(super::LOOK).await,
                }
            }
        }
        Ok(ends)
    }
}

/// Settles a send that was never accepted, when its future is dropped while it waits for room.
struct Refused {
    ledger: Arc<Mutex<Ledger>>,
    send: Option<Send>,
}

impl Refused {
    fn accepted(mut self) {
        self.send = None;
    }
}

impl Drop for Refused {
    fn drop(&mut self) {
        if let Some(send) = self.send {
            let never = Err(felix_sdk::PublishError::Closed);
            let _ = self.ledger.lock().unwrap().settle(send, &never);
        }
    }
}
