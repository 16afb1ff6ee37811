//! The owner's end of the forwarding links. Scope: one per core.
//! Invariants: the owner checks the client's token and permission itself; a forward that waits for keys or routes holds
//! back the later ones to its shard, and is dropped with its link; a request travels on only to the owner at a
//! later generation, so it cannot circle.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use felix_control::Action;
use felix_runtime::clock::Tick;
use felix_runtime::mailbox::Credit;
use felix_runtime::planted::{self, Defect};
use felix_runtime::quic::ConnKey;
use felix_wire::id::{Generation, NodeId, ShardIndex};
use felix_wire::peer::{Malformed, decode};

use super::frame::{Binding, Forward, FromOwner, Response, ToOwner, Work, key_of};
use super::{BINDING_BYTES_MAX, link_credit};
use crate::access::{Granted, Principal, Verdict};
use crate::admin_messages::StreamName;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::peer::Peers;
use crate::route::{ELSEWHERE, OTHER_REGION, Place, Placing, RouteError, place_or_forward};
use crate::session::refusal::Refusal;
use crate::shard::request::Request;
use crate::turn::clients::Clients;
use crate::turn::context::Context;

/// Checks and tracks the forwards that other brokers send to this core.
#[derive(Default)]
pub(crate) struct Inbound {
    links: BTreeMap<ConnKey, Link>,
    draining: bool,
    scratch: String,
}

/// Identifies a forward that is owed a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub conn: ConnKey,
    id: u32,
    bytes: u32,
}

/// The sender of a forward, and the client that it acts for.
pub(crate) struct Forwarder {
    pub ticket: Ticket,
    /// The shard's generation as the sender knows it.
    pub generation: Generation,
    /// For forwarding a request again, if the shard has moved.
    pub principal: Option<Arc<Principal>>,
}

/// A forward that has been checked.
pub(crate) struct Admitted {
    pub from: Forwarder,
    pub place: Result<Granted<Place>, Refusal>,
    pub work: Work,
}

struct Link {
    node: NodeId,
    credit: Credit,
    bindings: Vec<Arc<Bound>>,
    binding_bytes: usize,
    waiting: BTreeMap<(StreamName, ShardIndex), VecDeque<Arrival>>,
}

struct Bound {
    from: NodeId,
    binding: Binding,
    /// Set once the token has been verified.
    principal: OnceLock<Arc<Principal>>,
    /// The version of the last keys under which the token was not revoked.
    checked: AtomicU64,
}

struct Arrival {
    forward: Forward,
    bound: Arc<Bound>,
    since: Tick,
    requested_keys: bool,
}

enum Denied {
    Finally(Refusal),
    /// Newer keys or routes may admit it.
    ForNow(Refusal),
}

impl Context {
    /// Answers a forward, if its link is still up.
    pub(crate) fn respond(&mut self, ticket: Ticket, response: Response) {
        if let (Some(link), Some(peers)) = (self.inbound.links.get_mut(&ticket.conn), &mut self.peers) {
            link.credit.give(ticket.bytes.into());
            peers.write(ticket.conn, &FromOwner::Response { id: ticket.id as usize, response });
        }
    }
}

impl Inbound {
    pub(crate) fn has_link(&self, conn: ConnKey) -> bool {
        self.links.contains_key(&conn)
    }

    /// Whether every forward has been answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.links.values().all(|link| link.credit.outstanding() == 0)
    }

    pub(crate) fn link_up(&mut self, conn: ConnKey, node: NodeId, peers: &mut Peers) {
        let link = Link {
            node,
            credit: link_credit(),
            bindings: Vec::new(),
            binding_bytes: 0,
            waiting: BTreeMap::new(),
        };
        self.links.insert(conn, link);
        if self.draining {
            peers.write(conn, &FromOwner::Draining);
        }
    }

    pub(crate) fn link_down(&mut self, conn: ConnKey) {
        self.links.remove(&conn);
    }

    /// Signals the other brokers to keep their forwards for the next owner.
    pub(crate) fn drain(&mut self, peers: &mut Peers) {
        self.draining = true;
        self.links.keys().for_each(|conn| peers.write(*conn, &FromOwner::Draining));
    }

    /// Takes a frame, and returns its forward unless that has to wait.
    ///
    /// # Errors
    /// The frame does not decode, or exceeds a limit of the link.
    pub(crate) fn receive(
        &mut self,
        conn: ConnKey,
        frame: Bytes,
        clients: &mut Clients,
        env: &Env,
    ) -> Result<Option<Admitted>, Malformed> {
        let Some(link) = self.links.get_mut(&conn) else { return Ok(None) };
        let forward = match decode(frame)? {
            ToOwner::Bind { number, binding } => return link.bind(number, binding).map(|()| None),
            ToOwner::Forward(forward) => forward,
        };
        let bound = link.bindings.get(forward.binding).ok_or(Malformed::Value("binding number"))?;
        if !link.credit.take(forward.work.bytes()) {
            return Err(Malformed::Value("forward, which exceeds the link's credit"));
        }
        env.counters.add(Counter::ForwardsReceived, 1);
        let shard = forward.shard;
        let key = || (bound.binding.name.clone(), shard);
        let mut arrival =
            Arrival { forward, bound: Arc::clone(bound), since: env.now, requested_keys: false };
        if (link.waiting.is_empty() || !link.waiting.contains_key(&key()))
            && let Some(place) = arrival.decide(clients, env, &mut self.scratch)
        {
            return Ok(Some(arrival.admit(conn, place)));
        }
        link.waiting.entry(key()).or_default().push_back(arrival);
        Ok(None)
    }

    /// The waiting forwards that can now be served or refused.
    pub(crate) fn retry(&mut self, clients: &mut Clients, env: &Env) -> Vec<Admitted> {
        let mut admitted = Vec::new();
        for (conn, link) in &mut self.links {
            link.waiting.retain(|_, queue| {
                while let Some(place) =
                    queue.front_mut().and_then(|first| first.decide(clients, env, &mut self.scratch))
                {
                    admitted.extend(queue.pop_front().map(|arrival| arrival.admit(*conn, place)));
                }
                !queue.is_empty()
            });
        }
        if planted::is(Defect::ForwardReordered) {
            admitted.reverse();
        }
        admitted
    }
}

impl Link {
    fn bind(&mut self, number: usize, binding: Binding) -> Result<(), Malformed> {
        if number == 0 {
            (self.bindings, self.binding_bytes) = Default::default();
        }
        self.binding_bytes += binding.bytes();
        if number != self.bindings.len() || self.binding_bytes > BINDING_BYTES_MAX {
            return Err(Malformed::Value("binding"));
        }
        let (from, principal, checked) = (self.node.clone(), OnceLock::new(), AtomicU64::new(0));
        self.bindings.push(Arc::new(Bound { from, binding, principal, checked }));
        Ok(())
    }
}

impl Arrival {
    /// `None` while it waits.
    fn decide(
        &mut self,
        clients: &mut Clients,
        env: &Env,
        scratch: &mut String,
    ) -> Option<Result<Granted<Place>, Refusal>> {
        match self.authorize(clients, env).and_then(|granted| granted.try_map(|()| self.place(env, scratch)))
        {
            Ok(place) => Some(Ok(place)),
            Err(Denied::ForNow(_)) if env.now < self.since + env.limits.publish_queue_wait => None,
            Err(Denied::ForNow(refusal) | Denied::Finally(refusal)) => Some(Err(refusal)),
        }
    }

    fn authorize(&mut self, clients: &mut Clients, env: &Env) -> Result<Granted<()>, Denied> {
        if matches!(self.forward.work, Work::Inquiry(_)) {
            return Ok(Granted::to_broker());
        }
        let Bound { binding: Binding { token, name, .. }, principal, checked, .. } = &*self.bound;
        let unauthenticated = || Denied::Finally(Refusal::unauthenticated());
        let principal = match principal.get() {
            Some(principal) => principal,
            None if !env.routes.has_tenant(&name.tenant) => return Err(stale()),
            None => match clients.verify(&name.tenant, token, env) {
                Verdict::Accepted(verified) => principal.get_or_init(|| verified),
                Verdict::Refused { .. } => return Err(unauthenticated()),
                Verdict::NeedKeys { kid } => {
                    if !std::mem::replace(&mut self.requested_keys, true) {
                        clients.request_keys(name.tenant.clone(), kid);
                    }
                    return Err(Denied::ForNow(Refusal::no_keys()));
                }
            },
        };
        if principal.expires_s.saturating_add(env.limits.token_leeway.as_secs()) <= env.unix_ms / 1_000 {
            return Err(unauthenticated());
        }
        // The sender may be cut off from the control plane, and not know of a revocation.
        let keys = clients.keys();
        if checked.load(Relaxed) != keys.version {
            if principal.is_revoked(keys) {
                return Err(unauthenticated());
            }
            checked.store(keys.version, Relaxed);
        }
        let name = (&*name.tenant, &*name.namespace, &*name.stream);
        let granted = match &self.forward.work {
            Work::Publish { .. } | Work::PublishOnce { .. } => {
                principal.stream(Action::StreamPublish, name, ())
            }
            Work::Inquiry(_) => unreachable!("it has no token"),
            Work::Request(Request::Keys(list)) => {
                principal.cache_prefix(Action::CacheRead, name, &list.prefix, ())
            }
            Work::Request(request) => {
                let reads = matches!(request, Request::CacheGet { .. } | Request::CounterGet { .. });
                let action = if reads { Action::CacheRead } else { Action::CacheWrite };
                principal.cache_key(action, name, key_of(request).unwrap_or_default(), ())
            }
        };
        granted.map_err(|missing| Denied::Finally(Refusal::forbidden(missing)))
    }

    fn place(&self, env: &Env, scratch: &mut String) -> Result<Place, Denied> {
        let Binding { name, incarnation, shards, .. } = &self.bound.binding;
        let name = (&*name.tenant, &*name.namespace, &*name.stream);
        let route = match self.forward.work {
            Work::Publish { .. } | Work::PublishOnce { .. } | Work::Inquiry(_) => {
                env.routes.stream(name, scratch)
            }
            Work::Request(_) => env.routes.cache(name, scratch),
        };
        let route = route.filter(|route| route.incarnation == *incarnation && route.shards() >= *shards);
        let (route, cluster) = (route.ok_or_else(stale)?, &env.routes.cluster);
        if cluster.is_barred(route.uid, &self.bound.from) {
            return Err(Denied::Finally(Refusal::unavailable(OTHER_REGION)));
        }
        match place_or_forward(route, Placing::Shard(self.forward.shard), cluster) {
            Ok(Place { generation, .. }) | Err(RouteError::OtherNode { generation, .. })
                if generation < self.forward.generation =>
            {
                Err(stale())
            }
            Ok(Place { core: ELSEWHERE, generation, .. }) if generation == self.forward.generation => {
                Err(Denied::Finally(Refusal::other_node()))
            }
            Ok(place) => Ok(Place { routed_by: *shards, ..place }),
            Err(RouteError::Unavailable { reason }) => Err(Denied::ForNow(Refusal::unavailable(reason))),
            Err(error) => Err(Denied::Finally(Refusal::from_route(&error))),
        }
    }

    fn admit(self, conn: ConnKey, place: Result<Granted<Place>, Refusal>) -> Admitted {
        let Forward { id, generation, mut work, .. } = self.forward;
        // A cache would keep the whole receive buffer alive with these slices.
        if let Work::Request(request) = &mut work
            && let Request::CachePut { key, value, .. } = match request {
                Request::Once(once) => &mut once.write,
                plain => plain,
            }
        {
            (*key, *value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        }
        let ticket = Ticket { conn, id: id as u32, bytes: work.bytes() as u32 };
        Admitted {
            from: Forwarder { ticket, generation, principal: self.bound.principal.get().cloned() },
            place,
            work,
        }
    }
}

fn stale() -> Denied {
    Denied::ForNow(Refusal::unavailable("stale"))
}
