//! Runs the replicas of a core, and opens or closes a shard's machine as its replica gains or loses the lead.
//! Scope: part of [`Hosts`].
//! Invariants: a replicated shard's machine is open only while the protocol is serving; the protocol hears of the machine's
//! appends before it gets any other input.
//! Not here: what a replica does with its disk and its peers (`replication`).

use felix_logstore::engine;
use felix_logstore::id::ShardKey;
use felix_logstore::record::BatchKind;
use felix_replica::{Body, Output};

use super::{Host, Hosts, memory};
use crate::cluster::{Envelope, LinkEvent};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::logs::{LogAt, Logs};
use crate::maintenance::Event;
use crate::replication::{ForShard, Lead, LocalReplica, RepairEvent, Replicas};
use crate::shard::log::Failure;
use crate::shard::mail::{Ending, ShardOutput, UnknownOutcome};
use crate::shard::request::{Reply, RequestRefused};

/// A previous leader's clock that is further ahead than this is wrong, and is not waited for.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

impl Hosts {
    /// Takes an event of the replication links.
    pub(crate) fn link_event(&mut self, event: LinkEvent, env: &Env) {
        match event {
            LinkEvent::Message(Envelope { peer, shard, message }) => match self.replicas.slot_of(shard) {
                Some(slot) if matches!(message.body, Body::Repair { .. }) => {
                    self.repair(env, |replicas, logs| {
                        replicas.receive_repair(slot, peer.node, message, logs, env)
                    });
                }
                Some(slot) => self.update_replica(slot, env, |replica| replica.receive(peer, message, env)),
                None => {}
            },
            LinkEvent::Reset(peer) => {
                self.replicas.link_reset(&peer);
                self.update_replicas(env, |replica| replica.link_failed(&peer, env));
            }
            LinkEvent::Congested { peer, congested } => self.replicas.set_congested(peer, congested),
        }
    }

    /// The next message for another broker.
    pub(crate) fn poll_peer(&mut self) -> Option<Envelope> {
        self.replicas.poll_peer()
    }

    /// Gives up every term, now and later, because the broker is shutting down.
    pub(crate) fn resign_all(&mut self, env: &Env) {
        self.replicas.resign();
        self.update_replicas(env, |_| {});
    }

    /// Creates the replicas that the routes add, and passes on new assignments.
    pub(super) fn route_replicas(&mut self, env: &Env) {
        let Some(node) = &env.routes.cluster.node else { return };
        self.replicas.forget_unrouted_reports(env);
        for (&id, route) in
            env.routes.cluster.replicas.iter().filter(|(_, route)| route.core(env.cores) == env.core)
        {
            let slot = self.replicas.slot_of(route.logs[0]);
            let in_transit = self.frozen.contains(&id) && slot.is_none();
            let Some(stream) = env.routes.route(id.stream).filter(|_| !in_transit) else { continue };
            let slot = slot.unwrap_or_else(|| {
                // The replica that this one replaces stops. Its logs stay until they are deleted.
                if let Some(key) = self.replicas.replaced_by(id, route) {
                    self.remove_replica(key, Ending::Moved, env);
                }
                self.replicas.create(id, node, stream, route)
            });
            self.replicas.set_stream(slot, stream, self.shared.logs.as_mut());
            if !self.replicas.get(slot).follows(id, route) {
                self.update_replica(slot, env, |replica| replica.reassign(id, route, env));
            }
        }
    }

    /// Drops the replica that has this log, if any does.
    pub(super) fn remove_replica(&mut self, key: ShardKey, why: Ending, env: &Env) {
        if let Some(slot) = self.replicas.slot_of(key) {
            if self.replicas.get(slot).is_serving() {
                self.close(self.replicas.get(slot).id(), why, env);
            }
            self.replicas.remove(slot);
        }
    }

    /// Requests a rebuild, for damage that cannot be repaired.
    pub(super) fn replica_damaged(&mut self, at: LogAt, env: &Env) {
        if let Some((slot, _)) = self.replicas.place_of(at) {
            self.update_replica(slot, env, LocalReplica::mark_damaged);
        }
    }

    /// Loads a shard again, after a repair has left a gap in this log.
    pub(super) fn reload_replica(&mut self, at: LogAt, env: &Env) {
        if let Some((slot, log)) = self.replicas.place_of(at) {
            self.update_replica(slot, env, |replica| replica.reload(log));
        }
    }

    /// Takes a step of a repair from other replicas, and completes the reads that it has ended.
    pub(super) fn repair(&mut self, env: &Env, step: impl FnOnce(&mut Replicas, &mut Logs)) {
        let Some(logs) = &mut self.shared.logs else { return };
        step(&mut self.replicas, logs);
        while let Some(event) = self.replicas.poll_repair() {
            match event {
                RepairEvent::Borrowed { at, read, batches } => {
                    if batches.iter().any(|batch| batch.head().kind == BatchKind::Skip) {
                        self.maintain(Event::GapServed(at), env);
                    }
                    self.dispatch_event(at.volume, engine::Event::Page { read, log: at.log, batches }, env);
                }
                RepairEvent::Failed { page, loss } => self.deliver_page(page, Err(&loss), env),
                RepairEvent::CompactionNeeded { shard, end } => {
                    self.maintain(Event::CompactionNeeded { shard, end }, env)
                }
            }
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
            if self.replicas.get(slot).protocol().is_none() {
                self.replicas.borrow_terms(slot, env);
            }
            if self.replicas.get(slot).is_ordered_to_verify() {
                for at in self.replicas.unverified_logs(slot) {
                    self.maintain(Event::VerificationOrdered(at), env);
                }
            }
            opened |= self.try_serving(slot, env);
            self.replicas.finish(slot, env);
            self.collect_writes(env);
        }
        if self.shared.caches > caches {
            self.shared.share_cache_memory(&mut self.all, env);
        }
        if self.shared.logs.as_mut().is_some_and(|logs| self.replicas.run_progress(logs, env)) {
            self.replicas.bound_standbys(memory::key_bytes(&self.all), env);
        }
        opened
    }

    fn update_replicas(&mut self, env: &Env, update: impl Fn(&mut LocalReplica)) {
        for slot in self.replicas.slots() {
            self.update_replica(slot, env, &update);
        }
    }

    pub(super) fn update_replica(&mut self, slot: usize, env: &Env, update: impl FnOnce(&mut LocalReplica)) {
        self.collect_writes(env);
        self.replicas.update(slot, update);
        self.step_down(slot, env);
    }

    #[inline]
    pub(super) fn collect_writes(&mut self, env: &Env) {
        if let Some(logs) = &mut self.shared.logs {
            self.replicas.collect_writes(logs, env);
        }
    }

    /// Runs the protocol and the disk until neither has anything more for the other.
    fn run_replica(&mut self, slot: usize, env: &Env) {
        if let Some(logs) = &mut self.shared.logs {
            self.replicas.open_files(slot, logs, env);
        }
        loop {
            // The disk must have every operation that the protocol has issued before it completes a page.
            while self.poll_protocol(slot, env) {}
            if !self.shared.logs.as_mut().is_some_and(|logs| self.replicas.poll_disk(slot, logs, env)) {
                return;
            }
        }
    }

    /// Carries out the protocol's outputs. Returns whether a machine ran, which may have given it new input.
    fn poll_protocol(&mut self, slot: usize, env: &Env) -> bool {
        let is_resigning = self.replicas.is_resigning();
        self.replicas.update_room(slot, env);
        self.update_replica(slot, env, |replica| {
            if is_resigning {
                replica.resign();
            }
        });
        let Some(mut outputs) = self.replicas.poll_protocol(slot, env) else { return false };
        #[cfg(any(test, feature = "sim"))]
        if let Some(logs) = &self.shared.logs {
            self.replicas.record_step(slot, outputs.iter().cloned(), logs);
        }
        if self.step_down(slot, env) {
            // Without any input, only the quorum timeout stops a leader.
            self.quorum_timed_out(slot, env);
        }
        let again = self.replicas.get(slot).is_serving()
            && outputs.iter().any(|output| !matches!(output, Output::Send { .. }));
        for output in outputs.drain(..) {
            match self.shared.logs.as_mut().and_then(|logs| self.replicas.carry_out(slot, output, logs, env))
            {
                Some(ForShard::Committed(at, committed)) => self.log_committed(at, committed, env),
                Some(ForShard::Confirmed(shard, round)) => {
                    for (from, to) in self.confirms.confirmed(shard, round, &mut self.shared.out) {
                        self.serve(from, to, env);
                    }
                }
                None => {}
            }
        }
        self.replicas.recycle(outputs);
        self.follow_handover(slot, env) || again
    }

    /// Notifies a shard's groups that their leader has paused for a handover, or has resumed. Returns whether it did.
    fn follow_handover(&mut self, slot: usize, env: &Env) -> bool {
        let replica = self.replicas.get(slot);
        let paused = replica.is_paused();
        let mut host = if replica.is_serving() { self.all.get_mut(&replica.id()) } else { None };
        host.as_deref_mut().and_then(Host::stream).into_iter().for_each(|shard| shard.pause_keeping(paused));
        if paused
            && let Some(shard) =
                host.as_deref_mut().and_then(Host::stream).filter(|shard| shard.is_splitting())
        {
            self.shared
                .stream(shard, env, |shard, cx| shard.abandon_parts(Failure::Closed(Ending::Moved), cx));
        }
        let Some(groups) = host.and_then(Host::groups) else { return false };
        let has_changed = groups.is_handing_over() != paused;
        if has_changed {
            self.shared.groups(groups, env, |groups, cx| groups.set_handing_over(paused, cx));
        }
        self.replicas.set_saving_claims(slot, groups.is_saving_claims());
        has_changed
    }

    /// Names the cause in the replies of a machine that has just closed, and logs it.
    fn quorum_timed_out(&mut self, slot: usize, env: &Env) {
        let replica = self.replicas.get(slot);
        for (_, output) in self.shared.out.iter_mut().filter(|(_, output)| output.shard == replica.id()) {
            if let ShardOutput::Unknown { why, .. }
            | ShardOutput::Replied { reply: Reply::Refused(RequestRefused::Unknown(why)), .. } =
                &mut output.what
            {
                *why = UnknownOutcome::NoQuorum;
            }
        }
        env.counters.add(Counter::QuorumTimeouts, 1);
        let is_stored = self.logs().is_some_and(|logs| replica.is_stored(logs));
        let late = if is_stored { "its followers" } else { "the local disk" };
        tracing::warn!(shard = replica.name(), "a leader resigned after waiting 5 s for {late}");
    }

    /// Closes the machine of a replica that has stopped serving. Returns whether it did.
    fn step_down(&mut self, slot: usize, env: &Env) -> bool {
        let replica = self.replicas.get(slot);
        let is_deposed = replica.is_deposed();
        if is_deposed {
            self.close(replica.id(), Ending::Moved, env);
        }
        is_deposed
    }

    /// Opens the machine of a replica that is ready to lead, over its standbys. Returns whether it did.
    fn try_serving(&mut self, slot: usize, env: &Env) -> bool {
        if let Some(logs) = &mut self.shared.logs
            && let Some(Lead { shard, term, time_ms }) = self.replicas.poll_lead(slot, logs, env)
            && let Some(host) =
                self.all.get_mut(&shard).filter(|host| host.generation == term && host.replicated)
            && host.open(self.replicas.take_projections(slot), &mut self.shared, env)
        {
            let time_ms = time_ms.min(env.steady_ms + CLOCK_SKEW_MS_MAX);
            self.members.continue_after(time_ms);
            if let Some(cache) = host.cache() {
                cache.time_floor_ms = time_ms;
            }
            host.replica = Some(slot);
            self.replicas.start_serving(slot);
            return true;
        }
        false
    }
}
