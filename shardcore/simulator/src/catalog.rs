//! Streams, caches and their placement: the simulator's stand-in for the control plane. It outlives broker processes.

use felix_logstore::retention::Retention;
use felix_runtime::sim::SimRng;
use felix_wire::id::{CoreId, Generation, Incarnation};
use felix_wire::routing::KeyMapping;

use crate::plan::Plan;
use felix_datapath::admin_messages::{Owner, StreamName, StreamRoute};
use felix_datapath::fixtures::credentials::{NAMESPACE, TENANT};
use felix_datapath::id::{Resource, StreamUid};

#[derive(Clone)]
pub struct Placement {
    core: u16,
    pub generation: u64,
}

/// The latest incarnation of a stream or cache.
#[derive(Clone)]
pub struct Entry {
    pub shards: Vec<Placement>,
    /// Counts from 1.
    pub incarnation: u64,
    /// This incarnation has been deleted.
    pub gone: bool,
}

impl Entry {
    fn new(shards: usize, incarnation: u64, cores: u16, rng: &mut SimRng) -> Entry {
        let place = |_| Placement { core: rng.below(u64::from(cores)) as u16, generation: 1 };
        Entry { shards: (0..shards).map(place).collect(), incarnation, gone: false }
    }

    /// Whether this or an earlier incarnation was deleted.
    pub(crate) fn was_deleted(&self) -> bool {
        self.gone || self.incarnation > 1
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Change {
    Move { shard: u32, core: u16 },
    Delete,
    Recreate,
}

#[derive(Clone)]
pub struct Catalog {
    pub streams: Vec<Entry>,
    pub caches: Vec<Entry>,
    /// The last route of each deleted incarnation.
    pub tombstones: Vec<StreamRoute>,
    cores: u16,
    /// `None` for in-memory streams.
    retention: Option<Retention>,
    /// The streams without retention.
    reserved: Vec<usize>,
}

impl Catalog {
    pub fn new(plan: &Plan, rng: &mut SimRng) -> Catalog {
        let mut place = |shards: &u32| Entry::new(*shards as usize, 1, plan.cores, rng);
        Catalog {
            streams: plan.shards.iter().map(&mut place).collect(),
            caches: plan.requests.iter().flat_map(|request_plan| &request_plan.caches).map(place).collect(),
            tombstones: Vec::new(),
            cores: plan.cores,
            reserved: plan.reserved_streams().collect(),
            retention: plan.storage.as_ref().map(|storage| storage.retention),
        }
    }

    /// Returns false if the change does not apply, such as a move of a deleted stream's shard.
    pub(crate) fn apply(
        &mut self,
        resource: Resource,
        index: usize,
        change: Change,
        rng: &mut SimRng,
    ) -> bool {
        let entry = match resource {
            Resource::Stream => &mut self.streams[index],
            Resource::Cache => &mut self.caches[index],
        };
        match change {
            Change::Move { shard, core } if !entry.gone => {
                let placement = &mut entry.shards[shard as usize];
                *placement = Placement { core, generation: placement.generation + 1 };
            }
            Change::Delete if !entry.gone => {
                entry.gone = true;
                self.tombstones.push(self.route(resource, index));
            }
            Change::Recreate if entry.gone => {
                *entry = Entry::new(entry.shards.len(), entry.incarnation + 1, self.cores, rng);
            }
            _ => return false,
        }
        true
    }

    /// The routes of all existing streams and caches.
    pub(crate) fn routes(&self) -> impl Iterator<Item = StreamRoute> {
        let streams = (0..self.streams.len()).filter(|index| !self.streams[*index].gone);
        let caches = (0..self.caches.len()).filter(|index| !self.caches[*index].gone);
        let streams = streams.map(|index| self.route(Resource::Stream, index));
        streams.chain(caches.map(|index| self.route(Resource::Cache, index)))
    }

    pub fn route(&self, resource: Resource, index: usize) -> StreamRoute {
        let retention =
            if self.reserved.contains(&index) { Some(Retention::default()) } else { self.retention };
        let (entry, name, first_uid, log) = match resource {
            Resource::Stream => (&self.streams[index], stream_name(index), 1, retention),
            Resource::Cache => (&self.caches[index], cache_name(index), 1 << 40, Some(Retention::default())),
        };
        let owner =
            |at: &Placement| Owner::Here { core: CoreId(at.core), generation: Generation(at.generation) };
        StreamRoute {
            resource,
            uid: StreamUid(first_uid + index as u64 + ((entry.incarnation - 1) << 16)),
            name: StreamName { tenant: TENANT.into(), namespace: NAMESPACE.into(), stream: name.into() },
            incarnation: Incarnation(entry.incarnation),
            mapping: KeyMapping::JumpHash,
            growth: None,
            log,
            owners: entry.shards.iter().map(owner).collect(),
        }
    }
}

pub(crate) fn stream_name(stream: usize) -> String {
    format!("s{stream}")
}

pub(crate) fn cache_name(cache: usize) -> String {
    format!("c{cache}")
}
