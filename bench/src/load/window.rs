//! The steady window of a run: when it begins and ends, and what was counted in it. Scope: one per run.
//! Owns: the counts, the latencies and the CPU samples of the window.
//! Invariants: counts and CPU samples begin and end at the same moments; what is not in the window is not counted.
//! Not here: losses, which are those of the whole run (`lane`, `reader`).

use std::time::Duration;

use felix_runtime::Tick;

use super::LoadError;
use crate::machine::Machine;
use crate::measure::{CpuSample, CpuUse, Histograms, LoadReport, unix_s};
use crate::shape::Shape;

/// Batches of the whole run, including the warm-up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sent {
    pub batches: u64,
    pub refused: u64,
    pub unanswered: u64,
}

/// The phase of the window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Before { begins: Tick },
    Open { ends: Tick },
    Over,
}

/// The measured part of a run, with its counts, latencies and CPU samples.
#[derive(Debug)]
pub(crate) struct Window {
    state: State,
    duration: Duration,
    server_pid: Option<u32>,
    opened: Tick,
    first: Samples,
    /// Batches and payload bytes that ended in the window.
    pub batches: u64,
    pub payload_bytes: u64,
    pub latencies: Histograms,
    result: Option<Measured>,
}

#[derive(Debug, Default)]
struct Samples {
    server: Option<CpuSample>,
    client: CpuSample,
}

impl Samples {
    fn take(server_pid: Option<u32>) -> Samples {
        Samples {
            server: server_pid.and_then(|pid| CpuSample::of(pid).ok()),
            client: CpuSample::of(std::process::id()).unwrap_or_default(),
        }
    }
}

/// The time and CPU that the window took.
#[derive(Debug, Clone)]
pub(crate) struct Measured {
    pub length: Duration,
    /// When the window ended, in seconds since 1970.
    pub ended_unix_s: f64,
    pub server: Option<CpuUse>,
    pub client: CpuUse,
}

impl Window {
    /// The window of `shape`, whose warm-up begins `now`.
    #[must_use]
    pub(crate) fn new(now: Tick, shape: &Shape, server_pid: Option<u32>) -> Window {
        Window {
            state: State::Before { begins: now + shape.warmup() },
            duration: shape.duration(),
            server_pid,
            opened: now,
            first: Samples::default(),
            batches: 0,
            payload_bytes: 0,
            latencies: Histograms::default(),
            result: None,
        }
    }

    /// Opens or ends the window when that is due. True once it is over.
    pub(crate) fn advance(&mut self, now: Tick) -> bool {
        match self.state {
            State::Before { begins } if begins <= now => {
                self.first = Samples::take(self.server_pid);
                self.opened = now;
                self.state = State::Open { ends: now + self.duration };
            }
            State::Open { ends } if ends <= now => {
                let last = Samples::take(self.server_pid);
                let length = now.saturating_since(self.opened);
                let server = last.server.zip(self.first.server.as_ref());
                self.result = Some(Measured {
                    length,
                    ended_unix_s: unix_s(),
                    server: server.map(|(last, first)| last.since(first, length)),
                    client: last.client.since(&self.first.client, length),
                });
                self.state = State::Over;
            }
            State::Before { .. } | State::Open { .. } | State::Over => {}
        }
        self.state == State::Over
    }

    /// When `advance` has something to do.
    #[must_use]
    pub(crate) fn next_change(&self) -> Option<Tick> {
        match self.state {
            State::Before { begins: at } | State::Open { ends: at } => Some(at),
            State::Over => None,
        }
    }

    #[must_use]
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    /// The metrics, once the window is over.
    #[must_use]
    pub(crate) fn measured(&self) -> Option<&Measured> {
        self.result.as_ref()
    }

    /// Counts an acknowledged batch of a closed loop, if the window is open.
    pub(crate) fn count(&mut self, batch_bytes: u64, latency: Duration) {
        if self.is_open() {
            self.batches += 1;
            self.payload_bytes += batch_bytes;
            self.latencies.ack.record(latency);
            self.latencies.service.record(latency);
        }
    }

    /// The run's report, without datagram and subscriber metrics. Fails unless the window is over.
    pub(crate) fn report(&self, name: &str, shape: &Shape, sent: Sent) -> Result<LoadReport, LoadError> {
        let measured = self.measured().ok_or(LoadError::NO_WINDOW)?;
        let seconds = measured.length.as_secs_f64();
        Ok(LoadReport {
            target: name.to_owned(),
            shape: shape.clone(),
            machine: Machine::look(),
            seconds,
            batches: self.batches,
            payload_bytes: self.payload_bytes,
            window_unix_s: (measured.ended_unix_s - seconds, measured.ended_unix_s),
            ack_latency: self.latencies.ack.summary(),
            service_latency: self.latencies.service.summary(),
            queueing_latency: self.latencies.queueing.summary(),
            server: measured.server.clone(),
            client_seconds: measured.client.seconds,
            sent_batches: sent.batches,
            refused_batches: sent.refused,
            unanswered_batches: sent.unanswered,
            histograms: self.latencies.clone(),
            ..LoadReport::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_opens_after_the_warm_up_and_ends_once() {
        let second = Duration::from_secs(1);
        let shape = Shape { warmup_s: 1.0, duration_s: 2.0, ..Shape::canonical() };
        let mut window = Window::new(Tick::ZERO, &shape, None);
        assert!(!window.advance(Tick::ZERO) && !window.is_open());
        let opened = Tick::ZERO + second;
        assert!(!window.advance(opened) && window.is_open());
        assert_eq!(window.next_change(), Some(opened + second * 2));
        assert!(window.measured().is_none());
        assert!(window.advance(opened + second * 3) && !window.is_open());
        let measured = window.measured().unwrap();
        assert_eq!(measured.length, second * 3, "the length is what really passed");
        assert!(measured.server.is_none());
    }
}
