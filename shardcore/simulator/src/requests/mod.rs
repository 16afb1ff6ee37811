//! A simulated client's stream of cache, counter, consumer group or commit requests. Scope: one per stream of the plan,
//! across its reconnections.
//! Invariants: every request is recorded in the histories before it is sent; responses arrive in request order; every
//! refusal must have a known cause.
//! Not here: the requests and the meaning of their responses (`cache`, `counter`, `group`, `commit`), checking them
//! (`history`).

pub(crate) mod cache;
pub(crate) mod commit;
mod counter;
pub(crate) mod group;
pub mod repeats;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::BytesMut;
use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, StreamId};
use felix_wire::client::Message;
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::frame::Frame;
use felix_wire::id::RequestId;

use self::cache::CacheWorkload;
use self::commit::CommitWorkload;
use self::counter::CounterWorkload;
use self::group::GroupWorkload;
use self::repeats::Repeater;
use super::check::RecordId;
use super::client::Surroundings;
use super::history::register::Outcome;
use super::request_plan::{RequesterPlan, WorkloadPlan};

/// The delay before retrying after a refusal, or when there is nothing to do.
const RETRY: Duration = Duration::from_millis(100);

/// Identifies the operation that a response belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ticket {
    /// The operation with that number on that key.
    Key(u32, usize),
    Sum(u32, usize),
    Producer,
    Poll {
        call: Tick,
        holds: Duration,
        /// The number of its reclaim, if the poll may release the records that its member held before.
        reclaim: Option<usize>,
    },
    Ack {
        offset: u64,
        count: u32,
    },
    Nack,
    Commit(RecordId),
    State {
        key: u32,
        call: Tick,
    },
    /// The seek with that number.
    Seek(usize),
    DeadLetters,
    Describe,
}

/// A request in flight.
#[derive(Clone, Copy, Debug)]
struct Due {
    request_id: RequestId,
    ticket: Ticket,
}

/// What a refusal implies about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub code: ErrorCode,
    /// The outcome is unknown. Otherwise the request had no effect.
    pub unknown: bool,
}

impl Refused {
    /// The operation's outcome for the history.
    pub(crate) fn outcome<T>(&self) -> Outcome<T> {
        if self.unknown { Outcome::Open } else { Outcome::Refused }
    }
}

#[derive(Debug)]
enum Workload {
    Cache(CacheWorkload),
    Counter(CounterWorkload),
    Group(GroupWorkload),
    Commit(CommitWorkload),
}

/// One request stream of a simulated client, with its workload and its requests in flight.
#[derive(Debug)]
pub struct Requester {
    pub plan: RequesterPlan,
    pub wire: Option<(ConnKey, StreamId)>,
    is_ready: bool,
    left: u32,
    next_request: u64,
    due: VecDeque<Due>,
    next_at: Tick,
    retry_at: Tick,
    errand: Workload,
    repeater: Repeater,
    /// The broker's reason for not serving its target, if no other response has come since.
    stuck: Option<String>,
    /// It ends its stream and tries any broker next.
    redirected: bool,
}

impl Requester {
    /// A requester that has no stream yet.
    pub fn new(plan: RequesterPlan) -> Requester {
        let errand = match plan.errand {
            WorkloadPlan::Cache(plan) => Workload::Cache(CacheWorkload::new(plan)),
            WorkloadPlan::Counter(plan) => Workload::Counter(CounterWorkload::new(plan)),
            WorkloadPlan::Group(plan) => Workload::Group(GroupWorkload::new(plan)),
            WorkloadPlan::Commit(plan) => Workload::Commit(CommitWorkload::new(plan)),
        };
        Requester {
            left: plan.requests,
            retry_at: plan.begins,
            plan,
            wire: None,
            is_ready: false,
            next_request: 0,
            due: VecDeque::new(),
            next_at: Tick::ZERO,
            repeater: Repeater::default(),
            errand,
            stuck: None,
            redirected: false,
        }
    }

    /// Whether it can be served only after a broker restart.
    pub(crate) fn is_stuck(&self) -> bool {
        self.stuck.is_some() && self.wire.is_some() && self.is_busy()
    }

    /// Clears the stuck state, because a new broker process has started.
    pub(crate) fn unstick(&mut self) {
        self.stuck = None;
    }

    /// Whether it has work left, now or later.
    pub(crate) fn is_busy(&self) -> bool {
        self.left > 0 || !self.due.is_empty() || self.owes()
    }

    /// Whether one of its requests has no outcome yet and will be resent.
    fn owes(&self) -> bool {
        match &self.errand {
            _ if self.repeater.is_open() => true,
            Workload::Counter(counter) => counter.owes(),
            Workload::Cache(_) | Workload::Group(_) | Workload::Commit(_) => false,
        }
    }

    /// The next moment at which it does something by itself.
    pub fn next(&self, now: Tick) -> Option<Tick> {
        let wants = self.left > 0 || self.owes();
        let pace = Some(self.next_at).filter(|at| wants && *at > now);
        let retry = Some(self.retry_at).filter(|at| wants && self.wire.is_none() && *at > now);
        pace.into_iter().chain(retry).min()
    }

    /// Whether it wants a stream.
    pub(crate) fn wants_stream(&self, now: Tick) -> bool {
        self.wire.is_none() && (self.left > 0 || self.owes()) && now >= self.retry_at
    }

    /// Notes that its stream has authenticated.
    pub fn ready(&mut self) {
        (self.is_ready, self.redirected, self.next_request) = (true, false, 0);
        if let Workload::Group(group) = &mut self.errand {
            group.opened();
        }
    }

    /// The stream to finish, if nothing is left to send or to wait for.
    pub(crate) fn wants_end(&mut self, around: &Surroundings<'_>) -> Option<(ConnKey, StreamId)> {
        if around.now >= around.heal_at {
            self.left = 0;
        }
        self.wire.filter(|_| self.is_ready && (!self.is_busy() || self.redirected && self.due.is_empty()))
    }

    /// The stream to send on, if it wants to send a request now.
    pub(crate) fn wants_request(&self, now: Tick) -> Option<(ConnKey, StreamId)> {
        let room = self.due.len() < self.plan.depth && now >= self.next_at;
        let wants = match &self.errand {
            _ if self.repeater.is_open() => true,
            Workload::Counter(counter) => counter.may_request(self.left > 0),
            Workload::Cache(_) | Workload::Group(_) | Workload::Commit(_) => self.left > 0,
        };
        self.wire.filter(|_| self.is_ready && !self.redirected && room && wants)
    }

    /// The next request.
    pub(crate) fn request(&mut self, around: &mut Surroundings<'_>) -> BytesMut {
        if let Some((due, attempt)) = self.repeater.again() {
            self.due.push_back(due);
            return attempt;
        }
        self.next_request += 1;
        let request_id = RequestId(self.next_request);
        let mut out = BytesMut::new();
        let before = self.owes();
        let ticket = match &mut self.errand {
            Workload::Cache(cache) => cache.request(request_id, around, &mut out),
            Workload::Counter(counter) => counter.request(request_id, around, &mut out),
            Workload::Group(group) => group.request(request_id, around, &mut out),
            Workload::Commit(commit) if self.plan.repeats && around.rng.chance(400_000) => {
                commit.publish(request_id, around, &mut out)
            }
            Workload::Commit(commit) => commit.request(request_id, around, &mut out),
        };
        if !before && !matches!(ticket, Ticket::Producer) {
            self.left = self.left.saturating_sub(1);
        }
        self.due.push_back(Due { request_id, ticket });
        self.next_at = around.now + around.rng.duration(self.plan.pace * 2);
        around.note("ask", [request_id.0, out.len() as u64, kind_of(ticket)]);
        if self.plan.repeats { self.repeater.begin(Due { request_id, ticket }, out, around) } else { out }
    }

    /// Handles a response.
    ///
    /// # Errors
    /// It is out of order, or is not a valid response to this request.
    pub(crate) fn handle_reply(
        &mut self,
        frame: &Frame,
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let message = repeats::decode(frame)?;
        let Some(due) = self.due.pop_front() else {
            return Err(format!("an answer to nothing: {}", message.type_name()));
        };
        around.note("told", [due.request_id.0, frame.payload.len() as u64, kind_of(due.ticket)]);
        if let Message::Error(error) = &message {
            let code = error.code.clone().ok_or("a refusal without a code")?;
            let retry = error.retry.unwrap_or(RetryClass::Fatal);
            let description = format!("{due:?} was refused with {code} ({retry:?}): {}", error.message);
            let fatal = code == ErrorCode::Storage && retry == RetryClass::Fatal;
            self.stuck = fatal.then(|| error.message.clone().into_owned());
            let code = if around.excuses.awaits_repair(error) { ErrorCode::ShardUnavailable } else { code };
            return self.refused(due, (code, retry), around).map_err(|why| format!("{description}; {why}"));
        }
        self.stuck = None;
        if around.excuses.cluster && matches!(message, Message::NotLeader(_)) {
            self.redirected = true;
            self.fail(due.ticket, &Refused { code: ErrorCode::NotLeader, unknown: false }, around);
            return Ok(());
        }
        let named = request_of(&message);
        if named != Some(due.request_id) {
            return Err(format!("{} {named:?} where {due:?} is due", message.type_name()));
        }
        if let Some(pause) = self.repeater.handle_reply(&message, around)? {
            self.next_at = around.now + pause;
            return Ok(());
        }
        match &mut self.errand {
            Workload::Cache(cache) => cache.handle_reply(due.ticket, &message, around),
            Workload::Counter(counter) => counter.handle_reply(due.ticket, &message, around),
            Workload::Commit(commit) => commit.handle_reply(due.ticket, &message, around),
            Workload::Group(group) => {
                let goes_on = group.handle_reply(due.ticket, &message, around)?;
                if !goes_on {
                    self.left = 0;
                }
                Ok(())
            }
        }
    }

    fn refused(
        &mut self,
        due: Due,
        (code, retry): (ErrorCode, RetryClass),
        around: &mut Surroundings<'_>,
    ) -> Result<(), String> {
        let excuses = around.excuses;
        let gone = self
            .cache()
            .is_some_and(|cache| around.catalog.caches[cache].gone && around.now >= around.heal_at);
        let gone = gone && code == ErrorCode::NotFound;
        let unknown = retry == RetryClass::OutcomeUnknown;
        let of_group = matches!(self.errand, Workload::Group(_));
        let adds = matches!(due.ticket, Ticket::Sum(..));
        let explained = match code {
            ErrorCode::Overloaded | ErrorCode::ShardUnavailable => !unknown,
            // A group change that found no space is written once there is space.
            ErrorCode::Storage if unknown && of_group => excuses.unsettled || excuses.refused,
            ErrorCode::Unacknowledged | ErrorCode::Storage | ErrorCode::LeadershipLost if unknown => {
                excuses.unsettled
            }
            ErrorCode::Storage => excuses.refused || excuses.unreadable,
            ErrorCode::NotLeader => !unknown && excuses.cluster,
            ErrorCode::QuorumTimeout => unknown && excuses.cluster,
            // Its publishes declare no shard count, so one that is in flight while the stream grows must be repeated.
            ErrorCode::StaleWidth => {
                matches!(due.ticket, Ticket::Commit(_)) && around.model.routed > 1 && !unknown
            }
            ErrorCode::StaleClaim => of_group && !unknown,
            ErrorCode::NotFound => {
                !unknown && self.cache().is_some_and(|cache| around.catalog.caches[cache].was_deleted())
            }
            ErrorCode::InvalidRequest => adds && !unknown,
            _ => false,
        };
        if !explained {
            return Err("nothing explains that".to_owned());
        }
        self.next_at = self.next_at.max(around.now + RETRY);
        self.fail(due.ticket, &Refused { code, unknown }, around);
        if gone {
            self.left = 0;
        }
        Ok(())
    }

    fn fail(&mut self, ticket: Ticket, refused: &Refused, around: &mut Surroundings<'_>) {
        if self.repeater.is_open() && refused.code != ErrorCode::InvalidRequest {
            return;
        }
        self.repeater.close();
        match &mut self.errand {
            Workload::Cache(cache) => cache.refused(ticket, refused, around),
            Workload::Counter(counter) => counter.refused(ticket, refused, around),
            Workload::Group(group) => group.refused(ticket, refused, around),
            Workload::Commit(commit) => commit.refused(ticket, refused, around),
        }
        if self.plan.last && !matches!(self.errand, Workload::Group(_)) {
            // The final reads are retried until they succeed.
            self.left += 1;
        }
    }

    /// The cache that its requests are for.
    fn cache(&self) -> Option<usize> {
        match self.plan.errand {
            WorkloadPlan::Cache(plan) => Some(plan.cache),
            WorkloadPlan::Counter(plan) => Some(plan.cache),
            WorkloadPlan::Group(_) | WorkloadPlan::Commit(_) => None,
        }
    }

    /// Handles the loss of its stream or connection. The outcomes of unanswered requests are unknown.
    pub fn lost(&mut self, around: &mut Surroundings<'_>) {
        for due in std::mem::take(&mut self.due) {
            self.fail(due.ticket, &Refused { code: ErrorCode::Unacknowledged, unknown: true }, around);
        }
        (self.wire, self.is_ready, self.stuck) = (None, false, None);
        self.retry_at = around.now + RETRY;
    }

    /// The broker ended its half of the stream.
    ///
    /// # Errors
    /// The client had not finished its own half, or requests are still unanswered.
    pub(crate) fn finished(&mut self, end_requested: bool) -> Result<(), String> {
        (self.wire, self.is_ready) = (None, false);
        if !end_requested || !self.due.is_empty() {
            return Err(format!("a stream of requests was ended with {:?} unanswered", self.due));
        }
        Ok(())
    }
}

fn kind_of(ticket: Ticket) -> u64 {
    match ticket {
        Ticket::Key(key, _) => 100 + u64::from(key),
        Ticket::Sum(key, _) => 200 + u64::from(key),
        Ticket::Producer => 300,
        Ticket::Poll { .. } => 301,
        Ticket::Ack { .. } => 302,
        Ticket::Nack => 303,
        Ticket::DeadLetters => 304,
        Ticket::Describe => 305,
        Ticket::Commit(_) => 307,
        Ticket::State { .. } => 308,
        Ticket::Seek(_) => 306,
    }
}

/// The request id in a response.
fn request_of(message: &Message<'_>) -> Option<RequestId> {
    Some(match message {
        Message::CacheValue(m) => m.request_id?,
        Message::CacheOk(m) => m.request_id,
        Message::CommitOk(m) => m.request_id,
        Message::PublishDuplicates(m) => m.request_id,
        Message::StateValue(m) => m.request_id,
        Message::CacheConditionResult(m) => m.request_id,
        Message::CounterValue(m) => m.request_id,
        Message::PublishRefused(m) => m.request_id,
        Message::ProducerInitOk(m) => m.request_id,
        Message::GroupRecords(m) => m.request_id,
        Message::GroupDeadLetterList(m) => m.request_id,
        Message::GroupInfo(m) => m.request_id,
        Message::GroupPosition(m) => m.request_id,
        _ => return None,
    })
}
