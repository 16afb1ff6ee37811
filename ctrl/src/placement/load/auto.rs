//! Decides when to balance without an operator. Sans-io: time is an argument. Scope: one per active instance.
//! Invariants: a shard moves only if moving it would have helped for a while since the last move; balancing starts for a
//! large imbalance and continues to a much smaller one, so it settles; nothing moves while a broker or shard is unhealthy,
//! or placement is paused.
//! Not here: which moves help (`balance`, `placement::cores`), writing them (`balancer`).

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{Assignment, ShardRef};

use super::Loads;
use super::balance::{Choice, Destination, Move, Rules};
use crate::placement::cores::{ShardCores, spread};
use crate::placement::supervisor::Supervisor;

/// Balancing starts with these rules.
const START: Rules = Rules {
    between_cores: true,
    between_brokers: true,
    keeps_pins: true,
    moves_max: 32,
    busy_percent: 25.0,
    ratio: 1.2,
    margin_percent: 2.0,
};
/// These apply for `CONTINUES_FOR` after a move.
const CONTINUE: Rules = Rules { busy_percent: 15.0, ratio: 1.08, margin_percent: 1.0, ..START };
/// How long a move must have looked helpful.
const EVIDENCE: Duration = Duration::from_secs(20);
/// Connections follow a shard within 3 s, and the averages need a few more to show it.
const CONTINUES_FOR: Duration = EVIDENCE.saturating_add(Duration::from_secs(8));
/// A copy needs one more second of evidence for this many bytes, so that an imbalance is unlikely to end before the copy.
const COPY_BYTES_PER_SEC: u64 = 64 << 20;
/// A second in which a move would not have helped cancels this many in which it would.
const DOUBT_WEIGHT: u32 = 4;
/// Each move doubles the evidence that the shard's next one needs, until the shard has stayed for this long.
const REST: Duration = Duration::from_secs(600);
/// The most moves by count in a round.
const COUNT_MOVES_MAX: usize = 8;

/// The state of automatic balancing.
#[derive(Debug, Default)]
pub(crate) struct Balancer {
    /// How long each move has looked helpful.
    evidence: BTreeMap<Choice, Duration>,
    checked_at: Duration,
    continues_until: Duration,
    moved: BTreeMap<ShardRef, Moved>,
}

/// A shard's recent moves because of its load.
#[derive(Clone, Copy, Debug, Default)]
struct Moved {
    count: u32,
    last_at: Duration,
}

/// What to write.
#[derive(Debug, Default)]
pub(crate) struct Round {
    pub moves: Vec<Move>,
    /// The new value of `Policy::balanced_by_load`.
    pub balanced_by_load: bool,
}

impl Balancer {
    /// Call it every second or so. Unless `enabled`, it only spreads each stream's leaders over the cores.
    pub(crate) fn round(
        &mut self,
        loads: &Loads,
        supervisor: &mut Supervisor,
        enabled: bool,
        now: Duration,
    ) -> Round {
        self.moved.retain(|_, moved| now < moved.last_at + REST);
        supervisor.busy =
            supervisor.rows().filter(|row| loads.is_busy(row, now)).map(Assignment::shard_ref).collect();
        let (is_settled, policy) = (supervisor.is_settled(now), &supervisor.policy);
        let is_busy = loads.peak_percent(supervisor, now) >= CONTINUE.busy_percent;
        // A broker that returns gets its share by count at once. A new instance has yet to learn what is busy.
        let holds = is_settled && is_busy || now < supervisor.started_at + EVIDENCE;
        let mut round = Round { moves: Vec::new(), balanced_by_load: policy.balanced_by_load && holds };
        if !is_settled || policy.paused || policy.unconfirmed {
            self.evidence.clear();
            return round;
        }
        if enabled && is_busy {
            round.moves = self.moves_by_load(loads, supervisor, now);
            round.balanced_by_load |= !round.moves.is_empty();
        } else {
            self.evidence.clear();
        }
        if round.moves.is_empty() {
            round.moves = moves_by_count(supervisor, now);
        }
        round
    }

    fn moves_by_load(&mut self, loads: &Loads, supervisor: &Supervisor, now: Duration) -> Vec<Move> {
        let rules = if now < self.continues_until { CONTINUE } else { START };
        self.weigh(loads.helpful(supervisor, rules, now), now);
        // After a copy or an outage, the metrics are still catching up.
        if !self.evidence.is_empty()
            && !supervisor.rows().all(|row| supervisor.is_steady(row.shard_ref(), now))
        {
            self.evidence.clear();
        }
        let is_proven = |choice: Choice| {
            self.evidence
                .get(&choice)
                .is_some_and(|lasted| *lasted >= self.needed(choice, loads, supervisor, now))
        };
        if !self.evidence.keys().copied().any(is_proven) {
            return Vec::new();
        }
        let moves = loads.plan(supervisor, CONTINUE, &is_proven, now);
        for Move { row, .. } in &moves {
            let moved = self.moved.entry(row.shard_ref()).or_default();
            *moved = Moved { count: moved.count + 1, last_at: now };
        }
        if !moves.is_empty() {
            (self.evidence, self.continues_until) = (BTreeMap::new(), now + CONTINUES_FOR);
        }
        moves
    }

    /// Counts the time since the last check for the `helpful` moves, and against the others.
    fn weigh(&mut self, helpful: Vec<Choice>, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.checked_at, now));
        let mut before = std::mem::take(&mut self.evidence);
        for choice in helpful {
            self.evidence
                .insert(choice, before.remove(&choice).map_or(Duration::ZERO, |lasted| lasted + elapsed));
        }
        let doubt = |(choice, lasted): (Choice, Duration)| {
            Some((choice, lasted.checked_sub(elapsed * DOUBT_WEIGHT)?))
        };
        self.evidence.extend(before.into_iter().filter_map(doubt));
    }

    fn needed(
        &self,
        Choice { shard, copies }: Choice,
        loads: &Loads,
        supervisor: &Supervisor,
        now: Duration,
    ) -> Duration {
        let leader = supervisor.row(shard).and_then(|row| loads.measured(&row.leader, shard, now));
        let bytes = leader.filter(|_| copies).map_or(0, |measured| measured.sample.size_bytes);
        let moves = self.moved.get(&shard).map_or(0, |moved| moved.count);
        (EVIDENCE + Duration::from_secs(bytes / COPY_BYTES_PER_SEC))
            .saturating_mul(2_u32.saturating_pow(moves))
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
        if moves.len() >= COUNT_MOVES_MAX {
            break;
        }
    }
    moves.truncate(COUNT_MOVES_MAX);
    moves
}
