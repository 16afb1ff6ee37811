//! The pool of spare segment files: retired segments, and files that were zero-filled in advance.
//! Scope: one per engine.
//! Owns: the pooled files, the file being filled, and the file that a full-sized log keeps for its own next segment.
//! Invariants: every block of a pooled file has been written, so overwriting it changes neither its size nor its
//! extents; filling issues one small write at a time, and is throttled during rounds and direct writes; a segment with
//! readers is unlinked, never reused; the pool holds at most [`POOL_BYTES_MAX`], and after a sweep no more than the
//! logs being written can use.
//! Not here: which segments are retired (`log`), when a segment is created (`upkeep`).
//!
//! A synced write to a block that was never written also waits for a commit of the file system's journal. Filling avoids
//! that, but writes every byte twice. So it is rationed: slow logs and small writes get filled files, and a log that grows
//! quickly mostly does not.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, DiskPath, FileId, SharedBuf};
use felix_wire::id::CoreId;

use super::io::Io;
use super::logs::LogTable;
use super::space::Space;
use super::{EngineConfig, LogId, disk_tasks};
use crate::id::Run;
use crate::limits::{BLOCK, SEGMENT_BYTES_MIN};
use crate::log::{Log, Sealed};
use crate::names;
use crate::script::{DiskQueue, Handles};
use crate::segment::size_class;

/// The size limit of one engine's pool.
const POOL_BYTES_MAX: u64 = 1 << 30;
/// The smallest segment size that is worth prefilling.
const LARGE_BYTES: u64 = 1 << 20;
/// Bytes per write while filling.
const FILL_BYTES: u64 = 256 << 10;
/// The interval between fill writes while rounds or direct writes are in flight, which gives 25 MB/s.
const FILL_EVERY: Duration = Duration::from_millis(10);
/// The average rate of filling, besides what small writes earn.
const FILL_BYTES_PER_MS: u64 = 2_000;
/// A synced write of up to this size earns the filling of as many bytes, because its journal commit would write more.
const EARNING_BYTES_MAX: u64 = 2 * BLOCK;
/// The delay before retrying a failed fill.
const FILL_AGAIN: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Pool {
    run: Run,
    core: CoreId,
    files_max: usize,
    /// How many prefilled files to keep, and their largest size.
    fill_count: usize,
    fill_bytes: u64,
    files: Vec<(u64, DiskPath)>,
    /// The segment that each log retired last. It stays in the log's directory, below the start, and becomes the next
    /// segment with one rename. Going through the pool would take two renames and three directory syncs.
    kept: BTreeMap<LogId, Kept>,
    next: u64,
    /// Files that are being added to the pool.
    coming: usize,
    emptying: Option<Emptying>,
    demand: Demand,
    fill: Option<Fill>,
    /// Files that are filled and being synced.
    filled: usize,
    not_before: Option<Tick>,
    /// The filled bytes that neither time nor small writes had made up for at `owed_at`.
    owed_bytes: u64,
    owed_at: Tick,
}

/// The progress of removing all spare files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Emptying {
    Removing,
    /// Free space has not been checked since.
    Removed,
}

/// The result of one of the pool's disk tasks.
pub(super) enum PoolCompletion {
    /// The handles of a retired segment have been closed.
    Kept {
        log: LogId,
        path: DiskPath,
        size_bytes: u64,
    },
    Pooled {
        path: DiskPath,
        size_bytes: u64,
        result: Result<(), DiskError>,
    },
    Unlinked,
    FillBegun {
        result: Result<Handles, DiskError>,
    },
    FillWritten {
        result: Result<(), DiskError>,
    },
    Filled {
        path: DiskPath,
        size_bytes: u64,
        result: Result<(), DiskError>,
    },
    Emptied,
}

/// A segment below the start of its log, which no longer has it.
pub(super) struct Retired {
    pub log: LogId,
    pub sealed: Sealed,
    /// A read of it is in flight.
    pub is_read: bool,
    /// A read handle to close.
    pub read_file: Option<FileId>,
}

/// What the logs that are being written can use from the pool.
#[derive(Debug, Default)]
pub(super) struct Demand {
    total_bytes: u64,
    /// The largest segment that any of them wants next.
    segment_bytes: u64,
}

impl Demand {
    pub(crate) fn add(&mut self, log: &Log) {
        let segment_bytes = log.ideal_segment_bytes();
        self.total_bytes += log.demand_bytes().max(2 * segment_bytes);
        self.segment_bytes = self.segment_bytes.max(segment_bytes);
    }
}

/// A file that is being filled.
#[derive(Debug)]
struct Fill {
    size_bytes: u64,
    path: DiskPath,
    files: Option<Handles>,
    /// Bytes written so far.
    at: u64,
    /// An operation is in flight.
    busy: bool,
    /// When the next write is due even if others are in flight.
    next: Tick,
    zeros: Option<SharedBuf>,
}

#[derive(Debug)]
enum Kept {
    /// Its handles are being closed.
    Coming,
    /// The file's size and path.
    There(u64, DiskPath),
}

impl Kept {
    fn bytes(&self) -> Option<u64> {
        match self {
            Kept::There(size_bytes, _) => Some(*size_bytes),
            Kept::Coming => None,
        }
    }

    fn into_file(self) -> Option<(u64, DiskPath)> {
        match self {
            Kept::There(size_bytes, path) => Some((size_bytes, path)),
            Kept::Coming => None,
        }
    }
}

impl Pool {
    pub(crate) fn new(config: &EngineConfig) -> Pool {
        Pool {
            run: config.run,
            core: config.core,
            files_max: config.pool_files_max,
            fill_count: config.pool_fill,
            fill_bytes: config.pool_fill_bytes,
            files: Vec::new(),
            kept: BTreeMap::new(),
            next: 0,
            coming: 0,
            emptying: None,
            demand: Demand::default(),
            fill: None,
            filled: 0,
            not_before: None,
            owed_bytes: 0,
            owed_at: Tick::ZERO,
        }
    }

    pub(crate) fn complete(
        &mut self,
        done: PoolCompletion,
        is_closing: bool,
        space: &mut Space,
        io: &mut Io,
    ) {
        match done {
            PoolCompletion::Kept { log, path, size_bytes } => match self.kept.remove(&log) {
                Some(_) if is_closing => {}
                Some(_) => _ = self.kept.insert(log, Kept::There(size_bytes, path)),
                // The log was deleted with its directory, or moved to another core, which does not know of this file.
                None => io.unlink(path),
            },
            PoolCompletion::Pooled { path, size_bytes, result } => self.pooled(path, size_bytes, result, io),
            PoolCompletion::Unlinked => return,
            PoolCompletion::FillBegun { result } => self.fill_begun(result, space, io),
            PoolCompletion::FillWritten { result } => self.fill_written(result, io),
            PoolCompletion::Filled { path, size_bytes, result } => {
                self.filled -= 1;
                self.pooled(path, size_bytes, result, io);
            }
            PoolCompletion::Emptied => {
                assert_eq!(self.emptying, Some(Emptying::Removing), "the pool is emptied once at a time");
                self.emptying = Some(Emptying::Removed);
                // The check shows how much the removal freed.
                space.check_soon(io.now);
            }
        }
        // A log may be waiting for the space that the pool can now free.
        space.check_if_waited_for(io.now);
    }

    /// The sizes of all spare files, including those that logs keep.
    pub(crate) fn spare_sizes(&self) -> impl Iterator<Item = u64> {
        self.files.iter().map(|(size, _)| *size).chain(self.kept.values().filter_map(Kept::bytes))
    }

    /// Removes the file that a log keeps, if `is_unwanted` accepts its size.
    pub(crate) fn drop_kept_if(&mut self, log: LogId, is_unwanted: impl FnOnce(u64) -> bool, io: &mut Io) {
        if self.kept.get(&log).and_then(Kept::bytes).is_some_and(is_unwanted)
            && let Some((_, path)) = self.take_kept(log)
        {
            io.unlink(path);
        }
    }

    /// Forgets a log that leaves the engine, and returns the file that it kept.
    pub(crate) fn forget_log(&mut self, log: LogId) -> Option<DiskPath> {
        self.kept.remove(&log)?.into_file().map(|(_, path)| path)
    }

    /// Forgets every log. Recovery removes the files that they kept.
    pub(crate) fn forget_logs(&mut self) {
        self.kept.clear();
    }

    /// Takes the file that a log keeps, if it is ready.
    fn take_kept(&mut self, log: LogId) -> Option<(u64, DiskPath)> {
        self.kept.get(&log)?.bytes()?;
        self.kept.remove(&log)?.into_file()
    }

    /// Bytes of the pooled files.
    fn bytes(&self) -> u64 {
        self.files.iter().map(|(size, _)| size).sum()
    }

    /// Takes the largest file with one of these sizes.
    fn take(&mut self, sizes: &RangeInclusive<u64>) -> Option<(u64, DiskPath)> {
        let fitting = self.files.iter().enumerate().filter(|(_, (size, _))| sizes.contains(size));
        let (at, _) = fitting.max_by_key(|(_, (size, _))| *size)?;
        Some(self.files.swap_remove(at))
    }

    /// Makes room for a file of `size_bytes` in a full pool by evicting the smallest file, if that is smaller.
    /// Otherwise the pool could fill up with files that growing logs left behind, which are useless to large logs.
    fn give_up_smaller(&mut self, size_bytes: u64) -> Option<DiskPath> {
        let (at, (smallest, _)) = self.files.iter().enumerate().min_by_key(|(_, (size, _))| *size)?;
        (*smallest < size_bytes).then(|| self.files.swap_remove(at).1)
    }

    /// Records a synced direct write of `bytes`.
    pub(crate) fn earn(&mut self, bytes: usize) {
        let padded = (bytes as u64).next_multiple_of(BLOCK);
        if padded <= EARNING_BYTES_MAX {
            self.owed_bytes = self.owed_bytes.saturating_sub(padded);
        }
    }

    fn owed_bytes(&self, now: Tick) -> u64 {
        self.owed_bytes
            .saturating_sub(now.saturating_since(self.owed_at).as_millis() as u64 * FILL_BYTES_PER_MS)
    }

    /// Called when a space check starts. Returns true if its result will reflect the removal of the pool's files.
    pub(crate) fn is_emptied(&self) -> bool {
        self.emptying == Some(Emptying::Removed)
    }

    /// Called when a space check that reflects the removal has completed.
    pub(crate) fn finish_emptying(&mut self) {
        self.emptying = None;
    }

    /// When the next fill write is due, if a fill is waiting.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        self.fill.as_ref().filter(|fill| !fill.busy).map(|fill| fill.next)
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.bytes() <= POOL_BYTES_MAX, "the pool stays within its limit");
        assert!(
            self.coming >= self.filled + usize::from(self.fill.is_some()),
            "a fill has a place in the pool"
        );
    }

    /// A recycled file, with its size, for a log that wants a segment of `size_bytes` and has a batch of `need` bytes waiting.
    pub(crate) fn take_recycled(
        &mut self,
        id: LogId,
        log: &Log,
        size_bytes: u64,
        need: usize,
        io: &mut Io,
    ) -> Option<(u64, DiskPath)> {
        let sizes = self.usable_sizes(size_bytes, need);
        self.demand.segment_bytes = self.demand.segment_bytes.max(log.ideal_segment_bytes());
        match self.take_kept(id) {
            Some((size, path)) if sizes.contains(&size) => return Some((size, path)),
            Some((_, path)) => io.unlink(path),
            None => {}
        }
        self.take(&sizes)
    }

    /// The file sizes that can serve as a segment of `size_bytes`. Never larger, which would break the log's budget.
    fn usable_sizes(&self, size_bytes: u64, need: usize) -> RangeInclusive<u64> {
        let smallest = self.fill_bytes.max(size_class(0, need as u64, size_bytes));
        smallest.min(size_bytes)..=size_bytes
    }

    /// Removes the files that exceed `demand`.
    pub(crate) fn fit(&mut self, demand: Demand, io: &mut Io) {
        if self.fill.as_ref().is_some_and(|fill| fill.size_bytes > demand.segment_bytes) {
            self.drop_fill(io);
        }
        let limit = demand.total_bytes;
        self.demand = demand;
        self.shrink(limit, io);
    }

    /// Removes files until at most `limit` bytes are left: first those too large for any log, then the smallest.
    fn shrink(&mut self, limit: u64, io: &mut Io) {
        let (mut bytes, largest) = (self.bytes(), self.demand.segment_bytes);
        self.files.sort_by_key(|(size, _)| (*size > largest, std::cmp::Reverse(*size)));
        while bytes > limit
            && let Some((size, path)) = self.files.pop()
        {
            bytes -= size;
            io.unlink(path);
        }
    }

    /// Keeps a retired segment for its log, moves it to the pool, or removes it.
    pub(crate) fn retire(&mut self, retired: Retired, logs: &LogTable, space: &Space, io: &mut Io) {
        let Retired { log, sealed, is_read, read_file } = retired;
        let Some(entry) = logs.get(&log) else { return };
        assert!(sealed.end.offset <= entry.log.start(), "only segments below the durable start are retired");
        // A log whose segments are still growing cannot reuse the retired file.
        let keeps = !self.kept.contains_key(&log)
            && entry.log.open().next().is_some()
            && self.usable_sizes(entry.log.ideal_segment_bytes(), 0).contains(&sealed.size_bytes)
            && !entry.log.is_over_budget(sealed.size_bytes);
        io.counts.retired += 1;
        io.counts.retired_bytes += sealed.size_bytes;
        let from = names::segment(io.volume, entry.log.key(), sealed.seq);
        // A segment that is being read is unlinked, and keeps its data until the last handle closes. On a nearly full
        // volume, the space is freed too. The pool allows one file per log, because evenly written logs roll at the
        // same time and each retires a segment.
        let most = self.files_max.max(logs.len());
        let whole = sealed.size_bytes >= SEGMENT_BYTES_MIN && sealed.size_bytes.is_power_of_two();
        let useful = whole && !is_read && space.is_roomy();
        let keeps = useful && keeps;
        let full = self.files.len() + self.coming >= most;
        let replaces = useful && !keeps && full;
        let given_up = if replaces { self.give_up_smaller(sealed.size_bytes) } else { None };
        let pooled = useful && !keeps && (!full || given_up.is_some());
        if keeps {
            self.kept.insert(log, Kept::Coming);
        }
        let to = self.next_pooled(io);
        let size_bytes = sealed.size_bytes;
        self.coming += usize::from(pooled);
        let handles = sealed.files;
        io.start(async move |disk_queue| {
            if let Some(file) = read_file {
                disk_queue.close(file).await;
            }
            if let Some(handles) = handles {
                disk_queue.close_both(handles).await;
            }
            if keeps {
                return PoolCompletion::Kept { log, path: from, size_bytes };
            }
            if let Some(path) = given_up {
                let _ = disk_queue.unlink(path).await;
            }
            if pooled {
                let result = disk_tasks::pool_segment(disk_queue, from, to.clone()).await;
                return PoolCompletion::Pooled { path: to, size_bytes, result };
            }
            let _ = disk_queue.unlink(from.clone()).await;
            let _ = disk_queue.sync_dir(from.parent()).await;
            PoolCompletion::Unlinked
        });
    }

    fn next_pooled(&mut self, io: &Io) -> DiskPath {
        let number = self.next;
        self.next += 1;
        names::pooled(io.volume, self.run, self.core, number)
    }

    fn pooled(&mut self, path: DiskPath, size_bytes: u64, result: Result<(), DiskError>, io: &mut Io) {
        self.coming -= 1;
        if result.is_ok() {
            self.files.push((size_bytes, path));
            self.shrink(POOL_BYTES_MAX, io);
        } else {
            io.unlink(path);
        }
    }

    /// Starts filling a file for the pool, or writes its next chunk. Writes are throttled while the disk is busy.
    pub(crate) fn fill(&mut self, is_disk_busy: bool, space: &Space, io: &mut Io) {
        let now = io.now;
        match &mut self.fill {
            None => self.begin_fill(space, io),
            Some(fill) if fill.busy || (is_disk_busy && now < fill.next) => {}
            Some(fill) => {
                fill.next = now + FILL_EVERY;
                let bytes = fill.size_bytes;
                let Some(files) = fill.files else { return };
                if fill.at >= bytes {
                    self.end_fill(io);
                    return;
                }
                if fill.zeros.is_none() {
                    // No buffer is available; retry shortly.
                    let Ok(mut buffer) = io.buffers().take(FILL_BYTES.min(bytes) as usize) else {
                        return;
                    };
                    buffer.push_zeros(buffer.capacity());
                    fill.zeros = Some(buffer.freeze());
                }
                let Some(zeros) = fill.zeros.clone() else { return };
                // The last write may overlap the previous one, which is harmless because both write zeros.
                let at = fill.at.min(bytes - zeros.len() as u64);
                fill.at = at + zeros.len() as u64;
                fill.busy = true;
                io.start(async move |disk_queue| {
                    let result = disk_queue.write(files.plain, at, zeros).await;
                    PoolCompletion::FillWritten { result }
                });
            }
        }
    }

    fn begin_fill(&mut self, space: &Space, io: &mut Io) {
        let now = io.now;
        let bytes = self.fill_bytes.min(self.demand.segment_bytes);
        if bytes < LARGE_BYTES.min(self.fill_bytes) {
            return;
        }
        let there = self.files.iter().filter(|(size, _)| *size >= bytes).count();
        let owed_bytes = self.owed_bytes(now);
        let early = self.not_before.is_some_and(|at| now < at) || owed_bytes > self.fill_bytes;
        if early || there + self.filled >= self.fill_count || !space.is_roomy() || !space.take_for_fill(bytes)
        {
            return;
        }
        self.coming += 1;
        (self.owed_bytes, self.owed_at) = (owed_bytes + bytes, now);
        let path = self.next_pooled(io);
        self.fill = Some(Fill {
            size_bytes: bytes,
            path: path.clone(),
            files: None,
            at: 0,
            busy: true,
            next: now,
            zeros: None,
        });
        io.start(async move |disk_queue| PoolCompletion::FillBegun {
            result: disk_tasks::begin_fill(disk_queue, path, bytes).await,
        });
    }

    fn fill_begun(&mut self, result: Result<Handles, DiskError>, space: &Space, io: &mut Io) {
        if let Some(fill) = &mut self.fill {
            space.settle(fill.size_bytes);
            fill.files = result.ok();
        }
        self.fill_written(result.map(|_| ()), io);
    }

    fn fill_written(&mut self, result: Result<(), DiskError>, io: &mut Io) {
        let Some(fill) = &mut self.fill else { return };
        assert!(fill.busy, "a fill has one operation in flight");
        fill.busy = false;
        if let Err(error) = result {
            io.trouble("prefilling a spare segment", error);
            self.not_before = Some(io.now + FILL_AGAIN);
            self.drop_fill(io);
        }
    }

    fn end_fill(&mut self, io: &mut Io) {
        let Some(Fill { size_bytes, path, files: Some(files), at, .. }) = self.fill.take() else {
            return;
        };
        assert_eq!(at, size_bytes, "every block of a prefilled file is written");
        self.filled += 1;
        io.start(async move |disk_queue| {
            let result = disk_queue.sync(files.plain).await;
            disk_queue.close_both(files).await;
            PoolCompletion::Filled { path, size_bytes, result }
        });
    }

    /// Removes all spare files because the volume is near its space limits. Returns true if there are any, including
    /// files still being added; free space is then checked again after their removal.
    pub(crate) fn empty(&mut self, io: &mut Io) -> bool {
        if self.emptying.is_some() {
            return true;
        }
        let filling = self.fill.as_ref().is_some_and(|fill| !fill.busy);
        let mut paths: Vec<DiskPath> = self.files.drain(..).map(|(_, path)| path).collect();
        let kept = self.kept.extract_if(.., |_, kept| kept.bytes().is_some());
        paths.extend(kept.filter_map(|(_, kept)| kept.into_file()).map(|(_, path)| path));
        if paths.is_empty() && !filling {
            // Files with operations in flight are removed after the next space check.
            return self.fill.is_some() || self.coming > 0 || !self.kept.is_empty();
        }
        let fill = if filling { self.fill.take() } else { None };
        self.coming -= usize::from(filling);
        self.emptying = Some(Emptying::Removing);
        io.start(async move |disk_queue| {
            if let Some(fill) = fill {
                drop_filling(disk_queue, fill).await;
            }
            for path in paths {
                let _ = disk_queue.unlink(path).await;
            }
            PoolCompletion::Emptied
        });
        true
    }

    /// Discards the file being filled, unless it has an operation in flight.
    pub(crate) fn drop_fill(&mut self, io: &mut Io) {
        if self.fill.as_ref().is_none_or(|fill| fill.busy) {
            return;
        }
        let Some(fill) = self.fill.take() else { return };
        self.coming -= 1;
        io.start(async move |disk_queue| {
            drop_filling(disk_queue, fill).await;
        });
    }

    /// Whether a file is still being filled.
    pub(crate) fn is_filling(&self) -> bool {
        self.fill.is_some() || self.filled > 0
    }
}

async fn drop_filling(disk_queue: &DiskQueue, fill: Fill) {
    if let Some(files) = fill.files {
        disk_queue.close_both(files).await;
    }
    let _ = disk_queue.unlink(fill.path).await;
}
