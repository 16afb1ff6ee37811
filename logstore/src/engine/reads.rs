//! Reading pages. Scope: one per engine.
//! Owns: the read handles of sealed segments, the number of readers of each segment, the reads that wait for a
//! segment's replacement, and the indexes.
//! Invariants: a segment that is being read is neither closed nor reused; the numbers of reads and handles are bounded.
//! Not here: locating an offset (`log`), the walk itself (`page`).

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use felix_runtime::file::FileId;
use felix_wire::id::Offset;

use super::indexes::Indexes;
use super::io::{Completion, Io};
use super::logs::LogTable;
use super::page::{Page, PageError, read_page};
use super::space::Space;
use super::{EngineConfig, Event, LogId, ReadError, ReadId};
use crate::id::SegmentSeq;
use crate::log::{FilePlan, Log, ReadPlan};
use crate::names;

/// The arguments of `Engine::read`.
#[derive(Debug)]
pub(super) struct ReadRequest {
    pub read: ReadId,
    pub log: LogId,
    pub from: Offset,
    pub until: Offset,
    pub bytes_max: usize,
}

#[derive(Debug)]
pub(super) struct Reads {
    pub indexes: Indexes,
    reads_max: usize,
    files_max: usize,
    users: BTreeMap<(LogId, SegmentSeq), u32>,
    /// Handle and when it was last used.
    files: BTreeMap<(LogId, SegmentSeq), (FileId, u64)>,
    in_flight: usize,
    clock: u64,
    /// Where recent pages ended, so that a sequential reader resumes exactly there, however coarse the index is.
    ends: VecDeque<PageEnd>,
    /// Segments that are about to be replaced.
    replacing: Option<(LogId, RangeInclusive<SegmentSeq>)>,
    /// Reads that wait for the end of a replacement.
    deferred: Vec<ReadRequest>,
}

/// The offset and position just past the last batch of a page. Like an index entry, it is only a hint.
#[derive(Debug, Clone, Copy)]
struct PageEnd {
    log: LogId,
    segment: SegmentSeq,
    at: (Offset, u64),
}

/// The number of page ends to keep; the oldest is dropped first.
const PAGE_ENDS_MAX: usize = 1_024;

impl Reads {
    pub(crate) fn new(config: &EngineConfig) -> Reads {
        Reads {
            indexes: Indexes::new(config.index_bytes_max),
            reads_max: config.reads_max,
            files_max: config.read_files_max,
            users: BTreeMap::new(),
            files: BTreeMap::new(),
            in_flight: 0,
            clock: 0,
            ends: VecDeque::new(),
            replacing: None,
            deferred: Vec::new(),
        }
    }

    /// Replies from memory, or starts to read a segment.
    pub(crate) fn start(&mut self, request: ReadRequest, space: &Space, logs: &mut LogTable, io: &mut Io) {
        let ReadRequest { read, log, from, until, bytes_max } = request;
        let page = |batches| Event::Page { read, log, batches };
        let failed = |error| Event::ReadFailed { read, log, error };
        let Some(machine) = logs.log_mut(log) else { return io.emit(failed(ReadError::Unknown)) };
        let event = match machine.plan_read(from, until, bytes_max) {
            ReadPlan::Memory(batches) => page(batches),
            ReadPlan::AtEnd => page(Vec::new()),
            ReadPlan::TooOld { start } => failed(ReadError::TooOld { start }),
            ReadPlan::InFuture { end } => failed(ReadError::InFuture { end }),
            ReadPlan::File(_) if self.in_flight >= self.reads_max => failed(ReadError::Busy),
            ReadPlan::File(plan) => return self.read_file(request, plan, machine, space, io),
        };
        io.emit(event);
    }

    fn read_file(
        &mut self,
        request: ReadRequest,
        mut plan: FilePlan,
        machine: &mut Log,
        space: &Space,
        io: &mut Io,
    ) {
        let ReadRequest { read, log, bytes_max, .. } = request;
        if self
            .replacing
            .as_ref()
            .is_some_and(|(of, segments)| *of == log && segments.contains(&plan.segment))
        {
            return self.deferred.push(request);
        }
        let key = (log, plan.segment);
        self.go_on(log, &mut plan);
        self.clock += 1;
        if plan.file.is_none()
            && let Some((file, used)) = self.files.get_mut(&key)
        {
            *used = self.clock;
            plan.file = Some(*file);
        }
        self.in_flight += 1;
        *self.users.entry(key).or_default() += 1;
        let index = self.indexes.consult(&request, machine, &mut plan, space, io.volume);
        let path = names::segment(io.volume, machine.key(), plan.segment);
        io.start(async move |disk_queue| {
            let mapped = match index {
                Some(index) => Some(index.map(disk_queue, &mut plan).await),
                None => None,
            };
            let page = Box::new(Page { mapped, ..read_page(disk_queue, plan, path, bytes_max).await });
            Completion::Page { read, log, page }
        });
    }

    pub(crate) fn complete(
        &mut self,
        read: ReadId,
        log: LogId,
        mut page: Page,
        logs: &mut LogTable,
        io: &mut Io,
    ) {
        let segment = page.segment;
        io.counts.read_bytes += page.read_bytes;
        self.release(log, segment);
        logs.mark_due(log);
        let is_live = logs.log(log).is_some_and(|log| log.has_segment(segment));
        if let Some(file) = page.opened {
            close(self.keep_file((log, segment), file, is_live), io);
        }
        // The handle of a segment that was retired during reads is closed after the last of them.
        if !is_live && !self.is_read(log, segment) {
            close(self.forget(log, segment), io);
        }
        if page.bad_hint {
            self.ends.retain(|end| (end.log, end.segment) != (log, segment));
        }
        if let Some(at) = page.next {
            self.note_end(PageEnd { log, segment, at });
        }
        self.indexes.page_read(log, logs.log_mut(log), &mut page);
        let Page { batches, error, .. } = page;
        logs.with(log, |log| {
            log.note_holes(&batches);
            log.sample(segment, &batches);
        });
        let event = match error {
            Some(error) if batches.is_empty() => {
                let error = match error {
                    PageError::Damaged { from, next, byte, fault } => {
                        ReadError::Damaged { from, next, segment, byte, fault }
                    }
                    PageError::Disk(error) => match logs.log(log) {
                        // Retention removed the file before the read could open it.
                        Some(log) if log.is_retired(segment) => ReadError::TooOld { start: log.start() },
                        _ => ReadError::Disk { segment, error },
                    },
                };
                Event::ReadFailed { read, log, error }
            }
            // The batches before an error are valid. The next read reports the error.
            _ => Event::Page { read, log, batches },
        };
        io.emit(event);
    }

    /// Keeps a handle for the next read of a live segment. Returns a handle to close instead, or because there are too many.
    fn keep_file(&mut self, key: (LogId, SegmentSeq), file: FileId, is_live: bool) -> Option<FileId> {
        self.clock += 1;
        if !is_live || self.files.contains_key(&key) {
            return Some(file);
        }
        self.files.insert(key, (file, self.clock));
        self.evict()
    }

    /// Sets the segments whose new reads wait for [`Reads::end_replacing`].
    pub(crate) fn set_replacing(&mut self, segments: Option<(LogId, RangeInclusive<SegmentSeq>)>) {
        self.replacing = segments;
    }

    /// Whether some segments of the log are about to be replaced.
    pub(crate) fn is_replacing(&self, log: LogId) -> bool {
        self.replacing.as_ref().is_some_and(|(of, _)| *of == log)
    }

    /// Starts the deferred reads, or fails them during a shutdown.
    pub(crate) fn end_replacing(&mut self, space: &Space, logs: &mut LogTable, io: &mut Io) {
        self.replacing = None;
        for request in std::mem::take(&mut self.deferred) {
            if logs.is_closing() {
                io.emit(Event::ReadFailed {
                    read: request.read,
                    log: request.log,
                    error: ReadError::Unknown,
                });
            } else {
                self.start(request, space, logs, io);
            }
        }
    }

    pub(crate) fn is_read(&self, log: LogId, segment: SegmentSeq) -> bool {
        self.users.contains_key(&(log, segment))
    }

    /// Returns the handle of a segment, for the caller to close.
    pub(crate) fn forget(&mut self, log: LogId, segment: SegmentSeq) -> Option<FileId> {
        self.files.remove(&(log, segment)).map(|(file, _)| file)
    }

    /// The same for a segment that was replaced, whose positions are outdated too.
    pub(crate) fn forget_contents(&mut self, log: LogId, segment: SegmentSeq) -> Option<FileId> {
        self.ends.retain(|end| (end.log, end.segment) != (log, segment));
        self.forget(log, segment)
    }

    /// The same for all segments of a log.
    pub(crate) fn forget_log(&mut self, log: LogId) -> Vec<FileId> {
        self.files.extract_if(.., |key, _| key.0 == log).map(|(_, (file, _))| file).collect()
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Starts `plan` where an earlier page ended, if one ended at the requested offset.
    fn go_on(&self, log: LogId, plan: &mut FilePlan) {
        let ends_here = |end: &&PageEnd| {
            end.log == log
                && end.segment == plan.segment
                && end.at.0 == plan.wanted
                && end.at.1 >= plan.base_byte
        };
        if let Some(end) = self.ends.iter().rev().find(ends_here) {
            plan.hint = end.at;
        }
    }

    fn note_end(&mut self, end: PageEnd) {
        if self.ends.len() == PAGE_ENDS_MAX {
            self.ends.pop_front();
        }
        self.ends.push_back(end);
    }

    /// Removes and returns all handles.
    pub(crate) fn take_all(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.files).into_values().map(|(file, _)| file).collect()
    }

    /// Evicts the least recently used idle handle, if there are too many handles.
    fn evict(&mut self) -> Option<FileId> {
        if self.files.len() <= self.files_max {
            return None;
        }
        let unused = self.files.iter().filter(|(key, _)| !self.users.contains_key(key));
        let oldest = *unused.min_by_key(|(_, (_, used))| *used)?.0;
        self.files.remove(&oldest).map(|(file, _)| file)
    }

    fn release(&mut self, log: LogId, segment: SegmentSeq) {
        self.in_flight -= 1;
        if let Some(users) = self.users.get_mut(&(log, segment)) {
            *users -= 1;
            if *users == 0 {
                self.users.remove(&(log, segment));
            }
        }
    }

    pub(crate) fn check_invariants(&self) {
        let readers: u32 = self.users.values().sum();
        assert_eq!(readers as usize, self.in_flight, "each read in flight pins one segment");
    }
}

fn close(file: Option<FileId>, io: &mut Io) {
    if let Some(file) = file {
        io.start(async move |disk_queue| disk_queue.close(file).await);
    }
}
