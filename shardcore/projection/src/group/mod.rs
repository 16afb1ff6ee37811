//! The queue projection: the consumer groups of one shard. Sans-io.
//! Scope: one [`GroupsCore`] per shard of a durable stream, on the core that owns it; it has its own log, separate from
//! the shard's.
//! Owns: the groups; which of them wait for a deadline or for records; the progress of their log's compaction.
//! Invariants: replaying the log rebuilds a group's durable state (`tests.rs`); a change is logged before any response
//! that reveals it; claims are logged only at a handover, and workers reassert theirs to a new leader.
//! Not here: reading the records to deliver (`shard`), members' names (`session`).

mod bounds;
pub mod claims;
mod compact;
mod durable;
mod failures;
mod growth;
mod idle;
mod jobs;
mod keys;
mod progress;
mod queues;
mod ranges;
pub mod record;
mod refusal;
mod scout;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use felix_logstore::holes::Holes;
use felix_logstore::record::{Batch, BatchKind};
use felix_runtime::clock::{Tick, Timeline};
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{ClaimToken, HolderId, LeaseId, Offset};
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use slab::Slab;

use crate::dedup::SavedIds;
use crate::lineage::{Inquiry, Lineage};
use crate::producer::SavedProducers;
use crate::record::BadRecord;
pub use bounds::Notice;
use bounds::Rewind;
pub use claims::{ConnectionId, PollId};
use compact::Compacting;
pub use compact::GroupStep;
use durable::Durable;
use record::Change;
pub use refusal::{GroupRefused, check_group_name, check_member_name};
pub use scout::SCOUT;
use scout::Scout;
pub use state::{Clock, Fence, Nack, Report, STALLED_AFTER, Seen, Stall};
use state::{Extent, Group, Outcome};

/// The most groups that one shard may have.
const GROUPS_MAX: usize = felix_wire::limits::SHARD_GROUPS_MAX;
/// The most polls per group that may be waiting or reading.
const POLLS_MAX: usize = 4_096;
/// The most dead-letter ranges per group. Records that would need more stay unfinished.
const DEAD_RANGES_MAX: usize = 65_536;
/// The most (connection, member) pairs that a group remembers as having reclaimed.
const RECLAIMS_MAX: usize = 16_384;
/// The records per group in flight while its tenant has no memory left. It keeps working, and that frees memory.
const IN_FLIGHT_WHEN_FULL: usize = 64;
/// The most delayed and blocked records per group, and the most that await another attempt. At either limit the group reads
/// no further. A packed snapshot of both fits one batch.
const BACKLOG_MAX: usize = 1 << 20;
const RETRIES_MAX: usize = 1 << 18;
/// A new leader waits for a worker for its visibility timeout, within these bounds. The shorter is four heartbeats. The
/// longer is what a client needs to notice a dead connection and reconnect.
pub const GRACE_MIN: Duration = Duration::from_secs(2);
pub const GRACE_MAX: Duration = Duration::from_secs(8);
/// No consumer could settle shorter claims, so every record would be dead-lettered.
const VISIBILITY_MIN: Duration = Duration::from_millis(100);
/// Drafts with more changes than this are packed.
const UNPACKED_MAX: usize = 4_096;
/// The most claims that expire in one step.
const LAPSES_MAX: usize = 2_048;
/// The most entries of each kind that a check of invariants visits.
const CHECKED_MAX: usize = 32;

/// How the groups of a shard behave.
#[derive(Debug, Clone, Copy)]
pub struct GroupSettings {
    /// How long a claim lasts if the poll does not specify it.
    pub visibility: Duration,
    /// The longest claim, extension or delay.
    pub visibility_max: Duration,
    /// How many times a record is delivered before it is dead-lettered; at least 1.
    pub attempts_max: u32,
    /// The most records per group in flight. No new records are delivered while this many are unfinished.
    pub in_flight_max: usize,
    /// A group without its own settings is deleted once it has been unused this long.
    pub expiry: Option<Duration>,
}

impl Default for GroupSettings {
    fn default() -> GroupSettings {
        GroupSettings {
            visibility: Duration::from_secs(30),
            visibility_max: Duration::from_secs(12 * 3_600),
            attempts_max: 5,
            in_flight_max: 10_000,
            expiry: None,
        }
    }
}

/// A request for records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Poll {
    pub id: PollId,
    pub connection: ConnectionId,
    /// At least 1; capped at [`GROUP_POLL_RECORDS_MAX`].
    pub max_records: u32,
    /// Zero selects the group's default.
    pub visibility: Duration,
    /// How long to wait for the first record; `None` answers at once.
    pub wait_until: Option<Tick>,
    /// The polling member: its principal and name, as one byte string.
    pub member: Option<Box<[u8]>>,
    /// Whether to release the records that this member holds through other connections.
    pub reclaim: bool,
    /// The shard lease under which the client polls.
    pub lease: Option<LeaseId>,
    /// The worker that will report on the claims.
    pub holder: Option<HolderId>,
    /// The number that settlements must name, if they name any.
    pub token: Option<ClaimToken>,
}

/// Records to read for a poll, in response order. Read as many as fit the response, but at least one, then call
/// [`GroupsCore::screen`] and [`GroupsCore::fetched`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    pub poll: PollId,
    pub offsets: Vec<Offset>,
}

/// A record that is being delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handed {
    pub offset: Offset,
    /// The delivery count, starting at 1.
    pub attempts: u32,
    /// How many offsets directly before it have no record.
    pub skipped_before: u64,
}

/// Work that the groups need the shard to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupOutput {
    Fetch(Fetch),
    /// Answer the poll without records.
    Empty(PollId),
}

/// A summary of a group's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupInfo {
    /// Every record below this offset is finished; `None` for a group without a position.
    pub committed: Option<Offset>,
    pub tail: Offset,
    /// Records from the position, or from the start, up to the tail.
    pub lag: u64,
    pub in_flight: u64,
    pub owed: u64,
    pub dead_letters: u64,
}

/// One page of a group listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupPage {
    /// Sorted by name.
    pub groups: Vec<(Box<str>, GroupInfo)>,
    /// The shard's first retained offset.
    pub start: Offset,
    /// One past the last record.
    pub tail: Offset,
    /// More groups follow the last one.
    pub more: bool,
}

/// The target of a seek.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seek {
    Earliest,
    Latest,
    Offset(Offset),
}

/// One group's changes, to be appended to the group log. A response that reveals them or their effects waits until they
/// are settled.
#[must_use = "changes that are not claimed are forgotten by the next start"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft {
    group: Box<str>,
    changes: Vec<Change>,
}

impl Draft {
    fn new(group: &str, changes: Vec<Change>) -> Draft {
        Draft { group: group.into(), changes }
    }

    /// A record that changes nothing.
    pub fn empty(group: &str) -> Draft {
        Draft::new(group, Vec::new())
    }

    /// Appends the payload of its record to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let encode = if self.changes.len() > UNPACKED_MAX { record::encode_packed } else { record::encode };
        encode(&self.group, &self.changes, out);
    }
}

/// All consumer groups of one shard.
///
/// Memory: a group has at most twice `in_flight_max` unfinished records of about 200 bytes, `DEAD_RANGES_MAX`
/// dead-letter ranges, `POLLS_MAX` polls and `RECLAIMS_MAX` names. Records finished out of order take one range
/// between each two unfinished records. Up to `BACKLOG_MAX` delayed records take 16 bytes each.
#[derive(Debug)]
pub struct GroupsCore {
    settings: GroupSettings,
    names: BTreeMap<Box<str>, usize>,
    groups: Slab<(Box<str>, Group)>,
    /// The next deadline of each group that has one.
    deadlines: BTreeSet<(Tick, usize)>,
    deadline_of: BTreeMap<usize, Tick>,
    /// Groups with waiting polls.
    waiting: BTreeSet<usize>,
    /// Groups with changes that are not yet in a draft.
    changed: BTreeSet<usize>,
    polls: BTreeMap<PollId, usize>,
    extent: Extent,
    holes: Holes,
    found_end: u64,
    claimed_end: Offset,
    compacting: Compacting,
    idle_next: usize,
    /// When groups were last checked for expiry.
    expired_at: Tick,
    spare_last_attempts: bool,
    full: bool,
    notices: BTreeMap<Box<str>, Notice>,
    clock: Clock,
    timeline: Timeline,
    /// Present if the shard was added to its stream.
    lineage: Option<Arc<Lineage>>,
    inquiries: Vec<Inquiry>,
    scout: Scout,
    /// The deduplication ids that the replay has found, until a leader takes them.
    pub saved_ids: SavedIds,
    pub saved_producers: SavedProducers,
}

impl GroupsCore {
    /// An empty set of groups for a shard with records in `start..end`. Records below `end` predate this process.
    pub fn new(settings: GroupSettings, start: Offset, end: Offset) -> GroupsCore {
        GroupsCore {
            settings,
            names: BTreeMap::new(),
            groups: Slab::new(),
            deadlines: BTreeSet::new(),
            deadline_of: BTreeMap::new(),
            waiting: BTreeSet::new(),
            changed: BTreeSet::new(),
            polls: BTreeMap::new(),
            extent: Extent { start: start.0, end: end.max(start).0 },
            holes: Holes::default(),
            found_end: end.max(start).0,
            claimed_end: Offset(0),
            compacting: Compacting::default(),
            idle_next: 0,
            expired_at: Tick::ZERO,
            spare_last_attempts: false,
            full: false,
            notices: BTreeMap::new(),
            clock: Clock::default(),
            timeline: Timeline::default(),
            lineage: None,
            inquiries: Vec::new(),
            scout: Scout::default(),
            saved_ids: SavedIds::default(),
            saved_producers: SavedProducers::default(),
        }
    }

    /// How many groups there are.
    pub fn len(&self) -> usize {
        self.groups.len()
    }

    /// Whether there are no groups.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Roughly the memory of all groups. It visits each of them.
    pub fn memory_bytes(&self) -> usize {
        self.groups.iter().map(|(_, (name, group))| 2 * name.len() + group.memory_bytes()).sum()
    }

    /// Sets whether new groups are refused, and the others limited to `IN_FLIGHT_WHEN_FULL` records.
    pub fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// One past the last record that can be read.
    pub fn records_end(&self) -> Offset {
        Offset(self.extent.end)
    }

    /// A group's durable state.
    pub fn durable(&self, group: &str) -> Option<&Durable> {
        self.names.get(group).and_then(|at| self.groups.get(*at)).map(|(_, group)| &group.durable)
    }

    /// Applies a batch from the group log. Replay all batches in offset order before any other call, then call
    /// [`Self::replayed`].
    ///
    /// # Errors
    /// The first record that cannot be decoded. The records before it were applied.
    pub fn replay(&mut self, batch: &Batch) -> Result<(), BadRecord> {
        if batch.head().kind == BatchKind::Data {
            for record in batch.records() {
                let bad = |fault| BadRecord { offset: record.offset, fault };
                if !self.saved_ids.replay(&record.payload).map_err(bad)?
                    && !self.saved_producers.replay(record.offset, &record.payload).map_err(bad)?
                {
                    let (name, changes) = record::decode(&record.payload).map_err(bad)?;
                    self.replay_changes(name, &changes);
                }
            }
        }
        self.claimed_end = self.claimed_end.max(batch.head().end());
        Ok(())
    }

    fn replay_changes(&mut self, name: &str, changes: &[Change]) {
        let at = match self.names.get(name) {
            Some(at) => *at,
            None => self.add(name, Durable::default()),
        };
        let Some((_, group)) = self.groups.get_mut(at) else { return };
        let forgotten = |change: &&Change| match change {
            Change::Done { .. } => planted::is(Defect::AckForgotten),
            Change::Position { .. } => planted::is(Defect::SeekForgotten),
            Change::Due { .. } => planted::is(Defect::DelayForgotten),
            _ => false,
        };
        changes
            .iter()
            .filter(|change| !forgotten(change))
            .for_each(|change| group.durable.apply(change.clone()));
        // A follower's replay never ends, so deleted groups cannot wait for that.
        if group.durable == Durable::default() {
            self.remove(at);
        }
    }

    fn add(&mut self, name: &str, durable: Durable) -> usize {
        let mut group = Group::new(durable, self.extent, self.found_end);
        group.note_use(self.clock.now);
        let at = self.groups.insert((name.into(), group));
        self.names.insert(name.into(), at);
        at
    }

    fn remove(&mut self, at: usize) {
        if let Some((name, group)) = self.groups.try_remove(at) {
            debug_assert!(
                group.waiting() == 0 && !group.has_changes(),
                "no poll or change is dropped with its group"
            );
            self.names.remove(&name);
        }
        if let Some(deadline) = self.deadline_of.remove(&at) {
            self.deadlines.remove(&(deadline, at));
        }
        self.waiting.remove(&at);
        self.changed.remove(&at);
    }

    /// The index of the named group, which is created if missing.
    fn at(&mut self, name: &str) -> Result<usize, GroupRefused> {
        check_group_name(name)?;
        if let Some(at) = self.names.get(name) {
            self.groups[*at].1.note_use(self.clock.now);
            return Ok(*at);
        }
        if self.groups.len() >= GROUPS_MAX {
            return Err(GroupRefused::TooManyGroups);
        }
        if self.full {
            return Err(GroupRefused::NoRoomForGroups);
        }
        Ok(self.add(name, Durable::default()))
    }

    /// Runs `work` on a group, then serves its polls and records its next deadline and pending changes.
    fn with<T>(
        &mut self,
        at: usize,
        now: Tick,
        out: &mut Vec<GroupOutput>,
        work: impl FnOnce(&mut Group, Extent, &GroupSettings, &mut Vec<Outcome>) -> T,
    ) -> T {
        let (name, group) = &mut self.groups[at];
        let (extent, settings) = (self.extent, self.settings.with(group.durable.options()));
        group.set_conditions(self.clock, self.full);
        let wall_ms = self.clock.steady_ms.saturating_sub_signed(self.timeline.skew_ms());
        group.failure_time_ms = (!self.full).then_some(wall_ms);
        let mut outcomes = Vec::new();
        let done = work(group, extent, &settings, &mut outcomes);
        let in_flight_max =
            settings.in_flight_max.min(if self.full { IN_FLIGHT_WHEN_FULL } else { usize::MAX });
        let settings = GroupSettings { in_flight_max, ..settings };
        group.follow_keys(name, self.lineage.as_ref(), self.full, now, &mut self.inquiries);
        group.pump(now, extent, &settings, &mut outcomes);
        let (deadline, waits, changed) =
            (group.next_deadline(&settings), group.waiting() > 0, group.has_changes());
        for outcome in outcomes {
            out.push(match outcome {
                Outcome::Fetch(fetch) => GroupOutput::Fetch(fetch),
                Outcome::Empty(poll) => {
                    self.polls.remove(&poll);
                    GroupOutput::Empty(poll)
                }
            });
        }
        if self.deadline_of.get(&at).copied() != deadline {
            if let Some(before) = self.deadline_of.remove(&at) {
                self.deadlines.remove(&(before, at));
            }
            if let Some(deadline) = deadline {
                self.deadline_of.insert(at, deadline);
                self.deadlines.insert((deadline, at));
            }
        }
        note(&mut self.waiting, at, waits);
        note(&mut self.changed, at, changed);
        done
    }

    /// Accepts a poll. It is answered through [`Self::fetched`] or [`GroupOutput::Empty`].
    ///
    /// # Errors
    /// An invalid poll, `TooManyGroups`, `TooManyPolls` or `StaleLease`.
    pub fn poll(
        &mut self,
        group: &str,
        mut poll: Poll,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(), GroupRefused> {
        if poll.max_records == 0 {
            return Err(GroupRefused::NoRecords);
        }
        poll.max_records = poll.max_records.min(GROUP_POLL_RECORDS_MAX);
        let (at, id) = (self.at(group)?, poll.id);
        let earlier = self.polls.insert(id, at);
        debug_assert_eq!(earlier, None, "an id is not reused before its poll has ended");
        let taken =
            self.with(at, now, out, |group, extent, settings, _| group.poll(poll, (now, extent), settings));
        if taken.is_err() {
            self.polls.remove(&id);
        }
        taken
    }

    /// Checks that no newer lease has polled the group. A request without a lease always passes.
    ///
    /// # Errors
    /// `StaleLease` if a higher lease has polled the group.
    pub fn check_lease(&self, group: &str, lease: Option<LeaseId>) -> Result<(), GroupRefused> {
        let known = self.names.get(group).and_then(|at| self.groups.get(*at));
        known.map_or(Ok(()), |(_, group)| group.check_lease(lease))
    }

    /// Completes a poll's read: `taken` are delivered in order, `gone` (in offset order) will never have a record, and
    /// the rest await redelivery. Returns the records for the response, or `None` if the poll waits again or was
    /// cancelled.
    pub fn fetched(
        &mut self,
        poll: PollId,
        (taken, gone): (&[Offset], &[Offset]),
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Option<Vec<Handed>> {
        let at = *self.polls.get(&poll)?;
        let handed =
            self.with(at, now, out, |group, extent, _, _| group.fetched(poll, (taken, gone), now, extent));
        if handed.is_some() {
            self.polls.remove(&poll);
        }
        handed
    }

    /// Cancels a poll.
    pub fn cancel(&mut self, poll: PollId, now: Tick, out: &mut Vec<GroupOutput>) {
        if poll == SCOUT {
            self.scouted(&[], now, out);
        } else if let Some(at) = self.polls.remove(&poll) {
            self.with(at, now, out, |group, _, _, _| group.cancel(poll));
        }
    }

    /// Looks up the group named by a request about `offset`.
    fn known(&self, group: &str, offset: Offset) -> Result<usize, GroupRefused> {
        check_group_name(group)?;
        self.names.get(group).copied().ok_or(if offset.0 >= self.extent.end || offset.0 >= self.found_end {
            GroupRefused::NeverHandedOut
        } else {
            GroupRefused::StaleClaim
        })
    }

    /// Finishes `count` records from `offset`, 1 to [`GROUP_POLL_RECORDS_MAX`], all or none. Reply only once this and
    /// all earlier changes are settled.
    ///
    /// # Errors
    /// `AckCount`, or `NeverHandedOut` or `StaleClaim` for the first record that cannot be finished.
    pub fn ack(
        &mut self,
        group: &str,
        (offset, count): (Offset, u32),
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(), GroupRefused> {
        if !(1..=GROUP_POLL_RECORDS_MAX).contains(&count) {
            return Err(GroupRefused::AckCount);
        }
        let at = self.known(group, offset)?;
        self.with(at, now, out, |group, extent, _, _| group.ack(offset.0, count, now, extent))
    }

    /// Returns a claimed record for redelivery.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim`.
    pub fn nack(
        &mut self,
        group: &str,
        nack: &Nack,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(), GroupRefused> {
        let at = self.known(group, nack.offset)?;
        self.with(at, now, out, |group, extent, settings, _| group.nack(nack, now, extent, settings))
    }

    /// Extends a claim to `by` from now, capped at the longest claim. Returns the duration granted.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim`.
    pub fn extend(
        &mut self,
        group: &str,
        (offset, attempts): (Offset, u32),
        by: Duration,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<Duration, GroupRefused> {
        let at = self.known(group, offset)?;
        self.with(at, now, out, |group, extent, settings, _| {
            group.extend((offset.0, attempts), by, (now, extent), settings)
        })
    }

    /// Dead-letters a record on request. Like an ack, the reply waits for changes to settle.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim` when it is finished, `TooManyDeadLetters`.
    pub fn dead_letter(
        &mut self,
        group: &str,
        offset: Offset,
        reason: &str,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(), GroupRefused> {
        let at = self.known(group, offset)?;
        self.with(at, now, out, |group, extent, _, _| group.dead_letter(offset.0, reason, now, extent))
    }

    /// Up to `most` dead letters, lowest first. Like an ack, the reply waits for changes to settle.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn dead_letters(&self, group: &str, most: usize) -> Result<Vec<Offset>, GroupRefused> {
        check_group_name(group)?;
        let listed = self.durable(group).into_iter().flat_map(|durable| durable.dead().offsets());
        Ok(listed.take(most).map(Offset).collect())
    }

    /// Removes a dead letter from the list. Like an ack, the reply waits for changes to settle.
    ///
    /// # Errors
    /// `NotListed`.
    pub fn discard(
        &mut self,
        group: &str,
        offset: Offset,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(), GroupRefused> {
        check_group_name(group)?;
        let at = *self.names.get(group).ok_or(GroupRefused::NotListed)?;
        self.with(at, now, out, |group, extent, _, _| group.discard(offset.0, now, extent))
    }

    /// Removes a dead letter from the list and redelivers it with its attempts reset. Like an ack, the reply waits for
    /// changes to settle.
    ///
    /// # Errors
    /// `NotListed`, `TooManyUnfinished`.
    pub fn redrive(
        &mut self,
        group: &str,
        offset: Offset,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(), GroupRefused> {
        check_group_name(group)?;
        let at = *self.names.get(group).ok_or(GroupRefused::NotListed)?;
        self.with(at, now, out, |group, extent, settings, _| group.redrive(offset.0, (now, extent), settings))
    }

    /// Moves a group, or creates it at that position, and voids its claims. With `if_new`, only a group without a
    /// position or claims is moved. Returns the position and whether it moved. Like an ack, the reply waits for changes to
    /// settle.
    ///
    /// # Errors
    /// `InFuture`, `TooOld`, `GroupName`, `TooManyGroups`.
    pub fn seek(
        &mut self,
        group: &str,
        (to, if_new): (Seek, bool),
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<(Offset, bool), GroupRefused> {
        let Extent { start, end } = self.extent;
        let to = match to {
            Seek::Earliest => start,
            Seek::Latest => end,
            Seek::Offset(at) if at.0 > end => return Err(GroupRefused::InFuture { tail: Offset(end) }),
            Seek::Offset(at) if at.0 < start => return Err(GroupRefused::TooOld { start: Offset(start) }),
            Seek::Offset(at) => at.0,
        };
        let at = self.at(group)?;
        let (position, moved) =
            self.with(at, now, out, |group, extent, _, _| group.seek(to, if_new, (now, extent)));
        Ok((Offset(position), moved))
    }

    /// Describes a group, even one that does not exist. Like an ack, the reply waits for changes to settle.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn describe(&self, group: &str) -> Result<GroupInfo, GroupRefused> {
        check_group_name(group)?;
        let known = self.names.get(group).and_then(|at| self.groups.get(*at));
        let info = |group: &Group| group.info(self.extent, &self.holes);
        Ok(known.map_or_else(|| info(&Group::default()), |(_, group)| info(group)))
    }

    /// Up to `most` groups whose names sort after `after` and pass `shown`. Like an ack, the reply waits for changes to
    /// settle.
    pub fn list(&self, after: &str, most: usize, shown: impl Fn(&str) -> bool) -> GroupPage {
        let behind = self.names.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let mut wanted = behind.filter(|(name, _)| shown(name));
        let page = wanted.by_ref().take(most).filter_map(|(_, at)| self.groups.get(*at));
        let groups = page.map(|(name, group)| (name.clone(), group.info(self.extent, &self.holes))).collect();
        let (start, tail) = (Offset(self.extent.start), Offset(self.extent.end));
        GroupPage { groups, start, tail, more: wanted.next().is_some() }
    }

    /// Deletes a group and answers its polls with no records. Returns whether it existed. Like an ack, the reply waits
    /// for changes to settle.
    ///
    /// # Errors
    /// `GroupName`.
    pub fn delete(
        &mut self,
        group: &str,
        now: Tick,
        out: &mut Vec<GroupOutput>,
    ) -> Result<bool, GroupRefused> {
        check_group_name(group)?;
        let Some(at) = self.names.get(group).copied() else { return Ok(false) };
        Ok(self.with(at, now, out, |group, extent, _, outcomes| group.delete(extent, outcomes)))
    }

    /// Records up to `end` can be read.
    pub fn shard_ends(&mut self, end: Offset, now: Tick, out: &mut Vec<GroupOutput>) {
        self.extent.end = self.extent.end.max(end.0);
        if !self.waiting.is_empty() {
            let waiting: Vec<usize> = self.waiting.iter().copied().collect();
            waiting.into_iter().for_each(|at| self.with(at, now, out, |_, _, _, _| ()));
        }
    }

    /// While set, a last attempt whose claim expires is repeated instead of dead-lettered.
    pub fn spare_last_attempts(&mut self, spare: bool) {
        self.spare_last_attempts = spare;
    }

    /// When [`Self::tick`] is next due.
    pub fn next_deadline(&self) -> Option<Tick> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Expires a bounded number of due claims, delays and waits. If more remain, the next deadline is still in the
    /// past.
    pub fn tick(&mut self, now: Tick, out: &mut Vec<GroupOutput>) {
        let (mut budget, spare) = (LAPSES_MAX, self.spare_last_attempts);
        while let Some((_, at)) = self.deadlines.first().copied().filter(|(due, _)| *due <= now) {
            let spent = self.with(at, now, out, |group, extent, settings, _| {
                group.lapse(now, settings, extent, budget, spare)
            });
            budget = budget.saturating_sub(spent.max(1));
            if budget == 0 {
                return;
            }
        }
    }

    /// Takes the unlogged changes, one draft per group. Append them all in one batch, then call [`Self::claimed`].
    pub fn take_drafts(&mut self) -> Vec<Draft> {
        let mut drafts = Vec::new();
        for at in std::mem::take(&mut self.changed) {
            let Some((name, group)) = self.groups.get_mut(at) else { continue };
            drafts.push(Draft::new(name, group.take_changes()));
            // The group was deleted and has no polls.
            if group.durable == Durable::default() && group.idle_since().is_some() {
                self.remove(at);
            }
        }
        drafts
    }

    /// Records that drafts were appended and the group log now ends at `end`.
    pub fn claimed(&mut self, end: Offset) {
        debug_assert!(end >= self.claimed_end, "the group log only grows");
        self.claimed_end = self.claimed_end.max(end);
    }

    /// The claimed end of the group log. A response with no draft of its own waits until this offset is settled.
    pub fn claimed_end(&self) -> Offset {
        self.claimed_end
    }
}

fn note(set: &mut BTreeSet<usize>, at: usize, there: bool) {
    if there {
        set.insert(at);
    } else {
        set.remove(&at);
    }
}
