//! Reads the records that a poll delivers. Scope: methods of a shard's groups.
//! Invariants: a poll gets whole records in delivery order, up to a byte limit but at least one; an offset without a
//! record is skipped; a record that cannot be read, or that the client cannot receive, is dead-lettered, so that it is
//! visible and blocks nothing.
//! Not here: choosing the records (`projection::group`), read-ahead (`ahead`).

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use felix_logstore::record::{Batch, BatchKind};
use felix_wire::client::Entry;
use felix_wire::id::Offset;
use felix_wire::limits::{GROUP_POLL_RECORDS_MAX, READ_ANSWER_BYTES_MAX};

use super::GroupShard;
use super::ahead::Plan;
use super::blocked::{Blocked, Cached};
use crate::logs::cursor::{Cursor, Page, PageLoss};
use crate::logs::{Logs, PageReader};
use crate::projection::commit::record::event_of;
use crate::projection::group::{Fetch, PollId, SCOUT, Seen};
use crate::shard::ShardCx;
use crate::shard::request::{PolledRecord, Reply, RequestRefused};

/// The reasons of the dead letters that a read causes.
const DAMAGED: &str = "the record is damaged";
const TOO_LARGE: &str = "the record is too large for this client";

/// The result of looking for a record.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Found {
    Unknown,
    Record {
        /// As stored: an entry if `annotated`.
        payload: Bytes,
        annotated: bool,
        timestamp_ms: u64,
    },
    /// The offset has no record.
    Gone,
    /// The record exists but cannot be delivered.
    Dead,
}

/// Records being read for a poll.
#[derive(Debug)]
pub(super) struct Fetching {
    poll: PollId,
    wanted: Vec<Offset>,
    /// One entry for each offset in `wanted`.
    found: Vec<Found>,
    /// Indexes into `wanted`, by ascending offset; `None` if `wanted` is already sorted.
    sorted: Option<Vec<usize>>,
    /// The index of the first offset in `wanted` that is still unknown.
    at: usize,
    /// The upper bound of the page being read.
    until: Offset,
    /// It covers one run of consecutive offsets at a time.
    cursor: Cursor,
    bytes: usize,
    /// Offsets without records that reach further than this poll.
    hole: Option<Range<u64>>,
}

/// How payloads are taken out of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Payloads {
    /// Payloads share the page's memory.
    Shared,
    Copied,
}

/// The wanted payloads of a page. For each: its index in `wanted`, length, time and whether it is annotated.
struct Copied {
    found: Vec<(usize, usize, u64, bool)>,
    bytes: BytesMut,
    /// Whether the batch being copied is annotated.
    annotated: bool,
}

impl Fetching {
    fn new(fetch: Fetch) -> Fetching {
        let wanted = fetch.offsets;
        let sorted = (!wanted.is_sorted()).then(|| {
            let mut places: Vec<usize> = (0..wanted.len()).collect();
            places.sort_unstable_by_key(|place| wanted[*place]);
            places
        });
        Fetching {
            poll: fetch.poll,
            found: vec![Found::Unknown; wanted.len()],
            wanted,
            sorted,
            at: 0,
            until: Offset(0),
            cursor: Cursor::default(),
            bytes: 0,
            hole: None,
        }
    }

    fn take_cached(&mut self, blocked: &mut Blocked) {
        for (offset, found) in self.wanted.iter().zip(&mut self.found) {
            if let Some(Cached { entry, timestamp_ms }) = blocked.take(*offset) {
                self.bytes += entry.len();
                *found = Found::Record { payload: entry, annotated: true, timestamp_ms };
            }
        }
    }

    /// Caches the records that are not among `taken`.
    fn cache_others(&self, taken: &[Offset], blocked: &mut Blocked) {
        let mut taken = taken.iter().peekable();
        for Seen { offset, entry, appended_ms } in self.seen() {
            if let (None, Some(entry)) = (taken.next_if_eq(&&offset), entry) {
                blocked.insert(offset, entry, appended_ms);
            }
        }
    }

    /// The next range to read, if anything is left to read.
    fn next(&mut self) -> Option<(Offset, Offset)> {
        while self.found.get(self.at).is_some_and(|found| *found != Found::Unknown) {
            self.at += 1;
        }
        if self.bytes >= READ_ANSWER_BYTES_MAX {
            return None;
        }
        let from = *self.wanted.get(self.at)?;
        let run = self.wanted[self.at..].iter().zip(from.0..).take_while(|(offset, next)| offset.0 == *next);
        self.cursor.seek(from..Offset(from.0 + run.count() as u64));
        self.until = self.cursor.next_read().end;
        Some((from, self.until))
    }

    /// The index of `offset` in `wanted`, if its record is still unknown.
    fn unknown(&self, offset: Offset) -> Option<usize> {
        let place = match &self.sorted {
            None => self.wanted.binary_search(&offset).ok()?,
            Some(places) => places[places.binary_search_by_key(&offset, |place| self.wanted[*place]).ok()?],
        };
        (self.found[place] == Found::Unknown).then_some(place)
    }

    /// Extracts records from `batches`, which start at the next wanted record. Wanted offsets that they cover but lack
    /// are gone.
    fn take(&mut self, batches: &[Batch], payloads: Payloads) {
        let from = self.wanted.get(self.at).copied().unwrap_or(self.until);
        let batches = &batches[..batches.partition_point(|batch| batch.head().base < self.until)];
        match payloads {
            Payloads::Shared => self.share(batches, from),
            Payloads::Copied => self.copy_all(batches),
        }
        if let Some(head) = batches.last().map(Batch::head)
            && head.kind == BatchKind::Skip
            && head.end().0.saturating_sub(self.until.0) > u64::from(GROUP_POLL_RECORDS_MAX)
        {
            self.hole = Some(head.base.0..head.end().0);
        }
        if let Some(batch) = batches.last().filter(|batch| batch.head().kept.is_some()) {
            let next = batch.record_refs().map(|record| record.offset).find(|offset| *offset >= self.until);
            self.hole =
                Some(self.until.0..next.unwrap_or(batch.head().end()).0).filter(|hole| !hole.is_empty());
        }
        let read_to = batches.last().map_or(self.until, |batch| batch.head().end());
        let covered = read_to.min(self.until).0.saturating_sub(from.0).max(1) as usize;
        for found in
            self.found.iter_mut().skip(self.at).take(covered).filter(|found| **found == Found::Unknown)
        {
            *found = Found::Gone;
        }
    }

    fn share(&mut self, batches: &[Batch], from: Offset) {
        let until = self.until;
        for batch in batches {
            let kind = batch.head().kind;
            if !matches!(kind, BatchKind::Data | BatchKind::Commit) {
                continue;
            }
            // A later run of `wanted` gets its own call.
            for record in batch
                .record_refs()
                .skip_while(|record| record.offset < from)
                .take_while(|record| record.offset < until)
            {
                let Some(place) = self.unknown(record.offset) else { continue };
                let (timestamp_ms, annotated) = (record.timestamp_ms, batch.head().annotated);
                let stored = batch.share(record.payload);
                let payload = if kind == BatchKind::Commit { event_of(&stored).ok() } else { Some(stored) };
                self.bytes += payload.as_ref().map_or(0, Bytes::len);
                self.found[place] =
                    payload.map_or(Found::Dead, |payload| Found::Record { payload, annotated, timestamp_ms });
            }
        }
    }

    /// Copies the payloads, so that they do not pin their batches.
    fn copy_all(&mut self, batches: &[Batch]) {
        let bytes: usize = batches.iter().map(Batch::uncompressed_len).sum();
        let mut copy = Copied {
            found: Vec::new(),
            bytes: BytesMut::with_capacity(bytes.min(READ_ANSWER_BYTES_MAX)),
            annotated: false,
        };
        for batch in batches {
            copy.annotated = batch.head().annotated;
            match batch.head().kind {
                BatchKind::Data => {
                    for record in batch.record_refs() {
                        self.copy(record.offset, record.timestamp_ms, Some(record.payload), &mut copy);
                    }
                }
                BatchKind::Commit => {
                    for record in batch.records() {
                        let event = event_of(&record.payload).ok();
                        self.copy(record.offset, record.timestamp_ms, event.as_deref(), &mut copy);
                    }
                }
                _ => {}
            }
        }
        self.bytes += copy.bytes.len();
        let mut bytes = copy.bytes.freeze();
        for (place, len, timestamp_ms, annotated) in copy.found {
            self.found[place] = Found::Record { payload: bytes.split_to(len), annotated, timestamp_ms };
        }
    }

    /// Copies one record. `payload` is `None` if the record cannot be decoded.
    fn copy(&mut self, offset: Offset, timestamp_ms: u64, payload: Option<&[u8]>, copy: &mut Copied) {
        let Some(place) = self.unknown(offset) else { return };
        match payload {
            Some(payload) => {
                copy.bytes.extend_from_slice(payload);
                copy.found.push((place, payload.len(), timestamp_ms, copy.annotated));
            }
            None => self.found[place] = Found::Dead,
        }
    }

    /// Marks the unknown offsets in `from..to` as `found`.
    fn settle(&mut self, from: Offset, to: Offset, found: &Found) {
        for (_, known) in self.wanted.iter().zip(&mut self.found).filter(|(at, _)| (from..to).contains(at)) {
            if *known == Found::Unknown {
                known.clone_from(found);
            }
        }
    }

    /// The offsets whose state is `what`, in order.
    fn which(&self, what: &Found) -> Vec<Offset> {
        let those = self.wanted.iter().zip(&self.found).filter(|(_, found)| *found == what);
        let mut offsets: Vec<Offset> = those.map(|(offset, _)| *offset).collect();
        offsets.sort_unstable();
        offsets
    }

    /// Whether the record at `offset` exceeds `bytes_max`. A record that large is always sent alone.
    fn is_oversized(&self, offset: Offset, bytes_max: usize) -> bool {
        match self.wanted.iter().position(|wanted| *wanted == offset).map(|place| &self.found[place]) {
            Some(Found::Record { payload, annotated, .. }) => {
                Entry::stored(payload, *annotated).payload().len() > bytes_max
            }
            _ => false,
        }
    }

    /// The records that fit the response, in response order.
    fn seen(&self) -> impl Iterator<Item = Seen<'_>> {
        let (mut bytes, mut first) = (0, true);
        self.wanted[..self.at].iter().zip(&self.found).filter_map(move |(offset, found)| {
            let Found::Record { payload, annotated, timestamp_ms } = found else { return None };
            bytes += payload.len();
            let seen = Seen {
                offset: *offset,
                entry: annotated.then_some(&payload[..]),
                appended_ms: *timestamp_ms,
            };
            (std::mem::take(&mut first) || bytes <= READ_ANSWER_BYTES_MAX).then_some(seen)
        })
    }
}

impl GroupShard {
    pub(super) fn fetch(&mut self, fetch: Fetch, cx: &mut ShardCx<'_>) {
        let mut fetching = Fetching::new(fetch);
        if !self.blocked.is_empty() && fetching.poll != SCOUT {
            fetching.take_cached(&mut self.blocked);
        }
        let slot = self.fetches.insert(fetching);
        self.fetch_on(slot, cx);
    }

    fn fetch_on(&mut self, slot: usize, cx: &mut ShardCx<'_>) {
        loop {
            let Some(fetching) = self.fetches.get_mut(slot) else { return };
            let left = READ_ANSWER_BYTES_MAX.saturating_sub(fetching.bytes).max(1);
            let Some((from, until)) = fetching.next() else {
                self.fetched(slot, cx);
                return self.read_ahead(cx);
            };
            if let Some(batches) = self.ahead.batches(from) {
                // These are kept anyway, and the poll gets its reply soon.
                fetching.take(batches, Payloads::Shared);
                continue;
            }
            // Neither damage ahead nor the scout's position should replace the pages that polls use.
            let is_apart = fetching.cursor.is_before_damage() || fetching.poll == SCOUT;
            let (until, bytes_max) = match self.ahead.plan((from, until), is_apart, slot) {
                Plan::Wait => return,
                Plan::Ahead { bytes } => (self.groups.records_end().max(until), bytes),
                Plan::Apart { bytes } => (until, bytes.min(left)),
            };
            let page = self.instance.page(PageReader::Poll { slot: Some(slot) }, from);
            let read = if left < READ_ANSWER_BYTES_MAX { Logs::read_first } else { Logs::read };
            return read(cx.logs_mut(), self.records, page, until, bytes_max);
        }
    }

    /// Prefetches the next page while the current one is consumed.
    fn read_ahead(&mut self, cx: &mut ShardCx<'_>) {
        let end = self.groups.records_end();
        if let Some((from, bytes)) = self.ahead.next(end) {
            let reader = PageReader::Poll { slot: None };
            let page = self.instance.page(reader, from);
            cx.logs_mut().read(self.records, page, end, bytes);
        }
    }

    /// Takes the result of a poll's read, or of a prefetch if `slot` is `None`.
    pub(crate) fn poll_page(
        &mut self,
        slot: Option<usize>,
        read: Result<&[Batch], &PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        let waiting = self.ahead.read(slot, read.unwrap_or_default());
        if let Some(slot) = slot {
            self.take_page(slot, read, cx);
        }
        for slot in waiting {
            self.fetch_on(slot, cx);
        }
        self.flush(cx);
    }

    fn take_page(&mut self, slot: usize, read: Result<&[Batch], &PageLoss>, cx: &mut ShardCx<'_>) {
        let Some(fetching) = self.fetches.get_mut(slot) else { return };
        let from = fetching.cursor.position();
        // A loss settles at least one offset, so that the poll always ends.
        let past = |end: Offset| end.max(Offset(from.0 + 1));
        match fetching.cursor.take(read.map_err(|loss| *loss)) {
            Page::Batches(batches) => fetching.take(batches, Payloads::Copied),
            Page::Retry => {}
            Page::Removed { start } => fetching.settle(Offset(0), past(start), &Found::Gone),
            Page::Damaged { next, .. } => fetching.settle(from, past(next), &Found::Dead),
            Page::Failed(loss) => {
                let poll = self.fetches.remove(slot).poll;
                self.polls.get(&poll).inspect(|open| self.failed_reads.failed(&open.group, cx.now));
                self.groups.cancel(poll, cx.now, &mut self.outputs);
                return self.end_poll(poll, Reply::Refused(loss.into()));
            }
        }
        self.fetch_on(slot, cx);
    }

    /// Finishes a fetch: the poll gets its reply, or waits again.
    fn fetched(&mut self, slot: usize, cx: &mut ShardCx<'_>) {
        let fetching = self.fetches.remove(slot);
        let poll = fetching.poll;
        if poll == SCOUT {
            return self.groups.scouted(&Vec::from_iter(fetching.seen()), cx.now, &mut self.outputs);
        }
        let group = self.polls.get(&poll).map(|open| open.group.clone());
        group.iter().for_each(|group| self.failed_reads.succeeded(group));
        for offset in fetching.which(&Found::Dead) {
            tracing::error!(%offset, group = group.as_deref(), "dead-lettered a damaged record");
            if let Some(group) = &group {
                // If the list is full, the record stays unfinished and is tried again.
                let _ = self.groups.dead_letter(group, offset, DAMAGED, cx.now, &mut self.outputs);
            }
        }
        let taken = self.groups.screen(poll, fetching.seen(), cx.now);
        if taken.len() < fetching.wanted.len() && self.groups.has_blocked(poll) {
            fetching.cache_others(&taken, &mut self.blocked);
        }
        if let Some(open) = self.polls.get(&poll)
            && let Some(&offset) =
                taken.first().filter(|first| fetching.is_oversized(**first, open.record_bytes_max))
        {
            let why = format!(
                "the record at offset {offset} exceeds the {} bytes that this client can poll and was dead-lettered; \
                 read it with a subscription, or run `felix group dead redrive` and `felix group poll`",
                open.record_bytes_max
            );
            tracing::warn!(group = &*open.group, "{why}");
            let refused =
                match self.groups.dead_letter(&open.group, offset, TOO_LARGE, cx.now, &mut self.outputs) {
                    Ok(()) => RequestRefused::Limit(why.into()),
                    Err(refused) => RequestRefused::Group(refused),
                };
            self.groups.cancel(poll, cx.now, &mut self.outputs);
            return self.end_poll(poll, Reply::Refused(refused));
        }
        if let (Some(group), Some(hole)) = (&group, &fetching.hole) {
            self.groups.pass_hole(group, hole, cx.now, &mut self.outputs);
        }
        let gone = fetching.which(&Found::Gone);
        let handed = self.groups.fetched(poll, (&taken, &gone), cx.now, &mut self.outputs);
        let Some(handed) = handed else { return };
        if let Some(group) = group.as_deref().filter(|_| !handed.is_empty()) {
            self.prepare_for_claims(group, cx);
        }
        let claimed = handed.len();
        let mut found = fetching.wanted.into_iter().zip(fetching.found);
        let records = handed.into_iter().filter_map(|handed| {
            // Records are delivered in the order of `wanted`.
            let (_, found) = found.find(|(offset, _)| *offset == handed.offset)?;
            let Found::Record { payload, annotated, timestamp_ms } = found else { return None };
            let (payload, entry) = Entry::split(payload, annotated);
            Some(PolledRecord { handed, payload, entry, timestamp_ms })
        });
        let records = Vec::from_iter(records);
        debug_assert_eq!(records.len(), claimed, "every record that a poll claims is in its response");
        self.end_poll(poll, Reply::Polled(records));
    }
}
