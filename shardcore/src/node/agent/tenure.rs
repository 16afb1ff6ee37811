//! Whether this broker may still lead its in-memory streams, which have no replicas to fence an old leader. Sans-io.
//! Scope: per process. Invariants: it leads only within a lease of its last heartbeat, or of its last contact with a majority
//! of the brokers; once that has lapsed, only the control plane's current assignments restore it.
//! Not here: the control plane's half (`ctrl::lease`), which leaves the shards alone while that majority may exist.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use felix_datapath::admin_messages::{Owner, Routes, StreamRoute};
use felix_datapath::id::Resource;
use felix_runtime::Tick;
use felix_wire::id::NodeId;

use super::catalog::{FeedReply, Fetch, Kind, Reply};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Leased,
    /// A heartbeat is overdue, so it keeps a link to every other broker.
    Witnessed,
    Lapsed,
    /// It has a lease again, but its shards may have moved.
    Checking {
        requested: bool,
    },
}

/// Tracks the lease under which this broker leads its in-memory streams.
#[derive(Default)]
pub(crate) struct Tenure {
    state: State,
    until: Tick,
    due: Option<Tick>,
    /// The other live brokers. Empty if it leads no in-memory stream, or has no peer listener.
    witnesses: Vec<NodeId>,
    /// When each broker last answered pings, within one lease.
    heard: BTreeMap<NodeId, Tick>,
    up: BTreeSet<NodeId>,
}

/// Whether the control plane gives a stream's shards to other brokers when their leader is down.
pub(crate) fn is_in_memory(route: &StreamRoute) -> bool {
    route.resource == Resource::Stream && !route.is_durable()
}

impl Tenure {
    /// Takes the routes that the cores are about to get, and adds the brokers to keep a link to.
    pub(crate) fn set_routes(&mut self, routes: &mut Routes) {
        let cluster = &routes.cluster;
        let is_here = |owner: &Owner| matches!(owner, Owner::Here { .. });
        let leads = routes.iter().any(|route| is_in_memory(route) && route.owners.iter().any(is_here));
        let this_broker = cluster.node.as_ref().and_then(|node| cluster.brokers.get(node));
        let applies = leads && this_broker.is_some_and(|broker| broker.peer_addr.is_some());
        let others = cluster.brokers.iter().filter(|(node, broker)| {
            applies && broker.live && broker.peer_addr.is_some() && cluster.node.as_ref() != Some(node)
        });
        self.witnesses = others.map(|(node, _)| node.clone()).collect();
        if self.state == State::Witnessed {
            routes.witnesses.clone_from(&self.witnesses);
        }
    }

    /// Takes the brokers that answer pings. Returns whether one is new, which the control plane must hear soon.
    pub(crate) fn set_peers(&mut self, up: BTreeSet<NodeId>, now: Tick) -> bool {
        self.heard.extend(self.up.union(&up).map(|node| (node.clone(), now)));
        let has_new = !up.is_subset(&self.up);
        self.up = up;
        has_new
    }

    /// Takes the lease of the last heartbeat. Returns whether the routes must change.
    pub(crate) fn update(&mut self, lease: Range<Tick>, now: Tick) -> bool {
        let (length, before) = (lease.end.saturating_since(lease.start), self.state);
        self.heard.retain(|_, at| now < *at + length);
        self.until = self.until.max(lease.end);
        let overdue_at = lease.start + length / 2;
        self.state = match self.state {
            State::Lapsed | State::Checking { .. } if now >= lease.end => State::Lapsed,
            State::Lapsed => State::Checking { requested: false },
            checking @ State::Checking { .. } => checking,
            _ if now < overdue_at || self.witnesses.is_empty() => State::Leased,
            _ if now >= self.until => State::Lapsed,
            _ => State::Witnessed,
        };
        let reached = self.witnesses.iter().filter(|node| self.up.contains(node)).count();
        if self.state == State::Witnessed && 2 * (reached + 1) > self.witnesses.len() + 1 {
            self.until = now + length;
        }
        self.due = match self.state {
            State::Leased => Some(overdue_at).filter(|at| now < *at),
            State::Witnessed => Some(self.until.min(now + length / 8)),
            State::Lapsed | State::Checking { .. } => None,
        };
        if self.state == State::Lapsed && matches!(before, State::Leased | State::Witnessed) {
            tracing::warn!("cannot reach the control plane or most brokers; in-memory streams stop here");
        }
        self.state != before
    }

    /// When `update` is due.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        self.due
    }

    /// Whether another broker may lead its in-memory shards by now.
    pub(crate) fn has_lapsed(&self) -> bool {
        matches!(self.state, State::Lapsed | State::Checking { .. })
    }

    /// For a heartbeat: the milliseconds since each broker last answered.
    pub(crate) fn heard(&self, now: Tick) -> BTreeMap<String, u64> {
        let age_ms = |at: &Tick| u64::try_from(now.saturating_since(*at).as_millis()).unwrap_or(u64::MAX);
        self.heard.iter().map(|(node, at)| (node.to_string(), age_ms(at))).collect()
    }

    /// After a lapse, a request for assignments must not wait for a change.
    pub(crate) fn request(&mut self, mut fetch: Fetch) -> Fetch {
        if fetch.kind() == Kind::Assignments && self.has_lapsed() {
            if let Fetch::Changes { wait, .. } = &mut fetch {
                *wait = Duration::ZERO;
            }
            if let State::Checking { requested } = &mut self.state {
                *requested = true;
            }
        }
        fetch
    }

    /// Takes a response about the catalog. Returns whether it ends a lapse.
    pub(crate) fn handle_reply(&mut self, reply: &Reply) -> bool {
        let is_current = match reply {
            Reply::Assignments(FeedReply::Snapshot(_)) => true,
            Reply::Assignments(FeedReply::Changes { since, changes }) => changes.next_seq == *since,
            _ => false,
        };
        let ends = is_current && self.state == State::Checking { requested: true };
        if ends {
            self.state = State::Leased;
        }
        ends
    }
}

#[cfg(test)]
mod tests {
    use felix_control::Snapshot;

    use super::*;

    fn at(seconds: u64) -> Tick {
        Tick::ZERO + Duration::from_secs(seconds)
    }

    fn nodes(count: usize) -> impl Iterator<Item = NodeId> {
        (0..count).map(|number| format!("b{number}").parse().unwrap())
    }

    /// The second at which it lapses, if its last heartbeat was at 0 and `reached` of `others` answer until 60.
    fn lapses_at(others: usize, reached: usize) -> Option<u64> {
        let mut tenure = Tenure { witnesses: nodes(others).collect(), ..Tenure::default() };
        (0..100).find(|second| {
            tenure.set_peers(nodes(if *second <= 60 { reached } else { 0 }).collect(), at(*second));
            tenure.update(at(0)..at(15), at(*second));
            tenure.has_lapsed()
        })
    }

    #[test]
    fn only_a_majority_of_the_brokers_extends_the_lease() {
        assert_eq!(lapses_at(0, 0), None);
        for (others, needed) in [(1, 1), (2, 1), (3, 2), (4, 2)] {
            assert_eq!((lapses_at(others, needed - 1), lapses_at(others, needed)), (Some(15), Some(75)));
        }
    }

    #[test]
    fn only_assignments_read_under_a_new_lease_end_a_lapse() {
        let mut tenure = Tenure { witnesses: nodes(2).collect(), ..Tenure::default() };
        let reply = Reply::Assignments(FeedReply::Snapshot(Snapshot { items: Vec::new(), next_seq: 1 }));
        tenure.update(at(0)..at(15), at(15));
        tenure.set_peers(nodes(2).collect(), at(16));
        tenure.update(at(0)..at(15), at(16));
        tenure.request(Fetch::Snapshot(Kind::Assignments));
        tenure.update(at(20)..at(35), at(20));
        assert!(!tenure.handle_reply(&reply) && tenure.has_lapsed());
        tenure.request(Fetch::Snapshot(Kind::Assignments));
        assert!(tenure.handle_reply(&reply) && !tenure.has_lapsed());
    }
}
