//! Edits the members and leader of a row. Pure.
//! Invariants: every member that is removed gets a deletion order; a salt is never used twice for a shard.

use felix_control::{Assignment, AssignmentState, MoveReason, Quorum, RandomId, Salted};

use super::{Cause, Decision, Spec};

/// What a move is to achieve. `progress` carries it out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    pub add: Vec<String>,
    pub remove: Option<String>,
    pub leader: Option<String>,
    /// The member that starts over with new files.
    pub rebuild: Option<String>,
}

/// A row that is being edited.
pub(super) struct Edit<'a> {
    old: &'a Assignment,
    pub row: Assignment,
    pub quorum: Quorum,
}

impl<'a> Edit<'a> {
    /// An unreplicated shard becomes a replicated one, whose first voter is its leader.
    pub(crate) fn new(old: &'a Assignment) -> Edit<'a> {
        let mut row = old.clone();
        let quorum = row.quorum.take().unwrap_or_else(|| {
            row.replicas.clear();
            Quorum { first_term: Some(0), ..Quorum::default() }
        });
        Edit { old, row, quorum }
    }

    pub(crate) fn add(&mut self, node_id: &str) {
        self.row.replicas.push(node_id.to_owned());
        self.salt(node_id);
    }

    /// Removes a follower that does not vote.
    pub(crate) fn remove(&mut self, node_id: &str) {
        let Edit { row, quorum, .. } = self;
        row.replicas.retain(|member| member != node_id);
        quorum.deletions.push(quorum.current(node_id));
        quorum.salts.retain(|salted| salted.node_id != node_id);
        for name in [&mut row.successor, &mut row.joining, &mut quorum.leaving] {
            name.take_if(|name| name == node_id);
        }
        // The next removal needs a verification of its own.
        quorum.verification = 0;
        self.delete_set_aside(node_id);
    }

    pub(crate) fn delete_set_aside(&mut self, node_id: &str) {
        let Quorum { deletions, set_aside, .. } = &mut self.quorum;
        deletions.extend(set_aside.extract_if(.., |salted| salted.node_id == node_id));
    }

    /// Starts a term under a member.
    pub(crate) fn appoint(&mut self, node_id: &str, process: RandomId) {
        let Edit { row, quorum, .. } = self;
        row.replicas.insert(0, std::mem::replace(&mut row.leader, node_id.to_owned()));
        row.replicas.retain(|member| member != node_id);
        let requested = row.successor.take_if(|successor| successor == node_id).is_some();
        quorum.pinned = requested && row.move_reason == Some(MoveReason::Operator)
            || quorum.pinned && self.old.leader == node_id;
        (quorum.term, quorum.leader_process, quorum.previous_leader) = (0, process, None);
        if !quorum.irreversible {
            quorum.next_voters.clear();
        }
    }

    pub(crate) fn finish(mut self, cause: Cause, from: &str, to: &str) -> Decision {
        let followers: Vec<Salted> = self.row.replicas.iter().map(|id| self.quorum.current(id)).collect();
        self.quorum.forfeited.retain(|replica| followers.contains(replica));
        let old = self.old.quorum.as_ref();
        if old.is_none_or(|old| old.differs_in_membership(&self.quorum)) || cause == Cause::VotersRecovered {
            self.quorum.voters_generation = self.row.generation.max(self.quorum.voters_generation + 1);
        }
        let mut row = Assignment { quorum: Some(self.quorum), ..self.row };
        if !is_moving(&row) {
            (row.joining, row.move_reason, row.move_started_at_millis) = (None, None, None);
            row.quorum.iter_mut().for_each(|quorum| quorum.verification = 0);
        }
        Decision { row, cause, from: from.to_owned(), to: to.to_owned() }
    }

    fn rebuild(&mut self, node_id: &str) {
        let old = self.quorum.current(node_id);
        // After a rebuild that failed, the original is the one worth keeping.
        match self.quorum.set_aside.iter().any(|kept| kept.node_id == node_id) {
            true => self.quorum.deletions.push(old),
            false => self.quorum.set_aside.push(old),
        }
        self.salt(node_id);
    }

    /// Gives a member the files back that its rebuild set aside, and deletes the new ones.
    pub(crate) fn reinstate(&mut self, old: &Salted) {
        let quorum = &mut self.quorum;
        quorum.deletions.push(quorum.current(&old.node_id));
        quorum.set_aside.retain(|kept| kept != old);
        quorum.salts.retain(|salted| salted.node_id != old.node_id);
        quorum.salts.extend(Some(old.clone()).filter(|old| old.salt != 0));
    }

    fn salt(&mut self, node_id: &str) {
        self.quorum.salts.retain(|salted| salted.node_id != node_id);
        self.quorum.salts.push(Salted { node_id: node_id.to_owned(), salt: self.row.generation });
    }
}

impl Change {
    /// The first step. A shard without a log just restarts on its new leader.
    pub(super) fn start(&self, old: &Assignment, spec: &Spec, reason: MoveReason) -> Decision {
        let (from, to) = (self.from(old).unwrap_or(&old.leader), self.to().join(","));
        if let (Some(leader), false) = (&self.leader, spec.has_log) {
            return restart_on(old, leader, Cause::Started(reason));
        }
        let mut edit = Edit::new(old);
        self.add.iter().for_each(|node_id| edit.add(node_id));
        self.rebuild.iter().for_each(|node_id| edit.rebuild(node_id));
        edit.quorum.leaving.clone_from(&self.remove);
        edit.row.successor.clone_from(&self.leader);
        (edit.row.joining, edit.row.move_reason) = (self.add.first().cloned(), Some(reason));
        edit.finish(if self.rebuild.is_some() { Cause::Damaged } else { Cause::Started(reason) }, from, &to)
    }

    /// The broker that gives something up.
    pub fn from<'a>(&'a self, row: &'a Assignment) -> Option<&'a String> {
        self.remove.as_ref().or(self.rebuild.as_ref()).or(self.leader.as_ref().map(|_| &row.leader))
    }

    /// The brokers that gain something.
    pub(crate) fn to(&self) -> Vec<String> {
        match self.add.is_empty() {
            true => self.leader.iter().chain(&self.rebuild).cloned().collect(),
            false => self.add.clone(),
        }
    }
}

/// Gives an unreplicated shard to another broker, where it starts empty.
pub(super) fn restart_on(old: &Assignment, leader: &str, cause: Cause) -> Decision {
    let mut row = Assignment { leader: leader.to_owned(), state: AssignmentState::Active, ..old.clone() };
    row.replicas.retain(|member| member != leader);
    Decision { row, cause, from: old.leader.clone(), to: leader.to_owned() }
}

/// Whether the row's members or leader are about to change.
pub(super) fn is_moving(row: &Assignment) -> bool {
    let Some(quorum) = &row.quorum else { return false };
    row.successor.is_some()
        || quorum.leaving.is_some()
        || !quorum.next_voters.is_empty()
        || row.replicas.len() >= quorum.voters.len()
}
