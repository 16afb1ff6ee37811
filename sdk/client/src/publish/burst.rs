//! Holds a bundle back while the application is still producing records without a pause. Sans-io. Scope: per stream of bundles.
//!
//! An application that saturates its runtime hands over only a few records each time that it runs, and a frame for each of
//! them would slow it down further. The wait is counted in turns of the runtime, so on an idle one it takes microseconds.
//! Invariants: after a bundle of one record, with nothing unanswered, the next record is not held at all.

use tokio::time::Instant;

use crate::limits::GATHER_TIME;

/// A bundle leaves once the publisher has accepted this many records since the last one.
const FULL_RECORDS: u64 = 128;
/// It also leaves after this many turns in a row without a new record.
const QUIET_TURNS: u32 = 4;

#[derive(Debug, Default)]
pub(crate) struct Burst {
    /// The publisher's count of accepted records at the last bundle, and at the last check.
    sent: u64,
    seen: u64,
    quiet_turns: u32,
    /// Since when the next bundle is held.
    since: Option<Instant>,
    /// The last bundle had several records.
    continues: bool,
}

impl Burst {
    /// Whether a bundle that is due should wait for another turn. `accepted` counts the publisher's records.
    pub(crate) fn holds(&mut self, accepted: u64, has_unanswered: bool, now: Instant) -> bool {
        if std::mem::replace(&mut self.seen, accepted) != accepted {
            self.quiet_turns = 0;
        }
        (self.continues || has_unanswered)
            && accepted - self.sent < FULL_RECORDS
            && self.quiet_turns < QUIET_TURNS
            && now < *self.since.get_or_insert(now) + GATHER_TIME
    }

    /// Whether the runtime should take a turn before the next check.
    pub(crate) fn is_holding(&self) -> bool {
        self.since.is_some()
    }

    pub(crate) fn turn_ended(&mut self) {
        self.quiet_turns += 1;
    }

    /// The records up to `accepted` are being sent.
    pub(crate) fn release(&mut self, accepted: u64) {
        *self =
            Self { sent: accepted, seen: accepted, continues: accepted - self.sent > 1, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs turns that each accept `arrivals(turn)` records, and returns how many it takes until the bundle leaves.
    fn turns(burst: &mut Burst, has_unanswered: bool, arrivals: impl Fn(u32) -> u64) -> u32 {
        let (mut accepted, mut turn, now) = (burst.sent + 1, 0, Instant::now());
        while burst.holds(accepted, has_unanswered, now) {
            burst.turn_ended();
            accepted += arrivals(turn);
            turn += 1;
        }
        burst.release(accepted);
        turn
    }

    #[test]
    fn only_a_publisher_that_keeps_sending_is_held_and_only_until_it_pauses_or_fills_a_bundle() {
        let mut burst = Burst::default();
        assert_eq!(turns(&mut burst, false, |_| 1), 0);
        assert_eq!(turns(&mut burst, true, |_| 0), QUIET_TURNS);
        assert_eq!(turns(&mut burst, true, |turn| u64::from(turn % 2)), 2 * (FULL_RECORDS as u32 - 1));
        assert_eq!(turns(&mut burst, false, |turn| u64::from(turn < 10)), 10 + QUIET_TURNS);
        assert_eq!(turns(&mut burst, false, |_| 0), QUIET_TURNS);
        assert_eq!(turns(&mut burst, false, |_| 0), 0);
    }

    #[test]
    fn a_slow_runtime_holds_a_bundle_for_a_bounded_time() {
        let (mut burst, start) = (Burst::default(), Instant::now());
        assert!(burst.holds(1, true, start) && burst.holds(2, true, start + GATHER_TIME / 2));
        assert!(!burst.holds(3, true, start + GATHER_TIME));
    }
}
