//! Decides when a replicated shard needs a new term, and who leads it.
//! Invariants: a voter's replica id never changes once set; the new leader is a voter; nothing is decided unless a
//! majority is in contact, because a follower accepts a term only after it has read it from the control plane.
//!
//! Filling a vacant vote is safe without a joint majority. Nobody has cast it, so its replica is equivalent to a voter
//! that was unreachable from the start.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::control::{Assignment, Lifecycle, NodeLoad, Quorum, ReplicaPhase, Voter};

use super::{Shard, Supervisor};

/// How long a new leader may fence without progress. It doubles with each failed attempt.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// The least wait for a leader whose links all work. It is probably overloaded, and a new term would add to the load.
const RETRY_CONNECTED: Duration = Duration::from_secs(5);
/// How long a majority waits for the other members when a shard is new or the whole cluster is starting. Leaders are
/// never rebalanced, so a broker that is only a moment late should keep its share.
const STRAGGLER_WAIT: Duration = Duration::from_secs(2);

/// Why a row changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The members have created their replicas.
    Created,
    /// A member filled its vacant vote.
    VoterJoined,
    /// A shard without voters already has records, so the catalog has lost its history.
    Frozen,
    Unreachable,
    Restarted,
    Expired,
    Deregistered,
    Shutdown,
    Resigned,
    ReplicaFailed,
    Stalled,
}

impl Cause {
    /// The spelling in metrics and events.
    pub fn as_str(self) -> &'static str {
        match self {
            Cause::Created => "created",
            Cause::VoterJoined => "voter_joined",
            Cause::Frozen => "frozen",
            Cause::Unreachable => "unreachable",
            Cause::Restarted => "restarted",
            Cause::Expired => "expired",
            Cause::Deregistered => "deregistered",
            Cause::Shutdown => "shutdown",
            Cause::Resigned => "resigned",
            Cause::ReplicaFailed => "replica_failed",
            Cause::Stalled => "stalled",
        }
    }
}

/// A row to write, if the stored row still has `row.generation`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// [`crate::assignment::advance`] gives it its new generation and term.
    pub row: Assignment,
    pub previous_leader: String,
    pub cause: Cause,
}

impl Supervisor {
    /// The rows to write now. It returns a decision again until `set_row` confirms the write.
    pub fn decide(&mut self, now: Duration) -> Vec<Decision> {
        let (mut decisions, mut blocked, mut loads) = (Vec::new(), Vec::new(), None);
        for shard in self.shards.values() {
            let Some(quorum) = shard.row.quorum.as_ref().filter(|quorum| !quorum.frozen) else { continue };
            let Some(cause) = self.cause(shard, quorum, now) else { continue };
            let usable = shard.row.members().filter(|member| self.usable(shard, member, now).is_some());
            if usable.count() < shard.majority() {
                blocked.push(shard.row.shard_ref());
            } else if self.is_due(shard, cause, now) {
                decisions.extend(self.appoint(shard, cause, loads.get_or_insert_with(|| self.loads()), now));
            }
        }
        for shard in blocked {
            self.shards.entry(shard).and_modify(|shard| shard.since = now);
        }
        decisions
    }

    fn cause(&self, shard: &Shard, quorum: &Quorum, now: Duration) -> Option<Cause> {
        if quorum.voters.is_empty() {
            let used = shard.reports.iter().any(|report| report.status.end > 0);
            return Some(if used { Cause::Frozen } else { Cause::Created });
        }
        let joins =
            |voter: &Voter| voter.replica.is_none() && self.usable(shard, &voter.node_id, now).is_some();
        match self.leader_fault(shard, quorum, now) {
            None | Some(Cause::Stalled) if quorum.voters.iter().any(joins) => Some(Cause::VoterJoined),
            fault => fault,
        }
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
            _ if self.suspicions(shard, leader, now) >= shard.majority() => Cause::Unreachable,
            // Only a control plane that has restarted has no report, and the leader is probably serving.
            _ => match status? {
                status if shard.defect(leader, status).is_some() => Cause::ReplicaFailed,
                status if status.term != quorum.term => Cause::Stalled,
                status => match status.phase {
                    ReplicaPhase::Serving | ReplicaPhase::Recovering => return None,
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
        let (mut row, previous_leader) = (shard.row.clone(), shard.row.leader.clone());
        let quorum = row.quorum.as_mut()?;
        if cause == Cause::Frozen {
            quorum.frozen = true;
            return Some(Decision { row, previous_leader, cause });
        }
        let leader = self.best_candidate(shard, cause, loads, now)?;
        let voter = |node_id: &String| Voter {
            node_id: node_id.clone(),
            replica: quorum.replica_of(node_id).or_else(|| self.usable(shard, node_id, now)?.replica),
        };
        quorum.voters = shard.row.members().map(voter).collect();
        quorum.voters.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        quorum.leader_process = self.process(leader)?;
        row.leader.clone_from(leader);
        row.replicas = shard.row.members().filter(|member| *member != leader).cloned().collect();
        loads.get_mut(previous_leader.as_str())?.leaders -= 1;
        loads.get_mut(leader.as_str())?.leaders += 1;
        Some(Decision { row, previous_leader, cause })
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
        if matches!(cause, Cause::Created | Cause::VoterJoined | Cause::Restarted)
            && self.usable(shard, leader, now).is_some_and(|status| status.intact)
        {
            return Some(leader);
        }
        // The leader's last report may be from a process that has since died.
        let last_report = shard.reports.iter().find(|report| report.node_id == *leader);
        let followers = last_report.map_or(&[][..], |report| &report.status.followers);
        let rank = |node_id: &'a String| {
            let status = self.usable(shard, node_id, now)?;
            Some((
                node_id == leader,
                shard.tried.iter().position(|tried| tried == node_id),
                self.suspicions(shard, node_id, now),
                !status.intact,
                !followers.iter().any(|follower| follower.node_id == *node_id && follower.in_sync),
                self.brokers.get(node_id)?.node.status.lifecycle == Lifecycle::Draining,
                loads.get(node_id.as_str())?.leaders,
                Reverse(status.end),
                node_id,
            ))
        };
        shard.row.members().filter_map(rank).min().map(|(.., node_id)| node_id)
    }
}
