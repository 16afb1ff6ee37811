//! Carries the questions of added shards to older shards, on any core or broker. Scope: one per core.
//! Invariants: a question gets one reply or one failure, which follows its shard to another core; a failure is held until
//! the next sweep, so a shard can retry at once; questions in flight are bounded, in total and for each older shard.
//! Not here: the questions (`projection::lineage`).

use std::collections::BTreeMap;

use felix_wire::client::Entry;
use felix_wire::id::{Offset, ShardIndex};
use felix_wire::routing::{key_hash, shard_for_hash};
use slab::Slab;

use super::context::Context;
use super::forward::{Response, Ticket, Token, Work};
use crate::access::Granted;
use crate::growth::ANY_COUNT;
use crate::id::{RequestToken, Resource, ShardId};
use crate::projection::lineage::{Inquiry, InquiryReply, KeyedRecord, Question};
use crate::route::{ELSEWHERE, Place};
use crate::session::refusal::Refusal;
use crate::shard::mail::{InquiryResult, ShardInput};
use crate::shard::request::{GroupRequest, GroupWhat, Reply, Request, RequestRefused, StreamRequest};

/// Marks the tokens of these requests.
const INQUIRY_BIT: u64 = 1 << 62;
const IN_FLIGHT_MAX: usize = 1_024;
/// An older shard that does not answer must leave room for the others.
const IN_FLIGHT_PER_SHARD_MAX: usize = 32;
/// The bytes of records that are read for one reply.
const READ_BYTES: usize = 512 << 10;

/// The questions that a core has sent or is serving.
#[derive(Default)]
pub(crate) struct Inquiries {
    in_flight: Slab<InFlight>,
    per_shard: BTreeMap<ShardId, usize>,
    /// With the shards that asked.
    failed: Vec<(ShardId, Inquiry)>,
}

struct InFlight {
    to: ShardId,
    inquirer: Inquirer,
}

enum Inquirer {
    Shard(ShardId, Inquiry),
    Broker(Ticket, Question),
}

impl Inquiries {
    /// Whether a shard's reply is for one of these.
    #[inline]
    pub(crate) fn owns(token: RequestToken) -> bool {
        token.0 & INQUIRY_BIT != 0
    }

    pub(crate) fn len(&self) -> usize {
        self.in_flight.len() + self.failed.len()
    }

    /// Sends the question of a local shard.
    pub(crate) fn send(&mut self, from: ShardId, inquiry: Inquiry, cx: &mut Context) {
        let to = ShardId { shard: ShardIndex(inquiry.to), ..from };
        let place = cx.forward_place(to).or_else(|| cx.retry_place(to, Resource::Stream, false).ok());
        let question = inquiry.question.clone();
        self.start(Inquirer::Shard(from, inquiry), place, question, cx);
    }

    /// Serves the question of a shard on another broker.
    pub(crate) fn serve_forward(
        &mut self,
        ticket: Ticket,
        place: &Granted<Place>,
        question: Question,
        cx: &mut Context,
    ) {
        let place = Some(*place.get()).filter(|place| place.core != ELSEWHERE);
        self.start(Inquirer::Broker(ticket, question.clone()), place, question, cx);
    }

    /// Takes the older shard's reply, or `None` if it gave none.
    pub(crate) fn complete(&mut self, token: RequestToken, reply: Option<Reply>, cx: &mut Context) {
        let Some(InFlight { to, inquirer }) = self.in_flight.try_remove((token.0 & !INQUIRY_BIT) as usize)
        else {
            return;
        };
        if self.per_shard.get_mut(&to).is_some_and(|count| std::mem::replace(count, *count - 1) == 1) {
            self.per_shard.remove(&to);
        }
        let (Inquirer::Shard(_, Inquiry { question, .. }) | Inquirer::Broker(_, question)) = &inquirer;
        let reply = reply.and_then(|reply| reply_of(question, reply));
        self.finish(inquirer, reply, cx);
    }

    /// Reports the failures.
    pub(crate) fn sweep(&mut self, cx: &mut Context) {
        self.failed.drain(..).for_each(|(from, inquiry)| deliver(from, inquiry, None, cx));
    }

    fn start(&mut self, inquirer: Inquirer, place: Option<Place>, question: Question, cx: &mut Context) {
        let has_room = |place: &Place| {
            self.in_flight.len() < IN_FLIGHT_MAX
                && self.per_shard.get(&place.shard).is_none_or(|count| *count < IN_FLIGHT_PER_SHARD_MAX)
        };
        let Some(place) = place.filter(has_room) else { return self.finish(inquirer, None, cx) };
        *self.per_shard.entry(place.shard).or_default() += 1;
        let token =
            RequestToken(self.in_flight.insert(InFlight { to: place.shard, inquirer }) as u64 | INQUIRY_BIT);
        if place.core != ELSEWHERE {
            cx.send(&place, ShardInput::Request { token, request: request_of(question) });
        } else if !cx.forward(place.shard, Token::Request(token), None, Work::Inquiry(question), ANY_COUNT) {
            self.complete(token, None, cx);
        }
    }

    fn finish(&mut self, inquirer: Inquirer, reply: Option<InquiryReply>, cx: &mut Context) {
        match (inquirer, reply) {
            (Inquirer::Shard(from, inquiry), None) => self.failed.push((from, inquiry)),
            (Inquirer::Shard(from, inquiry), reply) => deliver(from, inquiry, reply, cx),
            (Inquirer::Broker(ticket, _), Some(reply)) => {
                cx.respond(ticket, Response::Reply(Reply::Inquiry(Box::new(reply))))
            }
            (Inquirer::Broker(ticket, _), None) => {
                cx.respond(ticket, Response::Refused(Box::new(Refusal::unavailable("moving"))))
            }
        }
    }
}

fn deliver(to: ShardId, inquiry: Inquiry, reply: Option<InquiryReply>, cx: &mut Context) {
    if let Ok(place) = cx.retry_place(to, Resource::Stream, false) {
        cx.send(&place, ShardInput::InquiryResult(Box::new(InquiryResult { inquiry, reply })));
    }
}

fn request_of(question: Question) -> Request {
    let of_group = |group: &str, what| {
        Request::Group(Box::new(GroupRequest {
            group: group.into(),
            lease: None,
            fence: Default::default(),
            what,
        }))
    };
    match question {
        Question::Ids { ids, below } => Request::Stream(Box::new(StreamRequest::FindIds { ids, below })),
        Question::Unsettled { group, offsets } => of_group(&group, GroupWhat::Unsettled(offsets)),
        Question::Settled { group, offsets } => of_group(&group, GroupWhat::Settled(offsets)),
        Question::Keys { offsets, .. } => Request::Stream(Box::new(StreamRequest::Read {
            from: Offset(offsets.start),
            end: Some(Offset(offsets.end)),
            records_max: 0,
            bytes_max: READ_BYTES,
            record_bytes_max: usize::MAX,
        })),
    }
}

/// Records that are gone or damaged will never be delivered, so they hold no key.
fn reply_of(question: &Question, reply: Reply) -> Option<InquiryReply> {
    let Question::Keys { offsets, shard, shards } = question else {
        return if let Reply::Inquiry(reply) = reply { Some(*reply) } else { None };
    };
    let (records, next) = match reply {
        Reply::Inquiry(reply) => return Some(*reply),
        Reply::Records { records, next } => (records, next.0),
        Reply::Cursor { too_old: true, available: next, .. }
        | Reply::Refused(RequestRefused::Damaged { next, .. }) => (Vec::new(), next.0),
        Reply::Cursor { .. } => (Vec::new(), offsets.end),
        _ => return None,
    };
    let keyed = records.iter().filter_map(|record| {
        let key = key_hash(Entry::decode(record.entry.as_deref()?)?.key?);
        (shard_for_hash(key, *shards) == *shard).then_some(KeyedRecord { key, at: record.offset.0 })
    });
    // A log that has lost records may end before them.
    Some(InquiryReply::Keys {
        records: keyed.collect(),
        next: if next > offsets.start { next } else { offsets.end },
    })
}
