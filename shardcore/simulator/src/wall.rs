//! The simulated broker's wall clock, which steps as the plan says, and the steady clock that it saves across restarts.

use felix_runtime::clock::{Reading, Tick, Timeline};

use crate::broker::UNIX_S;
use felix_datapath::turn::core::Core;

/// Outlives the broker's processes.
#[derive(Clone)]
pub(crate) struct WallClock {
    errors_ms: Vec<(Tick, i64)>,
    timeline: Timeline,
}

impl WallClock {
    /// From each tick in `errors_ms` on, the clock is wrong by that much.
    pub(crate) fn new(errors_ms: &[(Tick, i64)]) -> WallClock {
        let timeline = Timeline::new(Reading { wall_ms: UNIX_S * 1_000, uptime_ms: 0 });
        WallClock { errors_ms: errors_ms.to_vec(), timeline }
    }

    /// Returns the wall time and updates the core's timeline, as `Clock::track` does.
    pub(crate) fn track(&mut self, now: Tick, core: &mut Core) -> u64 {
        let reading = self.reading(now);
        self.timeline.observe(reading);
        core.timeline_mut().clone_from(&self.timeline);
        reading.wall_ms
    }

    /// A new process resumes the timeline. Uptime runs on through a power loss: no broker could distinguish a step
    /// during a reboot from downtime, so the checkers could not hold it to exact TTLs.
    pub(crate) fn restart(&mut self, now: Tick) {
        let reading = self.reading(now);
        let saved = self.timeline.checkpoint(0, reading, 0);
        self.timeline = Timeline::resume(&saved, 0, reading).expect("a checkpoint can be read back");
    }

    fn reading(&self, now: Tick) -> Reading {
        let uptime_ms = now.as_micros() / 1_000;
        let error_ms = self.errors_ms.iter().rfind(|(from, _)| *from <= now).map_or(0, |(_, ms)| *ms);
        Reading { wall_ms: (UNIX_S * 1_000 + uptime_ms).saturating_add_signed(error_ms), uptime_ms }
    }
}
