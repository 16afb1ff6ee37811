//! Reading pages. Scope: part of [`Engine`].
//! Owns: the read handles of sealed segments, and the number of readers of each segment.
//! Invariants: a segment that is being read is neither closed nor reused; the numbers of reads and handles are bounded.
//! Not here: locating an offset (`log`), the walk itself (`page`).

use std::collections::{BTreeMap, VecDeque};

use felix_runtime::file::FileId;
use felix_wire::id::Offset;

use super::page::{self, Page, PageError};
use super::rewrite::DeferredRead;
use super::scripts::Ended;
use super::{Engine, Event, LogId, ReadError, ReadId};
use crate::id::SegmentSeq;
use crate::log::{FilePlan, ReadPlan};
use crate::names;
use crate::record::Batch;

#[derive(Debug, Default)]
pub(super) struct Reads {
    users: BTreeMap<(LogId, SegmentSeq), u32>,
    /// Handle and when it was last used.
    files: BTreeMap<(LogId, SegmentSeq), (FileId, u64)>,
    under_way: usize,
    clock: u64,
    /// Where recent pages ended, so that a sequential reader resumes exactly there, however coarse the index is.
    ends: VecDeque<PageEnd>,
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
    pub fn is_read(&self, log: LogId, segment: SegmentSeq) -> bool {
        self.users.contains_key(&(log, segment))
    }

    /// Moves the handle of a segment to `files`, for the caller to close.
    pub fn forget(&mut self, log: LogId, segment: SegmentSeq, files: &mut Vec<FileId>) {
        files.extend(self.files.remove(&(log, segment)).map(|(file, _)| file));
    }

    /// The same for a segment that was replaced, whose positions are outdated too.
    pub fn forget_contents(&mut self, log: LogId, segment: SegmentSeq, files: &mut Vec<FileId>) {
        self.forget(log, segment, files);
        self.ends.retain(|end| (end.log, end.segment) != (log, segment));
    }

    /// Moves the handles of all segments of a log to `files`.
    pub fn forget_log(&mut self, log: LogId, files: &mut Vec<FileId>) {
        let of_log: Vec<_> = self.files.keys().filter(|key| key.0 == log).copied().collect();
        for (log, segment) in of_log {
            self.forget(log, segment, files);
        }
    }

    pub fn under_way(&self) -> usize {
        self.under_way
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
    pub fn take_all(&mut self) -> Vec<FileId> {
        std::mem::take(&mut self.files).into_values().map(|(file, _)| file).collect()
    }

    /// Evicts the least recently used idle handle, if there are more than `max` handles.
    fn evict(&mut self, max: usize) -> Option<FileId> {
        if self.files.len() <= max {
            return None;
        }
        let unused = self.files.iter().filter(|(key, _)| !self.users.contains_key(key));
        let oldest = *unused.min_by_key(|(_, (_, used))| *used)?.0;
        self.files.remove(&oldest).map(|(file, _)| file)
    }

    fn release(&mut self, log: LogId, segment: SegmentSeq) {
        self.under_way -= 1;
        if let Some(users) = self.users.get_mut(&(log, segment)) {
            *users -= 1;
            if *users == 0 {
                self.users.remove(&(log, segment));
            }
        }
    }
}

impl Engine {
    /// Reads settled batches of `log` that begin below `until`, starting with the batch that holds `from`. Reads about
    /// `bytes_max`, and at least one batch. `Page` or `ReadFailed` follows, immediately for data in memory.
    pub fn read(&mut self, read: ReadId, log: LogId, from: Offset, until: Offset, bytes_max: usize) {
        let Some(shard) = self.logs.get(&log) else {
            self.events.push_back(Event::ReadFailed { read, log, error: ReadError::Unknown });
            return;
        };
        let page = |batches| Event::Page { read, log, batches };
        let failed = |error| Event::ReadFailed { read, log, error };
        let event = match shard.log.plan_read(from, until, bytes_max) {
            ReadPlan::Memory(batches) => page(batches),
            ReadPlan::AtEnd => page(Vec::new()),
            ReadPlan::TooOld { start } => failed(ReadError::TooOld { start }),
            ReadPlan::InFuture { end } => failed(ReadError::InFuture { end }),
            ReadPlan::File(_) if self.reads.under_way >= self.config.reads_max => failed(ReadError::Busy),
            ReadPlan::File(mut plan) => {
                let path = names::segment(self.config.volume, shard.log.key(), plan.segment);
                if let Some(deferred) = self.deferred_reads(log, plan.segment) {
                    return deferred.push(DeferredRead { read, from, until, bytes_max });
                }
                let key = (log, plan.segment);
                self.reads.go_on(log, &mut plan);
                self.reads.clock += 1;
                if plan.file.is_none()
                    && let Some((file, used)) = self.reads.files.get_mut(&key)
                {
                    *used = self.reads.clock;
                    plan.file = Some(*file);
                }
                self.reads.under_way += 1;
                *self.reads.users.entry(key).or_default() += 1;
                let index = self.consult_index(log, &mut plan, bytes_max);
                let disk_queue = self.disk_queue.clone();
                self.scripts.start(async move {
                    let mapped = match index {
                        Some(index) => Some(index.map(&disk_queue, &mut plan).await),
                        None => None,
                    };
                    let page = Box::new(Page {
                        mapped,
                        ..page::read_page(&disk_queue, plan, path, bytes_max).await
                    });
                    Ended::Page { read, log, page }
                });
                return;
            }
        };
        self.events.push_back(event);
    }

    pub(super) fn page_read(&mut self, read: ReadId, log: LogId, page: Page) {
        let Page { segment, batches, error, read_bytes, seen, next, bad_hint, opened, mapped } = page;
        self.counts.read_bytes += read_bytes;
        self.reads.release(log, segment);
        self.due.insert(log);
        if let Some(file) = opened {
            self.keep_file(log, segment, file);
        }
        self.drop_retired(log, segment);
        if bad_hint {
            self.reads.ends.retain(|end| (end.log, end.segment) != (log, segment));
        }
        if let Some(at) = next {
            self.reads.note_end(PageEnd { log, segment, at });
        }
        if let Some(index) = self.logs.get_mut(&log).and_then(|shard| shard.log.index_mut(segment)) {
            match mapped {
                Some(Some(entries)) => self.indexes.cache.insert_mapped((log, segment), entries),
                Some(None) => self.indexes.reject((log, segment)),
                None => {}
            }
            if bad_hint {
                index.clear();
                self.indexes.reject((log, segment));
            }
        }
        self.note_batches(log, segment, &seen);
        self.scan_event_times(log, segment, &batches);
        self.note_holes(log, &batches);
        self.with(log, |log| log.sample(segment, &batches));
        let event = match error {
            Some(error) if batches.is_empty() => {
                let error = match error {
                    PageError::Damaged { from, next, byte, fault } => {
                        ReadError::Damaged { from, next, segment, byte, fault }
                    }
                    PageError::Disk(error) => match self.log(log) {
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
        self.events.push_back(event);
    }

    /// Learns which offsets have no record, from batches that were read here or stand in for damaged ones.
    pub fn note_holes(&mut self, log: LogId, batches: &[Batch]) {
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.log.note_holes(batches);
        }
    }

    /// Keeps a handle for the next read of the segment, and closes others when there are too many.
    fn keep_file(&mut self, log: LogId, segment: SegmentSeq, file: FileId) {
        self.reads.clock += 1;
        let there = self.logs.get(&log).is_some_and(|shard| shard.log.has_segment(segment));
        let known = self.reads.files.contains_key(&(log, segment));
        let mut close = Vec::new();
        if there && !known {
            self.reads.files.insert((log, segment), (file, self.reads.clock));
            close.extend(self.reads.evict(self.config.read_files_max));
        } else {
            close.push(file);
        }
        self.close_read_files(close);
    }

    /// Closes the handle of a segment that was retired during reads, once the last read has finished.
    fn drop_retired(&mut self, log: LogId, segment: SegmentSeq) {
        let there = self.logs.get(&log).is_some_and(|shard| shard.log.has_segment(segment));
        if !there && !self.reads.is_read(log, segment) {
            let mut close = Vec::new();
            self.reads.forget(log, segment, &mut close);
            self.close_read_files(close);
        }
    }

    fn close_read_files(&mut self, files: Vec<FileId>) {
        for file in files {
            let disk_queue = self.disk_queue.clone();
            self.scripts.start(async move {
                disk_queue.close(file).await;
                Ended::Tidied
            });
        }
    }
}
