//! Keeps groups within the bounds of their shard's log. Sans-io. Scope: functions of [`GroupsCore`].
//! Invariants: unfinished records that retention removes are counted exactly once; after replay no group has state at or
//! past the end of the log, where new records will be written.
//! Not here: logging and metrics (`host`).

use std::collections::BTreeMap;
use std::ops::Range;

use felix_logstore::holes::Holes;
use felix_runtime::clock::Tick;
use felix_wire::client::group::status::ShardStatus;
use felix_wire::id::Offset;

use super::durable::{Durable, Lost};
use super::state::Group;
use super::{GroupOutput, GroupRefused, GroupsCore};

/// A group was past the end of the log and was moved back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rewind {
    pub from: u64,
    pub to: u64,
}

/// Events of one group that the operator has to hear about.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Notice {
    pub lost: Lost,
    pub rewind: Option<Rewind>,
    /// An ordered group has read only records without keys.
    pub lacks_keys: bool,
    /// It was deleted, because nobody used it.
    pub expired: bool,
}

impl GroupsCore {
    /// Finishes replay. Either end of the shard may have moved since the groups' log was written.
    pub fn replayed(&mut self) {
        let all: Vec<usize> = self.groups.iter().map(|(at, _)| at).collect();
        for at in all {
            let (name, group) = &mut self.groups[at];
            let durable = std::mem::take(&mut group.durable);
            if durable == Durable::default() {
                self.remove(at);
                continue;
            }
            *group = Group::new(durable, self.extent, self.found_end);
            if let Some(rewind) = group.rewind(self.found_end, self.extent) {
                self.notices.entry(name.clone()).or_default().rewind = Some(rewind);
            }
            group.note_use(self.clock.now);
            let lost = group.shard_starts(self.extent.start, self.extent, &self.holes);
            let (now, found_end) = (self.clock.now, self.found_end);
            self.with(at, now, &mut Vec::new(), |group, extent, settings, _| {
                group.await_holders(now, found_end);
                group.adopt_claims(now, extent, settings);
            });
            self.note_lost(at, lost);
        }
    }

    /// Ends the replay with the groups that `other` replayed from the same log.
    pub fn adopt(&mut self, other: GroupsCore) {
        let (holes, lineage) = (std::mem::take(&mut self.holes), self.lineage.take());
        let GroupsCore { extent, found_end, clock, .. } = *self;
        *self = GroupsCore { extent, holes, found_end, clock, lineage, ..other };
        self.replayed();
    }

    /// Takes the offsets of the shard that have no record. They count neither as lag nor as lost.
    pub fn set_holes(&mut self, holes: &Holes) {
        if self.holes != *holes {
            self.holes = holes.clone();
        }
    }

    /// Retention moved the shard's start during replay; [`Self::replayed`] applies it to the groups.
    pub fn starts_during_replay(&mut self, start: Offset) {
        self.extent.raise_start(start.0);
    }

    /// Retention moved the shard's start: earlier records can be neither delivered nor listed.
    pub fn shard_starts(&mut self, start: Offset, now: Tick, out: &mut Vec<GroupOutput>) {
        let before = self.extent.start;
        if start.0 <= before {
            return;
        }
        self.extent.raise_start(start.0);
        let all: Vec<usize> = self.groups.iter().map(|(at, _)| at).collect();
        let holes = self.holes.clone();
        for at in all {
            let lost =
                self.with(at, now, out, |group, extent, _, _| group.shard_starts(before, extent, &holes));
            self.note_lost(at, lost);
        }
    }

    /// Moves a group that has reached `hole` past it. A power loss or a repair can leave millions of offsets without records.
    pub fn pass_hole(&mut self, group: &str, hole: &Range<u64>, now: Tick, out: &mut Vec<GroupOutput>) {
        if let Some(at) = self.names.get(group).copied() {
            self.with(at, now, out, |group, extent, _, _| group.pass_hole(hole, extent));
        }
    }

    fn note_lost(&mut self, at: usize, lost: Lost) {
        if !lost.is_empty() {
            self.notices.entry(self.groups[at].0.clone()).or_default().lost += lost;
        }
    }

    /// Losses and rewinds since the last call, by group.
    pub fn take_notices(&mut self) -> BTreeMap<Box<str>, Notice> {
        std::mem::take(&mut self.notices)
    }

    /// The response to `group_status`, also for a group that does not exist.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn status(&self, group: &str) -> Result<ShardStatus, GroupRefused> {
        let lag = Some(self.describe(group)?.lag);
        let counts = Some(self.counts(group));
        let group = self.names.get(group).map(|at| &self.groups[*at].1);
        let lost = group.map(|group| group.durable.lost()).unwrap_or_default();
        let settings = self.settings.with(group.map(|group| group.durable.options()).unwrap_or_default());
        Ok(ShardStatus {
            start: Offset(self.extent.start),
            visibility_ms: u64::try_from(settings.visibility.as_millis()).unwrap_or(u64::MAX),
            attempts_max: settings.attempts_max,
            lag,
            lost_records: lost.records,
            lost_dead_letters: lost.dead_letters,
            rewound_to: group.and_then(|group| group.rewound_to).map(Offset),
            counts,
        })
    }
}
