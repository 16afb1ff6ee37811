//! Tracks the direct writes to segments that are in flight. Scope: one per engine.
//! Invariants: a slow write stops counting towards the limit on writes in flight, so one slow file delays no other log.
//! Not here: writing (`router`).
//!
//! With `on_commit` each write syncs itself, so kernel workers pay for the sync; plain writes with one shared `fdatasync`
//! measured slower and cost more CPU. Fewer large writes in flight did not help either. Small writes are not split to
//! overlap, because device flushes wait for each other: halving them lost about a tenth of the throughput.

use std::collections::VecDeque;
use std::time::Duration;

use felix_runtime::clock::Tick;

use super::io::earliest;

/// Small writes wait while this many writes are in flight. More would not speed up the disk, and batches that arrive
/// meanwhile are merged into fewer, larger writes.
const ENOUGH: usize = 8;
/// A write that takes longer than this no longer counts towards the limit.
const SLOW_AFTER: Duration = Duration::from_millis(10);

/// How long a gathering log waits for the further batches that its writers are sending. Going through the commit file
/// instead would write the first batches twice.
const GATHER: Duration = Duration::from_micros(300);

/// The direct writes in flight, and the deadlines of the writes that are held back.
#[derive(Debug, Default)]
pub(super) struct Directs {
    /// The submission time of each write, oldest first.
    started: VecDeque<Tick>,
    /// A write is waiting for others to complete.
    waits: bool,
    /// The earliest deadline of the gathering logs.
    gathered: Option<Tick>,
}

impl Directs {
    pub(crate) fn begin(&mut self, now: Tick) {
        self.started.push_back(now);
    }

    /// Records the completion of the write that was submitted at `started`.
    pub(crate) fn end(&mut self, started: Tick) {
        if let Some(at) = self.started.iter().position(|tick| *tick == started) {
            self.started.remove(at);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.started.is_empty()
    }

    /// Whether a small write must wait. If so, retry it when a write in flight completes or becomes slow.
    pub(crate) fn are_enough(&mut self, now: Tick) -> bool {
        let fresh =
            self.started.iter().rev().take_while(|started| now.saturating_since(**started) < SLOW_AFTER);
        let enough = fresh.count() >= ENOUGH;
        self.waits |= enough;
        enough
    }

    /// Whether a gathering log, whose oldest batch dates from `oldest`, should keep waiting. If so, this sets a timeout
    /// for the end of the wait.
    pub(crate) fn gathers(&mut self, oldest: Tick, now: Tick) -> bool {
        let until = oldest + GATHER;
        if now >= until {
            return false;
        }
        self.gathered = Some(self.gathered.map_or(until, |at| at.min(until)));
        true
    }

    /// Clears all waits, until `are_enough` or `gathers` registers them again.
    pub(crate) fn look_again(&mut self) {
        self.waits = false;
        self.gathered = None;
    }

    /// When to retry the waiting writes if no write completes first.
    pub(crate) fn next_timeout(&self) -> Option<Tick> {
        let nth = self.started.len().checked_sub(ENOUGH).filter(|_| self.waits);
        let slow = nth.and_then(|nth| self.started.get(nth)).map(|started| *started + SLOW_AFTER);
        earliest(slow, self.gathered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_gathers_is_looked_at_when_its_oldest_batch_has_waited_long_enough() {
        let at = |us: u64| Tick::ZERO + Duration::from_micros(us);
        let mut directs = Directs::default();
        assert!(directs.gathers(at(100), at(150)) && directs.gathers(at(50), at(150)));
        assert_eq!(directs.next_timeout(), Some(at(350)));
        directs.look_again();
        assert_eq!(directs.next_timeout(), None);
        assert!(!directs.gathers(at(50), at(350)));
        assert_eq!(directs.next_timeout(), None, "it does not wait");
    }

    #[test]
    fn small_writes_wait_for_enough_others_but_not_for_slow_ones() {
        let at = |ms: u64| Tick::ZERO + Duration::from_millis(ms);
        let mut directs = Directs::default();
        for ms in 0..8 {
            assert!(!directs.are_enough(at(ms)));
            directs.begin(at(ms));
        }
        assert_eq!(directs.next_timeout(), None, "nobody waits");
        assert!(directs.are_enough(at(8)));
        assert_eq!(directs.next_timeout(), Some(at(10)));
        assert!(directs.are_enough(at(9)));
        assert!(!directs.are_enough(at(10)), "the first is slow");
        directs.look_again();
        directs.begin(at(10));
        assert!(directs.are_enough(at(10)));
        assert_eq!(directs.next_timeout(), Some(at(11)), "there is a second to wait for");
        directs.end(at(3));
        assert!(!directs.are_enough(at(10)));
        for ms in [0, 1, 2, 4, 5, 6, 7, 10] {
            directs.end(at(ms));
        }
        assert!(directs.is_empty() && directs.next_timeout().is_none());
    }
}
