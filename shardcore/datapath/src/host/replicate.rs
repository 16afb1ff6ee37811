//! Runs the replicas of a core, and opens or closes a shard's machine as its replica gains or loses the lead.
//! Scope: part of [`Hosts`].
//! Invariants: a replicated shard's machine is open only while the protocol is serving; the protocol hears of the machine's
//! appends before it gets any other input.

use std::sync::Arc;

use felix_logstore::id::ShardKey;
use felix_replica::{Body, DiskOp, Halt, LOGS, Output, Replica};

use super::commit::visible_at;
use super::repair::Exchange;
use super::replica::{Files, LocalReplica, Trim};
use super::replicas::ReplicaLog;
use super::{Host, Hosts};
use crate::cluster::{Envelope, LinkEvent, PeerCore};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::LogRole;
use crate::logging::log;
use crate::shard::mail::{Ending, ShardOutput, UnknownOutcome};
use crate::shard::request::{Reply, RequestRefused};
use crate::store::replica_disk::{DiskEvent, size};
use crate::store::{LogAt, Store};

/// A previous leader's clock that is further ahead than this is wrong, and is not waited for.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

impl Hosts {
    /// Takes an event of the replication links.
    pub fn link_event(&mut self, event: LinkEvent, env: &Env) {
        match event {
            LinkEvent::Message(Envelope { peer, shard, message }) => {
                let Some(&slot) = self.replicas.by_key.get(&shard) else { return };
                if let Body::Repair { log, repair } = message.body {
                    let replica = &self.replicas.all[slot];
                    let is_heard = replica.route.assignment.member(&peer.node).is_some() && !replica.leaving;
                    let Some(files) = replica.files.as_ref().filter(|_| is_heard) else { return };
                    let exchange =
                        Exchange { at: files.logs[log], member: peer.node, session: message.session };
                    return self.handle_repair(exchange, repair, env);
                }
                self.update_replica(slot, env, |replica| match &mut replica.protocol {
                    _ if replica.route.assignment.member(&peer.node).is_none() || replica.leaving => {}
                    // The two brokers disagree about a pin. Both relink when they learn of a change.
                    _ if env
                        .routes
                        .cluster
                        .brokers
                        .get(&peer.node)
                        .is_some_and(|broker| replica.route.core(broker.cores) != peer.core) => {}
                    Some(protocol) => protocol.receive(&peer.node, message),
                    None if message.body == Body::Fence => replica.early = Some((peer.node, message)),
                    None => {}
                });
            }
            LinkEvent::Reset(peer) => {
                self.replicas.link_reset(&peer);
                self.update_replicas(env, |replica| {
                    // After a change in the peer's cores, the new link's own reset follows.
                    if env.routes.cluster.peer(&peer.node, &replica.route).is_none_or(|other| other == peer)
                        && let Some(protocol) = &mut replica.protocol
                    {
                        protocol.link_failed(&peer.node);
                    }
                });
            }
            LinkEvent::Congested { peer, congested: true } => _ = self.replicas.congested.insert(peer),
            LinkEvent::Congested { peer, congested: false } => _ = self.replicas.congested.remove(&peer),
        }
    }

    /// The next message for another broker.
    pub fn poll_peer(&mut self) -> Option<Envelope> {
        self.replicas.outbox.pop_front()
    }

    /// Gives up every term, now and later, because the broker is shutting down.
    pub fn resign_all(&mut self, env: &Env) {
        self.replicas.resigning = true;
        self.update_replicas(env, |_| {});
    }

    /// Creates the replicas that the routes add, and passes on new assignments.
    pub(super) fn route_replicas(&mut self, env: &Env) {
        let Some(node) = &env.routes.cluster.node else { return };
        for (_, replica) in &mut self.replicas.all {
            // The admin thread forgets the reports of replicas without a route, so one that returns must report again.
            replica.tracked.reported.take_if(|_| !env.routes.cluster.replicas.contains_key(&replica.id));
        }
        for (id, route) in
            env.routes.cluster.replicas.iter().filter(|(_, route)| route.core(env.cores) == env.core)
        {
            let in_transit = self.frozen.contains(id) && !self.replicas.by_key.contains_key(&route.logs[0]);
            let Some(stream) = env.routes.route(id.stream).filter(|_| !in_transit) else { continue };
            let slot = self.replicas.by_key.get(&route.logs[0]).copied().unwrap_or_else(|| {
                // The replica that this one replaces stops. Its logs stay until they are deleted.
                let old = self.replicas.all.iter().find(|(_, old)| route.salt > 0 && old.id == *id);
                if let Some(key) = old.map(|(_, old)| old.route.logs[0]) {
                    self.remove_replica(key, Ending::Moved, env);
                }
                self.replicas.insert(LocalReplica::new(
                    *id,
                    node.clone(),
                    Arc::clone(stream),
                    Arc::clone(route),
                ))
            });
            let replica = &mut self.replicas.all[slot];
            if std::mem::replace(&mut replica.stream, Arc::clone(stream)).log != stream.log
                && let Some(files) = &replica.files
            {
                self.shared.set_retention(files.logs[0], stream);
            }
            if replica.route != *route || replica.id != *id || replica.tracked.reported.is_none() {
                self.update_replica(slot, env, |replica| {
                    let brokers = route
                        .assignment
                        .members
                        .iter()
                        .filter_map(|own| env.routes.cluster.brokers.get(&own.node));
                    let moved = brokers
                        .map(|broker| broker.cores)
                        .any(|cores| route.core(cores) != replica.route.core(cores));
                    (replica.id, replica.route) = (*id, Arc::clone(route));
                    replica.assign();
                    replica.protocol.iter_mut().filter(|_| moved).for_each(Replica::relink);
                });
            }
        }
    }

    /// Drops the replica that has this log, if any does.
    pub(super) fn remove_replica(&mut self, key: ShardKey, why: Ending, env: &Env) {
        if let Some(&slot) = self.replicas.by_key.get(&key) {
            if self.replicas.all[slot].serving {
                self.close(self.replicas.all[slot].id, why, env);
            }
            self.replicas.remove(slot);
        }
    }

    /// Runs the replicas that have input. Returns whether a shard opened.
    #[inline]
    pub(super) fn run_replicas(&mut self, env: &Env) -> bool {
        !self.replicas.is_unused() && self.run_due_replicas(env)
    }

    fn run_due_replicas(&mut self, env: &Env) -> bool {
        let (mut opened, caches) = (false, self.shared.caches);
        self.collect_writes(env);
        while let Some(slot) = self.replicas.poll_due(env.now) {
            self.repeats.has_run = true;
            self.run_replica(slot, env);
            if self.replicas.all[slot].protocol.is_none() {
                self.borrow_terms(slot, env);
            }
            if self.replicas.all[slot].route.verification != 0 {
                self.verify_replica(slot, env);
            }
            opened |= self.try_serving(slot, env).is_some();
            self.replicas.finish(slot, env);
            self.collect_writes(env);
        }
        if self.shared.caches > caches {
            self.share_cache_memory(env);
        }
        if self.shared.store.as_mut().is_some_and(|store| self.replicas.run_progress(store, env)) {
            self.bound_standbys(env);
        }
        opened
    }

    fn update_replicas(&mut self, env: &Env, update: impl Fn(&mut LocalReplica)) {
        for slot in self.replicas.all.iter().map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.update_replica(slot, env, &update);
        }
    }

    pub(super) fn update_replica(&mut self, slot: usize, env: &Env, update: impl FnOnce(&mut LocalReplica)) {
        self.collect_writes(env);
        update(&mut self.replicas.all[slot]);
        self.replicas.wake(slot);
        self.step_down(slot, env);
    }

    /// Passes the machines' appends and trims to their replicas.
    pub(super) fn collect_writes(&mut self, env: &Env) {
        while let Some(store) = &mut self.shared.store
            && let Some(at) = store.poll_appended()
        {
            let Some(&ReplicaLog { slot, log }) = self.replicas.by_log.get(&at) else { continue };
            self.replicas.wake(slot);
            let LocalReplica { files: Some(files), protocol: Some(protocol), route, tracked, .. } =
                &mut *self.replicas.all[slot]
            else {
                continue;
            };
            for peer in &self.replicas.congested {
                if env.routes.cluster.peer(&peer.node, route).as_ref() == Some(peer) {
                    protocol.stop_shipping(&peer.node, log);
                }
            }
            let batches = files.disk.take_appended(log, store);
            batches.iter().for_each(|batch| protocol.appended(log, batch));
            tracked.live_bytes += batches.iter().map(size).sum::<usize>();
            #[cfg(any(test, feature = "sim"))]
            self.record_step(
                slot,
                batches.into_iter().map(|batch| Output::Disk(DiskOp::Append { log, batch })),
            );
        }
        let Some(store) = &mut self.shared.store else { return };
        for (at, start) in store.trims.drain(..) {
            let Some(&ReplicaLog { slot, log }) = self.replicas.by_log.get(&at) else { continue };
            self.replicas.wake(slot);
            if let LocalReplica { serving: true, protocol: Some(protocol), trims, .. } =
                &mut *self.replicas.all[slot]
            {
                trims[log].get_or_insert(Trim { start, after: protocol.ends()[log] });
            }
        }
    }

    /// Runs the protocol and the disk until neither has anything more for the other.
    fn run_replica(&mut self, slot: usize, env: &Env) {
        let replica = &mut self.replicas.all[slot];
        if replica.salvage.is_some() && replica.is_sole_voter() {
            (replica.files, replica.failed, replica.damaged) = (None, false, false);
        }
        if replica.files.is_none()
            && !replica.failed
            && let Some(logs) = replica.open_files(&mut self.shared, env)
        {
            self.replicas
                .by_log
                .extend(logs.into_iter().zip(0..).map(|(at, log)| (at, ReplicaLog { slot, log })));
        }
        loop {
            // The disk must have every operation that the protocol has issued before it completes a page.
            while self.poll_protocol(slot, env) {}
            let mut idle = true;
            while let Some(event) = self.poll_disk(slot) {
                idle = false;
                match &event {
                    DiskEvent::Page { read, batches } => {
                        if let Some(store) = &self.shared.store {
                            self.replicas.charge_page(slot, read, batches, store.settings().rebuild, env);
                        }
                        self.replicas.reads_ended(slot, 1);
                    }
                    DiskEvent::Failed { .. } => self.replicas.reads_ended(slot, usize::MAX),
                    _ => {}
                }
                self.replicas.all[slot].handle_disk(event, &mut self.shared, env);
            }
            if idle {
                return;
            }
        }
    }

    fn poll_disk(&mut self, slot: usize) -> Option<DiskEvent> {
        self.replicas.all[slot].files.as_mut()?.disk.poll(self.shared.store.as_mut()?)
    }

    /// Carries out the protocol's outputs. Returns whether a machine ran, which may have given it new input.
    fn poll_protocol(&mut self, slot: usize, env: &Env) -> bool {
        let resigning = self.replicas.resigning;
        self.replicas.update_room(slot, env);
        self.update_replica(slot, env, |replica| {
            replica.protocol.iter_mut().filter(|_| resigning).for_each(Replica::resign)
        });
        let LocalReplica { protocol: Some(protocol), trims, .. } = &mut *self.replicas.all[slot] else {
            return false;
        };
        for (log, trim) in trims.iter_mut().enumerate() {
            trim.take_if(|trim| protocol.committed(log) >= trim.after && protocol.trim(log, trim.start));
        }
        let mut outputs = std::mem::take(&mut self.replicas.outputs);
        outputs.extend(protocol.poll(env.now));
        #[cfg(any(test, feature = "sim"))]
        self.record_step(slot, outputs.iter().cloned());
        if self.step_down(slot, env) {
            // Without any input, only the quorum timeout stops a leader.
            self.quorum_timed_out(slot, env);
        }
        let again = self.replicas.all[slot].serving
            && outputs.iter().any(|output| !matches!(output, Output::Send { .. }));
        for output in outputs.drain(..) {
            self.carry_out(slot, output, env);
        }
        self.replicas.outputs = outputs;
        self.follow_handover(slot, env) || again
    }

    /// Tells a shard's groups that their leader has paused for a handover, or has resumed. Returns whether it did.
    fn follow_handover(&mut self, slot: usize, env: &Env) -> bool {
        let replica = &self.replicas.all[slot];
        let paused = replica.protocol.as_ref().is_some_and(Replica::is_paused);
        let host = if replica.serving { self.all.get_mut(&replica.id) } else { None };
        let groups = host.and_then(Host::groups).filter(|groups| groups.is_handing_over() != paused);
        let Some(groups) = groups else { return false };
        self.shared.groups(groups, env, |groups, cx| groups.set_handing_over(paused, cx));
        true
    }

    /// Names the cause in the replies of a machine that has just closed, and logs it.
    fn quorum_timed_out(&mut self, slot: usize, env: &Env) {
        let replica = &self.replicas.all[slot];
        for (_, output) in self.shared.out.iter_mut().filter(|(_, output)| output.shard == replica.id) {
            if let ShardOutput::Unknown { why, .. }
            | ShardOutput::Answered { reply: Reply::Refused(RequestRefused::Unknown(why)), .. } =
                &mut output.what
            {
                *why = UnknownOutcome::NoQuorum;
            }
        }
        env.counters.add(Counter::QuorumTimeouts, 1);
        let stored = |(files, store): (&Files, &Store)| {
            files.disk.is_idle() && files.logs.iter().all(|at| store.at_rest(*at).is_some())
        };
        let late = if replica.files.as_ref().zip(self.store()).is_some_and(stored) {
            "its followers"
        } else {
            "the local disk"
        };
        log!(WARN, shard = replica.name(), "a leader resigned after waiting 5 s for {late}");
    }

    fn carry_out(&mut self, slot: usize, output: Output, env: &Env) {
        let replica = &mut *self.replicas.all[slot];
        let (Some(files), Some(protocol)) = (&replica.files, &replica.protocol) else { return };
        match output {
            Output::Send { to, message } => {
                // All cores share a node id's reference count, so it is moved instead of cloned.
                if let Some(broker) = env.routes.cluster.brokers.get(&to)
                    && let Some(shard) = replica.route.key_at(&to)
                {
                    let peer = PeerCore { node: to, core: replica.route.core(broker.cores) };
                    self.replicas.outbox.push_back(Envelope { peer, shard, message });
                }
            }
            Output::Read(read) => {
                if let Some(peer) = env.routes.cluster.peer(&read.peer, &replica.route) {
                    self.replicas.read(slot, peer, read);
                }
            }
            Output::Disk(op) => {
                if let (&DiskOp::Trim { log, start }, Some(store)) = (&op, &mut self.shared.store) {
                    if LogRole::of(replica.stream.resource)[log] == LogRole::Records {
                        store.roll_below(files.logs[log], start.end);
                    } else if !replica.serving {
                        fit_segments(store, files.logs[log]);
                    }
                }
                replica.submit(op);
            }
            Output::Committed { log, .. } | Output::Released { log, .. } if replica.serving => {
                let (at, committed) = (files.logs[log], visible_at(protocol, log));
                self.log_committed(at, committed, env);
            }
            Output::Confirmed { round } => {
                for (from, to) in self.confirms.confirmed(replica.id, round, &mut self.shared.out) {
                    self.serve(from, to, env);
                }
            }
            Output::PowerLost => {
                env.counters.add(Counter::QuorumLostPower, 1);
                log!(
                    WARN,
                    shard = replica.name(),
                    "a majority of replicas lost power; records that none had synced are gone"
                );
            }
            Output::Halted(Halt::Diverged) => {
                log!(
                    ERROR,
                    shard = replica.name(),
                    "a replica has stopped, because a peer's log contradicts its committed records; see `felix cluster health`"
                );
            }
            // These show in the replica's phase.
            Output::Committed { .. }
            | Output::Released { .. }
            | Output::Serving
            | Output::NotServing
            | Output::Resign
            | Output::Halted(_) => {}
        }
    }

    /// Closes the machine of a replica that has stopped serving. Returns whether it did.
    fn step_down(&mut self, slot: usize, env: &Env) -> bool {
        let replica = &self.replicas.all[slot];
        let deposed = replica.serving && !replica.protocol.as_ref().is_some_and(Replica::is_serving);
        if deposed {
            self.close(replica.id, Ending::Moved, env);
        }
        deposed
    }

    /// Advances a replica's standbys, and opens its machine over them if it leads and they are current.
    fn try_serving(&mut self, slot: usize, env: &Env) -> Option<()> {
        let replica = &mut *self.replicas.all[slot];
        if replica.serving || !replica.advance_standbys(&mut self.shared, env) {
            return None;
        }
        let protocol = replica.protocol.as_ref().filter(|protocol| {
            protocol.is_serving() && (0..LOGS).all(|log| protocol.committed(log) == protocol.ends()[log])
        })?;
        // Records that an earlier leader trimmed must not reappear while this log adopts its start.
        let (logs, store) = (replica.files.as_ref()?.logs, self.shared.store.as_ref()?);
        if (0..LOGS).any(|log| {
            store.log(logs[log]).is_some_and(|own| own.start() < protocol.history(log).first().end)
        }) {
            return None;
        }
        let host = self
            .all
            .get_mut(&replica.id)
            .filter(|host| host.generation == protocol.durable().ballot.term && host.replicated)?;
        let warm = std::mem::take(&mut replica.standbys)
            .into_iter()
            .take(LOGS)
            .filter_map(|standby| standby?.take());
        host.open(warm.collect(), &mut self.shared, env)?;
        let time_ms = protocol.time_ms().min(env.steady_ms + CLOCK_SKEW_MS_MAX);
        self.members.continue_after(time_ms);
        if let Some(cache) = host.cache() {
            cache.time_floor_ms = time_ms;
        }
        (host.replica, replica.serving) = (Some(slot), true);
        Some(())
    }
}

/// Keeps a follower's segments small enough for the leader's compaction to free them.
fn fit_segments(store: &mut Store, at: LogAt) {
    store.fit_segments(at, store.log(at).map_or(0, |log| log.disk_bytes() / 8));
}
