//! Maps the index files of sealed segments for reads, and rebuilds missing ones. Scope: part of [`Engine`].
//! Owns: a bounded cache of indexes, the one rebuild in progress, and how far each search by event time has scanned.
//! Invariants: a read never waits for a rebuild, and only a read that had to search starts one. Sequential reads map nothing,
//! unless they search by event time.
//! Not here: searching without an index (`seek`), writing the files (`sidecars`).
//!
//! Sealing a segment of at least 1 MiB writes its index. Random reads map and lock it, and use the heap if locking fails.

mod cache;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use felix_runtime::file::{DiskPath, Op, Outcome};
use felix_wire::id::Offset;

use super::page::read_page;
use super::sidecars::Finished;
use super::stop::Closing;
use super::{Engine, LogId, seek};
use crate::id::SegmentSeq;
use crate::limits::{BLOCK, INDEX_SPACING, INDEXED_BYTES_MIN, SEGMENT_BYTES_MAX};
use crate::log::{Extent, FilePlan};
use crate::names;
use crate::record::Batch;
use crate::script::DiskQueue;
use crate::segment::index::{Entries, Index, entry_bytes_max};
use crate::sidecar::{Contents, Kind, Sidecar, file_bytes};
use cache::Cache;

/// Bytes of a segment that a rebuild reads in one step.
const STEP_BYTES: usize = 512 << 10;

type Key = (LogId, SegmentSeq);

#[derive(Debug)]
pub(super) struct Indexes {
    pub cache: Cache,
    scans: BTreeMap<LogId, Scan>,
    /// Segments whose index file failed to load.
    unusable: BTreeSet<Key>,
    /// Segments for which a rebuild was started. It is tried once, because the segment may be damaged.
    attempted: BTreeSet<Key>,
    /// Segments whose next read should load or rebuild the index, for a search by event time.
    wanted: BTreeSet<Key>,
    /// The rebuild, between its steps.
    rebuild: Option<Box<Rebuild>>,
    scanning: bool,
}

/// The part of a segment that a search has passed, while the segment's newest event time is unknown.
#[derive(Debug, Clone, Copy)]
struct Scan {
    segment: SegmentSeq,
    end: Offset,
    /// The newest event time below `end`.
    event_ms: u64,
}

impl Indexes {
    pub fn new(bytes_max: u64) -> Indexes {
        Indexes {
            cache: Cache::new(bytes_max),
            scans: BTreeMap::new(),
            unusable: BTreeSet::new(),
            attempted: BTreeSet::new(),
            wanted: BTreeSet::new(),
            rebuild: None,
            scanning: false,
        }
    }

    /// Forgets the segments of `log` that `keep` rejects.
    pub fn retain(&mut self, log: LogId, keep: impl Fn(SegmentSeq) -> bool) {
        self.cache.retain(log, &keep);
        let keep = |key: &Key| key.0 != log || keep(key.1);
        self.scans.retain(|log, scan| keep(&(*log, scan.segment)));
        self.unusable.retain(keep);
        self.attempted.retain(keep);
        self.wanted.retain(keep);
        self.rebuild.take_if(|rebuild| !keep(&(rebuild.log, rebuild.plan.segment)));
    }

    /// The complete index of a segment, if it is in memory.
    fn entries<'a>(&'a self, log: LogId, extent: &Extent<'a>) -> Option<Entries<'a>> {
        match extent.index.is_complete() {
            true => Some(extent.index.entries()),
            false => self.cache.mapped((log, extent.seq)),
        }
    }

    /// Stops using the index file of a segment.
    pub fn reject(&mut self, key: Key) {
        self.cache.remove(key);
        self.unusable.insert(key);
    }
}

/// An index file to map before a read.
pub(super) struct IndexFile {
    path: DiskPath,
    end: Offset,
}

impl IndexFile {
    /// Maps the file and narrows `plan` with it. Returns its entries, or `None` if it is unusable.
    pub async fn map(self, disk_queue: &DiskQueue, plan: &mut FilePlan) -> Option<Bytes> {
        let bytes_max = file_bytes(entry_bytes_max(SEGMENT_BYTES_MAX)) as usize;
        let Ok(Outcome::Mapped(file)) = disk_queue.ask(Op::Map { path: self.path, bytes_max }).await else {
            return None;
        };
        let contents =
            Contents::decode(&file, Kind::Index, plan.epoch).filter(|contents| contents.end == self.end)?;
        narrow(plan, Entries::from_bytes(&contents.body));
        Some(contents.body)
    }
}

fn narrow(plan: &mut FilePlan, entries: Entries<'_>) {
    let hint = entries.locate(plan.wanted, plan.base);
    if hint.1 > plan.hint.1 {
        plan.hint = hint;
    }
    plan.behind = plan.behind.min(entries.behind(plan.wanted).unwrap_or(u64::MAX));
}

/// Whether the read starts at a known batch, spans several index entries and leaves more to read.
fn needs_page_end(plan: &FilePlan, page_bytes: usize) -> bool {
    plan.hint.0 == plan.wanted
        && (4 * INDEX_SPACING..plan.limit_byte.saturating_sub(plan.hint.1)).contains(&(page_bytes as u64))
}

/// Ends the page at the last indexed batch boundary that fits it or, after a large batch, at the next one.
fn choose_page_end(plan: &mut FilePlan, entries: Entries<'_>, page_bytes: usize) {
    let first = plan.hint.1;
    if needs_page_end(plan, page_bytes)
        && let Some(around) = entries.around_byte(first - first % BLOCK + page_bytes as u64)
    {
        if around.start > first + BLOCK {
            plan.page_end = around.start;
        } else if around.end <= first + 2 * page_bytes as u64 {
            plan.page_end = around.end;
        }
    }
}

/// A scan of a whole segment that recreates its index.
#[derive(Debug)]
pub(super) struct Rebuild {
    log: LogId,
    path: DiskPath,
    /// The next read.
    plan: FilePlan,
    index: Index,
    newest_ms: u64,
}

impl Rebuild {
    async fn step(mut self: Box<Self>, disk_queue: &DiskQueue) -> Option<Box<Rebuild>> {
        let page = read_page(disk_queue, self.plan, self.path.clone(), STEP_BYTES).await;
        if let Some(file) = page.opened {
            disk_queue.close(file).await;
        }
        let places = page.seen.iter().filter(|(base, _)| *base >= self.plan.wanted);
        for (batch, (base, byte)) in page.batches.iter().zip(places) {
            let newest = batch.newest();
            self.index.push(*base, *byte, self.newest_ms, newest.event_ms);
            self.newest_ms = self.newest_ms.max(newest.appended_ms);
        }
        self.plan.hint = page.next.filter(|_| !page.bad_hint)?;
        self.plan.wanted = self.plan.hint.0;
        Some(self)
    }
}

impl Engine {
    /// The offsets that contain the first record appended at or after `at_ms`, within the segment that holds `offset`.
    /// Returns `None` unless that segment's index is in memory; a read from the middle of the segment loads it.
    #[must_use]
    pub fn locate_time(&self, log: LogId, offset: Offset, at_ms: u64) -> Option<Range<Offset>> {
        let extent = self.log(log)?.extents().find(|extent| extent.end > offset)?;
        Some(self.indexes.entries(log, &extent)?.locate_time(at_ms))
    }

    /// Where to continue a scan of `range` for the first event time at or after `at_ms`. With `newest`, the scan wants
    /// only the largest such time. If an index is not in memory, the next read of its segment loads it.
    pub fn skip_event_times(&mut self, log: LogId, range: Range<Offset>, at_ms: u64, newest: bool) -> Offset {
        let Some(shard) = self.logs.get(&log) else { return range.start };
        let mut from = range.start;
        for extent in shard.log.extents().skip_while(|extent| extent.end <= range.start) {
            if extent.index.is_all_before(at_ms) {
                from = extent.end;
                continue;
            }
            let mut passed_ms = (from == extent.base).then_some(0);
            if let Some(entries) = self.indexes.entries(log, &extent) {
                // If the newest time first occurs before `from`, perhaps in a trimmed record, this skips nothing.
                let newest_ms = entries.newest_event_time(range.end.min(extent.end)).filter(|_| newest);
                from = from.max(entries.skip_event_times(at_ms.max(newest_ms.unwrap_or(0))).min(extent.end));
                passed_ms = entries.event_time_before(from);
            } else {
                self.indexes.wanted.insert((log, extent.seq));
            }
            if let Some(event_ms) = passed_ms.filter(|_| extent.index.event_ms_max().is_none()) {
                self.indexes.scans.insert(log, Scan { segment: extent.seq, end: from, event_ms });
            }
            break;
        }
        from
    }

    /// Extends the scan of a segment with a page. At the segment's end its newest event time is known, so later searches
    /// can skip it.
    pub(super) fn scan_event_times(&mut self, log: LogId, segment: SegmentSeq, batches: &[Batch]) {
        let Some(scan) = self.indexes.scans.get_mut(&log).filter(|scan| scan.segment == segment) else {
            return;
        };
        for batch in batches {
            if batch.head().base == scan.end {
                (scan.end, scan.event_ms) = (batch.head().end(), scan.event_ms.max(batch.newest().event_ms));
            }
        }
        let sealed = self.logs.get_mut(&log).and_then(|shard| shard.log.sealed_mut(segment));
        if let Some(sealed) = sealed.filter(|sealed| sealed.end.offset == scan.end) {
            sealed.index.set_event_ms_max(scan.event_ms);
            self.indexes.scans.remove(&log);
        }
    }

    /// Remembers where a read found batches, unless the segment has a complete index in memory or in a usable file.
    pub(super) fn note_batches(&mut self, log: LogId, segment: SegmentSeq, batches: &[(Offset, u64)]) {
        let Some(machine) = self.logs.get_mut(&log).map(|shard| &mut shard.log) else { return };
        let has_file = machine.has_index_file(segment) && !self.indexes.unusable.contains(&(log, segment));
        if !has_file && machine.index_mut(segment).is_some_and(|index| !index.is_complete()) {
            self.indexes.cache.note((log, segment), batches);
        }
    }

    /// Narrows `plan` with a cached index, or returns the file that the read should map first.
    pub(super) fn consult_index(
        &mut self,
        log: LogId,
        plan: &mut FilePlan,
        page_bytes: usize,
    ) -> Option<IndexFile> {
        // A rebuilt index stays in the heap until there is space for its file.
        let can_save = self.is_roomy();
        let (indexes, segment) = (&mut self.indexes, plan.segment);
        let by_time = indexes.wanted.remove(&(log, segment));
        if let Some(entries) = indexes.cache.lookup((log, segment)) {
            narrow(plan, entries);
        }
        if plan.hint.0 == plan.wanted && !by_time && !needs_page_end(plan, page_bytes) {
            return None;
        }
        if let Some(entries) = indexes.cache.mapped((log, segment)) {
            choose_page_end(plan, entries, page_bytes);
            return None;
        }
        let machine = &mut self.logs.get_mut(&log)?.log;
        if let Some(index) = machine.index_mut(segment).filter(|index| index.is_complete()) {
            choose_page_end(plan, index.entries(), page_bytes);
        }
        let sealed = machine.sealed_mut(segment).filter(|sealed| !sealed.index.is_complete())?;
        let (base, end) = (sealed.base, sealed.end);
        if machine.has_index_file(segment) && !indexes.unusable.contains(&(log, segment)) {
            let path =
                names::sidecar(self.config.volume, machine.key(), Sidecar { kind: Kind::Index, segment });
            return Some(IndexFile { path, end: end.offset });
        }
        let free = can_save && indexes.rebuild.is_none() && !indexes.scanning;
        let searches = by_time || plan.hint.0 != plan.wanted && !seek::is_near(plan);
        let wanted = end.byte >= INDEXED_BYTES_MIN && searches && !machine.has_runs_of(segment);
        if free && wanted && indexes.attempted.insert((log, segment)) {
            let plan = FilePlan { hint: (base, BLOCK), wanted: base, limit: end.offset, file: None, ..*plan };
            let path = names::segment(self.config.volume, machine.key(), segment);
            indexes.rebuild =
                Some(Box::new(Rebuild { log, path, plan, index: Index::complete(), newest_ms: 0 }));
        }
        None
    }

    /// Starts the next step of the rebuild, if there is one.
    pub(super) fn continue_rebuild(&mut self) {
        let running = &self.jobs.running;
        let Some(rebuild) = self.indexes.rebuild.take_if(|rebuild| !running.contains(&rebuild.log)) else {
            return;
        };
        let shard = self.logs.get(&rebuild.log).filter(|shard| shard.change.is_none());
        if self.closing == Closing::No
            && shard.is_some_and(|shard| shard.log.has_segment(rebuild.plan.segment))
        {
            self.indexes.scanning = true;
            let disk_queue = self.disk_queue.clone();
            self.start_job(rebuild.log, async move { Finished::Scanned(rebuild.step(&disk_queue).await) });
        }
    }

    pub(super) fn rebuild_stepped(&mut self, rebuild: Option<Box<Rebuild>>) {
        self.indexes.scanning = false;
        self.indexes.rebuild = rebuild;
        if let Some(done) = self.indexes.rebuild.take_if(|rebuild| rebuild.plan.wanted >= rebuild.plan.end)
            && let Some(index) =
                self.logs.get_mut(&done.log).and_then(|shard| shard.log.index_mut(done.plan.segment))
        {
            self.indexes.unusable.remove(&(done.log, done.plan.segment));
            self.indexes.cache.remove((done.log, done.plan.segment));
            *index = done.index;
        }
    }
}
