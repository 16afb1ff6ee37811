//! The writes of a durable stream shard, from append to commit. Scope: part of [`Shard`].
//! Invariants: records become readable only when committed, in offset order.
//! Not here: holding their acks (`log`).

use std::num::NonZeroU32;
use std::ops::Range;

use bytes::Bytes;
use felix_logstore::record::{
    BATCH_HEAD_BYTES, BATCH_VERSION_PACKED, Batch, BatchHead, BatchKind, Record, packed_len,
};
use felix_wire::client::{Records, RecordsBuilder};
use felix_wire::id::{Offset, ProducerId, Sequence};

use super::log::{BatchInfo, Committed, Failure, NoClaim, ShardLog, Writer};
use super::mail::{Reader, ShardOutput};
use super::producers::Producers;
use super::standby::Projection;
use super::{Shard, ShardCx};
use crate::count::load::append_work;
use crate::logs::history::Summary;
use crate::logs::{Logs, PageFor, PageLoss, PageReader};
use crate::projection::commit::record::event_of;
use crate::projection::producer::{Digest, OwnIds};
use crate::projection::stream::ring::{CompressedSlot, Page, Ring, RingLimits, Slot};
use crate::projection::stream::times::TimeChanges;

/// The largest record of which two fit a shared batch.
const SHARED_RECORD_BYTES_MAX: usize = felix_logstore::limits::GROWN_BYTES_MAX / 2 - 64;

/// A packed batch of this size reaches subscribers in the memory of its read. Smaller ones are copied into one run.
const UNMERGED_BYTES_MIN: usize = 24 << 10;

/// A batch to write.
#[derive(Debug, Clone)]
pub(crate) struct Write {
    /// What readers see.
    pub records: Records,
    /// The record of an atomic commit, which is stored in place of its event in `records`.
    pub commit: Option<Bytes>,
    pub producer: Option<(ProducerId, Sequence)>,
}

/// A batch that is appended but not committed.
#[derive(Debug)]
pub(crate) struct Claimed {
    offsets: Range<Offset>,
    appended_ms: u64,
    kept: Kept,
    /// The record of a commit or a state batch.
    pub(super) commit: Option<Bytes>,
}

/// The records of a batch, for the subscribers that the shard has when it is committed.
#[derive(Debug)]
enum Kept {
    Sent(Records),
    /// Only the log's copy is kept, if subscribers can share it or if there are none. The next frame then reuses any other
    /// memory of this frame while it is still in the CPU cache.
    Stored(Batch),
    /// A state batch has no records.
    State,
}

/// The latest offsets that no record will ever have: those that recovery skipped, and those of state batches.
#[derive(Debug)]
pub(super) struct Gap {
    pub offsets: Range<Offset>,
    /// Where the records before it end. This is below the gap if earlier starts skipped offsets too.
    pub records_end: Offset,
}

impl Shard {
    /// The shard of a durable stream. Call `load` next.
    pub(crate) fn open_logged(
        log: ShardLog,
        logs: &Logs,
        limits: RingLimits,
        own_ids: OwnIds,
    ) -> Option<Shard> {
        let (instance, stored, next) = (log.instance(), logs.log(log.at())?, log.next(logs));
        Some(Shard {
            instance,
            ring: Ring::new(next, limits),
            // A truncation may have replaced what a replica found at startup.
            producers: Producers::in_log(
                if stored.is_replicated() { Offset(0) } else { stored.found_end() },
                own_ids,
            ),
            gap: Some(Gap { offsets: log.committed_end()..next, records_end: stored.records_end() }),
            plain: log.committed_end().into(),
            log: Some(log),
            ..Shard::open(instance.id, instance.generation, limits)
        })
    }

    /// Takes over from a standby, which leaves `load` nothing to do.
    pub(crate) fn adopt(&mut self, projection: Projection) {
        if let (Projection::Producers { producers, ids, records_end, plain }, Some(gap)) =
            (projection, &mut self.gap)
        {
            self.producers.adopt(producers, *ids);
            self.plain = plain;
            gap.records_end = gap.records_end.min(records_end);
        }
    }

    /// One past the last offset that was appended, committed or not.
    pub(super) fn appended_end(&self) -> Offset {
        self.claimed.back().map_or(self.ring.end(), |claimed| claimed.offsets.end)
    }

    /// One past the last record that was appended, committed or not.
    pub(super) fn appended_records_end(&self) -> Offset {
        let last = self.claimed.iter().rfind(|claimed| !matches!(claimed.kept, Kept::State));
        last.map_or(self.records_end(), |claimed| claimed.offsets.end)
    }

    /// Appends a state batch and returns its end, unless the log has no room.
    pub(super) fn append_state(&mut self, record: Bytes, cx: &mut ShardCx<'_>) -> Option<Offset> {
        let base = self.log.as_mut().filter(|_| self.splitting.is_none())?.append_state(&record, cx)?;
        let (offsets, end) = (base..Offset(base.0 + 1), Offset(base.0 + 1));
        self.plain.appended(offsets.clone());
        self.push_claimed(Claimed { offsets, appended_ms: 0, kept: Kept::State, commit: Some(record) });
        Some(end)
    }

    /// Where reading continues if `from` lies in the gap.
    pub(crate) fn after_gap(&self, from: Offset) -> Option<Offset> {
        self.gap.as_ref().filter(|gap| gap.offsets.contains(&from)).map(|gap| gap.offsets.end)
    }

    /// Appends a batch to the log and returns its first offset. Readers see it, and `writer` gets its ack, once it is
    /// committed. The log may take the records out of `write`, unless this fails.
    pub(super) fn append_to_log(
        &mut self,
        writer: impl Into<Option<Writer>>,
        write: &mut Write,
        cx: &mut ShardCx<'_>,
    ) -> Result<Offset, NoClaim> {
        if self.splitting.is_some() {
            return Err(NoClaim::Full);
        }
        let log = self.log.as_mut().ok_or(NoClaim::Gone)?;
        let Write { records, commit, producer } = write;
        let (count, annotated) = (records.count(), records.is_annotated() && commit.is_none());
        let (producer, work) = (*producer, append_work(records));
        let info = |kind, payload_bytes| BatchInfo {
            kind,
            count: count as usize,
            payload_bytes,
            producer,
            annotated,
        };
        let stored = |batch: Batch| (batch.head().base, Some(batch));
        let (base, batch) = match (&*commit, records.iter().next()) {
            (Some(commit), _) => stored(log.append_batch(
                info(BatchKind::Commit, commit.len()),
                std::iter::once(&commit[..]),
                cx,
            )?),
            // Small single records share a batch, which saves a header and most of the work for each.
            (None, Some(record)) if count == 1 && record.len() <= SHARED_RECORD_BYTES_MAX => {
                let append = if annotated { ShardLog::append_annotated } else { ShardLog::append };
                (append(log, producer, record, cx)?, None)
            }
            _ if packed_len(records).is_some() => stored(log.append_packed(producer, records, cx)?),
            _ => stored(log.append_batch(
                info(BatchKind::Data, records.payload_bytes()),
                records.iter(),
                cx,
            )?),
        };
        let offsets = base..Offset(base.0 + u64::from(count));
        if let Some(writer) = writer.into() {
            log.ack_after(offsets.clone(), writer, cx);
        }
        if let Some(producer) = producer {
            self.producers.claimed(producer, base, count, || match &batch {
                Some(batch) => Digest::of_stored(batch),
                None => Digest::of_entries(records.entries()),
            });
        }
        let is_packed = batch.as_ref().is_some_and(|batch| batch.version() == BATCH_VERSION_PACKED);
        let left_bytes = records.compressed().map_or(records.encoded_len(), |body| body.bytes.len()) as u64;
        let logs = cx.logs_mut();
        logs.copied_bytes += left_bytes;
        logs.hashed_bytes += if producer.is_some() && !is_packed { left_bytes } else { 0 };
        let is_readable = |batch: &Batch| is_packed && batch.compression().is_none();
        let kept = (batch.filter(|batch| is_readable(batch) || !self.has_readers(cx)))
            .map_or_else(|| Kept::Sent(records.clone()), Kept::Stored);
        self.appended += work;
        self.push_claimed(Claimed { offsets, appended_ms: cx.unix_ms, kept, commit: commit.clone() });
        Ok(base)
    }

    fn push_claimed(&mut self, claimed: Claimed) {
        assert_eq!(claimed.offsets.start, self.appended_end(), "claims neither overlap nor leave a gap");
        self.claimed.push_back(claimed);
    }

    /// Passes over the offsets below `end`, whose records only the object store has. Call it until the shard ends there,
    /// and admit no reader meanwhile.
    pub fn skip_to(&mut self, end: Offset, cx: &mut ShardCx<'_>) {
        let Some(log) = &mut self.log else { return };
        let count = end.0.saturating_sub(log.next(cx.logs()).0).min(u32::MAX.into()) as usize;
        let skip =
            BatchInfo { kind: BatchKind::Skip, count, payload_bytes: 0, producer: None, annotated: false };
        // Recovery recognizes a log without records by the missing time.
        let mut cx = ShardCx { unix_ms: 0, logs: cx.logs.as_deref_mut(), out: cx.out, ..*cx };
        if let Ok(batch) = log.append_batch(skip, std::iter::empty(), &mut cx) {
            let offsets = batch.head().base..batch.head().end();
            self.push_claimed(Claimed { offsets, appended_ms: 0, kept: Kept::Stored(batch), commit: None });
        }
    }

    /// Learns where the records end from the object store, if the local log has none or has lost its last ones. Readers
    /// would otherwise wait for records at the unused offsets that a history can end with, or stop too early.
    pub(crate) fn follow_history(&mut self, remote: Summary, local_start: Offset) {
        if let Some(Gap { offsets, .. }) = &mut self.gap {
            offsets.start = offsets.start.max(remote.records_end).min(offsets.end);
        }
        let is_empty = self.records_end() <= local_start && local_start <= remote.end;
        if is_empty || self.records_end() < remote.records_end {
            let end = self.ring.end();
            let unread =
                self.gap.as_ref().filter(|gap| gap.offsets.end == end).map_or(end, |gap| gap.offsets.start);
            self.gap = Some(Gap { offsets: unread..end, records_end: remote.records_end.min(end) });
        }
    }

    /// Makes the committed batches readable and acknowledges them.
    pub fn committed(&mut self, committed: Committed, cx: &mut ShardCx<'_>) {
        let (bytes_max, mut has_kept_state) = (cx.free_bytes + self.ring.bytes(), false);
        while let Some(Claimed { offsets, appended_ms, kept, commit }) =
            self.claimed.pop_front_if(|claimed| claimed.offsets.end <= committed.end)
        {
            let Some(count) = NonZeroU32::new((offsets.end.0 - offsets.start.0) as u32) else { continue };
            has_kept_state |= matches!(kept, Kept::State);
            let base = match kept {
                Kept::State => self.skip_offset(),
                // Later subscribers, and those that miss an evicted batch, read the log.
                _ if !self.has_readers(cx) => self.ring.pass(count),
                Kept::Sent(records) => self.append_to_ring(records, count, appended_ms, bytes_max),
                Kept::Stored(batch) => {
                    let records = batch.run().unwrap_or_else(|| joined(&[batch]).records);
                    self.append_to_ring(records, count, appended_ms, bytes_max)
                }
            };
            assert_eq!(base, offsets.start, "the ring follows the log");
            if let Some((commit, requests)) = commit.as_ref().zip(self.requests.as_mut()) {
                requests.state.committed(commit, base);
            }
        }
        if let Some(log) = &mut self.log {
            debug_assert!(
                log.is_stopped() || committed.end <= self.ring.end(),
                "a record is readable before it is acknowledged"
            );
            log.commit(committed, cx.out);
        }
        self.wake_fetches(cx);
        if has_kept_state {
            self.keep_state(cx);
        }
    }

    fn append_to_ring(
        &mut self,
        records: Records,
        count: NonZeroU32,
        appended_ms: u64,
        bytes_max: usize,
    ) -> Offset {
        let (bytes, pin) = (records.encoded_len(), self.pin());
        self.ring.make_room(bytes, pin);
        while self.ring.bytes() + bytes > bytes_max && self.ring.evict_oldest(pin) > 0 {}
        let claim = self.ring.claim(count);
        // Only the byte limits evict what a feed has not been sent, or each subscriber would read it from the log.
        let unsent = self.first_unsent();
        let base = self.ring.append(claim, records, unsent).base();
        self.ring.stamp(appended_ms);
        base
    }

    /// Passes the offset of a state batch, and returns it.
    fn skip_offset(&mut self) -> Offset {
        let (records_end, base) = (self.records_end(), self.ring.skip());
        let before = self.gap.as_ref().filter(|gap| gap.offsets.end == base);
        let offsets = before.map_or(base, |gap| gap.offsets.start)..self.ring.end();
        self.gap = Some(Gap { offsets, records_end });
        base
    }

    fn has_readers(&self, cx: &ShardCx<'_>) -> bool {
        !self.links.is_empty() || cx.now < self.fetched_until
    }

    /// Takes a page that this shard requested from its log.
    pub fn page(&mut self, page: PageFor, read: Result<&[Batch], PageLoss>, cx: &mut ShardCx<'_>) {
        match page.reader {
            PageReader::Subscription { to, token } => {
                let output = match read {
                    Ok(batches) => ShardOutput::Page {
                        reader: Reader::CatchUp(token),
                        page: page_of(batches, page.from),
                    },
                    Err(why) => ShardOutput::PageLost { token, why },
                };
                self.instance.send(to, output, cx.out);
            }
            PageReader::Numbers => self.producers_page(page.from, read, cx),
            PageReader::Values => self.values_page(page.from, read, cx),
            _ => self.request_page(page, read, cx),
        }
    }

    /// Fails every write that is not committed.
    pub fn stop(&mut self, failure: Failure, cx: &mut ShardCx<'_>) {
        self.claimed.clear();
        self.abandon_parts(failure, cx);
        if let Some(log) = &mut self.log {
            log.stop(failure, cx);
        }
    }
}

/// Converts batches to a page that ends where the last batch does, or at `from` if there are none. Adjacent small batches
/// share a slot, so that they do not become small frames.
pub(crate) fn page_of(batches: &[Batch], from: Offset) -> Page {
    let has_records = |head: &BatchHead| matches!(head.kind, BatchKind::Data | BatchKind::Commit);
    let is_dense = |head: &BatchHead| has_records(head) && head.kept.is_none();
    let stands_alone = |batch: &Batch| {
        batch.version() == BATCH_VERSION_PACKED
            && (batch.bytes().len() >= UNMERGED_BYTES_MIN || batch.compression().is_some())
    };
    let joins = |a: &BatchHead, b: &BatchHead| {
        is_dense(a) && is_dense(b) && a.end() == b.base && a.annotated == b.annotated
    };
    let mut page =
        Page { next: batches.last().map_or(from, |batch| batch.head().end().max(from)), ..Page::default() };
    for run in batches.chunk_by(|a, b| joins(a.head(), b.head()) && !stands_alone(a) && !stands_alone(b)) {
        let (first, head) = (&run[0], run[0].head());
        if let Some(body) = first.compressed() {
            page.compressed.push(CompressedSlot {
                base: head.base,
                count: head.count,
                annotated: head.annotated,
                appended_ms: head.timestamp_ms,
                body,
            });
        } else if is_dense(head) {
            let whole = stands_alone(first).then(|| first.run()).flatten();
            page.slots.push(
                whole.map_or_else(|| joined(run), |records| Slot::new(head.base, head.timestamp_ms, records)),
            );
        } else if has_records(head) {
            page.slots.extend(runs_of(first));
        }
    }
    page
}

/// The runs of consecutive records in a sparse batch.
fn runs_of(batch: &Batch) -> impl Iterator<Item = Slot> {
    let mut records = batch.record_refs().peekable();
    std::iter::from_fn(move || {
        let (first, mut run) = (*records.peek()?, RecordsBuilder::default());
        let (mut offsets, mut later) = (first.offset.0.., TimeChanges::after(first.timestamp_ms));
        while let Some(record) = records.next_if(|record| Some(record.offset.0) == offsets.next()) {
            run.push(record.payload);
            later.note(record.offset, record.timestamp_ms);
        }
        let (base, appended_ms) = (first.offset, first.timestamp_ms);
        Some(Slot { base, appended_ms, later: later.finish(), records: run.finish_annotated() })
    })
}

/// What readers see of adjacent data or commit batches, which are either all annotated or all bare.
fn joined(batches: &[Batch]) -> Slot {
    let bytes = batches.iter().map(|batch| batch.uncompressed_len() - BATCH_HEAD_BYTES).sum();
    let (head, mut run) = (batches[0].head(), RecordsBuilder::with_capacity(bytes));
    let mut later = TimeChanges::after(head.timestamp_ms);
    for batch in batches {
        match batch.head().kind {
            BatchKind::Commit => batch.records().for_each(|record| {
                run.push(&event_seen(&record));
                later.note(record.offset, record.timestamp_ms);
            }),
            _ => batch.record_refs().for_each(|record| {
                run.push(record.payload);
                later.note(record.offset, record.timestamp_ms);
            }),
        }
    }
    let records = if head.annotated { run.finish_annotated() } else { run.finish() };
    Slot { base: head.base, appended_ms: head.timestamp_ms, later: later.finish(), records }
}

/// A commit's event. A commit that passes its checksum but cannot be decoded keeps its offset and appears empty.
fn event_seen(record: &Record) -> Bytes {
    event_of(&record.payload).unwrap_or_else(|fault| {
        tracing::error!(offset = %record.offset, %fault, "the event of a commit cannot be read");
        Bytes::new()
    })
}
