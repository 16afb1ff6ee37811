//! Tracks shards and what brokers report about them. Sans-io: time is an argument. Scope: one per process.
//! Owns: a parsed copy of the node and assignment rows, and the latest reports. Brokers resend those after a restart.
//! Invariants: only reports of a node's registered process count; memory is bounded by the rows.
//! Not here: choosing brokers for a shard (`placement`), writing decisions (`failover`).

mod promotion;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::control::{
    Assignment, BrokerReport, Node, RandomId, ReplicaPhase, ReplicaStatus, ShardRef, Suspect,
};

pub use self::promotion::{Cause, Decision};
pub use self::status::{Condition, ReplicaCondition, ReplicaState, ShardState};

/// Brokers report every second. After this much silence, a broker is no candidate and its suspicions lapse.
const REPORT_TTL: Duration = Duration::from_secs(3);

/// Give it rows and reports, then call [`Supervisor::decide`].
#[derive(Debug, Default)]
pub struct Supervisor {
    brokers: BTreeMap<String, Broker>,
    shards: BTreeMap<ShardRef, Shard>,
}

#[derive(Debug)]
struct Broker {
    node: Node,
    contact: Option<Contact>,
}

/// The reports of a broker's current process.
#[derive(Debug, Default)]
struct Contact {
    seq: u64,
    first_at: Duration,
    last_at: Duration,
    /// When it last completed the fencing of any shard.
    progress_at: Duration,
    stopping: bool,
    suspects: Vec<Suspect>,
}

#[derive(Debug)]
struct Shard {
    row: Assignment,
    reports: Vec<Reported>,
    /// When the row was written, or the shard last lacked a majority.
    since: Duration,
    /// Terms since it last served, and their leaders, least recent first.
    attempts: u32,
    tried: Vec<String>,
}

#[derive(Debug)]
struct Reported {
    node_id: String,
    process: RandomId,
    status: ReplicaStatus,
}

impl Supervisor {
    /// Replaces the node rows.
    pub fn set_nodes(&mut self, nodes: Vec<Node>) {
        let mut before = std::mem::take(&mut self.brokers);
        for node in nodes {
            let same =
                before.remove(&node.node_id).filter(|old| old.node.status.process == node.status.process);
            self.brokers
                .insert(node.node_id.clone(), Broker { node, contact: same.and_then(|old| old.contact) });
        }
    }

    /// Adds or updates an assignment row.
    pub fn set_row(&mut self, row: Assignment, now: Duration) {
        let new =
            || Shard { row: row.clone(), reports: Vec::new(), since: now, attempts: 0, tried: Vec::new() };
        let shard = self.shards.entry(row.shard_ref()).or_insert_with(new);
        if shard.row.generation == row.generation {
            return;
        }
        let is_member = |node_id: &String| row.members().any(|member| member == node_id);
        shard.reports.retain(|report| is_member(&report.node_id));
        shard.tried.retain(|node_id| is_member(node_id) && *node_id != row.leader);
        shard.tried.push(row.leader.clone());
        shard.attempts = shard.attempts.saturating_add(1);
        (shard.row, shard.since) = (row, now);
    }

    /// Forgets a deleted shard.
    pub fn remove_row(&mut self, shard: ShardRef) {
        self.shards.remove(&shard);
    }

    /// Every assignment row.
    pub fn rows(&self) -> impl Iterator<Item = &Assignment> {
        self.shards.values().map(|shard| &shard.row)
    }

    /// Every node row.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.brokers.values().map(|broker| &broker.node)
    }

    /// Takes a report. Returns false if it is not from the node's registered process.
    pub fn report(&mut self, node_id: &str, report: BrokerReport, now: Duration) -> bool {
        let BrokerReport { process, seq, stopping, suspects, replicas } = report;
        let Some(broker) = self.brokers.get_mut(node_id).filter(|broker| broker.process() == Some(process))
        else {
            return false;
        };
        let contact = broker.contact.get_or_insert(Contact { first_at: now, ..Contact::default() });
        if seq < contact.seq {
            return true;
        }
        *contact = Contact { seq, last_at: now, stopping, suspects, ..*contact };
        for status in replicas {
            if let Some(shard) = self.shards.get_mut(&status.shard)
                && shard.take(Reported { node_id: node_id.to_owned(), process, status })
            {
                contact.progress_at = now;
            }
        }
        true
    }

    /// The reports of a broker that is serving and in contact.
    fn contact(&self, node_id: &str, now: Duration) -> Option<&Contact> {
        let broker = self.brokers.get(node_id).filter(|broker| broker.node.is_serving())?;
        broker.contact.as_ref().filter(|contact| now < contact.last_at + REPORT_TTL)
    }

    fn process(&self, node_id: &str) -> Option<RandomId> {
        self.brokers.get(node_id)?.process()
    }

    /// What a member's current process last reported about its replica.
    fn replica<'a>(&self, shard: &'a Shard, node_id: &str) -> Option<&'a ReplicaStatus> {
        let report = shard.reports.iter().find(|report| report.node_id == node_id)?;
        (Some(report.process) == self.process(node_id)).then_some(&report.status)
    }

    fn suspects(&self, observer: &str, node_id: &str, now: Duration) -> bool {
        let matches =
            |suspect: &Suspect| suspect.node_id == node_id && Some(suspect.process) == self.process(node_id);
        self.contact(observer, now).is_some_and(|contact| contact.suspects.iter().any(matches))
    }

    /// How many members of the shard cannot reach `node_id`.
    fn suspicions(&self, shard: &Shard, node_id: &str, now: Duration) -> usize {
        shard.row.members().filter(|observer| self.suspects(observer, node_id, now)).count()
    }

    /// The report of a member whose replica can vote and lead now. A vacant vote accepts any replica.
    fn usable<'a>(&self, shard: &'a Shard, node_id: &str, now: Duration) -> Option<&'a ReplicaStatus> {
        let up = !self.contact(node_id, now)?.stopping
            && self.brokers.get(node_id)?.node.replicates()
            && self.suspicions(shard, node_id, now) < shard.majority();
        self.replica(shard, node_id).filter(|status| up && shard.defect(node_id, status).is_none())
    }
}

impl Broker {
    fn process(&self) -> Option<RandomId> {
        self.node.status.process.map(|process| process.id)
    }
}

impl Shard {
    fn majority(&self) -> usize {
        self.row.members().count() / 2 + 1
    }

    /// Stores a member's report. Returns whether it shows that the leader has just won its votes.
    fn take(&mut self, report: Reported) -> bool {
        let Some(quorum) = &self.row.quorum else { return false };
        if !self.row.members().any(|member| *member == report.node_id) {
            return false;
        }
        let elected = |report: &Reported| {
            report.node_id == self.row.leader
                && report.status.term == quorum.term
                && matches!(report.status.phase, ReplicaPhase::Recovering | ReplicaPhase::Serving)
        };
        let progress = elected(&report) && !self.reports.iter().any(elected);
        if elected(&report) && report.status.phase == ReplicaPhase::Serving {
            (self.attempts, self.tried) = (0, Vec::new());
        }
        self.reports.retain(|old| old.node_id != report.node_id);
        self.reports.push(report);
        progress
    }

    /// Why a member's replica cannot vote.
    fn defect(&self, node_id: &str, status: &ReplicaStatus) -> Option<ReplicaState> {
        let listed = self.row.quorum.as_ref()?.replica_of(node_id);
        match (status.phase, status.replica) {
            (ReplicaPhase::Diverged, _) => Some(ReplicaState::Diverged),
            (ReplicaPhase::Failed, _) | (_, None) => Some(ReplicaState::Failed),
            (_, Some(id)) => listed.is_some_and(|listed| listed != id).then_some(ReplicaState::Lost),
        }
    }
}
