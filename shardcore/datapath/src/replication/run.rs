//! Runs a replica's protocol and its disk. Scope: part of [`Replicas`].
//! Invariants: the disk has every operation that the protocol has issued before it completes a page; a replica offers to
//! serve only when its logs are committed to their ends and its standbys have applied them.
//! Not here: the order of these steps, which the shard's machine takes part in (`host::replicate`).

use felix_replica::{DiskOp, Halt, LOGS, Output};
use felix_wire::id::Generation;

use super::replica::{Files, Trim};
use super::{LocalReplica, ReplicaLog, Replicas};
use crate::cluster::{Envelope, PeerCore};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logs::commit::{Committed, visible_at};
use crate::logs::replica_disk::{DiskEvent, size};
use crate::logs::{LogAt, Logs};
use crate::shard::standby::Projection;

/// An output of the protocol that concerns the shard's machine.
pub(crate) enum ForShard {
    Committed(LogAt, Committed),
    /// A majority has confirmed the leader in this round.
    Confirmed(ShardId, u64),
}

/// A replica's offer to open its shard's machine.
pub(crate) struct Lead {
    pub shard: ShardId,
    pub term: Generation,
    /// No earlier leader confirmed a read at a later time.
    pub time_ms: u64,
}

impl Replicas {
    /// Passes the machines' appends and trims to their replicas.
    pub(crate) fn collect_writes(&mut self, logs: &mut Logs, env: &Env) {
        while let Some(at) = logs.poll_appended() {
            let Some(&ReplicaLog { slot, log }) = self.by_log.get(&at) else { continue };
            self.wake(slot);
            let LocalReplica { files: Some(files), protocol: Some(protocol), route, tracked, .. } =
                &mut *self.all[slot]
            else {
                continue;
            };
            for peer in &self.congested {
                if env.routes.cluster.peer(&peer.node, route).as_ref() == Some(peer) {
                    protocol.stop_shipping(&peer.node, log);
                }
            }
            let batches = files.disk.take_appended(log, logs);
            batches.iter().for_each(|batch| protocol.appended(log, batch));
            tracked.live_bytes += batches.iter().map(size).sum::<usize>();
            #[cfg(any(test, feature = "sim"))]
            self.record_step(
                slot,
                batches.into_iter().map(|batch| Output::Disk(DiskOp::Append { log, batch })),
                logs,
            );
        }
        for (at, start) in logs.trims.drain(..) {
            let Some(&ReplicaLog { slot, log }) = self.by_log.get(&at) else { continue };
            self.wake(slot);
            if let LocalReplica { serving: true, protocol: Some(protocol), trims, .. } = &mut *self.all[slot]
            {
                trims[log].get_or_insert(Trim { start, after: protocol.ends()[log] });
            }
        }
    }

    /// Starts opening a replica's files, if they are closed and may be opened.
    #[inline]
    pub(crate) fn open_files(&mut self, slot: usize, logs: &mut Logs, env: &Env) {
        let replica = &mut self.all[slot];
        if replica.salvage.is_some() && replica.is_sole_voter() {
            (replica.files, replica.failed, replica.damaged) = (None, false, false);
        }
        if replica.files.is_none()
            && !replica.failed
            && let Some(places) = replica.open_files(logs, env)
        {
            self.by_log.extend(places.into_iter().zip(0..).map(|(at, log)| (at, ReplicaLog { slot, log })));
        }
    }

    /// Passes the disk's events to the protocol. Returns whether there were any.
    pub(crate) fn poll_disk(&mut self, slot: usize, logs: &mut Logs, env: &Env) -> bool {
        let mut has_run = false;
        while let Some(event) = self.all[slot].files.as_mut().and_then(|files| files.disk.poll(logs)) {
            has_run = true;
            match &event {
                DiskEvent::Page { read, batches } => {
                    debug_assert!(self.all[slot].tracked.reads > 0, "a read ends with one page");
                    self.charge_page(slot, read, batches, logs.settings().rebuild, env);
                    self.reads_ended(slot, 1);
                }
                DiskEvent::Failed { .. } => self.reads_ended(slot, usize::MAX),
                _ => {}
            }
            self.all[slot].handle_disk(event, logs, &mut self.instances, env);
        }
        has_run
    }

    /// The protocol's outputs, unless the replica is still opening. Give the buffer back to `recycle`.
    #[inline]
    pub(crate) fn poll_protocol(&mut self, slot: usize, env: &Env) -> Option<Vec<Output>> {
        let LocalReplica { protocol: Some(protocol), trims, .. } = &mut *self.all[slot] else { return None };
        for (log, trim) in trims.iter_mut().enumerate() {
            trim.take_if(|trim| protocol.committed(log) >= trim.after && protocol.trim(log, trim.start));
        }
        let mut outputs = std::mem::take(&mut self.outputs);
        outputs.extend(protocol.poll(env.now));
        Some(outputs)
    }

    #[inline]
    pub(crate) fn recycle(&mut self, outputs: Vec<Output>) {
        self.outputs = outputs;
    }

    /// Carries out an output of the protocol, or returns it if it is for the shard's machine.
    #[inline]
    pub(crate) fn carry_out(
        &mut self,
        slot: usize,
        output: Output,
        logs: &mut Logs,
        env: &Env,
    ) -> Option<ForShard> {
        let replica = &mut *self.all[slot];
        let (files, protocol) = replica.files.as_ref().zip(replica.protocol.as_ref())?;
        match output {
            Output::Send { to, message } => {
                // All cores share a node id's reference count, so it is moved instead of cloned.
                if let Some(broker) = env.routes.cluster.brokers.get(&to)
                    && let Some(shard) = replica.route.key_at(&to)
                {
                    let peer = PeerCore { node: to, core: replica.route.core(broker.cores) };
                    self.outbox.push_back(Envelope { peer, shard, message });
                }
            }
            Output::Read(read) => {
                if let Some(peer) = env.routes.cluster.peer(&read.peer, &replica.route) {
                    self.read(slot, peer, read);
                }
            }
            Output::Disk(op) => {
                if let DiskOp::Trim { log, start } = op {
                    if LogRole::of(replica.stream.resource)[log] == LogRole::Records {
                        logs.roll_below(files.logs[log], start.end);
                    } else if !replica.serving {
                        fit_segments(logs, files.logs[log]);
                    }
                }
                replica.submit(op);
            }
            Output::Committed { log, .. } | Output::Released { log, .. } if replica.serving => {
                return Some(ForShard::Committed(files.logs[log], visible_at(protocol, log)));
            }
            Output::Confirmed { round } => return Some(ForShard::Confirmed(replica.id, round)),
            Output::PowerLost => {
                env.counters.add(Counter::QuorumLostPower, 1);
                tracing::warn!(
                    shard = replica.name(),
                    "a majority of replicas lost power; records that none had synced are gone"
                );
            }
            Output::Halted(Halt::Diverged) => {
                tracing::error!(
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
        None
    }

    /// Advances the standbys of a replica that is not serving. Returns its offer if it leads and they are current.
    #[inline]
    pub(crate) fn poll_lead(&mut self, slot: usize, logs: &mut Logs, env: &Env) -> Option<Lead> {
        let replica = &mut *self.all[slot];
        if replica.serving || !replica.advance_standbys(logs, &mut self.instances, env) {
            return None;
        }
        let (files, protocol) = replica.files.as_ref().zip(replica.protocol.as_ref())?;
        let is_committed = |log| protocol.committed(log) == protocol.ends()[log];
        // Records that an earlier leader trimmed must not reappear while this log adopts its start.
        let is_trimmed = |log: usize| {
            logs.log(files.logs[log]).is_none_or(|stored| stored.start() >= protocol.history(log).first().end)
        };
        (protocol.is_serving() && (0..LOGS).all(is_committed) && (0..LOGS).all(is_trimmed)).then(|| Lead {
            shard: replica.id,
            term: protocol.durable().ballot.term,
            time_ms: protocol.time_ms(),
        })
    }

    /// Ends the standbys, and returns what the machine can take over from them.
    pub(crate) fn take_projections(&mut self, slot: usize) -> Vec<Projection> {
        debug_assert!(
            self.all[slot].protocol().is_some_and(|protocol| {
                let mut standbys = self.all[slot].standbys.iter().zip(protocol.ends());
                standbys.all(|(standby, end)| standby.as_ref().is_none_or(|standby| standby.has_reached(end)))
            }),
            "a leader takes over only projections that reflect their whole logs"
        );
        let standbys = std::mem::take(&mut self.all[slot].standbys);
        standbys.into_iter().take(LOGS).filter_map(|standby| standby?.take()).collect()
    }

    /// Notes that the shard's machine has opened.
    pub(crate) fn start_serving(&mut self, slot: usize) {
        let replica = &mut *self.all[slot];
        assert!(!replica.serving, "a replica has one machine at a time");
        assert!(
            replica.protocol().is_some_and(|protocol| protocol.is_serving()),
            "a machine opens only on a serving leader"
        );
        replica.serving = true;
    }

    /// Requests that a majority confirms a serving replica as the leader. Returns the round that will.
    pub(crate) fn confirm(&mut self, slot: usize, env: &Env) -> u64 {
        self.wake(slot);
        let round = self.all[slot].protocol.as_mut().and_then(|protocol| protocol.confirm(env.steady_ms));
        round.expect("a machine is open only while its replica serves")
    }
}

impl LocalReplica {
    /// Whether it has nothing left to write.
    pub(crate) fn is_stored(&self, logs: &Logs) -> bool {
        let is_stored =
            |files: &Files| files.disk.is_idle() && files.logs.iter().all(|at| logs.at_rest(*at).is_some());
        self.files.as_ref().is_some_and(is_stored)
    }
}

/// Keeps a follower's segments small enough for the leader's compaction to free them.
fn fit_segments(logs: &mut Logs, at: LogAt) {
    logs.fit_segments(at, logs.log(at).map_or(0, |log| log.disk_bytes() / 8));
}
