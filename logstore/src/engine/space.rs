//! Free space of the volume, and the periodic space check. Scope: one per engine.
//! Owns: the last known free space, and whether claims are allowed.
//! Invariants: a file is created only if the volume stays above the low mark, counting the files that other cores are
//! creating, so claims are refused before the disk is full; a granted claim already has its space.
//! Not here: creating files (`upkeep`, `commit`), the limits of one log (`log_space`), the pool (`pool`).

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::{DiskError, Op, Outcome};

use super::io::{Completion, Io};
use super::{EngineConfig, Event, Reservations};

/// How long the engine reports itself unwritable after it failed to create a file. Longer than the pause between retries.
const UNWRITABLE_FOR: Duration = Duration::from_secs(5);

/// What the engine knows about the volume's free space.
#[derive(Debug)]
pub(super) struct Space {
    reservations: Reservations,
    low_bytes: u64,
    high_bytes: u64,
    check_every: Duration,
    free: Free,
    /// The volume fell below the low mark, and is not back at the high mark.
    is_full: bool,
    next_check: Tick,
    checking: bool,
    /// Logs that need a segment are waiting for the next space check.
    waiting: bool,
    /// When creating a log or a segment last failed.
    create_failed: Option<Tick>,
}

/// A completed space check.
pub(super) struct SpaceCheck {
    free_bytes: Result<u64, DiskError>,
    /// The value of `Reservations::created` when the check began.
    created: u64,
    /// The pool was emptied before the check began.
    pub without_pool: bool,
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
    pub(crate) fn new(config: &EngineConfig, now: Tick) -> Space {
        Space {
            reservations: config.reservations.clone(),
            low_bytes: config.space_low_bytes,
            high_bytes: config.space_high_bytes,
            check_every: config.space_every,
            free: Free::Unchecked,
            is_full: false,
            next_check: now,
            checking: false,
            waiting: false,
            create_failed: None,
        }
    }

    /// Whether writes are refused for lack of space.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn set_full(&mut self, is_full: bool, io: &mut Io) {
        if std::mem::replace(&mut self.is_full, is_full) != is_full {
            io.emit(Event::Space { writes: !is_full });
        }
    }

    /// Whether the volume has enough space to keep files for reuse.
    pub(crate) fn is_roomy(&self) -> bool {
        !self.is_full && self.above(self.high_bytes).is_none_or(|above| above > 0)
    }

    /// Whether the volume can spare `bytes` for a sidecar.
    pub(crate) fn can_spare(&self, bytes: u64) -> bool {
        let free = if let Free::Bytes { free, .. } = self.free { free } else { 0 };
        !self.is_full && free >= self.high_bytes.saturating_add(bytes)
    }

    /// Whether a file of `bytes` would leave `headroom` above the low mark.
    pub(crate) fn leaves(&self, headroom: u64, bytes: u64) -> bool {
        self.above(self.low_bytes.saturating_add(headroom)).is_none_or(|above| above >= bytes)
    }

    /// Records that a log or a segment could not be created.
    pub(crate) fn create_failed(&mut self, now: Tick) {
        self.create_failed = Some(now);
    }

    /// Whether creating a file has failed in the last few seconds.
    pub(crate) fn has_failed_lately(&self, now: Tick) -> bool {
        self.create_failed.is_some_and(|at| now < at + UNWRITABLE_FOR)
    }

    /// Reserves `bytes` for a file if the volume stays above the low mark. [`Space::settle`] must follow.
    pub(crate) fn take_above_low(&self, bytes: u64) -> bool {
        self.try_take(bytes, self.low_bytes)
    }

    /// The same, but it may use a part of the space below the low mark.
    pub(crate) fn take_from_reserve(&self, bytes: u64, reserve: Reserve) -> bool {
        self.try_take(bytes, self.low_bytes / 8 * reserve.eighths_kept())
    }

    /// The same for a prefilled file, which must not fill up the volume.
    pub(crate) fn take_for_fill(&self, bytes: u64) -> bool {
        matches!(self.free, Free::Bytes { .. })
            && self.try_take(bytes, self.high_bytes.saturating_add(3 * bytes))
    }

    /// The same for a slot. Nothing can be deleted without a slot, so the only one is created even on a nearly full volume.
    pub(crate) fn take_for_slot(&self, bytes: u64, is_only: bool) -> bool {
        let kept = if is_only { 0 } else { self.low_bytes };
        (kept == 0 || !self.is_full) && self.try_take(bytes, kept)
    }

    /// Records that the file for a reservation of `bytes` has been created or abandoned.
    pub(crate) fn settle(&self, bytes: u64) {
        self.reservations.settle(bytes);
    }

    /// Whether the first space check has completed.
    pub(crate) fn is_checked(&self) -> bool {
        !matches!(self.free, Free::Unchecked)
    }

    /// Notes that a log needs a segment after the next space check.
    pub(crate) fn wait_for_check(&mut self) {
        self.waiting = true;
    }

    /// Whether any log has waited since the last call.
    pub(crate) fn take_waiting(&mut self) -> bool {
        std::mem::take(&mut self.waiting)
    }

    pub(crate) fn check_soon(&mut self, now: Tick) {
        self.next_check = now;
    }

    /// Schedules a space check if a log is waiting for one.
    pub(crate) fn check_if_waited_for(&mut self, now: Tick) {
        if self.waiting {
            self.check_soon(now);
        }
    }

    /// When the next space check is due. None is scheduled while another is in flight.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        (!self.checking).then_some(self.next_check)
    }

    pub(crate) fn is_check_due(&self, now: Tick) -> bool {
        now >= self.next_check && !self.checking
    }

    pub(crate) fn start_check(&mut self, without_pool: bool, io: &mut Io) {
        self.next_check = io.now + self.check_every;
        self.checking = true;
        let (volume, created) = (io.volume, self.reservations.created());
        io.start(async move |disk_queue| {
            let free_bytes = match disk_queue.request(Op::Space { volume }).await {
                Ok(Outcome::Space(space)) => Ok(space.free_bytes),
                Ok(_) => Err(DiskError::Io { errno: 0 }),
                Err(error) => Err(error),
            };
            Completion::Space(SpaceCheck { free_bytes, created, without_pool })
        });
    }

    /// Takes the result of the check in flight.
    pub(crate) fn complete(&mut self, check: &SpaceCheck, io: &mut Io) -> Result<(), DiskError> {
        assert!(self.checking, "one space check is in flight");
        self.checking = false;
        if !self.is_checked() {
            self.free = Free::Unknown;
        }
        let (free, created) = (check.free_bytes?, check.created);
        io.counts.space_requested += 1;
        io.counts.free_bytes = free;
        self.free = Free::Bytes { free, created };
        let left = free.saturating_sub(self.reservations.unseen(created));
        if left < self.low_bytes {
            self.set_full(true, io);
        } else if left >= self.high_bytes {
            self.set_full(false, io);
        }
        Ok(())
    }

    /// The estimated free bytes in excess of `kept`, if free space is known.
    fn above(&self, kept: u64) -> Option<u64> {
        let Free::Bytes { free, created } = self.free else { return None };
        Some(free.saturating_sub(self.reservations.unseen(created)).saturating_sub(kept))
    }

    /// Reserves `bytes` for a file if at least `kept` bytes stay free.
    fn try_take(&self, bytes: u64, kept: u64) -> bool {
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
}
