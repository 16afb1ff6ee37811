//! One consumer group on one shard. Sans-io.
//! Scope: one per group. Owns: its durable state, its claims, its waiting and reading polls, and its unlogged changes.
//! Invariants: at most one consumer holds an unfinished record; no claim outlasts its deadline; redeliveries go before
//! new records; the position passes a record only when it is finished.
//! Not here: the records' bytes, the group log (`super`).
//!
//! A poll whose client has gone claims nothing. An attempt is recorded when a claim expires or is nacked, but not when a
//! client returns a prefetched record unread. While the dead-letter list is full, exhausted records stay unsettled. Expired
//! claims are not dead-lettered while the volume is full.

mod backlog;
mod counts;
mod handover;
mod holders;
mod invariants;
mod isolation;
mod older;
mod polls;
mod reclaims;
mod stall;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use felix_logstore::holes::Holes;
use felix_runtime::clock::Tick;
use felix_wire::client::group::details::Backoff;
use felix_wire::client::group::jobs::{CancelOutcome, Failure, cut_reason};
use felix_wire::id::{ClaimToken, LeaseId, Offset};

use super::claims::{Claims, ConnectionId, PollId, Run, Slot, State};
use super::durable::{Durable, Lost};
use super::record::Change;
use super::{
    BACKLOG_MAX, DEAD_RANGES_MAX, Fetch, GroupInfo, GroupRefused, GroupSettings, IN_FLIGHT_WHEN_FULL, Rewind,
};
use backlog::Backlog;
pub use backlog::{Clock, Seen};
use counts::Sighting;
use holders::Holders;
pub use holders::Report;
use polls::PollRequest;
pub use stall::{STALLED_AFTER, Stall};

/// The memory of an attempt count or a range, and of a run of claims or a poll.
const ENTRY_BYTES: usize = 40;
const RUN_BYTES: usize = 200;

/// The shard's records that can be read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Extent {
    pub start: u64,
    pub end: u64,
}

impl Extent {
    /// Records below `start` were removed.
    pub(crate) fn raise_start(&mut self, start: u64) {
        self.start = self.start.max(start);
        self.end = self.end.max(start);
    }
}

/// The claim that a request is about. The default matches any claim.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Fence {
    /// Zero matches any delivery.
    pub attempts: u32,
    pub token: Option<ClaimToken>,
    pub tokenless: Option<Tokenless>,
}

impl Fence {
    /// The same fence from a client without claim tokens. `principal` is the token of its principal's polls, and `poller`
    /// its connection if that has polled.
    #[must_use]
    pub fn sent_by(self, principal: ClaimToken, poller: Option<ConnectionId>) -> Fence {
        Fence { tokenless: Some(Tokenless { principal, poller }), ..self }
    }
}

/// A client whose protocol has no claim tokens, so that only the client itself identifies its claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tokenless {
    principal: ClaimToken,
    /// Without it, the client settles on behalf of a consumer, as a command-line tool does.
    poller: Option<ConnectionId>,
}

/// A request to redeliver a claimed record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nack {
    pub offset: Offset,
    /// Zero matches any delivery.
    pub attempts: u32,
    pub delay: Duration,
    /// Replaces `delay` by the group's backoff, with this as its default.
    pub backoff: Option<Backoff>,
    /// The consumer never looked at the record, so the attempt is not counted.
    pub unread: bool,
    /// Only a claim of this connection matches. An attempt that is not counted gives the next claim the same number.
    pub claimed_by: Option<ConnectionId>,
    /// It is stored if the record becomes a dead letter.
    pub reason: Box<str>,
}

impl Nack {
    /// Returns a record at once, without counting the attempt.
    pub fn release(offset: Offset, attempts: u32) -> Nack {
        Nack { offset, attempts, unread: true, ..Nack::default() }
    }
}

/// The next action for a poll.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Fetch(Fetch),
    Empty(PollId),
}

/// One consumer group's durable state, claims and polls.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub durable: Durable,
    /// Set when this process found the group past the end of the log.
    pub rewound_to: Option<u64>,
    /// The time to store with a failure, in milliseconds since 1970. `None` while failures are not stored.
    pub failure_time_ms: Option<u64>,
    /// The latest run of offsets without records. The record after it may go to a later poll.
    gap: Range<u64>,
    claims: Claims,
    backlog: Backlog,
    holders: Holders,
    clock: Clock,
    /// The first record not reached since the group was loaded from the log.
    next: u64,
    /// Records at or above this offset were never delivered, by this process or an earlier one.
    handed_end: u64,
    /// Waiting polls, in the order in which they are served.
    waiting: BTreeMap<i64, PollRequest>,
    /// The deadlines of the waiting polls.
    waits: BTreeSet<(Tick, i64)>,
    places: BTreeMap<PollId, i64>,
    reading: BTreeMap<PollId, PollRequest>,
    /// The members that have reclaimed their predecessors' records, by connection.
    reclaims: reclaims::Reclaims,
    changes: Vec<Change>,
    used: Tick,
    /// The highest lease that has polled; `fenced` holds polls under lower leases that still need a reply.
    lease: Option<LeaseId>,
    fenced: Vec<PollId>,
    /// The suspect that was delivered last.
    trial: Option<u64>,
    sighting: Option<Sighting>,
}

impl Group {
    /// A group loaded from its log, or a new one. Records below `found_end` predate this process.
    pub(crate) fn new(durable: Durable, extent: Extent, found_end: u64) -> Group {
        let mut group = Group { durable, handed_end: found_end, ..Group::default() };
        group.rescan(extent);
        group
    }

    /// When the group was last used, or `None` if it holds state that the log lacks.
    pub(crate) fn idle_since(&self) -> Option<Tick> {
        self.unused_since().filter(|_| self.backlog.len() == 0 && self.changes.is_empty())
    }

    /// When the group was last used, or `None` while a consumer polls it or may hold a record.
    pub(crate) fn unused_since(&self) -> Option<Tick> {
        let is_used = self.claims.counts().in_flight > 0
            || self.holders.next_deadline().is_some()
            || !self.waiting.is_empty()
            || !self.reading.is_empty();
        (!is_used).then_some(self.used)
    }

    /// Counts `now` as a use.
    pub(crate) fn note_use(&mut self, now: Tick) {
        self.used = self.used.max(now);
    }

    /// Roughly its memory. A delivered record counts with the attempt that is stored if its claim expires.
    pub(crate) fn memory_bytes(&self) -> usize {
        let entries = self.durable.entries().max(self.claims.len()).max(IN_FLIGHT_WHEN_FULL);
        let polls = self.waiting.len() + self.reading.len() + self.reclaims.len();
        size_of::<Group>()
            + ENTRY_BYTES * entries
            + RUN_BYTES * (self.claims.runs() + polls)
            + self.backlog.memory_bytes()
            + self.durable.extra_bytes()
    }

    /// Drops the non-durable state.
    pub(crate) fn rest(&mut self, extent: Extent) {
        let durable = std::mem::take(&mut self.durable);
        *self = Group {
            used: self.used,
            lease: self.lease,
            rewound_to: self.rewound_to,
            sighting: self.sighting,
            ..Group::new(durable, extent, self.handed_end.max(self.next))
        };
    }

    /// When the next claim, delay or wait ends.
    pub(crate) fn next_deadline(&self, settings: &GroupSettings) -> Option<Tick> {
        let earlier = |a: Option<Tick>, b: Option<Tick>| a.or(b).min(b.or(a));
        let claims = earlier(self.claims.next_timer(), self.holders.next_deadline());
        let claims = earlier(claims, self.next_question_at());
        earlier(claims, earlier(self.next_wait_end(), self.next_due(settings)))
    }

    /// The number of waiting polls.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Takes the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Whether there are unlogged changes.
    pub(crate) fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    fn owe(&mut self, run: Run, reclaimed: bool) {
        let slot = Slot { attempts: run.slot.attempts, state: State::Ready { reclaimed } };
        self.claims.set_run(Run { slot, ..run });
    }

    /// Ends claims whose time has come, `budget` records at most, and returns how many. With `spare`, none is
    /// dead-lettered.
    pub(crate) fn lapse(
        &mut self,
        now: Tick,
        settings: &GroupSettings,
        extent: Extent,
        budget: usize,
        spare: bool,
    ) -> usize {
        let mut spent = 0;
        while spent < budget {
            let due = self.claims.due(now);
            let Some(run) = due.and_then(|run| run.within(0, run.start + (budget - spent) as u64)) else {
                return spent;
            };
            if spare && run.slot.attempts >= settings.attempts_max {
                self.release(run, State::Ready { reclaimed: false });
            } else {
                self.expire(run, State::Ready { reclaimed: false }, settings, extent);
            }
            spent += run.records() as usize;
        }
        spent
    }

    /// Ends claims without counting the attempt. The log already has the earlier attempts.
    fn release(&mut self, run: Run, then: State) {
        debug_assert!(
            matches!(run.slot, Slot { attempts: 1.., state: State::Claimed { .. } }),
            "only a delivery is taken back"
        );
        let slot = Slot { attempts: run.slot.attempts.saturating_sub(1), state: then };
        self.claims.set_run(Run { slot, ..run });
    }

    /// Counts a failed delivery, and dead-letters the records if they are out of attempts.
    fn fail(&mut self, run: Run, then: State, reason: &str, settings: &GroupSettings, extent: Extent) {
        debug_assert!(matches!(run.slot.state, State::Claimed { .. }), "only a delivery uses up an attempt");
        let attempts = run.slot.attempts;
        if attempts >= settings.attempts_max {
            return (run.start..run.end).for_each(|at| self.bury(at, attempts, reason, extent));
        }
        self.claims.set_run(Run { slot: Slot { attempts, state: then }, ..run });
        (run.start..run.end).for_each(|at| self.change(Change::Attempts { at, attempts }, extent));
    }

    /// Dead-letters a record, or marks it exhausted until the list has room.
    fn bury(&mut self, at: u64, attempts: u32, reason: &str, extent: Extent) {
        let dead = self.durable.dead();
        if dead.ranges() >= DEAD_RANGES_MAX && dead.needs_range(at) {
            self.claims.set(at, Slot { attempts, state: State::Exhausted });
            return self.change(Change::Attempts { at, attempts }, extent);
        }
        self.list_as_dead(at, reason, extent);
    }

    fn list_as_dead(&mut self, at: u64, reason: &str, extent: Extent) {
        debug_assert!(!self.durable.is_finished(at), "a finished record never becomes a dead letter");
        let attempts = self.claims.get(at).map_or_else(|| self.durable.attempts(at), |slot| slot.attempts);
        self.claims.remove(at);
        self.change(Change::Dead { base: at, count: 1 }, extent);
        if let Some(failed_at_ms) = self.failure_time_ms {
            let failure = Arc::new(Failure { reason: cut_reason(reason).into(), failed_at_ms, attempts });
            self.change(Change::Failed { at, failure }, extent);
        }
        if !self.durable.needs_key(at) {
            self.release_keys([at]);
        }
    }

    fn bury_exhausted(&mut self, extent: Extent) {
        while let Some(at) = self.claims.first_exhausted() {
            let dead = self.durable.dead();
            if dead.ranges() >= DEAD_RANGES_MAX && dead.needs_range(at) {
                return;
            }
            self.list_as_dead(at, "", extent);
        }
    }

    fn finish(&mut self, from: u64, records: u64, extent: Extent) {
        assert!(records > 0, "an empty range would make the group log undecodable");
        debug_assert!(from + records <= extent.end, "no record is finished before it is written");
        match self.changes.last_mut() {
            Some(Change::Done { base, count }) if base.saturating_add(*count) == from => {
                *count += records;
                self.durable.apply(Change::Done { base: from, count: records });
            }
            _ => self.change(Change::Done { base: from, count: records }, extent),
        }
    }

    /// Starts a group without a position at the oldest record.
    fn log_position(&mut self, extent: Extent) {
        if self.durable.position().is_none() {
            self.change(Change::Position { at: extent.start }, extent);
        }
    }

    fn change(&mut self, change: Change, extent: Extent) {
        if !matches!(change, Change::Position { .. } | Change::Forget | Change::Set { .. }) {
            self.log_position(extent);
        }
        self.durable.apply(change.clone());
        self.changes.push(change);
        debug_assert!(
            self.durable.position() <= Some(extent.end),
            "the position never passes the end of the shard"
        );
    }

    /// Finishes `count` records, all or none. Each must be claimed or already finished.
    ///
    /// # Errors
    /// `NeverHandedOut` or `StaleClaim`, for the first record that is neither.
    pub(crate) fn ack(
        &mut self,
        from: u64,
        count: u32,
        now: Tick,
        extent: Extent,
    ) -> Result<(), GroupRefused> {
        self.used = now;
        let Some(end) = from.checked_add(u64::from(count)) else { return Err(GroupRefused::NeverHandedOut) };
        let mut at = from;
        while at < end {
            at = match self.claims.run_of(at) {
                Some(Run { end, slot: Slot { state: State::Claimed { .. }, .. }, .. }) => end,
                Some(_) => return Err(GroupRefused::StaleClaim),
                None => match self.durable.finished_until(at) {
                    Some(end) => end,
                    None => return self.held(at, 0, extent).map(drop),
                },
            };
        }
        at = from;
        while at < end
            && let Some(run) = self.claims.first_within(at, end)
        {
            debug_assert!(
                matches!(run.slot.state, State::Claimed { .. }),
                "an ack finishes only delivered records"
            );
            at = run.end;
            self.claims.remove_run(run.start, run.end);
            self.finish(run.start, run.records(), extent);
            self.release_keys(run.start..run.end);
        }
        Ok(())
    }

    /// Whether each of these records has the claim that `fence` names, or was acknowledged, or was never delivered.
    pub(crate) fn passes(&self, records: Range<u64>, fence: Fence) -> bool {
        let mut at = records.start;
        while at < records.end {
            at = match self.claims.run_of(at) {
                Some(Run { end, slot: Slot { attempts, state: State::Claimed { token, .. } }, .. })
                    if [0, attempts].contains(&fence.attempts) && [None, token].contains(&fence.token) =>
                {
                    end
                }
                Some(_) => return false,
                None => match self.durable.finished_until(at) {
                    Some(end) => end,
                    None => return at >= self.handed_end,
                },
            };
        }
        self.durable.dead().within(records.start, records.end).next().is_none()
    }

    /// Whether someone other than `client` evidently holds one of these records. Another connection of the same principal
    /// counts only for a redelivery, because the client may have reconnected.
    pub(crate) fn is_held_by_other(&self, records: Range<u64>, client: Tokenless) -> bool {
        self.claims.within(records.start, records.end).any(|Run { slot, .. }| {
            let State::Claimed { connection, holding, token, .. } = slot.state else { return false };
            let is_other = |poller| ![poller, handover::EARLIER_LEADER].contains(&connection);
            holding.is_some()
                || token.is_some_and(|token| token != client.principal)
                || slot.attempts > 1 && client.poller.is_some_and(is_other)
        })
    }

    /// The slot of a claimed record. A nonzero `attempts` must match the claim.
    fn held(&self, at: u64, attempts: u32, extent: Extent) -> Result<Slot, GroupRefused> {
        match self.claims.get(at) {
            Some(slot @ Slot { state: State::Claimed { .. }, .. })
                if attempts == 0 || attempts == slot.attempts =>
            {
                Ok(slot)
            }
            None if at >= extent.end || at >= self.handed_end => Err(GroupRefused::NeverHandedOut),
            _ => Err(GroupRefused::StaleClaim),
        }
    }

    /// Returns a claimed record for redelivery.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim`.
    pub(crate) fn nack(
        &mut self,
        nack: &Nack,
        now: Tick,
        extent: Extent,
        settings: &GroupSettings,
    ) -> Result<(), GroupRefused> {
        self.used = now;
        let at = nack.offset.0;
        let slot = self.held(at, nack.attempts, extent)?;
        if let (State::Claimed { connection, .. }, Some(claimed_by)) = (slot.state, nack.claimed_by)
            && ![claimed_by, handover::EARLIER_LEADER].contains(&connection)
        {
            return Err(GroupRefused::StaleClaim);
        }
        let backoff = nack.backoff.map(|default| self.durable.options().backoff(default));
        let delay = backoff.map_or(nack.delay, |backoff| backoff.delay(slot.attempts));
        let then = State::Ready { reclaimed: false };
        let run = Run { start: at, end: at + 1, slot };
        if nack.unread {
            self.release(run, then);
        } else {
            self.fail(run, then, &nack.reason, settings, extent);
        }
        // A due time shows that the attempt did not end in a crash, so the record is no suspect.
        let is_logged =
            !delay.is_zero() || !nack.unread && (slot.holder().is_some() || self.is_suspect(at, settings));
        if is_logged && self.claims.get(at).is_some_and(|slot| slot.state == then) {
            self.retry_after(at, delay.min(settings.visibility_max), now, extent);
        }
        Ok(())
    }

    /// Extends a claim to `by` from now. Returns the duration granted.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim`.
    pub(crate) fn extend(
        &mut self,
        (at, attempts): (u64, u32),
        by: Duration,
        (now, extent): (Tick, Extent),
        settings: &GroupSettings,
    ) -> Result<Duration, GroupRefused> {
        self.used = now;
        if attempts == 0 {
            return Err(GroupRefused::StaleClaim);
        }
        self.held(at, attempts, extent)?;
        let by = by.min(settings.visibility_max);
        self.claims.extend(at, now + by);
        Ok(by)
    }

    /// Dead-letters an unfinished record on request, whatever its state.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim` when it is finished, `TooManyDeadLetters`.
    pub(crate) fn dead_letter(
        &mut self,
        at: u64,
        reason: &str,
        now: Tick,
        extent: Extent,
    ) -> Result<(), GroupRefused> {
        self.used = now;
        let dead = self.durable.dead();
        if dead.contains(at) {
            return Ok(());
        }
        let in_backlog = self.has_reached(at) && at >= extent.start || self.durable.due_ms(at).is_some();
        if self.claims.get(at).is_none() && (!in_backlog || self.durable.is_finished(at)) {
            self.held(at, 0, extent)?;
        }
        if dead.ranges() >= DEAD_RANGES_MAX && dead.needs_range(at) {
            return Err(GroupRefused::TooManyDeadLetters);
        }
        if self.claims.get(at).is_none() {
            self.cancel_delay(at);
        }
        self.list_as_dead(at, reason, extent);
        Ok(())
    }

    /// Finishes a record that no consumer holds, whether or not a poll has reached it.
    ///
    /// # Errors
    /// `AwaitingWorkers`, or there is no room to remember the record.
    pub(crate) fn cancel_record(&mut self, at: u64, extent: Extent) -> Result<CancelOutcome, GroupRefused> {
        if at < extent.start || self.durable.is_finished(at) {
            return Ok(CancelOutcome::Finished);
        }
        match self.claims.get(at).map(|slot| slot.state) {
            Some(State::Claimed { .. }) => return Ok(CancelOutcome::Claimed),
            _ if self.holders.may_be_held(at) => return Err(GroupRefused::AwaitingWorkers),
            Some(_) => self.claims.remove(at),
            None if self.has_reached(at) => self.cancel_delay(at),
            // Each of these can add a range.
            None if self.backlog.is_frozen() => return Err(GroupRefused::NoRoomForGroups),
            None if self.durable.entries() >= BACKLOG_MAX => return Err(GroupRefused::TooManyUnfinished),
            None => {}
        }
        self.backlog.unblock(at);
        self.finish(at, 1, extent);
        self.release_keys([at]);
        Ok(CancelOutcome::Cancelled)
    }

    /// Takes a dead letter off the list.
    ///
    /// # Errors
    /// `NotListed`.
    pub(crate) fn discard(&mut self, at: u64, now: Tick, extent: Extent) -> Result<(), GroupRefused> {
        self.used = now;
        if !self.durable.dead().contains(at) {
            return Err(GroupRefused::NotListed);
        }
        self.change(Change::Discard { base: at, count: 1 }, extent);
        self.release_keys([at]);
        self.bury_exhausted(extent);
        Ok(())
    }

    /// Removes a dead letter from the list and redelivers it with its attempts reset.
    ///
    /// # Errors
    /// `NotListed`, or `TooManyUnfinished` if twice `in_flight_max` records are unfinished.
    pub(crate) fn redrive(
        &mut self,
        at: u64,
        (now, extent): (Tick, Extent),
        settings: &GroupSettings,
    ) -> Result<(), GroupRefused> {
        self.used = now;
        if !self.durable.dead().contains(at) {
            return Err(GroupRefused::NotListed);
        }
        if self.claims.len() >= settings.in_flight_max.saturating_mul(2) {
            return Err(GroupRefused::TooManyUnfinished);
        }
        self.change(Change::Redrive { at }, extent);
        self.claims.set(at, Slot { attempts: 0, state: State::Ready { reclaimed: false } });
        self.bury_exhausted(extent);
        Ok(())
    }

    /// Releases the records that a member holds through other connections. Acts once per connection of the member.
    fn reclaim(&mut self, member: &[u8], connection: ConnectionId, extent: Extent, settings: &GroupSettings) {
        if !self.reclaims.is_first(connection, member) {
            return;
        }
        for run in self.claims.held_elsewhere(member, connection) {
            if !self.challenge(run) {
                self.take_over(run, State::Ready { reclaimed: true }, settings, extent);
            }
        }
    }

    /// Moves the position and voids all claims; dead letters stay. Returns the position and whether it moved.
    pub(crate) fn seek(&mut self, to: u64, if_new: bool, (now, extent): (Tick, Extent)) -> (u64, bool) {
        self.used = now;
        if if_new && !self.claims.is_empty() {
            // Moving a group that is in use would skip or repeat its records.
            self.log_position(extent);
        }
        if let Some(position) = self.durable.position().filter(|_| if_new) {
            return (position, false);
        }
        self.void_claims();
        self.change(Change::Position { at: to }, extent);
        self.rescan(extent);
        (to, true)
    }

    /// Applies changes that come from a copy of the group, and voids all claims.
    pub(crate) fn import(&mut self, changes: Vec<Change>, now: Tick, extent: Extent) {
        self.used = now;
        self.void_claims();
        changes.into_iter().for_each(|change| self.change(change, extent));
        self.rescan(extent);
    }

    fn void_claims(&mut self) {
        self.claims = Claims::default();
        self.holders.void();
        for request in self.reading.values_mut() {
            request.wanted.clear();
        }
    }

    /// Resets the group and answers its polls with no records. Returns whether it existed.
    pub(crate) fn delete(&mut self, extent: Extent, out: &mut Vec<Outcome>) -> bool {
        let existed = self.durable != Durable::default() || !self.claims.is_empty() || self.backlog.len() > 0;
        self.void_claims();
        if self.durable != Durable::default() {
            self.change(Change::Forget, extent);
        }
        (self.waits, self.places) = Default::default();
        out.extend(
            std::mem::take(&mut self.waiting).into_values().map(|request| Outcome::Empty(request.poll.id)),
        );
        self.holders = Holders::default();
        self.rescan(extent);
        existed
    }

    /// Finishes the rest of a range without records, if the next new offset lies in it. It stops at the first slot, because
    /// a consumer may still hold a record that compaction has removed.
    pub(crate) fn pass_hole(&mut self, hole: &Range<u64>, extent: Extent) {
        let end = hole.end.min(extent.end);
        let end = self.claims.first_within(self.next, end).map_or(end, |run| run.start);
        if (hole.start..end).contains(&self.next) {
            self.finish(self.next, end - self.next, extent);
            self.next = end;
            self.note_gap(hole.start..end);
        }
    }

    fn note_gap(&mut self, gap: Range<u64>) {
        let touches = gap.start <= self.gap.end && self.gap.start <= gap.end;
        self.gap = if touches { self.gap.start.min(gap.start)..self.gap.end.max(gap.end) } else { gap };
    }

    /// Drops all state at or past `end`, where a truncated log will put new records. For a group that was just replayed.
    pub(crate) fn rewind(&mut self, end: u64, extent: Extent) -> Option<Rewind> {
        let from = self.durable.reach();
        if from <= end {
            return None;
        }
        let mut durable = std::mem::take(&mut self.durable);
        durable.truncate(end);
        let changes = durable.snapshot();
        *self = Group { changes, rewound_to: Some(end), ..Group::new(durable, extent, end) };
        Some(Rewind { from, to: end })
    }

    /// The shard's start moved from `before` to `extent.start`. Returns what the group lost.
    pub(crate) fn shard_starts(&mut self, before: u64, extent: Extent, holes: &Holes) -> Lost {
        let start = extent.start;
        if self.durable.position().is_none() {
            // The group has polled but finished nothing.
            self.change(Change::Position { at: before }, extent);
        }
        // Offsets without records are finished first, so that they do not count as lost.
        for hole in holes.within(Offset(self.durable.position().unwrap_or(start))..Offset(start)) {
            self.finish(hole.start.0, hole.end.0 - hole.start.0, extent);
        }
        let lost = self.durable.lost_below(start);
        let below = self.durable.position().is_some_and(|position| position < start)
            || self.durable.dead().within(0, start).next().is_some()
            || self.durable.redriven().range(..start).next().is_some();
        self.claims.remove_below(start);
        self.next = self.next.max(start);
        if below {
            self.change(Change::Start { at: start }, extent);
            self.trim_backlog(start);
        }
        self.bury_exhausted(extent);
        assert!(self.durable.position() >= Some(start), "removed records are counted as lost only once");
        lost
    }

    /// Describes the group.
    pub(crate) fn info(&self, extent: Extent, holes: &Holes) -> GroupInfo {
        let counts = self.claims.counts();
        let position = self.durable.position().unwrap_or(0).max(extent.start);
        let mut lag = holes.count_records(Offset(position)..Offset(extent.end));
        if self.backlog.len() > 0 {
            // One delayed record can hold the position back for days.
            lag = lag.min(extent.end.saturating_sub(position).saturating_sub(self.durable.done_ahead()));
        }
        GroupInfo {
            committed: self.durable.position().map(Offset),
            tail: Offset(extent.end),
            lag,
            in_flight: counts.in_flight as u64,
            owed: (counts.owed + self.backlog.delayed()) as u64,
            dead_letters: self.durable.dead().len(),
        }
    }
}
