//! Connects the peer links to the driver of a core and to its hosts. Scope: part of [`Core`].

use std::net::SocketAddr;

use felix_runtime::clock::Tick;
use felix_runtime::quic::{Quic, Transmits};
use felix_wire::id::CoreId;

use super::Core;
use crate::count::counters::Counter;
use crate::peer::{PeerParts, Peers};
use crate::turn::context::{Context, Datagram, Mail};

impl Core {
    /// Lets the core talk to other brokers. Call it before the first routes.
    pub fn enable_peers(&mut self, parts: PeerParts) {
        self.cx.peers = Some(Box::new(Peers::new(parts)));
    }

    /// Takes a datagram from another broker. GRO steers a whole batch by its first datagram, so it may be another core's.
    pub fn handle_peer_datagram(&mut self, now: Tick, datagram: Datagram) {
        let Context { env, outbox, peers: Some(peers), .. } = &mut self.cx else { return };
        let Some(owner) =
            Quic::core_of_datagram(&datagram.data, env.cores).filter(|core| *core != env.core.0)
        else {
            let Datagram { remote, local_ip, ecn, data } = datagram;
            env.now = now;
            peers.make_room(data.len(), env);
            return peers.quic().handle_datagram(now, remote, local_ip, ecn, data);
        };
        env.counters.add(Counter::PeerStrayDatagrams, 1);
        if !outbox.offer(CoreId(owner), Mail::PeerStray(datagram)) {
            env.counters.add(Counter::PeerDiscardedDatagrams, 1);
        }
    }

    /// Notes that a datagram has reached the core's own port, so no firewall blocks the replies to it.
    pub(crate) fn confirm_own_port(&mut self) {
        self.cx.peers.iter_mut().for_each(|peers| peers.confirm_own_port());
    }

    /// Takes an ICMP "port unreachable" from `addr`. A host sends few of them, so every core gets each one.
    pub fn handle_peer_unreachable(&mut self, addr: SocketAddr) {
        self.cx.peers.iter_mut().for_each(|peers| peers.handle_unreachable(addr));
        self.share_unreachable(addr);
    }

    fn share_unreachable(&mut self, addr: SocketAddr) {
        let Context { env, outbox, .. } = &mut self.cx;
        for core in (0..env.cores).map(CoreId).filter(|core| *core != env.core) {
            // One burst of datagrams to a closed port causes many errors.
            if !matches!(outbox.last(core), Some(Mail::Unreachable(last)) if *last == addr) {
                outbox.offer(core, Mail::Unreachable(addr));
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
        for addr in peers.take_closed_brokers() {
            self.share_unreachable(addr);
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
