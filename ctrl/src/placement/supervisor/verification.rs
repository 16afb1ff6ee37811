//! Keeps a replica until one that stays has been verified, because it may have the only sound copy of some records.
//! Invariants: a verification counts only for the move that ordered it; a replica that waits for one stays a member, so the
//! others can repair themselves from it.
//!
//! A new copy needs no verification while an older replica stays too, because every batch was checked as it was copied.

use std::time::Duration;

use felix_control::{Lifecycle, ShardRef, Voter};

use super::change::Edit;
use super::progress::Serving;
use super::{Cause, Decision, Shard, Supervisor};

impl Supervisor {
    /// The members that are verifying their logs, so that another one can leave.
    pub(crate) fn verifying(&self, shard: ShardRef) -> impl Iterator<Item = &String> {
        let row = self.row(shard);
        let quorum = row.and_then(|row| row.quorum.as_ref()).filter(|quorum| quorum.verification != 0);
        quorum.into_iter().flat_map(|quorum| {
            quorum.voters.iter().map(|voter| &voter.node_id).filter(|id| quorum.leaving.as_ref() != Some(id))
        })
    }

    /// Why a member cannot start to leave without a replacement.
    pub(super) fn why_unverifiable(
        &self,
        shard: &Shard,
        leaver: &str,
        now: Duration,
    ) -> Option<&'static str> {
        let mut stayers = shard.row.members().filter(|member| *member != leaver);
        let may_leave =
            self.is_given_up(shard, leaver) || stayers.any(|id| self.is_verifiable(shard, id, now));
        (!may_leave)
            .then_some("no remaining replica is sound enough to be verified; see `felix cluster health`")
    }

    /// Whether one of `stayers` must be verified before `leaver` is deleted.
    pub(super) fn needs_verification(&self, shard: &Shard, leaver: &str, stayers: &[Voter]) -> bool {
        let is_new = |voter: &Voter| shard.row.joining.as_ref() == Some(&voter.node_id);
        let is_copied = stayers.len() > 1 && stayers.iter().any(is_new);
        !is_copied && !self.is_given_up(shard, leaver) && !stayers.is_empty()
    }

    /// Whether an operator has accepted the loss of a member's replica.
    fn is_given_up(&self, shard: &Shard, node_id: &str) -> bool {
        self.node(node_id).is_none_or(|node| node.status.lifecycle == Lifecycle::Left)
            || shard
                .row
                .quorum
                .as_ref()
                .is_some_and(|quorum| quorum.forfeited.contains(&quorum.current(node_id)))
    }

    fn is_verifiable(&self, shard: &Shard, node_id: &str, now: Duration) -> bool {
        self.usable(shard, node_id, now).is_some_and(|status| !status.damaged)
    }
}

impl Serving<'_> {
    /// Whether `leaver` must stay until one of `stayers` is verified.
    pub(super) fn awaits_verification(self, leaver: &str, stayers: &[Voter]) -> bool {
        let Serving { supervisor, shard, quorum, .. } = self;
        let is_verified = |Voter { node_id, .. }: &Voter| {
            let verified = supervisor.replica(shard, node_id).map_or(0, |status| status.verified);
            verified != 0 && verified == quorum.verification && self.is_current(node_id)
        };
        supervisor.needs_verification(shard, leaver, stayers) && !stayers.iter().any(is_verified)
    }

    /// Orders the verification. If it cannot succeed, calls off the removal, so that the planner can repair the shard first.
    pub(super) fn verify(self, stayers: &[Voter]) -> Option<Decision> {
        let Serving { supervisor, shard, quorum, now, .. } = self;
        let mut edit = Edit::new(&shard.row);
        match stayers.iter().any(|voter| supervisor.is_verifiable(shard, &voter.node_id, now)) {
            true if quorum.verification == 0 => edit.quorum.verification = shard.row.generation,
            false if quorum.leaving.is_some() => edit.quorum.leaving = None,
            _ => return None,
        }
        Some(edit.finish(Cause::Progress, &shard.row.leader, ""))
    }
}
