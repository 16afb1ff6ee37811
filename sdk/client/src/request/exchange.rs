//! Sends one request to one broker and interprets the response. Scope: per attempt.
//! Owns: the responses that any request may get.
//! Invariants: a response with another request's id is rejected; a stream whose token was refused is not reused.
//! Not here: whether to retry (`plan`), choosing the broker (`place`).

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use felix_wire::client::{Message, NotLeader, RefusalReason, WriteTag};
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::frame::{Frame, HEADER_LEN};
use felix_wire::id::RequestId;
use felix_wire::limits::FRAME_PAYLOAD_MAX;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::connection::{Link, StreamPermit, decode, refusal, refusal_of, unexpected};
use crate::error::{Error, Refusal};
use crate::limits::ZERO_COPY_BYTES;
use crate::request::pipe::{Keep, NoReply};
use crate::request::pool::Pace;
use crate::request::stream::Request;
use crate::topology::ShardOwner;

/// A broker's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply<T> {
    /// The requested result.
    Success(T),
    /// Nothing was applied: another broker leads the shard.
    Elsewhere(ShardOwner),
    /// It was refused with a code.
    Refused(Refusal),
    /// Nothing was applied: the write's sequence number or offset is not the expected one.
    Number(RefusalReason<'static>),
}

/// Extracts the result and any request id from a response; `None` for any other message.
pub(crate) type Read<T> = fn(&Message<'_>) -> Option<(Option<RequestId>, T)>;
/// Builds a request for its id. As a trait object, it keeps the request path from being compiled for every request.
pub(crate) type Build<'a, 'm> = &'a (dyn Fn(RequestId) -> Message<'m> + Sync);

/// The parameters of one attempt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) what: &'static str,
    pub(crate) shard: u32,
    pub(crate) pace: Pace,
    /// The request should not queue behind those for other shards.
    pub(crate) keeps_apart: bool,
    pub(crate) due: Instant,
    pub(crate) tag: Option<WriteTag>,
}

/// Why there is no reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failed {
    NoReply(NoReply),
    /// Nothing was sent: the request does not fit in one frame.
    TooLarge {
        bytes: usize,
    },
}

impl Failed {
    pub(crate) fn unsent(error: Error) -> Self {
        Self::NoReply(NoReply { error, sent: false })
    }
}

/// Sends a request on one of the connection's request streams, and gives up when `deposed` completes. Also returns the
/// bytes of the request and its response.
///
/// # Errors No response arrived. The error states whether anything was sent.
pub(crate) async fn exchange<'m, T: Send + 'static>(
    link: &Link,
    permit: StreamPermit,
    terms: Terms,
    message: Build<'_, 'm>,
    read: Read<T>,
    deposed: impl Future<Output = Error>,
) -> Result<(Reply<T>, usize), Failed> {
    let Terms { what, shard, pace, keeps_apart, due, tag } = terms;
    let began = Instant::now();
    let late = || Failed::unsent(Error::TimedOut { what, waited: due.saturating_duration_since(began) });
    tokio::pin!(deposed);
    let room = tokio::select! {
        biased;
        room = timeout_at(due, link.pools().of(pace).room(link, permit, keeps_apart.then_some(shard))) => room,
        error = &mut deposed => return Err(Failed::unsent(error)),
    };
    let (stream, room) = room.map_err(|_| late())?.map_err(Failed::unsent)?;
    let id = stream.next_id();
    let (frame, tail) = encode(&message(id), tag);
    let bytes = frame.len() + tail.len();
    if bytes > FRAME_PAYLOAD_MAX as usize + HEADER_LEN {
        return Err(Failed::TooLarge { bytes });
    }
    let (sender, response) = oneshot::channel();
    let reply = Box::new(move |received: Result<&Frame, NoReply>| {
        let bytes = bytes + received.as_ref().map_or(0, |frame| frame.payload.len());
        let (result, outcome) = match received.map(|frame| understand(frame, (what, shard), id, read)) {
            Ok(Ok((result, keep))) => (Ok((result, bytes)), Ok(keep)),
            Ok(Err(error)) => (Err(NoReply { error: error.clone(), sent: true }), Err(error)),
            Err(none) => (Err(none), Ok(Keep::Yes)),
        };
        // A caller that has gone away is no error.
        drop(sender.send(result));
        outcome
    });
    stream.send(Request { what, frame: frame.freeze(), tail, due, reply, room });
    let gone = || NoReply { error: Error::lost("the client was shut down"), sent: true };
    tokio::select! {
        biased;
        result = response => result.unwrap_or_else(|_| Err(gone())).map_err(Failed::NoReply),
        error = deposed => Err(Failed::NoReply(NoReply { error, sent: true })),
    }
}

/// Encodes a request as a frame, plus a zero-copy tail if it ends in a large payload. A request without a binary
/// form is JSON.
fn encode(message: &Message<'_>, tag: Option<WriteTag>) -> (BytesMut, Bytes) {
    let mut frame = BytesMut::new();
    let tail = match tag {
        Some(tag) => tag.encode(message, &mut frame),
        None => message.encode_binary(&mut frame),
    };
    match tail {
        Some(tail) if tail.len() >= ZERO_COPY_BYTES => (frame, tail),
        Some(tail) => {
            frame.extend_from_slice(&tail);
            (frame, Bytes::new())
        }
        None => {
            message.encode_frame(&mut frame);
            (frame, Bytes::new())
        }
    }
}

/// # Errors An invalid response, after which the stream cannot be trusted.
fn understand<T>(
    frame: &Frame,
    (what, shard): (&'static str, u32),
    id: RequestId,
    read: Read<T>,
) -> Result<(Reply<T>, Keep), Error> {
    let message = decode(frame)?;
    if let Some((named, result)) = read(&message) {
        check_id(what, named, id)?;
        return Ok((Reply::Success(result), Keep::Yes));
    }
    match message {
        Message::Error(error) => {
            let refusal = refusal_of(&error);
            let going = refusal.is(&ErrorCode::Unauthenticated)
                || refusal.is(&ErrorCode::Revoked)
                || refusal.is(&ErrorCode::Draining);
            let keep = if going { Keep::Retire } else { Keep::Yes };
            Ok((Reply::Refused(refusal), keep))
        }
        Message::Unsupported(unsupported) => {
            check_id(what, unsupported.request_id, id)?;
            let message = format!("the broker does not support {what}");
            let code = Some(ErrorCode::InvalidRequest);
            Ok((Reply::Refused(refusal(code, RetryClass::Fatal, &message, None)), Keep::Yes))
        }
        Message::NotLeader(leader) => Ok((Reply::Elsewhere(owner_of(shard, leader)), Keep::Yes)),
        Message::PublishRefused(refused) => {
            check_id(what, Some(refused.request_id), id)?;
            Ok((number(refused.reason, shard), Keep::Yes))
        }
        other => Err(unexpected(what, &other)),
    }
}

fn check_id(what: &'static str, named: Option<RequestId>, id: RequestId) -> Result<(), Error> {
    match named {
        Some(named) if named != id => {
            Err(Error::protocol(format!("a response to {what} has request id {named} instead of {id}")))
        }
        _ => Ok(()),
    }
}

fn number<T>(reason: RefusalReason<'_>, shard: u32) -> Reply<T> {
    match reason {
        RefusalReason::NotLeader { node_id, addr } => {
            let generation = felix_wire::id::Generation(0);
            Reply::Elsewhere(owner_of(shard, NotLeader { node_id, addr, generation }))
        }
        RefusalReason::SequenceGap { expected } => Reply::Number(RefusalReason::SequenceGap { expected }),
        RefusalReason::UnknownProducer => Reply::Number(RefusalReason::UnknownProducer),
        RefusalReason::SequenceExpired => Reply::Number(RefusalReason::SequenceExpired),
        RefusalReason::SequenceReused => Reply::Number(RefusalReason::SequenceReused),
        RefusalReason::OffsetMismatch { tail } => Reply::Number(RefusalReason::OffsetMismatch { tail }),
    }
}

pub(crate) fn owner_of(shard: u32, leader: NotLeader<'_>) -> ShardOwner {
    ShardOwner {
        shard,
        node_id: Some(leader.node_id.into_owned()),
        addr: leader.addr.map(Cow::into_owned),
        core: None,
        generation: leader.generation.get(),
        unavailable: None,
    }
}
