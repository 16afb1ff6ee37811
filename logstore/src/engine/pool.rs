//! The pool of spare segment files: retired segments, and files that were zero-filled in advance.
//! Scope: part of [`Engine`].
//! Owns: the pooled files, the file being filled, and the file that a full-sized log keeps for its own next segment.
//! Invariants: every block of a pooled file has been written, so overwriting it changes neither its size nor its
//! extents; filling issues one small write at a time, and is throttled during rounds and direct writes; a segment with
//! readers is unlinked, never reused; the pool holds at most [`POOL_BYTES_MAX`], and after a sweep no more than the
//! logs being written can use.
//! Not here: which segments are retired (`log`), when a segment is created (`tend`).
//!
//! A synced write to a block that was never written also waits for a commit of the file system's journal. Filling avoids
//! that, but writes every byte twice. So it is rationed: slow logs and small writes get filled files, and a log that grows
//! quickly mostly does not.

use std::ops::RangeInclusive;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, DiskPath, SharedBuf};

use super::scripts::{self, Ended};
use super::stop::Closing;
use super::{Engine, LogId};
use crate::limits::{BLOCK, SEGMENT_BYTES_MIN};
use crate::log::{Log, Sealed};
use crate::names;
use crate::script::{DiskQueue, Handles};
use crate::segment::size_class;

/// The size limit of one engine's pool.
pub(super) const POOL_BYTES_MAX: u64 = 1 << 30;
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

#[derive(Debug, Default)]
pub(super) struct Pool {
    files: Vec<(u64, DiskPath)>,
    next: u64,
    /// Files that are being added to the pool.
    coming: usize,
    /// The pool's files are being removed, or free space has not been checked since their removal.
    emptying: bool,
    /// The removal has finished.
    emptied: bool,
    demand: Demand,
    fill: Option<Fill>,
    /// Files that are filled and being synced.
    filled: usize,
    not_before: Option<Tick>,
    /// The filled bytes that neither time nor small writes had made up for at `owed_at`.
    owed_bytes: u64,
    owed_at: Tick,
}

/// What the logs that are being written can use from the pool.
#[derive(Debug, Default)]
pub(super) struct Demand {
    total_bytes: u64,
    /// The largest segment that any of them wants next.
    segment_bytes: u64,
}

impl Demand {
    pub fn add(&mut self, log: &Log) {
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

/// The segment that a log retired last. It stays in the log's directory, below the start, and becomes the next segment
/// with one rename. Going through the pool would take two renames and three directory syncs.
#[derive(Debug)]
pub(super) enum Kept {
    None,
    /// Its handles are being closed.
    Coming,
    /// The file's size and path.
    There(u64, DiskPath),
}

impl Kept {
    /// Takes ownership of the file, if it is ready.
    pub fn take(&mut self) -> Option<(u64, DiskPath)> {
        match std::mem::replace(self, Kept::None) {
            Kept::There(size_bytes, path) => Some((size_bytes, path)),
            Kept::Coming => {
                *self = Kept::Coming;
                None
            }
            Kept::None => None,
        }
    }

    pub fn bytes(&self) -> Option<u64> {
        match self {
            Kept::There(size_bytes, _) => Some(*size_bytes),
            Kept::None | Kept::Coming => None,
        }
    }
}

impl Pool {
    pub fn len(&self) -> usize {
        self.files.len()
    }

    /// Bytes of its files.
    pub fn bytes(&self) -> u64 {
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
    pub fn earn(&mut self, bytes: usize) {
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
    pub fn is_emptied(&self) -> bool {
        self.emptied
    }

    /// Called when a space check that reflects the removal has completed.
    pub fn finish_emptying(&mut self) {
        (self.emptying, self.emptied) = (false, false);
    }

    /// When the next fill write is due, if a fill is waiting.
    pub fn next_timeout(&self) -> Option<Tick> {
        self.fill.as_ref().filter(|fill| !fill.busy).map(|fill| fill.next)
    }
}

impl Engine {
    /// A recycled file, with its size, for a log that wants a segment of `size_bytes` and has a batch of `need` bytes waiting.
    pub(super) fn take_recycled(
        &mut self,
        log: LogId,
        size_bytes: u64,
        need: usize,
    ) -> Option<(u64, DiskPath)> {
        let sizes = self.usable_sizes(size_bytes, need);
        let shard = self.logs.get_mut(&log)?;
        let demand = &mut self.pool.demand;
        demand.segment_bytes = demand.segment_bytes.max(shard.log.ideal_segment_bytes());
        match shard.kept.take() {
            Some((size, path)) if sizes.contains(&size) => return Some((size, path)),
            Some((_, path)) => self.tidy(path),
            None => {}
        }
        self.pool.take(&sizes)
    }

    /// The file sizes that can serve as a segment of `size_bytes`. Never larger, which would break the log's budget.
    fn usable_sizes(&self, size_bytes: u64, need: usize) -> RangeInclusive<u64> {
        let smallest = self.config.pool_fill_bytes.max(size_class(0, need as u64, size_bytes));
        smallest.min(size_bytes)..=size_bytes
    }

    /// Removes the files that exceed `demand`.
    pub(super) fn fit_pool(&mut self, demand: Demand) {
        if self.pool.fill.as_ref().is_some_and(|fill| fill.size_bytes > demand.segment_bytes) {
            self.drop_fill();
        }
        let limit = demand.total_bytes;
        self.pool.demand = demand;
        self.shrink_pool(limit);
    }

    /// Removes files until at most `limit` bytes are left: first those too large for any log, then the smallest.
    fn shrink_pool(&mut self, limit: u64) {
        let (mut bytes, largest) = (self.pool.bytes(), self.pool.demand.segment_bytes);
        self.pool.files.sort_by_key(|(size, _)| (*size > largest, std::cmp::Reverse(*size)));
        while bytes > limit
            && let Some((size, path)) = self.pool.files.pop()
        {
            bytes -= size;
            self.tidy(path);
        }
    }

    /// Removes a file without syncing the directory. If the file reappears after a crash, it is removed again.
    pub(super) fn tidy(&mut self, path: DiskPath) {
        let disk_queue = self.disk_queue.clone();
        self.scripts.start(async move {
            let _ = disk_queue.unlink(path).await;
            Ended::Tidied
        });
    }

    pub(super) fn kept(&mut self, log: LogId, path: DiskPath, size_bytes: u64) {
        match self.logs.get_mut(&log) {
            Some(shard) if self.closing == Closing::No => shard.kept = Kept::There(size_bytes, path),
            Some(shard) => shard.kept = Kept::None,
            // The log was deleted with its directory, or moved to another core, which does not know of this file.
            None => self.tidy(path),
        }
        self.recheck_space();
    }

    pub(super) fn retire(&mut self, log: LogId, sealed: &Sealed) {
        let Some(shard) = self.logs.get(&log) else { return };
        assert!(sealed.end.offset <= shard.log.start(), "only segments below the durable start are retired");
        assert!(
            !shard.trimming && !self.is_replacing(log),
            "no segment is retired during a truncation or a replacement"
        );
        debug_assert!(!self.spill_uses(log, sealed.seq), "a segment is retired after its last write");
        // A log whose segments are still growing cannot reuse the retired file.
        let keeps = matches!(shard.kept, Kept::None)
            && shard.log.open().next().is_some()
            && self.usable_sizes(shard.log.ideal_segment_bytes(), 0).contains(&sealed.size_bytes)
            && !shard.log.is_over_budget(sealed.size_bytes);
        self.counts.retired += 1;
        self.counts.retired_bytes += sealed.size_bytes;
        let from = names::segment(self.config.volume, shard.log.key(), sealed.seq);
        let mut files = Vec::new();
        let read = self.reads.is_read(log, sealed.seq);
        if !read {
            self.reads.forget(log, sealed.seq, &mut files);
        }
        // A segment that is being read is unlinked, and keeps its data until the last handle closes. On a nearly full
        // volume, the space is freed too. The pool allows one file per log, because evenly written logs roll at the
        // same time and each retires a segment.
        let most = self.config.pool_files_max.max(self.logs.len());
        let whole = sealed.size_bytes >= SEGMENT_BYTES_MIN && sealed.size_bytes.is_power_of_two();
        let useful = whole && !read && self.is_roomy();
        let keeps = useful && keeps;
        let full = self.pool.files.len() + self.pool.coming >= most;
        let replaces = useful && !keeps && full;
        let given_up = if replaces { self.pool.give_up_smaller(sealed.size_bytes) } else { None };
        let pooled = useful && !keeps && (!full || given_up.is_some());
        if keeps && let Some(shard) = self.logs.get_mut(&log) {
            shard.kept = Kept::Coming;
        }
        let to = self.next_pooled();
        let (disk_queue, size_bytes) = (self.disk_queue.clone(), sealed.size_bytes);
        self.pool.coming += usize::from(pooled);
        let handles = sealed.files;
        self.scripts.start(async move {
            for file in files {
                disk_queue.close(file).await;
            }
            if let Some(handles) = handles {
                disk_queue.close_both(handles).await;
            }
            if keeps {
                return Ended::Kept { log, path: from, size_bytes };
            }
            if let Some(path) = given_up {
                let _ = disk_queue.unlink(path).await;
            }
            if pooled {
                let result = scripts::pool_segment(&disk_queue, from, to.clone()).await;
                return Ended::Pooled { path: to, size_bytes, result };
            }
            let _ = disk_queue.unlink(from.clone()).await;
            let _ = disk_queue.sync_dir(from.parent()).await;
            Ended::Tidied
        });
    }

    fn next_pooled(&mut self) -> DiskPath {
        let number = self.pool.next;
        self.pool.next += 1;
        names::pooled(self.config.volume, self.config.run, self.config.core, number)
    }

    pub(super) fn pooled(&mut self, path: DiskPath, size_bytes: u64, result: Result<(), DiskError>) {
        self.pool.coming -= 1;
        if result.is_ok() {
            self.pool.files.push((size_bytes, path));
            self.shrink_pool(POOL_BYTES_MAX);
        } else {
            self.tidy(path);
        }
        self.recheck_space();
    }

    /// Schedules a space check after a pool operation completes, if a log is waiting for the space that the pool frees.
    fn recheck_space(&mut self) {
        if self.space.is_waited_for() {
            self.next_space = self.now;
        }
    }

    /// Starts filling a file for the pool, or writes its next chunk.
    pub(super) fn tend_fill(&mut self, now: Tick) {
        if self.closing != Closing::No {
            self.drop_fill();
            return;
        }
        let busy = self.round.is_some() || !self.directs.is_empty();
        match &mut self.pool.fill {
            None => self.begin_fill(now),
            Some(fill) if fill.busy || (busy && now < fill.next) => {}
            Some(fill) => {
                fill.next = now + FILL_EVERY;
                let bytes = fill.size_bytes;
                let Some(files) = fill.files else { return };
                if fill.at >= bytes {
                    self.end_fill();
                    return;
                }
                if fill.zeros.is_none() {
                    // No buffer is available; retry shortly.
                    let Ok(mut buffer) = self.disk_queue.pool().take(FILL_BYTES.min(bytes) as usize) else {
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
                let disk_queue = self.disk_queue.clone();
                self.scripts.start(async move {
                    let result = disk_queue.write(files.plain, at, zeros).await;
                    Ended::FillWritten { result }
                });
            }
        }
    }

    fn begin_fill(&mut self, now: Tick) {
        let (config, pool) = (&self.config, &self.pool);
        let bytes = config.pool_fill_bytes.min(pool.demand.segment_bytes);
        if bytes < LARGE_BYTES.min(config.pool_fill_bytes) {
            return;
        }
        let there = pool.files.iter().filter(|(size, _)| *size >= bytes).count();
        let owed_bytes = pool.owed_bytes(now);
        let early = pool.not_before.is_some_and(|at| now < at) || owed_bytes > config.pool_fill_bytes;
        if early || there + pool.filled >= config.pool_fill || !self.is_roomy() {
            return;
        }
        // Prefilling must not fill up the volume.
        let kept = config.space_high_bytes.saturating_add(3 * bytes);
        if self.space.above(0).is_none() || !self.space.try_take(bytes, kept) {
            return;
        }
        self.pool.coming += 1;
        (self.pool.owed_bytes, self.pool.owed_at) = (owed_bytes + bytes, now);
        let path = self.next_pooled();
        let disk_queue = self.disk_queue.clone();
        self.pool.fill = Some(Fill {
            size_bytes: bytes,
            path: path.clone(),
            files: None,
            at: 0,
            busy: true,
            next: now,
            zeros: None,
        });
        self.scripts.start(async move {
            Ended::FillBegun { result: scripts::begin_fill(&disk_queue, path, bytes).await }
        });
    }

    pub(super) fn fill_begun(&mut self, result: Result<Handles, DiskError>, now: Tick) {
        if let Some(fill) = &mut self.pool.fill {
            self.space.settle(fill.size_bytes);
            fill.files = result.ok();
        }
        self.fill_written(result.map(|_| ()), now);
    }

    pub(super) fn fill_written(&mut self, result: Result<(), DiskError>, now: Tick) {
        let Some(fill) = &mut self.pool.fill else { return };
        assert!(fill.busy, "a fill has one operation in flight");
        fill.busy = false;
        self.recheck_space();
        if let Err(error) = result {
            self.trouble("prefilling a spare segment", error);
            self.pool.not_before = Some(now + FILL_AGAIN);
            self.drop_fill();
        }
    }

    fn end_fill(&mut self) {
        let Some(Fill { size_bytes, path, files: Some(files), at, .. }) = self.pool.fill.take() else {
            return;
        };
        assert_eq!(at, size_bytes, "every block of a prefilled file is written");
        let disk_queue = self.disk_queue.clone();
        self.pool.filled += 1;
        self.scripts.start(async move {
            let result = disk_queue.sync(files.plain).await;
            disk_queue.close_both(files).await;
            Ended::Filled { path, size_bytes, result }
        });
    }

    pub(super) fn filled(&mut self, path: DiskPath, size_bytes: u64, result: Result<(), DiskError>) {
        self.pool.filled -= 1;
        self.pooled(path, size_bytes, result);
    }

    /// The pool's files have been removed. Schedules a space check to learn how much that freed.
    pub(super) fn pool_emptied(&mut self) {
        self.pool.emptied = true;
        self.next_space = self.now;
    }

    /// Removes all spare files because the volume is near its space limits. Returns true if there are any, including
    /// files still being added; free space is then checked again after their removal.
    pub(super) fn empty_pool(&mut self) -> bool {
        if self.pool.emptying {
            return true;
        }
        let filling = self.pool.fill.as_ref().is_some_and(|fill| !fill.busy);
        let mut paths: Vec<DiskPath> = self.pool.files.drain(..).map(|(_, path)| path).collect();
        paths.extend(self.logs.iter_mut().filter_map(|(_, shard)| shard.kept.take()).map(|(_, path)| path));
        if paths.is_empty() && !filling {
            // Files with operations in flight are removed after the next space check.
            let keeping = self.logs.values().any(|shard| matches!(shard.kept, Kept::Coming));
            return self.pool.fill.is_some() || self.pool.coming > 0 || keeping;
        }
        let fill = if filling { self.pool.fill.take() } else { None };
        self.pool.coming -= usize::from(filling);
        let disk_queue = self.disk_queue.clone();
        self.pool.emptying = true;
        self.scripts.start(async move {
            if let Some(fill) = fill {
                drop_filling(&disk_queue, fill).await;
            }
            for path in paths {
                let _ = disk_queue.unlink(path).await;
            }
            Ended::PoolEmptied
        });
        true
    }

    /// Discards the file being filled, unless it has an operation in flight.
    fn drop_fill(&mut self) {
        if self.pool.fill.as_ref().is_none_or(|fill| fill.busy) {
            return;
        }
        let Some(fill) = self.pool.fill.take() else { return };
        self.pool.coming -= 1;
        let disk_queue = self.disk_queue.clone();
        self.scripts.start(async move {
            drop_filling(&disk_queue, fill).await;
            Ended::Tidied
        });
    }

    /// Whether a file is still being filled.
    pub(super) fn is_filling(&self) -> bool {
        self.pool.fill.is_some() || self.pool.filled > 0
    }
}

async fn drop_filling(disk_queue: &DiskQueue, fill: Fill) {
    if let Some(files) = fill.files {
        disk_queue.close_both(files).await;
    }
    let _ = disk_queue.unlink(fill.path).await;
}
