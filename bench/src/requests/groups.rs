//! Consumes one shard through a group: polls claim pages, and one ack settles each run of consecutive records that
//! arrived together. Scope: one run.
//! Invariants: at most [`POLLS`] polls are in flight; every record has the shape's length; when no records are left and
//! no request is in flight, the group restarts from the first record.
//! Not here: when requests are sent (`talk`), publishing the records (`load`).

use std::collections::VecDeque;

use bytes::BytesMut;
use felix_wire::client::group::claims::{
    self, ClaimAction, ClaimOutcome, ClaimReport, ClaimUpdate, ClaimsRequest, ClaimsResponse,
};
use felix_wire::client::group::status::{Body, StatusRequest, read_response};
use felix_wire::client::{Form, GroupOffset, GroupPoll, GroupRecord, GroupSeek, Message, StartPosition};
use felix_wire::id::{HolderId, Offset, RequestId, ShardIndex};
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;

use super::talk::{Done, Work};
use super::{PAGE_RECORDS, RequestPlan};
use crate::target::Target;

pub(crate) const GROUP: &str = "bench";
/// Polls in flight, as in a consumer that reads ahead.
const POLLS: u32 = 64;
/// The limit on records per ack. Pages that arrive together are acknowledged together.
const ACK_RECORDS_MAX: u32 = GROUP_POLL_RECORDS_MAX;

/// The next request when there is nothing left to acknowledge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Seek, once no request is in flight.
    Seek,
    Poll,
    /// Wait for the response to the seek.
    Wait,
}

/// The group workload: polls pages and acknowledges them.
pub(crate) struct Pages {
    target: Target,
    record_bytes: usize,
    /// Runs of records to acknowledge, as first offset and count.
    claimed: VecDeque<(Offset, u32)>,
    /// The record count of each ack in flight.
    acking: VecDeque<u32>,
    polls: u32,
    polls_max: u32,
    wait_ms: u64,
    next: Next,
    begun: bool,
    /// With a holder, each page is settled in one report, as by the SDK's workers.
    pub holder: Option<HolderId>,
    reports: VecDeque<Vec<ClaimUpdate>>,
}

/// Names the group in an extension request.
pub(crate) fn group_of(target: &Target) -> StatusRequest {
    let (tenant_id, namespace, stream) =
        (target.tenant.clone(), target.namespace.clone(), target.stream.clone());
    StatusRequest { tenant_id, namespace, stream, shard: ShardIndex(0), group: GROUP.into() }
}

impl Pages {
    pub(crate) fn new(plan: &RequestPlan) -> Pages {
        Pages {
            target: plan.target.clone(),
            record_bytes: plan.shape.record_bytes as usize,
            claimed: VecDeque::new(),
            acking: VecDeque::new(),
            polls: 0,
            polls_max: POLLS,
            wait_ms: 0,
            next: Next::Seek,
            begun: false,
            holder: None,
            reports: VecDeque::new(),
        }
    }

    /// Sets how many polls may be in flight, and how long they wait. This cancels a pending restart from the first record.
    pub(crate) fn set_polling(&mut self, polls_max: u32, wait_ms: u64) {
        (self.next, self.polls_max, self.wait_ms) = (Next::Poll, polls_max, wait_ms);
    }

    fn claim(&mut self, offset: Offset) {
        match self.claimed.back_mut() {
            Some((first, count)) if first.0 + u64::from(*count) == offset.0 && *count < ACK_RECORDS_MAX => {
                *count += 1;
            }
            _ => self.claimed.push_back((offset, 1)),
        }
    }
}

impl Work for Pages {
    fn write_request(&mut self, request_id: RequestId, form: Form, out: &mut BytesMut) -> bool {
        if let Some((holder, claims)) = self.holder.zip(self.reports.pop_front()) {
            let report = ClaimReport { holder, claims, ..ClaimReport::default() };
            let body = Body::new(&ClaimsRequest { target: group_of(&self.target), consumer: None, report });
            body.named(claims::NAME, request_id).encode_frame(out);
            return true;
        }
        let (tenant_id, namespace, stream) = (
            self.target.tenant.as_str().into(),
            self.target.namespace.as_str().into(),
            self.target.stream.as_str().into(),
        );
        let (shard, group) = (ShardIndex(0), GROUP.into());
        let message = match (self.claimed.pop_front(), self.next) {
            (Some((offset, count)), _) => {
                self.acking.push_back(count);
                Message::GroupAck(GroupOffset {
                    tenant_id,
                    namespace,
                    stream,
                    shard,
                    group,
                    offset,
                    request_id,
                    lease: None,
                    count: Some(count),
                    attempts: 0,
                    token: None,
                    reason: None,
                })
            }
            (None, Next::Seek) if self.polls == 0 && self.acking.is_empty() => {
                self.next = Next::Wait;
                Message::GroupSeek(GroupSeek {
                    tenant_id,
                    namespace,
                    stream,
                    shard,
                    group,
                    start: StartPosition::Earliest,
                    if_new: false,
                    request_id,
                })
            }
            (None, Next::Poll) if self.polls < self.polls_max => {
                self.polls += 1;
                Message::GroupPoll(GroupPoll {
                    token: None,
                    tenant_id,
                    namespace,
                    stream,
                    shard,
                    group,
                    max_records: PAGE_RECORDS,
                    wait_ms: self.wait_ms,
                    request_id,
                    consumer: None,
                    reclaim: false,
                    visibility_ms: 0,
                    lease: None,
                    holder: self.holder,
                })
            }
            (None, _) => return false,
        };
        message.encode_frame_as(form, out);
        true
    }

    fn handle_reply(&mut self, message: &Message<'_>) -> Option<(RequestId, Done)> {
        match message {
            Message::GroupRecords(page) => {
                if page.records.iter().any(|record| record.payload.len() != self.record_bytes) {
                    return None;
                }
                self.polls = self.polls.checked_sub(1)?;
                if self.holder.is_none() {
                    page.records.iter().for_each(|record| self.claim(record.offset));
                } else if !page.records.is_empty() {
                    let ack = |record: &GroupRecord<'_>| ClaimUpdate {
                        offset: record.offset,
                        attempts: record.attempts,
                        action: ClaimAction::Ack,
                    };
                    self.reports.push_back(page.records.iter().map(ack).collect());
                }
                if page.records.is_empty() {
                    self.next = Next::Seek;
                }
                self.begun |= !page.records.is_empty();
                Some((page.request_id, Done::Aside))
            }
            Message::GroupPosition(position) => {
                self.next = Next::Poll;
                Some((position.request_id, Done::Aside))
            }
            Message::CacheOk(ok) => {
                let times = self.acking.pop_front()?;
                Some((ok.request_id, Done::Counted { times, bytes: self.record_bytes as u64 }))
            }
            _ => {
                let (request_id, ClaimsResponse { outcomes, .. }) = read_response(claims::NAME, message)?;
                let done = Done::Counted { times: outcomes.len() as u32, bytes: self.record_bytes as u64 };
                outcomes
                    .iter()
                    .all(|outcome| *outcome == ClaimOutcome::Settled)
                    .then_some((request_id?, done))
            }
        }
    }

    fn is_prepared(&self) -> bool {
        self.begun
    }
}
