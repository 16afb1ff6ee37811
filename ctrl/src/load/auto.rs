//! Decides when to balance without an operator. Sans-io: time is an argument. Scope: one per active instance.
//! Invariants: balancing starts only for an imbalance that has lasted, and then continues to a much smaller one, so it
//! settles; nothing moves while a broker or shard is unhealthy, or placement is paused.
//! Not here: which moves help (`balance`, `placement::cores`), writing them (`balancer`).

use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::control::{Assignment, ShardRef};

use super::Loads;
use super::balance::{Destination, Move, Rules};
use crate::placement::cores::{ShardCores, spread};
use crate::supervisor::Supervisor;

/// Balancing starts once these rules have had a move to offer for `START_AFTER`.
const START: Rules = Rules {
    between_cores: true,
    between_brokers: true,
    keeps_pins: true,
    moves_max: 1,
    busy_percent: 25.0,
    ratio: 1.2,
    margin_percent: 2.0,
};
const START_AFTER: Duration = Duration::from_secs(20);
/// It continues while these have one.
const CONTINUE: Rules = Rules { moves_max: 8, busy_percent: 15.0, ratio: 1.08, margin_percent: 1.0, ..START };
/// Connections follow a shard within 3 s, and the averages need a few more to show it.
const ROUND: Duration = Duration::from_secs(8);
/// How long a shard that was moved for its load stays.
const REST: Duration = Duration::from_secs(300);

/// The state of automatic balancing.
#[derive(Debug, Default)]
pub struct Balancer {
    phase: Phase,
    moved_at: BTreeMap<ShardRef, Duration>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    Even,
    Uneven {
        since: Duration,
    },
    Balancing {
        next_round: Duration,
    },
}

/// What to write.
#[derive(Debug, Default)]
pub struct Round {
    pub moves: Vec<Move>,
    /// The new value of `Policy::balanced_by_load`.
    pub balanced_by_load: bool,
}

impl Balancer {
    /// Call it every second or so. Unless `enabled`, it only spreads each stream's leaders over the cores.
    pub fn round(
        &mut self,
        loads: &Loads,
        supervisor: &mut Supervisor,
        enabled: bool,
        now: Duration,
    ) -> Round {
        self.moved_at.retain(|_, at| now < *at + REST);
        supervisor.busy =
            supervisor.rows().filter(|row| loads.is_busy(row, now)).map(Assignment::shard_ref).collect();
        let (is_settled, policy) = (supervisor.is_settled(now), &supervisor.policy);
        let is_busy = loads.peak_percent(supervisor, now) >= CONTINUE.busy_percent;
        // A broker that returns gets its share by count at once. A new instance has yet to learn what is busy.
        let holds = is_settled && is_busy || now < supervisor.started_at + START_AFTER;
        let mut round = Round { moves: Vec::new(), balanced_by_load: policy.balanced_by_load && holds };
        if !is_settled || policy.paused || policy.unconfirmed {
            self.phase = Phase::Even;
            return round;
        }
        if enabled && is_busy {
            round.moves = self.moves_by_load(loads, supervisor, now);
            round.balanced_by_load |= !round.moves.is_empty();
        } else {
            self.phase = Phase::Even;
        }
        if round.moves.is_empty() {
            round.moves = moves_by_count(supervisor, now);
        }
        round
    }

    fn moves_by_load(&mut self, loads: &Loads, supervisor: &Supervisor, now: Duration) -> Vec<Move> {
        let plan =
            |rules| loads.plan(supervisor, rules, &|row| !self.moved_at.contains_key(&row.shard_ref()), now);
        let is_healthy = || supervisor.rows().all(|row| supervisor.is_steady(row.shard_ref(), now));
        let due = match self.phase {
            Phase::Balancing { next_round } => next_round,
            _ if plan(START).is_empty() || !is_healthy() => {
                self.phase = Phase::Even;
                return Vec::new();
            }
            Phase::Uneven { since } => since + START_AFTER,
            Phase::Even => {
                self.phase = Phase::Uneven { since: now };
                return Vec::new();
            }
        };
        if now < due {
            return Vec::new();
        }
        // After a copy or an outage, the figures are still catching up.
        if !is_healthy() {
            self.phase = Phase::Even;
            return Vec::new();
        }
        let moves = plan(CONTINUE);
        self.phase =
            if moves.is_empty() { Phase::Even } else { Phase::Balancing { next_round: now + ROUND } };
        self.moved_at.extend(moves.iter().map(|own| (own.row.shard_ref(), now)));
        moves
    }
}

/// Handovers and failovers can leave a stream with several leaders on one core and none on another.
fn moves_by_count(supervisor: &Supervisor, now: Duration) -> Vec<Move> {
    let mut moves = Vec::new();
    for incarnation in supervisor.specs.keys() {
        let rows = Vec::from_iter(supervisor.rows_of(*incarnation).filter(|row| row.quorum.is_some()));
        let mut shards = Vec::from_iter(
            rows.iter().map(|row| ShardCores::of(row, !supervisor.is_placed_by_load(row.shard_ref()))),
        );
        let moved = spread(&mut shards, |node_id| supervisor.cores(node_id));
        if moved.is_empty() || !rows.iter().all(|row| supervisor.is_at_rest(row.shard_ref(), now)) {
            continue;
        }
        moves.extend(moved.into_iter().filter_map(|at| {
            let reason = "its core led more of the stream's shards than another".to_owned();
            Some(Move {
                row: rows[at].clone(),
                to: Destination::Core(shards[at].core?),
                percent: 0.0,
                from_core: 0,
                reason,
            })
        }));
        if moves.len() >= CONTINUE.moves_max {
            break;
        }
    }
    moves.truncate(CONTINUE.moves_max);
    moves
}
