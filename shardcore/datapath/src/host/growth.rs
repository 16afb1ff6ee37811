//! Gates the shards of streams that gain shards, and reports their boundaries. Scope: the hosts of one core.
//! Invariants: a shard has its gate before it serves a write, and reports a boundary only under that gate.

use std::collections::VecDeque;
use std::sync::Arc;

use felix_control::{Boundary, ShardRef};

use super::{Host, HostMap, Machine, Shared};
use crate::admin_messages::FromCore;
use crate::env::Env;

impl Host {
    /// Applies the current routes to an open shard.
    pub(super) fn follow_growth(&mut self, shared: &mut Shared, env: &Env) {
        let (id, route) = (self.id, env.routes.route(self.id.stream));
        let growth = route.and_then(|route| route.growth.as_ref());
        self.follow_lineage(env);
        let Some(shard) = self.stream() else { return };
        shard.set_gate(growth.map(|growth| growth.gate(id.shard)).unwrap_or_default());
        if growth.is_some_and(|growth| growth.needs_boundary(id.shard)) {
            shared.switching.insert(id);
        }
    }

    /// Tells a durable shard that was added where its keys came from.
    fn follow_lineage(&mut self, env: &Env) {
        let Machine::Stream { records, groups } = &mut self.machine else { return };
        let route = env.routes.route(self.id.stream).filter(|route| route.is_durable());
        let lineage = route.and_then(|route| route.growth.as_ref()?.lineage(self.id.shard, route.shards()));
        let lineage = lineage.filter(|_| env.routes.cluster.hands_over_keys()).map(Arc::new);
        records.set_lineage(lineage.as_ref(), env.now);
        groups.iter_mut().for_each(|groups| groups.set_lineage(lineage.as_ref()));
    }
}

impl Shared {
    /// Reports the boundaries that have become known.
    #[cold]
    pub(super) fn report_boundaries(
        &mut self,
        hosts: &mut HostMap,
        admin: &mut VecDeque<FromCore>,
        env: &Env,
    ) {
        self.switching.retain(|id| {
            let Some((host, route)) = hosts.get_mut(id).zip(env.routes.route(id.stream)) else {
                return false;
            };
            let (generation, is_opening) = (host.generation.0, host.is_opening());
            let growth = route.growth.as_ref().filter(|growth| growth.needs_boundary(id.shard));
            // New routes pass over a shard that is about to move between cores.
            host.follow_lineage(env);
            let Some((growth, records)) = growth.zip(host.stream()) else { return false };
            records.set_gate(growth.gate(id.shard));
            let Some(offset) = records.boundary().filter(|_| !is_opening) else { return true };
            let (shard, shards) =
                (ShardRef { incarnation: route.incarnation.0, index: id.shard.0 }, growth.routed);
            admin
                .push_back(FromCore::Boundary(*id, Boundary { shard, shards, generation, offset: offset.0 }));
            false
        });
    }
}
