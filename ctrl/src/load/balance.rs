//! Checks pins, and chooses those that even out the load of each broker's cores. Pure.
//! Invariants: a pin applies to every replica of a shard, so a move is judged on all their brokers together; a plan moves
//! a shard at most once, and never takes a core above `shards_per_core`.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::control::{Assignment, CoreForecast, CoreMove, CorePlan, ShardRef};

use super::{Loads, Measured, rounded};
use crate::supervisor::{Refusal, Supervisor};

const MOVES_MAX: usize = 64;
/// Only the busiest shards are considered.
const CANDIDATES_MAX: usize = 1_024;
/// A shard below this percentage of a core is not worth its pause.
const SHARD_PERCENT_MIN: f64 = 0.5;
/// A shard moves only if its new core ends up this many points below what its old one was. Less is noise.
const MARGIN_PERCENT: f64 = 4.0;

/// A shard that can move, with each replica's broker.
struct Candidate<'a> {
    row: &'a Assignment,
    replicas: Vec<(&'a str, &'a Measured)>,
}

#[derive(Clone, Copy, Default)]
struct Core {
    percent: f64,
    /// How many more shards it may take.
    room: u32,
}

type Cores<'a> = BTreeMap<&'a str, Vec<Core>>;

impl Loads {
    /// Describes the move that a pin causes, unless the shard cannot move now.
    pub fn check_pin(
        &self,
        supervisor: &Supervisor,
        shard: ShardRef,
        core: Option<u16>,
        now: Duration,
    ) -> Result<CoreMove, Refusal> {
        let candidate = self.candidate(supervisor, shard, now)?;
        let leader = &candidate.row.leader;
        let cores = self.cores(leader, now).map_or(0, <[_]>::len);
        if let Some(core) = core.filter(|core| usize::from(*core) >= cores) {
            let message = format!(
                "{leader} has no core {core}; its cores are numbered 0 to {}",
                cores.saturating_sub(1)
            );
            return Err(Refusal { code: "unknown_core", message });
        }
        Ok(candidate.move_to(core))
    }

    /// Plans moves greedily, each time taking the one that most reduces the sum of the squared loads. With `node_id`, only
    /// the shards that this broker holds are moved.
    pub fn balance(&self, supervisor: &Supervisor, node_id: Option<&str>, now: Duration) -> CorePlan {
        let before = self.core_loads(supervisor, now);
        let busy = |row: &&Assignment| {
            let busy = |own: &Measured| own.average_percent >= SHARD_PERCENT_MIN;
            self.measured(&row.leader, row.shard_ref(), now).is_some_and(busy)
                && node_id.is_none_or(|id| row.has_member(id))
        };
        let rows = supervisor.rows().filter(busy);
        let mut left: Vec<_> =
            rows.filter_map(|row| self.candidate(supervisor, row.shard_ref(), now).ok()).collect();
        left.sort_by(|a, b| b.percent().total_cmp(&a.percent()));
        left.truncate(CANDIDATES_MAX);
        let (mut cores, mut plan) = (before.clone(), CorePlan::default());
        while plan.moves.len() < MOVES_MAX {
            let options = left.iter().enumerate().flat_map(|(at, shard)| {
                (0..cores[shard.replicas[0].0].len() as u16).map(move |core| (at, shard, core))
            });
            let gains = options.filter_map(|(at, shard, core)| Some((shard.gain(core, &cores)?, at, core)));
            let Some((_, at, core)) = gains.max_by(|a, b| a.0.total_cmp(&b.0)) else { break };
            let shard = left.swap_remove(at);
            shard.apply(core, &mut cores);
            plan.moves.push(shard.move_to(Some(core)));
        }
        for (id, before) in before.iter().filter(|(id, _)| node_id.is_none_or(|wanted| wanted == **id)) {
            plan.cores.extend((0..).zip(before.iter().zip(&cores[id])).map(|(core, (before, after))| {
                CoreForecast {
                    node_id: (*id).to_owned(),
                    core,
                    before_percent: rounded(before.percent),
                    after_percent: rounded(after.percent.max(0.0)),
                }
            }));
        }
        plan
    }

    fn core_loads<'a>(&self, supervisor: &'a Supervisor, now: Duration) -> Cores<'a> {
        let brokers = supervisor.nodes().filter_map(|node| {
            let reported = self.fresh(&node.node_id, now)?;
            let cap = Some(node.status.process?.shards_per_core).filter(|cap| *cap > 0).unwrap_or(u32::MAX);
            let empty = reported
                .cores
                .iter()
                .map(|core| Core { percent: 0.0, room: cap.saturating_sub(core.shards) });
            let mut cores: Vec<Core> = empty.collect();
            for shard in reported.shards.values() {
                cores[usize::from(shard.sample.core)].percent += shard.average_percent;
            }
            Some((node.node_id.as_str(), cores))
        });
        brokers.collect()
    }

    fn candidate<'a>(
        &'a self,
        supervisor: &'a Supervisor,
        shard: ShardRef,
        now: Duration,
    ) -> Result<Candidate<'a>, Refusal> {
        let refusal = |message| Refusal { code: "leader_unavailable", message };
        let Some(row) = supervisor.row(shard).filter(|_| supervisor.is_steady(shard, now)) else {
            return Err(refusal(
                "the shard is starting, moving or degraded; see `felix cluster health` and retry".to_owned(),
            ));
        };
        let replica = |node_id: &'a String| match self.measured(node_id, shard, now) {
            Some(measured) => Ok((node_id.as_str(), measured)),
            None => Err(refusal(format!(
                "{node_id} has not reported the shard; retry in a moment, or upgrade the broker"
            ))),
        };
        Ok(Candidate { row, replicas: row.members().map(replica).collect::<Result<_, _>>()? })
    }
}

impl Candidate<'_> {
    fn percent(&self) -> f64 {
        self.replicas[0].1.average_percent
    }

    fn move_to(&self, to: Option<u16>) -> CoreMove {
        CoreMove {
            key: self.row.key.clone(),
            node_id: self.row.leader.clone(),
            from: self.replicas[0].1.sample.core,
            to,
            busy_percent: rounded(self.percent()),
        }
    }

    /// How much a move would help, if it helps and is allowed.
    fn gain(&self, core: u16, cores: &Cores<'_>) -> Option<f64> {
        let mut gain = 0.0;
        for (node_id, own) in &self.replicas {
            let cores = cores.get(node_id)?;
            let (from, to) = (usize::from(own.sample.core), usize::from(core) % cores.len());
            if from != to {
                cores[to].room.checked_sub(1)?;
                gain += own.average_percent
                    * (cores[from].percent - cores[to].percent - own.average_percent - MARGIN_PERCENT);
            }
        }
        (gain > 0.0).then_some(gain)
    }

    fn apply(&self, core: u16, cores: &mut Cores<'_>) {
        for (node_id, own) in &self.replicas {
            let Some(cores) = cores.get_mut(*node_id) else { continue };
            let (from, to) = (usize::from(own.sample.core), usize::from(core) % cores.len());
            if from != to {
                cores[from].percent -= own.average_percent;
                cores[to] =
                    Core { percent: cores[to].percent + own.average_percent, room: cores[to].room - 1 };
            }
        }
    }
}
