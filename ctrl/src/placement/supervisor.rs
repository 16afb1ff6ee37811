//! Tracks shards and what brokers report about them. Sans-io: time is an argument. Scope: one per process.
//! Owns: a parsed copy of the node and assignment rows, and the latest reports. Brokers resend those after a restart.
//! Invariants: only reports of a node's registered process count; memory is bounded by the rows; a move's state is in its
//! row, so a restart resumes it.
//! Not here: the first placement of a shard (`placement`), writing decisions (`failover`).

mod change;
mod client_addresses;
mod copies;
mod decision;
mod deletions;
mod hosts;
mod loss;
mod observations;
mod operator;
mod planner;
mod progress;
mod promotion;
mod readiness;
mod recovery;
mod served;
mod status;
mod storage;
#[cfg(test)]
mod tests;
mod verification;
mod volume_moves;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::{
    Assignment, BrokerReport, CopyLimits, Lifecycle, Membership, Node, Quorum, RandomId, RegionBridges,
    ReplicaPhase, ReplicaStatus, RoutesReport, Salted, ShardRef, Stream, Suspect, Voter,
};

pub use self::change::Change;
use self::client_addresses::ClientAddresses;
pub(crate) use self::client_addresses::ClientProbe;
pub use self::decision::{Cause, Decision};
pub(crate) use self::observations::Observations;
pub(crate) use self::operator::{Order, Refusal};
pub use self::planner::{Blocked, Step};
use self::progress::Serving;
pub(crate) use self::readiness::Shortage;
pub(crate) use self::status::{Condition, ReplicaCondition, ReplicaState, ShardState};
pub(crate) use self::storage::Fault;
pub use self::storage::{Logs, Storage};
pub(crate) use self::volume_moves::{VolumeQueue, find_volume};
use self::volumes::Trend;
pub(crate) use self::volumes::{VolumeCondition, VolumeState};

/// Brokers report every second. After this much silence, a broker is no candidate and its suspicions lapse.
const REPORT_TTL: Duration = Duration::from_secs(3);
/// How long a broker is not given a shard again after it failed to take it. It doubles twice.
const BACKOFF_FIRST: Duration = Duration::from_secs(300);

/// Give it rows and reports, then call `decide` and `start_moves`.
#[derive(Debug, Default)]
pub struct Supervisor {
    pub policy: Policy,
    /// By incarnation.
    pub specs: BTreeMap<u64, Spec>,
    /// The streams that are gaining shards, by incarnation.
    pub growing: BTreeMap<u64, Growing>,
    /// The shards that have enough load to matter.
    pub busy: BTreeSet<ShardRef>,
    /// It cannot have heard from any broker before this.
    pub started_at: Duration,
    /// For each store that streams use, the brokers that cannot use it although another running one can.
    pub storeless: BTreeMap<String, BTreeSet<String>>,
    /// The store of each tiered stream, by incarnation.
    tiered: BTreeMap<u64, String>,
    brokers: BTreeMap<String, Broker>,
    shards: BTreeMap<ShardRef, Shard>,
    client_addresses: ClientAddresses,
}

/// A stream that is gaining shards.
#[derive(Debug)]
pub struct Growing {
    pub stream: Stream,
    /// When this instance learned of it.
    pub since: Duration,
}

/// The cluster's settings for moves.
#[derive(Clone, Debug)]
pub struct Policy {
    pub bridges: RegionBridges,
    /// How long a replica may be down before another broker replaces it.
    pub restore_after: Duration,
    /// How long a copy may go without progress.
    pub stall_after: Duration,
    /// Balancing gives a broker nothing for this long after it has started.
    pub balance_delay: Duration,
    /// No drain or balancing starts.
    pub paused: bool,
    /// The catalog was restored and is not confirmed. No replica is deleted, and no shard loses a replica to match its
    /// replication factor.
    pub unconfirmed: bool,
    /// Busy shards were moved because of their load, and balancing by count must not undo that.
    pub balanced_by_load: bool,
    pub limits: CopyLimits,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            bridges: RegionBridges::default(),
            restore_after: Duration::from_secs(300),
            stall_after: Duration::from_secs(120),
            balance_delay: Duration::from_secs(5),
            paused: false,
            unconfirmed: false,
            balanced_by_load: false,
            limits: CopyLimits::default(),
        }
    }
}

/// A stream's or cache's requirements for its shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec {
    pub replicas: usize,
    pub region: Option<String>,
    /// `leader` consistency.
    pub leased: bool,
    pub durable: bool,
    /// It is durable, or was.
    pub has_log: bool,
}

#[derive(Debug)]
struct Broker {
    node: Node,
    contact: Option<Contact>,
    routes: Option<RoutesReport>,
    storage: Option<Storage>,
    /// One for each volume of `storage`.
    trends: Vec<Trend>,
    queue: VolumeQueue,
    /// When it last reported, or became known.
    seen_at: Duration,
}

/// The reports of a broker's current process.
#[derive(Debug, Default)]
struct Contact {
    seq: u64,
    first_at: Duration,
    last_at: Duration,
    /// When it last completed the fencing of any shard.
    progress_at: Duration,
    /// When a peer last suspected it.
    silent_at: Option<Duration>,
    leaving: bool,
    stopping: bool,
    free_bytes: Option<u64>,
    suspects: Vec<Suspect>,
}

#[derive(Debug)]
struct Shard {
    row: Assignment,
    written_at: Duration,
    reports: Vec<Reported>,
    contents: loss::Contents,
    /// The membership that each broker has stored, and the deletion orders that were carried out.
    stored: BTreeMap<String, Quorum>,
    deleted: Vec<Salted>,
    /// When its term began, or it last lacked a majority.
    since: Duration,
    /// Terms since it last served, and their leaders, least recent first. There are none once this term has served.
    attempts: u32,
    tried: Vec<String>,
    setbacks: Vec<Setback>,
}

#[derive(Debug)]
struct Reported {
    node_id: String,
    process: RandomId,
    status: ReplicaStatus,
    /// When its phase or its end last changed.
    since: Duration,
    /// Present while it is being copied.
    progress: Option<copies::Progress>,
}

/// A move to a broker failed or was cancelled.
#[derive(Debug)]
struct Setback {
    node_id: String,
    at: Duration,
    pause: Duration,
}

impl Supervisor {
    /// Replaces the node rows.
    pub fn set_nodes(&mut self, nodes: Vec<Node>, now: Duration) {
        let mut before = std::mem::take(&mut self.brokers);
        for node in nodes {
            let old = before.remove(&node.node_id);
            let seen_at = old.as_ref().map_or(now, |old| old.seen_at);
            let same = old.filter(|old| old.node.status.process == node.status.process);
            let broker = match same {
                Some(old) => Broker { node, ..old },
                None => Broker {
                    node,
                    contact: None,
                    routes: None,
                    storage: None,
                    trends: Vec::new(),
                    queue: VolumeQueue::default(),
                    seen_at,
                },
            };
            self.brokers.insert(broker.node.node_id.clone(), broker);
        }
    }

    /// Replaces the stores of the tiered streams, which are by incarnation.
    pub(crate) fn set_tiered(&mut self, tiered: BTreeMap<u64, String>) {
        self.storeless = tiered.values().map(|store| (store.clone(), BTreeSet::new())).collect();
        self.tiered = tiered;
    }

    /// The brokers that should not lead a stream, because they could neither read nor extend its history.
    pub(crate) fn without_store(&self, incarnation: u64) -> Option<&BTreeSet<String>> {
        self.storeless.get(self.tiered.get(&incarnation)?)
    }

    fn lacks_store(&self, shard: &Shard, node_id: &str) -> bool {
        self.without_store(shard.row.incarnation).is_some_and(|brokers| brokers.contains(node_id))
    }

    /// Adds or updates an assignment row.
    pub fn set_row(&mut self, row: Assignment, now: Duration) {
        match self.shards.get_mut(&row.shard_ref()) {
            Some(shard) => shard.set_row(row, now),
            None => _ = self.shards.insert(row.shard_ref(), Shard::new(row, now)),
        }
    }

    /// Notes a decision that was written. A move that failed is not tried again for a while.
    pub fn written(&mut self, decision: &Decision, now: Duration) {
        // A destination that was taken out of service has not failed, and can take the shard as soon as it returns.
        if decision.cause != Cause::Aborted || self.is_withdrawn(&decision.to) {
            return;
        }
        let Some(shard) = self.shards.get_mut(&decision.row.shard_ref()) else { return };
        let last = shard.setbacks.iter().find(|setback| setback.node_id == decision.to);
        let pause = last.map_or(BACKOFF_FIRST, |last| (last.pause * 2).min(BACKOFF_FIRST * 4));
        shard
            .setbacks
            .retain(|setback| setback.node_id != decision.to && now < setback.at + setback.pause * 2);
        // No `from` means that there was no move: a former voter was down or had diverged.
        if !decision.from.is_empty() {
            shard.setbacks.push(Setback { node_id: decision.to.clone(), at: now, pause });
        }
    }

    /// Whether the broker is draining, has left or is unknown.
    fn is_withdrawn(&self, node_id: &str) -> bool {
        let lifecycle = self.brokers.get(node_id).map(|broker| broker.node.status.lifecycle);
        matches!(lifecycle, None | Some(Lifecycle::Left | Lifecycle::Draining))
    }

    /// Forgets a deleted shard.
    pub(crate) fn remove_row(&mut self, shard: ShardRef) {
        self.shards.remove(&shard);
    }

    /// Every assignment row.
    pub(crate) fn rows(&self) -> impl Iterator<Item = &Assignment> {
        self.shards.values().map(|shard| &shard.row)
    }

    /// The assignment rows of one stream or cache.
    pub(crate) fn rows_of(&self, incarnation: u64) -> impl Iterator<Item = &Assignment> {
        let shards = ShardRef { incarnation, index: 0 }..=ShardRef { incarnation, index: u32::MAX };
        self.shards.range(shards).map(|(_, shard)| &shard.row)
    }

    /// The number of a broker's cores, or 1 if it is unknown.
    pub(crate) fn cores(&self, node_id: &str) -> u16 {
        self.node(node_id).and_then(|node| node.status.process).map_or(1, |process| process.cores)
    }

    /// One assignment row.
    pub fn row(&self, shard: ShardRef) -> Option<&Assignment> {
        self.shards.get(&shard).map(|shard| &shard.row)
    }

    /// One node row.
    pub fn node(&self, node_id: &str) -> Option<&Node> {
        self.brokers.get(node_id).map(|broker| &broker.node)
    }

    /// Every node row.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.brokers.values().map(|broker| &broker.node)
    }

    /// Takes a report. Returns false if it is not from the node's registered process.
    pub fn report(&mut self, node_id: &str, report: BrokerReport, now: Duration) -> bool {
        let BrokerReport { process, seq, stopping, suspects, replicas, leaving, free_bytes, memberships } =
            report;
        let Some(broker) = self.brokers.get_mut(node_id).filter(|broker| broker.process() == Some(process))
        else {
            return false;
        };
        let contact = broker.contact.get_or_insert(Contact { first_at: now, ..Contact::default() });
        if seq < contact.seq {
            return true;
        }
        *contact = Contact {
            seq,
            last_at: now,
            leaving,
            stopping,
            free_bytes,
            suspects: suspects.clone(),
            ..*contact
        };
        broker.seen_at = now;
        for status in replicas {
            if let Some(shard) = self.shards.get_mut(&status.shard)
                && shard.take(Reported {
                    node_id: node_id.to_owned(),
                    process,
                    status,
                    since: now,
                    progress: None,
                })
            {
                contact.progress_at = now;
            }
        }
        for membership in memberships {
            self.shards
                .entry(membership.shard)
                .and_modify(|shard| shard.take_membership(node_id, membership));
        }
        for Suspect { node_id, process } in suspects {
            let broker = self.brokers.get_mut(&node_id).filter(|broker| broker.process() == Some(process));
            broker
                .and_then(|broker| broker.contact.as_mut())
                .into_iter()
                .for_each(|contact| contact.silent_at = Some(now));
        }
        true
    }

    /// Whether a broker that is shutting down should wait, because a shard that it leads can still be handed over.
    pub(crate) fn is_handing_over(&self, node_id: &str, now: Duration) -> bool {
        let led = self.shards.values().filter(|shard| shard.row.leader == node_id);
        led.filter_map(|shard| self.serving(shard, now))
            .any(|serving| serving.shard.row.replicas.iter().any(|member| serving.can_succeed(member)))
    }

    /// Whether balancing by count must leave the shard where it is.
    pub(crate) fn is_placed_by_load(&self, shard: ShardRef) -> bool {
        self.policy.balanced_by_load && self.busy.contains(&shard)
    }

    /// Whether a broker has reported that one of its volumes has no space left.
    pub(crate) fn is_full(&self, node_id: &str, now: Duration) -> bool {
        self.contact(node_id, now).is_some_and(|contact| contact.free_bytes == Some(0))
    }

    /// The reports of a broker that is serving and in contact.
    fn contact(&self, node_id: &str, now: Duration) -> Option<&Contact> {
        let broker = self.brokers.get(node_id).filter(|broker| broker.node.is_serving())?;
        broker.contact.as_ref().filter(|contact| now < contact.last_at + REPORT_TTL)
    }

    fn process(&self, node_id: &str) -> Option<RandomId> {
        self.brokers.get(node_id)?.process()
    }

    fn spec(&self, shard: &Shard) -> Option<&Spec> {
        self.specs.get(&shard.row.incarnation)
    }

    /// Whether the broker is in a region that may hold the shard.
    fn may_lead(&self, shard: &Shard, node_id: &str) -> bool {
        let home = self.spec(shard).and_then(|spec| spec.region.as_deref());
        self.brokers
            .get(node_id)
            .is_some_and(|broker| self.policy.bridges.allows(home, &broker.node.spec.region))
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

    fn is_unreachable(&self, shard: &Shard, node_id: &str, now: Duration) -> bool {
        shard.has_majority(|observer| self.suspects(observer, node_id, now))
    }

    /// The report of a member whose replica is running, whether it votes or not.
    fn working<'a>(&self, shard: &'a Shard, node_id: &str, now: Duration) -> Option<&'a ReplicaStatus> {
        let up = !self.contact(node_id, now)?.stopping
            && self.brokers.get(node_id)?.node.replicates()
            && !self.is_unreachable(shard, node_id, now);
        self.replica(shard, node_id).filter(|status| up && fault(status).is_none())
    }

    /// The report of a member whose replica can vote and lead now. A vacant vote accepts any replica.
    fn usable<'a>(&self, shard: &'a Shard, node_id: &str, now: Duration) -> Option<&'a ReplicaStatus> {
        self.working(shard, node_id, now)
            .filter(|status| shard.may_vote(node_id) && !shard.is_lost(node_id, status))
    }

    fn serving<'a>(&'a self, shard: &'a Shard, now: Duration) -> Option<Serving<'a>> {
        let quorum =
            shard.row.quorum.as_ref().filter(|quorum| !quorum.frozen && !quorum.voters.is_empty())?;
        let leader = self.usable(shard, &shard.row.leader, now)?;
        (is_serving(leader)
            && leader.term == quorum.term
            && self.process(&shard.row.leader) == Some(quorum.leader_process))
        .then_some(Serving { supervisor: self, shard, quorum, leader, now })
    }
}

impl Broker {
    fn process(&self) -> Option<RandomId> {
        self.node.status.process.map(|process| process.id)
    }
}

impl Shard {
    fn new(row: Assignment, now: Duration) -> Shard {
        Shard {
            tried: Vec::new(),
            attempts: u32::from(row.quorum.as_ref().is_some_and(|quorum| quorum.term > 0)),
            row,
            written_at: now,
            reports: Vec::new(),
            contents: loss::Contents::default(),
            stored: BTreeMap::new(),
            deleted: Vec::new(),
            since: now,
            setbacks: Vec::new(),
        }
    }

    fn set_row(&mut self, row: Assignment, now: Duration) {
        if self.row.generation == row.generation {
            return;
        }
        let term = |row: &Assignment| row.quorum.as_ref().map(|quorum| quorum.term);
        if term(&row) != term(&self.row) {
            self.tried.retain(|node_id| row.has_member(node_id) && *node_id != row.leader);
            self.tried.push(row.leader.clone());
            (self.attempts, self.since) = (self.attempts.saturating_add(1), now);
        }
        if let Some(quorum) = &row.quorum {
            self.reports.retain(|old| {
                row.has_member(&old.node_id) && old.status.salt == quorum.salt_of(&old.node_id)
            });
            self.deleted.retain(|order| quorum.deletions.contains(order));
            self.stored
                .retain(|_, stored| quorum.frozen || stored.voters_generation >= quorum.voters_generation);
        }
        (self.row, self.written_at) = (row, now);
    }

    /// Whether the member has a vote, or will get one when the shard's first voters are chosen.
    fn may_vote(&self, node_id: &str) -> bool {
        match &self.row.quorum {
            Some(quorum) if !quorum.voters.is_empty() => quorum.has_voter(node_id),
            Some(Quorum { first_term: None, .. }) => true,
            _ => node_id == self.row.leader,
        }
    }

    fn has_majority(&self, counts: impl Fn(&str) -> bool) -> bool {
        let voters = || self.row.members().filter(|member| self.may_vote(member));
        2 * voters().filter(|member| counts(member)).count() > voters().count()
    }

    /// Whether a new leader can win its votes: from a majority of intact replicas, or else from every voter. `vote`
    /// returns whether a member's replica is intact, or `None` if it cannot vote.
    fn can_elect(&self, vote: impl Fn(&str) -> Option<bool>) -> bool {
        self.has_majority(|member| vote(member) == Some(true))
            || self.row.members().all(|member| !self.may_vote(member) || vote(member).is_some())
    }

    /// Whether the member's replica differs from the one that holds its vote.
    fn is_lost(&self, node_id: &str, status: &ReplicaStatus) -> bool {
        let listed = self.row.quorum.as_ref().and_then(|quorum| quorum.replica_of(node_id));
        listed.is_some_and(|listed| Some(listed) != status.replica)
    }

    /// The size of its largest replica, if any has reported.
    fn bytes(&self) -> Option<u64> {
        self.reports.iter().map(|report| report.status.bytes).max()
    }

    fn avoids(&self, node_id: &str, now: Duration) -> bool {
        self.setbacks.iter().any(|setback| setback.node_id == node_id && now < setback.at + setback.pause)
    }

    /// Stores a member's report. Returns whether it shows that the leader has just won its votes.
    fn take(&mut self, mut report: Reported) -> bool {
        let Some(quorum) = &self.row.quorum else { return false };
        if !self.row.has_member(&report.node_id) || report.status.salt != quorum.salt_of(&report.node_id) {
            return false;
        }
        let elected = |report: &Reported| {
            report.node_id == self.row.leader
                && report.status.term == quorum.term
                && (report.status.phase == ReplicaPhase::Recovering || is_serving(&report.status))
        };
        let progress = elected(&report) && !self.reports.iter().any(elected);
        if elected(&report) && is_serving(&report.status) {
            (self.attempts, self.tried) = (0, Vec::new());
        }
        // A restarted broker forgets the damage that its scrub has found, and could be taken for a sound source.
        let was_damaged = |old: &Reported| {
            old.node_id == report.node_id
                && old.status.damaged
                && old.status.replica == report.status.replica
                && fault(&old.status).is_none()
        };
        let can_rebuild = || self.reports.iter().any(|other| !other.status.damaged);
        report.status.damaged |= self.reports.iter().any(was_damaged) && can_rebuild();
        report.progress = self.note_progress(&report);
        let state = |report: &Reported| (report.status.phase, report.status.end, report.status.damaged);
        if let Some(old) = self.reports.extract_if(.., |old| old.node_id == report.node_id).next()
            && state(&old) == state(&report)
        {
            report.since = old.since;
        }
        if report.status.lost_records > 0 {
            let gap = loss::Gap { process: report.process, records: report.status.lost_records };
            self.contents.gap_reporters.insert(report.node_id.clone(), gap);
        }
        self.note_tails(&report.node_id, &report.status);
        self.reports.push(report);
        progress
    }

    /// Any broker may hold a frozen shard. Otherwise only members are believed.
    fn take_membership(&mut self, node_id: &str, Membership { stored, deleted, .. }: Membership) {
        let quorum = self.row.quorum.as_ref();
        if self.row.has_member(node_id) || quorum.is_some_and(|quorum| quorum.frozen) {
            self.stored.extend(stored.map(|stored| (node_id.to_owned(), stored)));
        }
        self.deleted.retain(|order| order.node_id != node_id);
        let orders = quorum.iter().flat_map(|quorum| &quorum.deletions);
        self.deleted.extend(
            orders.filter(|order| order.node_id == node_id && deleted.contains(&order.salt)).cloned(),
        );
    }
}

fn is_serving(status: &ReplicaStatus) -> bool {
    matches!(status.phase, ReplicaPhase::Serving | ReplicaPhase::HandingOver)
}

/// Why a replica has stopped.
fn fault(status: &ReplicaStatus) -> Option<ReplicaState> {
    match (status.phase, status.replica) {
        (ReplicaPhase::Diverged, _) => Some(ReplicaState::Diverged),
        (ReplicaPhase::Failed, _) | (_, None) if status.damaged => Some(ReplicaState::Damaged),
        (ReplicaPhase::Failed, _) | (_, None) => Some(ReplicaState::Failed),
        _ => None,
    }
}

fn is_majority(set: &[Voter], counts: impl Fn(&Voter) -> bool) -> bool {
    2 * set.iter().filter(|voter| counts(voter)).count() > set.len()
}
