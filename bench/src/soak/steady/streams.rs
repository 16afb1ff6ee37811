//! Publishers of one stream and a subscriber that checks every record. Scope: one stream for one phase.
//! Owns: the writers, the reader.
//! Invariants: a record contains its writer and number, which determine all its bytes.
//! Not here: readers that do not read (`slow`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use felix_sdk::{
    Bytes, Client, Event, PublishError, Published, Receipt, Start, SubscribeError, Subscription,
};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::PATIENCE;
use crate::soak::SoakError;
use crate::soak::site::Site;
use crate::soak::tally::{Ledger, Part, Sequence};

/// Publishers, each with a key of its own.
const WRITERS: u32 = 4;
/// The interval between a writer's publishes, and the records in each.
const PACE: Duration = Duration::from_millis(20);
const BATCH: u64 = 4;
/// Cycle, writer, number.
const HEAD_BYTES: usize = 4 + 4 + 8;

/// The record `number` of a writer: `len` bytes, but at least its header.
#[must_use]
pub(crate) fn record(cycle: u32, writer: u32, number: u64, len: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(len.max(HEAD_BYTES));
    bytes.extend_from_slice(&cycle.to_be_bytes());
    bytes.extend_from_slice(&writer.to_be_bytes());
    bytes.extend_from_slice(&number.to_be_bytes());
    bytes.resize(len.max(HEAD_BYTES), fill(number));
    Bytes::from(bytes)
}

/// The size of record `number` in a mixed workload: mostly tiny, some over a datagram, a few over 64 KiB. The mean is about
/// 2 KiB.
#[must_use]
pub(crate) fn mixed_len(number: u64) -> usize {
    let hash = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize;
    let most = match number % 101 {
        7 => 256 << 10,
        step if step.is_multiple_of(8) => 8 << 10,
        _ => 256,
    };
    HEAD_BYTES + hash % most
}

pub(crate) fn mixed_batch(cycle: u32, writer: u32, numbers: Range<u64>) -> Vec<Bytes> {
    numbers.map(|number| record(cycle, writer, number, mixed_len(number))).collect()
}

fn fill(number: u64) -> u8 {
    number.to_le_bytes()[0] ^ 0x5a
}

/// Cycle, writer and number; `None` for bytes that no writer produced.
#[must_use]
pub(crate) fn read(record: &[u8]) -> Option<(u32, u32, u64)> {
    let (cycle, rest) = record.split_first_chunk()?;
    let (writer, rest) = rest.split_first_chunk()?;
    let (number, rest) = rest.split_first_chunk()?;
    let number = u64::from_be_bytes(*number);
    let whole = rest.iter().all(|byte| *byte == fill(number));
    whole.then(|| (u32::from_be_bytes(*cycle), u32::from_be_bytes(*writer), number))
}

/// What a writer did.
#[derive(Debug, Default)]
struct Written {
    writer: u32,
    ledger: Ledger,
    end: u64,
    /// The sent records that were not acknowledged as successful.
    excused: BTreeSet<u64>,
}

/// The records of one cycle that a reader has received, by writer.
#[derive(Debug)]
pub(crate) struct Checked {
    part: Part,
    cycle: u32,
    writers: BTreeMap<u32, Sequence>,
    pub ledger: Ledger,
}

impl Checked {
    /// An empty checker.
    #[must_use]
    pub(crate) fn new(part: Part, cycle: u32) -> Checked {
        Checked { part, cycle, writers: BTreeMap::new(), ledger: Ledger::default() }
    }

    /// Checks an item that the reader received. Records of earlier cycles are not counted.
    pub(crate) fn handle_event(&mut self, item: Result<Event, SubscribeError>) {
        let event = match item {
            Ok(event) => event,
            Err(error) => return self.ledger.say(self.part, || error.to_string()),
        };
        match read(&event.payload) {
            Some((cycle, writer, number)) if cycle == self.cycle => {
                self.writers.entry(writer).or_default().receive(number);
            }
            Some((cycle, ..)) if cycle < self.cycle => {}
            _ => self.ledger.wrong(self.part, || {
                format!("a record of {} bytes from no known publisher", event.payload.len())
            }),
        }
    }

    /// Distinct records received so far.
    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.writers.values().map(Sequence::count).sum()
    }

    /// How many of the first `end` records of `writer` were not received.
    #[must_use]
    pub(crate) fn missing(&self, writer: u32, end: u64, excused: &BTreeSet<u64>) -> u64 {
        self.writers.get(&writer).unwrap_or(&Sequence::default()).missing(end, excused)
    }

    /// Counts the received and the repeated records.
    fn close(mut self, missing: u64) -> Ledger {
        let (received, repeated) = (self.count(), self.writers.values().map(|one| one.repeated).sum::<u64>());
        let tally = self.ledger.part(self.part);
        tally.told += received;
        tally.missing += missing;
        tally.repeated += repeated;
        self.ledger
    }

    /// Reads until none of `expected` (writer, end, excused) is missing, or the deadline has passed, and counts.
    pub(crate) async fn finish(
        mut self,
        from: &mut Subscription,
        expected: &[(u32, u64, BTreeSet<u64>)],
    ) -> Ledger {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let missing: u64 =
                expected.iter().map(|(writer, end, excused)| self.missing(*writer, *end, excused)).sum();
            if missing == 0 {
                return self.close(0);
            }
            match tokio::time::timeout_at(deadline, from.next()).await {
                Ok(Some(item)) => self.handle_event(item),
                Ok(None) => {
                    self.ledger.say(self.part, || "the subscription ended".to_owned());
                    return self.close(missing);
                }
                Err(_) => return self.close(missing),
            }
        }
    }
}

/// Publishes to `stream` until `until` and reads all of it.
///
/// # Errors
/// A client could not be created, or the stream is missing.
pub(crate) async fn run(
    site: &Site,
    stream: &'static str,
    part: Part,
    cycle: u32,
    until: Instant,
) -> Result<Ledger, SoakError> {
    let (reader, client) = (site.client().await?, site.client().await?);
    let mut events = reader.subscribe(stream).from(Start::Latest).open().await?;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(client.clone(), stream, part, (cycle, writer), until));
    }
    let mut checked = Checked::new(part, cycle);
    let mut whole = Ledger::default();
    let mut expected = Vec::new();
    while expected.len() < WRITERS as usize {
        tokio::select! {
            Some(item) = events.next() => checked.handle_event(item),
            Some(written) = writers.join_next() => {
                let written = written??;
                expected.push((written.writer, written.end, written.excused));
                whole.add(written.ledger);
            }
        }
    }
    whole.add(checked.finish(&mut events, &expected).await);
    drop(events);
    client.close().await;
    reader.close().await;
    Ok(whole)
}

async fn write(
    client: Client,
    stream: &str,
    part: Part,
    (cycle, writer): (u32, u32),
    until: Instant,
) -> Result<Written, SoakError> {
    let publisher = client.publisher(stream).open().await?;
    let key = Bytes::from(format!("writer-{writer}"));
    let mut written = Written { writer, ..Written::default() };
    let mut ticks = tokio::time::interval(PACE);
    while Instant::now() < until {
        ticks.tick().await;
        let numbers = written.end..written.end + BATCH;
        let records = mixed_batch(cycle, writer, numbers.clone());
        written.end = numbers.end;
        let outcome = acked(publisher.send_batch(records, key.clone())).await;
        if !written.ledger.published(part, BATCH, &outcome) {
            written.excused.extend(numbers);
        }
    }
    publisher.close().await?;
    Ok(written)
}

/// Waits for a publish to be queued and then acknowledged.
pub(crate) async fn acked(
    send: impl Future<Output = Result<Receipt, PublishError>>,
) -> Result<Published, PublishError> {
    send.await?.await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(payload: Bytes) -> Result<Event, SubscribeError> {
        Ok(Event { shard: 0, offset: None, payload, skipped: 0 })
    }

    #[test]
    fn a_record_is_identified_by_its_bytes() {
        assert_eq!(read(&record(3, 1, 700, 512)), Some((3, 1, 700)));
        assert_eq!(read(&record(3, 1, 700, 0)), Some((3, 1, 700)));
        let mut spoiled = record(3, 1, 700, 64).to_vec();
        spoiled[63] ^= 1;
        assert_eq!((read(&spoiled), read(&[0; HEAD_BYTES - 1])), (None, None));
    }

    #[test]
    fn a_record_of_another_cycle_or_of_nobody_is_not_counted() {
        let mut checked = Checked::new(Part::Durable, 2);
        for (cycle, number) in [(2, 0), (1, 9), (2, 1), (3, 2)] {
            checked.handle_event(event(record(cycle, 0, number, 100)));
        }
        checked.handle_event(event(Bytes::from_static(b"else")));
        assert_eq!((checked.count(), checked.missing(0, 3, &BTreeSet::new())), (2, 1));
        assert_eq!(checked.missing(7, 3, &BTreeSet::from([1])), 2, "a writer that never appeared");
        let mut ledger = checked.close(1);
        let tally = ledger.part(Part::Durable);
        assert_eq!((tally.told, tally.missing, tally.wrong), (2, 1, 2));
    }
}
