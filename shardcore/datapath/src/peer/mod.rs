//! A core's links to cores of other brokers. Sans-io. Scope: one per core.
//! Owns: the peer QUIC endpoint, the links, and this core's view of which brokers are alive.
//! Invariants: a link delivers forwards, and each shard's messages, in order and without gaps until it reports a reset;
//! nothing is resent after one. Messages of different shards may overtake each other.
//! Not here: what the messages mean (`host`, `turn::forward`).

mod burst;
mod codec;
mod connection;
mod frame;
mod lifecycle;
mod link;
mod shards;
#[cfg(any(test, feature = "sim"))]
mod test_ca;
#[cfg(test)]
pub(crate) mod tests;
mod tls;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_runtime::clock::Tick;
use felix_runtime::quic::{CloseReason, ConnKey, Port, Quic, QuicError, QuicEvent, QuicSettings};
use felix_wire::id::{CoreId, NodeId};
use felix_wire::peer::{Field, Malformed};

use self::burst::BURST_BYTES;
use self::connection::{CONGESTED_BYTES, Connection, Stage};
use self::frame::Replicate;
use self::lifecycle::{Cause, Failure};
pub(crate) use self::link::Purpose;
use self::link::{Link, LinkId, PING_INTERVAL};
#[cfg(any(test, feature = "sim"))]
pub use self::test_ca::TestCa;
pub use self::tls::PeerIdentity;
pub use crate::admin_messages::PeerTls;
use crate::cluster::{Envelope, LinkEvent, PeerCore, PeerHealth, PeerReport};
use crate::count::counters::Counter;
use crate::env::Env;

/// Unacknowledged bytes of a link's frames, until a long path makes the window grow.
const SEND_WINDOW: u64 = 4 << 20;
/// What all links of a core may add to that.
const SEND_WINDOW_BUDGET: u64 = 32 << 20;
/// The most that a peer's window can usefully grow to. Older brokers have a fixed one of 16 MiB, in which this must leave
/// room for their pings.
const STREAM_WINDOW: u64 = 12 << 20;

/// Received bytes are taken out of QUIC in steps of this size, while they are in the CPU cache. A longer backlog would also
/// be split and copied again; see [`felix_wire::quic::Backlog`].
const UNREAD_BYTES_MAX: usize = 128 << 10;

/// The settings of a core's peer endpoint, given those of its client endpoint.
pub fn quic_settings(clients: QuicSettings) -> QuicSettings {
    QuicSettings {
        stream_window: STREAM_WINDOW,
        conn_window_before_auth: 4 * STREAM_WINDOW,
        send_window: SEND_WINDOW,
        send_window_budget: SEND_WINDOW_BUDGET,
        // A follower can do nothing with part of a batch, so it gets whole ones before the next follower does.
        burst_bytes: BURST_BYTES,
        // Links aim at their cores, and their messages carry the ACKs.
        homes: None,
        ack_frequency: false,
        max_bidi_streams: 2,
        max_uni_streams: 0,
        initial_rtt: Duration::from_millis(30),
        // Only for unfinished handshakes; pings detect a failed link sooner.
        idle_timeout: Duration::from_secs(10),
        keep_alive: None,
        max_connections: 4_096,
        max_connections_per_ip: Some(1_024),
        full_reason: "too many peer connections",
        per_ip_reason: "too many peer connections from this address",
        retry_above_handshakes: 64,
        // With the same key, the client port would reveal the reset token of any peer connection.
        reset_key: clients.reset_key.map(|byte| !byte),
        ..clients
    }
}

/// What a core needs to talk to other brokers.
pub struct PeerParts {
    /// Created with [`quic_settings`] and `tls.server`.
    pub quic: Quic,
    pub tls: PeerTls,
}

/// What happens on the forwarding links, in order.
#[derive(Debug)]
pub(crate) enum ForwardEvent {
    Up { conn: ConnKey, node: NodeId, purpose: Purpose },
    Frame { conn: ConnKey, frame: Bytes },
    Down { conn: ConnKey },
}

/// A core's peer endpoint and all of its links.
pub struct Peers {
    quic: Quic,
    tls: Arc<rustls::ClientConfig>,
    links: BTreeMap<LinkId, Link>,
    conns: BTreeMap<ConnKey, Connection>,
    events: VecDeque<LinkEvent>,
    /// The resets in `events`. Until the hosts have seen one, their messages are meant for the old connection.
    unseen_resets: VecDeque<PeerCore>,
    forward_events: VecDeque<ForwardEvent>,
    /// The last report about each broker.
    reported: BTreeMap<NodeId, PeerReport>,
    reports: VecDeque<PeerReport>,
    report_due: bool,
    /// Addresses that have answered with ICMP errors since the last turn.
    unreachable: BTreeSet<SocketAddr>,
    /// The peer addresses of brokers that sent such an error for one of their ephemeral ports.
    closed_brokers: Vec<SocketAddr>,
    /// A reply has reached this core's own port.
    own_port_works: bool,
    next_ping: Option<Tick>,
    next_rejection_log: Tick,
    /// A spare buffer for reads.
    chunks: Vec<Bytes>,
    /// Bytes received since the streams were last read.
    unread_bytes: usize,
}

impl Peers {
    /// An endpoint without links.
    pub fn new(parts: PeerParts) -> Peers {
        Peers {
            quic: parts.quic,
            tls: parts.tls.client,
            links: BTreeMap::new(),
            conns: BTreeMap::new(),
            events: VecDeque::new(),
            unseen_resets: VecDeque::new(),
            forward_events: VecDeque::new(),
            reported: BTreeMap::new(),
            reports: VecDeque::new(),
            report_due: false,
            unreachable: BTreeSet::new(),
            closed_brokers: Vec::new(),
            own_port_works: false,
            next_ping: None,
            next_rejection_log: Tick::ZERO,
            chunks: Vec::new(),
            unread_bytes: 0,
        }
    }

    /// The endpoint, for its datagrams.
    pub fn quic(&mut self) -> &mut Quic {
        &mut self.quic
    }

    /// Call it before the endpoint takes a datagram of `bytes`. It may read frames, whose events wait for the next turn.
    pub(crate) fn make_room(&mut self, bytes: usize, env: &Env) {
        if self.unread_bytes >= UNREAD_BYTES_MAX {
            self.handle_quic_events(env);
        }
        self.unread_bytes += bytes;
    }

    /// Uses other certificates for new connections.
    ///
    /// # Errors
    /// QUIC cannot use them. The old ones stay.
    pub(crate) fn set_tls(&mut self, tls: PeerTls) -> Result<(), QuicError> {
        self.quic.set_server_tls(&tls.server).map(|()| self.tls = tls.client)
    }

    /// Keeps a replication link to every core that shares a replica with this one, and drops links to old processes.
    pub(crate) fn apply_routes(&mut self, env: &Env) {
        let cluster = &env.routes.cluster;
        let mut needed = BTreeSet::new();
        for replica in cluster.replicas.values().filter(|replica| replica.core(env.cores) == env.core) {
            let others = replica
                .assignment
                .members
                .iter()
                .map(|member| &member.node)
                .filter(|node| cluster.node.as_ref().is_some_and(|ours| ours != *node));
            needed.extend(others.filter_map(|node| cluster.peer(node, replica)));
        }
        let witnesses = env.routes.witnesses.iter().filter(|_| env.core.0 == 0);
        needed.extend(witnesses.map(|node| PeerCore { node: node.clone(), core: env.core }));
        let is_stale = |(id, link): &(&LinkId, &Link)| {
            !cluster.brokers.get(&id.peer.node).is_some_and(|broker| link.leads_to(broker))
                || link.needed && id.purpose == Purpose::Replication && !needed.contains(&id.peer)
        };
        for id in self.links.iter().filter(is_stale).map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.remove(&id, env);
        }
        for peer in needed {
            self.need(LinkId { peer, purpose: Purpose::Replication }, env);
        }
        self.report_due = true;
    }

    /// Notes an ICMP "port unreachable" from `addr`, which the next turn acts on.
    pub(crate) fn handle_unreachable(&mut self, addr: SocketAddr) {
        self.unreachable.insert(addr);
    }

    /// Brokers that seem to have died, which the other cores have no way to tell from the same ICMP error.
    pub(crate) fn take_closed_brokers(&mut self) -> Vec<SocketAddr> {
        std::mem::take(&mut self.closed_brokers)
    }

    /// Notes that replies reach this core's own port, so every later dial uses it.
    pub(crate) fn confirm_own_port(&mut self) {
        self.own_port_works = true;
    }

    /// Reads what has arrived, then pings and dials. Poll the events next, and `flush` at the end of the turn.
    pub fn run(&mut self, env: &Env) {
        self.quic.handle_timeouts(env.now);
        self.handle_quic_events(env);
        for conn in self.conns.values_mut().filter(|conn| conn.burst.deadline().is_some()) {
            self.events.extend(conn.poll_received(env.now));
        }
        while let Some(addr) = self.unreachable.pop_first() {
            self.close_unreachable(addr, env);
        }
        if self.next_ping.take_if(|at| *at <= env.now).is_some() {
            let dead: Vec<_> =
                self.links.values_mut().filter_map(|link| link.tick().then_some(link.conn)?).collect();
            dead.into_iter().for_each(|key| self.close_dead(key, env));
            self.ping(env);
            self.report_due = true;
        }
        self.dial(env);
        if !self.links.is_empty() || !self.conns.is_empty() {
            self.next_ping.get_or_insert(env.now + PING_INTERVAL);
        }
        if std::mem::take(&mut self.report_due) {
            self.report(env);
        }
    }

    /// The next event for the hosts.
    pub fn poll_event(&mut self) -> Option<LinkEvent> {
        let event = self.events.pop_front()?;
        if matches!(event, LinkEvent::Reset(_)) {
            self.unseen_resets.pop_front();
        }
        Some(event)
    }

    /// Queues a replication message, or drops it if its link is down.
    pub fn send(&mut self, Envelope { peer, shard, message }: Envelope) {
        if !self.unseen_resets.contains(&peer)
            && let Some(&Link { conn: Some(conn), .. }) =
                self.links.get(&LinkId { peer, purpose: Purpose::Replication })
            && let Some(conn) = self.conns.get_mut(&conn).filter(|conn| conn.stage == Stage::Up)
        {
            conn.replicate(Replicate { name: shard.name, incarnation: shard.incarnation, message });
        }
    }

    /// Keeps a forwarding link to the current process of `node`.
    pub(crate) fn open_forwarding(&mut self, node: &NodeId, env: &Env) {
        let Some(broker) = env.routes.cluster.brokers.get(node) else { return };
        let peer = PeerCore { node: node.clone(), core: CoreId(env.core.0 % broker.cores.max(1)) };
        self.need(LinkId { peer, purpose: Purpose::ForwardOut }, env);
    }

    /// The next event of the forwarding links.
    pub(crate) fn poll_forward(&mut self) -> Option<ForwardEvent> {
        self.forward_events.pop_front()
    }

    /// Queues a frame, or drops it if the connection is not up.
    pub fn write(&mut self, conn: ConnKey, frame: &impl Field) {
        if let Some(conn) = self.conns.get_mut(&conn).filter(|conn| conn.stage == Stage::Up) {
            conn.writer.frame(frame);
        }
    }

    /// Whether a connection is open and not congested.
    pub fn has_room(&self, conn: ConnKey) -> bool {
        self.conns.get(&conn).is_some_and(|conn| conn.backlog() <= CONGESTED_BYTES)
    }

    /// Closes a connection because of a frame that it delivered.
    pub fn reject(&mut self, conn: ConnKey, error: Malformed, env: &Env) {
        self.forward_events
            .retain(|event| !matches!(event, ForwardEvent::Frame { conn: of, .. } if *of == conn));
        self.close(conn, &error.into(), env);
    }

    /// Closes every link. The other brokers consider this process dead at once.
    pub fn stop(&mut self, env: &Env) {
        self.quic.refuse_new(true);
        self.links.clear();
        while let Some((&key, _)) = self.conns.first_key_value() {
            self.close(key, &Failure::new(Cause::Gone, "the broker is shutting down"), env);
        }
    }

    /// The next change in a broker's health.
    pub(crate) fn poll_report(&mut self) -> Option<PeerReport> {
        self.reports.pop_front()
    }

    /// Whether events wait to be polled.
    pub fn has_work(&self) -> bool {
        !self.events.is_empty() || !self.forward_events.is_empty()
    }

    /// Whether `run` is due within a ping interval.
    pub(crate) fn is_pinging(&self) -> bool {
        self.next_ping.is_some()
    }

    /// When `run` is due if nothing arrives.
    pub fn next_timeout(&mut self) -> Option<Tick> {
        self.links
            .values()
            .filter_map(Link::next_dial)
            .chain(self.next_ping)
            .chain(self.conns.values().filter_map(|conn| conn.burst.deadline()))
            .chain(self.quic.next_exact_timeout())
            .min()
    }

    fn need(&mut self, id: LinkId, env: &Env) {
        if let Some(broker) = env.routes.cluster.brokers.get(&id.peer.node) {
            self.links.entry(id).or_insert_with(|| Link::new(broker)).needed = true;
        }
    }

    fn handle_quic_events(&mut self, env: &Env) {
        self.unread_bytes = 0;
        while let Some((key, event)) = self.quic.poll_event() {
            match event {
                QuicEvent::Connected => self.connected(key, env),
                QuicEvent::Readable { stream } => {
                    if let Err(failure) = self.read(key, stream, env) {
                        self.close(key, &failure, env);
                    }
                }
                QuicEvent::Closed { reason } => self.closed(key, &reason, env),
                // `flush` tries every backlog in every turn.
                _ => {}
            }
        }
        if let Some(failed) = self.quic.take_failed_handshake()
            && (failed.reason.tls_alert().is_some() || matches!(failed.reason, CloseReason::Transport { .. }))
        {
            self.count_rejection(failed.remote, &failed.reason.to_string(), env);
        }
    }

    fn close_unreachable(&mut self, addr: SocketAddr, env: &Env) {
        let is_dialler =
            |link: &&Link| link.conn.is_some_and(|key| self.quic.remote_address(key) == Some(addr));
        let broker = self.links.values().find(is_dialler).and_then(|link| link.addr).unwrap_or(addr);
        self.closed_brokers.extend((broker != addr).then_some(broker));
        let links = self.links.values_mut().filter(|link| link.addr == Some(broker));
        let verdicts: Vec<_> = links.map(|link| (link.conn, link.unreachable(env.now))).collect();
        for (key, is_dead) in verdicts {
            match key {
                Some(key) if is_dead => self.close_dead(key, env),
                Some(key) => self.probe(key),
                None => {}
            }
        }
        self.report_due = true;
    }

    fn close_dead(&mut self, key: ConnKey, env: &Env) {
        self.close(key, &Failure::new(Cause::Failed, "the port is closed"), env);
    }

    /// Reports the brokers whose health has changed, and sets the gauges. A broker is up if any link to it is.
    fn report(&mut self, env: &Env) {
        let mut current = BTreeMap::new();
        for (id, link) in &self.links {
            // A broker that is cut off from the control plane dials us, so that we report having heard it.
            let counts =
                if link.needed { link.health.is_some() } else { link.health == Some(PeerHealth::Up) };
            if id.purpose == Purpose::Replication && counts {
                let (node, process, health) = (id.peer.node.clone(), link.process, link.health);
                let report = current.entry(node.clone()).or_insert(PeerReport {
                    core: env.core,
                    node,
                    process,
                    health,
                });
                if health == Some(PeerHealth::Up) || report.health == Some(PeerHealth::Silent) {
                    report.health = health;
                }
            }
        }
        let ended = self.reported.values().filter(|old| !current.contains_key(&old.node));
        self.reports.extend(ended.map(|old| PeerReport { health: None, ..old.clone() }));
        self.reports
            .extend(current.values().filter(|new| self.reported.get(&new.node) != Some(new)).cloned());
        self.reported = current;

        let up = self.conns.values().filter(|conn| conn.stage == Stage::Up).count();
        let backlog = self.conns.values().map(|conn| conn.backlog() as u64).sum();
        let is_shared =
            |conn: &&Connection| conn.stage == Stage::Up && conn.dialled_from == Some(Port::Shared);
        env.counters.set(Counter::PeerSharedPortLinks, self.conns.values().filter(is_shared).count() as u64);
        env.counters.set(Counter::PeerLinksUp, up as u64);
        env.counters.set(Counter::PeerLinksDown, self.links.len().saturating_sub(up) as u64);
        env.counters.set(Counter::PeerBacklogBytes, backlog);
    }
}
