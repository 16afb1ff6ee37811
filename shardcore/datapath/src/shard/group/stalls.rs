//! Finds the groups of a shard that cannot advance. Scope: part of [`GroupShard`].
//! Not here: the causes that lie in a group's own state (`projection::group`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use felix_control::StallCause;
use felix_runtime::clock::Tick;

use super::GroupShard;
use crate::projection::group::{STALLED_AFTER, Stall};

/// A failed read is forgotten once no poll has repeated it for this long.
const FAILURE_TTL: Duration = Duration::from_secs(30);

/// The groups whose last poll could not read its records, with the times of the first and the last such poll.
#[derive(Debug, Default)]
pub(super) struct FailedReads(BTreeMap<Box<str>, Range<Tick>>);

impl FailedReads {
    pub(crate) fn failed(&mut self, group: &str, now: Tick) {
        self.0.entry(group.into()).or_insert(now..now).end = now;
    }

    pub(crate) fn succeeded(&mut self, group: &str) {
        self.0.remove(group);
    }

    pub(crate) fn expire(&mut self, now: Tick) {
        self.0.retain(|_, times| now < times.end + FAILURE_TTL);
    }

    fn lasting(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, times)| times.end >= times.start + STALLED_AFTER).map(|(group, _)| &**group)
    }
}

impl GroupShard {
    /// The groups that cannot advance. `None` stands for all of them.
    pub(crate) fn stalls(&self, now: Tick) -> Vec<(Option<&str>, Stall)> {
        if self.is_unread() {
            return vec![(None, StallCause::Unloaded.into())];
        }
        let unreadable = self.failed_reads.lasting().map(|group| (group, StallCause::Unreadable.into()));
        self.groups.stalls(now).chain(unreadable).map(|(group, stall)| (Some(group), stall)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_that_keep_failing_are_reported() {
        let (mut reads, later) = (FailedReads::default(), Tick::ZERO + STALLED_AFTER);
        ["once", "fixed", "stuck"].iter().for_each(|group| reads.failed(group, Tick::ZERO));
        ["fixed", "stuck"].iter().for_each(|group| reads.failed(group, later));
        reads.succeeded("fixed");
        reads.expire(later);
        assert!(reads.lasting().eq(["stuck"]));
        reads.expire(later + FAILURE_TTL);
        assert!(reads.0.is_empty());
    }
}
