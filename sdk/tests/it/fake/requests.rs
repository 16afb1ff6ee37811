//! How the test broker handles data requests: injected faults, held responses, and a record of what it saw.

use std::collections::{HashMap, VecDeque};
use std::num::NonZeroU64;
use std::time::Duration;

use felix_sdk::ErrorCode;
use felix_wire::client::{CacheOk, Error, GroupRecords, Message, NotLeader, WriteTag};
use felix_wire::error_code::{ErrorDetail, RetryClass};
use felix_wire::frame::Frame;
use felix_wire::id::{Generation, RequestId};
use quinn::SendStream;

use super::session::{No, Outcome, Session, write};
use super::{State, caches, commits};

/// A fault to inject for one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestTrick {
    /// None.
    Usual,
    /// Applied; the connection ends without the response.
    ApplyAndCut,
    /// Not applied; the connection ends.
    Cut,
    /// Applied and never answered.
    Swallow,
    /// Not applied, with this code, its usual class, and a time to wait in milliseconds.
    Refuse(ErrorCode, Option<u64>),
    /// Applied, but reported as an unknown outcome.
    ApplyAndDoubt,
    /// Answered with another request's id.
    WrongId,
    /// Answered with a message that is not a response.
    Nonsense,
}

/// The script for data requests, and a record of those seen.
#[derive(Debug, Default)]
pub struct Requests {
    /// For the requests that come next, in order.
    pub tricks: VecDeque<RequestTrick>,
    /// Requests are read and not answered.
    pub held: bool,
    /// Requests now read but unanswered, and the most that were ever on one stream.
    pub waiting: usize,
    pub waiting_most_on_one: usize,
    /// Names of the requests that were read.
    pub seen: Vec<String>,
    /// The shard of each poll that took over claims.
    pub reclaims: Vec<u32>,
    /// The latest sequence number of each cache writer, and the response to it.
    writes: HashMap<NonZeroU64, (u64, Message<'static>)>,
    /// Every request is answered `not_leader`, pointing here.
    pub leader: Option<(String, String)>,
}

/// It is about data, not about the cluster.
pub fn is_data(message: &Message<'_>) -> bool {
    request_id(message).is_some()
}

pub fn request_id(message: &Message<'_>) -> Option<RequestId> {
    match message {
        Message::CacheGet(m) => m.request_id,
        Message::CachePut(m) => m.request_id,
        Message::CacheDelete(m) => m.request_id,
        Message::CachePutIf(m) => Some(m.request_id),
        Message::CacheDeleteIf(m) => Some(m.request_id),
        Message::CounterAdd(m) => Some(m.request_id),
        Message::CounterGet(m) => Some(m.request_id),
        Message::Commit(m) => Some(m.request_id),
        Message::StateGet(m) => Some(m.request_id),
        Message::PublishIf(m) => Some(m.request_id),
        Message::StreamRead(m) => Some(m.request_id),
        Message::OffsetForTime(m) => Some(m.request_id),
        Message::GroupPoll(m) => Some(m.request_id),
        Message::GroupAck(m) => Some(m.request_id),
        Message::GroupNack(m) => Some(m.request_id),
        _ => None,
    }
}

/// Removes the tag of a cache write from its frame.
pub fn untag(mut frame: Frame) -> (Frame, Option<WriteTag>) {
    let mut payload = &frame.payload[..];
    let tag = WriteTag::take(&mut payload);
    frame.payload = frame.payload.slice_ref(payload);
    (frame, tag)
}

/// Applies a request. A group never has a record, and accepts every settlement.
fn apply(s: &mut State, message: &Message<'_>, request_id: RequestId) -> Result<Message<'static>, No> {
    match message {
        Message::Commit(_) | Message::StateGet(_) if !s.durable => Err(commits::not_durable()),
        Message::GroupPoll(_) => {
            Ok(Message::GroupRecords(GroupRecords { annotated: false, records: Vec::new(), request_id }))
        }
        Message::GroupAck(_) | Message::GroupNack(_) => Ok(Message::CacheOk(CacheOk { request_id })),
        _ => commits::respond(s, message)
            .or_else(|| caches::respond(s, message))
            .expect("a request that is served"),
    }
}

/// Applies a request, unless its tag shows that it was applied before.
fn apply_once(
    s: &mut State,
    message: &Message<'_>,
    id: RequestId,
    tag: Option<WriteTag>,
) -> Result<Message<'static>, No> {
    let Some(WriteTag { writer, sequence, .. }) = tag else { return apply(s, message, id) };
    let mut response = match s.requests.writes.remove(&writer) {
        Some((latest, response)) if latest == sequence => response,
        _ => apply(s, message, id)?,
    };
    match &mut response {
        Message::CacheOk(ok) => ok.request_id = id,
        Message::CacheValue(value) => value.request_id = Some(id),
        Message::CacheConditionResult(result) => result.request_id = id,
        other => panic!("only cache writes have tags: {other:?}"),
    }
    s.requests.writes.insert(writer, (sequence, response.clone()));
    Ok(response)
}

/// It is about the stream, not about a cache.
fn of_stream(message: &Message<'_>) -> bool {
    let name = message.type_name();
    !name.starts_with("cache") && !name.starts_with("counter")
}

impl Session {
    pub fn hold(&self) -> bool {
        self.state.lock().requests.held
    }

    pub fn holding(&self, on_this_stream: usize) {
        self.state.change(|s| {
            s.requests.waiting += 1;
            s.requests.waiting_most_on_one = s.requests.waiting_most_on_one.max(on_this_stream);
        });
    }

    /// Until requests are not held any more.
    pub async fn requests_released(&self) {
        self.state.until(|s| !s.requests.held).await
    }

    pub async fn respond_to_held(
        &self,
        held: &mut VecDeque<(Frame, Option<WriteTag>)>,
        send: &mut SendStream,
    ) -> Outcome<()> {
        while let Some((frame, tag)) = held.pop_front() {
            self.state.change(|s| s.requests.waiting -= 1);
            self.data(&Message::decode_frame(&frame)?, tag, send).await?;
        }
        Ok(())
    }

    pub async fn data(
        &self,
        message: &Message<'_>,
        tag: Option<WriteTag>,
        send: &mut SendStream,
    ) -> Outcome<()> {
        let id = request_id(message).expect("a request about data");
        let (trick, leader) = self.state.change(|s| {
            s.requests.seen.push(message.type_name().to_owned());
            (s.requests.tricks.pop_front(), s.requests.leader.clone())
        });
        if let Some((node_id, addr)) = leader {
            let addr = Some(addr.into());
            let leader = NotLeader { node_id: node_id.into(), addr, generation: Generation(2) };
            return write(send, &Message::NotLeader(leader)).await;
        }
        match trick {
            Some(RequestTrick::Cut) => return self.cut(),
            Some(RequestTrick::Refuse(code, retry_after_ms)) => {
                return write(send, &coded(code, None, retry_after_ms)).await;
            }
            Some(RequestTrick::WrongId) => {
                let other = CacheOk { request_id: RequestId(id.get() + 1_000) };
                return write(send, &Message::CacheOk(other)).await;
            }
            Some(RequestTrick::Nonsense) => return write(send, &Message::Topology).await,
            _ => {}
        }
        if !self.state.lock().stream_known && of_stream(message) {
            return write(send, &coded(ErrorCode::NotFound, None, None)).await;
        }
        if let Message::GroupPoll(poll) = message {
            self.state.change(|s| s.requests.reclaims.extend(poll.reclaim.then_some(poll.shard.get())));
            tokio::time::sleep(Duration::from_millis(poll.wait_ms)).await;
        }
        let response = self.state.change(|s| apply_once(s, message, id, tag));
        match trick {
            Some(RequestTrick::ApplyAndCut) => return self.cut(),
            Some(RequestTrick::Swallow) => return Ok(()),
            Some(RequestTrick::ApplyAndDoubt) => {
                return write(send, &coded(ErrorCode::QuorumTimeout, None, None)).await;
            }
            _ => {}
        }
        let response = match response {
            Ok(response) => response,
            Err(No::Code(code, reason)) => coded(code, reason, None),
            Err(No::Number(reason)) => caches::refused(id, reason),
        };
        write(send, &response).await
    }
}

fn coded(code: ErrorCode, reason: Option<&'static str>, retry_after_ms: Option<u64>) -> Message<'static> {
    let retry: RetryClass = code.default_retry();
    let message = code.to_string();
    let mut error = Error::coded(code, message);
    error.retry = Some(retry);
    error.detail = Some(ErrorDetail { reason: reason.map(Into::into), retry_after_ms });
    Message::Error(error)
}
