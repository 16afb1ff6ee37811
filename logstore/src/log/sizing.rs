//! Keeps a log's files in proportion to its contents. Scope: part of [`Log`].
//! Invariants: a new segment keeps the log within twice its demand plus 1 MiB, unless a single batch needs more.
//! Demand is the bytes the log holds or, if larger, the bytes written to it since the sweep before last: a busy log that
//! is compacted as fast as it grows still needs large segments.
//! Not here: creating, truncating and removing files (`engine`).

use super::{HeadState, Log, OpenSegment};
use crate::limits::{BLOCK, SEGMENT_BYTES_MIN};
use crate::segment::size_class;

/// Any log may grow its segments to this size, however little it holds.
const SMALL_SEGMENT_BYTES: u64 = 512 << 10;
/// Preallocation allowed beyond twice the demand. The rest of the 1 MiB covers two minimal segments and side files.
const ALLOWANCE_BYTES: u64 = 768 << 10;
/// A size limit does not shrink segments below this, because each roll costs several syncs.
const RETAINED_SEGMENT_BYTES_MIN: u64 = 256 << 10;
/// A log counts as active for this many sweeps after a write.
const ACTIVE_SWEEPS: u8 = 30;

/// Recent writes to a log, by sweep interval.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub current_bytes: u64,
    previous_bytes: u64,
    sweeps_left: u8,
}

impl Log {
    /// The size of the segment to prepare, if one is due. `need` is the size of a waiting batch, or 0. A spare is
    /// prepared once the segment that takes claims is half full.
    #[must_use]
    pub(crate) fn wants_segment(&self, need: usize) -> Option<u64> {
        let mut taking = self.open.iter().filter(|open| !open.full);
        let due = match (taking.next(), taking.next()) {
            (None, _) => true,
            (Some(only), None) => only.used_bytes() > only.size_bytes / 2 || (need > 0 && !only.fits(need)),
            // `drop_spare` replaces a spare that is too small for a large batch.
            _ => false,
        };
        (due && self.stop.is_none()).then(|| {
            let room = self.budget_bytes().saturating_sub(self.disk_bytes());
            size_class(self.ideal_segment_bytes(), need as u64, room.max(self.config.segment_bytes_first))
        })
    }

    /// The size that suits the next segment: twice what the last one is expected to hold, and about half the demand at most.
    pub(crate) fn ideal_segment_bytes(&self) -> u64 {
        let last = match (self.open.back(), self.sealed.back()) {
            (Some(open), _) if open.full => open.used_bytes(),
            (Some(open), _) => open.size_bytes,
            (None, Some(sealed)) if sealed.end.offset > self.start => sealed.end.byte,
            (None, _) => 0,
        };
        let first = self.config.segment_bytes_first;
        let earned = (self.demand_bytes() / 2 + SMALL_SEGMENT_BYTES).max(first);
        let max = earned.min(self.config.segment_bytes_max).min(self.retained_segment_bytes());
        size_class((2 * last).max(first), 0, max)
    }

    /// Retention removes whole segments, so a segment takes at most half of a size limit.
    pub(super) fn retained_segment_bytes(&self) -> u64 {
        self.config.retention.bytes.map_or(u64::MAX, |bytes| (bytes / 2).max(RETAINED_SEGMENT_BYTES_MIN))
    }

    /// The bytes that the log holds or, if larger, the bytes written to it since the sweep before last. Visits every
    /// segment.
    pub(crate) fn demand_bytes(&self) -> u64 {
        let sealed = self.sealed.iter().filter(|sealed| sealed.end.offset > self.start);
        let ends = sealed.map(|sealed| sealed.end.byte).chain(self.open.iter().map(OpenSegment::used_bytes));
        let contents: u64 = ends.map(|end| end.saturating_sub(BLOCK)).sum();
        contents.max(self.activity.current_bytes + self.activity.previous_bytes)
    }

    fn budget_bytes(&self) -> u64 {
        2 * self.demand_bytes() + ALLOWANCE_BYTES
    }

    fn minimal_segment_bytes(&self) -> u64 {
        self.config.segment_bytes_first.max(SEGMENT_BYTES_MIN)
    }

    /// Whether its segments, plus `extra_bytes`, take more space than the log may use.
    pub(crate) fn is_over_budget(&self, extra_bytes: u64) -> bool {
        self.disk_bytes() + extra_bytes > self.budget_bytes() + 2 * self.minimal_segment_bytes()
    }

    /// Gives up one preallocated segment that is too large, because the log shrank or its size limit was lowered. An
    /// unused spare is returned for removal. A segment in use is rolled, so that it can be truncated or retired.
    pub(crate) fn shed_preallocation(&mut self) -> Option<OpenSegment> {
        let (minimal, limit) = (self.minimal_segment_bytes(), self.retained_segment_bytes());
        let max = if self.is_over_budget(0) { minimal } else { limit.max(minimal) };
        let last = self.open.back()?;
        if last.size_bytes > max && last.state == HeadState::Bare && last.pending_batches == 0 {
            return self.open.pop_back();
        }
        let front = self.open.front_mut()?;
        front.full |= front.size_bytes > max;
        None
    }

    /// Whether the log was written recently.
    pub(crate) fn is_active(&self) -> bool {
        self.activity.sweeps_left > 0 || self.activity.current_bytes > 0
    }

    /// Starts a new sweep interval. Returns whether the log was written recently.
    pub(crate) fn age_activity(&mut self) -> bool {
        let activity = &mut self.activity;
        activity.previous_bytes = std::mem::take(&mut activity.current_bytes);
        activity.sweeps_left = match activity.previous_bytes {
            0 => activity.sweeps_left.saturating_sub(1),
            _ => ACTIVE_SWEEPS,
        };
        activity.sweeps_left > 0
    }
}
