//! One local replica: joins the protocol to its disk and its standbys. Scope: from its first route until its logs are deleted.
//! Invariants: it has standbys exactly while its shard's machine is closed; it outlives its route, so that it never forgets
//! a disk operation in flight.
//! Not here: links, timers and serving (`Replicas`).

use std::sync::Arc;

use felix_control::{RandomId, Salvage, Traffic};
use felix_logstore::record::Batch;
use felix_replica::{DiskOp, Halt, LOGS, Message, Replica};
use felix_runtime::clock::Tick;
use felix_wire::id::{Generation, NodeId, Offset};

use super::standbys::Unloaded;
use crate::admin_messages::StreamRoute;
use crate::cluster::{Phase, ReplicaReport, ReplicaRoute};
use crate::count::load::request_work;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logs::commit::committed_by;
use crate::logs::replica_disk::{DiskEvent, Identity, ReplicaDisk};
use crate::logs::{LogAt, Logs};
use crate::shard::instance::Instance;
use crate::shard::standby::{Projection, Standby};

/// The standby for the state of atomic commits follows those of the logs. It shares the first log.
const STATE: usize = LOGS;

/// This core's replica of one shard.
pub(crate) struct LocalReplica {
    pub(super) id: ShardId,
    pub(super) node: NodeId,
    pub(super) stream: Arc<StreamRoute>,
    pub(super) route: Arc<ReplicaRoute>,
    pub(super) files: Option<Files>,
    /// Present once the files are open.
    pub(super) protocol: Option<Replica>,
    /// Its files cannot be used until the broker restarts.
    pub(super) failed: bool,
    /// Its logs have lost records, and only a rebuild can restore them.
    pub(super) damaged: bool,
    /// The records that it has found damaged on every member.
    pub(super) lost_records: u64,
    /// It has failed because its logs were repaired offline, and opens again if it becomes the sole voter.
    pub(super) salvage: Option<Salvage>,
    /// A fence that arrived before the files were open.
    pub(super) early: Option<(NodeId, Message)>,
    /// The shard's machine is open.
    pub(super) serving: bool,
    /// That machine has claims for the successor which the protocol has not seen yet.
    pub(super) saving_claims: bool,
    /// It is about to move to another core, and ignores its peers.
    pub(super) leaving: bool,
    pub(super) standbys: [Option<Standby>; LOGS + 1],
    pub(super) trims: [Option<Trim>; LOGS],
    pub(super) tracked: Tracked,
    /// A step of it has been recorded.
    #[cfg(any(test, feature = "sim"))]
    pub(super) has_stepped: bool,
}

pub(super) struct Files {
    pub logs: [LogAt; LOGS],
    pub disk: ReplicaDisk,
}

/// A new start for a log. It waits until `after` is committed, since earlier writes may have replaced what it drops.
#[derive(Clone, Copy)]
pub(super) struct Trim {
    pub start: Offset,
    pub after: Offset,
}

/// What the core's queues and totals hold for a replica.
#[derive(Default)]
pub(super) struct Tracked {
    pub due: bool,
    pub changed: bool,
    pub timer: Option<Tick>,
    pub queued_bytes: usize,
    /// The volume that those bytes wait for.
    pub volume: u16,
    pub reads: usize,
    /// The log has damaged segments that are not replaced yet, or is being searched for more.
    pub repairing: [bool; LOGS],
    /// The latest order to verify the log that has found it sound.
    pub verified: [u64; LOGS],
    /// Appended bytes that no page for a learner has been credited with.
    pub live_bytes: usize,
    pub log_bytes: u64,
    pub used_bytes: u64,
    /// What it has appended as a follower since the last measurement.
    pub work: Traffic,
    pub reported: Option<ReplicaReport>,
    pub unloaded: Option<Unloaded>,
}

impl LocalReplica {
    pub(super) fn new(
        id: ShardId,
        node: NodeId,
        stream: Arc<StreamRoute>,
        route: Arc<ReplicaRoute>,
    ) -> LocalReplica {
        LocalReplica {
            id,
            node,
            stream,
            route,
            files: None,
            protocol: None,
            failed: false,
            damaged: false,
            lost_records: 0,
            salvage: None,
            early: None,
            serving: false,
            saving_claims: false,
            leaving: false,
            standbys: Default::default(),
            trims: [None; LOGS],
            tracked: Tracked::default(),
            #[cfg(any(test, feature = "sim"))]
            has_stepped: false,
        }
    }

    pub(super) fn term(&self) -> Generation {
        self.route.assignment.ballot.term
    }

    pub(crate) fn id(&self) -> ShardId {
        self.id
    }

    /// Present once its files are open.
    #[inline]
    pub(crate) fn protocol(&self) -> Option<&Replica> {
        self.protocol.as_ref()
    }

    /// Whether the shard's machine is open.
    pub(crate) fn is_serving(&self) -> bool {
        self.serving
    }

    /// Whether that machine must close, because the protocol has stopped serving.
    #[inline]
    pub(crate) fn is_deposed(&self) -> bool {
        self.serving && !self.protocol().is_some_and(Replica::is_serving)
    }

    /// Whether it has paused for a handover.
    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.protocol().is_some_and(Replica::is_paused)
    }

    pub(crate) fn is_ordered_to_verify(&self) -> bool {
        self.route.verification != 0
    }

    /// Notes that the shard's machine has closed.
    pub(crate) fn stop_serving(&mut self) {
        (self.serving, self.saving_claims, self.trims) = Default::default();
    }

    pub(crate) fn resign(&mut self) {
        self.protocol.iter_mut().for_each(Replica::resign);
    }

    /// Names the shard in log lines.
    pub(crate) fn name(&self) -> String {
        let name = &self.stream.name;
        format!("{}/{}/{}/{}", name.tenant, name.namespace, name.stream, self.id.shard.get())
    }

    /// Starts opening its logs, once the admin thread has granted both.
    pub(super) fn open_files(&mut self, logs: &mut Logs, env: &Env) -> Option<[LogAt; LOGS]> {
        let keys = self.route.logs;
        if let Some(why) = keys.iter().find_map(|key| logs.refused.get(key)) {
            self.damaged = true;
            self.fail(why);
            return None;
        }
        // A slow disk can keep a log here after its move has timed out. Its release would end the replica for good.
        let stays = |key| logs.find(key).is_some_and(|at| !logs.is_leaving(at));
        if !keys.iter().all(|key| logs.granted(*key).is_some() || stays(*key)) {
            return None;
        }
        let roles = LogRole::of(self.stream.resource);
        let [Some(first), Some(second)] =
            [0, 1].map(|log| logs.open_granted(keys[log], roles[log], self.stream.log))
        else {
            self.fail("the core has too many logs; add cores or brokers");
            return None;
        };
        let (places, converts) = ([first, second], self.converts());
        if converts && places.iter().filter(|at| !logs.bring_to_rest(**at)).count() > 0 {
            return None;
        }
        // A process creates one replica per shard and salt, so these two make a unique id.
        let (fresh, id_mask) = (env.boot ^ self.route.salt, env.routes.cluster.id_mask);
        let alone = self.is_sole_voter();
        self.salvage = salvage_of(places, id_mask, logs).filter(|_| !alone);
        let identity = Identity { fresh, id_mask, first_term: self.route.first_term, converts, alone };
        self.files = Some(Files { logs: places, disk: ReplicaDisk::open(places, identity, logs) });
        self.measure(logs);
        Some(places)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        let assignment = &self.route.assignment;
        matches!(&assignment.voters[..], [voter] if voter.node == self.node)
            && assignment.next_voters.is_empty()
    }

    /// Whether it is to take over the logs of an unreplicated shard.
    pub(super) fn converts(&self) -> bool {
        let assignment = &self.route.assignment;
        self.route.first_term > Generation(0)
            && assignment.voters.is_empty()
            && assignment.leader == self.node
    }

    /// Updates the size that it reports.
    pub(super) fn measure(&mut self, logs: &Logs) {
        let open = || self.files.iter().flat_map(|files| files.logs).filter_map(|at| logs.log(at));
        self.tracked.log_bytes = open().map(|log| log.disk_bytes()).sum();
        self.tracked.used_bytes = open().map(|log| log.used_bytes()).sum();
    }

    /// Passes its assignment to the protocol, once it has both and the shard has voters.
    pub(super) fn assign(&mut self) {
        if let Some(protocol) = self.protocol.as_mut().filter(|_| !self.route.assignment.voters.is_empty()) {
            protocol.assign(self.route.assignment.clone());
        }
    }

    pub(super) fn handle_disk(&mut self, event: DiskEvent, logs: &mut Logs, instances: &mut u64, env: &Env) {
        match (event, &mut self.protocol) {
            (DiskEvent::Opened { state, histories }, protocol) => {
                debug_assert!(
                    protocol.is_none(),
                    "a running protocol is never replaced, or it would forget its promises"
                );
                let protocol = protocol.insert(Replica::new(self.node.clone(), env.boot, state, histories));
                if let Some((from, fence)) = self.early.take() {
                    protocol.receive(&from, fence);
                }
                self.assign();
            }
            (DiskEvent::Failed { why, damaged }, _) => {
                self.damaged |= damaged;
                self.fail(&why);
            }
            (DiskEvent::Appended { log, batch }, _) => self.appended(log, &batch, logs, instances),
            (DiskEvent::Settled { log, end }, Some(protocol)) => protocol.settled(log, end),
            (DiskEvent::Synced, Some(protocol)) => protocol.synced(),
            (DiskEvent::Page { read, batches }, Some(protocol)) => protocol.page_read(&read, batches),
            (_, None) => debug_assert!(false, "a disk reports progress only after it has opened"),
        }
    }

    pub(super) fn submit(&mut self, op: DiskOp) {
        if cfg!(debug_assertions) {
            self.check_op(&op);
        }
        let Some(files) = &mut self.files else { return };
        if let DiskOp::Truncate { log, end } = op {
            for standby in self.standbys.iter_mut().skip(log).step_by(LOGS) {
                standby.take_if(|standby| standby.depends_on(end));
                standby.iter_mut().for_each(|standby| standby.truncated(end));
            }
        } else if let DiskOp::Reset { log, .. } = op {
            self.standbys.iter_mut().skip(log).step_by(LOGS).for_each(|standby| *standby = None);
        }
        files.disk.push(op);
    }

    /// Panics if an operation would lose a committed record. Peers influence operations, so only debug builds call it.
    fn check_op(&self, op: &DiskOp) {
        let Some(protocol) = &self.protocol else { return };
        match *op {
            DiskOp::Truncate { log, end } => {
                assert!(end >= protocol.committed(log), "nothing committed is truncated")
            }
            DiskOp::Trim { log, start } => {
                assert!(start.end <= protocol.committed(log), "a trim removes only committed records")
            }
            DiskOp::Append { .. } | DiskOp::Reset { .. } | DiskOp::Sync(_) => {}
        }
        assert!(
            !self.serving || matches!(op, DiskOp::Trim { .. } | DiskOp::Sync(_)),
            "only its machine changes the end of a served log"
        );
    }

    /// Brings the standbys up to the commit offsets. Returns whether those that a leader needs have applied the whole logs.
    pub(super) fn advance_standbys(&mut self, logs: &mut Logs, instances: &mut u64, env: &Env) -> bool {
        let (Some(protocol), Some(files)) = (&self.protocol, &self.files) else { return false };
        if protocol.is_cutting() {
            return false;
        }
        let roles = LogRole::of(self.stream.resource);
        for (index, slot) in self.standbys.iter_mut().enumerate() {
            let committed = committed_by(protocol, index % LOGS);
            while slot.as_mut().is_none_or(|standby| !standby.advance(committed, logs)) {
                *slot = roles.get(index).map(|role| {
                    let projection = |start| Projection::new(*role, start, env.limits.groups);
                    Standby::open(next_instance(self.id, instances), files.logs[index], projection, logs)
                });
                if slot.is_none() {
                    break;
                }
            }
        }
        self.standbys.iter().flatten().zip(protocol.ends()).all(|(standby, end)| standby.has_reached(end))
    }

    /// What it is doing, once its files are open or have failed.
    pub(super) fn phase(&self) -> Option<Phase> {
        match self.protocol.as_ref().map(Replica::phase) {
            Some(Phase::Serving | Phase::HandingOver) if !self.serving => Some(Phase::Recovering),
            Some(Phase::HandingOver) if self.saving_claims => Some(Phase::Serving),
            None if self.failed => Some(Phase::Halted(Halt::DiskFailed)),
            phase => phase,
        }
    }

    pub(super) fn report(&self) -> Option<ReplicaReport> {
        let (protocol, order) = (self.protocol.as_ref(), self.route.verification);
        let repairing = self.tracked.repairing.contains(&true);
        let is_verified = self.tracked.verified == [order; LOGS] && !repairing && !self.damaged;
        Some(ReplicaReport {
            shard: self.id,
            replica: protocol.map(|protocol| protocol.durable().replica),
            term: self.term(),
            phase: self.phase()?,
            intact: protocol.is_some_and(|protocol| protocol.durable().intact),
            ends: protocol.map(Replica::ends).unwrap_or_default(),
            last_terms: std::array::from_fn(|log| {
                protocol.map_or(Generation(0), |protocol| protocol.history(log).last().term)
            }),
            committed: std::array::from_fn(|log| {
                protocol.map_or(Offset(0), |protocol| protocol.committed(log))
            }),
            followers: protocol.map(Replica::followers).unwrap_or_default(),
            salt: self.route.salt,
            bytes: self.tracked.log_bytes,
            used_bytes: self.tracked.used_bytes,
            damaged: self.damaged,
            repairing,
            lost_records: self.lost_records,
            salvage: self.salvage,
            loading: self.standbys.iter().flatten().any(Standby::is_reading),
            reconfigured: protocol.and_then(Replica::reconfigured),
            verified: if is_verified { order } else { 0 },
        })
    }

    /// Requests a rebuild. A leader stops at once if it can, so that its readers resume on a sound replica.
    pub(crate) fn mark_damaged(&mut self) {
        if !std::mem::replace(&mut self.damaged, true) {
            tracing::warn!(shard = self.name(), "a replica is damaged, and will be rebuilt from the others");
        }
        if self.serving && self.protocol.as_ref().is_some_and(Replica::is_dispensable) {
            self.fail("its log is damaged");
        }
    }

    /// Loads the shard again if a new gap in this log may hide a cache's keys, or the end of a stream's records.
    pub(crate) fn reload(&mut self, log: usize) {
        if matches!(LogRole::of(self.stream.resource)[log], LogRole::Cache | LogRole::Records) {
            self.standbys[log] = None;
            self.resign();
        }
    }

    pub(super) fn fail(&mut self, why: &str) {
        let until = if self.damaged { "it is rebuilt" } else { "the broker restarts" };
        tracing::error!(shard = self.name(), "a replica has stopped until {until}: {why}");
        self.failed = true;
        if let Some(protocol) = &mut self.protocol {
            protocol.halt(Halt::DiskFailed);
        }
    }

    fn appended(&mut self, log: usize, batch: &Batch, logs: &mut Logs, instances: &mut u64) {
        self.tracked.work += request_work(batch.bytes().len(), 0);
        let Some(files) =
            self.files.as_ref().filter(|_| !self.protocol.as_ref().is_some_and(Replica::is_cutting))
        else {
            return;
        };
        if batch.head().kind.has_state() && self.standbys[STATE].is_none() {
            self.standbys[STATE] = Some(Standby::open(
                next_instance(self.id, instances),
                files.logs[0],
                Projection::state,
                logs,
            ));
            if let [Some(producers), .., Some(state)] = &mut self.standbys {
                state.skip_plain_spans(producers);
            }
        }
        self.standbys
            .iter_mut()
            .skip(log)
            .step_by(LOGS)
            .flatten()
            .for_each(|standby| standby.appended(batch));
    }
}

fn next_instance(id: ShardId, instances: &mut u64) -> Instance {
    *instances += 1;
    Instance { id, generation: Generation(0), number: *instances }
}

/// What a replica holds, if one of its logs is marked as damaged.
fn salvage_of(places: [LogAt; LOGS], id_mask: u64, logs: &Logs) -> Option<Salvage> {
    let log = logs.log(places[0])?;
    let (first, second) = (log.replica()?, logs.log(places[1])?.replica()?);
    let id = first.voter.id.filter(|id| second.voter.id == Some(*id) && (first.damaged || second.damaged))?;
    let records = log.holes().count_records(log.start()..log.durable_end());
    Some(Salvage { replica: RandomId(id ^ id_mask), end: log.durable_end().0, records })
}
