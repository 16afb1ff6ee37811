//! Maintains a group membership: joins, sends heartbeats, polls the assigned shards and releases those that must move.
//! Scope: per consumer with leases.
//! Owns: the membership and its pollers.
//! Invariants: a shard is polled only while its lease is valid; it is released once it has no polls or unsettled
//! records; after losing its membership the consumer rejoins, unless another instance of the member replaced it.
//! Not here: interpreting responses (`holdings`), polling one shard (`poller`).

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use felix_wire::client::{GroupLeases, ShardLease};
use felix_wire::error_code::ErrorCode;
use felix_wire::id::{LeaseId, MembershipId};
use felix_wire::limits::GROUP_TERM_MS_DEFAULT;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::backoff::{Backoff, jitter_seed};
use crate::error::Error;
use crate::group::Group;
use crate::group::buffer::Buffer;
use crate::group::deliveries::PollError;
use crate::group::holdings::{Holdings, Step};
use crate::group::lease::Stay;
use crate::group::order::Order;
use crate::group::poller::{Ended, Poller, gives_up};
use crate::group::worker::job::WorkerEvent;
use crate::group::worker::wait_until;
use crate::request::RequestError;

/// The refusal reason when another instance of the member has joined.
const REPLACED: &str = "member_replaced";

/// A shard that is polled.
struct Polled {
    of: ShardLease,
    stop: watch::Sender<bool>,
    task: AbortHandle,
    ended: Option<Ended>,
}

/// The result of a join or heartbeat.
struct Response {
    sent_at: Instant,
    sent_releases: Vec<ShardLease>,
    seen: Option<u64>,
    result: Result<GroupLeases, RequestError>,
}

/// The events that a keeper waits for.
enum Happened {
    Left,
    Stopped,
    Responded(Response),
    Ended(Option<(LeaseId, Ended)>),
    Settled,
    Over,
}

type Request = Pin<Box<dyn Future<Output = Response> + Send>>;

/// The membership according to the latest response.
#[derive(Clone, Copy)]
struct Membership {
    session: MembershipId,
    version: u64,
}

/// The task that keeps a leased consumer in its group and runs its pollers.
pub(crate) struct Keeper {
    group: Group,
    member: Arc<str>,
    instance: u64,
    wait: Duration,
    /// The requested term, and the granted one.
    requested_term: Option<Duration>,
    term: Duration,
    /// `None` once no more polls may start.
    errors: Option<mpsc::Sender<PollError>>,
    buffer: Arc<Buffer>,
    stopped: watch::Receiver<bool>,
    left: watch::Receiver<bool>,
    order: Arc<Order>,
    membership: Option<Membership>,
    holdings: Holdings,
    polled: BTreeMap<LeaseId, Polled>,
    pollers: JoinSet<(LeaseId, Ended)>,
    backoff: Backoff,
    failing: Option<Instant>,
}

impl Keeper {
    pub(crate) fn new(
        group: Group,
        (wait, term): (Duration, Option<Duration>),
        buffer: Arc<Buffer>,
        errors: mpsc::Sender<PollError>,
        (stopped, left): (watch::Receiver<bool>, watch::Receiver<bool>),
        order: Arc<Order>,
    ) -> Self {
        let member = match &group.member {
            Some(member) => Arc::clone(member),
            None => format!("member-{:016x}", jitter_seed()).into(),
        };
        Self {
            group,
            member,
            instance: jitter_seed(),
            wait,
            requested_term: term,
            term: term.unwrap_or(Duration::from_millis(GROUP_TERM_MS_DEFAULT)),
            errors: Some(errors),
            buffer,
            stopped,
            left,
            order,
            membership: None,
            holdings: Holdings::default(),
            polled: BTreeMap::new(),
            pollers: JoinSet::new(),
            backoff: Backoff::default(),
            failing: None,
        }
    }

    /// Runs until the consumer leaves or the membership fails permanently.
    pub(crate) async fn run(mut self) {
        let (mut stopped, mut left) = (self.stopped.clone(), self.left.clone());
        let mut settled = self.group.unsettled.watch();
        let mut request = self.request(Duration::ZERO);
        loop {
            let ends = self.holdings.next_end();
            let happened = tokio::select! {
                biased;
                // A dropped sender also means leave.
                _ = left.wait_for(|left| *left) => Happened::Left,
                _ = stopped.wait_for(|stopped| *stopped), if self.errors.is_some() => Happened::Stopped,
                response = &mut request => Happened::Responded(response),
                Some(ended) = self.pollers.join_next() => Happened::Ended(ended.ok()),
                _ = settled.changed() => Happened::Settled,
                () = wait_until(ends) => Happened::Over,
            };
            match happened {
                Happened::Left => break,
                Happened::Stopped => self.stop(),
                Happened::Responded(response) => match self.handle_response(response) {
                    Ok(after) => request = self.request(after),
                    Err(error) => return self.fail(error).await,
                },
                // A poller that we aborted needs no handling.
                Happened::Ended(None) | Happened::Settled => {}
                Happened::Ended(Some((lease, ended))) => self.ended(lease, ended),
                Happened::Over => {
                    let over = self.holdings.expire(Instant::now());
                    self.carry_out(over);
                }
            }
            if self.has_failed() {
                break;
            }
            if self.release_drained() {
                // The broker responds to any waiting heartbeat when the new one arrives.
                request = self.request(Duration::ZERO);
            }
        }
        if let Some(Membership { session, .. }) = self.membership {
            // If this request is lost, the term expires anyway.
            drop(self.group.leave(Stay { member: &self.member, session }).await);
        }
        let all = self.holdings.end();
        self.carry_out(all);
    }

    /// Sends a join or a heartbeat after the delay `after`.
    fn request(&self, after: Duration) -> Request {
        let (group, member, instance) = (self.group.clone(), Arc::clone(&self.member), self.instance);
        let sent_releases = self.holdings.released().to_vec();
        let (membership, requested_term, term) = (self.membership, self.requested_term, self.term);
        Box::pin(async move {
            group.place.leaders.back_off(after).await;
            let sent_at = Instant::now();
            let Some(Membership { session, version }) = membership else {
                let result = group.join(&member, instance, requested_term).await;
                return Response { sent_at, sent_releases: Vec::new(), seen: None, result };
            };
            let seen = Some(version);
            let stay = Stay { member: &member, session };
            let beat = group.heartbeat(stay, &sent_releases, (seen, term / 3));
            let result = match tokio::time::timeout(term * 2 / 3, beat).await {
                Ok(result) => result,
                Err(_) => {
                    let waited = sent_at.elapsed();
                    Err(RequestError::Unavailable(Error::TimedOut { what: "group_heartbeat", waited }))
                }
            };
            Response { sent_at, sent_releases, seen, result }
        })
    }

    /// Handles a response, and returns the delay before the next request.
    ///
    /// # Errors An error that ends the membership permanently.
    fn handle_response(&mut self, response: Response) -> Result<Duration, RequestError> {
        let Response { sent_at, sent_releases, seen, result } = response;
        let error = match result {
            Ok(view) => {
                self.failing = None;
                self.backoff.reset();
                self.term = Duration::from_millis(view.term_ms);
                self.membership = Some(Membership { session: view.session, version: view.version });
                let steps = self.holdings.handle_response(&view, &sent_releases, sent_at);
                self.carry_out(steps);
                // Avoid a busy loop if the broker does not hold the heartbeat, as during shutdown.
                let hurried = seen == Some(view.version) && sent_at.elapsed() < self.term / 12;
                return Ok(if hurried { self.term / 6 } else { Duration::ZERO });
            }
            Err(error) => error,
        };
        if error.code() == Some(&ErrorCode::StaleClaim) {
            if error.refusal().and_then(|refusal| refusal.reason.as_deref()) == Some(REPLACED) {
                return Err(error);
            }
            // The broker does not know this member any more, and others may hold its shards.
            self.membership = None;
            let all = self.holdings.end();
            self.carry_out(all);
            return Ok(self.backoff.next_delay(jitter_seed()));
        }
        self.group.emit(|| WorkerEvent::RequestFailed { shard: 0, error: error.clone() });
        if gives_up(&error, &mut self.failing, &self.group) {
            return Err(error);
        }
        let wait = error.refusal().and_then(|refusal| refusal.retry_after).unwrap_or_default();
        Ok(self.backoff.next_delay(jitter_seed()).max(wait))
    }

    fn carry_out(&mut self, steps: Vec<Step>) {
        if steps.is_empty() {
            return;
        }
        // A new poller may start at once, and must already see its share.
        let added = steps.iter().filter(|step| matches!(step, Step::Begin(_))).count();
        self.buffer.room.set_shards(self.polled.len() + added);
        for step in steps {
            match step {
                Step::Begin(of) => self.begin(of),
                Step::GiveBack(of) => {
                    if let Some(polled) = self.polled.get(&of.lease) {
                        polled.stop.send_replace(true);
                    }
                }
                Step::Lost(of) => self.forget(of.lease),
            }
        }
        self.share();
    }

    fn begin(&mut self, of: ShardLease) {
        let Some(errors) = self.errors.clone() else { return };
        self.group.unsettled.begin(of.lease);
        let (stop, stopped) = watch::channel(false);
        let poller = Poller {
            group: self.group.clone(),
            shard: of.shard.get(),
            lease: Some(of.lease),
            buffer: Arc::clone(&self.buffer),
            wait: self.wait.min(self.term / 4),
            // The first poll under a new lease already redelivers the claims of earlier leases.
            reclaim: false,
            errors,
            stopped,
            order: self.order.clone(),
        };
        let lease = of.lease;
        let task = self.pollers.spawn(async move { (lease, poller.run().await) });
        self.polled.insert(lease, Polled { of, stop, task, ended: None });
    }

    /// Stops polling and delivering records under a lease.
    fn forget(&mut self, lease: LeaseId) {
        if let Some(polled) = self.polled.remove(&lease) {
            polled.task.abort();
        }
        self.group.unsettled.end(lease);
        self.buffer.release_lease(lease);
    }

    /// Shares the prefetch limit among the held shards.
    fn share(&self) {
        self.buffer.room.set_shards(self.polled.len());
    }

    fn ended(&mut self, lease: LeaseId, ended: Ended) {
        let Some(polled) = self.polled.get_mut(&lease) else { return };
        polled.ended = Some(ended);
        if ended == Ended::Stopped && self.errors.is_some() {
            // The shard is moving. A slow taker would not finish its buffered records within the term.
            self.buffer.release_lease(lease);
        }
        if ended == Ended::Stale {
            // Release the lease, so that the next response can grant a newer one.
            let of = polled.of;
            self.holdings.release(of);
            self.forget(lease);
            self.share();
        }
    }

    /// Whether polling has failed on a shard, and the consumer is done with the others. The failure stops their pollers.
    fn has_failed(&self) -> bool {
        let failed = |polled: &Polled| polled.ended == Some(Ended::Failed);
        let is_done =
            |polled: &Polled| polled.ended.is_some() && self.group.unsettled.is_empty(polled.of.lease);
        self.polled.values().any(failed)
            && self.polled.values().all(|polled| failed(polled) || is_done(polled))
    }

    /// Releases the drained leases that the broker wants back. Returns whether there were any.
    fn release_drained(&mut self) -> bool {
        let drained = |of: &ShardLease| {
            let polled = self.polled.get(&of.lease).is_some_and(|polled| polled.ended.is_none());
            !polled && self.group.unsettled.is_empty(of.lease)
        };
        let drained: Vec<ShardLease> = self.holdings.giving_back().filter(drained).collect();
        for of in &drained {
            self.holdings.release(*of);
            self.forget(of.lease);
        }
        if !drained.is_empty() {
            self.share();
        }
        !drained.is_empty()
    }

    /// Stops polling, but keeps the leases.
    fn stop(&mut self) {
        self.errors = None;
        for polled in self.polled.values() {
            polled.stop.send_replace(true);
        }
    }

    async fn fail(mut self, error: RequestError) {
        let all = self.holdings.end();
        self.carry_out(all);
        if let Some(errors) = self.errors {
            drop(errors.send(PollError { shard: 0, error: Box::new(error) }).await);
        }
    }
}
