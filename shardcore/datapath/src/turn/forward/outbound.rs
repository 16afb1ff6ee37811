//! The sending end of the forwarding links. Scope: one per core.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use felix_runtime::mailbox::Credit;
use felix_runtime::quic::ConnKey;
use felix_wire::id::NodeId;
use felix_wire::peer::{Malformed, decode};
use slab::Slab;

use super::frame::{Binding, Forward, FromOwner, Response, ToOwner, Work};
use super::{BINDING_BYTES_MAX, FORWARD_BYTES_MAX, FORWARDS_MAX, link_credit};
use crate::access::Principal;
use crate::admin_messages::{Owner, StreamRoute};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{JobToken, RequestToken, ShardId, StreamUid};
use crate::peer::Peers;
use crate::projection::hash::Map;
use crate::session::refusal::Refusal;
use crate::turn::context::Context;

/// One shard may take this fraction of a link's credit, so that a full shard does not stop the others.
const SHARD_SHARE: u32 = 4;

/// Tracks this core's forwards to other brokers, with each link's credit and bindings.
#[derive(Default)]
pub(crate) struct Outbound {
    links: BTreeMap<NodeId, Link>,
    /// Something waits for a link or for credit.
    pub waiting: bool,
}

/// The publish or request that a forward carries.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Token {
    Publish(JobToken),
    Request(RequestToken),
}

/// A forward that is no longer in flight.
pub(crate) struct Finished {
    pub token: Token,
    pub shard: ShardId,
    pub response: Response,
}

struct Link {
    conn: ConnKey,
    draining: bool,
    sent: Slab<Sent>,
    credit: Credit,
    shard_credit: Map<ShardId, Credit>,
    numbers: Map<BindingKey, usize>,
    /// By binding number. Holding them keeps their addresses unique.
    principals: Vec<Option<Arc<Principal>>>,
    binding_bytes: usize,
}

struct Sent {
    token: Token,
    shard: ShardId,
    bytes: u64,
}

impl Context {
    /// Sends `work` to the shard's owner. Returns false, having sent nothing, if it has to wait for a link or for credit.
    /// Without a `principal`, the work is this broker's own.
    pub(crate) fn forward(
        &mut self,
        shard: ShardId,
        token: Token,
        principal: Option<&Arc<Principal>>,
        work: Work,
        routed_by: u32,
    ) -> bool {
        let Context { env, outbound, peers: Some(peers), .. } = self else { return false };
        let (Some(route), Some(Owner::Node { node, generation, .. })) =
            (env.routes.route(shard.stream), env.routes.owner(shard))
        else {
            return false;
        };
        let Some(link) = outbound.links.get_mut(node) else {
            peers.open_forwarding(node, env);
            outbound.waiting = true;
            return false;
        };
        let Some(id) = link.reserve(Sent { token, shard, bytes: work.bytes() }) else {
            outbound.waiting = true;
            return false;
        };
        let binding = link.bind(principal, route, routed_by.min(route.shards()), peers);
        let forward = Forward { id, binding, shard: shard.shard, generation: *generation, work };
        peers.write(link.conn, &ToOwner::Forward(forward));
        env.counters.add(Counter::Forwards, 1);
        true
    }
}

impl Outbound {
    /// Whether another broker owns the shard and no link to it takes forwards.
    pub(crate) fn is_cut_off(&self, shard: ShardId, env: &Env) -> bool {
        let Some(Owner::Node { node, .. }) = env.routes.owner(shard) else { return false };
        self.links.get(node).is_none_or(|link| link.draining)
    }

    pub(crate) fn link_up(&mut self, conn: ConnKey, node: NodeId) {
        let link = Link {
            conn,
            draining: false,
            sent: Slab::new(),
            credit: link_credit(),
            shard_credit: Map::default(),
            numbers: Map::default(),
            principals: Vec::new(),
            binding_bytes: 0,
        };
        self.links.insert(node, link);
    }

    /// Fails the forwards that were in flight.
    pub(crate) fn link_down(&mut self, conn: ConnKey) -> Vec<Finished> {
        let lost = self.links.extract_if(.., |_, link| link.conn == conn).flat_map(|(_, link)| link.sent);
        let response = || Response::Refused(Box::new(Refusal::link_failed()));
        lost.map(|(_, Sent { token, shard, .. })| Finished { token, shard, response: response() }).collect()
    }

    /// Takes a frame from an owner.
    ///
    /// # Errors
    /// It does not decode, or answers nothing in flight.
    pub(crate) fn receive(&mut self, conn: ConnKey, frame: Bytes) -> Result<Option<Finished>, Malformed> {
        let Some(link) = self.links.values_mut().find(|link| link.conn == conn) else { return Ok(None) };
        let FromOwner::Response { id, response } = decode(frame)? else {
            link.draining = true;
            return Ok(None);
        };
        let Sent { token, shard, bytes } = link.sent.try_remove(id).ok_or(Malformed::Value("forward id"))?;
        link.credit.give(bytes);
        if let Some(credit) = link.shard_credit.get_mut(&shard) {
            credit.give(bytes);
            if credit.outstanding() == 0 {
                link.shard_credit.remove(&shard);
            }
        }
        Ok(Some(Finished { token, shard, response }))
    }
}

/// Identifies a binding. The principal is known by its address.
#[derive(PartialEq, Eq, Hash)]
struct BindingKey {
    principal: usize,
    stream: StreamUid,
    shards: u32,
}

impl Link {
    /// Takes credit, and returns the id of the forward.
    fn reserve(&mut self, sent: Sent) -> Option<usize> {
        if self.draining || !self.credit.take(sent.bytes) {
            return None;
        }
        let share = || Credit::new(FORWARDS_MAX / SHARD_SHARE, FORWARD_BYTES_MAX / u64::from(SHARD_SHARE));
        if !self.shard_credit.entry(sent.shard).or_insert_with(share).take(sent.bytes) {
            self.credit.give(sent.bytes);
            return None;
        }
        Some(self.sent.insert(sent))
    }

    /// The number of a binding, which is sent first if it is new.
    fn bind(
        &mut self,
        principal: Option<&Arc<Principal>>,
        route: &StreamRoute,
        shards: u32,
        peers: &mut Peers,
    ) -> usize {
        let key = BindingKey {
            principal: principal.map_or(0, |client| Arc::as_ptr(client).addr()),
            stream: route.uid,
            shards,
        };
        if let Some(number) = self.numbers.get(&key) {
            return *number;
        }
        let (token, name) =
            (principal.map(|client| client.token.clone()).unwrap_or_default(), route.name.clone());
        let binding = Binding { token, name, incarnation: route.incarnation, shards };
        if self.binding_bytes + binding.bytes() > BINDING_BYTES_MAX {
            (self.numbers, self.principals, self.binding_bytes) = Default::default();
        }
        let number = self.principals.len();
        self.binding_bytes += binding.bytes();
        self.numbers.insert(key, number);
        self.principals.push(principal.cloned());
        peers.write(self.conn, &ToOwner::Bind { number, binding });
        number
    }
}
