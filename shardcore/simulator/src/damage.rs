//! Damage at rest: flips bytes of committed, synced batches in the segments of a cluster, and checks that they are
//! repaired. Scope: one per cluster.
//! Invariants: every batch keeps a sound copy on a broker that keeps its disks; damage excuses only a request to retry.
//! Not here: losses, gaps and dead letters, which the workloads check as always.

mod segments;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use felix_datapath::admin_messages::{salted, unsalted};
use felix_datapath::host::ReplicaStep;
use felix_datapath::id::{LogRole, ShardId};
use felix_logstore::checksum::Epoch;
use felix_logstore::id::ShardKey;
use felix_logstore::record::{BATCH_HEAD_BYTES, BatchHead, BatchKind};
use felix_logstore::segment::format::SEGMENT_HEAD_BYTES;
use felix_replica::LOGS;
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;
use felix_wire::id::{Offset, ShardIndex};

use self::segments::{Segment, StoredBatch};
use crate::broker::Broker;
use crate::cluster_plan::{self, ClusterFault};
use crate::plan::{Plan, ScheduledEvent, before, on};
use crate::storage_plan::End;
use crate::trace::Trace;

/// The wait after a strike that found no batch to damage.
const RETRY: Duration = Duration::from_millis(150);

/// When one log is damaged, on one replica or on all of them.
#[derive(Clone, Debug)]
pub struct DamagePlan {
    pub strikes: VecDeque<Tick>,
}

/// Adds damage to a cluster's plan, and restarts around it.
pub(crate) fn add(plan: &mut Plan, rng: &mut SimRng) {
    if plan.brokers == 1 {
        return;
    }
    let mut strikes: Vec<_> = (0..2 + rng.below(6)).map(|_| before(rng, plan.heal_at)).collect();
    strikes.sort();
    // A restart moves small batches from the commit file to segments, and makes the broker read its logs.
    for broker in 0..plan.brokers {
        let at = strikes[rng.below(strikes.len() as u64) as usize];
        let how = if on(rng) { End::Kill } else { End::Stop };
        let fault = ClusterFault::Restart { how, down: rng.duration(RETRY * 2) };
        plan.events.extend(on(rng).then_some((at, ScheduledEvent::Cluster { broker, fault })));
    }
    plan.damage = Some(DamagePlan { strikes: strikes.into() });
}

/// The damage done so far, and what the replicas have committed.
pub(crate) struct Damage {
    strikes: VecDeque<Tick>,
    rng: SimRng,
    /// Without the scrub, damage stays until a reader meets it.
    scrubs: bool,
    /// The broker that may lose its files, so that its copies do not count.
    victim: Option<usize>,
    /// The same for the broker whose replicas are being dropped.
    pub leaver: Option<usize>,
    /// By machine and shard.
    replicas: BTreeMap<(u8, ShardKey), Replica>,
    hits: Vec<Hit>,
    met: BTreeMap<&'static str, u64>,
}

/// A replica as of its last step.
struct Replica {
    salt: u64,
    id_mask: u64,
    committed: [Range<Offset>; LOGS],
}

/// One of a shard's logs, on any broker.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Log {
    id: ShardId,
    shard: ShardKey,
    index: usize,
    key: ShardKey,
    role: LogRole,
}

/// One broker's files of a log.
#[derive(Default)]
struct LogFiles {
    segments: Vec<Segment>,
    committed: Range<Offset>,
}

/// A damaged batch.
#[derive(Debug)]
struct Hit {
    broker: usize,
    log: Log,
    epoch: Epoch,
    head: BatchHead,
    /// Its file is gone. A wiped broker repeats its random numbers, so a new segment can have the same epoch.
    is_wiped: bool,
}

impl Damage {
    pub(crate) fn new(plan: &Plan) -> Option<Damage> {
        Some(Damage {
            strikes: plan.damage.as_ref()?.strikes.clone(),
            rng: SimRng::new(plan.seed ^ 0xda3a_fe11),
            scrubs: plan.storage.as_ref()?.scrubs,
            victim: cluster_plan::victim(plan).map(usize::from),
            leaver: None,
            replicas: BTreeMap::new(),
            hits: Vec::new(),
            met: BTreeMap::new(),
        })
    }

    pub(crate) fn observe(&mut self, broker: &Broker, step: &ReplicaStep) {
        let committed = std::array::from_fn(|log| step.histories[log].first().end..step.committed[log]);
        let replica = Replica { salt: step.salt, id_mask: broker.id_mask, committed };
        self.replicas.insert((broker.machine.index, step.shard), replica);
    }

    pub(crate) fn note_wipe(&mut self, broker: usize) {
        self.hits.iter_mut().for_each(|hit| hit.is_wiped |= hit.broker == broker);
    }

    /// Damages one log, if a strike is due.
    pub(crate) fn strike(&mut self, brokers: &mut [Broker], now: Tick, trace: &mut Trace) {
        if self.strikes.pop_front_if(|at| *at <= now).is_none() {
            return;
        }
        let (mut logs, count) = (logs(&brokers[0]), brokers.len());
        let (first, wanted) =
            (self.rng.below(count as u64) as usize, if on(&mut self.rng) { count } else { 1 });
        while !logs.is_empty() {
            let log = logs.swap_remove(self.rng.below(logs.len() as u64) as usize);
            let files: Vec<_> = brokers.iter().map(|broker| self.files(broker, log)).collect();
            let damage = |index: usize| {
                let (segment, batch) = self.choose(index, log, &files, None)?;
                self.hit(brokers, (index, log), (segment, batch), now, trace)
            };
            let damaged = (first..count).chain(0..first).filter_map(damage).take(wanted).count();
            if damaged > 0 {
                self.count(event_of(log.role), true);
                return self.count("damage on every replica", damaged == count);
            }
        }
        self.strikes.push_front(now + RETRY);
    }

    /// Damages one batch of each log of `shards` on every broker but `leaver`, whose replicas are about to be deleted. Its
    /// copies do not count until it votes again.
    pub(crate) fn strike_all_but(
        &mut self,
        leaver: usize,
        shards: &[ShardId],
        brokers: &mut [Broker],
        now: Tick,
        trace: &mut Trace,
    ) {
        for log in logs(&brokers[0]).into_iter().filter(|log| shards.contains(&log.id)) {
            let files: Vec<_> = brokers.iter().map(|broker| self.files(broker, log)).collect();
            let mut first = None;
            let damage = |index: usize| {
                let (segment, batch) = self.choose(index, log, &files, first)?;
                first.get_or_insert(&batch.head);
                self.hit(brokers, (index, log), (segment, batch), now, trace)
            };
            let damaged = (0..files.len()).filter(|index| *index != leaver).filter_map(damage).count();
            self.count("damage on every replica that stays", damaged == files.len() - 1);
        }
        self.leaver = Some(leaver);
    }

    fn hit(
        &mut self,
        brokers: &mut [Broker],
        (broker, log): (usize, Log),
        (segment, batch): (&Segment, &StoredBatch),
        now: Tick,
        trace: &mut Trace,
    ) -> Option<()> {
        let byte = self.flip(&mut brokers[broker], segment, batch)?;
        trace.note(now, event_of(log.role), [broker as u64, batch.head.base.0, byte]);
        self.hits.push(Hit { broker, log, epoch: segment.epoch, head: batch.head, is_wiped: false });
        Some(())
    }

    /// Describes a batch that a skip has replaced, or that the scrub should get repaired.
    pub(crate) fn unrepaired(&self, brokers: &[Broker]) -> Option<String> {
        let logs = logs(&brokers[0]);
        let is_damaged = |hit: &&Hit| {
            let (files, base) = (self.files(&brokers[hit.broker], hit.log), hit.head.base);
            let lacks_it = |segment: &Segment| {
                self.scrubs
                    && !hit.is_wiped
                    && segment.epoch == hit.epoch
                    && segment.offsets.contains(&base)
                    && !segment.batches.iter().any(|batch| overlap(&batch.head, &hit.head))
            };
            let drops_it = |head: &BatchHead| {
                head.kind == BatchKind::Skip
                    && head.kind != hit.head.kind
                    && head.generation == hit.head.generation
                    && overlap(head, &hit.head)
            };
            files.batches().any(|(_, batch)| drops_it(&batch.head))
                || hit.head.end() > files.committed.start && files.segments.iter().any(lacks_it)
        };
        let hit = self.hits.iter().filter(|hit| logs.contains(&hit.log)).find(is_damaged)?;
        Some(format!("a batch was not restored: {hit:?}"))
    }

    /// Named counts of what the run exercised.
    pub(crate) fn met(&self) -> BTreeMap<&'static str, u64> {
        self.met.clone()
    }

    fn count(&mut self, event: &'static str, happened: bool) {
        *self.met.entry(event).or_default() += u64::from(happened);
    }

    fn files(&self, broker: &Broker, log: Log) -> LogFiles {
        let replica = self.replicas.get(&(broker.machine.index, log.shard));
        let replica = replica
            .filter(|replica| replica.id_mask == broker.id_mask && !replica.committed[log.index].is_empty());
        let Some((replica, storage)) = replica.zip(broker.storage.as_ref()) else {
            return LogFiles::default();
        };
        let segments = segments::read(&storage.disks.machine.synced_image(), salted(log.key, replica.salt));
        LogFiles { segments, committed: replica.committed[log.index].clone() }
    }

    /// Picks a batch of `broker` for which another broker has a copy that was never damaged. It overlaps `like`.
    fn choose<'a>(
        &mut self,
        broker: usize,
        log: Log,
        files: &'a [LogFiles],
        like: Option<&BatchHead>,
    ) -> Option<(&'a Segment, &'a StoredBatch)> {
        let keeps = |other: usize, head: &BatchHead| {
            let copies =
                files[other].batches().map(|(_, batch)| &batch.head).filter(|copy| overlap(copy, head));
            let covered: u64 =
                copies.map(|copy| copy.end().min(head.end()).0 - copy.base.max(head.base).0).sum();
            let was_hit = |hit: &Hit| hit.broker == other && hit.log == log && overlap(&hit.head, head);
            covered == u64::from(head.count) && !self.hits.iter().any(was_hit)
        };
        let excluded = [Some(broker), self.victim, self.leaver];
        let keepers = (0..files.len()).filter(|other| !excluded.contains(&Some(*other)));
        let proven = files[broker].proven_durable();
        let eligible = |head: &BatchHead| {
            head.end() <= proven
                && like.is_none_or(|like| overlap(head, like))
                && keepers.clone().any(|other| keeps(other, head))
        };
        let candidates: Vec<_> = files[broker].batches().filter(|(_, batch)| eligible(&batch.head)).collect();
        candidates.get(self.rng.below(candidates.len().max(1) as u64) as usize).copied()
    }

    /// Changes one byte of the header or the records, and returns its position in the batch.
    fn flip(&mut self, broker: &mut Broker, segment: &Segment, batch: &StoredBatch) -> Option<u64> {
        let head_bytes = BATCH_HEAD_BYTES as u64;
        let reach = if on(&mut self.rng) { head_bytes } else { batch.bytes.end - batch.bytes.start };
        let byte = self.rng.below(reach);
        let at = batch.bytes.start + byte;
        let flipped = segment.bytes[at as usize] ^ (1 + self.rng.below(255) as u8);
        broker.storage.as_mut()?.disks.machine.damage(&segment.path, at, &[flipped]).ok()?;
        self.count(if byte < head_bytes { "damaged headers" } else { "damaged bodies" }, true);
        self.count("damage while stopped", broker.is_down());
        // A segment's first hit may also damage its header. Recovery corrects one byte, but no more.
        if byte.is_multiple_of(2) && self.hits.iter().all(|hit| hit.epoch != segment.epoch) {
            let at = (at + u64::from(flipped)) % SEGMENT_HEAD_BYTES as u64;
            let flipped = !segment.bytes[at as usize];
            let result = broker.storage.as_mut()?.disks.machine.damage(&segment.path, at, &[flipped]);
            self.count("damaged segment headers", result.is_ok());
        }
        Some(byte)
    }
}

impl LogFiles {
    /// The sound, committed batches.
    fn batches(&self) -> impl Iterator<Item = (&Segment, &StoredBatch)> {
        let all = self
            .segments
            .iter()
            .flat_map(|segment| segment.batches.iter().map(move |batch| (segment, batch)));
        all.filter(|(_, batch)| {
            batch.head.base >= self.committed.start && batch.head.end() <= self.committed.end
        })
    }

    /// How far the segments prove that the log was durable. After a crash, later damage can look like a torn tail.
    fn proven_durable(&self) -> Offset {
        let Some(newest) = self.segments.first() else { return Offset(0) };
        newest.batches.iter().map(|batch| batch.head.durable_end).fold(newest.offsets.start, Offset::max)
    }
}

/// The logs of all existing streams and caches.
fn logs(broker: &Broker) -> Vec<Log> {
    let mut logs = Vec::new();
    for route in broker.catalog.routes() {
        let roles = LogRole::of(route.resource);
        for shard_index in (0..route.shards()).map(ShardIndex) {
            let shard = unsalted(route.log_key(roles[0], shard_index));
            let id = ShardId { stream: route.uid, shard: shard_index };
            let log = |(index, &role)| Log { id, shard, index, role, key: route.log_key(role, shard_index) };
            logs.extend(roles.iter().enumerate().map(log));
        }
    }
    logs
}

fn overlap(a: &BatchHead, b: &BatchHead) -> bool {
    a.base < b.end() && b.base < a.end()
}

fn event_of(role: LogRole) -> &'static str {
    match role {
        LogRole::Records => "damaged stream log",
        LogRole::Groups => "damaged group log",
        LogRole::Cache => "damaged cache log",
        LogRole::Counters => "damaged counter log",
    }
}
