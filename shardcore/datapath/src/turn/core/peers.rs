//! Connects the peer links to the driver of a core and to its hosts. Scope: part of [`Core`].

use std::net::SocketAddr;

use felix_runtime::clock::Tick;
use felix_runtime::mailbox::MAILBOX_SLOTS;
use felix_runtime::quic::{Quic, Transmits};

use super::Core;
use crate::peer::{PeerParts, Peers};
use crate::turn::context::{Context, Datagram, Mail};

impl Core {
    /// Lets the core talk to other brokers. Call it before the first routes.
    pub fn enable_peers(&mut self, parts: PeerParts) {
        self.cx.peers = Some(Box::new(Peers::new(parts)));
    }

    /// Takes a datagram from the peer socket. One that belongs to another core is dropped.
    pub fn handle_peer_datagram(&mut self, now: Tick, datagram: Datagram) {
        let Datagram { remote, local_ip, ecn, data } = datagram;
        if let Some(peers) = &mut self.cx.peers
            && Quic::core_of_datagram(&data, self.cx.env.cores) == Some(self.cx.env.core.0)
        {
            peers.quic().handle_datagram(now, remote, local_ip, ecn, data);
        }
    }

    /// Takes an ICMP "port unreachable" from `addr` and shares it, since the kernel may have picked any core for it.
    pub fn handle_peer_unreachable(&mut self, addr: SocketAddr) {
        let Context { env, outbox, peers: Some(peers), .. } = &mut self.cx else { return };
        peers.handle_unreachable(addr);
        for (core, outbox) in (0..).zip(outbox) {
            let repeated = matches!(outbox.back(), Some(Mail::Unreachable(last)) if *last == addr);
            if core != env.core.0 && !repeated && outbox.len() < MAILBOX_SLOTS as usize {
                outbox.push_back(Mail::Unreachable(addr));
            }
        }
    }

    /// Fills `batch` with datagrams to send from the peer socket.
    pub fn poll_peer_transmit(&mut self, now: Tick, batch: &mut Transmits) -> usize {
        self.cx.peers.as_mut().map_or(0, |peers| peers.quic().poll_transmit(now, batch))
    }

    /// Hands out what other brokers have sent.
    pub(super) fn read_peers(&mut self) {
        let Context { env, hosts, peers: Some(peers), .. } = &mut self.cx else { return };
        peers.run(env);
        loop {
            // What the hosts queued before a reset must not travel on the next connection.
            std::iter::from_fn(|| hosts.poll_peer()).for_each(|envelope| peers.send(envelope));
            let Some(event) = peers.poll_event() else { break };
            hosts.link_event(event, env);
        }
        self.deliver();
    }

    /// Writes everything that this turn has for other brokers. Returns whether that caused new events.
    pub(super) fn write_peers(&mut self) -> bool {
        let Context { env, hosts, peers, .. } = &mut self.cx;
        let envelopes = std::iter::from_fn(|| hosts.poll_peer());
        let Some(peers) = peers else {
            envelopes.for_each(drop);
            return false;
        };
        envelopes.for_each(|envelope| peers.send(envelope));
        peers.flush(env);
        peers.has_work()
    }
}
