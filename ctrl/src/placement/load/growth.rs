//! Decides when a stream that is gaining shards takes its next step. Pure.
//! Invariants: clients switch only while every shard serves; a boundary counts only from its shard's current leader.
//! Not here: writing the step (`catalog::growth`).

use std::time::Duration;

use felix_control::{Boundary, ShardRef, Stream};
use felix_wire::routing::{Growth, GrowthState};

use super::Loads;
use crate::placement::supervisor::{ShardState, Supervisor};

/// The new state of a stream's growth.
#[derive(Debug)]
pub(crate) struct GrowthStep {
    pub stream: Stream,
    pub next: Growth,
}

impl Loads {
    /// The steps that are due. There are none in a restored catalog, because brokers may be further along.
    pub(crate) fn growth_steps(&self, supervisor: &Supervisor, now: Duration) -> Vec<GrowthStep> {
        let streams = supervisor
            .growing
            .values()
            .filter(|_| !supervisor.policy.unconfirmed)
            .map(|growth| &growth.stream);
        let step = |stream: &Stream| {
            let growth = stream.growing()?;
            let next = if growth.state == GrowthState::Placing {
                self.unready_shard(supervisor, stream, now).is_none().then_some(())?;
                Growth { state: GrowthState::Switching, ..growth.clone() }
            } else {
                let boundaries = (0..growth.from).map(|index| self.boundary(supervisor, stream, index, now));
                Growth {
                    from: growth.from,
                    state: GrowthState::Done,
                    boundaries: boundaries.collect::<Option<_>>()?,
                }
            };
            Some(GrowthStep { stream: stream.clone(), next })
        };
        streams.filter_map(step).collect()
    }

    /// The first shard of the stream that would not accept a record now.
    pub(crate) fn unready_shard(
        &self,
        supervisor: &Supervisor,
        stream: &Stream,
        now: Duration,
    ) -> Option<u32> {
        let is_ready = |shard| {
            let sample = &self.measured(&supervisor.row(shard)?.leader, shard, now)?.sample;
            let serves = supervisor.condition(shard, now)?.state == ShardState::Serving;
            Some(serves && sample.leader && !sample.opening)
        };
        (0..stream.shards)
            .find(|&index| is_ready(ShardRef { incarnation: stream.incarnation, index }) != Some(true))
    }

    /// How many reports a broker's current process has sent.
    pub(crate) fn report_count(&self, node_id: &str) -> u64 {
        self.brokers.get(node_id).map_or(0, |reported| reported.seq)
    }

    fn boundary(&self, supervisor: &Supervisor, stream: &Stream, index: u32, now: Duration) -> Option<u64> {
        let row = supervisor.row(ShardRef { incarnation: stream.incarnation, index })?;
        let Boundary { shards, generation, offset, .. } =
            *self.fresh(&row.leader, now)?.boundaries.get(&row.shard_ref())?;
        (shards == stream.shards && generation == row.ownership()).then_some(offset)
    }
}
