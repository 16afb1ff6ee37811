//! The two ends of every request: the client it came from, and the shard it goes to on this core or another.
//! Scope: one per core. Invariants: a core touches only its own shards; anything for another core becomes [`Mail`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::BytesMut;
use felix_runtime::quic::{ConnKey, StreamId};
use felix_wire::id::CoreId;

use super::clients::Clients;
use super::forward::{Inbound, Outbound, Ticket};
use super::listing::ListMail;
use super::outbox::Outbox;
use crate::access::Principal;
use crate::admin_messages::{MoveId, Owner};
use crate::env::Env;
use crate::host::{Hosts, Parcel};
use crate::id::{Resource, ShardId};
use crate::kafka::{CallToken, GroupMail, Interest, Listener};
use crate::peer::Peers;
use crate::route::{ELSEWHERE, Place, can_forward};
use crate::session::refusal::Refusal;
use crate::session::{Cx, Session};
use crate::shard::mail::{FromShard, ShardInput, ToShard};

/// One datagram as received.
#[derive(Debug)]
pub struct Datagram {
    pub remote: SocketAddr,
    pub local_ip: Option<IpAddr>,
    pub ecn: Option<u8>,
    pub data: BytesMut,
}

/// From one core to another.
#[derive(Debug)]
pub enum Mail {
    ToShard(ToShard),
    FromShard(FromShard),
    /// A datagram of a client connection, or of a link, that the receiver owns.
    Stray(Datagram),
    PeerStray(Datagram),
    List(ListMail),
    /// Another broker's peer port is closed.
    Unreachable(SocketAddr),
    Move(MoveId, MoveMail),
    Kafka(Box<GroupMail>),
    /// The messages of one turn, in order. They share a mailbox slot.
    Batch(Vec<Mail>),
}

impl Mail {
    /// The number of messages that it holds.
    pub fn count(&self) -> usize {
        if let Mail::Batch(batch) = self { batch.len() } else { 1 }
    }
}

/// The steps of a shard's move between cores.
#[derive(Debug)]
pub enum MoveMail {
    Held,
    Left { stays: bool },
    Parcel { parcel: Option<Box<Parcel>>, routes_version: u64 },
    Arrived { routes_version: u64 },
}

/// The messages for a shard that is moving. The limits on requests and readers bound them; publishes wait in their publish queues.
pub(crate) struct Hold {
    pub serial: u64,
    pub queue: Vec<(CoreId, ToShard)>,
    /// Set once the shard has arrived.
    pub ends_at_version: Option<u64>,
}

/// Who waits for the outcome of a publish or request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    Client {
        conn: ConnKey,
        stream: StreamId,
    },
    /// Another broker, which has forwarded it.
    Peer(Ticket),
    Kafka(CallToken),
}

/// What publishes, pending requests and readers act on.
pub(crate) struct Context {
    pub env: Env,
    pub clients: Clients,
    pub hosts: Hosts,
    /// `None` on a broker without a peer listener.
    pub peers: Option<Box<Peers>>,
    /// `None` on a broker without a Kafka listener.
    pub kafka: Option<Box<Listener>>,
    pub inbound: Inbound,
    pub outbound: Outbound,
    pub outbox: Outbox,
    pub holds: BTreeMap<ShardId, Hold>,
    /// A shard has changed cores, so a [`Place`] may be outdated.
    pub has_moved: bool,
}

impl Context {
    /// Sends to a shard. Its reply is always delivered later, even if the shard is local.
    pub(crate) fn send(&mut self, place: &Place, what: ShardInput) {
        let to = ToShard { shard: place.shard, generation: place.generation, what };
        let mut core = place.core;
        if self.has_moved {
            if let Some(hold) = self.holds.get_mut(&place.shard) {
                return hold.queue.push((core, to));
            }
            core = self.env.routes.core_of(place.shard, self.env.cores).unwrap_or(core);
        }
        if core == self.env.core {
            self.hosts.handle(core, to, &self.env);
        } else {
            self.post(core, Mail::ToShard(to));
        }
    }

    /// Queues mail for another core.
    pub(crate) fn post(&mut self, to: CoreId, mail: Mail) {
        self.outbox.push(to, mail);
    }

    /// Calls a session, if its connection is still open.
    pub(crate) fn session<R>(
        &mut self,
        conn: ConnKey,
        call: impl FnOnce(&mut Session, &mut Cx<'_>) -> R,
    ) -> Option<R> {
        self.clients.call(conn, &mut self.hosts, &self.env, call)
    }

    /// Calls the Kafka listener, if there is one.
    pub(crate) fn kafka(&mut self, call: impl FnOnce(&mut Listener)) {
        if let Some(kafka) = &mut self.kafka {
            call(kafka);
        }
    }

    /// Whether a publish that waits in its publish queue should still be stored.
    #[inline]
    pub(crate) fn interest(&self, origin: Origin) -> Interest {
        match (origin, &self.kafka) {
            (Origin::Kafka(call), Some(listener)) => listener.interest(call),
            _ => Interest::Optional,
        }
    }

    /// Whether the connection or link is still open.
    pub(crate) fn is_open(&mut self, origin: Origin) -> bool {
        match origin {
            Origin::Client { conn, .. } => self.clients.get(conn).is_some(),
            Origin::Peer(ticket) => self.inbound.has_link(ticket.conn),
            Origin::Kafka(_) => true,
        }
    }

    /// The credential to forward a request with. There is none without peers.
    #[inline]
    pub(crate) fn credential(&mut self, origin: Origin) -> Option<Arc<Principal>> {
        let (Some(_), Origin::Client { conn, stream }) = (&self.peers, origin) else { return None };
        self.clients.get(conn)?.principal_of(stream).cloned()
    }

    /// The place of a shard whose owner takes forwards from this broker.
    pub(crate) fn forward_place(&self, shard: ShardId) -> Option<Place> {
        let Owner::Node { node, generation, .. } = self.env.routes.owner(shard)? else { return None };
        let cluster = &self.env.routes.cluster;
        (can_forward(cluster, node) && !cluster.is_barred(shard.stream, node)).then_some(Place::new(
            shard,
            ELSEWHERE,
            *generation,
        ))
    }

    /// Where to retry a request that a host gave back.
    ///
    /// # Errors
    /// It has `expired`, or this broker no longer serves the shard.
    pub(crate) fn retry_place(
        &self,
        shard: ShardId,
        resource: Resource,
        expired: bool,
    ) -> Result<Place, Refusal> {
        Err(match self.env.routes.owner(shard) {
            Some(&Owner::Here { core, generation }) if !expired => {
                return Ok(Place::new(shard, core, generation));
            }
            Some(Owner::Here { .. }) => Refusal::not_ready(&self.env.routes, shard),
            Some(Owner::Node { node, addr, generation }) => {
                Refusal::redirect(node, addr.as_deref(), *generation)
            }
            Some(Owner::Nobody { reason }) => Refusal::unavailable(reason),
            Some(Owner::NoLog { why }) => Refusal::no_log(why),
            None if resource == Resource::Stream => Refusal::unknown_stream(),
            None => Refusal::unknown_cache(),
        })
    }
}
