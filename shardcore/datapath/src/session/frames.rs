//! Splits a stream's bytes into frames and passes each frame to its handler.
//! Scope: functions of a session. Invariants: anything before `auth` is refused; unknown flags fail only the frame; a
//! broken envelope ends the stream; only repeated violations close the connection.

use bytes::Bytes;
use felix_runtime::quic::{Dir, StreamId};
use felix_wire::client::{
    BinaryPublish, Form, Message, PublishDecodeError, WriteTag, annotated, bundle, compressed,
};
use felix_wire::error_code::ErrorCode;
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{DecodeError, Frame};

use super::acks::{AckForm, Outcome};
use super::partial::TRICKLE_CHECK;
use super::refusal::Refusal;
use super::stream::Phase;
use super::{Cx, Session, UNREAD_BYTES_MAX, cache, is_full, publish, write_error};
use crate::count::counters::Counter;

impl Session {
    /// Serves the buffered frames. Returns false if reading from the stream must pause.
    pub(super) fn take_frames(&mut self, id: StreamId, cx: &mut Cx<'_>) -> bool {
        loop {
            let Some(stream) = self.streams.get_mut(&id) else { return false };
            match stream.phase {
                Phase::Over => return false,
                Phase::WaitingKeys { .. } => {
                    self.held_streams += usize::from(!std::mem::replace(&mut stream.held, true));
                    return false;
                }
                Phase::Silent | Phase::Open { .. } => {}
            }
            if is_full(stream, cx.limits) {
                stream.charge_responses(self.key, &self.identities, cx.memory);
                stream.flush(cx.quic, self.key);
                if is_full(stream, cx.limits) {
                    self.held_streams += usize::from(!std::mem::replace(&mut stream.held, true));
                    return false;
                }
            }
            if cx.memory.holds_back(stream, cx.env) {
                self.held_streams += usize::from(!std::mem::replace(&mut stream.held, true));
                return false;
            }
            if self.unread_bytes >= UNREAD_BYTES_MAX {
                self.held_streams += usize::from(!std::mem::replace(&mut stream.held, true));
                if !self.crowded_out.contains(&id) {
                    self.crowded_out.push(id);
                }
                return false;
            }
            if std::mem::replace(&mut stream.held, false) {
                self.held_streams -= 1;
                stream.restart_frame(cx.now);
            }
            if self.take_in_place(id, cx) {
                continue;
            }
            let Some(stream) = self.streams.get_mut(&id) else { return false };
            let before = stream.reader.buffered_bytes();
            let next = stream.reader.next();
            self.partial_bytes = self.partial_bytes + stream.reader.buffered_bytes() - before;
            match next {
                Ok(None) => {
                    if stream.reader.is_mid_frame() {
                        stream.begin_frame(cx.now);
                        self.next_check.get_or_insert(cx.now + TRICKLE_CHECK);
                    } else {
                        stream.frame_since = None;
                    }
                    return true;
                }
                Ok(Some(frame)) => {
                    stream.frame_since = None;
                    if self.partial_owner == Some(id) {
                        self.partial_owner = None;
                    }
                    self.take_frame(id, frame, cx);
                }
                Err(error) => {
                    self.violation(cx);
                    self.break_stream(id, &refusal_of(error), cx);
                    return false;
                }
            }
        }
    }

    /// Decodes small frames straight from the receive buffer while they name the stream or cache that was used last. Only
    /// the decoding differs from `take_frame`, which gets every frame that would be refused. Returns whether any was taken.
    fn take_in_place(&mut self, id: StreamId, cx: &mut Cx<'_>) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        let Phase::Open { identity } = stream.phase else { return false };
        let Some(identity) = self.identities.get(identity).filter(|identity| !identity.expired) else {
            return false;
        };
        let Some(mut piece) = stream.reader.lend() else { return false };
        let bytes = piece.len();
        let frames = match publish::take_in_place(stream, identity, &mut piece, cx) {
            // Only the general path can refuse a value that there is no memory for.
            0 if cx.memory.reads.held() >= cx.limits.read_bytes_max => 0,
            0 => cache::take_in_place(stream, &identity.principal, &mut piece, cx),
            frames => frames,
        };
        self.partial_bytes -= bytes - piece.len();
        stream.reader.give_back(piece);
        if frames > 0 {
            stream.frame_since = None;
            self.partial_owner.take_if(|owner| *owner == id);
            cx.counters.add(Counter::FramesIn, frames);
        }
        frames > 0
    }

    fn take_frame(&mut self, id: StreamId, mut frame: Frame, cx: &mut Cx<'_>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let Phase::Open { identity } = stream.phase else { return self.authenticate(id, frame, cx) };
        cx.counters.add(Counter::FramesIn, 1);
        let flags = Flags(frame.flags);
        // Only a log has a use for the buffer, and a client keeps publishing to the same stream.
        let is_logged = || stream.memo.as_ref().is_some_and(|memo| memo.granted.get().is_durable());
        let buffer = stream.reader.take_buffer().filter(|_| is_logged());
        stream.replies.form = if flags == Flags::BINARY_MESSAGE { Form::Binary } else { Form::Json };
        if !stream.reader.knows(flags) {
            stream.replies.form = Form::Json;
            self.violation(cx);
            return self.refuse_frame(id, &Refusal::invalid("unknown frame flags"), cx);
        }
        if flags.contains(Flags::PUBLISH_BATCH) {
            return self.binary_publish(
                id,
                identity,
                with_buffer(BinaryPublish::decode(frame.flags, &frame.payload), buffer),
                cx,
            );
        }
        if stream.features.contains(Features::PUBLISH_BUNDLES)
            && id.dir() == Dir::Bi
            && let Some(opened) = bundle::open(&frame)
        {
            stream.replies.form = Form::Json;
            return self.take_bundle(id, identity, &frame.payload, opened, cx);
        }
        if let Some(inner) =
            annotated::inner(&frame).filter(|inner| Flags(inner.flags).contains(Flags::PUBLISH_BATCH))
        {
            stream.replies.form = Form::Json;
            return self.binary_publish(
                id,
                identity,
                with_buffer(annotated::decode_publish(&inner), buffer),
                cx,
            );
        }
        if let Some(envelope) = compressed::open(&frame) {
            stream.replies.form = Form::Json;
            let publish = match &envelope {
                Ok(envelope) => envelope.publish(stream.reader.max_payload()),
                Err(error) => Err(PublishDecodeError { request_id: None, error: *error }),
            };
            return self.binary_publish(id, identity, publish, cx);
        }
        if !matches!(flags, Flags::JSON | Flags::BINARY_MESSAGE) {
            self.violation(cx);
            return self.refuse_frame(id, &Refusal::invalid("clients cannot send this frame type"), cx);
        }
        let mut rest = &frame.payload[..];
        stream.tag = WriteTag::take(&mut rest).filter(|_| flags == Flags::BINARY_MESSAGE);
        if stream.tag.is_some() {
            frame.payload = frame.payload.slice_ref(rest);
        }
        match Message::decode_frame(&frame) {
            Ok(message) => self.request(id, identity, message, &frame.payload, cx),
            Err(error) => {
                self.violation(cx);
                self.refuse_frame(id, &refusal_of(error), cx);
            }
        }
    }

    /// Refuses a frame that has no request id. On a publish stream, no error is written.
    pub(super) fn refuse_frame(&mut self, id: StreamId, refusal: &Refusal, cx: &mut Cx<'_>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.publishes {
            cx.counters.add(Counter::PublishesDropped, 1);
            return;
        }
        write_error(stream, refusal);
    }

    /// Handles a binary publish that fails to decode. It gets a reply only if its request id was readable.
    pub(super) fn broken_publish(&mut self, id: StreamId, error: PublishDecodeError, cx: &mut Cx<'_>) {
        self.violation(cx);
        let Some(stream) = self.streams.get_mut(&id) else { return };
        match error.request_id {
            Some(request_id) => {
                let slot = stream.acks.open(request_id, AckForm::Binary);
                stream.acks.settle(slot, Outcome::Refused(Box::new(refusal_of(error.error))));
            }
            None => cx.counters.add(Counter::PublishesDropped, 1),
        }
    }
}

/// Lets a log store the records in the buffer that their frame was reassembled in.
#[inline]
fn with_buffer(
    decoded: Result<BinaryPublish<'_>, PublishDecodeError>,
    buffer: Option<Bytes>,
) -> Result<BinaryPublish<'_>, PublishDecodeError> {
    let Some(buffer) = buffer else { return decoded };
    decoded.map(|publish| BinaryPublish { records: publish.records.with_buffer(&buffer), ..publish })
}

pub(super) fn refusal_of(error: DecodeError) -> Refusal {
    match error {
        DecodeError::TooLarge { .. } => Refusal::new(ErrorCode::LimitExceeded, "the frame is too large"),
        DecodeError::InvalidMagic => Refusal::invalid("not a frame"),
        DecodeError::UnsupportedVersion(_) => Refusal::invalid("unsupported frame version"),
        DecodeError::UnknownFlags(_) => Refusal::invalid("unknown frame flags"),
        DecodeError::Incomplete => Refusal::invalid("the frame is truncated"),
        DecodeError::Malformed(what) => Refusal::invalid(what),
    }
}
