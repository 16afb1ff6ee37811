//! Sends each write with an id or tag, and repeats it until it has a result, and often again afterwards. The histories
//! record one operation, so their checks fail if a repeat is applied. Scope: one `Repeater` per request stream.
//! Invariants: one write is open at a time; every response to it has the same result.

use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_runtime::clock::Tick;
use felix_wire::client::{AckOutcome, CommitOk, CounterValue, Error, Message, PublishAck, WriteTag};
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, HEADER_LEN};

use super::Due;
use crate::client::Surroundings;
use crate::plan::{Plan, ScheduledEvent};
use crate::request_plan::{CommitPlan, RequesterPlan, WorkloadPlan};

/// The seeds that repeat writes. Other seeds keep the plans with which they once found bugs.
pub const SEEDS: Range<u64> = 500_000..600_000;
/// The longest pause before a needless repeat. A restart or failover may fall into it.
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// Makes the clients of a plan of requests repeat their writes, and gives each a stream of commits and publishes.
pub fn add(plan: &mut Plan) {
    let Some(keys) = plan.requests.as_ref().map(|request_plan| request_plan.keys) else { return };
    // A recreated cache knows no ids.
    plan.events.retain(|(_, what)| {
        !matches!(what, ScheduledEvent::DeleteCache { .. } | ScheduledEvent::CreateCache { .. })
    });
    for client in &mut plan.clients {
        let errand = WorkloadPlan::Commit(CommitPlan { stream: 0, shard: 0, keys, reads_all: false });
        client.requesters.extend(client.requesters.first().map(|first| RequesterPlan {
            errand,
            begins: Tick::ZERO,
            ..*first
        }));
        for requester in client
            .requesters
            .iter_mut()
            .filter(|requester| !matches!(requester.errand, WorkloadPlan::Group(_)))
        {
            (requester.repeats, requester.depth) = (true, 1);
            if let WorkloadPlan::Counter(counter) = &mut requester.errand {
                counter.idempotent = false;
            }
        }
    }
}

#[derive(Debug)]
struct Open {
    due: Due,
    /// The request without its id or tag.
    frame: BytesMut,
    tag: WriteTag,
    /// The result of an earlier attempt.
    result: Option<String>,
}

/// The open write of one request stream.
#[derive(Debug, Default)]
pub(super) struct Repeater {
    last: Option<WriteTag>,
    open: Option<Open>,
}

impl Repeater {
    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// The first attempt of a request. Reads are left as they are.
    pub(crate) fn begin(&mut self, due: Due, frame: BytesMut, around: &mut Surroundings<'_>) -> BytesMut {
        let new = || WriteTag {
            writer: NonZeroU64::MIN | around.rng.below(u64::MAX),
            sequence: 0,
            is_retry: false,
        };
        let tag = self.last.get_or_insert_with(new);
        tag.sequence += 1;
        let Some(attempt) = identify(&frame, *tag) else { return frame };
        self.open = Some(Open { due, frame, tag: *tag, result: None });
        attempt
    }

    /// The next attempt of the open write.
    pub(crate) fn again(&mut self) -> Option<(Due, BytesMut)> {
        let open = self.open.as_mut()?;
        open.tag.is_retry = true;
        Some((open.due, identify(&open.frame, open.tag)?))
    }

    /// Gives up the open write.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }

    /// Takes a response. Returns a pause if the client acts as though it had been lost.
    ///
    /// # Errors
    /// It contradicts an earlier response.
    pub(crate) fn handle_reply(
        &mut self,
        message: &Message<'_>,
        around: &mut Surroundings<'_>,
    ) -> Result<Option<Duration>, String> {
        let Some(mut open) = self.open.take() else { return Ok(None) };
        let (result, duplicate) = match message {
            Message::CounterValue(CounterValue { value, duplicate, .. }) => {
                (format!("{value:?}"), Some(*duplicate))
            }
            Message::CommitOk(CommitOk { offset, duplicate, .. }) => (offset.to_string(), Some(*duplicate)),
            Message::PublishDuplicates(ack) => {
                (format!("{:?}", ack.duplicates.records.last()), Some(ack.duplicates.base.is_none()))
            }
            other => (format!("{other:?}"), None),
        };
        let contradicts =
            open.result.as_ref().is_some_and(|first| *first != result || duplicate == Some(false));
        if contradicts || duplicate == Some(true) && !open.tag.is_retry {
            return Err(format!("{:?} got {message:?} after {:?}", open.due, open.result));
        }
        // A first attempt that changed nothing leaves no trace, so its repeat is decided afresh.
        let changed_nothing = match message {
            Message::CacheConditionResult(result) => !result.applied,
            Message::CacheValue(removed) => removed.value.is_none(),
            _ => false,
        };
        if around.now >= around.heal_at || around.rng.chance(600_000) {
            return Ok(None);
        }
        open.result = Some(result).filter(|_| open.tag.is_retry || !changed_nothing);
        self.open = Some(open);
        Ok(Some(around.rng.duration(PAUSE_MAX)))
    }
}

/// Adds the tag, or an id made from it, to a write. Returns `None` for a read.
fn identify(frame: &BytesMut, tag: WriteTag) -> Option<BytesMut> {
    // A publish is not JSON, and already has ids.
    let Ok(mut message) = Message::decode(&frame[HEADER_LEN..]) else { return Some(frame.clone()) };
    let (id, mut out) = (Bytes::from(format!("{}-{}", tag.writer, tag.sequence)), BytesMut::new());
    match &mut message {
        Message::CounterAdd(add) => add.id = Some(id),
        Message::Commit(commit) => commit.id = Some(id),
        Message::CachePut(_)
        | Message::CachePutIf(_)
        | Message::CacheDelete(_)
        | Message::CacheDeleteIf(_) => {
            let tail = tag.encode(&message, &mut out)?;
            out.extend_from_slice(&tail);
            return Some(out);
        }
        _ => return None,
    }
    message.encode_frame(&mut out);
    Some(out)
}

/// Decodes a response, and turns a refused publish into an `error`.
pub(super) fn decode(frame: &Frame) -> Result<Message<'_>, String> {
    if !Flags(frame.flags).contains(Flags::PUBLISH_ACK) {
        return Message::decode_frame(frame).map_err(|error| error.to_string());
    }
    match PublishAck::decode(frame.flags, &frame.payload).map(|ack| ack.outcome) {
        Ok(AckOutcome::Error { message, code: Some(coded) }) => Ok(Message::Error(Error {
            message,
            code: Some(coded.code),
            retry: Some(coded.retry),
            detail: None,
        })),
        other => Err(format!("a batch with a duplicate got {other:?}")),
    }
}
