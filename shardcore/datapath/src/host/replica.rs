//! One local replica: joins the protocol to its disk and its standbys. Scope: from its first route until its logs are deleted.
//! Invariants: it has standbys exactly while its shard's machine is closed; it outlives its route, so that it never forgets
//! a disk operation in flight.
//! Not here: links, timers and serving (`replicas`, `replicate`).

use std::sync::Arc;

use felix_logstore::record::{Batch, BatchKind};
use felix_replica::{DiskOp, Halt, LOGS, Message, Replica};
use felix_runtime::clock::Tick;
use felix_wire::control::{RandomId, Salvage, Traffic};
use felix_wire::id::{Generation, NodeId, Offset};

use super::Shared;
use super::commit::committed_by;
use super::standbys::Unloaded;
use crate::cluster::{Phase, ReplicaReport, ReplicaRoute};
use crate::count::load::request_work;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logging::log;
use crate::shard::instance::Instance;
use crate::shard::standby::{Projection, Standby};
use crate::snapshot::StreamRoute;
use crate::store::replica_disk::{DiskEvent, Identity, ReplicaDisk};
use crate::store::{LogAt, Store};

/// The standby for the state of atomic commits follows those of the logs. It shares the first log.
const STATE: usize = LOGS;

/// This core's replica of one shard.
pub(super) struct LocalReplica {
    pub id: ShardId,
    pub node: NodeId,
    pub stream: Arc<StreamRoute>,
    pub route: Arc<ReplicaRoute>,
    pub files: Option<Files>,
    /// Present once the files are open.
    pub protocol: Option<Replica>,
    /// Its files cannot be used until the broker restarts.
    pub failed: bool,
    /// Its logs have lost records, and only a rebuild can restore them.
    pub damaged: bool,
    /// The records that it has found damaged on every member.
    pub lost_records: u64,
    /// It has failed because its logs were repaired offline, and opens again if it becomes the sole voter.
    pub salvage: Option<Salvage>,
    /// A fence that arrived before the files were open.
    pub early: Option<(NodeId, Message)>,
    /// The shard's machine is open.
    pub serving: bool,
    /// It is about to move to another core, and ignores its peers.
    pub leaving: bool,
    pub standbys: [Option<Standby>; LOGS + 1],
    pub trims: [Option<Trim>; LOGS],
    pub tracked: Tracked,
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
    pub fn new(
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
            leaving: false,
            standbys: Default::default(),
            trims: [None; LOGS],
            tracked: Tracked::default(),
        }
    }

    pub fn term(&self) -> Generation {
        self.route.assignment.ballot.term
    }

    /// Names the shard in log lines.
    pub fn name(&self) -> String {
        let name = &self.stream.name;
        format!("{}/{}/{}/{}", name.tenant, name.namespace, name.stream, self.id.shard.get())
    }

    /// Starts opening its logs, once the admin thread has granted both.
    pub fn open_files(&mut self, shared: &mut Shared, env: &Env) -> Option<[LogAt; LOGS]> {
        let (keys, store) = (self.route.logs, shared.store.as_ref()?);
        if let Some(why) = keys.iter().find_map(|key| store.refused.get(key)) {
            self.damaged = true;
            self.fail(why);
            return None;
        }
        // A slow disk can keep a log here after its move has timed out. Its release would end the replica for good.
        let stays = |key| store.find(key).is_some_and(|at| !store.is_leaving(at));
        if !keys.iter().all(|key| shared.granted.contains_key(key) || stays(*key)) {
            return None;
        }
        let roles = LogRole::of(self.stream.resource);
        let [Some(first), Some(second)] =
            [0, 1].map(|log| shared.bring_log(keys[log], roles[log], &self.stream))
        else {
            self.fail("the core has too many logs; add cores or brokers");
            return None;
        };
        let (logs, store, converts) = ([first, second], shared.store.as_mut()?, self.converts());
        if converts && logs.iter().filter(|at| !store.bring_to_rest(**at)).count() > 0 {
            return None;
        }
        // A process creates one replica per shard and salt, so these two make a unique id.
        let (fresh, id_mask) = (env.boot ^ self.route.salt, env.routes.cluster.id_mask);
        let alone = self.is_sole_voter();
        self.salvage = salvage_of(logs, id_mask, store).filter(|_| !alone);
        let identity = Identity { fresh, id_mask, first_term: self.route.first_term, converts, alone };
        self.files = Some(Files { logs, disk: ReplicaDisk::open(logs, identity, store) });
        self.measure(store);
        Some(logs)
    }

    pub fn is_sole_voter(&self) -> bool {
        let assignment = &self.route.assignment;
        matches!(&assignment.voters[..], [voter] if voter.node == self.node)
            && assignment.next_voters.is_empty()
    }

    /// Whether it is to take over the logs of an unreplicated shard.
    pub fn converts(&self) -> bool {
        let assignment = &self.route.assignment;
        self.route.first_term > Generation(0)
            && assignment.voters.is_empty()
            && assignment.leader == self.node
    }

    /// Updates the size that it reports.
    pub fn measure(&mut self, store: &Store) {
        let logs = || self.files.iter().flat_map(|files| files.logs).filter_map(|at| store.log(at));
        self.tracked.log_bytes = logs().map(|log| log.disk_bytes()).sum();
        self.tracked.used_bytes = logs().map(|log| log.used_bytes()).sum();
    }

    /// Passes its assignment to the protocol, once it has both and the shard has voters.
    pub fn assign(&mut self) {
        if let Some(protocol) = self.protocol.as_mut().filter(|_| !self.route.assignment.voters.is_empty()) {
            protocol.assign(self.route.assignment.clone());
        }
    }

    pub fn handle_disk(&mut self, event: DiskEvent, shared: &mut Shared, env: &Env) {
        match (event, &mut self.protocol) {
            (DiskEvent::Opened { state, histories }, protocol) => {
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
            (DiskEvent::Appended { log, batch }, _) => self.appended(log, &batch, shared),
            (DiskEvent::Settled { log, end }, Some(protocol)) => protocol.settled(log, end),
            (DiskEvent::Synced, Some(protocol)) => protocol.synced(),
            (DiskEvent::Page { read, batches }, Some(protocol)) => protocol.page_read(&read, batches),
            (_, None) => {}
        }
    }

    pub fn submit(&mut self, op: DiskOp) {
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

    /// Brings the standbys up to the commit offsets. Returns whether those that a leader needs have applied the whole logs.
    pub fn advance_standbys(&mut self, shared: &mut Shared, env: &Env) -> bool {
        let (Some(protocol), Some(files)) = (&self.protocol, &self.files) else { return false };
        if protocol.is_cutting() {
            return false;
        }
        let roles = LogRole::of(self.stream.resource);
        for (index, slot) in self.standbys.iter_mut().enumerate() {
            let committed = committed_by(protocol, index % LOGS);
            while slot
                .as_mut()
                .zip(shared.store.as_mut())
                .is_none_or(|(standby, store)| !standby.advance(committed, store))
            {
                *slot = roles.get(index).and_then(|role| {
                    shared.open_standby(self.id, files.logs[index], |start| {
                        Projection::new(*role, start, env.limits.groups)
                    })
                });
                if slot.is_none() {
                    break;
                }
            }
        }
        self.standbys.iter().flatten().zip(protocol.ends()).all(|(standby, end)| standby.has_reached(end))
    }

    /// What it is doing, once its files are open or have failed.
    pub fn phase(&self) -> Option<Phase> {
        match self.protocol.as_ref().map(Replica::phase) {
            Some(Phase::Serving | Phase::HandingOver) if !self.serving => Some(Phase::Recovering),
            None if self.failed => Some(Phase::Halted(Halt::DiskFailed)),
            phase => phase,
        }
    }

    pub fn report(&self) -> Option<ReplicaReport> {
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

    pub fn fail(&mut self, why: &str) {
        let until = if self.damaged { "it is rebuilt" } else { "the broker restarts" };
        log!(ERROR, shard = self.name(), "a replica has stopped until {until}: {why}");
        self.failed = true;
        if let Some(protocol) = &mut self.protocol {
            protocol.halt(Halt::DiskFailed);
        }
    }

    fn appended(&mut self, log: usize, batch: &Batch, shared: &mut Shared) {
        self.tracked.work += request_work(batch.bytes().len(), 0);
        let Some(files) =
            self.files.as_ref().filter(|_| !self.protocol.as_ref().is_some_and(Replica::is_cutting))
        else {
            return;
        };
        if batch.head().kind == BatchKind::Commit && self.standbys[STATE].is_none() {
            self.standbys[STATE] = shared.open_standby(self.id, files.logs[0], Projection::state);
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

impl Shared {
    fn open_standby(
        &mut self,
        id: ShardId,
        at: LogAt,
        projection: impl FnOnce(Offset) -> Projection,
    ) -> Option<Standby> {
        self.instances += 1;
        let instance = Instance { id, generation: Generation(0), number: self.instances };
        Some(Standby::open(instance, at, projection, self.store.as_mut()?))
    }
}

/// What a replica holds, if one of its logs is marked as damaged.
fn salvage_of(logs: [LogAt; LOGS], id_mask: u64, store: &Store) -> Option<Salvage> {
    let log = store.log(logs[0])?;
    let (first, second) = (log.replica()?, store.log(logs[1])?.replica()?);
    let id = first.voter.id.filter(|id| second.voter.id == Some(*id) && (first.damaged || second.damaged))?;
    let records = log.holes().count_records(log.start()..log.durable_end());
    Some(Salvage { replica: RandomId(id ^ id_mask), end: log.durable_end().0, records })
}
