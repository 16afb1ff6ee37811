//! The timer of a task that serves one stream. Scope: per task.
//! Invariants: it only moves earlier, which keeps resets rare. A task that is woken too early just checks again.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

pub(crate) struct Timer(Pin<Box<Sleep>>);

impl Timer {
    pub(crate) fn new() -> Self {
        Self(Box::pin(sleep_until(far_future())))
    }

    /// Makes it fire at `due` or before.
    pub(crate) fn arm(&mut self, due: Option<Instant>) {
        if let Some(due) = due.filter(|due| *due < self.0.deadline()) {
            self.0.as_mut().reset(due);
        }
    }

    /// Completes when it fires, and disarms it. Cancel-safe.
    pub(crate) async fn fired(&mut self) {
        self.0.as_mut().await;
        self.0.as_mut().reset(far_future());
    }
}

fn far_future() -> Instant {
    Instant::now() + Duration::from_secs(86_400)
}
