//! One stream of a client of the sink. Scope: one per stream that a client opened.
//! Owns: its partial frames and unwritten responses.
//! Invariants: a publish before `auth` resets the stream; each acked publish is answered once, in the order read; a
//! stream is not read while too many of its responses are unread.
//! Not here: when a stream is read (`serve`).

use bytes::{Bytes, BytesMut};
use felix_wire::client::{AuthOk, BinaryPublish, CacheOk, CacheValue, Form, Message, encode_ok};
use felix_wire::features::Features;
use felix_wire::flags::Flags;
use felix_wire::frame::{DecodeError, FrameReader};
use felix_wire::id::RequestId;
use felix_wire::limits::FRAME_PAYLOAD_MAX;

use super::Framing;
use super::outbox::Outbox;
use super::serve::SinkCounts;
use super::split::{Discard, Ended, Splitter};

/// The limit on unsent response bytes, the same as the broker's.
const OUT_BYTES_MAX: usize = 256 << 10;
/// Acked publishes a stream may have unanswered; the broker's default.
const PUBLISH_WINDOW: u32 = 256;
/// Flag bits announced.
const FLAGS: Flags = Flags(0x1eff);
/// Feature bits announced: ordered acks, and nothing that would prompt further requests from a client.
const FEATURES: Features = Features::PUBLISH_PIPELINE.union(Features::STREAM_PUBLISH_WINDOW);
/// The additional feature bits of a sink that serves requests.
const WITH_REQUESTS: Features = Features::ORDERED_ANSWERS.union(Features::BINARY_MESSAGES);
const NOT_SERVED: DecodeError = DecodeError::Malformed("a request the sink does not serve");

#[derive(Debug)]
enum Frames {
    Stream(Splitter),
    Whole(FrameReader),
}

/// One client stream of the sink.
#[derive(Debug)]
pub(crate) struct SinkStream {
    frames: Frames,
    pub session: Session,
}

impl SinkStream {
    #[must_use]
    pub(crate) fn new(framing: Framing, reply: Option<ReplyTemplate>) -> SinkStream {
        let frames = match framing {
            Framing::Stream => Frames::Stream(Splitter::default()),
            Framing::Whole => {
                let mut reader = FrameReader::new(FRAME_PAYLOAD_MAX);
                reader.take_binary_messages();
                Frames::Whole(reader)
            }
        };
        SinkStream { frames, session: Session { reply, ..Session::default() } }
    }

    /// Consumes the next bytes. True when the stream has just authenticated.
    ///
    /// # Errors
    /// The bytes violate the protocol. The stream is then unusable.
    pub(crate) fn take(
        &mut self,
        chunk: Bytes,
        discard: &mut Discard,
        counts: &mut SinkCounts,
    ) -> Result<bool, DecodeError> {
        let SinkStream { frames, session } = self;
        let (before, mut outcome) = (session.authenticated, Ok(()));
        match frames {
            Frames::Stream(splitter) => {
                splitter.push(&chunk, discard, |ended| {
                    if outcome.is_ok() {
                        outcome = session.serve(ended, counts);
                    }
                })?;
            }
            Frames::Whole(reader) => {
                reader.push(chunk);
                while let Some(frame) = reader.next()? {
                    let ended = if frame.flags == 0 {
                        Ended::Json(frame.payload.to_vec())
                    } else if Flags(frame.flags) == Flags::BINARY_MESSAGE {
                        discard.take(&frame.payload);
                        Ended::Request
                    } else {
                        let publish = BinaryPublish::decode(frame.flags, &frame.payload)
                            .map_err(|broken| broken.error)?;
                        discard.take(publish.records.bytes());
                        Ended::Publish(publish.acked.map(|(request, _)| request))
                    };
                    session.serve(ended, counts)?;
                }
            }
        }
        outcome.map(|()| session.authenticated && !before)
    }
}

/// The responses on one stream of a sink or a relay.
#[derive(Debug, Default)]
pub(crate) struct Session {
    reply: Option<ReplyTemplate>,
    /// Requests that were answered.
    requests: u64,
    pub authenticated: bool,
    pub outbox: Outbox,
}

impl Session {
    /// Whether too many responses are unsent.
    pub(crate) fn is_full(&self) -> bool {
        self.outbox.waiting_bytes() >= OUT_BYTES_MAX
    }

    /// Queues the response to a frame.
    ///
    /// # Errors
    /// The frame is not allowed now. The stream is then unusable.
    #[inline]
    pub(crate) fn serve(&mut self, ended: Ended, counts: &mut SinkCounts) -> Result<(), DecodeError> {
        match (ended, &self.reply) {
            (Ended::Publish(request), _) if self.authenticated => {
                counts.publishes += 1;
                if let Some(request) = request {
                    counts.answered += 1;
                    encode_ok(request, None, &mut self.outbox.out);
                }
            }
            (Ended::Request, Some(reply)) if self.authenticated => {
                self.requests += 1;
                counts.requests += 1;
                reply.write(RequestId(self.requests), &mut self.outbox.out);
            }
            (Ended::Json(text), _) => self.authenticate(&Message::decode(&text)?)?,
            _ => return Err(NOT_SERVED),
        }
        Ok(())
    }

    /// Accepts `message` if it is the stream's first `auth`.
    pub(crate) fn authenticate(&mut self, message: &Message<'_>) -> Result<(), DecodeError> {
        if self.authenticated || !matches!(message, Message::Auth(_)) {
            return Err(NOT_SERVED);
        }
        self.authenticated = true;
        let features = if self.reply.is_some() { FEATURES.union(WITH_REQUESTS) } else { FEATURES };
        let (lo, hi) = features.words(true);
        Message::AuthOk(AuthOk {
            server_flags: FLAGS,
            server_features: Some(lo),
            server_features_hi: hi,
            publish_window: Some(PUBLISH_WINDOW),
            ..AuthOk::default()
        })
        .encode_frame(&mut self.outbox.out);
        Ok(())
    }
}

/// The response template for all requests. Its request id is the request's position on the stream, from 1.
#[derive(Debug, Clone)]
pub(crate) struct ReplyTemplate {
    frame: Bytes,
    /// The position of the request id.
    number_at: usize,
}

impl ReplyTemplate {
    /// A response with a value of `value_bytes` bytes or, for 0, a plain success.
    #[must_use]
    pub(crate) fn new(value_bytes: u32) -> ReplyTemplate {
        // A placeholder id that can be located in the encoded bytes.
        let marker = RequestId(0xf1e2_d3c4_b5a6_9788);
        let message = match value_bytes {
            0 => Message::CacheOk(CacheOk { request_id: marker }),
            bytes => Message::CacheValue(CacheValue {
                tenant_id: "".into(),
                namespace: "".into(),
                cache: "".into(),
                key: "".into(),
                value: Some(vec![0x5a; bytes as usize].into()),
                request_id: Some(marker),
                version: Some(1),
            }),
        };
        let mut frame = BytesMut::new();
        message.encode_frame_as(Form::Binary, &mut frame);
        let bytes = marker.0.to_le_bytes();
        let number_at = frame.windows(bytes.len()).position(|window| window == bytes);
        let number_at = number_at.expect("the test `a_reply_has_the_number_it_is_given`");
        ReplyTemplate { frame: frame.freeze(), number_at }
    }

    fn write(&self, RequestId(number): RequestId, out: &mut BytesMut) {
        let at = out.len() + self.number_at;
        out.extend_from_slice(&self.frame);
        out[at..at + 8].copy_from_slice(&number.to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_has_the_number_it_is_given() {
        for value_bytes in [0, 1, 256, 100_000] {
            let reply = ReplyTemplate::new(value_bytes);
            let mut out = BytesMut::new();
            reply.write(RequestId(7), &mut out);
            reply.write(RequestId(u64::MAX), &mut out);
            let mut reader = FrameReader::new(FRAME_PAYLOAD_MAX);
            reader.take_binary_messages();
            reader.push(out.freeze());
            for number in [7, u64::MAX] {
                let frame = reader.next().unwrap().expect("a frame");
                match Message::decode_frame(&frame).unwrap() {
                    Message::CacheOk(ok) => assert_eq!((value_bytes, ok.request_id.0), (0, number)),
                    Message::CacheValue(found) => {
                        assert_eq!(found.value.unwrap().len(), value_bytes as usize);
                        assert_eq!(found.request_id, Some(RequestId(number)));
                    }
                    other => panic!("{other:?}"),
                }
            }
        }
    }
}
