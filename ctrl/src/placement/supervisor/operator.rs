//! Turns an operator's order into a row to write, or a refusal, and describes moves and drains. Pure.
//! Invariants: a refused order changes nothing; `promote` and `abandon` give up data only of a shard that cannot recover by
//! itself, and `discard` only data that the shard has already lost.

use std::time::Duration;

use felix_control::{
    Assignment, CopyEstimate, DrainStatus, Lifecycle, MoveAnswer, MoveReason, MoveView, Quorum, ReplicaPhase,
    ReplicaStatus, ShardRef, Takeover, Voter,
};

use super::change::{Change, Edit, is_moving, restart_on};
use super::hosts::{Hosts, Obstacle};
use super::planner::{Blocked, Step};
use super::{Broker, Cause, Decision, ReplicaCondition, ReplicaState, Shard, ShardState, Spec, Supervisor};

/// Shards listed in a [`DrainStatus`].
const DRAIN_ITEMS_MAX: usize = 1_000;
/// The step of a move that the planner explains better.
const VERIFYING: &str = "verifying";

/// Why an order cannot be carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub code: &'static str,
    pub message: String,
}

/// An accepted order.
#[derive(Clone, Debug)]
pub(crate) struct Order {
    pub decision: Decision,
    pub response: MoveAnswer,
}

/// A member whose replica is running.
#[derive(Clone, Copy)]
struct Survivor<'a> {
    node_id: &'a String,
    status: &'a ReplicaStatus,
}

fn refuse<T>(code: &'static str, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal { code, message: message.into() })
}

/// The code with which an obstacle refuses a move, if it does. `joins` means that the destination has no replica yet.
fn refusal_code(obstacle: Obstacle, joins: bool) -> Option<&'static str> {
    match obstacle {
        Obstacle::NotLive | Obstacle::CannotReplicate => Some("destination_not_live"),
        Obstacle::Region => Some("region_not_allowed"),
        Obstacle::NoStore => Some("store_not_usable"),
        Obstacle::AtCapacity | Obstacle::DiskFull => joins.then_some("at_capacity"),
        Obstacle::StillDeleting => joins.then_some("move_limit"),
        Obstacle::FailedRecently => None,
    }
}

/// What the move of an in-memory shard loses. `felix node drain` looks for "restarts empty".
fn memory_loss(shard: &Shard) -> String {
    format!("the records in memory, because the shard restarts empty ({})", shard.describe_contents())
}

impl Order {
    fn losing(mut self, loss: String) -> Order {
        self.response.loss = Some(loss);
        self
    }
}

impl Supervisor {
    /// Makes `destination` the leader. If it has no replica, it takes the place of the leader's, or of the one in its zone.
    pub(crate) fn start_move(
        &self,
        shard: ShardRef,
        destination: &str,
        now: Duration,
    ) -> Result<Order, Refusal> {
        self.move_for(MoveReason::Operator, shard, destination, now)
    }

    /// Like `start_move`, unless that would lose records, a zone or an operator's choice, or leave the home region.
    pub(crate) fn move_for_load(
        &self,
        shard: ShardRef,
        destination: &str,
        now: Duration,
    ) -> Option<Decision> {
        let (known, spec) = self.known(shard).ok()?;
        let region = &self.node(destination)?.spec.region;
        let is_free = known.row.quorum.as_ref().is_none_or(|quorum| !quorum.pinned)
            && !known.avoids(destination, now)
            && spec.region.as_ref().is_none_or(|home| home == region)
            && (known.row.has_member(destination)
                || self.spare_bytes(destination).is_none_or(|spare| spare > known.bytes().unwrap_or(0)));
        let Order { decision, response } =
            is_free.then(|| self.move_for(MoveReason::Balance, shard, destination, now).ok()).flatten()?;
        (response.loss.is_none() && response.zones_after >= response.zones_before).then_some(decision)
    }

    /// Whether every broker that has not left is up, has been for a moment, and stays.
    pub(crate) fn is_settled(&self, now: Duration) -> bool {
        let has_settled = |broker: &Broker| {
            broker.node.status.lifecycle == Lifecycle::Live
                && self.is_up(&broker.node.node_id, now)
                && (self
                    .contact(&broker.node.node_id, now)
                    .is_some_and(|contact| contact.has_settled(&self.policy, now))
                    || !broker.node.replicates())
        };
        self.brokers
            .values()
            .all(|broker| broker.node.status.lifecycle == Lifecycle::Left || has_settled(broker))
    }

    fn move_for(
        &self,
        reason: MoveReason,
        shard: ShardRef,
        destination: &str,
        now: Duration,
    ) -> Result<Order, Refusal> {
        let ((shard, spec), hosts) = (self.known(shard)?, Hosts::new(self, None, now));
        let row = &shard.row;
        let Some(to) = hosts.find(destination) else {
            return refuse("unknown_node", "the destination does not exist; see `felix node ls`");
        };
        if row.quorum.is_some() && self.serving(shard, now).is_none() {
            return refuse(
                "leader_unavailable",
                "the shard has no serving leader; see `felix cluster health`",
            );
        } else if is_moving(row) {
            return refuse(
                "already_moving",
                "the shard is already moving; wait, or run `felix shard move cancel`",
            );
        } else if row.leader == destination {
            return refuse("already_leader", format!("{destination} already leads the shard"));
        }
        let joins = !row.has_member(destination);
        let no_store = self.lacks_store(shard, destination).then_some(Obstacle::NoStore);
        let mut obstacles = hosts.obstacle(to, shard, spec).into_iter().chain(no_store);
        if let Some((obstacle, code)) = obstacles.find_map(|found| Some((found, refusal_code(found, joins)?)))
        {
            return refuse(code, format!("{destination} {}", obstacle.describe()));
        } else if let Some(why) = self.unconvertible(shard, spec, now) {
            return refuse("leader_unavailable", why);
        } else if joins && spec.has_log && !hosts.has_slot(to, shard) {
            return refuse(
                "move_limit",
                format!("{destination} is busy with other copies; retry when they finish"),
            );
        } else if !joins && self.serving(shard, now).is_some_and(|serving| !serving.is_current(destination)) {
            return refuse(
                "destination_not_live",
                format!("the replica on {destination} is not in sync yet"),
            );
        }
        let before: Vec<usize> = hosts.members(shard).collect();
        let without = |from: usize| before.iter().copied().filter(move |at| *at != from).chain([to]);
        let from = before
            .iter()
            .copied()
            .rev()
            .max_by_key(|from| hosts.count_zones(without(*from)))
            .filter(|_| joins);
        let change = Change {
            add: joins.then(|| destination.to_owned()).into_iter().collect(),
            remove: from.map(|at| hosts.name(at)),
            leader: Some(destination.to_owned()),
            rebuild: None,
        };
        let mut order =
            self.order(if joins { "stage" } else { "fence" }, row, change.start(row, spec, reason));
        if self.nodes().any(|node| node.spec.zone.is_some()) {
            order.response.zones_before = Some(hosts.count_zones(before.iter().copied()));
            order.response.zones_after = Some(hosts.count_zones(without(from.unwrap_or(to))));
        }
        Ok(if spec.has_log { order } else { order.losing(memory_loss(shard)) })
    }

    /// Undoes a move that has not handed the leadership over.
    pub(crate) fn cancel_move(&self, shard: ShardRef) -> Result<Order, Refusal> {
        let row = &self.known(shard)?.0.row;
        let pending =
            row.successor.is_some() || row.joining.as_ref().is_some_and(|joining| *joining != row.leader);
        let Some(quorum) = row.quorum.as_ref().filter(|quorum| pending && !quorum.irreversible) else {
            return refuse("not_moving", "the shard is not moving, or its new leader has already taken over");
        };
        let mut edit = Edit::new(row);
        edit.quorum.next_voters.clear();
        row.replicas
            .iter()
            .filter(|member| !quorum.has_voter(member))
            .for_each(|learner| edit.remove(learner));
        (edit.row.successor, edit.quorum.leaving) =
            (None, edit.row.joining.take().filter(|id| *id != row.leader));
        let to = row.joining.as_ref().or(row.successor.as_ref()).cloned().unwrap_or_default();
        Ok(self.order("cancel", row, edit.finish(Cause::Aborted, &row.leader, &to)))
    }

    /// Restarts a shard that has lost its majority from the best logs of its surviving replicas.
    pub(crate) fn promote(&self, shard: ShardRef, now: Duration) -> Result<Order, Refusal> {
        let (shard, _) = self.stranded(shard, now)?;
        let row = &shard.row;
        let Some(quorum) = row.quorum.as_ref() else {
            return refuse(
                "unplaceable",
                "the shard has no other replica; start its broker, or run `felix placement abandon`",
            );
        };
        if quorum.frozen {
            return self.promote_frozen(shard, now);
        }
        // The leader notices a dead follower before that follower's last report has lapsed.
        let replicas =
            self.condition(row.shard_ref(), now).map(|condition| condition.replicas).unwrap_or_default();
        if replicas.iter().any(|replica| {
            replica.state == ReplicaState::Down && self.working(shard, replica.node_id, now).is_some()
        }) {
            return refuse(
                "not_stranded",
                "a replica has only just become unreachable; retry in a few seconds",
            );
        }
        let survivors = self.best_survivors(shard, now);
        if survivors.iter().flatten().all(|survivor| survivor.status.end == 0)
            && let Some(order) = self.promote_salvaged(shard, now)
        {
            return Ok(order);
        }
        let Some(chosen) = survivors else {
            return refuse(
                "unplaceable",
                "no replica of the shard is usable; start its brokers, after `felix-broker repair log` if they refuse \
                 their logs, or run `felix placement abandon`",
            );
        };
        let kept = |id: &String| {
            chosen.iter().any(|survivor| survivor.node_id == id) || self.usable(shard, id, now).is_some()
        };
        let lost: Vec<&str> = row.members().filter(|id| !kept(id)).map(String::as_str).collect();
        let loss = match chosen.iter().all(|survivor| survivor.status.end == 0) {
            true => format!("every record, because the replica on {} is empty", chosen[0].node_id),
            false => format!("any records that only {} stored", lost.join(" and ")),
        };
        let statuses: Vec<_> = chosen.iter().map(|survivor| survivor.status).collect();
        let loss = format!("{loss} ({})", shard.describe_shortfall(&statuses, &lost));
        let voter = |survivor: &Survivor<'_>| Voter {
            node_id: survivor.node_id.clone(),
            replica: survivor.status.replica,
        };
        let decision = self.force(Edit::new(row), chosen.iter().map(voter).collect(), row);
        Ok(self.order("promote", row, decision).losing(loss))
    }

    /// How long `promote` and `abandon` are still refused, because a broker that is running may not have reported yet.
    pub(crate) fn startup_wait(&self, now: Duration) -> Duration {
        (self.started_at + super::REPORT_TTL).saturating_sub(now)
    }

    /// Whether `promote` would find a replica to keep.
    pub(crate) fn has_survivor(&self, shard: ShardRef, now: Duration) -> bool {
        self.shards.get(&shard).is_some_and(|shard| self.best_survivors(shard, now).is_some())
    }

    /// Deletes the replicas that were kept because they conflict with the shard's leader.
    pub(crate) fn discard(&self, shard: ShardRef, _: Duration) -> Result<Order, Refusal> {
        let (shard, _) = self.known(shard)?;
        let row = &shard.row;
        let mut edit = Edit::new(row);
        let conflicts = std::mem::take(&mut edit.quorum.conflicts);
        let Some(first) = conflicts.first().map(|replica| replica.node_id.clone()) else {
            return refuse("no_conflict", "the shard has no conflicting replica to discard");
        };
        if edit.quorum.frozen || self.policy.unconfirmed {
            return refuse(
                "unconfirmed",
                "the catalog was restored and is not confirmed; see `felix cluster health`",
            );
        }
        let holders: Vec<&str> = conflicts.iter().map(|replica| replica.node_id.as_str()).collect();
        let loss = format!(
            "the acknowledged records that only the old files on {} hold ({})",
            holders.join(" and "),
            shard.describe_conflicts(&conflicts)
        );
        for replica in conflicts {
            // A replica that is not replaced yet is deleted when its rebuild ends.
            if row.has_member(&replica.node_id) && edit.quorum.current(&replica.node_id) == replica
                || edit.quorum.set_aside.contains(&replica)
            {
                edit.quorum.forfeited.push(replica);
            } else {
                edit.quorum.deletions.push(replica);
            }
        }
        Ok(self.order("discard", row, edit.finish(Cause::Discarded, &first, "")).losing(loss))
    }

    /// Restarts a shard that has no usable replica, empty, on another broker.
    pub(crate) fn abandon(&self, shard: ShardRef, now: Duration) -> Result<Order, Refusal> {
        let ((shard, spec), hosts) = (self.stranded(shard, now)?, Hosts::new(self, None, now));
        let row = &shard.row;
        if let Some(survivor) =
            row.members().find(|id| self.working(shard, id, now).is_some_and(|status| status.end > 0))
        {
            return refuse(
                "not_stranded",
                format!("{survivor} still has records; keep them with `felix shard promote`"),
            );
        }
        let able = |at: &usize| {
            let obstacle = hosts.obstacle(*at, shard, spec);
            (obstacle.is_none() || obstacle == Some(Obstacle::CannotReplicate) && row.quorum.is_none())
                && (row.quorum.is_some()
                    || hosts.name(*at) != row.leader
                        && row.incarnation >= hosts.all[*at].node.status.storage.missing_below)
        };
        let Some(to) = (0..hosts.all.len()).filter(able).min_by_key(|at| hosts.all[*at].leaders.count) else {
            return refuse(
                "unplaceable",
                "no other broker can take the shard; start one, or use `--accept-lost-volume`",
            );
        };
        let (to, mut edit) = (hosts.name(to), Edit::new(row));
        let decision = if row.quorum.is_some() {
            row.members().for_each(|member| edit.remove(member));
            edit.add(&to);
            let Quorum { salts, deletions, withheld, conflicts, voters_generation, .. } = edit.quorum;
            edit.quorum = Quorum {
                salts,
                deletions,
                withheld,
                conflicts,
                voters_generation,
                takeover: Takeover::Lossy,
                ..Quorum::default()
            };
            (edit.row.leader, edit.row.replicas) = (to.clone(), Vec::new());
            edit.finish(Cause::Abandoned, &row.leader, &to)
        } else {
            restart_on(row, &to, Cause::Abandoned)
        };
        Ok(self.order("discard", row, decision).losing(format!(
            "every record ({}); the shard restarts empty on {to}",
            shard.describe_contents()
        )))
    }

    /// Whether a shard's replicas can change cores together: all are in sync, none is still loading or short of disk
    /// space, and the shard is not moving between brokers.
    pub(crate) fn is_steady(&self, shard: ShardRef, now: Duration) -> bool {
        let Some((known, condition)) = self.shards.get(&shard).zip(self.condition(shard, now)) else {
            return false;
        };
        let steady = |replica: &ReplicaCondition<'_>| {
            replica.state == ReplicaState::InSync
                && !self.is_full(replica.node_id, now)
                && self.replica(known, replica.node_id).is_none_or(|status| !status.loading)
        };
        condition.state == ShardState::Serving
            && !is_moving(&known.row)
            && condition.replicas.iter().all(steady)
    }

    /// Whether the shard is steady, and its row has not changed for a moment.
    pub(crate) fn is_at_rest(&self, shard: ShardRef, now: Duration) -> bool {
        let is_old = self.shards.get(&shard).is_some_and(|known| now >= known.written_at + super::REPORT_TTL);
        is_old && self.is_steady(shard, now)
    }

    /// The moves in progress.
    pub(crate) fn moves(&self, now: Duration) -> Vec<MoveView> {
        let moving = self.shards.values().filter(|shard| shard.row.move_reason.is_some());
        moving.filter_map(|shard| self.describe_move(shard, now)).collect()
    }

    /// What keeps a broker from being empty. If it is not draining, this is what a drain would do.
    pub(crate) fn drain_status(&self, node_id: &str, now: Duration) -> DrainStatus {
        let draining = self
            .brokers
            .get(node_id)
            .is_some_and(|broker| broker.node.status.lifecycle == Lifecycle::Draining);
        let mut items = Vec::new();
        for step in self.plan_drain(node_id, now) {
            let shard = &self.shards[&step.row.shard_ref()];
            let mut item = self.plan_item(&step, now);
            if let Some(view) = self.describe_move(shard, now).filter(|_| is_moving(step.row)) {
                item.to.extend(view.destination);
                item.reason = match view.lag_records {
                    _ if view.step == VERIFYING => item.reason,
                    Some(lag) => format!("{}, {lag} records behind", view.step),
                    None => view.step,
                };
            } else if self.spec(shard).is_some_and(|spec| !spec.has_log) {
                item.reason = format!("{}; loses {}", item.reason, memory_loss(shard));
            }
            items.push(item);
        }
        let deleting = self.rows().filter(|row| {
            row.quorum.iter().flat_map(|quorum| &quorum.deletions).any(|order| order.node_id == node_id)
        });
        let remaining = items.len() + if self.is_up(node_id, now) { deleting.count() } else { 0 };
        let copy = CopyEstimate::total(items.iter().filter_map(|item| item.copy));
        items.sort_by_key(|item| !item.is_stuck());
        items.truncate(DRAIN_ITEMS_MAX);
        DrainStatus { draining, remaining, items, copy }
    }

    /// Checks that a drain can move every replicated shard or, if `strict`, every shard, and that none loses a zone.
    pub(crate) fn check_drain(&self, node_id: &str, strict: bool, now: Duration) -> Result<(), Refusal> {
        let mut stuck = self
            .plan_drain(node_id, now)
            .filter(|step| strict || step.row.quorum.is_some())
            .filter_map(|step| {
                let why = match step.blocked {
                    Some(Blocked::Stuck(why)) => why,
                    _ if step.loses_zone => format!(
                        "it would lose a zone; add a broker in the zone of {node_id}, or in a new one"
                    ),
                    _ => return None,
                };
                Some((&step.row.key, why))
            });
        let Some((key, why)) = stuck.next() else { return Ok(()) };
        let count = stuck.count() + 1;
        refuse(
            "unplaceable",
            format!("{node_id} was not drained, because {count} shard(s) cannot move. {key}: {why}"),
        )
    }

    fn plan_drain(&self, node_id: &str, now: Duration) -> impl Iterator<Item = Step<'_>> {
        self.plan(Some(node_id), now).into_iter().filter(move |step| step.row.has_member(node_id))
    }

    /// Why an unreplicated shard's log cannot be copied to another broker.
    pub(super) fn unconvertible(&self, shard: &Shard, spec: &Spec, now: Duration) -> Option<String> {
        let leader = &shard.row.leader;
        let node = &self.brokers.get(leader).filter(|_| shard.row.quorum.is_none() && spec.has_log)?.node;
        Some(match () {
            () if !spec.durable => {
                "the stream has logs but is no longer durable; make it durable again".to_owned()
            }
            () if !node.replicates() => {
                format!("{leader} has no storage or no peer certificate; restart it with both")
            }
            () if !self.is_up(leader, now) => {
                format!("the only replica is on {leader}, which is down; start it")
            }
            () if shard.row.incarnation < node.status.storage.missing_below => {
                format!("{leader} lacks a volume that may hold the log; see `felix cluster health`")
            }
            () => return None,
        })
    }

    /// The replica that should lead, and a second one if it may have a better log. Both of two voters must vote, so the
    /// leader then fetches each log from whichever has the better one.
    fn best_survivors<'a>(&'a self, shard: &'a Shard, now: Duration) -> Option<Vec<Survivor<'a>>> {
        let survivor = |node_id| Some(Survivor { node_id, status: self.working(shard, node_id, now)? });
        let all: Vec<Survivor<'_>> = shard.row.members().filter_map(survivor).collect();
        let rank = |survivor: &Survivor<'a>| {
            // Damage costs a few batches, and a shorter log everything after its end.
            (
                survivor.status.tails,
                survivor.status.end,
                !survivor.status.damaged,
                self.usable(shard, survivor.node_id, now).is_some(),
                survivor.node_id,
            )
        };
        let candidates = all.iter().filter(|survivor| self.may_lead(shard, survivor.node_id));
        let leader = *candidates.max_by_key(|survivor| rank(survivor))?;
        let best_of = |log: usize| {
            let tail = |survivor: &Survivor<'_>| survivor.status.tails.map(|tails| tails[log]);
            let others =
                all.iter().filter(|survivor| survivor.node_id != leader.node_id && survivor.status.end > 0);
            let best = others.max_by_key(|survivor| (tail(survivor), rank(survivor)))?;
            (tail(best) > tail(&leader)).then_some(*best)
        };
        Some([leader].into_iter().chain(best_of(0).or_else(|| best_of(1))).collect())
    }

    /// Replaces the voters, of which the first leads. The other members become learners, and their records are given up.
    fn force(&self, mut edit: Edit<'_>, mut voters: Vec<Voter>, old: &Assignment) -> Decision {
        let leader = voters[0].node_id.clone();
        voters.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        (edit.quorum.irreversible, edit.quorum.leaving) = (false, None);
        (edit.row.successor, edit.row.joining, edit.row.move_reason) = (None, None, None);
        edit.appoint(&leader, self.process(&leader).unwrap_or_default());
        (edit.quorum.voters, edit.quorum.takeover) = (voters, Takeover::Lossy);
        let learners = edit.row.replicas.iter().filter(|member| !edit.quorum.has_voter(member));
        edit.quorum.forfeited = learners.map(|member| edit.quorum.current(member)).collect();
        // The operator's count does not cover the files that an unfinished rebuild has set aside.
        let Quorum { set_aside, conflicts, .. } = &mut edit.quorum;
        conflicts.retain(|replica| !set_aside.contains(replica));
        conflicts.extend_from_slice(set_aside);
        edit.finish(Cause::Forced, &old.leader, &leader)
    }

    /// Restarts a shard from the longest log that `felix-broker repair log` has salvaged.
    fn promote_salvaged(&self, shard: &Shard, now: Duration) -> Option<Order> {
        let row = &shard.row;
        let candidates = row.members().filter(|id| self.is_up(id, now) && self.may_lead(shard, id));
        let (node_id, salvage) = candidates
            .filter_map(|id| Some((id, self.replica(shard, id)?.salvage?)))
            .max_by_key(|(_, salvage)| (salvage.end, salvage.records))?;
        let voter = Voter { node_id: node_id.clone(), replica: Some(salvage.replica) };
        let loss = format!(
            "any records that the repaired log on {node_id} lacks (it has up to {} record(s); the whole shard: {})",
            salvage.records,
            shard.describe_contents()
        );
        Some(self.order("promote", row, self.force(Edit::new(row), vec![voter], row)).losing(loss))
    }

    /// The replicas of a frozen shard are closed, so only their stored memberships can be compared.
    fn promote_frozen(&self, shard: &Shard, now: Duration) -> Result<Order, Refusal> {
        let stored =
            shard.stored.iter().filter(|(id, stored)| stored.replica_of(id).is_some() && self.is_up(id, now));
        let Some((survivor, stored)) = stored.max_by_key(|(_, stored)| stored.voters_generation) else {
            return refuse(
                "unplaceable",
                "no voter of the shard is running; start one, or run `felix placement abandon`",
            );
        };
        let mut edit = Edit::new(&shard.row);
        edit.recover(stored, survivor);
        edit.quorum.voters_generation =
            shard.newest_membership().map_or(0, |newest| newest.voters_generation);
        let voter = Voter { node_id: survivor.clone(), replica: stored.replica_of(survivor) };
        let decision = self.force(edit, vec![voter], &shard.row);
        let loss = format!(
            "any records that {survivor} lacks (number unknown: the logs of a frozen shard are closed)"
        );
        Ok(self.order("promote", &shard.row, decision).losing(loss))
    }

    fn describe_move(&self, shard: &Shard, now: Duration) -> Option<MoveView> {
        let (row, quorum) = (&shard.row, shard.row.quorum.as_ref()?);
        let destination = row.joining.as_ref().or(row.successor.as_ref());
        let serving = self.serving(shard, now);
        let follower = serving
            .and_then(|status| status.leader.followers.iter().find(|f| Some(&f.node_id) == destination));
        let step = match () {
            () if !quorum.next_voters.is_empty() => "replacing",
            () if quorum.verification != 0 => VERIFYING,
            () if row.replicas.len() < quorum.voters.len() && row.successor.is_some() => "fenced",
            () if row.replicas.len() < quorum.voters.len() => "replacing",
            () if quorum.leaving.is_none() => "restoring",
            () => "staged",
        };
        Some(MoveView {
            key: row.key.clone(),
            leader: row.leader.clone(),
            destination: destination.cloned(),
            replacing: quorum.leaving.clone(),
            step: step.to_owned(),
            reason: row.move_reason,
            started_at_millis: row.move_started_at_millis,
            generation: row.generation,
            lag_records: follower.and_then(|follower| follower.lag),
            caught_up: serving.zip(destination).is_some_and(|(serving, id)| serving.in_sync(id).is_some()),
            drained: serving.is_some_and(|serving| serving.leader.phase == ReplicaPhase::HandingOver),
            copy: CopyEstimate::total(shard.copies(now)),
        })
    }

    fn order(&self, step: &str, old: &Assignment, decision: Decision) -> Order {
        let decision = self.guard(decision);
        let response = MoveAnswer {
            step: step.to_owned(),
            assignment: decision.row.clone(),
            dry_run: false,
            from: old.leader.clone(),
            zones_before: None,
            zones_after: None,
            loss: None,
        };
        Order { decision, response }
    }

    fn known(&self, shard: ShardRef) -> Result<(&Shard, &Spec), Refusal> {
        let found = self.shards.get(&shard).and_then(|shard| Some((shard, self.spec(shard)?)));
        found.map_or_else(|| refuse("unknown_shard", "the shard does not exist, or is not assigned yet"), Ok)
    }

    fn stranded(&self, shard: ShardRef, now: Duration) -> Result<(&Shard, &Spec), Refusal> {
        let known = self.known(shard)?;
        if !self.startup_wait(now).is_zero() {
            return refuse(
                "not_stranded",
                "felix-ctrl has just started and has not heard from the brokers; retry",
            );
        }
        match self.condition(shard, now).map(|condition| condition.state) {
            Some(ShardState::Unavailable | ShardState::Frozen) => Ok(known),
            _ => refuse("not_stranded", "the shard is serving, or will recover by itself"),
        }
    }
}
