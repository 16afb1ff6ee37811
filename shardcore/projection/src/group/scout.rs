//! Reads each group's first ready record, so that its status is right even if nobody polls. Sans-io.
//! Scope: functions of [`GroupsCore`].
//! Invariants: a shard has one such read at a time; it reserves nothing, so it never changes what a poll gets.
//! Not here: what a group learns from it (`state::counts`).

use felix_runtime::clock::Tick;
use felix_wire::client::group::status::RecordCounts;
use felix_wire::id::Offset;

use super::state::Group;
use super::{Fetch, GroupOutput, GroupsCore, PollId, Seen};

/// The `poll` of a scout's [`Fetch`]. Pass its records to [`GroupsCore::scouted`].
pub const SCOUT: PollId = PollId(u64::MAX);

#[derive(Debug, Default)]
pub(super) struct Scout {
    /// The index of the group whose turn it was last.
    group: usize,
    /// The first offset of the read in flight.
    reading: Option<u64>,
}

impl GroupsCore {
    /// Starts a read for the next group that needs one. Call it periodically.
    pub fn scout(&mut self, now: Tick, out: &mut Vec<GroupOutput>) {
        if self.scout.reading.is_some() {
            return;
        }
        let later = self.groups.iter().filter(|(at, _)| *at > self.scout.group);
        let mut in_turn = later.chain(self.groups.iter().take_while(|(at, _)| *at <= self.scout.group));
        if let Some((group, from)) =
            in_turn.find_map(|(at, (_, group))| Some((at, group.unscouted(now, self.extent)?)))
        {
            self.scout = Scout { group, reading: Some(from) };
            out.push(GroupOutput::Fetch(Fetch { poll: SCOUT, offsets: vec![Offset(from)] }));
        }
    }

    /// Takes the records that were read for the scout. It reads on while they are all delayed or blocked.
    pub fn scouted(&mut self, seen: &[Seen<'_>], now: Tick, out: &mut Vec<GroupOutput>) {
        let at = self.scout.group;
        let Some(from) = self.scout.reading.take().filter(|_| self.groups.contains(at)) else { return };
        let timeline = self.timeline.clone();
        let more =
            self.with(at, now, out, |group, extent, _, _| group.scouted(from, seen, &timeline, now, extent));
        if !more.is_empty() {
            self.scout.reading = Some(more.start);
            out.push(GroupOutput::Fetch(Fetch { poll: SCOUT, offsets: more.map(Offset).collect() }));
        }
    }

    /// A group's records by state, even if it does not exist.
    pub fn counts(&self, group: &str) -> RecordCounts {
        let counts = |group: &Group| group.counts(self.clock, self.extent, &self.holes);
        self.names.get(group).map_or_else(|| counts(&Group::default()), |at| counts(&self.groups[*at].1))
    }
}
