//! Reads the frames that arrive in several packets. Scope: part of [`Session`].
//! Invariants: partial frames stay within the connection's budget, but one stream may always finish its frame; a frame
//! that arrives too slowly ends its stream, unless the broker is the cause.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::quic::{ReadOutcome, StreamId};

use super::memory::Intake;
use super::refusal::Refusal;
use super::{Cx, Session, UNREAD_BYTES_MAX};
use crate::admin_messages::CoreLimits;
use crate::count::counters::Counter;

/// How long a frame may be incomplete before its rate is checked, and the rate below which its stream is closed.
const TRICKLE_GRACE: Duration = Duration::from_secs(10);
const TRICKLE_BYTES_PER_S: u64 = 1_024;
/// How often incomplete frames are checked.
pub(super) const TRICKLE_CHECK: Duration = Duration::from_secs(1);
/// On an authenticated stream, a frame header may reserve up to this fraction (1/n) of the connection's budget for
/// partial frames. A frame that is assembled in one buffer is copied only once.
const TRUSTED_SHARE: usize = 16;
/// Largest piece taken from QUIC at once.
const READ_BYTES_MAX: usize = 64 << 10;
/// Packets read at once within a frame. The stream keeps room for this many handles.
const READ_CHUNKS_MAX: usize = 32;

impl Session {
    /// Takes the streams that can retry after waiting on a connection-wide limit: partial frames or unread responses.
    pub(crate) fn take_waiting(&mut self, limits: &CoreLimits, now: Tick) -> Vec<StreamId> {
        let mut ready = Vec::new();
        let has_room = self.partial_owner.is_none() || self.partial_bytes < self.partial_bytes_max(limits);
        if has_room && !matches!(self.intake, Intake::Waiting) {
            ready.append(&mut self.partial_waiting);
        }
        if self.unread_bytes < UNREAD_BYTES_MAX {
            ready.append(&mut self.crowded_out);
        }
        for id in &ready {
            if let Some(stream) = self.streams.get_mut(id) {
                stream.restart_frame(now);
            }
        }
        ready
    }

    /// The budget for partial frames. An unauthenticated connection gets room for just the `auth` frame.
    fn partial_bytes_max(&self, limits: &CoreLimits) -> usize {
        if self.is_authenticated() {
            limits.partial_frame_bytes_max
        } else {
            limits.partial_frame_bytes_max.min(limits.preauth_frame_bytes_max as usize)
        }
    }

    /// Reads one packet's bytes, or those of many packets within a frame. Also returns why no more can be read, if so.
    pub(super) fn read_more(
        &mut self,
        id: StreamId,
        limit: usize,
        cx: &mut Cx<'_>,
    ) -> (usize, Option<ReadOutcome>) {
        let Some(stream) = self.streams.get_mut(&id) else { return (0, Some(ReadOutcome::Gone)) };
        if stream.identity.is_some() {
            let trusted_bytes = cx.limits.partial_frame_bytes_max / TRUSTED_SHARE;
            stream.reader.trust(if self.intake.allocates_ahead(cx) { trusted_bytes } else { 0 });
        }
        let (bytes_max, chunks_max) = match stream.reader.missing_bytes() {
            0 => (READ_BYTES_MAX, 1),
            missing => (missing.min(READ_BYTES_MAX), READ_CHUNKS_MAX),
        };
        let (before, mut read) = (stream.reader.buffered_bytes(), 0);
        let end = cx.quic.read_chunks(self.key, id, bytes_max.min(limit), chunks_max, |chunk| {
            read += chunk.len();
            stream.reader.push(chunk);
        });
        if read > 0 {
            stream.begin_frame(cx.now);
            stream.frame_bytes += read as u64;
            self.partial_bytes += stream.reader.buffered_bytes() - before;
            self.next_check.get_or_insert(cx.now + TRICKLE_CHECK);
        }
        (read, end)
    }

    /// Releases the partial-frame turn of a stream with nothing to read, so that it blocks no other stream.
    pub(super) fn yield_partial(&mut self, id: StreamId) {
        let empty = self.streams.get(&id).is_none_or(|s| s.reader.buffered_bytes() == 0);
        if empty && self.partial_owner == Some(id) {
            self.partial_owner = None;
        }
    }

    /// Whether the stream may add to the connection's unfinished frames.
    pub(super) fn may_grow(&mut self, id: StreamId, cx: &mut Cx<'_>) -> bool {
        if self.admits_frame(id, cx) {
            if self.partial_bytes < self.partial_bytes_max(cx.limits) || self.partial_owner == Some(id) {
                return true;
            }
            // A stream that has just finished a frame queues behind the streams that were waiting.
            if self.partial_owner.is_none() && self.partial_waiting.is_empty() {
                self.partial_owner = Some(id);
                return true;
            }
        }
        if !self.partial_waiting.contains(&id) {
            self.partial_waiting.push(id);
        }
        false
    }

    /// Closes streams whose frame is arriving too slowly. Streams held by backpressure are exempt.
    pub(super) fn check_trickle(&mut self, cx: &mut Cx<'_>) {
        // A very late check means that the broker was paused. It read nothing then, so that time does not count.
        let lateness = self.next_check.take().map(|due| cx.now.saturating_since(due));
        let pause = lateness.filter(|lateness| *lateness > TRICKLE_CHECK).unwrap_or_default();
        // Streams that wait for their turn can use up the connection's window.
        let (mut slow, is_waiting) = (Vec::new(), matches!(self.intake, Intake::Waiting));
        for stream in self.streams.values_mut() {
            let Some(since) = &mut stream.frame_since else { continue };
            *since = (*since + pause).min(cx.now);
            if is_waiting {
                *since = cx.now;
            }
            let age = cx.now.saturating_since(*since);
            let bytes = stream.frame_bytes;
            let ours = stream.held || self.partial_waiting.contains(&stream.id);
            if !ours && age > TRICKLE_GRACE && bytes < age.as_secs() * TRICKLE_BYTES_PER_S {
                slow.push(stream.id);
            } else {
                self.next_check = Some(cx.now + TRICKLE_CHECK);
            }
        }
        for id in slow {
            cx.counters.add(Counter::ProtocolViolations, 1);
            self.break_stream(id, &Refusal::invalid("the frame did not arrive in time"), cx);
        }
    }

    /// Bytes buffered in partial frames.
    pub(crate) fn partial_bytes(&self) -> usize {
        self.partial_bytes
    }

    /// The partial frames that are worth dropping: start time, stream and buffered bytes.
    pub(crate) fn partials(&self) -> impl Iterator<Item = (Tick, StreamId, usize)> {
        let held = self.streams.values().map(|s| (s.frame_since, s.id, s.reader.buffered_bytes()));
        held.filter_map(|(since, id, bytes)| Some((since?, id, bytes))).filter(|p| p.2 >= READ_BYTES_MAX)
    }

    /// Ends a stream whose frame the core has no room for.
    pub fn give_up(&mut self, id: StreamId, cx: &mut Cx<'_>) {
        self.break_stream(id, &Refusal::no_room(), cx);
    }
}
