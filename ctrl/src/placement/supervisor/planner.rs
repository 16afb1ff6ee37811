//! Chooses the moves to start: repairs, drains and replica counts first, then balancing. Pure.
//! Invariants: a shard has one move at a time; a shard that should change but cannot is listed with the reason; balancing
//! only touches replicated shards whose replicas are all in sync, and never loses a zone.
//! Not here: carrying a move out (`progress`), the first placement of a shard (`placement`).

mod chain;

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::storage::StorageFault;
use felix_control::{Assignment, MoveReason, PlanItem, ReplicaPhase};

use super::change::{Change, is_moving};
use super::hosts::{Hosts, Obstacle};
use super::progress::Serving;
use super::{Decision, Shard, Spec, Supervisor};
use crate::placement::share::{Price, Share};

/// A replica that is damaged again while it is being rebuilt waits this long.
const REBUILD_PAUSE: Duration = Duration::from_secs(60);
/// Balancing hands one broker this many leaderships at a time, or a tenth of what it leads.
const HANDOVERS_MIN: u32 = 16;

/// A change that a shard needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step<'a> {
    pub row: &'a Assignment,
    pub reason: MoveReason,
    pub change: Change,
    pub blocked: Option<Blocked>,
    /// The shard will be in fewer zones afterwards.
    pub loses_zone: bool,
}

/// Why a change does not start now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Blocked {
    Waiting(&'static str),
    /// It needs an operator.
    Stuck(String),
}

/// How well a broker suits a replica. Lower is better, field by field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    foreign: bool,
    shares_zone: bool,
    short_of_space: bool,
    price: Price,
}

/// The shards of one stream or cache, and their spread over the brokers.
struct Planner<'a, 'h> {
    supervisor: &'a Supervisor,
    hosts: &'h mut Hosts<'a>,
    spec: &'a Spec,
    leaders: Vec<Share>,
    replicas: Vec<Share>,
    now: Duration,
}

impl Supervisor {
    /// What should change. With `draining`, it plans how that broker would lose its replicas, skipping the handovers.
    pub fn plan(&self, draining: Option<&str>, now: Duration) -> Vec<Step<'_>> {
        let mut hosts = Hosts::new(self, draining, now);
        let shards: Vec<&Shard> = self.shards.values().collect();
        let mut steps = BTreeMap::new();
        for balancing in [false, true] {
            for stream in shards.chunk_by(|a, b| a.row.incarnation == b.row.incarnation) {
                let Some(spec) = self.spec(stream[0]) else { continue };
                let wanted = |shard: &&&Shard| match balancing {
                    true => {
                        !shard.row.replicas.is_empty()
                            && shard.row.quorum.as_ref().is_some_and(|quorum| !quorum.pinned)
                            && !self.is_placed_by_load(shard.row.shard_ref())
                    }
                    false => self.needs_change(shard, spec, &hosts),
                };
                let candidates: Vec<&Shard> = stream.iter().filter(wanted).copied().collect();
                if candidates.is_empty() {
                    continue;
                }
                let mut planner = Planner::new(self, &mut hosts, stream, spec, now);
                let planned = steps.len();
                for &shard in &candidates {
                    let key = shard.row.shard_ref();
                    let step = if !balancing {
                        Some(planner.repair(shard, draining.is_none()))
                    } else if is_moving(&shard.row) || steps.contains_key(&key) {
                        None
                    } else {
                        planner.balance(shard)
                    };
                    steps.extend(step.map(|step| (key, planner.commit(shard, step))));
                }
                let is_idle =
                    |shard: &&Shard| !is_moving(&shard.row) && !steps.contains_key(&shard.row.shard_ref());
                if balancing && steps.len() == planned && planner.is_uneven() && stream.iter().all(is_idle) {
                    for (shard, step) in planner.chain(&candidates) {
                        steps.insert(shard.row.shard_ref(), planner.commit(shard, step));
                    }
                }
            }
        }
        steps.into_values().collect()
    }

    /// The first writes of the moves that can start now.
    pub(crate) fn start_moves(&self, now: Duration) -> Vec<Decision> {
        let start = |step: Step<'_>| {
            Some(self.guard(step.change.start(step.row, self.specs.get(&step.row.incarnation)?, step.reason)))
        };
        self.plan(None, now).into_iter().filter(|step| step.blocked.is_none()).filter_map(start).collect()
    }

    fn needs_change(&self, shard: &Shard, spec: &Spec, hosts: &Hosts<'_>) -> bool {
        let mut count = 0;
        for member in shard.row.members() {
            count += 1;
            if eviction(shard, member, spec, hosts).is_some() {
                return true;
            }
        }
        count != spec.replicas
            || shard.reports.iter().any(|report| {
                report.status.damaged
                    || super::fault(&report.status).is_some()
                    || self.is_on_lost_volume(shard.row.shard_ref(), &report.node_id, false)
                    || self.is_stuck_behind_trim(&shard.row, &report.node_id)
            })
    }
}

/// Why a member must give the shard up. An unreplicated shard waits for a broker that is down.
fn eviction(shard: &Shard, node_id: &str, spec: &Spec, hosts: &Hosts<'_>) -> Option<MoveReason> {
    let Some(at) = hosts.find(node_id) else { return Some(MoveReason::Replace) };
    let evicted = hosts.all[at].evicted.filter(|why| *why == MoveReason::Drain || shard.row.quorum.is_some());
    evicted.or((!hosts.is_allowed(at, spec)).then_some(MoveReason::Replace))
}

impl<'a, 'h> Planner<'a, 'h> {
    fn new(
        supervisor: &'a Supervisor,
        hosts: &'h mut Hosts<'a>,
        stream: &[&Shard],
        spec: &'a Spec,
        now: Duration,
    ) -> Planner<'a, 'h> {
        let weight = |(at, host): (usize, &super::hosts::Host<'_>)| {
            let counts = host.evicted.is_none()
                && hosts.is_allowed(at, spec)
                && (host.node.replicates() || !spec.has_log);
            host.node.status.process.map_or(1, |process| process.cores) * u16::from(counts)
        };
        let weights: Vec<u16> = hosts.all.iter().enumerate().map(weight).collect();
        let mut leaders = Share::divide(stream.len(), &weights);
        let mut replicas = Share::divide(stream.len() * spec.replicas, &weights);
        for shard in stream {
            hosts.members(shard).for_each(|at| replicas[at].count += 1);
            hosts.leader(shard).into_iter().for_each(|at| leaders[at].count += 1);
        }
        Planner { supervisor, hosts, spec, leaders, replicas, now }
    }

    /// The step for a shard that needs a change.
    fn repair(&self, shard: &'a Shard, hand_over: bool) -> Step<'a> {
        let (row, policy) = (&shard.row, &self.supervisor.policy);
        let failed = |node_id: &str| {
            let report = shard.reports.iter().find(|report| report.node_id == node_id)?;
            let long = report.status.phase == ReplicaPhase::Failed
                && self.now >= report.since + policy.restore_after;
            long.then_some(MoveReason::Replace)
        };
        let evicted = row
            .members()
            .filter_map(|id| Some((eviction(shard, id, self.spec, self.hosts).or(failed(id))?, id)));
        // A replica that is gone comes before one that is draining.
        let evicted = evicted.max_by_key(|(reason, _)| *reason);
        let reason = evicted.map_or(MoveReason::Replace, |(reason, _)| reason);
        let step = Step { row, reason, change: Change::default(), blocked: None, loses_zone: false };
        let serving = self.supervisor.serving(shard, self.now);
        if let Some(serving) = serving.filter(|_| hand_over && !is_moving(row)) {
            let unfit =
                serving.leader.damaged || eviction(shard, &row.leader, self.spec, self.hosts).is_some();
            let change =
                unfit.then(|| self.hand_over(serving, None)).flatten().or_else(|| self.rebuild(serving));
            if let Some(change) = change {
                return Step { change, ..step };
            }
        }
        let mut step = self.resize(shard, evicted.map(|(_, node_id)| node_id), step);
        let leaver =
            step.change.remove.as_ref().filter(|_| step.change.add.is_empty() && row.quorum.is_some());
        let unverifiable =
            || self.supervisor.why_unverifiable(shard, leaver?, self.now).map(Blocked::Waiting);
        let waiting = match () {
            () if row.quorum.as_ref().is_some_and(|quorum| quorum.verification != 0) => {
                "a remaining replica is being verified; see `felix cluster health`"
            }
            () if is_moving(row) => "a move or another change of its replicas is in progress",
            () if row.quorum.is_some() && serving.is_none() => {
                "the shard has no serving leader; see `felix cluster health`"
            }
            () if step.change.add.is_empty() && evicted.is_none() && self.is_repairing(shard) => {
                "a replica is repairing damaged records; see `felix cluster health`"
            }
            () if step.change == Change::default() && self.wanted(shard) > self.spec.replicas => {
                "the catalog was restored and is not confirmed; see `felix cluster health`"
            }
            () if step.change == Change::default() => "a replica has stopped; see `felix cluster health`",
            () => {
                let blocked = self.unconvertible(shard).or_else(unverifiable);
                return Step { blocked: step.blocked.or(blocked), ..step };
            }
        };
        if is_moving(row) {
            (step.change, step.loses_zone) = Default::default();
            step.blocked = None;
        }
        step.blocked.get_or_insert(Blocked::Waiting(waiting));
        step
    }

    fn unconvertible(&self, shard: &Shard) -> Option<Blocked> {
        self.supervisor.unconvertible(shard, self.spec, self.now).map(Blocked::Stuck)
    }

    /// Starts a follower over that is damaged, on a lost volume or stuck behind a trim, if the others form a majority. With a sound leader to copy from, damaged voters count
    /// towards that majority, so they are rebuilt one at a time.
    fn rebuild(&self, serving: Serving<'_>) -> Option<Change> {
        let Serving { shard, quorum, .. } = serving;
        let is_spare = |node_id: &String| {
            super::is_majority(&quorum.voters, |voter| {
                let counts = !serving.leader.damaged && serving.acknowledges(&voter.node_id);
                voter.node_id != *node_id && (counts || serving.is_current(&voter.node_id))
            })
        };
        let report = shard.reports.iter().find(|report| {
            let again = quorum.set_aside.iter().any(|kept| kept.node_id == report.node_id);
            let stopped = report.status.phase == ReplicaPhase::Failed;
            let lost = self.supervisor.is_on_lost_volume(shard.row.shard_ref(), &report.node_id, stopped)
                || self.supervisor.is_stuck_behind_trim(&shard.row, &report.node_id);
            (report.status.damaged || report.status.phase == ReplicaPhase::Diverged || lost)
                && report.node_id != shard.row.leader
                && self.supervisor.replica(shard, &report.node_id).is_some()
                && eviction(shard, &report.node_id, self.spec, self.hosts).is_none()
                && !(again && self.now < report.since + REBUILD_PAUSE)
                && is_spare(&report.node_id)
                && (lost || !self.is_repairing(shard))
        })?;
        Some(Change { rebuild: Some(report.node_id.clone()), ..Change::default() })
    }

    /// Whether a replica is repairing itself. Any other member may hold the only sound copy of its damaged batches.
    fn is_repairing(&self, shard: &Shard) -> bool {
        let mut working = shard.row.members().filter_map(|id| self.supervisor.working(shard, id, self.now));
        working.any(|status| status.repairing && !status.damaged)
    }

    /// Replaces an evicted member, or adds or removes members to reach the replication factor.
    fn resize(&self, shard: &Shard, evicted: Option<&String>, mut step: Step<'a>) -> Step<'a> {
        let (row, wanted) = (&shard.row, self.wanted(shard));
        let before: Vec<usize> = row.members().filter_map(|member| self.hosts.find(member)).collect();
        let surplus = (row.members().count() > wanted).then(|| self.worst_member(shard, &before)).flatten();
        step.change.remove = evicted.cloned().or(surplus);
        let removed = step.change.remove.as_ref().and_then(|node_id| self.hosts.find(node_id));
        let mut after: Vec<usize> = before.iter().copied().filter(|at| Some(*at) != removed).collect();
        let target = if evicted.is_some() { wanted.min(row.members().count()) } else { wanted };
        while after.len() < target
            && let Some((_, at)) = self.best_destination(shard, &after, removed)
        {
            step.change.add.push(self.hosts.name(at));
            after.push(at);
        }
        if after.len() < target && step.change.add.is_empty() {
            step.blocked = Some(self.explain(shard, &before));
            // The step waits for one of these brokers, so their zones count.
            after
                .extend((0..self.hosts.all.len()).filter(|at| {
                    self.hosts.obstacle(*at, shard, self.spec) == Some(Obstacle::StillDeleting)
                }));
        } else if step.change.remove.as_ref() == Some(&row.leader) {
            step.change.leader = step.change.add.first().cloned();
        }
        let zones = [&before, &after].map(|members| self.hosts.count_zones(members.iter().copied()));
        step.loses_zone = zones[1] < zones[0].min(wanted);
        step
    }

    /// How many replicas the shard should have. An unconfirmed catalog's replication factor may be outdated.
    fn wanted(&self, shard: &Shard) -> usize {
        let kept = if self.supervisor.policy.unconfirmed { shard.row.members().count() } else { 0 };
        self.spec.replicas.max(kept)
    }

    fn worst_member(&self, shard: &Shard, members: &[usize]) -> Option<String> {
        let serving = self.supervisor.serving(shard, self.now);
        let rank = |at: &usize| {
            let node_id = &self.hosts.all[*at].node.node_id;
            let Rank { foreign, shares_zone, short_of_space, price } = self.rank_of_member(*at, members);
            let behind = serving.is_some_and(|serving| !serving.is_current(node_id));
            (behind, foreign, shares_zone, short_of_space, *node_id != shard.row.leader, price)
        };
        members.iter().copied().max_by_key(rank).map(|at| self.hosts.name(at))
    }

    /// Says why no broker can take the shard.
    fn explain(&self, shard: &Shard, members: &[usize]) -> Blocked {
        let mut by_obstacle = BTreeMap::<Obstacle, Vec<usize>>::new();
        for at in (0..self.hosts.all.len()).filter(|at| !members.contains(at)) {
            by_obstacle
                .entry(self.hosts.obstacle(at, shard, self.spec).unwrap_or(Obstacle::NotLive))
                .or_default()
                .push(at);
        }
        if by_obstacle.contains_key(&Obstacle::StillDeleting) {
            return Blocked::Waiting("a broker is still deleting an earlier replica");
        }
        let describe = |(obstacle, hosts): (&Obstacle, &Vec<usize>)| {
            let more =
                if hosts.len() > 1 { format!(" (and {} more)", hosts.len() - 1) } else { String::new() };
            format!("{}{more} {}", self.hosts.name(hosts[0]), obstacle.describe())
        };
        Blocked::Stuck(match by_obstacle.iter().map(describe).collect::<Vec<_>>().join(", ") {
            _ if by_obstacle.is_empty() && members.len() > 1 => {
                "every broker already has a replica; add a broker, or lower the replication factor".to_owned()
            }
            _ if by_obstacle.is_empty() => "there is no other broker; add one".to_owned(),
            reasons => format!("no other broker can take it: {reasons}; fix that, or add a broker"),
        })
    }

    fn balance(&self, shard: &'a Shard) -> Option<Step<'a>> {
        let members: Vec<usize> = self.hosts.members(shard).collect();
        let leader = self.hosts.leader(shard)?;
        let refund = self.leader_rank(leader, Share::refund);
        let better_leader = members.iter().any(|at| self.leader_rank(*at, Share::price) < refund);
        let replacement = self.better_member(shard, &members);
        if !better_leader && replacement.is_none() {
            return None;
        }
        let serving = self.supervisor.serving(shard, self.now)?;
        // A replica on a full volume falls behind, and moving it is the cure.
        let is_full = |node_id: &String| {
            self.supervisor.write_fault(shard.row.shard_ref(), node_id) == Some(StorageFault::Full)
        };
        let is_sound = |change: &Change| {
            let leaves = |member| change.remove.as_ref() == Some(member);
            shard.row.members().all(|member| serving.is_current(member) || leaves(member) && is_full(member))
        };
        let change = replacement.filter(is_sound).or_else(|| self.hand_over(serving, Some(refund)))?;
        Some(Step { row: &shard.row, reason: MoveReason::Balance, change, blocked: None, loses_zone: false })
    }

    fn better_member(&self, shard: &Shard, members: &[usize]) -> Option<Change> {
        let mut ranked: Vec<(Rank, usize)> =
            members.iter().map(|at| (self.rank_of_member(*at, members), *at)).collect();
        ranked.sort_unstable();
        ranked.into_iter().rev().find_map(|(current, from)| {
            let kept: Vec<usize> = members.iter().copied().filter(|at| *at != from).collect();
            let candidates = (0..self.hosts.all.len()).filter(|at| self.hosts.all[*at].settled);
            let misplaced = current.foreign || current.shares_zone || current.short_of_space;
            // Prices are cheap to compare, and in a balanced cluster they rule out nearly every broker.
            let plausible = candidates.filter(|at| misplaced || self.price(*at) < current.price);
            let better =
                plausible.map(|at| (self.rank_of_destination(at, shard, &kept), at)).filter(|(rank, at)| {
                    *rank < current
                        && rank.shares_zone <= current.shares_zone
                        && self.hosts.all[*at].shortfall_bytes == 0
                        && !members.contains(at)
                        && !self.supervisor.lacks_store(shard, &self.hosts.all[*at].node.node_id)
                        && self.hosts.obstacle(*at, shard, self.spec).is_none()
                });
            let (_, to) = better.min().filter(|(_, to)| self.hosts.has_slot(*to, shard))?;
            let (from, to) = (self.hosts.name(from), self.hosts.name(to));
            let leader = (from == shard.row.leader).then(|| to.clone());
            Some(Change { add: vec![to], remove: Some(from), leader, rebuild: None })
        })
    }

    /// Hands over to the best voter. When balancing, it must rank below `below`.
    fn hand_over(&self, serving: Serving<'_>, below: Option<(bool, Price)>) -> Option<Change> {
        let shard = serving.shard;
        let candidates = self.hosts.members(shard).map(|at| (self.leader_rank(at, Share::price), at));
        let willing = candidates.filter(|(rank, at)| {
            below.is_none_or(|below| *rank < below && self.hosts.all[*at].settled)
                && self.can_lead(serving, *at)
        });
        let (_, at) = willing.min()?;
        let host = &self.hosts.all[at];
        (below.is_none() || host.handovers < HANDOVERS_MIN.max(host.leaders.count / 10))
            .then(|| Change { leader: Some(self.hosts.name(at)), ..Change::default() })
    }

    fn can_lead(&self, serving: Serving<'_>, at: usize) -> bool {
        let host = &self.hosts.all[at];
        host.live
            && !serving.shard.avoids(&host.node.node_id, self.now)
            && serving.can_succeed(&host.node.node_id)
    }

    fn best_destination(
        &self,
        shard: &Shard,
        kept: &[usize],
        removed: Option<usize>,
    ) -> Option<(Rank, usize)> {
        let outside = (0..self.hosts.all.len()).filter(|at| !kept.contains(at) && Some(*at) != removed);
        let able = outside.filter(|at| self.hosts.obstacle(*at, shard, self.spec).is_none());
        able.map(|at| (self.rank_of_destination(at, shard, kept), at)).min()
    }

    fn price(&self, at: usize) -> Price {
        self.replicas[at].price(self.hosts.all[at].replicas)
    }

    fn is_foreign(&self, at: usize) -> bool {
        self.spec.region.as_ref().is_some_and(|home| *home != self.hosts.all[at].node.spec.region)
    }

    fn rank(&self, at: usize, others: &[usize], short_of_space: bool, price: Price) -> Rank {
        let shares_zone =
            others.iter().any(|other| *other != at && self.hosts.all[*other].zone == self.hosts.all[at].zone);
        Rank {
            foreign: self.is_foreign(at),
            shares_zone,
            short_of_space: short_of_space && self.spec.has_log,
            price,
        }
    }

    fn rank_of_destination(&self, at: usize, shard: &Shard, kept: &[usize]) -> Rank {
        self.rank(at, kept, self.hosts.all[at].spare_bytes <= shard.bytes().unwrap_or(0), self.price(at))
    }

    fn rank_of_member(&self, at: usize, members: &[usize]) -> Rank {
        let host = &self.hosts.all[at];
        self.rank(at, members, host.shortfall_bytes > 0, self.replicas[at].refund(host.replicas))
    }

    fn leader_rank(
        &self,
        at: usize,
        price: fn(Share, crate::placement::share::Load) -> Price,
    ) -> (bool, Price) {
        (self.is_foreign(at), price(self.leaders[at], self.hosts.all[at].leaders))
    }

    /// Counts a step against the brokers, and holds it back if they are busy or placement is paused.
    fn commit(&mut self, shard: &Shard, mut step: Step<'a>) -> Step<'a> {
        if matches!(step.blocked, Some(Blocked::Stuck(_))) {
            return step;
        }
        let find = |node_id: &String| self.hosts.find(node_id);
        let added: Vec<usize> = step.change.add.iter().filter_map(find).collect();
        let copied: Vec<usize> =
            added.iter().copied().chain(step.change.rebuild.iter().filter_map(find)).collect();
        let removed = step.change.remove.as_ref().and_then(find);
        let handover = self.hosts.leader(shard).zip(step.change.leader.as_ref().and_then(find));
        if self.supervisor.policy.paused && step.reason != MoveReason::Replace {
            step.blocked.get_or_insert(Blocked::Waiting("placement is paused; run `felix placement resume`"));
        } else if self.spec.has_log && !copied.iter().all(|at| self.hosts.has_slot(*at, shard)) {
            step.blocked.get_or_insert(Blocked::Waiting("the destination is busy with other copies"));
        }
        if self.spec.has_log {
            copied.into_iter().for_each(|at| self.hosts.add_copy(at, shard));
        }
        for at in added {
            self.replicas[at].count += 1;
            self.hosts.all[at].replicas.count += 1;
        }
        if let Some(at) = removed {
            self.hosts.remove_copy(at, shard);
            self.replicas[at].count -= 1;
            self.hosts.all[at].replicas.count -= 1;
        }
        if let Some((from, to)) = handover {
            (self.leaders[from].count, self.leaders[to].count) =
                (self.leaders[from].count - 1, self.leaders[to].count + 1);
            self.hosts.all[from].leaders.count -= 1;
            self.hosts.all[to].leaders.count += 1;
            self.hosts.all[to].handovers += 1;
        }
        step
    }
}

impl From<&Step<'_>> for PlanItem {
    fn from(Step { row, reason, change, blocked, .. }: &Step<'_>) -> PlanItem {
        let action = match change {
            Change { rebuild: Some(_), .. } => "restore",
            Change { add, remove: None, .. } if !add.is_empty() => "restore",
            Change { add, .. } if !add.is_empty() => "stage",
            Change { remove: Some(_), .. } => "remove",
            _ => "fence",
        };
        let (action, reason) = match blocked {
            None => (action, reason.as_str().to_owned()),
            Some(Blocked::Waiting(why)) => ("waiting", (*why).to_owned()),
            Some(Blocked::Stuck(why)) => (PlanItem::UNPLACEABLE, why.clone()),
        };
        let (from, to) = (change.from(row).cloned(), change.to());
        PlanItem { key: row.key.clone(), action: action.to_owned(), from, to, reason, copy: None }
    }
}
