//! Detects that a connection expired while its runtime was not running, as between two calls of `block_on`. quinn notices
//! only after the next request was handed to it, which would leave that request's outcome unknown. Scope: per connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::limits::IDLE_TIMEOUT;

const BEAT: Duration = Duration::from_millis(500);

/// When a connection's runtime last ran.
pub(super) struct Pulse {
    started: Instant,
    /// Since `started`.
    last_ms: AtomicU64,
}

impl Pulse {
    pub(super) fn start() -> Arc<Pulse> {
        let pulse = Arc::new(Pulse { started: Instant::now(), last_ms: AtomicU64::new(0) });
        let weak = Arc::downgrade(&pulse);
        tokio::spawn(async move {
            while let Some(pulse) = weak.upgrade().filter(|pulse| !pulse.has_stopped()) {
                pulse.last_ms.store(pulse.started.elapsed().as_millis() as u64, Ordering::Relaxed);
                tokio::time::sleep(BEAT).await;
            }
        });
        pulse
    }

    /// Whether the runtime has ever paused for longer than the idle timeout.
    pub(super) fn has_stopped(&self) -> bool {
        self.started.elapsed()
            > Duration::from_millis(self.last_ms.load(Ordering::Relaxed)) + BEAT + IDLE_TIMEOUT
    }
}
