//! Idempotent publishes of one shard: their producers' state, and loading it from the log. Sans-io.
//! Scope: one per shard. Owns: the producers' state, and the progress of loading it.
//! Invariants: no idempotent publish is decided until everything that the log held at opening has been replayed or
//! restored from a snapshot; a duplicate is acknowledged when the original is settled, and never appended; if the log is
//! damaged, nothing is appended for a producer that may have batches in the damaged range.
//! Not here: the sequence rules (`projection::producer`), the steps of a load (`logs::loader`), batches that
//! have left the log (`removed`).

mod removed;

use std::num::NonZeroU32;
use std::ops::Range;

use bytes::Bytes;
use felix_logstore::engine::Snapshot;
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::client::Records;
use felix_wire::id::{Offset, ProducerId, Sequence};

use crate::logs::cursor::{Page, PageLoss};
use crate::logs::loader::{Loader, OnDamage, Status};
use crate::logs::{NotWritten, NumberRefusal};
use crate::projection::dedup::{IdWindow, STORED_ID_BYTES};
use crate::projection::producer::{Digest, IdempotentBatch, OwnIds, ProducerCore, Strangers, Verdict};
use removed::Removed;

/// Starts the ids of a snapshot. Earlier releases reject it, and replay the log.
const IDS_MAGIC: &[u8] = b"FLXD";

/// Determines which producers may have batches in damaged ranges.
#[derive(Debug)]
struct LogOrigin {
    /// Offsets below this were in the log before this process began.
    found_end: Offset,
    own_ids: OwnIds,
}

impl LogOrigin {
    /// Whether damage below `damage_end` cannot affect a producer: its newest batch follows the damage, or it has no batch
    /// and its id is newer than the damaged records.
    fn spares(&self, core: &ProducerCore, producer: ProducerId, damage_end: Offset) -> bool {
        match core.newest_of(producer) {
            Some(newest) => newest >= damage_end,
            None => damage_end <= self.found_end && self.own_ids.has(producer),
        }
    }
}

/// The content that a sequence number covers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Content<'a> {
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
pub(crate) struct Sent<'a> {
    pub producer: Option<(ProducerId, Sequence)>,
    pub content: Content<'a>,
}

/// What to do with a publish.
#[derive(Debug)]
pub(crate) enum Decision {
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
pub(crate) struct Producers {
    loader: Loader<Box<ProducerCore>>,
    /// `Some` for a shard with a log.
    origin: Option<LogOrigin>,
    strangers: Strangers,
    removed: Removed,
    /// Loaded and saved with the producers.
    pub ids: IdWindow,
    /// The last producer whose first batch had only duplicates. It is unknown because it has stored nothing.
    pub unstarted: Option<ProducerId>,
}

impl Producers {
    /// For an in-memory shard, which has no earlier publishes.
    pub(crate) fn in_memory() -> Producers {
        let mut producers = Producers::unloaded(None);
        producers.loader.adopt(Box::default());
        producers
    }

    /// For a shard with a log, which must be loaded. Offsets below `found_end` predate this process's first producer
    /// id.
    pub(crate) fn in_log(found_end: Offset, own_ids: OwnIds) -> Producers {
        if planted::is(Defect::ProducersForgotten) {
            return Producers::in_memory();
        }
        Producers::unloaded(Some(LogOrigin { found_end, own_ids }))
    }

    fn unloaded(origin: Option<LogOrigin>) -> Producers {
        Producers {
            loader: Loader::new(OnDamage::SkipAndRemember),
            origin,
            strangers: Strangers::default(),
            removed: Removed::default(),
            ids: IdWindow::default(),
            unstarted: None,
        }
    }

    /// Takes the producers that a standby kept current.
    pub(crate) fn adopt(&mut self, core: Box<ProducerCore>, ids: IdWindow) {
        if !self.is_loaded() {
            self.loader.adopt(core);
            self.ids = ids;
        }
    }

    /// Decides an idempotent write. `readable` runs from the start of the shard to its committed end.
    pub(crate) fn check(&mut self, now: Tick, write: Sent<'_>, readable: Range<Offset>) -> Decision {
        let (Some((producer, sequence)), Some(count)) = (write.producer, write.content.count()) else {
            return Decision::Refused(NotWritten::Number(NumberRefusal::Unknown));
        };
        let Some(core) = self.loader.ready() else {
            return self.load(now, readable.clone()).unwrap_or_else(|| self.check(now, write, readable));
        };
        // Only a retry is digested here. A new batch gets its digest when it is stored.
        let digest = || match core.digest_of(producer, sequence) {
            Some(original) if write.content.matches(original) => original,
            Some(original) => Digest(!original.0),
            None => Digest(0),
        };
        let sent = IdempotentBatch::new((producer, sequence), count, digest);
        let mut verdict = core.check(&sent, readable.end);
        let is_certain = match verdict {
            Verdict::Duplicate { .. } => true,
            Verdict::Append => core.next_of(producer) == Some(sequence),
            _ => false,
        };
        if !is_certain && self.awaits_saved() {
            return Decision::Wait;
        }
        if verdict == Verdict::Unknown && sent.is_kafka() && self.strangers.is_oldest_unacked(&sent) {
            verdict = Verdict::Append;
        }
        // Damage does not affect the verdict on a remembered batch, or on an older one.
        let open = matches!(verdict, Verdict::Append | Verdict::Gap { .. } | Verdict::Unknown);
        if let Some(damage) = self.loader.damage().filter(|_| open)
            && self.origin.as_ref().is_some_and(|origin| !origin.spares(core, producer, damage.end))
        {
            return Decision::Refused(NotWritten::Damaged { next: damage.end });
        }
        match verdict {
            Verdict::Append => Decision::Append,
            Verdict::Duplicate { base, settled: true, .. } => Decision::Settled(base),
            Verdict::Duplicate { base, end, .. } => Decision::InFlight(base..end),
            Verdict::Gap { expected } => {
                Decision::Refused(NotWritten::Number(NumberRefusal::Gap { expected }))
            }
            Verdict::Expired => Decision::Refused(NotWritten::Number(NumberRefusal::Expired)),
            Verdict::Reused => Decision::Refused(NotWritten::Number(NumberRefusal::Reused)),
            Verdict::Unknown => Decision::Refused(NotWritten::Number(NumberRefusal::Unknown)),
        }
    }

    /// Why a write that needs the producers or ids cannot be decided yet. Starts loading them if necessary.
    pub(crate) fn load(&mut self, now: Tick, readable: Range<Offset>) -> Option<Decision> {
        match self.loader.status(now) {
            Status::Ready => None,
            Status::Loading => Some(Decision::Wait),
            // Only the writes that need the producers are refused; other publishes continue.
            Status::Unavailable(PageLoss::Repairing) => Some(Decision::Refused(NotWritten::Repairing)),
            Status::Unavailable(_) => Some(Decision::Refused(NotWritten::Unreadable)),
            Status::Unloaded => {
                self.ids = IdWindow::starting_at(readable.start);
                self.loader.begin(Box::default(), readable).then_some(Decision::Read)
            }
        }
    }

    /// The producers, once they are loaded.
    pub(crate) fn core(&self) -> Option<&ProducerCore> {
        self.loader.ready().map(Box::as_ref)
    }

    /// Whether idempotent publishes are waiting for the log to be read.
    pub(crate) fn is_loading(&self) -> bool {
        self.loader.is_loading()
    }

    /// Whether the producers are known, so that a snapshot can be taken.
    pub(crate) fn is_loaded(&self) -> bool {
        self.loader.is_ready()
    }

    /// A snapshot at `end`, the end of all claims, if the producers are loaded from a log.
    pub(crate) fn snapshot(&self, end: Offset) -> Option<Snapshot> {
        let core = self.core().filter(|_| self.origin.is_some())?;
        Some(encode_snapshot(core, &self.ids, self.loader.damage().unwrap_or_default().end, end))
    }

    /// Skips the part of the log that a snapshot covers, if it can be decoded. The log begins at `start`.
    pub(crate) fn restore(&mut self, snapshot: Option<&Snapshot>, start: Offset) {
        if !self.loader.is_restoring() {
            return;
        }
        let mut from = self.loader.position();
        if let Some((snapshot, core)) = snapshot.zip(self.loader.projection_mut())
            && let Some((restored, damage_end)) = decode_snapshot(snapshot, &mut self.ids)
        {
            (*core, from) = (restored, snapshot.end);
            self.loader.remember_damage(Offset(0)..damage_end);
        }
        self.skip_to(start);
        if from < start {
            self.ids.skip_to(start);
        }
        self.loader.replay_from(from.max(start));
    }

    /// The offsets to read next, if the log is being replayed.
    pub(crate) fn next_page(&self) -> Option<Range<Offset>> {
        self.loader.next_page()
    }

    /// Takes the result of reading [`Producers::next_page`].
    pub(crate) fn take_page(&mut self, read: Result<&[Batch], PageLoss>, now: Tick) {
        let from = self.loader.position();
        match (self.loader.take_page(read, now), self.loader.projection_mut()) {
            (Some(Page::Batches(batches)), Some(core)) => {
                batches.iter().for_each(|batch| replay(core, &mut self.ids, batch));
            }
            (Some(Page::Removed { start }), _) if from < start => {
                self.skip_to(start);
                self.ids.skip_to(start);
            }
            _ => {}
        }
    }

    /// Records that a producer's batch of `count` records was claimed at `base`.
    pub(crate) fn claimed(
        &mut self,
        producer: (ProducerId, Sequence),
        base: Offset,
        count: u32,
        digest: impl FnOnce() -> Digest,
    ) {
        debug_assert!(self.is_loaded(), "an idempotent batch is appended only if it can be remembered");
        let Some(count) = NonZeroU32::new(count) else { return };
        let sent = IdempotentBatch::new(producer, count, digest);
        if let Some(core) = self.loader.ready_mut() {
            core.claimed(&sent, base);
        }
        if sent.is_kafka() {
            self.strangers.forget(sent.producer);
        }
    }

    /// Notes that a load begins or continues at `start`. What it has of earlier batches may be stale, and is forgotten.
    pub(crate) fn skip_to(&mut self, start: Offset) {
        self.removed.missed_below(start);
        self.loader.forget_damage_below(start);
        if let Some(core) = self.loader.projection_mut() {
            core.forget_below(start);
        }
    }
}

/// Applies a batch of the log to its producer and to the ids.
pub(crate) fn replay(core: &mut ProducerCore, ids: &mut IdWindow, batch: &Batch) {
    ids.replay(batch);
    if let Some((idempotent, base)) = IdempotentBatch::from_log(batch) {
        core.replay(&idempotent, base);
    }
}

/// A snapshot at `end`: the end of the damaged ranges (8 bytes), the ids if there are any, then the producers.
pub(crate) fn encode_snapshot(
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
pub(crate) fn decode_snapshot(
    snapshot: &Snapshot,
    ids: &mut IdWindow,
) -> Option<(Box<ProducerCore>, Offset)> {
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
    use crate::logs::loader::RELOAD_AFTER;
    use crate::projection::dedup::Fingerprint;

    #[test]
    fn the_golden_snapshot_is_restored_and_written_unchanged() {
        round_trip(include_str!("../../../../logstore/tests/golden/v1-producers.txt"), 64);
        let with_ids = round_trip(include_str!("../../../tests/golden/dedup.txt"), 0);
        assert_eq!(with_ids.ids.get(Fingerprint::of(b"job-7")), Some(41));
    }

    fn round_trip(dump: &str, header_bytes: usize) -> Producers {
        let digits = dump.split_whitespace().last().unwrap();
        let bytes =
            (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap());
        let snapshot = Snapshot::new(Offset(60), bytes.skip(header_bytes).collect());
        let mut producers = Producers::in_log(snapshot.end, OwnIds::new(5, 1));
        assert!(matches!(producers.load(Tick::ZERO, Offset(0)..snapshot.end), Some(Decision::Read)));
        producers.restore(Some(&snapshot), Offset(0));
        assert_eq!(producers.next_page(), None);
        assert_eq!(producers.snapshot(snapshot.end), Some(snapshot));
        producers
    }

    #[test]
    fn a_log_that_could_not_be_read_is_read_again_after_a_while() {
        let mut records = RecordsBuilder::with_capacity(16);
        records.push(b"a");
        let producer = Some((ProducerId(7), Sequence(0)));
        let records = records.finish();

        let write = Sent { content: Content::Records(&records), producer };
        let held = Offset(0)..Offset(9);
        let mut producers = Producers::in_log(Offset(9), OwnIds::new(5, 1));
        let check_at = |producers: &mut Producers, at| producers.check(at, write, held.clone());
        assert!(matches!(check_at(&mut producers, Tick::ZERO), Decision::Read));
        producers.restore(None, Offset(0));
        assert_eq!(producers.next_page(), Some(held.clone()));
        producers.take_page(Err(PageLoss::Unreadable), Tick::ZERO);
        let refused = check_at(&mut producers, Tick::ZERO + RELOAD_AFTER / 2);
        assert!(matches!(refused, Decision::Refused(NotWritten::Unreadable)), "{refused:?}");
        let again = check_at(&mut producers, Tick::ZERO + RELOAD_AFTER);
        assert!(matches!(again, Decision::Read), "{again:?}");
        producers.restore(None, Offset(0));
        assert_eq!(producers.next_page(), Some(held.clone()));
    }
}
