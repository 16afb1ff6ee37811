//! Free space of the volume, and the periodic space check. Scope: part of [`Engine`].
//! Owns: the last known free space, and whether claims are allowed.
//! Invariants: a file is created only if the volume stays above the low mark, counting the files that other cores are
//! creating, so claims are refused before the disk is full; a granted claim already has its space.
//! Not here: creating files (`tend`, `slots`), the pool (`pool`).

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, Op, Outcome};

use super::reserve::Reservations;
use super::scripts::Ended;
use super::{Engine, Event, LogId};
use crate::segment::size_class;

/// How long the engine reports itself unwritable after it failed to create a file. Longer than the pause between retries.
const UNWRITABLE_FOR: Duration = Duration::from_secs(5);
/// How long a copy waits before it takes the space that is kept for others. The control plane has had the leader refuse
/// new writes by then, and the leader has not yet resigned for lack of a majority.
const COPY_WAIT: Duration = Duration::from_secs(3);

/// What the engine knows about the volume's free space.
#[derive(Debug)]
pub(super) struct Space {
    reservations: Reservations,
    free: Free,
    checking: bool,
    /// Logs that need a segment are waiting for the next space check.
    waiting: bool,
    /// The pool was emptied before the check in flight began.
    without_pool: bool,
    /// When creating a log or a segment last failed.
    pub create_failed: Option<Tick>,
}

/// The result of the last space check.
#[derive(Debug, Clone, Copy)]
enum Free {
    /// No check has completed yet.
    Unchecked,
    /// Every check so far has failed.
    Unknown,
    /// The free bytes, and the value of `Reservations::created` before the check.
    Bytes { free: u64, created: u64 },
}

/// What keeps one log from using the rest of its volume. Compaction and elections are exempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpaceLimit {
    /// Claims fail with `NoSpace` if a new segment would not leave this much free above the low mark.
    pub headroom: u64,
    /// Copies wait for the headroom too. Otherwise the leader may need them for a majority, so they take half of it at
    /// once, and the rest after a wait.
    pub lags: bool,
    /// Claims fail with `NoSpace`, whatever is free.
    pub refuses: bool,
}

/// The result of reserving space for a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SegmentSpace {
    /// This many bytes were reserved.
    Taken(u64),
    /// Wait for the next space check.
    Wait,
    /// There is not enough space.
    Nothing,
}

/// Why a segment may use space below the low mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reserve {
    /// For records that a leader has accepted. Its followers' volumes fill at about the same time as its own.
    Copy,
    Compaction,
    /// For a leader's last records. Until a majority has them, the shard can be neither read nor trimmed.
    OverdueCopy,
    /// For the start of a term, without which a shard cannot be read.
    Term,
}

impl Reserve {
    /// The eighths of the reserve that it must leave.
    fn eighths_kept(self) -> u64 {
        match self {
            Reserve::Copy => 6,
            Reserve::Compaction => 4,
            Reserve::OverdueCopy => 2,
            Reserve::Term => 1,
        }
    }
}

impl Space {
    pub fn new(reservations: Reservations) -> Space {
        Space {
            reservations,
            free: Free::Unchecked,
            checking: false,
            waiting: false,
            without_pool: false,
            create_failed: None,
        }
    }

    /// Whether logs are waiting for the next space check.
    pub fn is_waited_for(&self) -> bool {
        self.waiting
    }

    /// Whether a space check is in flight. No other is scheduled until it completes.
    pub fn is_checking(&self) -> bool {
        self.checking
    }

    /// The estimated free bytes in excess of `kept`, if free space is known.
    pub fn above(&self, kept: u64) -> Option<u64> {
        let Free::Bytes { free, created } = self.free else { return None };
        Some(free.saturating_sub(self.reservations.unseen(created)).saturating_sub(kept))
    }

    /// Reserves `bytes` for a file if at least `kept` bytes stay free. [`Space::settle`] must follow.
    pub fn try_take(&self, bytes: u64, kept: u64) -> bool {
        match self.free {
            Free::Bytes { free, created } => {
                let fits = |unseen: u64| unseen.saturating_add(kept) <= free;
                self.reservations.try_take(bytes, created, fits)
            }
            Free::Unchecked | Free::Unknown => {
                self.reservations.take(bytes);
                true
            }
        }
    }

    /// Reserves `bytes` for a file unconditionally. [`Space::settle`] must follow.
    pub fn take(&self, bytes: u64) {
        self.reservations.take(bytes);
    }

    /// Records that the file for a reservation of `bytes` has been created or abandoned.
    pub fn settle(&self, bytes: u64) {
        self.reservations.settle(bytes);
    }
}

impl Engine {
    /// Whether writes are refused because the volume is below its low-space mark.
    #[must_use]
    pub fn is_full(&self) -> bool {
        !self.space_ok
    }

    /// Whether logs can grow: the volume has space, and creating a file has not failed in the last few seconds.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.has_space() && self.space.create_failed.is_none_or(|at| self.now >= at + UNWRITABLE_FOR)
    }

    pub(super) fn tend_timers(&mut self, now: Tick) {
        self.tend_flush_timer(now);
        if now < self.next_space || self.space.checking {
            return;
        }
        self.next_space = now + self.config.space_every;
        self.space.checking = true;
        self.space.without_pool = self.pool.is_emptied();
        let created = self.space.reservations.created();
        let (disk_queue, volume) = (self.disk_queue.clone(), self.config.volume);
        self.scripts.start(async move {
            let free_bytes = match disk_queue.ask(Op::Space { volume }).await {
                Ok(Outcome::Space(space)) => Ok(space.free_bytes),
                Ok(_) => Err(DiskError::Io { errno: 0 }),
                Err(error) => Err(error),
            };
            Ended::Space { free_bytes, created }
        });
        self.sweep();
    }

    pub(super) fn space_checked(&mut self, free_bytes: Result<u64, DiskError>, created: u64) {
        self.space.checking = false;
        if std::mem::take(&mut self.space.without_pool) {
            self.pool.finish_emptying();
        }
        if std::mem::take(&mut self.space.waiting) {
            self.due.extend(self.logs.keys().copied());
        }
        let Ok(free) = free_bytes else {
            if matches!(self.space.free, Free::Unchecked) {
                self.space.free = Free::Unknown;
            }
            return;
        };
        self.counts.space_asked += 1;
        self.counts.free_bytes = free;
        self.space.free = Free::Bytes { free, created };
        let left = free.saturating_sub(self.space.reservations.unseen(created));
        if left < self.config.space_low_bytes {
            self.set_space(false);
        } else if left >= self.config.space_high_bytes {
            self.set_space(true);
        }
        self.slots_retry();
        for (log, shard) in self.logs.iter_mut() {
            if (self.space_ok || shard.copy_waits.is_some()) && std::mem::take(&mut shard.starved) {
                self.due.insert(*log);
            }
        }
        // Below the high mark, keep no spare files: other cores may need the space to avoid refusing writes.
        if !self.is_roomy() {
            self.empty_pool();
        }
    }

    /// Whether the volume has enough space to keep files for reuse.
    pub(super) fn is_roomy(&self) -> bool {
        self.space_ok && self.space.above(self.config.space_high_bytes).is_none_or(|above| above > 0)
    }

    fn set_space(&mut self, writes: bool) {
        if std::mem::replace(&mut self.space_ok, writes) != writes {
            self.events.push_back(Event::Space { writes });
        }
    }

    /// Applies from the log's next claim.
    pub fn set_limit(&mut self, log: LogId, limit: SpaceLimit) {
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.limit = limit;
        }
    }

    /// Whether the log's limit refuses every claim.
    #[must_use]
    pub fn refuses(&self, log: LogId) -> bool {
        self.logs.get(&log).is_some_and(|shard| shard.limit.refuses)
    }

    /// Whether the log has reached its headroom.
    #[must_use]
    pub fn is_held_back(&self, log: LogId) -> bool {
        let shard = self.logs.get(&log).filter(|shard| shard.limit.headroom > 0);
        shard
            .is_some_and(|shard| shard.held_back.is_some_and(|size| !self.leaves(shard.limit.headroom, size)))
    }

    /// Whether any log has reached its headroom. One scan is much cheaper than a lookup of each log.
    #[must_use]
    pub fn holds_back_any(&self) -> bool {
        self.logs.iter().any(|(log, shard)| shard.held_back.is_some() && self.is_held_back(*log))
    }

    fn leaves(&self, headroom: u64, size: u64) -> bool {
        let kept = self.config.space_low_bytes.saturating_add(headroom);
        self.space.above(kept).is_none_or(|above| above >= size)
    }

    /// [`Engine::space_for_segment`] for a log that may have a headroom.
    pub(super) fn space_within_headroom(
        &mut self,
        log: LogId,
        wanted: u64,
        need: usize,
        reserve: Option<Reserve>,
    ) -> SegmentSpace {
        let Some(shard) = self.logs.get(&log) else { return SegmentSpace::Nothing };
        let (max, SpaceLimit { headroom, lags, .. }) = (shard.log.config().segment_bytes_max, shard.limit);
        let is_overdue = !lags && shard.short_since.is_some_and(|since| self.now >= since + COPY_WAIT);
        let reserve =
            reserve.map(|own| if own == Reserve::Copy && is_overdue { Reserve::OverdueCopy } else { own });
        let least = size_class(0, need as u64, max);
        let size = [wanted, least].into_iter().find(|size| headroom == 0 || self.leaves(headroom, *size));
        if size.is_none() && self.empty_pool() {
            self.space.waiting = true;
            return SegmentSpace::Wait;
        }
        let exempt =
            reserve.is_some_and(|own| own != Reserve::Copy || !lags && self.leaves(headroom / 2, least));
        let space = size
            .or(exempt.then_some(least))
            .map_or(SegmentSpace::Nothing, |size| self.space_for_segment(size, need, max, reserve));
        let (now, is_short) = (self.now, size.is_none() || !self.space_ok);
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.held_back = size.is_none().then_some(least);
            let waits = space == SegmentSpace::Nothing && reserve == Some(Reserve::Copy);
            shard.short_since = shard.short_since.or(waits.then_some(now)).filter(|_| is_short && !lags);
        }
        space
    }

    /// Reserves space for part of a compacted segment. [`Space::settle`] must follow if it succeeds.
    pub(super) fn take_for_compaction(&self, bytes: u64) -> bool {
        self.space.try_take(bytes, self.config.space_low_bytes / 8 * Reserve::Compaction.eighths_kept())
    }

    /// Whether a copy is waiting for space.
    #[must_use]
    pub fn is_copy_blocked(&self, log: LogId) -> bool {
        self.logs
            .get(&log)
            .is_some_and(|shard| shard.copy_waits.is_some() && (shard.held_back.is_some() || !self.space_ok))
    }

    /// Reserves space for a segment of `wanted` bytes, or else for the smallest that holds `need`. If neither leaves
    /// the volume above its low mark, the pool is emptied. If the pool is already empty, claims are refused until the
    /// volume is back at its high mark, but the smallest segment may still come out of the `reserve`.
    fn space_for_segment(
        &mut self,
        wanted: u64,
        need: usize,
        max: u64,
        reserve: Option<Reserve>,
    ) -> SegmentSpace {
        if matches!(self.space.free, Free::Unchecked) {
            self.space.waiting = true;
            return SegmentSpace::Wait;
        }
        let least = size_class(0, need as u64, max);
        let kept = self.config.space_low_bytes;
        if let Some(size) = [wanted, least].into_iter().find(|size| self.space.try_take(*size, kept)) {
            return SegmentSpace::Taken(size);
        }
        if self.empty_pool() {
            self.space.waiting = true;
            return SegmentSpace::Wait;
        }
        self.set_space(false);
        let kept = reserve.map(|reserve| kept / 8 * reserve.eighths_kept());
        if kept.is_some_and(|kept| self.space.try_take(least, kept)) {
            return SegmentSpace::Taken(least);
        }
        SegmentSpace::Nothing
    }

    /// No segment could be created for the log, so its claims fail with `NoSpace` until the next attempt.
    pub(super) fn starve(&mut self, log: LogId) {
        if let Some(shard) = self.logs.get_mut(&log) {
            shard.starved = true;
        }
    }
}
