//! Recovers the voters of a shard after the catalog was restored or rebuilt.
//! Invariants: a voter change ends only after a majority of the old set has stored it. So if a majority of a set has
//! stored nothing newer, no later set has ever acted alone.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_control::{Quorum, Salted, Voter};

use super::change::Edit;
use super::{Cause, Decision, Shard, Supervisor, is_majority};

/// How long every broker gets to report a shard that had no voters at the time of the backup.
const REPORT_WAIT: Duration = Duration::from_secs(5);

impl Shard {
    /// The newest membership that the row or any broker knows.
    pub(super) fn newest_membership(&self) -> Option<&Quorum> {
        self.row.quorum.iter().chain(self.stored.values()).max_by_key(|quorum| quorum.voters_generation)
    }
}

impl Supervisor {
    /// Freezes a row that a member knows to be outdated.
    pub(super) fn freeze_if_outdated(&self, shard: &Shard) -> Option<Decision> {
        let known = shard.row.quorum.as_ref().map_or(0, |quorum| quorum.voters_generation);
        let (witness, _) = shard.stored.iter().find(|(_, stored)| stored.voters_generation > known)?;
        let mut row = shard.row.clone();
        row.quorum.get_or_insert_default().frozen = true;
        Some(Decision { row, cause: Cause::Frozen, from: witness.clone(), to: String::new() })
    }

    /// Unfreezes a row once its voters are certain.
    pub(super) fn thaw(&self, shard: &Shard, now: Duration) -> Option<Decision> {
        let newest = shard.newest_membership()?;
        let mut edit = Edit::new(&shard.row);
        if newest.voters.is_empty() {
            let heard = |node_id: &String| {
                self.contact(node_id, now).is_some_and(|contact| now >= contact.first_at + REPORT_WAIT)
            };
            let used =
                newest.first_term.is_none() && shard.reports.iter().any(|report| report.status.end > 0);
            if used || !shard.row.members().all(heard) || now < shard.written_at + REPORT_WAIT {
                return None;
            }
            edit.quorum = Quorum { frozen: false, ..newest.clone() };
            return Some(edit.finish(Cause::VotersRecovered, &shard.row.leader, &shard.row.leader));
        }
        let sets = || [&newest.voters, &newest.next_voters].into_iter().filter(|set| !set.is_empty());
        let vouches = |voter: &Voter| shard.stored.contains_key(&voter.node_id);
        if !sets().all(|set| is_majority(set, vouches)) {
            return None;
        }
        let eligible = newest.voters.iter().filter(|voter| {
            voter.replica.is_some()
                && sets().all(|set| set.contains(voter))
                && self.is_up(&voter.node_id, now)
        });
        let leader = &eligible.min_by_key(|voter| voter.node_id != shard.row.leader)?.node_id;
        edit.recover(newest, leader);
        edit.appoint(leader, self.process(leader)?);
        Some(edit.finish(Cause::VotersRecovered, &shard.row.leader, leader))
    }
}

impl Edit<'_> {
    /// Makes the voters of `stored` the members. Moves in progress are dropped, and with them their learners.
    pub(super) fn recover(&mut self, stored: &Quorum, leader: &str) {
        let voters = stored.voters.iter().chain(&stored.next_voters);
        let members: BTreeSet<&str> = voters.map(|voter| voter.node_id.as_str()).chain([leader]).collect();
        let irreversible = !stored.next_voters.is_empty();
        // Voters that an earlier release stored have no conflicts.
        let mut conflicts = std::mem::take(&mut self.quorum.conflicts);
        conflicts.retain(|replica| !stored.conflicts.contains(replica));
        self.quorum = Quorum { frozen: false, irreversible, leaving: None, ..stored.clone() };
        self.quorum.conflicts.extend(conflicts);
        let learners =
            self.quorum.salts.extract_if(.., |Salted { node_id, .. }| !members.contains(node_id.as_str()));
        self.quorum.deletions.extend(learners);
        (self.row.leader, self.row.successor, self.row.joining) = (leader.to_owned(), None, None);
        self.row.replicas =
            members.into_iter().filter(|member| *member != leader).map(str::to_owned).collect();
    }
}
