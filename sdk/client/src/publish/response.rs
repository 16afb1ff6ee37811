//! Decodes publish responses for a queue. Scope: pure functions.
//! Not here: applying them to the frames in flight (`queue`).

use std::borrow::Cow;

use felix_wire::client::{AckOutcome, Message, PublishAck, PublishRefused, RefusalReason};
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::frame::Frame;
use felix_wire::id::RequestId;

use crate::connection::{decode, refusal, refusal_of, unexpected};
use crate::error::{Error, ProducerEnd};
use crate::publish::queue::Reply;
use crate::topology::ShardOwner;

/// A decoded response.
pub(crate) struct Response {
    pub(crate) request: RequestId,
    pub(crate) reply: Reply,
    /// The publish was forwarded to the broker that owns the shard.
    pub(crate) forwarded: bool,
    /// The shard's leader, if the publish was redirected instead of stored.
    pub(crate) leader: Option<ShardOwner>,
}

impl Response {
    pub(crate) fn new(request: RequestId, reply: Reply) -> Self {
        Self { request, reply, forwarded: false, leader: None }
    }
}

/// Reads the response to a publish to `shard`, in either encoding.
///
/// # Errors
/// [`Error::Protocol`] for anything else; [`Error::Refused`] for an error that names no request.
pub(crate) fn read_response(frame: &Frame, shard: u32) -> Result<Response, Error> {
    if frame.flags != 0 {
        return read_ack(frame);
    }
    match decode(frame)? {
        Message::PublishOk(ok) => Ok(Response::new(ok.request_id, Reply::Stored { offset: ok.offset })),
        Message::PublishDuplicates(ack) => {
            Ok(Response::new(ack.request_id, Reply::Deduplicated(ack.duplicates)))
        }
        Message::PublishError(error) => {
            let coded = felix_wire::client::Error {
                message: Cow::Borrowed(&error.message),
                code: error.code,
                retry: error.retry,
                detail: error.detail,
            };
            Ok(Response::new(error.request_id, Reply::Refused(refusal_of(&coded))))
        }
        Message::PublishRefused(refused) => read_refused(refused, shard),
        Message::Error(error) => Err(Error::Refused(refusal_of(&error))),
        other => Err(unexpected("publish", &other)),
    }
}

fn read_ack(frame: &Frame) -> Result<Response, Error> {
    let ack = PublishAck::decode(frame.flags, &frame.payload).map_err(|e| Error::protocol(e.to_string()))?;
    let reply = match ack.outcome {
        AckOutcome::Ok { offset } => Reply::Stored { offset },
        AckOutcome::Error { message, code: Some(coded) } => {
            Reply::Refused(refusal(Some(coded.code), coded.retry, &message, coded.detail.as_ref()))
        }
        AckOutcome::Error { message, code: None } => {
            Reply::Refused(refusal(None, RetryClass::OutcomeUnknown, &message, None))
        }
    };
    Ok(Response { forwarded: ack.owner.is_some(), ..Response::new(ack.request_id, reply) })
}

fn read_refused(refused: PublishRefused<'_>, shard: u32) -> Result<Response, Error> {
    let ended = |reason| Ok(Response::new(refused.request_id, Reply::Ended(reason)));
    match refused.reason {
        RefusalReason::SequenceGap { expected } => {
            ended(ProducerEnd::SequenceGap { expected: expected.get() })
        }
        RefusalReason::UnknownProducer => ended(ProducerEnd::UnknownProducer),
        RefusalReason::SequenceExpired => ended(ProducerEnd::SequenceExpired),
        RefusalReason::SequenceReused => ended(ProducerEnd::SequenceReused),
        RefusalReason::NotLeader { node_id, addr } => {
            let code = Some(ErrorCode::NotLeader);
            let refusal = refusal(code, RetryClass::Redirect, &refused.message, None);
            let leader = ShardOwner {
                shard,
                node_id: Some(node_id.into_owned()),
                addr: addr.map(Cow::into_owned),
                core: None,
                generation: 0,
                unavailable: None,
            };
            let leader = Some(leader).filter(|leader| leader.dialable().is_some());
            Ok(Response { leader, ..Response::new(refused.request_id, Reply::Refused(refusal)) })
        }
        RefusalReason::OffsetMismatch { .. } => {
            Err(Error::protocol("an offset mismatch in response to an unconditional publish"))
        }
    }
}
