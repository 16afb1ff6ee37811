//! Admits requests to shards. Scope: part of [`Hosts`].
//! Invariants: every request passes [`admit`], from any core and on any path; a denied request has no effect.

mod partitioners;

use std::ops::Range;
use std::sync::Arc;

use felix_runtime::planted::{self, Defect};
use felix_wire::client::{KeyRequest, KeyWhat, Records, WriteTag};
use felix_wire::id::{CoreId, Generation, Offset};

use self::partitioners::Objection;
use super::tenants::admits_members;
use super::{Host, Hosts, MEMBERS_SHARD, Machine, Shared};
use crate::access::Granted;
use crate::admin_messages::FromCore;
use crate::count::load::request_work;
use crate::env::Env;
use crate::id::{Recipient, Requester, ShardId};
use crate::logs::NotWritten;
use crate::projection::cache::Condition;
use crate::projection::group::GroupRefused;
use crate::replication::confirm::Unconfirmed;
use crate::route::Place;
use crate::shard::Shard;
use crate::shard::cache::watch::{WatchNo, WatchReply, WatchRequest};
use crate::shard::cache::{CacheShard, KeyReply};
use crate::shard::group::GroupShard;
use crate::shard::log::Writer;
use crate::shard::mail::{Bounce, FromShard, QueuePosition, Served, ShardInput, ShardOutput, ToShard};
use crate::shard::request::{Fetch, GroupWhat, Reply, Request, RequestRefused, StreamRequest};

/// The machine that a request needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    Stream,
    Members,
    Groups,
    Cache,
}

enum Admission<'h> {
    Stream(&'h mut Shard),
    Groups(&'h mut GroupShard),
    Cache(&'h mut CacheShard),
    /// The shard is not served here at that generation, or not yet.
    Retry,
    /// A log needs repair.
    Broken(Arc<str>),
}

/// Decides whether a shard may serve a request.
#[inline]
fn admit<'h>(
    host: Option<&'h mut Host>,
    generation: Generation,
    needs: Needs,
    shared: &mut Shared,
    env: &Env,
) -> Admission<'h> {
    let Some(host) = host.filter(|host| host.generation == generation) else { return Admission::Retry };
    if needs == Needs::Groups
        && let Err(why) = host.open_groups(None, shared, env)
    {
        return Admission::Broken(why);
    }
    match (&mut host.machine, needs) {
        (Machine::Stream { records, .. }, Needs::Stream) => Admission::Stream(records),
        (Machine::Stream { records, .. }, Needs::Members) if host.id.shard == MEMBERS_SHARD => {
            Admission::Stream(records)
        }
        (Machine::Stream { groups: Some(groups), .. }, Needs::Groups) => match groups.broken() {
            Some(why) => Admission::Broken(Arc::clone(why)),
            None if groups.is_replaying() => Admission::Retry,
            None => Admission::Groups(groups),
        },
        (Machine::Cache(cache), Needs::Cache) => match cache.broken() {
            Some(why) => Admission::Broken(Arc::clone(why)),
            None if cache.is_replaying() => Admission::Retry,
            None => Admission::Cache(cache),
        },
        _ => Admission::Retry,
    }
}

impl Hosts {
    /// Handles a message from core `from`, which may be this core. Replies appear in `outputs`.
    #[inline]
    pub fn handle(&mut self, from: CoreId, to: ToShard, env: &Env) {
        if !env.routes.cluster.topics.is_empty()
            && let Some(objection) = partitioners::objection(&to, env)
        {
            return self.turn_away(from, to, objection, env);
        }
        if self.replicas.count() == 0 || planted::is(Defect::ReadNotConfirmed) {
            self.serve(from, to, env)
        } else {
            self.serve_confirmed(from, to, env)
        }
    }

    /// Refuses a batch whose keys belong in other shards, or has its sender retry until that is decided.
    #[cold]
    fn turn_away(&mut self, from: CoreId, to: ToShard, objection: Objection, env: &Env) {
        let ToShard { shard: id, generation, what } = to;
        let admission = admit(self.all.get_mut(&id), generation, Needs::Stream, &mut self.shared, env);
        let refusal = match objection {
            Objection::Misplaced(why) => Some(why),
            Objection::Undecided(claim) => {
                if matches!(admission, Admission::Stream(_)) {
                    self.admin.push_back(FromCore::Partitioners(claim));
                }
                None
            }
        };
        let out = &mut self.shared.out;
        match (admission, what, refusal) {
            (Admission::Stream(shard), ShardInput::Publish { at, job }, refusal) => {
                shard.turn_away(from, at, job, refusal, out);
            }
            (Admission::Stream(shard), ShardInput::Request { token, .. }, Some(why)) => {
                Writer::Request(Requester { core: from, token }).refuse(shard.instance(), why, out);
            }
            (_, what, _) => {
                let reply = |what| (from, FromShard { shard: id, generation, what });
                out.extend(denial(Admission::Retry, what).map(reply));
            }
        }
    }

    /// Serves a message, holding back whatever a deposed leader could get wrong.
    fn serve_confirmed(&mut self, from: CoreId, to: ToShard, env: &Env) {
        let (id, queued) = (to.shard, self.shared.out.len());
        let host = self.all.get(&id).filter(|host| host.generation == to.generation);
        let Some(slot) = host.and_then(|host| host.replica) else { return self.serve(from, to, env) };
        let paused = self.replicas.get(slot).is_paused();
        match &to.what {
            // The sender retries, and finds the successor.
            ShardInput::Publish { .. } | ShardInput::Request { .. } if paused => {
                let reply = |what| (from, FromShard { shard: id, generation: to.generation, what });
                return self.shared.out.extend(denial(Admission::Retry, to.what).map(reply));
            }
            // Its own commit proves the leadership.
            ShardInput::Request { request, .. }
                if matches!(request.inner(), Request::CachePut { condition: Condition::Always, .. }) => {}
            // Committed records are the same on every replica.
            ShardInput::Request { request: Request::Stream(request), .. }
                if matches!(**request, StreamRequest::Fetch(Fetch { confirm: false, .. })) => {}
            // Its claims must not expire, and use up attempts, while the reply waits.
            ShardInput::Request { request: Request::Group(request), .. }
                if matches!(request.what, GroupWhat::Poll { .. })
                    && !planted::is(Defect::PollNotConfirmed) =>
            {
                return self.confirm(slot, Unconfirmed::Reader(from, to), env);
            }
            &ShardInput::Cancel { token } if self.confirms.cancel(id, Requester { core: from, token }) => {
                let what = ShardOutput::Replied { token, reply: Reply::Polled(Vec::new()) };
                return self
                    .shared
                    .out
                    .push((from, FromShard { shard: id, generation: to.generation, what }));
            }
            ShardInput::Request { token, request } => {
                let is_repeatable = request.is_repeatable() || planted::is(Defect::PollNotConfirmed);
                let (from, again) =
                    (Requester { core: from, token: *token }, is_repeatable.then(|| request.clone()));
                self.confirm(slot, Unconfirmed::Request { from, again }, env);
            }
            ShardInput::Subscribe { .. } | ShardInput::Watch { request: WatchRequest::Begin { .. }, .. } => {
                return self.confirm(slot, Unconfirmed::Reader(from, to), env);
            }
            ShardInput::Unlink | ShardInput::Watch { request: WatchRequest::End, .. } => {
                if let Some(round) = self.confirms.last_round(id) {
                    return self.confirms.push(id, round, Unconfirmed::Reader(from, to));
                }
            }
            _ => {}
        }
        self.serve(from, to, env);
        if self.shared.out.len() > queued
            && let Some((to, refusal)) = self.shared.out.pop_if(|(_, output)| {
                matches!(
                    output.what,
                    ShardOutput::Refused { why: NotWritten::Number(_) | NotWritten::ShardsAdded { .. }, .. }
                )
            })
        {
            self.confirm(slot, Unconfirmed::Refusal(to, refusal), env);
        }
    }

    fn confirm(&mut self, slot: usize, what: Unconfirmed, env: &Env) {
        let round = self.replicas.confirm(slot, env);
        self.confirms.push(self.replicas.get(slot).id(), round, what);
    }

    /// Admits a message and passes it to its machine.
    pub(super) fn serve(&mut self, from: CoreId, to: ToShard, env: &Env) {
        let ToShard { shard: id, generation, what: input } = to;
        let needs = match &input {
            ShardInput::Cancel { token } => {
                return self.cancel(id, Requester { core: from, token: *token }, env);
            }
            &ShardInput::Request { token, request: Request::Stream(ref request) }
                if matches!(**request, StreamRequest::Inspect)
                    && let Some(host) = self.all.get(&id).filter(|host| host.generation == generation)
                    && let Some(view) = host.view(id, &self.replicas, &env.routes.cluster) =>
            {
                let what = ShardOutput::Replied { token, reply: Reply::Inspected(Box::new(view)) };
                return self.shared.out.push((from, FromShard { shard: id, generation, what }));
            }
            ShardInput::Request { request: Request::Stream(_), .. } => Needs::Stream,
            ShardInput::Request { request: Request::Lease(_), .. } => Needs::Members,
            ShardInput::Request { request: Request::Group(_), .. } => Needs::Groups,
            ShardInput::Request { .. } | ShardInput::Watch { .. } => Needs::Cache,
            ShardInput::InquiryResult(result) if result.inquiry.group.is_some() => Needs::Groups,
            _ => Needs::Stream,
        };
        let (shared, requester) = (&mut self.shared, |token| Requester { core: from, token });
        let mut host = self.all.get_mut(&id);
        if let (ShardInput::Request { request, .. }, Some(host)) = (&input, &mut host) {
            host.work += request_work(
                if let Request::CachePut { value, .. } = request.inner() { value.len() } else { 0 },
                0,
            );
        }
        host.take_if(|host| host.tiered.as_ref().is_some_and(|tiered| tiered.holds_back(&input)));
        host.take_if(|host| host.stream().is_some_and(|shard| shard.holds_back(&input)));
        match (admit(host, generation, needs, shared, env), input) {
            (Admission::Stream(shard), ShardInput::Publish { at, job }) => {
                shared.stream(shard, env, |shard, cx| shard.publish(from, at, job, cx));
                shared.rings.note_starved(shard);
            }
            (Admission::Stream(_), ShardInput::Request { token, request: Request::Lease(request) }) => {
                self.members.set_full(!admits_members(&self.members, id.stream, env));
                self.with_members(|members, out| {
                    members.handle_request(requester(token), (id.stream, *request), env.now, out)
                });
            }
            (Admission::Stream(shard), input) => {
                shared.stream(shard, env, |shard, cx| shard.handle(from, input, cx));
                shared.rings.changed = true;
            }
            (Admission::Groups(groups), ShardInput::Request { token, request: Request::Group(request) }) => {
                if request.lease.is_some_and(|lease| !self.members.can_exist(lease, env.now)) {
                    // A restart with the clock set back makes real leases look like this. The member rejoins.
                    let stale = RequestRefused::Group(GroupRefused::StaleLease);
                    return groups.instance().refuse(requester(token), stale, &mut shared.out);
                }
                shared.groups(groups, env, |groups, cx| groups.request(requester(token), request, cx));
            }
            (Admission::Groups(groups), ShardInput::InquiryResult(result)) => {
                shared.groups(groups, env, |groups, cx| groups.handle_reply(*result, cx));
            }
            (Admission::Cache(cache), ShardInput::Request { token, request }) => {
                shared.cache(cache, env, |cache, cx| cache.request(requester(token), request, cx));
            }
            (Admission::Cache(cache), ShardInput::Watch { token, request }) => {
                shared
                    .cache(cache, env, |cache, cx| cache.watch(Recipient { core: from, token }, request, cx));
            }
            (denied, input) => {
                shared.out.extend(
                    denial(denied, input).map(|what| (from, FromShard { shard: id, generation, what })),
                );
            }
        }
    }

    /// Handles a publish from this core. Unless it waits for a commit, its outcome is returned rather than queued.
    pub fn publish(&mut self, to: ToShard, env: &Env) -> Served<FromShard> {
        let queued = self.shared.out.len();
        self.handle(env.core, to, env);
        let replied = self.shared.out.len() > queued;
        self.shared.out.pop_if(|_| replied).map_or(Served::Later(()), |(_, reply)| Served::Now(reply))
    }

    /// Appends the records of consecutive publishes from this core, if they need not wait. Returns the first offset.
    pub(crate) fn append_now(
        &mut self,
        place: &Place,
        run: Range<QueuePosition>,
        records: Records,
        env: &Env,
    ) -> Served<Offset, Records> {
        let host = self.all.get_mut(&place.shard).filter(|host| !self.frozen.contains(&host.id));
        match admit(host, place.generation, Needs::Stream, &mut self.shared, env) {
            Admission::Stream(shard) => self.shared.stream(shard, env, |shard, cx| {
                shard.append_now(env.core, run, records, place.routed_by, cx)
            }),
            _ => Served::Later(records),
        }
    }

    /// Serves a get or put straight from the receive buffer, if it need not wait. `Later` means that nothing was done.
    #[inline]
    pub fn key_now(
        &mut self,
        place: &Granted<Place>,
        request: &KeyRequest<'_>,
        tag: Option<WriteTag>,
        env: &Env,
    ) -> Served<KeyReply<'_>> {
        let place = place.get();
        let Some(host) =
            self.all.get_mut(&place.shard).filter(|host| !host.replicated && !self.frozen.contains(&host.id))
        else {
            return Served::Later(());
        };
        let admitted = matches!(
            admit(Some(host), place.generation, Needs::Cache, &mut self.shared, env),
            Admission::Cache(_)
        );
        let (Machine::Cache(cache), true) = (&mut host.machine, admitted) else { return Served::Later(()) };
        if let KeyWhat::Put { .. } = request.what {
            let before = cache.value_bytes();
            let Served::Now(_) = cache.key_now(request, tag, env.steady_ms) else { return Served::Later(()) };
            self.shared.cache_memory.note(before, cache.value_bytes());
            host.work += request_work(request.value.len(), 0);
            return Served::Now(KeyReply::Written);
        }
        let served = cache.key_now(request, tag, env.steady_ms);
        if let Served::Now(KeyReply::Value(seen)) = served {
            host.work += request_work(0, seen.value.map_or(0, |value| value.len()));
        }
        served
    }

    /// Completes all waiting polls and heartbeats, because the broker is shutting down.
    pub(crate) fn cancel_all(&mut self, env: &Env) {
        for groups in self.all.values_mut().filter_map(Host::groups) {
            self.shared.groups(groups, env, GroupShard::cancel_all);
        }
        self.with_members(|members, out| members.reply_to_all(env.now, out));
    }

    /// Completes a poll, fetch or heartbeat that was admitted earlier and that nobody waits for.
    fn cancel(&mut self, id: ShardId, requester: Requester, env: &Env) {
        if let Some(shard) = self.all.get_mut(&id).and_then(Host::stream) {
            self.shared.stream(shard, env, |shard, cx| shard.cancel_fetch(requester, cx));
        }
        if id.shard == MEMBERS_SHARD {
            self.with_members(|members, out| members.cancel(requester, id.stream, env.now, out));
        }
        if let Some(groups) = self.all.get_mut(&id).and_then(Host::groups) {
            self.shared.groups(groups, env, |groups, cx| groups.cancel(requester, cx));
        }
    }
}

/// The reply to a message that was not admitted, if its sender expects one.
fn denial(denied: Admission<'_>, input: ShardInput) -> Option<ShardOutput> {
    Some(match (input, denied) {
        (ShardInput::Publish { job, .. }, _) => ShardOutput::Bounced { job, why: Bounce::Moved },
        (ShardInput::Subscribe { token, .. }, _) => ShardOutput::SubscribeMoved { token },
        (ShardInput::Request { token, .. }, Admission::Broken(why)) => {
            ShardOutput::Replied { token, reply: Reply::Refused(RequestRefused::Broken(why)) }
        }
        (ShardInput::Request { token, request }, _) => ShardOutput::RequestReturned { token, request },
        (ShardInput::Watch { token, request: WatchRequest::Begin { .. } }, Admission::Broken(why)) => {
            ShardOutput::Watch { token, reply: WatchReply::Refused(WatchNo::Broken(why)) }
        }
        (ShardInput::Watch { token, request: begin @ WatchRequest::Begin { .. } }, _) => {
            ShardOutput::Watch { token, reply: WatchReply::Back(begin) }
        }
        _ => return None,
    })
}
