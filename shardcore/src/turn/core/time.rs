//! A core's two calendars. Wall time stamps stream records and validates tokens. Steady time, which ignores clock steps,
//! measures TTLs and retention ages and seeds numbers that must keep rising across restarts.

use felix_runtime::clock::Timeline;

use super::Core;

impl Core {
    /// Sets the wall time, in milliseconds since 1970. Call it before handling messages that arrived while the core slept.
    pub fn set_time(&mut self, unix_ms: u64) {
        self.unix_s = unix_ms / 1_000;
        self.unix_ms = unix_ms;
        self.steady_ms = self.timeline.steady_ms(unix_ms);
    }

    /// The driver updates this with every wall time that it passes in.
    pub fn timeline_mut(&mut self) -> &mut Timeline {
        &mut self.timeline
    }
}
