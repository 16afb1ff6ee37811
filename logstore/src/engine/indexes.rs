//! Maps the index files of sealed segments for reads, and rebuilds missing ones. Scope: one per engine.
//! Owns: a bounded cache of indexes, the one rebuild in progress, and how far each search by event time has scanned.
//! Invariants: a read never waits for a rebuild, and only a read that had to search starts one. Sequential reads map nothing,
//! unless they search by event time.
//! Not here: searching without an index (`seek`), writing the files (`jobs`).
//!
//! Sealing a segment of at least 1 MiB writes its index. Random reads map and lock it, and use the heap if locking fails.

mod cache;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use felix_runtime::file::{DiskPath, Op, Outcome, VolumeId};
use felix_wire::id::Offset;

use super::logs::LogTable;
use super::page::{Page, read_page};
use super::reads::ReadRequest;
use super::space::Space;
use super::{LogId, seek};
use crate::id::SegmentSeq;
use crate::limits::{BLOCK, INDEX_SPACING, INDEXED_BYTES_MIN, SEGMENT_BYTES_MAX};
use crate::log::{Extent, FilePlan, Log};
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
    cache: Cache,
    scans: BTreeMap<LogId, Scan>,
    /// Segments whose index file failed to load.
    unusable: BTreeSet<Key>,
    /// Segments for which a rebuild was started. It is tried once, because the segment may be damaged.
    attempted: BTreeSet<Key>,
    /// Segments whose next read should load or rebuild the index, for a search by event time.
    wanted: BTreeSet<Key>,
    rebuilding: Rebuilding,
}

/// The progress of the one rebuild.
#[derive(Debug)]
enum Rebuilding {
    Idle,
    BetweenSteps(Box<Rebuild>),
    Scanning,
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
    pub(crate) fn new(bytes_max: u64) -> Indexes {
        Indexes {
            cache: Cache::new(bytes_max),
            scans: BTreeMap::new(),
            unusable: BTreeSet::new(),
            attempted: BTreeSet::new(),
            wanted: BTreeSet::new(),
            rebuilding: Rebuilding::Idle,
        }
    }

    /// Forgets the segments of `log` that `keep` rejects.
    pub(crate) fn retain(&mut self, log: LogId, keep: impl Fn(SegmentSeq) -> bool) {
        self.cache.retain(log, &keep);
        let keep = |key: &Key| key.0 != log || keep(key.1);
        self.scans.retain(|log, scan| keep(&(*log, scan.segment)));
        self.unusable.retain(keep);
        self.attempted.retain(keep);
        self.wanted.retain(keep);
        self.take_rebuild_if(|rebuild| !keep(&(rebuild.log, rebuild.plan.segment)));
    }

    /// The complete index of a segment, if it is in memory.
    fn entries<'a>(&'a self, log: LogId, extent: &Extent<'a>) -> Option<Entries<'a>> {
        match extent.index.is_complete() {
            true => Some(extent.index.entries()),
            false => self.cache.mapped((log, extent.seq)),
        }
    }

    /// Stops using the index file of a segment.
    fn reject(&mut self, key: Key) {
        self.cache.remove(key);
        self.unusable.insert(key);
    }

    /// See `Engine::locate_time`.
    pub(crate) fn locate_time(
        &self,
        log: LogId,
        machine: &Log,
        offset: Offset,
        at_ms: u64,
    ) -> Option<Range<Offset>> {
        let extent = machine.extents().find(|extent| extent.end > offset)?;
        Some(self.entries(log, &extent)?.locate_time(at_ms))
    }

    /// See `Engine::skip_event_times`.
    pub(crate) fn skip_event_times(
        &mut self,
        log: LogId,
        machine: &Log,
        range: Range<Offset>,
        at_ms: u64,
        newest: bool,
    ) -> Offset {
        let mut from = range.start;
        for extent in machine.extents().skip_while(|extent| extent.end <= range.start) {
            if extent.index.is_all_before(at_ms) {
                from = extent.end;
                continue;
            }
            let mut passed_ms = (from == extent.base).then_some(0);
            if let Some(entries) = self.entries(log, &extent) {
                // If the newest time first occurs before `from`, perhaps in a trimmed record, this skips nothing.
                let newest_ms = entries.newest_event_time(range.end.min(extent.end)).filter(|_| newest);
                from = from.max(entries.skip_event_times(at_ms.max(newest_ms.unwrap_or(0))).min(extent.end));
                passed_ms = entries.event_time_before(from);
            } else {
                self.wanted.insert((log, extent.seq));
            }
            if let Some(event_ms) = passed_ms.filter(|_| extent.index.event_ms_max().is_none()) {
                self.scans.insert(log, Scan { segment: extent.seq, end: from, event_ms });
            }
            break;
        }
        from
    }

    /// Extends the scan of a segment with a page. At the segment's end its newest event time is known, so later searches
    /// can skip it.
    fn scan_event_times(
        &mut self,
        log: LogId,
        machine: Option<&mut Log>,
        segment: SegmentSeq,
        batches: &[Batch],
    ) {
        let Some(scan) = self.scans.get_mut(&log).filter(|scan| scan.segment == segment) else {
            return;
        };
        for batch in batches {
            if batch.head().base == scan.end {
                (scan.end, scan.event_ms) = (batch.head().end(), scan.event_ms.max(batch.newest().event_ms));
            }
        }
        let sealed = machine.and_then(|machine| machine.sealed_mut(segment));
        if let Some(sealed) = sealed.filter(|sealed| sealed.end.offset == scan.end) {
            sealed.index.set_event_ms_max(scan.event_ms);
            self.scans.remove(&log);
        }
    }

    /// Remembers where a read found batches, unless the segment has a complete index in memory or in a usable file.
    fn note_batches(
        &mut self,
        log: LogId,
        machine: &mut Log,
        segment: SegmentSeq,
        batches: &[(Offset, u64)],
    ) {
        let has_file = machine.has_index_file(segment) && !self.unusable.contains(&(log, segment));
        if !has_file && machine.index_mut(segment).is_some_and(|index| !index.is_complete()) {
            self.cache.note((log, segment), batches);
        }
    }

    /// Narrows `plan` with a cached index, or returns the file that the read should map first.
    pub(crate) fn consult(
        &mut self,
        request: &ReadRequest,
        machine: &mut Log,
        plan: &mut FilePlan,
        space: &Space,
        volume: VolumeId,
    ) -> Option<IndexFile> {
        let (log, segment, page_bytes) = (request.log, plan.segment, request.bytes_max);
        let by_time = self.wanted.remove(&(log, segment));
        if let Some(entries) = self.cache.lookup((log, segment)) {
            narrow(plan, entries);
        }
        if plan.hint.0 == plan.wanted && !by_time && !needs_page_end(plan, page_bytes) {
            return None;
        }
        if let Some(entries) = self.cache.mapped((log, segment)) {
            choose_page_end(plan, entries, page_bytes);
            return None;
        }
        if let Some(index) = machine.index_mut(segment).filter(|index| index.is_complete()) {
            choose_page_end(plan, index.entries(), page_bytes);
        }
        let sealed = machine.sealed_mut(segment).filter(|sealed| !sealed.index.is_complete())?;
        let (base, end) = (sealed.base, sealed.end);
        if machine.has_index_file(segment) && !self.unusable.contains(&(log, segment)) {
            let path = names::sidecar(volume, machine.key(), Sidecar { kind: Kind::Index, segment });
            return Some(IndexFile { path, end: end.offset });
        }
        // A rebuilt index stays in the heap until there is space for its file.
        let free = space.is_roomy() && matches!(self.rebuilding, Rebuilding::Idle);
        let searches = by_time || plan.hint.0 != plan.wanted && !seek::is_near(plan);
        let wanted = end.byte >= INDEXED_BYTES_MIN && searches && !machine.has_runs_of(segment);
        if free && wanted && self.attempted.insert((log, segment)) {
            let plan = FilePlan { hint: (base, BLOCK), wanted: base, limit: end.offset, file: None, ..*plan };
            let path = names::segment(volume, machine.key(), segment);
            self.rebuilding = Rebuilding::BetweenSteps(Box::new(Rebuild {
                log,
                path,
                plan,
                index: Index::complete(),
                newest_ms: 0,
            }));
        }
        None
    }

    /// Learns from a page, and from the index file that was mapped for it.
    pub(crate) fn page_read(&mut self, log: LogId, mut machine: Option<&mut Log>, page: &mut Page) {
        let key = (log, page.segment);
        if let Some(machine) = &mut machine {
            if let Some(index) = machine.index_mut(page.segment) {
                match page.mapped.take() {
                    Some(Some(entries)) => self.cache.insert_mapped(key, entries),
                    Some(None) => self.reject(key),
                    None => {}
                }
                if page.bad_hint {
                    index.clear();
                    self.reject(key);
                }
            }
            self.note_batches(log, machine, page.segment, &page.seen);
        }
        self.scan_event_times(log, machine, page.segment, &page.batches);
    }

    /// The rebuild, if its next step can run now. [`Indexes::rebuild_stepped`] must follow.
    pub(crate) fn poll_rebuild(
        &mut self,
        has_job: impl Fn(LogId) -> bool,
        logs: &LogTable,
    ) -> Option<Box<Rebuild>> {
        let rebuild = self.take_rebuild_if(|rebuild| !has_job(rebuild.log))?;
        let entry = logs.get(&rebuild.log).filter(|entry| entry.change.is_none())?;
        if logs.is_closing() || !entry.log.has_segment(rebuild.plan.segment) {
            return None;
        }
        self.rebuilding = Rebuilding::Scanning;
        Some(rebuild)
    }

    pub(crate) fn rebuild_stepped(&mut self, rebuild: Option<Box<Rebuild>>, logs: &mut LogTable) {
        assert!(matches!(self.rebuilding, Rebuilding::Scanning), "one index is rebuilt at a time");
        self.rebuilding = rebuild.map_or(Rebuilding::Idle, Rebuilding::BetweenSteps);
        if let Some(done) = self.take_rebuild_if(|rebuild| rebuild.plan.wanted >= rebuild.plan.end)
            && let Some(index) =
                logs.log_mut(done.log).and_then(|machine| machine.index_mut(done.plan.segment))
        {
            self.unusable.remove(&(done.log, done.plan.segment));
            self.cache.remove((done.log, done.plan.segment));
            *index = done.index;
        }
    }

    /// Takes the rebuild if it is between steps and `is_wanted` accepts it.
    fn take_rebuild_if(&mut self, is_wanted: impl FnOnce(&Rebuild) -> bool) -> Option<Box<Rebuild>> {
        if matches!(&self.rebuilding, Rebuilding::BetweenSteps(rebuild) if is_wanted(rebuild))
            && let Rebuilding::BetweenSteps(rebuild) =
                std::mem::replace(&mut self.rebuilding, Rebuilding::Idle)
        {
            return Some(rebuild);
        }
        None
    }

    /// The memory of the cached indexes.
    pub(crate) fn bytes(&self) -> u64 {
        self.cache.bytes()
    }
}

/// An index file to map before a read.
pub(super) struct IndexFile {
    path: DiskPath,
    end: Offset,
}

impl IndexFile {
    /// Maps the file and narrows `plan` with it. Returns its entries, or `None` if it is unusable.
    pub(crate) async fn map(self, disk_queue: &DiskQueue, plan: &mut FilePlan) -> Option<Bytes> {
        let bytes_max = file_bytes(entry_bytes_max(SEGMENT_BYTES_MAX)) as usize;
        let Ok(Outcome::Mapped(file)) = disk_queue.request(Op::Map { path: self.path, bytes_max }).await
        else {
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
    pub log: LogId,
    path: DiskPath,
    /// The next read.
    plan: FilePlan,
    index: Index,
    newest_ms: u64,
}

impl Rebuild {
    /// Returns `None` if the segment could not be read.
    pub(crate) async fn step(mut self: Box<Self>, disk_queue: &DiskQueue) -> Option<Box<Rebuild>> {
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
