//! Paces the compaction of cache, counter and group logs. Scope: one [`StateCompaction`] per core.
//! Invariants: together the logs copy at most the configured rate, or four times that when one is far too long; a turn
//! takes one copying step, after client work.
//! Not here: what a step does (`shard`). It only appends and moves the start of its log, so it needs no lease.
//!
//! If a pass copied more than seven eighths of a log, the next waits until it has grown by half. On a nearly full volume,
//! compaction may use half of the `disk_low` reserve.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_runtime::clock::Tick;

use super::job::{Job, JobCx};
use super::pace::{after, time_for};
use super::{Output, StateLog};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::shard::log::compact::{CompactionMetrics, CompactionProgress};

/// How often the logs are checked.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long compaction pauses when no log can proceed.
const WAIT: Duration = Duration::from_millis(5);
/// The most logs tried in one turn to find one that can proceed.
const TRIES_MAX: usize = 16;

/// The schedule for compacting a core's logs in rotation.
#[derive(Default)]
pub(super) struct StateCompaction {
    too_long: BTreeSet<StateLog>,
    /// The log that was tried last.
    last: Option<StateLog>,
    next_look: Tick,
    state: State,
}

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Idle,
    Paced {
        until: Tick,
    },
    /// A step has been requested.
    Trying {
        log: StateLog,
        tries_left: usize,
    },
    /// No log could proceed.
    Blocked {
        retry_at: Tick,
    },
}

impl Job for StateCompaction {
    fn poll(&mut self, cx: &mut JobCx<'_>) {
        if self.next_timeout().is_some_and(|due| due <= cx.env.now) {
            if cx.compact_bytes_per_sec() == 0 {
                self.too_long.clear();
            }
            self.try_next(self.too_long.len().min(TRIES_MAX), cx);
        }
    }

    fn next_timeout(&self) -> Option<Tick> {
        match self.state {
            State::Paced { until: due } | State::Blocked { retry_at: due } => Some(due),
            State::Idle | State::Trying { .. } => None,
        }
    }

    fn sweep(&mut self, cx: &mut JobCx<'_>) {
        if cx.env.now >= self.next_look && cx.compact_bytes_per_sec() > 0 {
            self.next_look = cx.env.now + LOOK_EVERY;
            cx.emit(Output::FindLongLogs);
        }
    }
}

impl StateCompaction {
    /// The logs that are too long.
    pub(crate) fn backlog(&self) -> usize {
        self.too_long.len()
    }

    pub(crate) fn handle_long_logs(&mut self, logs: Vec<StateLog>, now: Tick) {
        self.too_long.extend(logs);
        if matches!(self.state, State::Idle) && !self.too_long.is_empty() {
            self.state = State::Paced { until: now };
        }
    }

    /// Takes the result of the step that it has requested.
    pub(crate) fn handle_step(
        &mut self,
        step: CompactionProgress,
        metrics: CompactionMetrics,
        cx: &mut JobCx<'_>,
    ) {
        count(metrics, cx.env);
        let State::Trying { log, tries_left } = self.state else { unreachable!("no step was requested") };
        match step {
            CompactionProgress::Moved { bytes } => {
                self.state = State::Paced { until: cx.env.now + time_for(bytes, cx.compact_bytes_per_sec()) };
            }
            CompactionProgress::Done => {
                self.too_long.remove(&log);
                self.try_next(tries_left, cx);
            }
            CompactionProgress::Waits => self.try_next(tries_left, cx),
        }
    }

    /// Counts a page that was copied, and resumes if all logs were waiting.
    pub(crate) fn handle_copied(&mut self, metrics: CompactionMetrics, env: &Env) {
        count(metrics, env);
        if let State::Blocked { .. } = self.state {
            self.state = State::Paced { until: env.now };
        }
    }

    /// Requests a step in the log after the one that was tried last.
    fn try_next(&mut self, tries: usize, cx: &mut JobCx<'_>) {
        self.state = match self.too_long.range(after(self.last)).chain(&self.too_long).next() {
            None => State::Idle,
            Some(_) if tries == 0 => State::Blocked { retry_at: cx.env.now + WAIT },
            Some(&log) => {
                self.last = Some(log);
                cx.emit(Output::CompactState(log));
                State::Trying { log, tries_left: tries - 1 }
            }
        };
    }
}

fn count(metrics: CompactionMetrics, env: &Env) {
    env.counters.add(Counter::LogCompactedBytes, metrics.copied_bytes);
    env.counters.add(Counter::LogCompactedSegments, metrics.segments);
}
