//! One publishing stream. Scope: one per stream, in the generator's thread.
//! Owns: the batch being written, the batches awaiting an ack, and the batches that are due but not started.
//! Invariants: at most `inflight` batches are unacknowledged; a batch keeps the time it was due, however late it is
//! sent; an ack for no pending batch fails the run.
//! Not here: when a batch is due (`pace`), what is done with the counts (`run`).

use std::collections::VecDeque;

use bytes::Bytes;
use felix_runtime::Tick;
use felix_runtime::quic::Quic;
use felix_wire::client::{AckOutcome, Message, PublishAck};
use felix_wire::flags::Flags;
use felix_wire::frame::Frame;
use felix_wire::id::RequestId;

use super::LoadError;
use super::channel::{Channel, auth_ok};
use super::frames::Frames;
use super::window::Window;
use crate::shape::{Acks, Shape};

/// Bytes written in one pump before the socket is polled again.
const PUMP_BYTES: usize = 256 << 10;
/// The limit on batches that are due but not started. An open loop this far behind schedule has already shown its
/// maximum.
const DUE_MAX: usize = 1 << 20;

/// The state of the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Authenticating,
    Publishing,
    /// No new batches start, except that an unacked stream sends one final acked batch.
    Stopping,
}

/// A batch awaiting its ack.
#[derive(Debug, Clone, Copy)]
struct Unanswered {
    request: RequestId,
    due: Tick,
    begun: Tick,
}

/// What a lane did in the whole run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LaneCounts {
    pub sent: u64,
    pub refused: u64,
    /// Batches that were dropped because the queue of due batches was full.
    pub forgotten: u64,
}

/// One publishing stream and its batches in flight.
#[derive(Debug)]
pub(crate) struct Lane<'s> {
    shape: &'s Shape,
    frames: Frames,
    acked: bool,
    /// The shape's limit, or the server's if that is lower.
    inflight: usize,
    /// Set once the stream is open and `auth` is written.
    pub channel: Option<Channel>,
    state: State,
    writing: [Bytes; 2],
    unanswered: VecDeque<Unanswered>,
    due: VecDeque<Tick>,
    requests: u64,
    /// An unacked stream has sent its final batch.
    closed_off: bool,
    pub counts: LaneCounts,
}

impl<'s> Lane<'s> {
    #[must_use]
    pub(crate) fn new(shape: &'s Shape, frames: Frames) -> Lane<'s> {
        Lane {
            shape,
            frames,
            acked: shape.acks == Acks::Batch,
            inflight: shape.inflight as usize,
            channel: None,
            state: State::Authenticating,
            writing: [Bytes::new(), Bytes::new()],
            unanswered: VecDeque::new(),
            due: VecDeque::new(),
            requests: 0,
            closed_off: false,
            counts: LaneCounts::default(),
        }
    }

    #[must_use]
    pub(crate) fn is_ready(&self) -> bool {
        self.state != State::Authenticating
    }

    /// A batch is due.
    pub(crate) fn offer(&mut self, due: Tick) {
        if self.due.len() < DUE_MAX {
            self.due.push_back(due);
        } else {
            self.counts.forgotten += 1;
        }
    }

    /// Begins no more batches.
    pub(crate) fn stop(&mut self) {
        self.state = State::Stopping;
        self.due.clear();
    }

    /// Everything is written and answered.
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        self.is_written() && self.unanswered.is_empty() && (self.acked || self.closed_off)
    }

    /// Batches that wait for an ack.
    #[must_use]
    pub(crate) fn unanswered(&self) -> u64 {
        self.unanswered.len() as u64
    }

    /// Records of batches that were sent and not refused.
    #[must_use]
    pub(crate) fn records(&self) -> u64 {
        (self.counts.sent - self.counts.refused) * u64::from(self.shape.batch_records)
    }

    /// Reads acks. True when the stream may write again or has just authenticated.
    ///
    /// # Errors
    /// The stream ended, or a response matches no pending batch.
    pub(crate) fn read(
        &mut self,
        quic: &mut Quic,
        now: Tick,
        window: &mut Window,
    ) -> Result<bool, LoadError> {
        let mut progress = false;
        while let Some(channel) = &mut self.channel
            && let Some(frame) = channel.next_frame(quic)?
        {
            self.take(&frame, now, window)?;
            progress = true;
        }
        Ok(progress)
    }

    /// Starts and writes as many batches as allowed. Returns true if there is more to write at once.
    ///
    /// # Errors
    /// The server has stopped the stream.
    pub(crate) fn pump(
        &mut self,
        quic: &mut Quic,
        now: Tick,
        window: &mut Window,
    ) -> Result<bool, LoadError> {
        let mut written = 0;
        loop {
            if !self.is_written()
                && let Some(channel) = &self.channel
            {
                if !channel.write(quic, &mut self.writing)? {
                    return Ok(false);
                }
                self.finish_batch(window);
            }
            if written >= PUMP_BYTES {
                return Ok(true);
            }
            let Some((due, wants_ack)) = self.next_batch(now) else { return Ok(false) };
            self.begin_batch(due, wants_ack, now);
            written += self.writing.iter().map(Bytes::len).sum::<usize>();
        }
    }

    /// When the next batch was due, and whether it needs an ack.
    fn next_batch(&mut self, now: Tick) -> Option<(Tick, bool)> {
        if self.unanswered.len() >= self.inflight {
            return None;
        }
        match self.state {
            State::Authenticating => None,
            State::Publishing if self.shape.rate.is_some() => Some((self.due.pop_front()?, self.acked)),
            State::Publishing => Some((now, self.acked)),
            State::Stopping if self.acked || self.closed_off => None,
            State::Stopping => {
                self.closed_off = true;
                Some((now, true))
            }
        }
    }

    fn begin_batch(&mut self, due: Tick, wants_ack: bool, now: Tick) {
        let request = wants_ack.then(|| {
            self.requests += 1;
            RequestId(self.requests)
        });
        self.writing = self.frames.batch(request, self.counts.sent, due);
        self.counts.sent += 1;
        if let Some(request) = request {
            self.unanswered.push_back(Unanswered { request, due, begun: now });
        }
    }

    /// Records that the transport has accepted a whole batch. Without acks, nothing more is known about it.
    fn finish_batch(&mut self, window: &mut Window) {
        if !self.acked && window.is_open() {
            window.batches += 1;
            window.payload_bytes += self.shape.batch_bytes();
        }
    }

    fn is_written(&self) -> bool {
        self.writing.iter().all(Bytes::is_empty)
    }

    fn take(&mut self, frame: &Frame, now: Tick, window: &mut Window) -> Result<(), LoadError> {
        if self.state == State::Authenticating {
            if let Some(granted) = auth_ok(frame)?.publish_window {
                self.inflight = self.inflight.min(granted.max(1) as usize);
            }
            self.state = State::Publishing;
            return Ok(());
        }
        if frame.flags == 0 {
            return Err(LoadError::unexpected("publishing", &Message::decode(&frame.payload)?));
        }
        if !Flags(frame.flags).contains(Flags::PUBLISH_ACK) {
            return Err(LoadError::Protocol(format!("flags {:#06x} on a publishing stream", frame.flags)));
        }
        let ack = PublishAck::decode(frame.flags, &frame.payload)?;
        self.handle_ack(&ack, now, window)
    }

    fn handle_ack(&mut self, ack: &PublishAck<'_>, now: Tick, window: &mut Window) -> Result<(), LoadError> {
        let at = self.unanswered.iter().position(|waiting| waiting.request == ack.request_id);
        let Some(waiting) = at.and_then(|at| self.unanswered.remove(at)) else {
            return Err(LoadError::Protocol(format!("unexpected response to request {}", ack.request_id)));
        };
        match &ack.outcome {
            AckOutcome::Error { .. } => self.counts.refused += 1,
            AckOutcome::Ok { .. } if self.acked && window.is_open() => {
                window.batches += 1;
                window.payload_bytes += self.shape.batch_bytes();
                window.latencies.ack.record(now.saturating_since(waiting.due));
                window.latencies.service.record(now.saturating_since(waiting.begun));
                if self.shape.rate.is_some() {
                    window.latencies.queueing.record(waiting.begun.saturating_since(waiting.due));
                }
            }
            AckOutcome::Ok { .. } => {}
        }
        Ok(())
    }
}
