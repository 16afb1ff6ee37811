//! Tracks brokers' heartbeats and leases. Scope: one per process, behind its lock.
//! Owns: the time of each broker's last heartbeat on our own clock. Invariants: a broker is condemned only after this
//! process has seen it silent for a whole lease plus margin; a condemned registration is never renewed, so a heartbeat
//! that races with the sweep is rejected; times written by other processes are ignored. A broker that is down may still
//! lead its in-memory shards for a lease after it last reached a majority of the brokers.
//! Not here: the node rows (`registry`), clocks (time is an argument).

use std::collections::HashMap;
use std::time::Duration;

use felix_control::{Lifecycle, Node};

/// The timeouts for a silent broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRules {
    /// Length of a lease.
    pub expiry: Duration,
    /// Extra wait before a silent broker's shards are reassigned; at least a quarter of `expiry`.
    pub margin: Duration,
}

impl LeaseRules {
    /// Silence after which a broker is down.
    pub fn window(&self) -> Duration {
        self.expiry + self.margin
    }
}

/// Outcome of a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    Renewed,
    /// This registration has expired; the broker must register again.
    Condemned,
}

/// What is known of a node's registered process when another process claims its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incumbent {
    /// Neither the control plane nor a broker has heard from it for a whole lease.
    Gone,
    MayBeAlive,
    /// It has sent a heartbeat while the claimant was waiting.
    Alive,
}

#[derive(Debug)]
struct Entry {
    incarnation: u64,
    at: Duration,
    wall_millis: u64,
    condemned: bool,
}

/// Times are since boot unless they say otherwise.
#[derive(Debug)]
pub(crate) struct Leases {
    rules: LeaseRules,
    /// When this process began to listen. Silence before that does not count.
    since: Duration,
    entries: HashMap<String, Entry>,
    /// When each broker may last have been in contact with others.
    witnessed: HashMap<String, Duration>,
    /// When another broker last did hear from each broker.
    heard_by_peer: HashMap<String, Duration>,
}

impl Leases {
    pub(crate) fn new(rules: LeaseRules, now: Duration) -> Leases {
        Leases {
            rules,
            since: now,
            entries: HashMap::new(),
            witnessed: HashMap::new(),
            heard_by_peer: HashMap::new(),
        }
    }

    /// Starts a new lease for a broker that registered, replacing any earlier state.
    pub(crate) fn registered(&mut self, node_id: &str, incarnation: u64, now: Duration, wall_millis: u64) {
        let entry = Entry { incarnation, at: now, wall_millis, condemned: false };
        self.entries.insert(node_id.to_owned(), entry);
    }

    /// A heartbeat of the node's current registration came in.
    pub(crate) fn heard(
        &mut self,
        node_id: &str,
        incarnation: u64,
        now: Duration,
        wall_millis: u64,
    ) -> Heard {
        match self.entries.get_mut(node_id) {
            Some(entry) if entry.incarnation == incarnation => {
                if entry.condemned {
                    return Heard::Condemned;
                }
                entry.at = entry.at.max(now);
                entry.wall_millis = wall_millis;
            }
            Some(entry) if entry.incarnation > incarnation => return Heard::Condemned,
            _ => self.registered(node_id, incarnation, now, wall_millis),
        }
        Heard::Renewed
    }

    /// How long the node's registration has been silent, as far as this process knows.
    pub(crate) fn silence(&self, node: &Node, now: Duration) -> Duration {
        let last = match self.entry_of(node) {
            Some(entry) => entry.at,
            None => self.since,
        };
        now.saturating_sub(last)
    }

    /// Wall time of the last heartbeat of the node's registration, if this process heard one.
    pub(crate) fn last_wall_millis(&self, node: &Node) -> Option<u64> {
        self.entry_of(node).map(|entry| entry.wall_millis)
    }

    /// When the node's silence began, in wall time. For a node that was serving when this process began to listen, and
    /// has sent nothing since, that moment is the best estimate.
    pub(crate) fn last_heard_millis(&self, node: &Node, now: Duration, wall_millis: u64) -> u64 {
        let since =
            node.is_serving().then(|| wall_millis.saturating_sub(self.silence(node, now).as_millis() as u64));
        self.last_wall_millis(node).or(since).unwrap_or(0).max(node.status.last_heartbeat_at_millis)
    }

    /// Whether the silence is past the lease itself (the broker stopped serving before that).
    pub(crate) fn is_late(&self, node: &Node, now: Duration) -> bool {
        self.silence(node, now) > self.rules.expiry
    }

    /// Whether the silence is past lease and margin.
    pub(crate) fn is_over(&self, node: &Node, now: Duration) -> bool {
        self.silence(node, now) >= self.rules.window()
    }

    /// Condemns the registration of a serving node that has been silent past lease and margin. Returns false, changing
    /// nothing, otherwise or if the node has registered again since `node` was read.
    pub(crate) fn condemn(&mut self, node: &Node, now: Duration) -> bool {
        let serving = matches!(node.status.lifecycle, Lifecycle::Live | Lifecycle::Draining);
        let newer = self.entries.get(&node.node_id).is_some_and(|e| e.incarnation > node.status.incarnation);
        if !serving || newer || !self.is_over(node, now) {
            return false;
        }
        let entry = self.entries.entry(node.node_id.clone()).or_insert(Entry {
            incarnation: node.status.incarnation,
            at: Duration::ZERO,
            wall_millis: node.status.last_heartbeat_at_millis,
            condemned: false,
        });
        entry.incarnation = node.status.incarnation;
        entry.condemned = true;
        true
    }

    /// A node was deleted.
    pub(crate) fn forget(&mut self, node_id: &str) {
        self.entries.remove(node_id);
        self.witnessed.remove(node_id);
        self.heard_by_peer.remove(node_id);
    }

    /// Another broker heard from this one at that time.
    pub(crate) fn witness(&mut self, node_id: &str, at: Duration) {
        let last = self.heard_by_peer.entry(node_id.to_owned()).or_default();
        *last = at.max(*last);
        self.suppose_witness(node_id, at);
    }

    fn suppose_witness(&mut self, node_id: &str, at: Duration) {
        let last = self.witnessed.entry(node_id.to_owned()).or_default();
        *last = at.max(*last);
    }

    /// Counts brokers as witnessed while enough of them went silent together to be a majority behind a partition.
    pub(crate) fn suppose_majorities(&mut self, nodes: &[Node], now: Duration) {
        let peers =
            nodes.iter().filter(|node| node.status.process.is_some_and(|process| process.peer_listener));
        let (heard, silent): (Vec<&Node>, Vec<&Node>) = peers
            .filter(|node| node.status.lifecycle != Lifecycle::Left)
            .partition(|node| node.is_serving() && !self.is_late(node, now));
        for node in &silent {
            // A broker does not count on peers that it knew to be down.
            let known_down = self.silence(node, now) + 2 * self.rules.window();
            if silent.iter().filter(|other| self.silence(other, now) <= known_down).count() > heard.len() {
                self.suppose_witness(&node.node_id, now);
            }
        }
    }

    /// Whether a broker that is down may still be leading its in-memory shards.
    pub(crate) fn may_still_lead(&self, node: &Node, now: Duration) -> bool {
        // Before this process listened, any broker with peers may have been witnessed.
        let has_peers = node.status.process.is_some_and(|process| process.peer_listener);
        let last = self.witnessed.get(&node.node_id).copied().or(has_peers.then_some(self.since));
        node.status.lifecycle == Lifecycle::Down && last.is_some_and(|at| now < at + self.rules.window())
    }

    /// Judges the node's registered process for a claimant that was first refused `waited` ago.
    pub(crate) fn incumbent(&self, node: &Node, waited: Duration, now: Duration) -> Incumbent {
        let has_lease = node.is_serving() && !self.is_late(node, now);
        let reaches_peers = node.status.lifecycle != Lifecycle::Left
            && self.heard_by_peer.get(&node.node_id).is_some_and(|at| now <= *at + self.rules.expiry);
        // The margin allows for a dead process's last heartbeat to arrive late.
        let was_heard = self.entry_of(node).is_some() && self.silence(node, now) + self.rules.margin < waited;
        match () {
            () if has_lease && was_heard => Incumbent::Alive,
            () if has_lease || reaches_peers => Incumbent::MayBeAlive,
            () => Incumbent::Gone,
        }
    }

    fn entry_of(&self, node: &Node) -> Option<&Entry> {
        self.entries.get(&node.node_id).filter(|entry| entry.incarnation == node.status.incarnation)
    }
}

#[cfg(test)]
mod tests;
