//! The model's control plane. It keeps the rules that safety needs, and otherwise decides at random: a voter need not
//! have caught up, and a leader need not be reachable.

use felix_wire::id::Generation;

use super::TestCluster;
use crate::planted::Defect;
use crate::{Assignment, Ballot, Phase, Takeover, Voter};

impl TestCluster {
    pub(super) fn current(&self) -> &Assignment {
        self.assignments.last().unwrap()
    }

    pub(super) fn leader(&self) -> usize {
        self.index(&self.current().leader)
    }

    pub(super) fn is_voter(&self, at: usize) -> bool {
        self.current().voters.contains(&self.voter(at))
    }

    /// Whether every voter set keeps a majority without this node's disk.
    pub(super) fn can_lose(&self, at: usize) -> bool {
        let others = || (0..self.nodes.len()).filter(|node| *node != at).map(|node| self.voter(node));
        let sets = [&self.current().voters, &self.current().next_voters];
        sets.iter()
            .all(|set| set.is_empty() || 2 * others().filter(|voter| set.contains(voter)).count() > set.len())
    }

    pub(super) fn publish(&mut self, change: impl FnOnce(&mut Assignment)) {
        let (old, mut new) = (self.current(), self.current().clone());
        change(&mut new);
        new.revision += 1;
        if (&new.voters, &new.next_voters, new.leased) != (&old.voters, &old.next_voters, old.leased) {
            new.voters_generation = new.revision;
        }
        if self.trace {
            println!("== {new:?}");
        }
        self.assignments.push(new);
    }

    /// Starts a term, which also ends a voter change unless the catalog was restored.
    pub(super) fn appoint(&mut self, at: usize) {
        let (leader, process) = (self.voters[at].node.clone(), self.nodes[at].process.id);
        let Some(old) = self.assignments.last() else {
            let ballot = Ballot { term: Generation(1), process };
            return self.assignments.push(Assignment::new(ballot, leader, self.voters.clone()));
        };
        let previous = (old.ballot.term == self.serving_term).then(|| old.leader.clone());
        let restored = self.restored;
        self.publish(|new| {
            new.ballot = Ballot { term: Generation(new.ballot.term.0 + 1), process };
            (new.leader, new.successor) = (leader, None);
            new.next_voters.retain(|_| restored);
            if new.takeover != Takeover::Normal {
                new.takeover = Takeover::Leased { previous };
            }
        });
    }

    pub(super) fn change_voters(&mut self) {
        let (leader, count) = (self.leader(), self.nodes.len());
        let chosen: Vec<usize> = (0..count).filter(|at| *at == leader || self.rng.below(4) > 0).collect();
        let next: Vec<Voter> = chosen.into_iter().map(|at| self.voter(at)).collect();
        if !self.is_voter(leader) {
        } else if self.current().next_voters.is_empty() {
            self.publish(|new| new.next_voters = next);
        } else if Defect::ConcurrentChanges.planted() {
            self.publish(|new| new.voters = std::mem::replace(&mut new.next_voters, next));
        }
    }

    pub(super) fn revert_change(&mut self) {
        let restored = self.restored;
        self.publish(|new| {
            new.next_voters.retain(|_| restored);
            new.successor = None;
        });
    }

    pub(super) fn set_successor(&mut self, at: usize) {
        let node = self.voters[at].node.clone();
        self.publish(|new| new.successor = Some(node));
    }

    pub(super) fn switch_consistency(&mut self) {
        self.publish(|new| {
            new.leased = !new.leased;
            if new.takeover == Takeover::Normal {
                new.takeover = Takeover::Leased { previous: None };
            }
        });
    }

    /// Recovers the voters from brokers that have stored the latest change, but not its completion.
    pub(super) fn restore_catalog(&mut self, at: usize) {
        let changing = self.assignments.iter().rev().find(|old| !old.next_voters.is_empty());
        let stored =
            if Defect::RestoredVotersTrusted.planted() { self.assignments.first() } else { changing };
        let Some(Assignment { voters, next_voters, .. }) = stored.cloned() else { return };
        self.restored = !next_voters.is_empty();
        self.appoint(at);
        let new = self.assignments.last_mut().unwrap();
        (new.voters, new.next_voters, new.voters_generation) = (voters, next_voters, new.revision);
    }

    /// Acts on the state of a node, as if it had reported it.
    pub(super) fn take_report(&mut self, at: usize) {
        let (current, node) = (self.current(), &self.nodes[at]);
        if at != self.leader() || node.process.term != current.ballot.term {
            return;
        }
        let reconfigured = node.replica.reconfigured() == Some(current.voters_generation);
        if let (Phase::HandingOver, Some(successor)) = (node.replica.phase(), &current.successor) {
            self.appoint(self.index(successor));
            self.handovers += 1;
        } else if reconfigured && !current.next_voters.is_empty() {
            self.publish(|new| new.voters = std::mem::take(&mut new.next_voters));
            (self.restored, self.changes) = (false, self.changes + 1);
            self.excuse_power_losses();
        } else if reconfigured && !current.leased && current.takeover != Takeover::Normal {
            self.publish(|new| new.takeover = Takeover::Normal);
        }
    }

    fn voter(&self, at: usize) -> Voter {
        Voter { node: self.voters[at].node.clone(), replica: self.nodes[at].disk.state.replica }
    }
}
