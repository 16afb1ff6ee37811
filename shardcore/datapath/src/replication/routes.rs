//! Gives the replicas their assignments and their peers' messages. Scope: part of [`Replicas`].
//! Invariants: a replica hears only its members, and none while it is leaving this core.

use std::sync::Arc;

use felix_logstore::id::ShardKey;
use felix_replica::{Body, Message, Replica};
use felix_wire::id::NodeId;

use super::{LocalReplica, Replicas};
use crate::admin_messages::StreamRoute;
use crate::cluster::{PeerCore, ReplicaRoute};
use crate::env::Env;
use crate::id::ShardId;
use crate::logs::Logs;

impl Replicas {
    /// The admin thread forgets the reports of replicas without a route, so one that returns must report again.
    pub(crate) fn forget_unrouted_reports(&mut self, env: &Env) {
        for (_, replica) in &mut self.all {
            replica.tracked.reported.take_if(|_| !env.routes.cluster.replicas.contains_key(&replica.id));
        }
    }

    /// A log of the replica that a new one with this route replaces.
    pub(crate) fn replaced_by(&self, id: ShardId, route: &ReplicaRoute) -> Option<ShardKey> {
        let old = self.all.iter().find(|(_, old)| route.salt > 0 && old.id == id);
        old.map(|(_, old)| old.route.logs[0])
    }

    /// Creates a replica, and returns its slot.
    pub(crate) fn create(
        &mut self,
        id: ShardId,
        node: &NodeId,
        stream: &Arc<StreamRoute>,
        route: &Arc<ReplicaRoute>,
    ) -> usize {
        self.insert(LocalReplica::new(id, node.clone(), Arc::clone(stream), Arc::clone(route)))
    }

    /// Takes the current settings of a replica's stream.
    pub(crate) fn set_stream(&mut self, slot: usize, stream: &Arc<StreamRoute>, logs: Option<&mut Logs>) {
        let replica = &mut self.all[slot];
        if std::mem::replace(&mut replica.stream, Arc::clone(stream)).log != stream.log
            && let Some((files, logs)) = replica.files.as_ref().zip(logs)
        {
            logs.set_retention(files.logs[0], stream.log);
        }
    }

    /// Forgets what was meant for a link's old connection.
    pub(crate) fn link_reset(&mut self, peer: &PeerCore) {
        self.congested.remove(peer);
        self.waiting_reads.remove(peer);
        self.learner_reads.retain(|(_, other, _)| other != peer);
    }

    pub(crate) fn set_congested(&mut self, peer: PeerCore, is_congested: bool) {
        let _ = if is_congested { self.congested.insert(peer) } else { self.congested.remove(&peer) };
    }
}

impl LocalReplica {
    /// Whether it has this route, and has reported under it.
    pub(crate) fn follows(&self, id: ShardId, route: &Arc<ReplicaRoute>) -> bool {
        self.route == *route && self.id == id && self.tracked.reported.is_some()
    }

    pub(crate) fn reassign(&mut self, id: ShardId, route: &Arc<ReplicaRoute>, env: &Env) {
        let members = route.assignment.members.iter();
        let mut brokers = members.filter_map(|member| env.routes.cluster.brokers.get(&member.node));
        let has_moved = brokers.any(|broker| route.core(broker.cores) != self.route.core(broker.cores));
        (self.id, self.route) = (id, Arc::clone(route));
        self.assign();
        self.protocol.iter_mut().filter(|_| has_moved).for_each(Replica::relink);
    }

    /// Takes a message of the protocol.
    #[inline]
    pub(crate) fn receive(&mut self, peer: PeerCore, message: Message, env: &Env) {
        // The two brokers may disagree about a pin. Both relink when they learn of a change.
        let broker = env.routes.cluster.brokers.get(&peer.node);
        if !self.hears(&peer.node) || broker.is_some_and(|broker| self.route.core(broker.cores) != peer.core)
        {
            return;
        }
        match &mut self.protocol {
            Some(protocol) => protocol.receive(&peer.node, message),
            None if message.body == Body::Fence => self.early = Some((peer.node, message)),
            None => {}
        }
    }

    pub(crate) fn link_failed(&mut self, peer: &PeerCore, env: &Env) {
        // After a change in the peer's cores, the new link's own reset follows.
        if env.routes.cluster.peer(&peer.node, &self.route).is_none_or(|other| other == *peer)
            && let Some(protocol) = &mut self.protocol
        {
            protocol.link_failed(&peer.node);
        }
    }

    pub(super) fn hears(&self, node: &NodeId) -> bool {
        self.route.assignment.member(node).is_some() && !self.leaving
    }
}
