//! Stands in for the admin thread: sends routes, keys and log orders to the cores, and handles their reports.

use std::sync::Arc;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::ShardIndex;

use super::Broker;
use super::cores::Delayed;
use crate::catalog::Change;
use crate::pins::Pin;
use crate::storage::Orders;
use crate::trace::Trace;
use felix_datapath::admin_messages::{FromCore, Owner, Routes, StreamRoute, ToCore, salted};
use felix_datapath::fixtures::credentials::{Credentials, TENANT};
use felix_datapath::id::{LogRole, Resource};

impl Broker {
    /// Changes the catalog and sends new routes. Returns false if the change does not apply.
    pub(crate) fn change(&mut self, now: Tick, resource: Resource, index: usize, change: Change) -> bool {
        let changed = self.catalog.apply(resource, index, change, &mut self.rng);
        if changed {
            self.send_routes(now);
            self.catalog_version = self.routes_version;
        }
        changed
    }

    pub(super) fn send_keys(&mut self, now: Tick) {
        let (version, filled) = (self.version, self.plan.keys_delay.is_zero());
        self.broadcast(now, |_| ToCore::Keys(Credentials::get().keys(version, now, filled)));
    }

    pub(super) fn handle_reports(&mut self, now: Tick, id: usize, trace: &mut Trace) -> Result<(), String> {
        while let Some(message) = self.threads[id].core.poll_admin() {
            match message {
                FromCore::NeedKeys { .. } => {
                    self.version += 1;
                    let at = now + self.plan.keys_delay;
                    let keys = Credentials::get().keys(self.version, at, true);
                    self.threads[id].admin.push_back(Delayed { at, message: ToCore::Keys(keys) });
                }
                FromCore::Drained { .. } => self.threads[id].drained = true,
                FromCore::Ready { .. }
                | FromCore::Routed { .. }
                | FromCore::Topic { .. }
                | FromCore::Login { .. }
                | FromCore::NeedGroupsCache { .. }
                | FromCore::Partitioners(_)
                | FromCore::Tenants(_)
                | FromCore::Usage { .. } => {}
                FromCore::Load(sample) => {
                    if let Some(samples) = &mut self.member.samples {
                        samples.push(*sample);
                    }
                }
                FromCore::Move(id, report) => self.pins.moves.report(id, report, self.plan.cores, now),
                FromCore::Transfer(key, report) => {
                    if let Some(storage) = &mut self.storage {
                        storage.volumes.moves.report(key, report, &mut storage.registry, now);
                    }
                }
                FromCore::Replicas(reports) => {
                    reports.into_iter().try_for_each(|report| self.take_report(report, now, trace))?
                }
                FromCore::Boundary(id, boundary) => {
                    self.member.boundaries.insert(id.shard.0, boundary);
                }
                FromCore::Peer(report) => {
                    self.member.reports.peers.insert((report.node.clone(), report.core), report);
                }
                FromCore::StoreFailed { why, .. } | FromCore::Recovered(Err(why)) => return Err(why),
                // Recovery is driven by `storage`; space reports need no action.
                FromCore::Recovered(Ok(_)) | FromCore::Space { .. } => {}
                FromCore::LogReleased { key, volume, source } => {
                    if let Some(storage) = &mut self.storage {
                        storage.registry.released(key, volume, source, &mut storage.orders);
                    }
                    self.send_orders(now);
                }
                FromCore::LogDeleted { key } => {
                    if let Some(storage) = &mut self.storage {
                        storage.registry.deleted(key);
                    }
                }
            }
        }
        let moves = self.storage.as_mut().is_some_and(|storage| storage.volumes.moves.needs_routes(now));
        if self.pins.moves.needs_routes(now) || moves {
            self.send_pins(now);
        }
        Ok(())
    }

    /// Learns of a pin.
    pub fn pin(&mut self, now: Tick, pin: Pin) {
        self.pins.set(pin);
        self.send_pins(now);
        self.broadcast(now, |_| ToCore::Measure);
    }

    /// Sends routes that the cores are allowed to disagree about.
    pub(crate) fn send_pins(&mut self, now: Tick) {
        let agreed = self.routes_version;
        self.send_routes(now);
        self.routes_version = agreed;
    }

    fn send_orders(&mut self, now: Tick) {
        let Some(storage) = &mut self.storage else { return };
        for (core, order) in std::mem::take(&mut storage.orders.0) {
            self.send(now, usize::from(core.0), ToCore::Logs([order].into()));
        }
    }

    pub(crate) fn send_routes(&mut self, now: Tick) {
        self.version += 1;
        self.routes_version = self.version;
        let mut streams: Vec<_> = self.catalog.routes().collect();
        self.growing.iter().for_each(|growing| growing.apply(&mut streams));
        streams.iter_mut().for_each(|route| self.hide_refused(route));
        let cluster = self.member.view.as_ref().map(|view| view.route(&self.machine.node_id(), &mut streams));
        if cluster.is_none() && self.plan.brokers > 1 {
            return;
        }
        if self.storage.as_ref().is_some_and(|storage| !storage.is_up()) {
            return;
        }
        let mut cluster = cluster.unwrap_or_default();
        self.pins.apply(&mut streams, &mut cluster, self.plan.cores);
        let mut routes = Routes::new(self.version, streams.into_iter().map(Arc::new), [Arc::from(TENANT)]);
        routes.cluster = cluster;
        routes.cluster.id_mask = self.id_mask;
        if let Some(table) = self.plan.table {
            routes
                .cluster
                .topics
                .insert(self.catalog.route(Resource::Stream, table.stream).uid, table.settings());
        }
        let routes = Arc::new(routes);
        if let Some(storage) = &mut self.storage {
            storage.registry.follow(&routes, &mut storage.orders);
            storage.volumes.follow(&routes, &mut storage.registry, &mut self.pins.moves, &mut storage.orders);
            let deletions = self.member.view.iter().flat_map(|view| &view.deletions);
            for (shard, old) in deletions.filter(|(_, old)| old.node == self.machine.node_id()) {
                for key in
                    routes.route(shard.stream).into_iter().flat_map(|route| route.log_keys(shard.shard))
                {
                    storage.registry.discard(salted(key, old.salt), &mut storage.orders);
                }
            }
            let unassigned = routes
                .iter()
                .filter(|_| routes.cluster.replicas.is_empty() && planted::is(Defect::UnassignedDeleted));
            for route in self.catalog.tombstones.iter().chain(unassigned.map(Arc::as_ref)) {
                let last = (route.incarnation, route.shards());
                storage.registry.ended(route.resource, &route.name, last, &mut storage.orders);
            }
            self.send_orders(now);
        }
        let mut orders = Orders::default();
        self.pins.moves.follow(&routes, self.plan.cores, &mut orders);
        for (core, order) in orders.0 {
            self.send(now, usize::from(core.0), ToCore::Logs([order].into()));
        }
        self.broadcast(now, |_| ToCore::Routes(Arc::clone(&routes)));
    }

    /// Shards whose logs cannot be opened are served by nobody.
    fn hide_refused(&self, route: &mut StreamRoute) {
        let Some(storage) = &self.storage else { return };
        let refused = |shard: u32| {
            let roles = LogRole::of(route.resource).iter().filter(|role| role.is_vital());
            let mut keys = roles.map(|role| route.log_key(*role, ShardIndex(shard)));
            keys.any(|key| storage.registry.obstacle(key).is_some())
        };
        let refused: Vec<bool> = (0..route.shards()).map(refused).collect();
        for (owner, refused) in route.owners.iter_mut().zip(refused) {
            if refused {
                *owner = Owner::Nobody { reason: "not_ready" };
            }
        }
    }

    /// Each core receives its message after its own delay.
    pub(super) fn broadcast(&mut self, now: Tick, mut message: impl FnMut(usize) -> ToCore) {
        for id in 0..self.threads.len() {
            self.send(now, id, message(id));
        }
    }

    fn send(&mut self, now: Tick, id: usize, message: ToCore) {
        let Some(thread) = self.threads.get_mut(id) else { return };
        // Clients start only after the cores have their first routes and keys.
        let late = if now == Tick::ZERO { Duration::ZERO } else { self.rng.duration(self.plan.mail_delay) };
        thread.admin.push_back(Delayed { at: now + late, message });
    }
}
