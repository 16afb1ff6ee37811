//! Plans in which a seed draws each workload and fault independently, so that any of them can meet any other.
//! Invariants: a feature is left out only where no guarantee applies, such as damage without a second copy, or a power
//! loss under a workload whose checks allow no loss; workloads are small, so that a seed takes about a CPU second at most.
//! Not here: the faults that every durable plan already draws independently, such as full, failing and stalled disks.

use felix_logstore::id::Fsync;
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;

use crate::cluster_plan::{self, ClusterFault, Extras};
use crate::plan::{Plan, ScheduledEvent, before, chance, on};
use crate::request_plan::{self, WorkloadPlan};
use crate::storage_plan::End;
use crate::{bundles, damage, filters, growth, pins, queues, repeats, rough, table, volumes};

const SHARDS_MAX: u32 = 2;
const CLIENTS_MAX: usize = 2;
/// Limits of one publisher.
const PUBLISHES_MAX: u32 = 60;
const BYTES_MAX: usize = 2 << 20;

/// A workload, setting or fault that a plan may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Caches, counters, groups, commits and watches.
    Requests,
    /// Those requests are repeated, with ids.
    Deduplication,
    Queue,
    Compaction,
    Growth,
    CoreMoves,
    /// Moves between volumes, and faults of single volumes.
    Volumes,
    PowerLoss,
    ClockSteps,
    MixedSizes,
    LongPauses,
    IdleProducers,
    ManyRestarts,
    /// The features after this one take effect only in a cluster.
    Cluster,
    Leases,
    LargeValues,
    LongOutage,
    Rollback,
    Clone,
    Wipe,
    /// One broker may lose its vote while a disk fault suspends another's.
    DoubleFaults,
    Damage,
    Scrub,
    /// Unlike those before it, this one needs no cluster.
    Compression,
    /// The replication factor of a cluster falls and rises.
    FactorChanges,
    /// Readers and writers wait their turn for memory, and stalled subscribers are parked.
    LittleMemory,
    /// Publishers send bundles, and cores batch their mail.
    Bundles,
    /// Records have keys and headers, and subscribers get append times and may filter.
    Filters,
}

/// The share of seeds that have each feature. Add new features at the end, so that seeds keep their others.
pub const PERCENTAGES: [(Feature, u32); 28] = [
    (Feature::Requests, 50),
    (Feature::Deduplication, 40),
    (Feature::Queue, 35),
    (Feature::Compaction, 30),
    (Feature::Growth, 30),
    (Feature::CoreMoves, 30),
    (Feature::Volumes, 30),
    (Feature::PowerLoss, 50),
    (Feature::ClockSteps, 25),
    (Feature::MixedSizes, 20),
    (Feature::LongPauses, 5),
    (Feature::IdleProducers, 5),
    (Feature::ManyRestarts, 10),
    (Feature::Cluster, 60),
    (Feature::Leases, 25),
    (Feature::LargeValues, 8),
    (Feature::LongOutage, 8),
    (Feature::Rollback, 12),
    (Feature::Clone, 12),
    (Feature::Wipe, 35),
    (Feature::DoubleFaults, 50),
    (Feature::Damage, 50),
    (Feature::Scrub, 50),
    (Feature::Compression, 40),
    (Feature::FactorChanges, 80),
    (Feature::LittleMemory, 25),
    (Feature::Bundles, 50),
    (Feature::Filters, 40),
];

/// The features of a seed.
pub fn features(seed: u64) -> Vec<Feature> {
    let rng = &mut SimRng::new(seed ^ 0xfea7_fe11);
    PERCENTAGES.into_iter().filter(|(_, percent)| chance(rng, *percent)).map(|(feature, _)| feature).collect()
}

/// The plan of a seed with those features.
pub fn plan(seed: u64, features: &[Feature]) -> Plan {
    let mut mixer = Mixer { plan: Plan::draw_durable(seed), features };
    shrink(&mut mixer.plan);
    mixer.add(Feature::Requests, |plan, _| request_plan::add(plan));
    let busy = mixer.plan.heal_at.saturating_since(Tick::ZERO);
    mixer.add(Feature::MixedSizes, |plan, rng| rough::mixed_sizes(plan, rng, busy));
    mixer.add(Feature::LongPauses, |plan, rng| rough::long_pauses(plan, rng, busy));
    mixer.add(Feature::IdleProducers, |plan, rng| rough::idle_producers(plan, rng, busy));
    mixer.add(Feature::ClockSteps, |plan, rng| rough::clock_steps(plan, rng, busy));
    mixer.add(Feature::ManyRestarts, |plan, rng| rough::many_restarts(plan, rng, busy));
    mixer.add(Feature::Queue, |plan, rng| {
        let stream = plan.add_stream(1);
        queues::add_on(plan, stream, rng);
    });
    mixer.add(Feature::Compaction, |plan, rng| {
        let stream = plan.add_stream(1);
        table::add_on(plan, stream, rng);
    });
    mixer.configure_storage();
    mixer.add_cluster();
    mixer.add(Feature::Deduplication, |plan, _| repeats::add(plan));
    mixer.add(Feature::Growth, add_growth);
    mixer.add(Feature::CoreMoves, |plan, _| pins::add(plan));
    mixer.add(Feature::Volumes, |plan, _| volumes::add_events(plan, true));
    mixer.add(Feature::Damage, damage::add);
    mixer.add(Feature::Compression, |plan, _| plan.compresses = true);
    mixer.add(Feature::FactorChanges, cluster_plan::add_shrinks);
    mixer.add(Feature::LittleMemory, |plan, rng| {
        plan.limits.read_bytes_max = 4_000 << rng.below(7);
        plan.limits.write_bytes_max = 64_000 << rng.below(4);
    });
    mixer.add(Feature::Bundles, bundles::add);
    mixer.add(Feature::Filters, filters::add);
    mixer.finish()
}

struct Mixer<'a> {
    plan: Plan,
    features: &'a [Feature],
}

impl Mixer<'_> {
    fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Each feature has its own generator, so that leaving it out changes the others as little as possible.
    fn add(&mut self, feature: Feature, change: impl FnOnce(&mut Plan, &mut SimRng)) {
        if self.has(feature) {
            let rng = &mut SimRng::new(self.plan.seed ^ (feature as u64 + 1) << 48);
            change(&mut self.plan, rng);
        }
    }

    fn is_synced(&self) -> bool {
        self.plan.storage.as_ref().is_some_and(|storage| storage.policy == Fsync::OnCommit)
    }

    fn configure_storage(&mut self) {
        let loses_power = self.has(Feature::PowerLoss) && (self.is_synced() || self.plan.tolerates_loss());
        let scrubs = self.has(Feature::Scrub);
        let Some(storage) = &mut self.plan.storage else { return };
        (storage.scrubs, storage.retains_by_default) = (scrubs, false);
        if !loses_power {
            storage.keep_power();
        }
    }

    fn add_cluster(&mut self) {
        if !self.has(Feature::Cluster) {
            return;
        }
        let extras = Extras {
            long_outage: self.has(Feature::LongOutage),
            large_values: self.has(Feature::LargeValues),
            leased: self.has(Feature::Leases),
            rollback: self.has(Feature::Rollback),
            clone: self.has(Feature::Clone),
            longer_ms_max: 3_000,
        };
        let broker = cluster_plan::add_with(&mut self.plan, extras);
        if self.plan.brokers > 2 {
            let wipe = ScheduledEvent::Cluster { broker, fault: ClusterFault::Wipe };
            // Late enough for the others to have records, and damage, to copy.
            let late =
                |plan: &Plan, rng: &mut SimRng| before(rng, plan.heal_at).max(before(rng, plan.heal_at));
            self.add(Feature::Wipe, |plan, rng| plan.events.push((late(plan, rng), wipe)));
        }
        if !self.has(Feature::PowerLoss) {
            for (_, event) in &mut self.plan.events {
                if let ScheduledEvent::Cluster { fault: ClusterFault::Restart { how, .. }, .. } = event {
                    *how = End::Kill;
                }
            }
        }
    }

    fn finish(self) -> Plan {
        let keeps_double_faults = self.has(Feature::DoubleFaults);
        let mut plan = self.plan;
        if !keeps_double_faults {
            cluster_plan::keep_majority(&mut plan);
        }
        plan.double_faults = cluster_plan::may_suspend_votes(&plan) && cluster_plan::victim(&plan).is_some();
        plan.limits.has_logs = true;
        // The final probes open a stream for every shard at once.
        plan.limits.preauth_streams_max += plan.reserved_streams().count() as u32;
        plan.events.sort_by_key(|(at, _)| *at);
        plan
    }
}

/// Makes room for other workloads, but keeps the large records that fill segments.
fn shrink(plan: &mut Plan) {
    plan.truncate(CLIENTS_MAX, SHARDS_MAX);
    for client in &mut plan.clients {
        client.subscribers.truncate(2);
        for publisher in &mut client.publishers {
            let affordable = BYTES_MAX / (publisher.payload_max * publisher.batch_max as usize);
            publisher.publishes = publisher.publishes.min(PUBLISHES_MAX).min(affordable as u32);
        }
    }
}

/// Grows the stream of the queue or the table, or a new stream to which the commits and one group move.
fn add_growth(plan: &mut Plan, rng: &mut SimRng) {
    if let Some(stream) = plan.reserved_streams().find(|_| on(rng)) {
        return growth::grow(plan, stream, rng);
    }
    let stream = plan.add_stream(1 + rng.below(2) as u32);
    growth::grow(plan, stream, rng);
    growth::add_publishers(plan, PUBLISHES_MAX / 2, rng);
    // A key that ends up on the first shard was there under every earlier count.
    for requester in plan.clients.iter_mut().flat_map(|client| &mut client.requesters) {
        match &mut requester.errand {
            WorkloadPlan::Commit(commit) => (commit.stream, commit.shard) = (stream, 0),
            WorkloadPlan::Group(group) if group.group == 0 => (group.stream, group.shard) = (stream, 0),
            _ => {}
        }
    }
    if let Some(requests) = &mut plan.requests {
        (requests.groups[0].stream, requests.groups[0].shard) = (stream, 0);
    }
}
