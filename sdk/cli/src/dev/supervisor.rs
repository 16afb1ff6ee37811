//! Tracks one server across its restarts. Scope: per server.
//! Invariants: waiting can be cancelled, so a server that is slow to start never delays the restart of another.

use std::time::Duration;

use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::remark;
use futures::future::select_all;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::restarts::Restarts;
use super::server::{Launch, Server};

/// Between attempts to start a server that keeps exiting.
const FAILING_PAUSE: Duration = Duration::from_secs(5);

/// What the owner of a supervisor has to act on.
pub enum Change {
    /// It is time to start the server again.
    Due,
    Ready,
    /// The server has exited many times in a row.
    Failing(Failure),
}

enum State {
    Down { until: Instant },
    Starting(Server),
    Ready(Server),
}

/// A server whose ready file holds a `T`.
pub struct Supervisor<T> {
    /// The server's name in messages.
    label: String,
    state: State,
    restarts: Restarts,
    /// The ready file and id of the last process that became ready.
    ready: Option<T>,
    pid: u32,
}

impl<T: DeserializeOwned> Supervisor<T> {
    pub fn new(label: String) -> Self {
        let state = State::Down { until: Instant::now() };
        Supervisor { label, state, restarts: Restarts::default(), ready: None, pid: 0 }
    }

    pub fn ready(&self) -> Outcome<&T> {
        self.ready.as_ref().ok_or_else(|| Failure::other(format!("{} never became ready", self.label)))
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    pub fn start(&mut self, launch: &Launch) -> Outcome {
        self.state = State::Starting(launch.start()?);
        Ok(())
    }

    /// Like `start`, but reports a failure and schedules another attempt.
    pub fn restart(&mut self, launch: Outcome<Launch>) {
        if let Err(failure) = launch.and_then(|launch| self.start(&launch)) {
            remark(&format!("cannot restart {}: {failure}", self.label));
            self.down_for(FAILING_PAUSE);
        }
    }

    /// Waits for the ready file of a server that is starting.
    pub async fn until_ready(&mut self) -> Outcome {
        let State::Starting(server) = &mut self.state else { return Ok(()) };
        self.ready = Some(server.ready().await?);
        self.pid = server.pid();
        if let Some(server) = self.down_for(Duration::ZERO) {
            self.state = State::Ready(server);
        }
        Ok(())
    }

    pub async fn next_change(&mut self) -> Change {
        loop {
            let (how, ran) = match &mut self.state {
                State::Down { until } => {
                    tokio::time::sleep_until(*until).await;
                    return Change::Due;
                }
                State::Starting(_) => {
                    let Err(failure) = self.until_ready().await else { return Change::Ready };
                    remark(&format!("not ready after the restart: {failure}"));
                    ("it did not start".to_owned(), Duration::ZERO)
                }
                State::Ready(server) => {
                    let how = server.ended().await;
                    // A user who is trying out failover may kill a broker any number of times.
                    if server.was_stopped() {
                        self.restarts = Restarts::default();
                    }
                    (how, server.age())
                }
            };
            let pause = self.restarts.ended(ran);
            self.down_for(pause.unwrap_or(FAILING_PAUSE));
            if pause.is_none() {
                return Change::Failing(Failure::other(format!("{} keeps exiting ({how})", self.label)));
            }
            remark(&format!("{} exited ({how}); restarting it", self.label));
        }
    }

    /// Sends SIGKILL and waits for the exit. The server restarts after `down_for`.
    pub async fn kill(&mut self, down_for: Duration) {
        if let State::Starting(server) | State::Ready(server) = &mut self.state {
            server.kill().await;
        }
        if !down_for.is_zero() {
            self.down_for(down_for);
        }
    }

    /// Starts a graceful shutdown at once. The future returns whether it succeeded within `budget`.
    pub fn stop(&mut self, budget: Duration) -> impl Future<Output = bool> + use<T> {
        // A server that is still starting has nothing to drain, and may not handle signals yet.
        let serves = matches!(self.state, State::Ready(_));
        let server = self.down_for(Duration::ZERO);
        let stopping = server.map(|server| tokio::spawn(server.stop(budget)));
        async move {
            let Some(stopping) = stopping else { return true };
            stopping.await.unwrap_or(false) || !serves
        }
    }

    /// Returns the process, which is killed when dropped.
    fn down_for(&mut self, pause: Duration) -> Option<Server> {
        match std::mem::replace(&mut self.state, State::Down { until: Instant::now() + pause }) {
            State::Starting(server) | State::Ready(server) => Some(server),
            State::Down { .. } => None,
        }
    }
}

/// The next change of any of `servers`, with that server's index.
pub async fn next_change<T: DeserializeOwned>(servers: &mut [Supervisor<T>]) -> (usize, Change) {
    let (change, index, _) =
        select_all(servers.iter_mut().map(|server| Box::pin(server.next_change()))).await;
    (index, change)
}
