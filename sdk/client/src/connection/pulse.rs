//! Detects that a connection expired while its runtime was not running, as between two calls of `block_on`. quinn notices
//! only after the next request was handed to it, which would leave that request's outcome unknown. Scope: per tokio runtime.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, Id};

use super::lock;
use crate::limits::IDLE_TIMEOUT;

const BEAT: Duration = Duration::from_millis(500);

static PULSES: Mutex<Vec<Weak<Pulse>>> = Mutex::new(Vec::new());

/// When a runtime last ran. Its connections share one, so that idle connections add no wake-ups.
pub(super) struct Pulse {
    runtime: Id,
    started: Instant,
    /// Since `started`.
    last_ms: AtomicU64,
}

impl Pulse {
    /// The current runtime's pulse, or a new one if that has stopped.
    pub(super) fn current() -> Arc<Pulse> {
        let (runtime, mut pulses) = (Handle::current().id(), lock(&PULSES));
        pulses.retain(|pulse| pulse.upgrade().is_some_and(|pulse| !pulse.has_stopped()));
        if let Some(pulse) = pulses.iter().filter_map(Weak::upgrade).find(|pulse| pulse.runtime == runtime) {
            return pulse;
        }
        let pulse = Arc::new(Pulse { runtime, started: Instant::now(), last_ms: AtomicU64::new(0) });
        let weak = Arc::downgrade(&pulse);
        pulses.push(weak.clone());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connections_of_one_runtime_share_a_pulse() {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (first, second) = (runtime(), runtime());
        let [one, same, other] =
            [&first, &first, &second].map(|runtime| runtime.block_on(async { Pulse::current() }));
        assert!(Arc::ptr_eq(&one, &same) && !Arc::ptr_eq(&one, &other));
    }
}
