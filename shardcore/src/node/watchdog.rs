//! Aborts the process when a core hangs. The other cores would keep answering pings, so its shards would never fail
//! over. Scope: per process with a peer listener, on the admin thread.
//! Invariants: it counts checks rather than time, because the whole process may have been paused.

use std::sync::Arc;
use std::time::Duration;

use felix_datapath::count::counters::Counter;
use felix_runtime::counters::CounterReader;
use felix_runtime::waker::CoreWaker;

use super::status::{NodeStatus, Readiness};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Generous, because a client would retry a merely slow request at the next broker and abort that one too.
const STALLED_CHECKS_MAX: u32 = 30;
/// Time for the log's thread to write the last line.
const LOG_WAIT: Duration = Duration::from_millis(100);

/// Detects a hung core from its count of turns.
#[derive(Default)]
pub(crate) struct Watchdog {
    cores: Vec<Watched>,
}

struct Watched {
    counters: CounterReader,
    waker: CoreWaker,
    turns: u64,
    stalled_checks: u32,
}

impl Watchdog {
    /// Adds the next core.
    pub(crate) fn watch(&mut self, counters: CounterReader, waker: CoreWaker) {
        self.cores.push(Watched { counters, waker, turns: 0, stalled_checks: 0 });
    }

    /// Runs until the broker shuts down, which has its own deadline.
    pub(crate) async fn run(mut self, status: Arc<NodeStatus>) {
        while !self.cores.is_empty() && status.readiness() != Readiness::Draining {
            if let Some(core) = self.check() {
                tracing::error!(
                    core,
                    "a core has been stuck for 30 s; aborting so that its shards fail over"
                );
                tokio::time::sleep(LOG_WAIT).await;
                std::process::abort();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns a core that hangs. Wakes the others, so that an idle one has a turn before the next check.
    fn check(&mut self) -> Option<usize> {
        self.cores.iter_mut().position(|core| {
            let turns = core.counters.get(Counter::Turns as usize);
            // Recovery comes before the first turn, and may take any time.
            let stalled = std::mem::replace(&mut core.turns, turns) == turns && turns > 0;
            core.stalled_checks = if stalled { core.stalled_checks + 1 } else { 0 };
            core.waker.wake();
            core.stalled_checks >= STALLED_CHECKS_MAX
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_started_core_without_a_turn_in_many_checks_hangs() {
        let (writer, reader) = felix_runtime::counters::counters(Counter::ALL.len());
        let mut watchdog = Watchdog::default();
        watchdog.watch(reader, CoreWaker::new());
        assert!((0..2 * STALLED_CHECKS_MAX).all(|_| watchdog.check().is_none()));
        for _ in 0..2 {
            writer.add(Counter::Turns as usize, 1);
            assert!((0..STALLED_CHECKS_MAX).all(|_| watchdog.check().is_none()));
        }
        assert_eq!(watchdog.check(), Some(0));
    }
}
