//! Replaces the workload of the request plans in [`SEEDS`] with a work queue: one group on one shard, a producer of keyed
//! and delayed jobs, and workers that crash. Scope: one per scenario.
//! Invariants: workers start once the group has its settings, and stop once it has finished every record.
//! Not here: connections (`link`), running jobs (`worker`), the checks (`jobs`).

mod jobs;
pub(crate) mod link;
mod producer;
mod worker;

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::sim::{Delivery, SimNet, SimRng};
use felix_wire::client::group::status::StatusRequest;
use felix_wire::id::ShardIndex;

use self::jobs::Jobs;
use self::link::Link;
use self::producer::{Producer, Stage};
use self::worker::Worker;
use crate::broker::Machine;
use crate::catalog::stream_name;
use crate::check::ShardKey;
use crate::client::Surroundings;
use crate::cluster_plan::ClusterFault;
use crate::pins;
use crate::plan::{Plan, ScheduledEvent, before, chance, on};
use crate::storage_plan::{End, ScheduledStorageEvent};
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};

pub const SEEDS: Range<u64> = 600_000..700_000;
const MS: Duration = Duration::from_millis(1);

/// The settings of the group and its workers.
#[derive(Clone, Copy, Debug)]
pub struct QueuePlan {
    /// The jobs go to its first shard.
    pub(crate) stream: usize,
    /// Jobs may name a time of delivery, because the brokers' clocks never step.
    absolute_times: bool,
    ordered: bool,
    max_attempts: u32,
    visibility: Duration,
    pub(crate) workers: u16,
    /// Workers have names, and each new connection reclaims the records held under its name.
    reclaims: bool,
    /// The number of jobs that crash every worker that runs them.
    poison_jobs: u64,
}

pub fn add(plan: &mut Plan) {
    let (Some(_), Some(storage)) = (plan.requests.take(), &mut plan.storage) else { return };
    let rng = &mut SimRng::new(plan.seed ^ 0x90b5_fe11);
    (plan.clients, plan.shards) = (Vec::new(), vec![1]);
    // A group on a full or failing disk keeps delivering without logging its workers.
    storage.events.retain(|(_, what)| matches!(what, ScheduledStorageEvent::Restart { .. }));
    plan.events
        .retain(|(_, what)| matches!(what, ScheduledEvent::Pause { .. } | ScheduledEvent::Cluster { .. }));
    plan.heal_at += MS * 3_000;
    for _ in 0..1 + rng.below(4) {
        let (broker, core) = (rng.below(plan.brokers.into()) as u8, rng.below(plan.cores.into()) as u16);
        let kill = ClusterFault::Restart { how: End::Kill, down: rng.duration(MS * 300) };
        let event = match plan.brokers {
            _ if on(rng) => ScheduledEvent::Cluster { broker, fault: kill },
            1 => ScheduledEvent::Move { stream: 0, shard: 0, core },
            _ if on(rng) => ScheduledEvent::Cluster { broker, fault: ClusterFault::HandOver },
            _ => ScheduledEvent::Cluster { broker, fault: ClusterFault::Appoint },
        };
        plan.events.push((before(rng, plan.heal_at), event));
    }
    plan.events.sort_by_key(|(at, _)| *at);
    if chance(rng, 30) {
        pins::add(plan);
    }
    add_on(plan, 0, rng);
}

/// Adds a work queue on `stream`.
pub(crate) fn add_on(plan: &mut Plan, stream: usize, rng: &mut SimRng) {
    // With fewer claims, the jobs might outlast the run.
    plan.limits.groups.in_flight_max = plan.limits.groups.in_flight_max.max(8);
    plan.queue = Some(QueuePlan {
        stream,
        absolute_times: plan.clock_errors_ms.is_empty(),
        ordered: on(rng),
        max_attempts: 2 + rng.below(2) as u32,
        visibility: MS * (1_000 + rng.below(1_500) as u32),
        workers: 2 + rng.below(2) as u16,
        reclaims: chance(rng, 30),
        poison_jobs: rng.below(3),
    });
}

/// The clients of a work queue, and the history of its jobs.
pub struct Queue {
    producer: Producer,
    workers: Vec<Worker>,
    pub jobs: Jobs,
    /// When it must next run.
    pub wake: Option<Tick>,
}

impl Queue {
    pub fn new(queue: QueuePlan, plan: &Plan, machine: Machine, rng: &mut SimRng) -> Queue {
        let producer = Producer::new(queue, Link::new(0, plan, machine, rng));
        let worker = |index| Worker::new(queue, Link::new(index, plan, machine, rng), rng);
        let workers = (1..=queue.workers).map(worker).collect();
        Queue { producer, workers, jobs: Jobs::new(queue), wake: Some(Tick::ZERO) }
    }

    pub(crate) fn has_address(&self, addr: SocketAddr) -> bool {
        addr == self.producer.link.addr || self.workers.iter().any(|worker| worker.link.addr == addr)
    }

    pub(crate) fn receive(&mut self, now: Tick, delivery: Delivery) {
        self.wake = Some(now);
        if let Some(link) = self.links().find(|link| link.addr == delivery.to) {
            link.receive(now, delivery);
        }
    }

    /// Runs the clients, if they are due.
    ///
    /// # Errors
    /// The first violated guarantee.
    pub(crate) fn step(&mut self, net: &mut SimNet, around: &mut Surroundings<'_>) -> Result<(), String> {
        let now = around.now;
        if self.wake.is_none_or(|at| at > now) {
            return Ok(());
        }
        self.producer.step(&mut self.jobs, around)?;
        match self.producer.stage {
            Stage::Configuring => {}
            Stage::Done => self.links().for_each(|link| link.disconnect(now, Tick::MAX)),
            _ => self.workers.iter_mut().try_for_each(|worker| worker.step(&mut self.jobs, around))?,
        }
        self.links().for_each(|link| link.transmit(now, net));
        // The clients check their own timers at this interval.
        self.wake = (self.producer.stage != Stage::Done).then(|| now + MS * 10);
        Ok(())
    }

    /// Describes the jobs that are left, until the group has finished them all.
    pub(crate) fn unfinished(&self) -> Option<String> {
        let stage = self.producer.stage;
        (stage != Stage::Done).then(|| format!("the queue is {stage:?} with {:?}", self.jobs.unfinished()))
    }

    fn links(&mut self) -> impl Iterator<Item = &mut Link> {
        self.workers.iter_mut().map(|worker| &mut worker.link).chain([&mut self.producer.link])
    }
}

impl QueuePlan {
    fn shard(self) -> ShardKey {
        (self.stream, 0)
    }

    fn target(self) -> StatusRequest {
        StatusRequest {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            stream: stream_name(self.stream),
            shard: ShardIndex(0),
            group: "jobs".into(),
        }
    }
}
