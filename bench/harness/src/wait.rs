//! Waits for a condition. Scope: functions.
//! Invariants: a wait fails when its progress has stopped for [`DEADLINE`], or after [`TOTAL_MAX`].

use std::time::Duration;

use tokio::time::Instant;

/// Any one step takes less than this on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(60);
const TOTAL_MAX: Duration = Duration::from_secs(600);
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Many probes start a process, so frequent ones would take a CPU from the servers that they wait for.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// What a probe has found. A probe that cannot measure its progress returns an `Option` or a `bool` instead.
pub enum Observation<T> {
    Done(T),
    /// A count that rises as the work advances.
    Progress(usize),
}

impl Observation<()> {
    /// Done once `count` has reached `target`.
    pub fn towards(target: usize, count: usize) -> Self {
        if count >= target { Observation::Done(()) } else { Observation::Progress(count) }
    }
}

impl<T> From<Option<T>> for Observation<T> {
    fn from(found: Option<T>) -> Self {
        found.map_or(Observation::Progress(0), Observation::Done)
    }
}

impl From<bool> for Observation<()> {
    fn from(is_done: bool) -> Self {
        is_done.then_some(()).into()
    }
}

/// Calls `probe` until it is done, and blocks the thread meanwhile.
#[track_caller]
pub fn wait_for<T, O: Into<Observation<T>>>(what: &str, mut probe: impl FnMut() -> O) -> T {
    let mut timer = Timer::start();
    loop {
        match probe().into() {
            Observation::Done(found) => return found,
            Observation::Progress(count) => std::thread::sleep(timer.next_pause(what, count)),
        }
    }
}

/// The asynchronous form of [`wait_for`].
pub async fn until<T, O: Into<Observation<T>>>(what: &str, mut probe: impl AsyncFnMut() -> O) -> T {
    let mut timer = Timer::start();
    loop {
        let count = match within(what, probe()).await.into() {
            Observation::Done(found) => return found,
            Observation::Progress(count) => count,
        };
        tokio::time::sleep(timer.next_pause(what, count)).await;
    }
}

/// Awaits one step.
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("timed out waiting for: {what}"))
}

struct Timer {
    began: Instant,
    advanced_at: Instant,
    count: usize,
}

impl Timer {
    fn start() -> Timer {
        Timer { began: Instant::now(), advanced_at: Instant::now(), count: 0 }
    }

    #[track_caller]
    fn next_pause(&mut self, what: &str, count: usize) -> Duration {
        if count > self.count {
            (self.count, self.advanced_at) = (count, Instant::now());
        }
        let waited = self.began.elapsed();
        let has_time = self.advanced_at.elapsed() < DEADLINE && waited < TOTAL_MAX;
        assert!(has_time, "timed out after {} s and {count} steps, waiting for: {what}", waited.as_secs());
        (waited / 10).clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "after 160 s and 100 steps")]
    async fn a_wait_fails_only_once_its_progress_has_stopped() {
        let began = Instant::now();
        until("the end", async || Observation::towards(101, began.elapsed().as_secs().min(100) as usize))
            .await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "after 600 s")]
    async fn endless_progress_fails_too() {
        let began = Instant::now();
        until("the end", async || Observation::towards(usize::MAX, began.elapsed().as_secs() as usize)).await;
    }
}
