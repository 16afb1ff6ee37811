//! Checks pins, and chooses the moves that even out the load of cores and brokers. Pure.
//! Invariants: a core applies to every replica of a shard, so a move is judged on all their brokers together; a plan moves
//! a shard at most once, and never takes a core above `shards_per_core`.
//! Not here: when to act without an operator (`auto`).

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{Assignment, CoreForecast, CoreMove, CorePlan, ShardRef};

use super::{Loads, Measured, rounded};
use crate::placement::supervisor::{Decision, Refusal, Supervisor};

/// Only the busiest shards are considered.
const CANDIDATES_MAX: usize = 1_024;
/// A shard below this percentage of a core is not worth its pause.
pub(super) const SHARD_PERCENT_MIN: f64 = 0.5;
/// A shard is copied only from a broker whose cores are this many times as busy as the destination's.
const COPY_RATIO: f64 = 1.25;
/// A copy of this size must help twice as much as that of an empty shard to be preferred.
const COPY_COST_BYTES: f64 = (1 << 30) as f64;
/// How many of the best moves a plan may find refused before it ends.
const REFUSALS_MAX: usize = 16;

/// Which moves a plan may make.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub between_cores: bool,
    pub between_brokers: bool,
    /// An operator's pins are kept.
    pub keeps_pins: bool,
    pub moves_max: usize,
    /// A move must relieve a core that is at least this busy, and `ratio` times as busy as the one that takes the load.
    pub busy_percent: f64,
    pub ratio: f64,
    /// The new core must end up this many points below what the old one was. Less is noise.
    pub margin_percent: f64,
}

impl Rules {
    /// For `felix shard balance --cores`.
    pub(crate) const CORES: Rules = Rules {
        between_cores: true,
        between_brokers: false,
        keeps_pins: false,
        moves_max: 64,
        busy_percent: 0.0,
        ratio: 1.0,
        margin_percent: 4.0,
    };
    /// For `felix shard balance --leaders`.
    pub const BROKERS: Rules =
        Rules { between_cores: false, between_brokers: true, keeps_pins: true, ..Rules::CORES };
}

/// A planned move.
#[derive(Clone, Debug)]
pub struct Move {
    pub row: Assignment,
    pub to: Destination,
    /// The shard's share of its leader's core, and that core.
    pub percent: f64,
    pub from_core: u16,
    /// The loads that justify it, for an event.
    pub reason: String,
}

/// One way to move a shard: by copying it to another broker, or without a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Choice {
    pub shard: ShardRef,
    pub copies: bool,
}

/// Where a shard goes.
#[derive(Clone, Debug)]
pub enum Destination {
    Core(u16),
    Broker(Box<Decision>),
}

/// A shard that can move, with each replica's broker. The leader comes first.
struct Candidate<'a> {
    row: &'a Assignment,
    replicas: Vec<(&'a str, &'a Measured)>,
}

#[derive(Clone, Copy, PartialEq)]
enum Target<'a> {
    Core(u16),
    /// A follower takes the lead, which copies nothing.
    Leader(&'a str),
    /// A broker without a replica takes the leader's place.
    Broker(&'a str),
}

/// Load that passes from one core to another.
#[derive(Clone, Copy)]
struct Shift<'a> {
    from: CoreRef<'a>,
    to: CoreRef<'a>,
    percent: f64,
}

#[derive(Clone, Copy, PartialEq)]
struct CoreRef<'a> {
    node_id: &'a str,
    core: usize,
}

#[derive(Clone, Copy, Default)]
struct Core {
    percent: f64,
    /// How many more shards it may take.
    room: u32,
}

/// The cores of every broker that reports.
#[derive(Clone)]
struct Cores<'a>(BTreeMap<&'a str, Vec<Core>>);

impl Loads {
    /// Describes the move that a pin causes, unless the shard cannot move now.
    pub(crate) fn check_pin(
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
        let (key, from) = (candidate.row.key.clone(), candidate.replicas[0].1.sample.core);
        Ok(CoreMove {
            key,
            node_id: leader.clone(),
            from,
            to: core,
            busy_percent: rounded(candidate.percent()),
        })
    }

    /// The pins that even out each broker's cores. With `node_id`, only the shards that this broker holds are moved.
    pub(crate) fn balance(&self, supervisor: &Supervisor, node_id: Option<&str>, now: Duration) -> CorePlan {
        let before = self.core_loads(supervisor, now);
        let (mut after, mut plan) = (before.clone(), CorePlan::default());
        let held = |Choice { shard, .. }| {
            node_id.is_none_or(|id| supervisor.row(shard).is_some_and(|row| row.has_member(id)))
        };
        for Move { row, to, percent, from_core, .. } in
            self.plan_on(&mut after, supervisor, Rules::CORES, &held, now)
        {
            let to = if let Destination::Core(core) = to { Some(core) } else { None };
            plan.moves.push(CoreMove {
                key: row.key,
                node_id: row.leader,
                from: from_core,
                to,
                busy_percent: percent,
            });
        }
        for (id, before) in before.0.iter().filter(|(id, _)| node_id.is_none_or(|wanted| wanted == **id)) {
            plan.cores.extend((0..).zip(before.iter().zip(&after.0[id])).map(|(core, (before, after))| {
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

    /// The moves that even out the load, of those that are `allowed`.
    pub fn plan(
        &self,
        supervisor: &Supervisor,
        rules: Rules,
        allowed: &dyn Fn(Choice) -> bool,
        now: Duration,
    ) -> Vec<Move> {
        self.plan_on(&mut self.core_loads(supervisor, now), supervisor, rules, allowed, now)
    }

    /// The moves that would each help now, if no other were made.
    pub(super) fn helpful(&self, supervisor: &Supervisor, rules: Rules, now: Duration) -> Vec<Choice> {
        let (cores, mut choices) = (self.core_loads(supervisor, now), Vec::new());
        for shard in self.candidates(supervisor, &|_| true, now) {
            let helps = |choice: &Choice| {
                let targets = shard.targets(supervisor, rules, choice.copies, &cores);
                targets.into_iter().any(|target| shard.gain(target, rules, &cores).is_some())
            };
            choices.extend(Choice::both(shard.row).into_iter().filter(helps));
        }
        choices
    }

    /// The load of the busiest core over the last few seconds.
    pub(crate) fn peak_percent(&self, supervisor: &Supervisor, now: Duration) -> f64 {
        self.core_loads(supervisor, now).0.values().flatten().map(|core| core.percent).fold(0.0, f64::max)
    }

    /// Whether a shard has enough load to be worth a move.
    pub(super) fn is_busy(&self, row: &Assignment, now: Duration) -> bool {
        self.measured(&row.leader, row.shard_ref(), now)
            .is_some_and(|measured| measured.average_percent >= SHARD_PERCENT_MIN)
    }

    /// Plans greedily, each time taking the move that most reduces the sum of the squared loads. It copies a shard only if
    /// nothing else helps, and then just one.
    fn plan_on<'a>(
        &'a self,
        cores: &mut Cores<'a>,
        supervisor: &'a Supervisor,
        rules: Rules,
        allowed: &dyn Fn(Choice) -> bool,
        now: Duration,
    ) -> Vec<Move> {
        let left = self.candidates(supervisor, allowed, now);
        let (mut moves, mut refused, mut moved) = (Vec::new(), Vec::new(), vec![false; left.len()]);
        while moves.len() < rules.moves_max && refused.len() < REFUSALS_MAX {
            let best = |copies: bool| {
                let shards = left.iter().enumerate().filter(|(at, candidate)| {
                    !moved[*at] && allowed(Choice { shard: candidate.row.shard_ref(), copies })
                });
                let options = shards.flat_map(|(at, shard)| {
                    shard
                        .targets(supervisor, rules, copies, cores)
                        .into_iter()
                        .map(move |target| (at, target))
                });
                let gains = options
                    .filter(|option| !refused.contains(option))
                    .filter_map(|(at, target)| Some((left[at].gain(target, rules, cores)?, at, target)));
                gains.max_by(|a, b| a.0.total_cmp(&b.0))
            };
            let Some((_, at, target)) =
                best(false).or_else(|| moves.is_empty().then(|| best(true)).flatten())
            else {
                break;
            };
            let (shard, row) = (&left[at], left[at].row);
            let to = match target {
                Target::Core(core) => Some(Destination::Core(core)),
                Target::Leader(node_id) | Target::Broker(node_id) => supervisor
                    .move_for_load(row.shard_ref(), node_id, now)
                    .map(|decision| Destination::Broker(decision.into())),
            };
            let Some(to) = to else {
                refused.push((at, target));
                continue;
            };
            let shifts = Vec::from_iter(shard.shifts(target, cores));
            let (percent, from_core) = (rounded(shard.percent()), shard.replicas[0].1.sample.core);
            moves.push(Move { row: row.clone(), to, percent, from_core, reason: cores.explain(&shifts) });
            shifts.into_iter().for_each(|shift| cores.apply(shift));
            moved[at] = true;
            if matches!(target, Target::Broker(_)) {
                break;
            }
        }
        moves
    }

    /// The busiest shards that can move, the busiest first.
    fn candidates<'a>(
        &'a self,
        supervisor: &'a Supervisor,
        allowed: &dyn Fn(Choice) -> bool,
        now: Duration,
    ) -> Vec<Candidate<'a>> {
        let is_movable =
            |row: &&Assignment| self.is_busy(row, now) && Choice::both(row).into_iter().any(allowed);
        let mut rows = Vec::from_iter(supervisor.rows().filter(is_movable));
        let percent = |row: &Assignment| {
            self.measured(&row.leader, row.shard_ref(), now).map_or(0.0, |measured| measured.average_percent)
        };
        rows.sort_by(|a, b| percent(b).total_cmp(&percent(a)));
        let found = rows.iter().filter_map(|row| self.candidate(supervisor, row.shard_ref(), now).ok());
        found.take(CANDIDATES_MAX).collect()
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
        Cores(brokers.collect())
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
            None => Err(refusal(format!("{node_id} has not reported the shard; retry in a moment"))),
        };
        Ok(Candidate { row, replicas: row.members().map(replica).collect::<Result<_, _>>()? })
    }
}

impl Choice {
    fn both(row: &Assignment) -> [Choice; 2] {
        [false, true].map(|copies| Choice { shard: row.shard_ref(), copies })
    }
}

impl<'a> Candidate<'a> {
    fn percent(&self) -> f64 {
        self.replicas[0].1.average_percent
    }

    /// The moves to consider: those that copy the shard, or the others.
    fn targets(
        &self,
        supervisor: &Supervisor,
        rules: Rules,
        copies: bool,
        cores: &Cores<'a>,
    ) -> Vec<Target<'a>> {
        let (row, leader) = (self.row, self.replicas[0].0);
        let has_log = supervisor.specs.get(&row.incarnation).is_some_and(|spec| spec.has_log);
        let travels =
            rules.between_brokers && has_log && row.quorum.as_ref().is_none_or(|quorum| !quorum.pinned);
        if copies {
            let is_idler = |node_id: &&str| {
                !row.has_member(node_id) && cores.mean(node_id) * COPY_RATIO < cores.mean(leader)
            };
            return cores
                .0
                .keys()
                .copied()
                .filter(|id| travels && is_idler(id))
                .map(Target::Broker)
                .collect();
        }
        let is_free = rules.between_cores && !(rules.keeps_pins && row.pinned_core.is_some());
        let local = (0..cores.0[leader].len() as u16).filter(|_| is_free).map(Target::Core);
        local
            .chain(self.replicas[1..].iter().filter(|_| travels).map(|(node_id, _)| Target::Leader(node_id)))
            .collect()
    }

    fn shifts<'s>(
        &'s self,
        target: Target<'a>,
        cores: &'s Cores<'a>,
    ) -> impl Iterator<Item = Shift<'a>> + 's {
        let at = |node_id, measured: &Measured| CoreRef { node_id, core: usize::from(measured.sample.core) };
        let (leader, led) = self.replicas[0];
        let shifts = self.replicas.iter().filter_map(move |&(node_id, measured)| {
            let (from, percent) = (at(node_id, measured), measured.average_percent);
            Some(match target {
                Target::Core(core) => Shift {
                    from,
                    to: CoreRef { node_id, core: usize::from(core) % cores.0.get(node_id)?.len() },
                    percent,
                },
                Target::Leader(to) if to == node_id => Shift {
                    from: at(leader, led),
                    to: from,
                    percent: (led.average_percent - percent).max(0.0),
                },
                // Wherever it lands, a move between cores can take it to the idlest.
                Target::Broker(to) if node_id == leader => Shift { from, to: cores.idlest(to)?, percent },
                _ => return None,
            })
        });
        shifts.filter(|shift| shift.from != shift.to)
    }

    /// How much a move would help for what it copies, if it helps and is allowed.
    fn gain(&self, target: Target<'a>, rules: Rules, cores: &Cores<'a>) -> Option<f64> {
        let (mut gain, mut relieves) = (0.0, false);
        for Shift { from, to, percent } in self.shifts(target, cores) {
            let (from, to) = (cores.get(from)?, cores.get(to)?);
            (to.room > 0 || matches!(target, Target::Leader(_))).then_some(())?;
            relieves |= from.percent >= rules.busy_percent.max(to.percent * rules.ratio);
            gain += percent * (from.percent - to.percent - percent - rules.margin_percent);
        }
        if let Target::Broker(_) = target {
            gain /= 1.0 + self.replicas[0].1.sample.size_bytes as f64 / COPY_COST_BYTES;
        }
        (relieves && gain > 0.0).then_some(gain)
    }
}

impl<'a> Cores<'a> {
    fn get(&self, CoreRef { node_id, core }: CoreRef<'_>) -> Option<Core> {
        self.0.get(node_id)?.get(core).copied()
    }

    fn mean(&self, node_id: &str) -> f64 {
        self.0[node_id].iter().map(|core| core.percent).sum::<f64>() / self.0[node_id].len() as f64
    }

    fn idlest(&self, node_id: &'a str) -> Option<CoreRef<'a>> {
        let cores = self.0.get(node_id)?.iter().enumerate();
        cores.min_by(|a, b| a.1.percent.total_cmp(&b.1.percent)).map(|(core, _)| CoreRef { node_id, core })
    }

    fn apply(&mut self, Shift { from, to, percent }: Shift<'_>) {
        for (at, change) in [(from, -percent), (to, percent)] {
            if let Some(core) = self.0.get_mut(at.node_id).and_then(|cores| cores.get_mut(at.core)) {
                *core = Core {
                    percent: core.percent + change,
                    room: core.room.saturating_sub((at == to).into()),
                };
            }
        }
    }

    /// Describes the two cores that differ most.
    fn explain(&self, shifts: &[Shift<'_>]) -> String {
        let percent = |at: CoreRef<'_>| self.get(at).unwrap_or_default().percent;
        let difference = |shift: &&Shift<'_>| percent(shift.from) - percent(shift.to);
        let show =
            |at: CoreRef<'_>| format!("core {} of {} was {:.0}% busy", at.core, at.node_id, percent(at));
        let widest = shifts.iter().max_by(|a, b| difference(a).total_cmp(&difference(b)));
        widest.map(|shift| format!("{}, and {}", show(shift.from), show(shift.to))).unwrap_or_default()
    }
}
