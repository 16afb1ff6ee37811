//! Idempotent publishes of one shard: their producers' state, and loading it from the log. Sans-io.
//! Scope: one per shard. Owns: the producers' state, and the progress of loading it.
//! Invariants: no idempotent publish is decided until everything that the log held at opening has been replayed or
//! restored from a snapshot; a duplicate is answered when the original is settled, and never appended; if the log is
//! damaged, nothing is appended for a producer that may have batches in the damaged range.
//! Not here: the sequence rules (`projection::producer`).

use std::num::NonZeroU32;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use felix_logstore::engine::Snapshot;
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::client::Records;
use felix_wire::id::{Offset, ProducerId, Sequence};

use crate::projection::dedup::{IdWindow, STORED_ID_BYTES};
use crate::projection::producer::{Digest, IdempotentBatch, OwnIds, ProducerCore, Strangers, Verdict};
use crate::store::{NotWritten, NumberRefusal};

/// How far a shard's producer state has loaded.
#[derive(Debug)]
enum State {
    /// Loading has not started.
    Unread,
    /// Being read from the log, from `at` up to `until`.
    Reading {
        producers: Box<ProducerCore>,
        at: Offset,
        until: Offset,
    },
    Known(Box<ProducerCore>),
    /// The log could not be read; loading may be retried from `again` on.
    Lost {
        again: Tick,
    },
}

/// Starts the ids of a snapshot. Earlier releases reject it, and replay the log.
const IDS_MAGIC: &[u8] = b"FLXD";

/// How long to wait before retrying a failed load.
const READ_AGAIN: Duration = Duration::from_secs(1);

/// Determines which producers may have batches in damaged ranges.
#[derive(Debug)]
struct Damage {
    /// Every damaged range ends here or before.
    end: Offset,
    /// Offsets below this were in the log before this process began.
    found_end: Offset,
    own_ids: OwnIds,
}

impl Damage {
    /// Whether the damage cannot affect a producer: its newest batch follows the damage, or it has no batch and its id
    /// is newer than the damaged records.
    fn spares(&self, producers: &ProducerCore, producer: ProducerId) -> bool {
        match producers.newest_of(producer) {
            Some(newest) => newest >= self.end,
            None => self.end <= self.found_end && self.own_ids.has(producer),
        }
    }
}

/// The content that a sequence number covers.
#[derive(Debug, Clone, Copy)]
pub enum Content<'a> {
    Records(&'a Records),
    /// The record of a commit.
    Commit(&'a Bytes),
}

impl Content<'_> {
    fn count(self) -> Option<NonZeroU32> {
        match self {
            Content::Records(records) => NonZeroU32::new(records.count()),
            Content::Commit(_) => Some(NonZeroU32::MIN),
        }
    }

    fn matches(self, original: Digest) -> bool {
        match self {
            Content::Records(records) => original.matches(records),
            Content::Commit(record) => original == Digest::of([record]),
        }
    }
}

/// A write, and its producer if it is idempotent.
#[derive(Debug, Clone, Copy)]
pub struct Sent<'a> {
    pub producer: Option<(ProducerId, Sequence)>,
    pub content: Content<'a>,
}

/// What to do with a publish.
#[derive(Debug)]
pub enum Numbering {
    /// Append it as the next batch of its producer.
    Append,
    /// The log has to be read first, starting with its snapshot.
    Read,
    /// The log is still being read.
    Wait,
    /// A retry of the batch committed at this offset.
    Settled(Offset),
    /// A retry of the uncommitted batch at these offsets.
    InFlight(Range<Offset>),
    Refused(NotWritten),
}

/// Checks a shard's idempotent writes against its producer state.
#[derive(Debug)]
pub struct Numbers {
    state: State,
    /// `Some` for a shard with a log. Its `end` is 0 if nothing is damaged.
    damage: Option<Damage>,
    strangers: Strangers,
    /// Loaded and saved with the producers.
    pub ids: IdWindow,
    /// The last producer whose first batch had only duplicates. It is unknown because it has stored nothing.
    pub unstarted: Option<ProducerId>,
}

impl Numbers {
    /// For an in-memory shard, which has no earlier publishes.
    pub fn in_memory() -> Numbers {
        Numbers {
            state: State::Known(Box::new(ProducerCore::new())),
            damage: None,
            strangers: Strangers::default(),
            ids: IdWindow::default(),
            unstarted: None,
        }
    }

    /// For a shard with a log, which must be loaded. Offsets below `found_end` predate this process's first producer
    /// id.
    pub fn in_log(found_end: Offset, own_ids: OwnIds) -> Numbers {
        if planted::is(Defect::ProducersForgotten) {
            return Numbers::in_memory();
        }
        let damage = Damage { end: Offset(0), found_end, own_ids };
        Numbers { state: State::Unread, damage: Some(damage), ..Numbers::in_memory() }
    }

    /// Takes the producers that a standby kept current.
    pub fn adopt(&mut self, producers: Box<ProducerCore>, ids: IdWindow) {
        if !self.is_loaded() {
            (self.state, self.ids) = (State::Known(producers), ids);
        }
    }

    /// Decides an idempotent write. `readable` runs from the start of the shard to its committed end.
    pub fn check(&mut self, now: Tick, job: Sent<'_>, readable: Range<Offset>) -> Numbering {
        let (Some((producer, sequence)), Some(count)) = (job.producer, job.content.count()) else {
            return Numbering::Refused(NotWritten::Number(NumberRefusal::Unknown));
        };
        let State::Known(producers) = &self.state else {
            return self.load(now, readable.clone()).unwrap_or_else(|| self.check(now, job, readable));
        };
        // Only a retry is digested here. A new batch gets its digest when it is stored.
        let digest = || match producers.digest_of(producer, sequence) {
            Some(original) if job.content.matches(original) => original,
            Some(original) => Digest(!original.0),
            None => Digest(0),
        };
        let sent = IdempotentBatch::new((producer, sequence), count, digest);
        let mut verdict = producers.check(&sent, readable.end);
        if verdict == Verdict::Unknown && sent.is_kafka() && self.strangers.is_oldest_unacked(&sent) {
            verdict = Verdict::Append;
        }
        // Damage does not affect the verdict on a remembered batch, or on an older one.
        let open = matches!(verdict, Verdict::Append | Verdict::Gap { .. } | Verdict::Unknown);
        if let Some(damage) = self.damage.as_ref().filter(|damage| open && damage.end > Offset(0))
            && !damage.spares(producers, producer)
        {
            return Numbering::Refused(NotWritten::Damaged { next: damage.end });
        }
        match verdict {
            Verdict::Append => Numbering::Append,
            Verdict::Duplicate { base, settled: true, .. } => Numbering::Settled(base),
            Verdict::Duplicate { base, end, .. } => Numbering::InFlight(base..end),
            Verdict::Gap { expected } => {
                Numbering::Refused(NotWritten::Number(NumberRefusal::Gap { expected }))
            }
            Verdict::Expired => Numbering::Refused(NotWritten::Number(NumberRefusal::Expired)),
            Verdict::Reused => Numbering::Refused(NotWritten::Number(NumberRefusal::Reused)),
            Verdict::Unknown => Numbering::Refused(NotWritten::Number(NumberRefusal::Unknown)),
        }
    }

    /// Why a write that needs the producers or ids cannot be decided yet. Starts loading them if necessary.
    pub fn load(&mut self, now: Tick, readable: Range<Offset>) -> Option<Numbering> {
        match self.state {
            State::Known(_) => None,
            State::Reading { .. } => Some(Numbering::Wait),
            State::Lost { again } if now < again => Some(Numbering::Refused(NotWritten::Unreadable)),
            State::Unread | State::Lost { .. } => {
                self.begin_load(readable.start, readable.end).then_some(Numbering::Read)
            }
        }
    }

    /// The producers, once they are loaded.
    pub fn producers(&self) -> Option<&ProducerCore> {
        if let State::Known(producers) = &self.state { Some(producers) } else { None }
    }

    /// Starts loading from a log that holds `start..end`. Returns whether there is anything to read.
    pub fn begin_load(&mut self, start: Offset, end: Offset) -> bool {
        if matches!(self.state, State::Unread | State::Lost { .. }) {
            self.ids = IdWindow::starting_at(start);
            self.state = State::Reading { producers: Box::default(), at: start, until: end };
        }
        self.advance(start).is_some()
    }

    /// Whether idempotent publishes are waiting for the log to be read.
    pub fn is_loading(&self) -> bool {
        matches!(self.state, State::Reading { .. })
    }

    /// Whether the producers are known, so that a snapshot can be taken.
    pub fn is_loaded(&self) -> bool {
        matches!(self.state, State::Known(_))
    }

    /// A snapshot at `end`, the end of all claims.
    pub fn snapshot(&self, end: Offset) -> Option<Snapshot> {
        let State::Known(producers) = &self.state else { return None };
        Some(encode_snapshot(producers, &self.ids, self.damage.as_ref()?.end, end))
    }

    /// Skips the part of the log that a snapshot covers, if it can be decoded. Returns the range left to read.
    pub fn restore(&mut self, snapshot: Option<&Snapshot>, start: Offset) -> Option<(Offset, Offset)> {
        if let (State::Reading { producers, at, .. }, Some(damage)) = (&mut self.state, &mut self.damage)
            && let Some(snapshot) = snapshot
            && let Some((restored, damage_end)) = decode_snapshot(snapshot, &mut self.ids)
        {
            (*producers, *at, damage.end) = (restored, snapshot.end, damage_end);
            self.forget_below(start);
        }
        self.lost_until(start)
    }

    /// Records that a producer's batch of `count` records was claimed at `base`.
    pub fn claimed(
        &mut self,
        producer: (ProducerId, Sequence),
        base: Offset,
        count: u32,
        digest: impl FnOnce() -> Digest,
    ) {
        let Some(count) = NonZeroU32::new(count) else { return };
        let sent = IdempotentBatch::new(producer, count, digest);
        if let State::Known(producers) = &mut self.state {
            producers.claimed(&sent, base);
        }
        if sent.is_kafka() {
            self.strangers.forget(sent.producer);
        }
    }

    /// Replays a page that ends at `next`. Returns the range left to read, or `None` once the producers are loaded.
    pub fn take_page(&mut self, batches: &[Batch], next: Offset) -> Option<(Offset, Offset)> {
        let State::Reading { producers, until, .. } = &mut self.state else { return None };
        for batch in batches.iter().filter(|batch| batch.head().base < *until) {
            self.ids.replay(batch);
            if let Some((idempotent, base)) = IdempotentBatch::from_log(batch) {
                producers.replay(&idempotent, base);
            }
        }
        self.advance(next)
    }

    fn advance(&mut self, next: Offset) -> Option<(Offset, Offset)> {
        let State::Reading { producers, at, until } = &mut self.state else { return None };
        *at = (*at).max(next);
        if *at < *until {
            return Some((*at, *until));
        }
        let known = std::mem::take(producers);
        self.state = State::Known(known);
        None
    }

    /// Skips to `start`, because retention removed the page being read. Returns the range left to read, if any.
    pub fn lost_until(&mut self, start: Offset) -> Option<(Offset, Offset)> {
        if matches!(self.state, State::Reading { at, .. } if at < start) {
            self.ids.skip_to(start);
        }
        self.advance(start)
    }

    /// Skips damage that ends at `next`. Returns the range left to read, if any.
    pub fn damaged_until(&mut self, next: Offset) -> Option<(Offset, Offset)> {
        if let (State::Reading { .. }, Some(damage)) = (&self.state, &mut self.damage) {
            damage.end = damage.end.max(next);
        }
        self.advance(next)
    }

    /// Records a failed read. Idempotent publishes are refused until a later retry; other publishes continue.
    pub fn reading_failed(&mut self, now: Tick) {
        if matches!(self.state, State::Reading { .. }) {
            self.state = State::Lost { again: now + READ_AGAIN };
        }
    }

    /// Forgets the batches and damage below `start`, the log's new start.
    pub fn forget_below(&mut self, start: Offset) {
        if let Some(damage) = self.damage.as_mut().filter(|damage| damage.end <= start) {
            damage.end = Offset(0);
        }
        if let State::Known(producers) | State::Reading { producers, .. } = &mut self.state {
            producers.forget_below(start);
        }
    }
}

/// A snapshot at `end`: the end of the damaged ranges (8 bytes), the ids if there are any, then the producers.
pub fn encode_snapshot(
    producers: &ProducerCore,
    ids: &IdWindow,
    damage_end: Offset,
    end: Offset,
) -> Snapshot {
    let mut body = damage_end.0.to_le_bytes().to_vec();
    if !ids.is_blank() {
        let count = ids.marks().count() + ids.len();
        body.extend(IDS_MAGIC.iter().chain(&(count as u32).to_le_bytes()));
        body.reserve(count * STORED_ID_BYTES);
        ids.marks().chain(ids.stored(0..u64::MAX)).for_each(|id| body.extend_from_slice(&id));
    }
    producers.encode(end, &mut body);
    Snapshot::new(end, body.into())
}

/// The producers of a snapshot, and the end of the damaged ranges. Its ids replace `ids`.
pub fn decode_snapshot(snapshot: &Snapshot, ids: &mut IdWindow) -> Option<(Box<ProducerCore>, Offset)> {
    let (damage_end, body) = snapshot.body.split_first_chunk()?;
    let (stored, body) = match body.strip_prefix(IDS_MAGIC).and_then(<[u8]>::split_first_chunk) {
        Some((count, rest)) => {
            rest.split_at_checked(u32::from_le_bytes(*count) as usize * STORED_ID_BYTES)?
        }
        None => body.split_at(0),
    };
    let (producers, _) = ProducerCore::decode(body).ok().filter(|(_, end)| *end == snapshot.end)?;
    *ids = IdWindow::default();
    ids.restore_records(stored.as_chunks().0);
    Some((Box::new(producers), Offset(u64::from_le_bytes(*damage_end))))
}

#[cfg(test)]
mod tests {
    use felix_wire::client::RecordsBuilder;

    use super::*;
    use crate::projection::dedup::Fingerprint;

    #[test]
    fn the_golden_snapshot_is_restored_and_written_unchanged() {
        round_trip(include_str!("../../../../logstore/tests/golden/v1-producers.txt"), 64);
        let with_ids = round_trip(include_str!("../../../tests/golden/dedup.txt"), 0);
        assert_eq!(with_ids.ids.get(Fingerprint::of(b"job-7")), Some(41));
    }

    fn round_trip(dump: &str, header_bytes: usize) -> Numbers {
        let digits = dump.split_whitespace().last().unwrap();
        let bytes =
            (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap());
        let snapshot = Snapshot::new(Offset(60), bytes.skip(header_bytes).collect());
        let mut numbers = Numbers::in_log(snapshot.end, OwnIds::new(5, 1));
        assert!(numbers.begin_load(Offset(0), snapshot.end));
        assert_eq!(numbers.restore(Some(&snapshot), Offset(0)), None);
        assert_eq!(numbers.snapshot(snapshot.end), Some(snapshot));
        numbers
    }

    #[test]
    fn a_log_that_could_not_be_read_is_read_again_after_a_while() {
        let mut records = RecordsBuilder::with_capacity(16);
        records.push(b"a");
        let producer = Some((ProducerId(7), Sequence(0)));
        let records = records.finish();

        let job = Sent { content: Content::Records(&records), producer };
        let held = (Offset(0), Offset(9));
        let mut numbers = Numbers::in_log(Offset(9), OwnIds::new(5, 1));
        let check_at = |numbers: &mut Numbers, at| numbers.check(at, job, held.0..held.1);
        assert!(matches!(check_at(&mut numbers, Tick::ZERO), Numbering::Read));
        assert_eq!(numbers.restore(None, Offset(0)), Some(held));
        numbers.reading_failed(Tick::ZERO);
        let refused = check_at(&mut numbers, Tick::ZERO + READ_AGAIN / 2);
        assert!(matches!(refused, Numbering::Refused(NotWritten::Unreadable)), "{refused:?}");
        let again = check_at(&mut numbers, Tick::ZERO + READ_AGAIN);
        assert!(matches!(again, Numbering::Read), "{again:?}");
        assert_eq!(numbers.restore(None, Offset(0)), Some(held));
    }
}
