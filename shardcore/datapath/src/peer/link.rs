//! One link, across its connections: when to dial, and whether the peer is alive. Scope: one per link.
//! Invariants: silence is counted in our own pings rather than in time, so a pause of this core suspects nobody.
//!
//! | State of the peer | Evidence | Detected in |
//! |---|---|---|
//! | Dead | An ICMP "port unreachable" error and then another, or two ping intervals of silence; a goodbye; a reply from a newer process | About 200 ms |
//! | Silent | No reply to pings: a partition in either direction, a long pause, or a kill where ICMP is filtered | 2 s |
//!
//! Linux sends a host six ICMP errors and then one a second, so a core that gets one shares it with the others.

use std::net::SocketAddr;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::quic::{ConnKey, Port};

use crate::cluster::{Broker, PeerCore, PeerHealth};

pub(super) const PING_INTERVAL: Duration = Duration::from_millis(100);
/// Intervals without a reply after which a peer is silent and its connection is closed.
pub(super) const SILENT_PINGS: u32 = 20;
/// ICMP errors count as two only this far apart, since one burst of datagrams causes many.
const UNREACHABLE_GAP: Duration = Duration::from_millis(20);
/// A host limits its ICMP errors to about one a second, so this many unanswered pings also confirm one.
const UNREACHABLE_PINGS: u32 = 2;
/// The time between dials doubles from the first to the second.
const REDIAL_MIN: Duration = Duration::from_millis(25);
const REDIAL_MAX: Duration = Duration::from_millis(400);

/// What a link carries, from this core's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    Replication,
    /// Our clients' requests for the peer's shards.
    ForwardOut,
    /// The peer's clients' requests for our shards.
    ForwardIn,
}

impl Purpose {
    /// The same link at the other end.
    pub(super) fn opposite(self) -> Purpose {
        match self {
            Purpose::Replication => Purpose::Replication,
            Purpose::ForwardOut => Purpose::ForwardIn,
            Purpose::ForwardIn => Purpose::ForwardOut,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkId {
    pub peer: PeerCore,
    pub purpose: Purpose,
}

/// The dialling and liveness state of one link. A restarted peer gets a new link.
#[derive(Debug)]
pub(super) struct Link {
    pub process: u64,
    pub addr: Option<SocketAddr>,
    /// This end redials it. Otherwise it lasts as long as the connection that the peer dialled.
    pub needed: bool,
    pub conn: Option<ConnKey>,
    /// `None` until the first reply or verdict.
    pub health: Option<PeerHealth>,
    /// Why it last failed, so that a repeated reason is logged once.
    pub failure: String,
    next_dial: Tick,
    backoff: Duration,
    missed: u32,
    unreachable: Option<Unreachable>,
    /// The port of the last dial, and whether anything but silence has followed.
    pub port: Port,
    has_replied: bool,
    /// A dial from the shared port has completed a handshake, and only dials from the core's own have failed since.
    shared_port_works: bool,
}

/// An ICMP error that no reply has followed.
#[derive(Debug)]
struct Unreachable {
    at: Tick,
    /// Ping intervals that have ended since.
    missed: u32,
}

impl Link {
    pub(crate) fn new(broker: &Broker) -> Link {
        Link {
            process: broker.process,
            addr: address(broker),
            needed: false,
            conn: None,
            health: None,
            failure: String::new(),
            next_dial: Tick::ZERO,
            backoff: REDIAL_MIN,
            missed: 0,
            unreachable: None,
            port: Port::Own,
            has_replied: true,
            shared_port_works: false,
        }
    }

    pub(crate) fn leads_to(&self, broker: &Broker) -> bool {
        self.process == broker.process && self.addr == address(broker)
    }

    pub(crate) fn next_dial(&self) -> Option<Tick> {
        (self.needed && self.conn.is_none() && self.addr.is_some()).then_some(self.next_dial)
    }

    /// Chooses the port. A stateless firewall drops the replies to the core's own, so until one has arrived, a dial that
    /// met silence is followed by one from the shared port.
    pub(crate) fn dialled(&mut self, now: Tick, own_port_works: bool) {
        let was_silent = !std::mem::take(&mut self.has_replied);
        // Silence on both ports is a partition, which reveals nothing about a firewall.
        self.shared_port_works &= !(was_silent && self.port == Port::Shared);
        self.port =
            if was_silent && !own_port_works && self.port == Port::Own { Port::Shared } else { Port::Own };
        self.next_dial = now + self.backoff;
        self.backoff = (self.backoff * 2).min(REDIAL_MAX);
    }

    /// A dial has completed its handshake. Returns whether to try the core's own port once more instead, since the
    /// silence there may have been a partition that has just healed.
    pub(crate) fn should_retry_own_port(&mut self, own_port_works: bool) -> bool {
        let retry = self.port == Port::Shared && (own_port_works || !self.shared_port_works);
        if retry {
            // The retry starts at once, while the path is known to work.
            (self.shared_port_works, self.has_replied, self.next_dial) = (true, true, Tick::ZERO);
        }
        retry
    }

    /// The hellos have been exchanged on `conn`, which the peer dialled unless `is_ours`.
    pub(crate) fn establish(&mut self, conn: ConnKey, is_ours: bool) {
        self.conn = Some(conn);
        self.shared_port_works = is_ours && self.port == Port::Shared;
        self.heard();
        self.failure.clear();
    }

    /// The peer's process replied.
    pub(crate) fn heard(&mut self) {
        (self.missed, self.unreachable, self.backoff, self.has_replied) = (0, None, REDIAL_MIN, true);
        self.health = Some(PeerHealth::Up);
    }

    /// A ping interval has passed. Returns whether that confirms an ICMP error.
    pub(crate) fn tick(&mut self) -> bool {
        self.missed = self.missed.saturating_add(1);
        if self.missed > SILENT_PINGS && self.health != Some(PeerHealth::Dead) {
            self.health = Some(PeerHealth::Silent);
        }
        let Some(Unreachable { missed, .. }) = &mut self.unreachable else { return false };
        *missed = missed.saturating_add(1);
        let is_confirmed = *missed == UNREACHABLE_PINGS;
        self.confirm_death(is_confirmed)
    }

    /// The peer's host answered with an ICMP error. Returns whether that confirms an earlier one.
    pub(crate) fn unreachable(&mut self, now: Tick) -> bool {
        self.has_replied = true;
        let first = self.unreachable.get_or_insert(Unreachable { at: now, missed: 0 }).at;
        self.confirm_death(now >= first + UNREACHABLE_GAP)
    }

    fn confirm_death(&mut self, is_confirmed: bool) -> bool {
        if is_confirmed {
            self.health = Some(PeerHealth::Dead);
        }
        is_confirmed
    }
}

/// The socket reports IPv4-mapped addresses as IPv4.
fn address(broker: &Broker) -> Option<SocketAddr> {
    let mut addr = broker.peer_addr?;
    addr.set_ip(addr.ip().to_canonical());
    Some(addr)
}
