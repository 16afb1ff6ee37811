//! The shutdown sequence and its deadlines: readiness off, predrain and handovers, drain of the cores, stop. Sans-io.
//! Scope: per process, on the admin thread.
//! Owns: the current step and its deadline.
//! Invariants: steps only go forward; every step has a deadline, so a shutdown is bounded; a second signal skips to the
//! stop.
//! Not here: doing the steps (`admin`).

use std::time::Duration;

use felix_runtime::Tick;

/// How long the cores may take to stop, which includes closing their logs.
const STOP_BUDGET: Duration = Duration::from_secs(12);
/// The longest that handovers may prolong the predrain.
const HANDOVER_BUDGET: Duration = Duration::from_secs(10);
/// How long clients get to move to the new leaders. A request that arrives during the drain is never answered.
const HANDOVER_LINGER: Duration = Duration::from_secs(1);
/// The allowance for overhead between the first signal and the last step, on top of the predrain and drain budgets.
const SLACK: Duration = Duration::from_secs(1);

/// The current step of a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// Serving.
    Run,
    /// Readiness is off, but connections are still accepted so that a load balancer has time to notice.
    Predrain,
    /// No new connections; open ones settle.
    Drain,
    /// The cores are stopping.
    Stop,
    /// Everything has stopped or timed out.
    Done,
}

/// The state machine of a shutdown.
#[derive(Debug)]
pub(crate) struct Shutdown {
    /// While set, the predrain goes on.
    handing_over: bool,
    step: Step,
    predrain: Duration,
    drain: Duration,
    deadline: Tick,
    began: Tick,
    /// The number of cores that have not reported being drained.
    undrained: u16,
    forced: u16,
}

impl Shutdown {
    /// For `cores` cores with these budgets.
    pub(crate) fn new(cores: u16, predrain: Duration, drain: Duration) -> Shutdown {
        Shutdown {
            handing_over: false,
            step: Step::Run,
            predrain,
            drain,
            deadline: Tick::MAX,
            began: Tick::ZERO,
            undrained: cores,
            forced: 0,
        }
    }

    /// The current step.
    pub(crate) fn step(&self) -> Step {
        self.step
    }

    /// The deadline of the current step, or `Tick::MAX` while serving.
    pub(crate) fn deadline(&self) -> Tick {
        match self.step {
            Step::Predrain if self.handing_over => self.deadline.max(self.began + HANDOVER_BUDGET),
            _ => self.deadline,
        }
    }

    /// Notes whether leaderships are still being handed over.
    pub(crate) fn set_handing_over(&mut self, handing_over: bool, now: Tick) {
        if std::mem::replace(&mut self.handing_over, handing_over)
            && !handing_over
            && self.step == Step::Predrain
        {
            self.deadline = self.deadline.max((now + HANDOVER_LINGER).min(self.began + HANDOVER_BUDGET));
        }
    }

    /// Handles a shutdown signal.
    pub(crate) fn signal(&mut self, now: Tick) {
        match self.step {
            Step::Run => {
                self.began = now;
                self.enter(Step::Predrain, now + self.predrain);
            }
            Step::Predrain | Step::Drain => self.stop(now),
            Step::Stop | Step::Done => {}
        }
        self.advance(now);
    }

    /// A core has no connections any more.
    pub(crate) fn core_drained(&mut self, now: Tick) {
        self.undrained = self.undrained.saturating_sub(1);
        self.advance(now);
    }

    /// Notes that every core has exited.
    pub(crate) fn cores_ended(&mut self) {
        self.enter(Step::Done, Tick::MAX);
    }

    /// Moves on if the current step's deadline has passed.
    pub(crate) fn advance(&mut self, now: Tick) {
        if self.step == Step::Predrain && now >= self.deadline() {
            self.enter(Step::Drain, now + self.drain);
        }
        if self.step == Step::Drain && (self.undrained == 0 || now >= self.deadline) {
            self.stop(now);
        }
        if self.step == Step::Stop && now >= self.deadline {
            self.enter(Step::Done, Tick::MAX);
        }
    }

    /// Time since the first signal, and cores that did not settle.
    pub(crate) fn outcome(&self, now: Tick) -> (Duration, u16) {
        (now.saturating_since(self.began), self.forced)
    }

    /// The longest that a shutdown can take.
    pub(crate) fn bound(&self) -> Duration {
        self.predrain.max(HANDOVER_BUDGET) + self.drain + STOP_BUDGET + SLACK
    }

    fn stop(&mut self, now: Tick) {
        self.forced = self.undrained;
        self.enter(Step::Stop, now + STOP_BUDGET);
    }

    fn enter(&mut self, step: Step, deadline: Tick) {
        if step > self.step {
            self.step = step;
            self.deadline = deadline;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(s: u64) -> Tick {
        Tick::ZERO + Duration::from_secs(s)
    }

    fn shutdown(predrain: u64) -> Shutdown {
        Shutdown::new(2, Duration::from_secs(predrain), Duration::from_secs(25))
    }

    #[test]
    fn cores_that_settle_end_the_drain_early() {
        let mut end = shutdown(5);
        assert_eq!((end.step(), end.deadline()), (Step::Run, Tick::MAX));
        end.signal(seconds(10));
        assert_eq!((end.step(), end.deadline()), (Step::Predrain, seconds(15)));
        end.advance(seconds(14));
        assert_eq!(end.step(), Step::Predrain);
        end.advance(seconds(15));
        assert_eq!((end.step(), end.deadline()), (Step::Drain, seconds(40)));
        end.core_drained(seconds(16));
        assert_eq!(end.step(), Step::Drain);
        end.core_drained(seconds(17));
        assert_eq!((end.step(), end.deadline()), (Step::Stop, seconds(29)));
        end.cores_ended();
        assert_eq!((end.step(), end.outcome(seconds(18))), (Step::Done, (Duration::from_secs(8), 0)));
    }

    #[test]
    fn a_drain_that_never_ends_is_cut_off_and_counted() {
        let mut end = shutdown(0);
        end.signal(seconds(0));
        assert_eq!(end.step(), Step::Drain);
        end.core_drained(seconds(1));
        end.advance(seconds(25));
        assert_eq!(end.step(), Step::Stop);
        end.advance(seconds(37));
        assert_eq!((end.step(), end.outcome(seconds(37)).1), (Step::Done, 1));
        assert!(end.bound() >= Duration::from_secs(37));
    }

    #[test]
    fn handovers_delay_the_drain_for_at_most_ten_seconds() {
        for (done, at) in [(true, 2), (false, 10)] {
            let mut end = Shutdown { handing_over: true, ..shutdown(0) };
            end.signal(seconds(0));
            end.set_handing_over(!done, seconds(1));
            end.advance(seconds(at - 1));
            assert_eq!(end.step(), Step::Predrain);
            end.advance(seconds(at));
            assert_eq!(end.step(), Step::Drain);
        }
    }

    #[test]
    fn a_second_signal_stops_at_once_and_nothing_goes_back() {
        for predrain in [0, 5] {
            let mut end = shutdown(predrain);
            end.signal(seconds(0));
            end.signal(seconds(1));
            assert_eq!(end.step(), Step::Stop);
            end.signal(seconds(2));
            end.core_drained(seconds(2));
            assert_eq!((end.step(), end.deadline()), (Step::Stop, seconds(13)));
        }
    }
}
