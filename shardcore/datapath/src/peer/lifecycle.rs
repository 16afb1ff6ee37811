//! How links are dialled, accepted and closed. Scope: part of [`Peers`].
//! Invariants: a link has at most one connection; it comes up only between the two processes that the control plane has
//! registered, each with a certificate for its node id.

use std::net::SocketAddr;
use std::time::Duration;

use felix_runtime::quic::{CloseReason, ConnKey, VarInt};
use felix_wire::peer::Malformed;

use super::connection::{Connection, Stage};
use super::frame::{Hello, VERSIONS, Versions};
use super::link::{Link, LinkId, Purpose};
use super::{ForwardEvent, Peers, tls};
use crate::cluster::{LinkEvent, PeerCore, PeerHealth};
use crate::count::counters::Counter;
use crate::env::Env;

/// Anyone can cause a rejection, so at most one is logged in this time.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Why a connection ends. The number is its QUIC close code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// It is unneeded, a duplicate, or ahead of the routes.
    Routine = 0,
    Failed = 1,
    /// A wrong certificate, version or frame.
    Rejected = 2,
    /// The process that the other end expects is stopping or has been replaced.
    Gone = 3,
}

#[derive(Debug)]
pub(super) struct Failure {
    cause: Cause,
    why: String,
}

impl Failure {
    pub(crate) fn new(cause: Cause, why: impl ToString) -> Failure {
        Failure { cause, why: why.to_string() }
    }
}

impl From<Malformed> for Failure {
    fn from(error: Malformed) -> Failure {
        Failure::new(Cause::Rejected, error)
    }
}

impl Peers {
    /// Dials the links that are due.
    pub(super) fn dial(&mut self, env: &Env) {
        for (id, link) in &mut self.links {
            let due = link.next_dial().is_some_and(|at| at <= env.now);
            let Some(addr) = link.addr.filter(|_| due) else { continue };
            link.dialled(env.now, self.own_port_works);
            let PeerCore { node, core } = &id.peer;
            match self.quic.connect(env.now, self.tls.clone(), addr, node.as_str(), Some(core.0)) {
                Ok(key) => {
                    link.conn = Some(key);
                    self.quic.set_port(key, link.port);
                    self.conns.insert(key, Connection::dialling(id.clone(), link.port));
                }
                Err(error) => log_failure(id, link, &error.to_string()),
            }
        }
    }

    /// A TLS handshake has completed.
    pub(super) fn connected(&mut self, key: ConnKey, env: &Env) {
        let conn = self.conns.entry(key).or_default();
        if conn.stage == Stage::Dialling {
            let link = conn.link.as_ref().and_then(|id| self.links.get_mut(id));
            if link.is_some_and(|link| link.should_retry_own_port(self.own_port_works)) {
                return self.close(key, &Failure::new(Cause::Routine, "retrying from another port"), env);
            }
            conn.stage = Stage::Greeting;
            // The frame stream and the ping stream.
            self.quic.open_bi(key);
            self.quic.open_bi(key);
            self.send_hello(key, env);
        }
    }

    pub(super) fn take_hello(&mut self, key: ConnKey, hello: Hello, env: &Env) -> Result<(), Failure> {
        let (fresh, version) = self.check_hello(key, &hello, env)?;
        let peer = PeerCore { node: hello.node, core: hello.core };
        let id = LinkId { peer, purpose: hello.purpose.opposite() };
        let dialled = self.conns.get(&key).and_then(|conn| conn.link.clone());
        match &dialled {
            Some(dialled) if *dialled == id => {}
            None if id.purpose != Purpose::ForwardOut => self.make_way(&id, env)?,
            _ => return Err(Failure::new(Cause::Rejected, "the hello is for another link")),
        }
        self.links.entry(id.clone()).or_insert(fresh).establish(key, dialled.is_some());
        tracing::info!(node = %id.peer.node, core = %id.peer.core, purpose = ?id.purpose, version, "peer link is up");
        match id.purpose {
            Purpose::Replication => self.reset(&id.peer),
            purpose => self.forward_events.push_back(ForwardEvent::Up {
                conn: key,
                node: id.peer.node.clone(),
                purpose,
            }),
        }
        if let Some(conn) = self.conns.get_mut(&key) {
            (conn.link, conn.stage) = (Some(id), Stage::Up);
        }
        if dialled.is_none() {
            self.send_hello(key, env);
        }
        self.report_due = true;
        Ok(())
    }

    /// Closes a connection and sends the reason.
    pub(super) fn close(&mut self, key: ConnKey, failure: &Failure, env: &Env) {
        if failure.cause == Cause::Rejected
            && self.conns.contains_key(&key)
            && let Some(remote) = self.quic.remote_address(key)
        {
            self.count_rejection(remote, &failure.why, env);
        }
        self.quic.close(env.now, key, VarInt::from_u32(failure.cause as u32), failure.why.clone().into());
        self.forget(key, failure, env);
    }

    /// The other end or the transport has closed a connection.
    pub(super) fn closed(&mut self, key: ConnKey, reason: &CloseReason, env: &Env) {
        let is =
            |cause| matches!(reason, CloseReason::Peer { code, .. } if code.into_inner() == cause as u64);
        if is(Cause::Gone)
            && let Some(link) = self.links.values_mut().find(|link| link.conn == Some(key))
        {
            link.health = Some(PeerHealth::Dead);
            self.report_due = true;
        }
        let cause = if is(Cause::Routine) { Cause::Routine } else { Cause::Failed };
        self.forget(key, &Failure::new(cause, reason), env);
    }

    /// Closes a link for good.
    pub(super) fn remove(&mut self, id: &LinkId, env: &Env) {
        if let Some(key) = self.links.remove(id).and_then(|link| link.conn) {
            self.close(key, &Failure::new(Cause::Routine, "the link is no longer needed"), env);
        }
    }

    pub(super) fn count_rejection(&mut self, remote: SocketAddr, why: &str, env: &Env) {
        env.counters.add(Counter::PeerRejections, 1);
        if env.now >= self.next_rejection_log {
            self.next_rejection_log = env.now + REJECTION_LOG_INTERVAL;
            tracing::warn!(%remote, why, "rejected a peer connection");
        }
    }

    fn send_hello(&mut self, key: ConnKey, env: &Env) {
        if let Some(Connection { link: Some(id), writer, .. }) = self.conns.get_mut(&key)
            && let Some(link) = self.links.get(id)
            && let Some(node) = env.routes.cluster.node.clone()
        {
            let (purpose, to_process) = (id.purpose, link.process);
            writer.frame(&Hello {
                versions: VERSIONS,
                purpose,
                node,
                core: env.core,
                process: env.boot,
                to_process,
            });
        }
    }

    /// Returns a new link to the sender, and the version to use.
    fn check_hello(&self, key: ConnKey, hello: &Hello, env: &Env) -> Result<(Link, u16), Failure> {
        let Hello { node, versions: Versions { oldest, newest }, .. } = hello;
        let cluster = &env.routes.cluster;
        let reject = |why: String| Failure::new(Cause::Rejected, why);
        tls::check_name(&self.quic.peer_certificates(key).unwrap_or_default(), node)
            .map_err(|error| reject(error.to_string()))?;
        let Some(version) = VERSIONS.common(hello.versions) else {
            return Err(reject(format!(
                "{node} speaks peer protocol {oldest} to {newest}, not {} to {}; upgrade the older broker",
                VERSIONS.oldest, VERSIONS.newest
            )));
        };
        if hello.to_process != env.boot {
            return Err(Failure::new(Cause::Gone, "the broker has restarted"));
        }
        match cluster.brokers.get(node).filter(|broker| broker.process == hello.process) {
            Some(broker) if hello.core.0 >= broker.cores => {
                Err(reject(format!("{node} has no core {}", hello.core)))
            }
            Some(broker) if cluster.node.as_ref().is_some_and(|ours| ours != node) => {
                Ok((Link::new(broker), version))
            }
            _ => {
                Err(Failure::new(Cause::Routine, format!("this process of {node} is not a registered peer")))
            }
        }
    }

    /// Closes a link's connection in favour of an accepted one. If two hellos cross, the lower node id's wins.
    fn make_way(&mut self, id: &LinkId, env: &Env) -> Result<(), Failure> {
        let Some(old) = self.links.get(id).and_then(|link| link.conn) else { return Ok(()) };
        let duplicate = Failure::new(Cause::Routine, "the link has another connection");
        let crossed = self.conns.get(&old).is_some_and(|conn| conn.stage == Stage::Greeting);
        if crossed && env.routes.cluster.node.as_ref() < Some(&id.peer.node) {
            return Err(duplicate);
        }
        self.close(old, &duplicate, env);
        Ok(())
    }

    fn forget(&mut self, key: ConnKey, failure: &Failure, env: &Env) {
        let Some(Connection { link: Some(id), stage, mut burst, .. }) = self.conns.remove(&key) else {
            return;
        };
        self.events.extend(burst.take().map(LinkEvent::Message));
        let routine = matches!(failure.cause, Cause::Routine | Cause::Gone);
        if stage == Stage::Up {
            env.counters.add(Counter::PeerLinkFailures, u64::from(!routine));
            match id.purpose {
                Purpose::Replication => self.reset(&id.peer),
                _ => self.forward_events.push_back(ForwardEvent::Down { conn: key }),
            }
        }
        let Some(link) = self.links.get_mut(&id) else { return };
        link.conn = None;
        let newsworthy = match link.health {
            Some(PeerHealth::Dead) => link.failure.is_empty(),
            Some(PeerHealth::Silent) => true,
            Some(PeerHealth::Up) | None => !routine,
        };
        if newsworthy {
            log_failure(&id, link, &failure.why);
        }
        if !link.needed {
            self.links.remove(&id);
        }
    }

    fn reset(&mut self, peer: &PeerCore) {
        self.unseen_resets.push_back(peer.clone());
        self.events.push_back(LinkEvent::Reset(peer.clone()));
    }
}

fn log_failure(id: &LinkId, link: &mut Link, why: &str) {
    if link.failure != why {
        why.clone_into(&mut link.failure);
        let (PeerCore { node, core }, addr) = (&id.peer, link.addr.map(tracing::field::display));
        tracing::warn!(%node, %core, addr, purpose = ?id.purpose, why, "peer link is down");
    }
}
