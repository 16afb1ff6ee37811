//! Decides when a replicated shard needs a new term, and who leads it.
//! Invariants: the new leader is a voter; nothing is decided unless a majority is in contact, because a follower accepts a
//! term only after it has read it from the control plane.
//!
//! Filling a vacant vote is safe without a joint majority. Nobody has cast it, so its replica is equivalent to a voter
//! that was unreachable from the start.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::storage::StorageFault;
use felix_control::{Lifecycle, NodeLoad, Quorum, ReplicaPhase, ReplicaStatus, Takeover, Voter};

use super::change::Edit;
use super::{Cause, Decision, REPORT_TTL, Shard, Supervisor, fault};

/// How long a new leader may fence without progress. It doubles with each failed attempt.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// The least wait for a leader whose links all work. It is probably overloaded, and a new term would add to the load.
const RETRY_CONNECTED: Duration = Duration::from_secs(5);
/// How long a majority waits for the other members when a shard is new or the whole cluster is starting. A broker
/// that is only a moment late should keep its share.
const STRAGGLER_WAIT: Duration = Duration::from_secs(2);
/// How long a leader that cannot write may take to hand over, before it is replaced like one that has failed.
const FAULTY_HANDOVER_WAIT: Duration = Duration::from_secs(2);

impl Supervisor {
    /// The rows to write now, apart from new moves. It returns a decision again until `set_row` confirms the write.
    pub(crate) fn decide(&mut self, now: Duration) -> Vec<Decision> {
        let (mut decisions, mut blocked, mut loads) = (Vec::new(), Vec::new(), None);
        for shard in self.shards.values() {
            let Some(quorum) = shard.row.quorum.as_ref().filter(|quorum| !quorum.frozen) else {
                let frozen = shard.row.quorum.is_some();
                decisions.extend(if frozen { self.thaw(shard, now) } else { self.freeze_if_outdated(shard) });
                continue;
            };
            let urgent = self
                .freeze_if_outdated(shard)
                .or_else(|| Supervisor::record_conflict(shard))
                .or_else(|| self.undo_stranded_rebuild(shard, quorum))
                .or_else(|| self.keep_sole_survivor(shard, quorum, now));
            decisions.extend(urgent.or_else(|| {
                match self.cause(shard, quorum, now) {
                    None => self
                        .serving(shard, now)?
                        .next_step(&mut loads)
                        .or_else(|| self.update_deletions(shard, quorum)),
                    Some(_) if !shard.can_elect(|member| Some(self.usable(shard, member, now)?.intact)) => {
                        blocked.push(shard.row.shard_ref());
                        None
                    }
                    Some(cause) if self.is_due(shard, cause, now) => {
                        self.appoint(shard, cause, loads.get_or_insert_with(|| self.loads()), now)
                    }
                    Some(_) => None,
                }
            }));
        }
        for shard in blocked {
            self.shards.entry(shard).and_modify(|shard| shard.since = now);
        }
        decisions.into_iter().map(|decision| self.guard(decision)).collect()
    }

    fn cause(&self, shard: &Shard, quorum: &Quorum, now: Duration) -> Option<Cause> {
        if quorum.voters.is_empty() {
            let used =
                quorum.first_term.is_none() && shard.reports.iter().any(|report| report.status.end > 0);
            return Some(if used { Cause::Frozen } else { Cause::Created });
        }
        let handed_over = || {
            let (successor, serving) = (shard.row.successor.as_ref()?, self.serving(shard, now)?);
            (serving.leader.phase == ReplicaPhase::HandingOver && serving.can_succeed(successor))
                .then_some(Cause::HandedOver)
        };
        // A handover comes first, because with `leader` consistency a failover can lose acknowledged records.
        let disk_fault = || {
            let is_stalled = self.avoidable_write_fault(shard, now)? == StorageFault::Stalled;
            let is_stuck = shard.row.successor.is_some() || self.serving(shard, now).is_none();
            (is_stalled || is_stuck && now >= shard.written_at + FAULTY_HANDOVER_WAIT)
                .then_some(Cause::DiskFault)
        };
        self.leader_fault(shard, quorum, now).or_else(handed_over).or_else(disk_fault)
    }

    /// Why the leader cannot write, if the other voters could commit without it and one of them may lead.
    pub(super) fn avoidable_write_fault(&self, shard: &Shard, now: Duration) -> Option<StorageFault> {
        let fault = |node_id: &str| self.write_fault(shard.row.shard_ref(), node_id);
        let writes = |node_id: &str| {
            fault(node_id).is_none() && self.usable(shard, node_id, now).is_some_and(|status| status.intact)
        };
        let may_lead = |node_id: &String| writes(node_id) && self.may_lead(shard, node_id);
        fault(&shard.row.leader)
            .filter(|_| shard.has_majority(writes) && shard.row.replicas.iter().any(may_lead))
    }

    /// With two voters, each holds every committed record. If one is lost for good, or was only there for a move, the
    /// other can therefore go on alone.
    fn keep_sole_survivor(&self, shard: &Shard, quorum: &Quorum, now: Duration) -> Option<Decision> {
        let ([first, second], row) = (<&[Voter; 2]>::try_from(&quorum.voters[..]).ok()?, &shard.row);
        let dispensable = |node_id: &String| {
            let Some(broker) = self.brokers.get(node_id) else { return true };
            let transient = [&row.joining, &quorum.leaving].iter().any(|name| name.as_ref() == Some(node_id));
            let absent = !self.is_up(node_id, now) && now >= self.started_at + REPORT_TTL
                || self.suspects(&row.leader, node_id, now);
            let broken = |status: &ReplicaStatus| {
                shard.is_lost(node_id, status)
                    || fault(status).is_some()
                    || status.damaged && *node_id != row.leader
            };
            broker.node.status.lifecycle == Lifecycle::Left
                || self.replica(shard, node_id).is_some_and(broken)
                || absent
                    && (transient && *node_id != row.leader
                        || now >= broker.seen_at + self.policy.restore_after)
        };
        let sound = |node_id: &String| {
            self.usable(shard, node_id, now).is_some_and(|status| status.intact && !status.damaged)
                && self.may_lead(shard, node_id)
        };
        let (survivor, lost) = [(first, second), (second, first)]
            .into_iter()
            .find(|(kept, other)| dispensable(&other.node_id) && sound(&kept.node_id))?;
        // A leader with `leader` consistency acknowledges alone. Only an operator may give that up while it could return.
        let lossy =
            quorum.takeover != Takeover::Normal && (survivor.node_id != row.leader || shard.attempts > 0);
        // The two voters of a forced promotion differ until the leader has fetched the better logs.
        let merging = quorum.takeover == Takeover::Lossy && shard.attempts > 0;
        if quorum.irreversible
            || merging
            || lossy
                && self
                    .replica(shard, &lost.node_id)
                    .is_none_or(|status| !shard.is_lost(&lost.node_id, status))
                && lost.node_id == row.leader
        {
            return None;
        }
        let mut edit = Edit::new(row);
        (edit.row.successor, edit.quorum.leaving) = (None, None);
        edit.appoint(&survivor.node_id, self.process(&survivor.node_id)?);
        edit.quorum.voters = vec![survivor.clone()];
        if lossy {
            edit.quorum.takeover = Takeover::Lossy;
        }
        if quorum.leaving.as_ref() == Some(&lost.node_id) {
            match self.needs_verification(shard, &lost.node_id, &edit.quorum.voters) {
                true => edit.quorum.leaving.clone_from(&quorum.leaving),
                false => edit.remove(&lost.node_id),
            }
        } else if row.joining.as_ref() == Some(&lost.node_id) {
            (edit.row.successor, edit.quorum.leaving) = (row.successor.clone(), quorum.leaving.clone());
        }
        Some(edit.finish(Cause::SoleSurvivor, &lost.node_id, &survivor.node_id))
    }

    /// Why the leader is neither serving nor recovering.
    pub(super) fn leader_fault(&self, shard: &Shard, quorum: &Quorum, now: Duration) -> Option<Cause> {
        let leader = &shard.row.leader;
        let Some(broker) = self.brokers.get(leader) else { return Some(Cause::Deregistered) };
        let status = self.replica(shard, leader);
        Some(match broker.node.status.lifecycle {
            Lifecycle::Left => Cause::Deregistered,
            Lifecycle::Down => Cause::Expired,
            _ if broker.process() != Some(quorum.leader_process) => Cause::Restarted,
            _ if broker.contact.as_ref().is_some_and(|contact| contact.stopping) => Cause::Shutdown,
            _ if self.is_unreachable(shard, leader, now) => Cause::Unreachable,
            // Only a control plane that has restarted has no report, and the leader is probably serving.
            _ => match status? {
                status if fault(status).is_some() || shard.is_lost(leader, status) => Cause::ReplicaFailed,
                status if status.term != quorum.term => Cause::Stalled,
                status => match status.phase {
                    ReplicaPhase::Serving | ReplicaPhase::HandingOver | ReplicaPhase::Recovering => {
                        return None;
                    }
                    ReplicaPhase::Resigned => Cause::Resigned,
                    _ => Cause::Stalled,
                },
            },
        })
    }

    fn is_due(&self, shard: &Shard, cause: Cause, now: Duration) -> bool {
        let backoff = (RETRY_FIRST * (1 << shard.attempts.saturating_sub(1).min(16))).min(RETRY_MAX);
        let leader = &shard.row.leader;
        match cause {
            Cause::Created => {
                let expected = |member: &String| {
                    self.replica(shard, member).is_none()
                        && shard.may_vote(member)
                        && self.contact(member, now).is_some_and(|contact| !contact.stopping)
                        && self.suspicions(shard, member, now) == 0
                };
                !shard.row.members().any(expected) || now >= shard.since + STRAGGLER_WAIT
            }
            Cause::Stalled => {
                let cut_off = |member: &String| {
                    self.usable(shard, member, now).is_some()
                        && (self.suspects(leader, member, now) || self.suspects(member, leader, now))
                };
                let backoff =
                    if shard.row.members().any(cut_off) { backoff } else { backoff.max(RETRY_CONNECTED) };
                // A broker that takes over many shards at once is not stuck while some of them advance.
                let progress_at =
                    self.contact(leader, now).map_or(shard.since, |contact| contact.progress_at);
                now >= progress_at.clamp(shard.since, shard.since + RETRY_MAX) + backoff
            }
            Cause::Resigned => shard.attempts == 0 || now >= shard.since + backoff,
            Cause::Restarted | Cause::Unreachable | Cause::Expired => {
                let mut contacts = shard.row.members().filter_map(|member| self.contact(member, now));
                self.replica(shard, leader).is_some()
                    || contacts.any(|contact| now >= contact.first_at + STRAGGLER_WAIT)
            }
            _ => true,
        }
    }

    fn appoint(
        &self,
        shard: &Shard,
        cause: Cause,
        loads: &mut BTreeMap<&str, NodeLoad>,
        now: Duration,
    ) -> Option<Decision> {
        let (previous, mut edit) = (&shard.row.leader, Edit::new(&shard.row));
        if cause == Cause::Frozen {
            edit.quorum.frozen = true;
            return Some(edit.finish(cause, previous, ""));
        }
        let leader = self.best_candidate(shard, cause, loads, now)?;
        edit.appoint(leader, self.process(leader)?);
        let quorum = &mut edit.quorum;
        quorum.previous_leader = (cause != Cause::Created && shard.attempts == 0).then(|| previous.clone());
        if cause == Cause::Created && self.spec(shard).is_some_and(|spec| spec.leased) {
            (quorum.leased, quorum.takeover) = (true, quorum.takeover.max(Takeover::Leased));
        }
        let voter = |node_id: &String| Voter {
            node_id: node_id.clone(),
            replica: quorum.replica_of(node_id).or_else(|| self.usable(shard, node_id, now)?.replica),
        };
        quorum.voters = shard.row.members().filter(|member| shard.may_vote(member)).map(voter).collect();
        quorum.voters.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        loads.get_mut(previous.as_str())?.leaders -= 1;
        loads.get_mut(leader.as_str())?.leaders += 1;
        Some(edit.finish(cause, previous, leader))
    }

    /// Any usable voter is safe, because it fetches what it lacks. The order only shortens the pause and spreads load.
    fn best_candidate<'a>(
        &self,
        shard: &'a Shard,
        cause: Cause,
        loads: &BTreeMap<&str, NodeLoad>,
        now: Duration,
    ) -> Option<&'a String> {
        let leader = &shard.row.leader;
        if cause == Cause::HandedOver {
            return shard.row.successor.as_ref();
        }
        let quorum = shard.row.quorum.as_ref()?;
        // It cannot lead unless it votes in both sets.
        let stays = |node_id: &String| {
            let same = |next: &Voter| next.node_id == *node_id && quorum.voters.contains(next);
            !quorum.irreversible || quorum.next_voters.iter().any(same)
        };
        let candidate = |node_id: &String| {
            self.usable(shard, node_id, now).filter(|_| stays(node_id) && self.may_lead(shard, node_id))
        };
        if matches!(cause, Cause::Created | Cause::Restarted)
            && !self.lacks_store(shard, leader)
            && candidate(leader).is_some_and(|status| status.intact && !status.damaged)
        {
            return Some(leader);
        }
        // The leader's last report may be from a process that has since died.
        let last_report = shard.reports.iter().find(|report| report.node_id == *leader);
        let followers = last_report.map_or(&[][..], |report| &report.status.followers);
        let rank = |node_id: &'a String| {
            let status = candidate(node_id)?;
            let cannot_write = self.write_fault(shard.row.shard_ref(), node_id).is_some();
            let must_hand_over = self.contact(node_id, now)?.leaving
                || self.is_cut_off_from_clients(node_id)
                || self.lacks_store(shard, node_id);
            Some((
                node_id == leader,
                cannot_write && cause == Cause::DiskFault,
                shard.tried.iter().position(|tried| tried == node_id),
                self.suspicions(shard, node_id, now),
                (cannot_write, status.damaged, !status.intact, must_hand_over),
                !followers.iter().any(|follower| follower.node_id == *node_id && follower.in_sync),
                self.brokers.get(node_id)?.node.status.lifecycle == Lifecycle::Draining
                    || quorum.leaving.as_ref() == Some(node_id),
                loads.get(node_id.as_str())?.leaders,
                Reverse(status.end),
                node_id,
            ))
        };
        shard.row.members().filter_map(rank).min().map(|(.., node_id)| node_id)
    }
}
