//! Takes the next step for a shard whose leader is serving: promotes learners, changes voters, and prepares handovers.
//! Invariants: one voter change runs at a time, and never changes the leader's vote; a replica gets a vote only when it is
//! in sync; a change ends only after both sets hold everything and have stored it.
//!
//! 1. **Copy.** The new replica joins as a learner and fetches pages.
//! 2. **Join.** Once it is in sync, the assignment lists the next voters too, and a majority means one of each set.
//! 3. **Switch.** The next voters replace the old ones when a majority of each set holds everything committed and has
//!    stored both lists on disk. A restored catalog recovers the voters from those files.
//! 4. **Hand over.** If the leader is to change, it waits until its successor is under 100 ms behind, and then holds new
//!    requests back for up to 1 s. When everything is committed and on the successor, the control plane starts a new term.
//! 5. **Verify.** Unless a new and an old replica both stay, the leaving one keeps its vote until another has been verified.
//! 6. **Delete.** The control plane orders the old replica's deletion, and repeats the order until the broker confirms it.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{Lifecycle, MoveReason, NodeLoad, Quorum, RandomId, ReplicaStatus, Takeover, Voter};

use super::change::{Edit, is_moving};
use super::{Cause, Decision, Shard, Supervisor, is_majority};

/// How long a voter may take to accept the leadership.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// A shard with a serving leader.
#[derive(Clone, Copy)]
pub(super) struct Serving<'a> {
    pub supervisor: &'a Supervisor,
    pub shard: &'a Shard,
    pub quorum: &'a Quorum,
    pub leader: &'a ReplicaStatus,
    pub now: Duration,
}

impl<'a> Serving<'a> {
    pub(crate) fn next_step(self, loads: &mut Option<BTreeMap<&'a str, NodeLoad>>) -> Option<Decision> {
        if !self.quorum.next_voters.is_empty() {
            return self.end_voter_change();
        }
        self.hand_over_urgently(loads)
            .or_else(|| self.abort())
            .or_else(|| self.start_voter_change())
            .or_else(|| self.follow_consistency())
    }

    /// The id of a member's replica, if that is sound and receives every batch.
    pub(crate) fn in_sync(self, node_id: &str) -> Option<RandomId> {
        self.follows(node_id).filter(|status| !status.damaged)?.replica
    }

    /// Whether the member votes and receives every batch, even if older records are damaged.
    pub(crate) fn acknowledges(self, node_id: &str) -> bool {
        self.follows(node_id).is_some_and(|status| status.replica == self.quorum.replica_of(node_id))
    }

    fn follows(self, node_id: &str) -> Option<&'a ReplicaStatus> {
        let Serving { supervisor, shard, now, .. } = self;
        let status = supervisor.working(shard, node_id, now)?;
        let id = status.replica?;
        let follows =
            self.leader.followers.iter().any(|f| f.node_id == node_id && f.in_sync && f.replica == Some(id));
        (node_id == shard.row.leader || follows && !supervisor.suspects(&shard.row.leader, node_id, now))
            .then_some(status)
    }

    /// Whether the member votes, and is in sync.
    pub(crate) fn is_current(self, node_id: &str) -> bool {
        self.in_sync(node_id).is_some_and(|id| self.quorum.replica_of(node_id) == Some(id))
    }

    /// Whether the member could take the leadership now.
    pub(crate) fn can_succeed(self, node_id: &str) -> bool {
        let Serving { supervisor, shard, now, .. } = self;
        node_id != shard.row.leader
            && self.is_current(node_id)
            && supervisor.may_lead(shard, node_id)
            && !supervisor.is_cut_off_from_clients(node_id)
            && !supervisor.lacks_store(shard, node_id)
            && supervisor.write_fault(shard.row.shard_ref(), node_id).is_none()
            && supervisor.contact(node_id, now).is_some_and(|contact| !contact.leaving)
            && supervisor.replica(shard, node_id).is_some_and(|status| !status.loading)
    }

    /// The best member to hand over to.
    pub(crate) fn successor(self, loads: &BTreeMap<&str, NodeLoad>) -> Option<&'a String> {
        let rank = |node_id: &&String| {
            let lifecycle = self.supervisor.brokers.get(*node_id).map(|broker| broker.node.status.lifecycle);
            let leaves = self.quorum.leaving.as_ref() == Some(*node_id);
            (leaves, lifecycle != Some(Lifecycle::Live), loads.get(node_id.as_str()).map(|load| load.leaders))
        };
        self.shard.row.replicas.iter().filter(|member| self.can_succeed(member)).min_by_key(rank)
    }

    fn edit(self) -> Edit<'a> {
        Edit::new(&self.shard.row)
    }

    fn step(self, edit: Edit<'_>) -> Decision {
        edit.finish(Cause::Progress, &self.shard.row.leader, "")
    }

    fn is_reconfigured(self) -> bool {
        self.leader.reconfigured == Some(self.quorum.voters_generation)
    }

    fn has_in_sync_majority(self, set: &[Voter]) -> bool {
        is_majority(set, |voter| voter.replica.is_some() && self.in_sync(&voter.node_id) == voter.replica)
    }

    fn end_voter_change(self) -> Option<Decision> {
        let Serving { supervisor, shard, quorum, now, .. } = self;
        let stored = |voter: &Voter| {
            shard
                .stored
                .get(&voter.node_id)
                .is_some_and(|stored| stored.voters_generation >= quorum.voters_generation)
        };
        let newcomers = || quorum.next_voters.iter().filter(|voter| !quorum.voters.contains(voter));
        let works = |voter: &Voter| {
            supervisor
                .working(shard, &voter.node_id, now)
                .is_some_and(|status| status.replica == voter.replica)
        };
        let viable = quorum.irreversible || is_majority(&quorum.next_voters, works) && newcomers().all(works);
        let sets = [&quorum.voters, &quorum.next_voters];
        if viable && self.is_reconfigured() && sets.iter().all(|set| is_majority(set, stored)) {
            let mut edit = self.edit();
            (edit.quorum.voters, edit.quorum.irreversible) =
                (std::mem::take(&mut edit.quorum.next_voters), false);
            for Voter { node_id, .. } in newcomers() {
                edit.delete_set_aside(node_id);
                edit.quorum.forfeited.retain(|replica| replica.node_id != *node_id);
            }
            let removed = quorum.voters.iter().find(|voter| !edit.quorum.has_voter(&voter.node_id));
            removed.iter().for_each(|voter| edit.remove(&voter.node_id));
            let added: Vec<&str> = newcomers().map(|voter| voter.node_id.as_str()).collect();
            return Some(edit.finish(
                Cause::VotersChanged,
                removed.map_or("", |voter| &voter.node_id),
                &added.join(","),
            ));
        }
        let late = !quorum.irreversible && now >= shard.written_at + supervisor.policy.stall_after;
        (late || !viable).then(|| {
            let mut edit = self.edit();
            edit.quorum.next_voters.clear();
            self.step(edit)
        })
    }

    /// Hands over from a leader that is shutting down, cannot write, is cut off from clients or lacks the stream's store,
    /// even while placement is paused.
    fn hand_over_urgently(self, loads: &mut Option<BTreeMap<&'a str, NodeLoad>>) -> Option<Decision> {
        let Serving { supervisor, shard, now, .. } = self;
        let row = &shard.row;
        let reason = match supervisor.contact(&row.leader, now)?.leaving {
            true => MoveReason::Drain,
            false if supervisor.is_cut_off_from_clients(&row.leader) => MoveReason::Replace,
            false if supervisor.lacks_store(shard, &row.leader) => MoveReason::Replace,
            false => supervisor.avoidable_write_fault(shard, now).map(|_| MoveReason::Replace)?,
        };
        if row.successor.as_ref().is_some_and(|id| self.can_succeed(id)) {
            return None;
        }
        self.hand_over(reason, loads.get_or_insert_with(|| supervisor.loads()))
    }

    fn hand_over(self, reason: MoveReason, loads: &mut BTreeMap<&'a str, NodeLoad>) -> Option<Decision> {
        let successor = self.successor(loads)?;
        loads.get_mut(successor.as_str())?.leaders += 1;
        let mut edit = self.edit();
        edit.row.successor = Some(successor.clone());
        edit.row.move_reason.get_or_insert(reason);
        Some(self.step(edit))
    }

    /// Gives up on a learner or a successor that cannot finish.
    fn abort(self) -> Option<Decision> {
        let Serving { supervisor, shard, quorum, now, .. } = self;
        let row = Some(&shard.row).filter(|row| is_moving(row))?;
        let hopeless = |node_id: &&String| {
            let report = shard.reports.iter().find(|report| report.node_id == **node_id);
            let since = report.map_or(shard.written_at, |report| report.since.max(shard.written_at));
            supervisor.is_withdrawn(node_id)
                || supervisor
                    .replica(shard, node_id)
                    .is_some_and(|status| status.damaged || super::fault(status).is_some())
                || self.in_sync(node_id).is_none() && now >= since + supervisor.policy.stall_after
        };
        let leaves = |node_id: &String| quorum.leaving.as_ref() == Some(node_id);
        let learners = row.replicas.iter().filter(|member| !quorum.has_voter(member));
        // A former voter has files of its own. The members that a move adds share a salt.
        let (kept, removable): (Vec<_>, Vec<_>) =
            learners.filter(|learner| leaves(learner) || hopeless(learner)).partition(|learner| {
                let is_new =
                    row.joining.as_ref().is_some_and(|id| quorum.salt_of(id) == quorum.salt_of(learner));
                !is_new && self.awaits_verification(learner, &quorum.voters)
            });
        if let Some(learner) = removable.first() {
            let mut edit = self.edit();
            edit.remove(learner);
            if leaves(learner) {
                return Some(edit.finish(Cause::VotersChanged, learner, ""));
            }
            edit.quorum.leaving = None;
            let from = if row.move_reason.is_some() { &*row.leader } else { "" };
            return Some(edit.finish(Cause::Aborted, from, learner));
        }
        if let Some(order) = kept.first().and_then(|_| self.verify(&quorum.voters)) {
            return Some(order);
        }
        let ready =
            |node_id: &String| quorum.has_voter(node_id) && now >= shard.written_at + HANDOVER_TIMEOUT;
        let successor = row.successor.as_ref().filter(|node_id| ready(node_id))?;
        let mut edit = self.edit();
        edit.row.successor = None;
        // The move has failed, so the broker that it added leaves instead of the leader.
        if quorum.leaving.as_ref() == Some(&row.leader) {
            edit.quorum.leaving = row.joining.clone().filter(|joining| *joining != row.leader);
        }
        Some(edit.finish(Cause::Aborted, &row.leader, successor))
    }

    fn start_voter_change(self) -> Option<Decision> {
        let Serving { supervisor, shard, quorum, .. } = self;
        let (row, leaving) = (&shard.row, quorum.leaving.as_ref());
        let is_not_voter =
            |report: &super::Reported| report.status.replica != quorum.replica_of(&report.node_id);
        if leaving.is_none() && !shard.reports.iter().any(is_not_voter) {
            return None;
        }
        let (mut next, mut complete) = (Vec::new(), true);
        for node_id in row.members() {
            let replica = self.in_sync(node_id).or(quorum.replica_of(node_id));
            match replica.is_some() || quorum.has_voter(node_id) {
                true => next.push(Voter { node_id: node_id.clone(), replica }),
                false => complete = false,
            }
        }
        next.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        if let Some(leaver) = leaving.filter(|leaver| complete && **leaver != row.leader) {
            let stayers: Vec<Voter> = next.iter().filter(|voter| voter.node_id != *leaver).cloned().collect();
            if !self.awaits_verification(leaver, &stayers) {
                next = stayers;
            } else if next == quorum.voters {
                return self.verify(&stayers);
            }
        }
        if next == quorum.voters {
            let stuck = complete && leaving == Some(&row.leader) && row.successor.is_none();
            return stuck.then(|| self.hand_over(MoveReason::Drain, &mut supervisor.loads())).flatten();
        }
        // Two voters tolerate no failure, so a shard that grows to three waits for both.
        let premature = !complete && next.len() == 2 && quorum.voters.len() == 1;
        (!premature && self.has_in_sync_majority(&next)).then(|| {
            let mut edit = self.edit();
            edit.quorum.next_voters = next;
            self.step(edit)
        })
    }

    fn follow_consistency(self) -> Option<Decision> {
        let (quorum, leased) = (self.quorum, self.supervisor.spec(self.shard)?.leased);
        let settled = if leased { Takeover::Leased } else { Takeover::Normal };
        let takeover = match quorum.leased == leased && self.is_reconfigured() {
            true => settled,
            false => quorum.takeover.max(settled),
        };
        ((leased, takeover) != (quorum.leased, quorum.takeover)).then(|| {
            let mut edit = self.edit();
            (edit.quorum.leased, edit.quorum.takeover) = (leased, takeover);
            self.step(edit)
        })
    }
}
