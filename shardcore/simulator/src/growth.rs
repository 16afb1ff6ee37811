//! Adds a stream that gains shards to the plans from [`FIRST_SEED`] on, takes the control plane's steps for it, and
//! checks each key's order. Scope: one per scenario.
//! Invariants: brokers learn of each step at their own pace, and clients switch without waiting for the new shards.
//! Not here: losses and duplicates, which the model checks as for any stream (`check`, `log_check`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use felix_control::Boundary;
use felix_runtime::clock::Tick;
use felix_runtime::sim::SimRng;
use felix_wire::routing::{Growth, GrowthState};

use crate::catalog::stream_name;
use crate::check::{Fate, Model};
use crate::plan::{ClientPlan, Plan, PublisherPlan, Rerouting, before, on};
use felix_datapath::admin_messages::StreamRoute;
use felix_datapath::growth::RouteGrowth;

pub const FIRST_SEED: u64 = 4_000_000;
const PLACING_MAX: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_millis(500);

/// When a stream gains shards. [`Plan::shards`] has its final count.
#[derive(Clone, Debug)]
pub struct GrowthPlan {
    pub stream: usize,
    pub first: u32,
    pub increases: VecDeque<Increase>,
}

/// An operator's request, which waits for the previous one to finish.
#[derive(Clone, Copy, Debug)]
pub struct Increase {
    pub at: Tick,
    pub shards: u32,
}

/// The growing stream's row in the catalog, or a broker's copy of it.
#[derive(Clone, Debug, PartialEq)]
pub struct GrowingStream {
    pub index: usize,
    pub shards: u32,
    pub steps: Vec<Growth>,
}

/// The control plane's part in adding shards.
pub(crate) struct Grower {
    pub stream: GrowingStream,
    /// The latest report of each broker, by shard.
    pub reports: BTreeMap<usize, BTreeMap<u32, Boundary>>,
    increases: VecDeque<Increase>,
    /// When the increase in progress switches, and how long each broker then takes to hear of anything.
    switch_at: Tick,
    delays: Vec<Duration>,
}

/// The leader of a shard.
#[derive(Clone, Copy)]
pub(crate) struct Leader {
    pub broker: usize,
    pub generation: u64,
}

pub fn add(plan: &mut Plan) {
    let rng = &mut SimRng::new(plan.seed ^ 0x6a07_fe11);
    let stream = plan.add_stream(1 + rng.below(2) as u32);
    grow(plan, stream, rng);
    add_publishers(plan, 400, rng);
}

/// Schedules the increases of a stream.
pub(crate) fn grow(plan: &mut Plan, stream: usize, rng: &mut SimRng) {
    let first = plan.shards[stream];
    let mut times: Vec<_> = (0..1 + rng.below(3)).map(|_| before(rng, plan.heal_at)).collect();
    times.sort();
    let mut shards = first;
    let increase = |at| {
        shards += 1 + rng.below(2) as u32;
        Increase { at, shards }
    };
    let increases = times.into_iter().map(increase).collect();
    plan.shards[stream] = shards;
    // The final probes open a stream for every shard at once.
    plan.limits.preauth_streams_max += shards;
    plan.growth = Some(GrowthPlan { stream, first, increases });
}

/// Adds a client whose publishers follow the growing stream's shard count.
pub(crate) fn add_publishers(plan: &mut Plan, publishes: u32, rng: &mut SimRng) {
    let Some(GrowthPlan { stream, first, .. }) = plan.growth else { return };
    let publisher = |index: u32| PublisherPlan {
        stream,
        // Idempotent publishes are not forwarded, so one stream can follow only one leader.
        only: (index < 3 && plan.brokers > 1).then(|| rng.below(first.into()) as u32),
        idempotent: index < 3,
        rerouting: if on(rng) { Rerouting::Eager } else { Rerouting::WhenRefused },
        batch_max: 3,
        depth: 8,
        pace: plan.heal_at.saturating_since(Tick::ZERO) / publishes,
        ..PublisherPlan::plain(publishes)
    };
    let publishers = (0..5).map(publisher).collect();
    plan.clients.push(ClientPlan { ours: true, publishers, ..ClientPlan::idle() });
}

impl GrowingStream {
    pub fn new(plan: &GrowthPlan) -> GrowingStream {
        GrowingStream { index: plan.stream, shards: plan.first, steps: Vec::new() }
    }

    /// The shard count that clients route by.
    pub(crate) fn routed(&self) -> u32 {
        self.steps
            .last()
            .filter(|step| step.state == GrowthState::Placing)
            .map_or(self.shards, |step| step.from)
    }

    /// Removes the shards that do not exist yet from its route, and adds its steps.
    pub(crate) fn apply(&self, routes: &mut [StreamRoute]) {
        for route in routes.iter_mut().filter(|route| *route.name.stream == stream_name(self.index)) {
            route.owners = route.owners.iter().take(self.shards as usize).cloned().collect();
            route.growth = (!self.steps.is_empty())
                .then(|| RouteGrowth { routed: self.routed(), steps: self.steps[..].into() });
        }
    }

    /// Checks that every record routed by an older count lies below its shard's boundary, and that none was stored if it
    /// was sent after a new shard's first ack.
    pub fn check(&self, model: &Model) -> Result<(), String> {
        let sent = || model.sent().filter(|(shard, ..)| shard.0 == self.index);
        let logs = model.readers().filter(|(_, reader)| reader.shard.0 == self.index);
        let stored = logs.filter_map(|(_, reader)| Some((reader.shard, reader.kept.as_ref()?)));
        let stored =
            stored.flat_map(|(shard, kept)| kept.records.iter().map(move |(at, id)| (shard, *id, *at)));
        let stored: Vec<_> = stored.collect();
        for Growth { from, boundaries, .. } in &self.steps {
            let acked = sent().filter(|(shard, _, sent)| shard.1 >= *from && sent.fate == Fate::Acked);
            let opened = acked.filter_map(|(.., sent)| sent.replied).min();
            for (shard, record, offset) in &stored {
                if model.routed_by.get(&record.lane).is_none_or(|count| count > from) {
                    continue;
                }
                if boundaries.get(shard.1 as usize).is_none_or(|boundary| offset >= boundary) {
                    return Err(format!("{record:?} is at {offset} of {shard:?}, beyond {boundaries:?}"));
                }
                let sent_at = model.sent_one(*shard, *record).map(|sent| sent.at);
                if opened.is_some() && sent_at > opened {
                    return Err(format!("{shard:?} stored {record:?} although a new shard had opened"));
                }
            }
        }
        Ok(())
    }
}

impl Grower {
    pub(crate) fn new(plan: &GrowthPlan, brokers: u8) -> Grower {
        Grower {
            stream: GrowingStream::new(plan),
            reports: BTreeMap::new(),
            increases: plan.increases.clone(),
            switch_at: Tick::ZERO,
            delays: vec![Duration::ZERO; brokers.into()],
        }
    }

    /// Whether the broker is slow to hear of the switch, and exchanges nothing meanwhile.
    pub(crate) fn is_late(&self, broker: usize, now: Tick) -> bool {
        (self.switch_at..self.switch_at + self.delays[broker]).contains(&now)
    }

    pub(crate) fn is_done(&self) -> bool {
        self.increases.is_empty() && self.stream.steps.iter().all(|step| step.state == GrowthState::Done)
    }

    /// Takes the next step, if it is due.
    pub(crate) fn advance(&mut self, now: Tick, rng: &mut SimRng, leader_of: impl Fn(u32) -> Option<Leader>) {
        let GrowingStream { shards, steps, .. } = &mut self.stream;
        let Some(step) = steps.last_mut().filter(|step| step.state != GrowthState::Done) else {
            if let Some(increase) = self.increases.pop_front_if(|increase| increase.at <= now) {
                self.switch_at = now + rng.duration(PLACING_MAX);
                self.delays.fill_with(|| if on(rng) { rng.duration(DELAY_MAX) } else { Duration::ZERO });
                let from = std::mem::replace(shards, increase.shards);
                steps.push(Growth { from, state: GrowthState::Placing, boundaries: Vec::new() });
            }
            return;
        };
        let boundary = |shard| {
            let leader = leader_of(shard)?;
            let reported = self.reports.get(&leader.broker)?.get(&shard)?;
            (reported.shards == *shards && reported.generation == leader.generation)
                .then_some(reported.offset)
        };
        if step.state == GrowthState::Placing {
            step.state = if now >= self.switch_at { GrowthState::Switching } else { GrowthState::Placing };
        } else if let Some(boundaries) = (0..step.from).map(boundary).collect() {
            (step.state, step.boundaries) = (GrowthState::Done, boundaries);
        }
    }
}
