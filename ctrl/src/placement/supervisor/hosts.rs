//! What each broker holds and can still take, while one plan is made. Moves in progress count as finished.
//! Invariants: a broker takes a replica only within its region, its cap and its disk.

use std::collections::HashMap;
use std::time::Duration;

use felix_control::{COPIES_MAX, Lifecycle, MoveReason, Node};

use super::{Contact, Policy, Shard, Spec, Supervisor};
use crate::placement::share::Load;

/// A copy keeps a core busy for about half of the time, because it waits for each page.
const LARGE_COPIES_PER_CORE: u32 = 2;
const LARGE_BYTES: u64 = 64 << 20;
/// Balancing gives a broker nothing for this long after its peers could not reach it.
const SETTLE_AFTER_SILENCE: Duration = Duration::from_secs(60);

/// Why a broker cannot take a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    NotLive,
    CannotReplicate,
    Region,
    NoStore,
    AtCapacity,
    DiskFull,
    StillDeleting,
    FailedRecently,
}

impl Obstacle {
    /// Completes "broker-1 ...".
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Obstacle::NotLive => "is down, draining or shutting down",
            Obstacle::CannotReplicate => "has no storage or no peer certificate",
            Obstacle::Region => "is outside the shard's region and its bridges",
            Obstacle::NoStore => "cannot use the store that has the stream's history",
            Obstacle::AtCapacity => "has reached its max_shards",
            Obstacle::DiskFull => "has too little disk space",
            Obstacle::StillDeleting => "is still deleting an earlier replica of the shard",
            Obstacle::FailedRecently => "failed to take the shard a moment ago",
        }
    }
}

impl Contact {
    pub(super) fn has_settled(&self, policy: &Policy, now: Duration) -> bool {
        now >= self.first_at + policy.balance_delay
            && self.silent_at.is_none_or(|at| now >= at + SETTLE_AFTER_SILENCE)
    }
}

pub(super) struct Host<'a> {
    pub node: &'a Node,
    /// The index of the first broker in its zone. A broker without a zone is alone in one.
    pub zone: usize,
    /// Why it must give up everything.
    pub evicted: Option<MoveReason>,
    pub live: bool,
    /// Balancing may give it more.
    pub settled: bool,
    pub leaders: Load,
    pub replicas: Load,
    pub handovers: u32,
    /// As [`Supervisor::shortfall_bytes`] and [`Supervisor::spare_bytes`].
    pub shortfall_bytes: u64,
    pub spare_bytes: u64,
    free_bytes: u64,
    copies: u32,
    large_copies: u32,
}

pub(super) struct Hosts<'a> {
    pub all: Vec<Host<'a>>,
    index: HashMap<&'a str, usize>,
    supervisor: &'a Supervisor,
    now: Duration,
}

impl<'a> Hosts<'a> {
    /// `draining` is treated as if it were being drained.
    pub(crate) fn new(supervisor: &'a Supervisor, draining: Option<&str>, now: Duration) -> Hosts<'a> {
        let (mut all, mut zones) = (Vec::new(), HashMap::new());
        for (at, (node_id, broker)) in supervisor.brokers.iter().enumerate() {
            let (node, contact) = (&broker.node, supervisor.contact(node_id, now));
            let evicted = match node.status.lifecycle {
                Lifecycle::Left => Some(MoveReason::Replace),
                state if state == Lifecycle::Draining || draining == Some(node_id) => Some(MoveReason::Drain),
                _ if contact.is_some() && node.replicates() => None,
                _ => (now >= broker.seen_at + supervisor.policy.restore_after).then_some(MoveReason::Replace),
            };
            let leaving = contact.is_some_and(|contact| contact.leaving);
            let live = supervisor.is_up(node_id, now) && !leaving && evicted != Some(MoveReason::Drain);
            let settled = contact.is_some_and(|contact| contact.has_settled(&supervisor.policy, now))
                && !supervisor.is_cut_off_from_clients(node_id);
            let load = Load::new(node.status.process.map_or(1, |process| process.cores));
            all.push(Host {
                node,
                zone: node.spec.zone.as_ref().map_or(at, |zone| *zones.entry(zone).or_insert(at)),
                evicted,
                live,
                settled: settled && live,
                leaders: load,
                replicas: load.preferring(node.shards_preferred()),
                handovers: 0,
                shortfall_bytes: supervisor.shortfall_bytes(node_id),
                spare_bytes: supervisor.spare_bytes(node_id).unwrap_or(u64::MAX),
                free_bytes: supervisor.room_bytes(node_id, now).unwrap_or(u64::MAX),
                copies: 0,
                large_copies: 0,
            });
        }
        let index = supervisor.brokers.keys().map(String::as_str).zip(0..).collect();
        let mut hosts = Hosts { all, index, supervisor, now };
        supervisor.shards.values().for_each(|shard| hosts.count(shard));
        hosts
    }

    pub(crate) fn find(&self, node_id: &str) -> Option<usize> {
        self.index.get(node_id).copied()
    }

    pub(crate) fn name(&self, at: usize) -> String {
        self.all[at].node.node_id.clone()
    }

    /// The brokers that will hold the shard when its move has finished.
    pub(crate) fn members(&self, shard: &Shard) -> impl Iterator<Item = usize> {
        let leaving = shard.row.quorum.as_ref().and_then(|quorum| quorum.leaving.as_ref());
        shard
            .row
            .members()
            .filter(move |member| Some(*member) != leaving)
            .filter_map(|member| self.find(member))
    }

    /// The broker that will lead the shard when its move has finished.
    pub(crate) fn leader(&self, shard: &Shard) -> Option<usize> {
        self.find(shard.row.successor.as_ref().unwrap_or(&shard.row.leader))
    }

    pub(crate) fn count_zones(&self, members: impl Iterator<Item = usize>) -> usize {
        members.map(|at| self.all[at].zone).collect::<std::collections::BTreeSet<_>>().len()
    }

    pub(crate) fn is_allowed(&self, at: usize, spec: &Spec) -> bool {
        self.supervisor.policy.bridges.allows(spec.region.as_deref(), &self.all[at].node.spec.region)
    }

    /// Why a broker that is not a member cannot become one.
    pub(crate) fn obstacle(&self, at: usize, shard: &Shard, spec: &Spec) -> Option<Obstacle> {
        let Host { node, live, replicas, free_bytes, .. } = self.all[at];
        let mut deletions = shard.row.quorum.iter().flat_map(|quorum| &quorum.deletions);
        Some(match () {
            () if !live => Obstacle::NotLive,
            () if spec.has_log && !node.replicates() => Obstacle::CannotReplicate,
            () if !self.is_allowed(at, spec) => Obstacle::Region,
            // A follower needs no store.
            () if spec.replicas == 1 && self.supervisor.lacks_store(shard, &node.node_id) => {
                Obstacle::NoStore
            }
            () if node.spec.capacity.max_shards.is_some_and(|max| replicas.count >= max) => {
                Obstacle::AtCapacity
            }
            () if spec.has_log && free_bytes <= shard.bytes().unwrap_or(0) => Obstacle::DiskFull,
            () if deletions.any(|order| order.node_id == node.node_id) => Obstacle::StillDeleting,
            () if shard.avoids(&node.node_id, self.now) => Obstacle::FailedRecently,
            () => return None,
        })
    }

    /// Whether the broker can start copying the shard now.
    pub(crate) fn has_slot(&self, at: usize, shard: &Shard) -> bool {
        let host = &self.all[at];
        let cores = u32::from(self.supervisor.cores(&host.node.node_id).max(1));
        let large_max = self.supervisor.policy.limits.copies.unwrap_or(LARGE_COPIES_PER_CORE * cores);
        host.copies < COPIES_MAX && (host.large_copies < large_max || !is_large(shard))
    }

    pub(crate) fn add_copy(&mut self, at: usize, shard: &Shard) {
        let host = &mut self.all[at];
        host.copies += 1;
        host.large_copies += u32::from(is_large(shard));
        host.free_bytes = host.free_bytes.saturating_sub(shard.bytes().unwrap_or(0));
        host.spare_bytes = host.spare_bytes.saturating_sub(shard.bytes().unwrap_or(0));
    }

    /// Counts the space that a broker gets back when it has given up the shard.
    pub(crate) fn remove_copy(&mut self, at: usize, shard: &Shard) {
        let host = &mut self.all[at];
        host.shortfall_bytes = host.shortfall_bytes.saturating_sub(shard.bytes().unwrap_or(0));
    }

    fn count(&mut self, shard: &Shard) {
        let leaving = shard.row.quorum.as_ref().and_then(|quorum| quorum.leaving.as_ref());
        for member in shard.row.members().filter(|member| Some(*member) != leaving) {
            let Some(at) = self.find(member) else { continue };
            self.all[at].replicas.count += 1;
            if let Some(quorum) = shard.row.quorum.as_ref().filter(|_| *member != shard.row.leader)
                && (shard.row.joining.is_some() && !quorum.has_voter(member)
                    || quorum.set_aside.iter().any(|kept| kept.node_id == *member))
            {
                self.add_copy(at, shard);
            }
        }
        let deleting =
            shard.row.quorum.iter().flat_map(|quorum| &quorum.deletions).map(|order| &order.node_id);
        for node_id in leaving.into_iter().chain(deleting) {
            self.find(node_id).into_iter().for_each(|at| self.remove_copy(at, shard));
        }
        if let Some(at) = self.leader(shard) {
            self.all[at].leaders.count += 1;
            self.all[at].handovers += u32::from(shard.row.successor.is_some());
        }
    }
}

/// The size of an unreplicated shard is unknown.
fn is_large(shard: &Shard) -> bool {
    shard.bytes().is_none_or(|bytes| bytes >= LARGE_BYTES)
}
