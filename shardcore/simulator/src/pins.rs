//! Adds live moves between cores to the plans from [`FIRST_SEED`] on, and applies them to a broker's routes.
//! Invariants: no check excuses anything because of a pin.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_runtime::sim::SimRng;
use felix_wire::id::{CoreId, ShardIndex};

use crate::catalog::{cache_name, stream_name};
use crate::plan::{Plan, ScheduledEvent, before, chance};
use felix_datapath::admin::moves::CoreMoves;
use felix_datapath::admin_messages::{Owner, StreamRoute};
use felix_datapath::cluster::Cluster;
use felix_datapath::id::{Resource, ShardId};

pub const FIRST_SEED: u64 = 2_000_000;

/// An operator's order, as one broker learns of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    pub resource: Resource,
    pub index: usize,
    pub shard: u32,
    pub core: Option<u16>,
}

/// The pins that one broker knows.
#[derive(Default)]
pub(crate) struct Pins {
    pub wanted: BTreeMap<(String, u32), Option<u16>>,
    pub moves: CoreMoves,
}

pub fn add(plan: &mut Plan) {
    let rng = &mut SimRng::new(plan.seed ^ 0x9125_fe11);
    let streams = plan.shards.iter().enumerate().map(|(index, shards)| (Resource::Stream, index, *shards));
    let caches = plan.requests.iter().flat_map(|request_plan| &request_plan.caches).enumerate();
    let all: Vec<_> =
        streams.chain(caches.map(|(index, shards)| (Resource::Cache, index, *shards))).collect();
    let mut times: Vec<_> = (0..5 + rng.below(40)).map(|_| before(rng, plan.heal_at)).collect();
    times.sort();
    // Each broker learns of the pins in order, after its own delay.
    let delay_max = Duration::from_millis(if chance(rng, 25) { 300 } else { 10 });
    let delays: Vec<_> = (0..plan.brokers).map(|_| rng.duration(delay_max)).collect();
    for at in times {
        let (resource, index, shards) = all[rng.below(all.len() as u64) as usize];
        let shard = rng.below(shards.into()) as u32;
        for _ in 0..if chance(rng, 20) { 3 } else { 1 } {
            let core = chance(rng, 90).then(|| rng.below(plan.cores.into()) as u16);
            let pin = Pin { resource, index, shard, core };
            plan.events.extend(
                (0..).zip(&delays).map(|(broker, delay)| (at + *delay, ScheduledEvent::Pin { broker, pin })),
            );
        }
    }
    plan.events.sort_by_key(|(at, _)| *at);
}

impl Pins {
    pub(crate) fn set(&mut self, Pin { resource, index, shard, core }: Pin) {
        let name = if resource == Resource::Cache { cache_name(index) } else { stream_name(index) };
        self.wanted.insert((name, shard), core);
    }

    /// Puts the pins into a snapshot that is being built, as the real admin thread does.
    pub(crate) fn apply(&mut self, routes: &mut [StreamRoute], cluster: &mut Cluster, cores: u16) {
        for route in routes {
            for (shard, owner) in (0..).zip(&mut route.owners) {
                let wanted = self.wanted.get(&(route.name.stream.to_string(), shard)).copied().flatten();
                let id = ShardId { stream: route.uid, shard: ShardIndex(shard) };
                let replica = cluster.replicas.get_mut(&id).map(Arc::make_mut);
                let unpinned = match (&replica, &owner) {
                    (Some(replica), _) => replica.core(cores),
                    (None, Owner::Here { core, .. }) => *core,
                    _ => continue,
                };
                let pin = self.moves.pin(id, wanted, |pin| pin.map_or(unpinned, CoreId));
                replica.into_iter().for_each(|replica| replica.pin = pin);
                if let Owner::Here { core, .. } = owner {
                    *core = pin.map_or(unpinned, CoreId);
                }
            }
        }
    }
}
