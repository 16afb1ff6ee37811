//! Decides which node should serve which shard. Pure: the same facts give the same plan on every build.
//! Owns: nothing. Invariants: a shard that has a serving leader stays where it is; a shard with a log is never led from
//! a node that may miss some of it; no node gets more than its cap; hashing is integer arithmetic only.
//! Not here: writing the plan (`assignment`), when to make one (`reconcile`), moving a shard later (`supervisor`).
//!
//! A shard goes to the node that is furthest below its share of the stream, and then of the cluster. Shares follow cores.
//! Rendezvous hashing breaks ties.

pub mod assignment;
pub(crate) mod balancer;
pub(crate) mod cores;
pub(crate) mod failover;
pub mod load;
mod quorum;
pub mod reconcile;
pub(crate) mod share;
pub mod supervisor;

use std::cmp::Reverse;
use std::collections::HashMap;

use felix_control::{AssignmentKey, AssignmentState, KeyRouting, PlanItem, Quorum, ResourceKind};

use self::share::{Load, Share};
use crate::limits::VOTERS_MAX;

/// Shards without a log that one plan may hand to another node, so that a flapping node does not move everything.
pub(crate) const FAILOVERS_PER_PLAN_MAX: usize = 64;

/// What a node may be used for, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// Takes new shards and serves its own.
    Eligible,
    /// Serves its own shards, takes no new ones.
    Serving,
    /// Serves nothing.
    Gone,
}

/// A node, as far as placement cares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    pub node_id: String,
    pub region: String,
    /// A node without a zone counts as a zone of its own.
    pub zone: Option<String>,
    /// Most shards led and followed together; None is no cap.
    pub shards_max: Option<u32>,
    /// With more shards than this, it is used only if the other brokers are as crowded.
    pub shards_preferred: Option<u32>,
    pub standing: Standing,
    /// It can hold replicas, now or when it is up again.
    pub replicates: bool,
    /// It registered a moment ago, so more brokers may follow.
    pub just_started: bool,
    pub cores: u16,
    /// The other regions whose shards it may hold.
    pub bridged_from: Vec<String>,
    /// Its volumes are full or short of space, so it is the last choice.
    pub full: bool,
}

/// Where a shard is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub leader: String,
    pub replicas: Vec<String>,
    pub generation: u64,
    pub quorum: Option<Quorum>,
}

/// A shard, as far as placement cares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardFacts {
    pub key: AssignmentKey,
    pub incarnation: u64,
    /// The requested replicas, including the leader; at least 1.
    pub replication_factor: u32,
    /// If set, only nodes of that region or, failing that, of one that it is bridged to.
    pub region: Option<String>,
    pub routing: Option<KeyRouting>,
    /// Whether its leader holds a log that another node does not.
    pub has_log: bool,
    /// Whether its settings ask for replication.
    pub wants_quorum: bool,
    /// The nodes that have no disk for its log or cannot use the store of its history, and so are the last choice for its leader.
    pub storeless: Vec<String>,
    pub placement: Option<Placement>,
}

/// A placement to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedPlacement {
    pub key: AssignmentKey,
    pub incarnation: u64,
    pub leader: String,
    pub replicas: Vec<String>,
    pub state: AssignmentState,
    pub routing: Option<KeyRouting>,
    /// The generation that the plan saw; `None` for an unassigned shard.
    pub replaces: Option<u64>,
    pub quorum: Option<Quorum>,
    /// Replaces the default core.
    pub core: Option<u16>,
}

/// Why a shard has no serving leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unplaceable {
    /// No node is eligible in its region.
    NoNode,
    /// Every eligible node is at its cap.
    NoRoom,
    /// Its leader is gone, and no other node has its log.
    LeaderGone,
    /// It needs more brokers than have registered, and brokers are still starting.
    ClusterStarting,
}

/// The placements to write, and the shards that cannot be placed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub placements: Vec<PlannedPlacement>,
    pub unplaceable: Vec<(AssignmentKey, Unplaceable)>,
    /// Shards that have, or would have after this plan, fewer replicas than requested.
    pub under_replicated: usize,
}

impl Plan {
    /// The plan as operators see it. Shards that wait for their broker are left to health.
    pub fn items(self) -> Vec<PlanItem> {
        let item = |key, action: &str, to, reason: &str| PlanItem {
            key,
            action: action.into(),
            from: None,
            to,
            reason: reason.into(),
            copy: None,
        };
        let placed = self.placements.into_iter().map(|placement| {
            item(placement.key, "place", vec![placement.leader], "it has no serving leader")
        });
        let unplaced = self.unplaceable.into_iter().map(|(key, why)| {
            let (action, reason) = match why {
                Unplaceable::NoNode => (PlanItem::UNPLACEABLE, "no live broker is in its region; start one"),
                Unplaceable::NoRoom => (PlanItem::UNPLACEABLE, "too few brokers are below their max_shards"),
                Unplaceable::LeaderGone => ("waiting", "its only replica is on a broker that is down"),
                Unplaceable::ClusterStarting => ("waiting", "more brokers may be starting"),
            };
            item(key, action, Vec::new(), reason)
        });
        placed.chain(unplaced).collect()
    }
}

/// Plans placements for the shards that need one.
pub fn plan(nodes: &[NodeFacts], shards: &[ShardFacts]) -> Plan {
    let mut planner = Planner::new(nodes, shards);
    let mut plan = Plan::default();
    let mut failovers = 0;
    let mut sorted: Vec<&ShardFacts> = shards.iter().collect();
    sorted.sort_by_key(|shard| &shard.key);
    let streams = sorted.chunk_by(|a, b| stream_ref(&a.key) == stream_ref(&b.key));
    for (stream, shard) in streams.flat_map(|stream| stream.iter().map(move |shard| (stream, *shard))) {
        planner.enter(stream);
        let wanted = shard.replication_factor.max(1) as usize;
        if let Some(placement) = &shard.placement {
            if let Some(quorum) = &placement.quorum {
                plan.under_replicated += usize::from(placement.replicas.len() + 1 < wanted);
                plan.placements.extend(planner.replace_absent(shard, placement, quorum));
                continue;
            }
            let leader_gone = planner.is_gone(&placement.leader);
            if leader_gone && shard.has_log {
                plan.unplaceable.push((shard.key.clone(), Unplaceable::LeaderGone));
            }
            let stays = !leader_gone || shard.has_log || failovers == FAILOVERS_PER_PLAN_MAX;
            if stays {
                plan.under_replicated += usize::from(placement.replicas.len() + 1 < wanted);
                continue;
            }
        }
        let placed =
            if shard.placement.is_some() { planner.place(shard, false) } else { planner.place_new(shard) };
        match placed {
            Ok(placement) => {
                failovers += usize::from(placement.replaces.is_some());
                plan.under_replicated += usize::from(placement.replicas.len() + 1 < wanted);
                plan.placements.push(placement);
            }
            Err(why) => plan.unplaceable.push((shard.key.clone(), why)),
        }
    }
    plan
}

/// Counts that change during planning.
struct Planner<'a> {
    nodes: Vec<Candidate<'a>>,
    index: HashMap<&'a str, usize>,
    /// The shards of the current stream. Their spread is counted only when one of them needs a broker.
    stream: &'a [&'a ShardFacts],
    spread: Option<Spread>,
}

struct Candidate<'a> {
    facts: &'a NodeFacts,
    hash: u64,
    /// The index of the first node in its zone.
    zone: usize,
    leaders: Load,
    replicas: Load,
}

/// Each node's part of one stream.
struct Spread {
    leaders: Vec<Share>,
    replicas: Vec<Share>,
}

type StreamRef<'a> = (&'a str, &'a str, ResourceKind, &'a str);

impl<'a> Planner<'a> {
    fn new(nodes: &'a [NodeFacts], shards: &[ShardFacts]) -> Planner<'a> {
        let candidate = |(at, facts): (usize, &'a NodeFacts)| Candidate {
            facts,
            hash: hash_parts(&[&facts.node_id]),
            zone: nodes
                .iter()
                .position(|other| other.zone.is_some() && other.zone == facts.zone)
                .unwrap_or(at),
            leaders: Load::new(facts.cores),
            replicas: Load::new(facts.cores).preferring(facts.shards_preferred),
        };
        let index: HashMap<_, _> = nodes.iter().enumerate().map(|(i, n)| (n.node_id.as_str(), i)).collect();
        let mut nodes: Vec<_> = nodes.iter().enumerate().map(candidate).collect();
        for placement in shards.iter().filter_map(|shard| shard.placement.as_ref()) {
            index.get(placement.leader.as_str()).into_iter().for_each(|&i| nodes[i].leaders.count += 1);
            placement
                .members()
                .filter_map(|id| index.get(id.as_str()))
                .for_each(|&i| nodes[i].replicas.count += 1);
        }
        Planner { nodes, index, stream: &[], spread: None }
    }

    fn enter(&mut self, stream: &'a [&'a ShardFacts]) {
        if self.stream.as_ptr() != stream.as_ptr() {
            (self.stream, self.spread) = (stream, None);
        }
    }

    fn take_spread(&mut self, shard: &ShardFacts) -> Spread {
        self.spread.take().unwrap_or_else(|| {
            let counts =
                |node: &Candidate<'_>| node.facts.standing == Standing::Eligible && node.in_region(shard);
            let weights: Vec<u16> =
                self.nodes.iter().map(|node| node.facts.cores.max(1) * u16::from(counts(node))).collect();
            let replicas = self.stream.len() * shard.replication_factor.min(VOTERS_MAX) as usize;
            let mut spread = Spread {
                leaders: Share::divide(self.stream.len(), &weights),
                replicas: Share::divide(replicas, &weights),
            };
            for placement in self.stream.iter().filter_map(|shard| shard.placement.as_ref()) {
                self.index
                    .get(placement.leader.as_str())
                    .into_iter()
                    .for_each(|&i| spread.leaders[i].count += 1);
                placement
                    .members()
                    .filter_map(|id| self.index.get(id.as_str()))
                    .for_each(|&i| spread.replicas[i].count += 1);
            }
            spread
        })
    }

    fn is_gone(&self, node_id: &str) -> bool {
        let node = self.index.get(node_id).map(|&i| &self.nodes[i]);
        node.is_none_or(|node| node.facts.standing == Standing::Gone)
    }

    fn place(&mut self, shard: &ShardFacts, replicated: bool) -> Result<PlannedPlacement, Unplaceable> {
        let usable = |node: &Candidate<'_>| {
            node.facts.standing == Standing::Eligible
                && node.in_region(shard)
                && (node.facts.replicates || !replicated)
        };
        let mut allowed: Vec<usize> = (0..self.nodes.len()).filter(|&i| usable(&self.nodes[i])).collect();
        if allowed.is_empty() {
            return Err(Unplaceable::NoNode);
        }
        allowed.retain(|&i| self.nodes[i].has_room());
        let (shard_hash, mut spread) = (hash_shard(&shard.key), self.take_spread(shard));
        let leader = allowed.iter().copied().min_by_key(|&i| {
            let node = &self.nodes[i];
            (
                shard.storeless.contains(&node.facts.node_id),
                node.is_last_resort(shard),
                node.replicas.is_crowded(),
                spread.leaders[i].price(node.leaders),
                Reverse(mix(shard_hash, node.hash)),
            )
        });
        if let Some(leader) = leader {
            for count in [&mut spread.leaders[leader].count, &mut spread.replicas[leader].count] {
                *count += 1;
            }
            self.nodes[leader].leaders.count += 1;
            self.nodes[leader].replicas.count += 1;
        }
        self.spread = Some(spread);
        let leader = leader.ok_or(Unplaceable::NoRoom)?;
        let (count, pool) = match replicated {
            true => (shard.replication_factor.min(VOTERS_MAX), self.capable(shard)),
            false => (shard.replication_factor, allowed),
        };
        let replicas = self.followers(shard, count.saturating_sub(1), vec![leader], pool);
        Ok(PlannedPlacement {
            key: shard.key.clone(),
            incarnation: shard.incarnation,
            leader: self.nodes[leader].facts.node_id.clone(),
            replicas,
            // The leader serves as soon as it sees the assignment, and nothing would advance `Assigning`.
            state: AssignmentState::Active,
            routing: shard.routing,
            replaces: shard.placement.as_ref().map(|placement| placement.generation),
            quorum: replicated.then(Quorum::default),
            core: None,
        })
    }

    /// Adds up to `count` of `left` to `chosen` and returns them: the cheapest, in zones the shard lacks if possible.
    fn followers(
        &mut self,
        shard: &ShardFacts,
        count: u32,
        mut chosen: Vec<usize>,
        mut left: Vec<usize>,
    ) -> Vec<String> {
        let (first, shard_hash, mut spread) = (chosen.len(), hash_shard(&shard.key), self.take_spread(shard));
        left.retain(|&i| !chosen.contains(&i) && self.nodes[i].has_room());
        for _ in 0..count {
            let next = left.iter().copied().min_by_key(|&i| {
                let node = &self.nodes[i];
                let taken = chosen.iter().any(|&c| self.nodes[c].zone == node.zone);
                let price = spread.replicas[i].price(node.replicas);
                (
                    node.facts.standing,
                    node.is_last_resort(shard),
                    taken,
                    price,
                    Reverse(mix(shard_hash, node.hash)),
                )
            });
            let Some(next) = next else { break };
            left.retain(|&i| i != next);
            spread.replicas[next].count += 1;
            self.nodes[next].replicas.count += 1;
            chosen.push(next);
        }
        self.spread = Some(spread);
        chosen[first..].iter().map(|&i| self.nodes[i].facts.node_id.clone()).collect()
    }
}

impl Placement {
    fn members(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.leader).chain(&self.replicas)
    }
}

impl Candidate<'_> {
    fn in_region(&self, shard: &ShardFacts) -> bool {
        shard
            .region
            .as_ref()
            .is_none_or(|home| *home == self.facts.region || self.facts.bridged_from.contains(home))
    }

    fn is_last_resort(&self, shard: &ShardFacts) -> bool {
        self.facts.full && shard.has_log
            || shard.region.as_ref().is_some_and(|home| *home != self.facts.region)
    }

    fn has_room(&self) -> bool {
        self.facts.shards_max.is_none_or(|max| self.replicas.count < max)
    }
}

fn stream_ref(key: &AssignmentKey) -> StreamRef<'_> {
    (&key.tenant_id, &key.namespace, key.kind, &key.stream)
}

fn hash_shard(key: &AssignmentKey) -> u64 {
    let kind: &[u8] = match key.kind {
        ResourceKind::Stream => b"stream",
        ResourceKind::Cache => b"cache",
    };
    let names = [key.tenant_id.as_bytes(), key.namespace.as_bytes(), kind, key.stream.as_bytes()];
    hash_bytes(names.into_iter().chain([&key.shard.to_be_bytes()[..]]))
}

fn hash_parts(parts: &[&str]) -> u64 {
    hash_bytes(parts.iter().map(|part| part.as_bytes()))
}

/// FNV-1a over the parts, each ended by a zero byte, which no name holds.
fn hash_bytes<'b>(parts: impl Iterator<Item = &'b [u8]>) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        for byte in part.iter().chain(&[0]) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
    hash
}

/// Mixes a shard's and a node's hash into the node's rank for the shard (the finalizer of splitmix64).
fn mix(shard: u64, node: u64) -> u64 {
    let mut x = shard ^ node.rotate_left(32);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests;
