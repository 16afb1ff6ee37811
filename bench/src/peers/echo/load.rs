//! Measures an echo's latency with one request in flight. Scope: one run, on the calling thread.
//! Owns: the endpoint, the connection, the request in flight.
//! Invariants: a request is written once the previous response has been read; a response without its request's number
//! fails the run; every wait has a deadline.
//! Not here: answering (`serve`).

use std::time::Duration;

use bytes::Bytes;
use felix_runtime::Tick;
use felix_runtime::quic::{ConnKey, QuicEvent, ReadOutcome, StreamId, WriteState};

use super::requests::{Answers, HEAD_BYTES, REQUEST_BYTES_MAX};
use crate::endpoint::Endpoint;
use crate::load::window::{Sent, Window};
use crate::load::{LoadError, noise};
use crate::measure::LoadReport;
use crate::shape::{Shape, ShapeError};
use crate::target::Target;

/// The timeout for connecting and for each response.
const DEADLINE: Duration = Duration::from_secs(10);
const READ_BYTES: usize = 64 << 10;

/// Sends an echo one request at a time, each the size of a record of `shape`, for the warm-up and the window. The
/// calling thread should be pinned to its own CPU.
///
/// # Errors
/// The shape has more than one request in flight or oversized requests, or the echo is unreachable, disconnects or
/// responds wrongly.
pub fn run(name: &str, target: &Target, shape: &Shape) -> Result<LoadReport, LoadError> {
    shape.check()?;
    let rule = |rule: &str| ShapeError::Rule { shape: shape.name.clone(), rule: rule.to_owned() };
    if shape.lanes() != 1 || shape.inflight != 1 || shape.batch_records != 1 {
        return Err(rule("an echo load must use one stream with one request in flight").into());
    }
    if shape.record_bytes > REQUEST_BYTES_MAX {
        return Err(rule("an echo request must be at most 1 MiB").into());
    }
    let mut endpoint = Endpoint::open(target.address, shape.mtu)?;
    let (now, key) = (endpoint.now(), endpoint.connect(target, target.address, None)?);
    let mut run = Run {
        endpoint,
        key,
        stream: None,
        request: request(shape.record_bytes),
        writing: Bytes::new(),
        begun: now,
        deadline: now + DEADLINE,
        requests_sent: 0,
        answers: Answers::default(),
        window: Window::new(now, shape.warmup(), shape.duration(), target.server_pid),
    };
    run.finish(target, shape)?;
    run.endpoint.close();
    run.window.report(name, shape, Sent { batches: run.requests_sent, ..Sent::default() })
}

/// A length prefix followed by that many pseudorandom bytes.
fn request(bytes: u32) -> Bytes {
    [&bytes.to_be_bytes()[..], &noise(bytes as usize)].concat().into()
}

struct Run {
    endpoint: Endpoint,
    key: ConnKey,
    stream: Option<StreamId>,
    request: Bytes,
    writing: Bytes,
    /// When the request in flight was written.
    begun: Tick,
    deadline: Tick,
    requests_sent: u64,
    answers: Answers,
    window: Window,
}

impl Run {
    /// Runs until the window is over and every request has its response.
    fn finish(&mut self, target: &Target, shape: &Shape) -> Result<(), LoadError> {
        loop {
            let now = self.endpoint.receive()?;
            let mut readable = false;
            while let Some((key, event)) = self.endpoint.quic.poll_event() {
                match event {
                    QuicEvent::Connected if key == self.key => {
                        self.stream = self.endpoint.quic.open_bi(key);
                        self.window = Window::new(now, shape.warmup(), shape.duration(), target.server_pid);
                        self.send_request(now);
                    }
                    QuicEvent::Readable { .. } => readable = true,
                    QuicEvent::Stopped { .. } => {
                        return Err(LoadError::Closed("the echo stopped the stream".to_owned()));
                    }
                    QuicEvent::Closed { reason } => return Err(LoadError::Closed(format!("{reason:?}"))),
                    _ => {}
                }
            }
            if readable && self.read(now)? {
                if self.window.advance(now) {
                    return Ok(());
                }
                self.send_request(self.endpoint.now());
            }
            if now >= self.deadline {
                return Err(LoadError::TimedOut { what: "a response", waited_s: DEADLINE.as_secs() });
            }
            self.write()?;
            self.endpoint.transmit();
            self.endpoint.wait(Some(self.deadline))?;
        }
    }

    fn send_request(&mut self, now: Tick) {
        (self.begun, self.deadline) = (now, now + DEADLINE);
        self.requests_sent += 1;
        self.writing = self.request.clone();
    }

    fn write(&mut self) -> Result<(), LoadError> {
        let Some(stream) = self.stream.filter(|_| !self.writing.is_empty()) else { return Ok(()) };
        match self.endpoint.quic.write(self.key, stream, &mut self.writing).state {
            WriteState::All | WriteState::Blocked => Ok(()),
            state => Err(LoadError::Closed(format!("a request: {state:?}"))),
        }
    }

    /// Returns true once the response has arrived.
    fn read(&mut self, now: Tick) -> Result<bool, LoadError> {
        let Some(stream) = self.stream else { return Ok(false) };
        let mut answered = false;
        loop {
            match self.endpoint.quic.read(self.key, stream, READ_BYTES) {
                ReadOutcome::Data(chunk) => {
                    let mut bytes = &chunk[..];
                    while let Some(number) = self.answers.next(&mut bytes) {
                        if answered || number != self.requests_sent {
                            let requests_sent = self.requests_sent;
                            let what = format!("got response {number} to request {requests_sent}");
                            return Err(LoadError::Protocol(what));
                        }
                        answered = true;
                        let latency = now.saturating_since(self.begun);
                        self.window.count((self.request.len() - HEAD_BYTES) as u64, latency);
                    }
                }
                ReadOutcome::Blocked => return Ok(answered),
                end => {
                    return Err(LoadError::Closed(format!("the stream ended before the response: {end:?}")));
                }
            }
        }
    }
}
