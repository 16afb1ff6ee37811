//! One consumer group on one shard. Sans-io.
//! Scope: one per group. Owns: its durable state, its claims, its waiting and reading polls, and its unlogged changes.
//! Invariants: at most one consumer holds an unfinished record; no claim outlasts its deadline; redeliveries go before
//! new records; the position passes a record only when it is finished.
//! Not here: the records' bytes, the group log (`super`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use felix_logstore::holes::Holes;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{LeaseId, Offset};

use super::claims::{Claims, ConnectionId, PollId, Run, Slot, State};
use super::durable::{Durable, Lost};
use super::record::Change;
use super::{
    DEAD_RANGES_MAX, Fetch, GroupInfo, GroupRefused, GroupSettings, Handed, IN_FLIGHT_WHEN_FULL, POLLS_MAX,
    Poll, RECLAIMS_MAX, Rewind,
};

/// The memory of an attempt count or a range, and of a run of claims or a poll.
const ENTRY_BYTES: usize = 40;
const RUN_BYTES: usize = 200;

/// A poll that is waiting for records, or whose records are being read.
#[derive(Debug, Clone)]
struct PollRequest {
    poll: Poll,
    visibility: Duration,
    /// When to answer the poll even if there are no records.
    until: Tick,
    /// The runs being read for it, as (start, end).
    wanted: Vec<(u64, u64)>,
}

/// The shard's records that can be read.
#[derive(Debug, Clone, Copy)]
pub struct Extent {
    pub start: u64,
    pub end: u64,
}

impl Extent {
    /// Records below `start` were removed.
    pub fn raise_start(&mut self, start: u64) {
        self.start = self.start.max(start);
        self.end = self.end.max(start);
    }
}

/// The next action for a poll.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Fetch(Fetch),
    Empty(PollId),
}

/// One consumer group's durable state, claims and polls.
#[derive(Debug, Default)]
pub struct Group {
    pub durable: Durable,
    /// Set when this process found the group past the end of the log.
    pub rewound_to: Option<u64>,
    /// The latest run of offsets without records. The record after it may go to a later poll.
    gap: Range<u64>,
    claims: Claims,
    /// The first record not delivered since the group was loaded from the log.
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
    reclaims: BTreeSet<(ConnectionId, Box<[u8]>)>,
    changes: Vec<Change>,
    used: Tick,
    /// The highest lease that has polled; `fenced` holds polls under lower leases that still need an answer.
    lease: Option<LeaseId>,
    fenced: Vec<PollId>,
}

impl Group {
    /// A group loaded from its log, or a new one. Records below `found_end` predate this process.
    pub fn new(durable: Durable, extent: Extent, found_end: u64) -> Group {
        let next = durable.position().unwrap_or(extent.start);
        let mut group = Group { durable, next, handed_end: found_end, ..Group::default() };
        let redriven: Vec<u64> = group.durable.redriven().iter().copied().collect();
        for at in redriven {
            let attempts = group.durable.attempts(at);
            group.claims.set(at, Slot { attempts, state: State::Ready { reclaimed: false } });
        }
        group
    }

    /// When the group was last used, or `None` if it holds state that the log lacks.
    pub fn idle_since(&self) -> Option<Tick> {
        let busy = self.claims.counts().in_flight > 0
            || self.claims.next_timer().is_some()
            || !self.waiting.is_empty()
            || !self.reading.is_empty()
            || !self.changes.is_empty();
        (!busy).then_some(self.used)
    }

    /// Roughly its memory. A delivered record counts with the attempt that is stored if its claim expires.
    pub fn memory_bytes(&self) -> usize {
        let entries = self.durable.entries().max(self.claims.len()).max(IN_FLIGHT_WHEN_FULL);
        let polls = self.waiting.len() + self.reading.len() + self.reclaims.len();
        size_of::<Group>() + ENTRY_BYTES * entries + RUN_BYTES * (self.claims.runs() + polls)
    }

    /// Drops the non-durable state.
    pub fn rest(&mut self, extent: Extent) {
        let durable = std::mem::take(&mut self.durable);
        *self = Group {
            used: self.used,
            lease: self.lease,
            rewound_to: self.rewound_to,
            ..Group::new(durable, extent, self.handed_end.max(self.next))
        };
    }

    /// When the next claim, delay or wait ends.
    pub fn next_deadline(&self) -> Option<Tick> {
        let wait = self.waits.first().map(|(at, _)| *at);
        self.claims.next_timer().into_iter().chain(wait).min()
    }

    /// The number of waiting polls.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Takes the changes since the last call.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Whether there are unlogged changes.
    pub fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Accepts a poll. The caller must then call [`Self::pump`], which reports the outcome.
    ///
    /// # Errors
    /// `TooManyPolls`, `StaleLease`.
    pub fn poll(
        &mut self,
        poll: Poll,
        (now, extent): (Tick, Extent),
        settings: &GroupSettings,
    ) -> Result<(), GroupRefused> {
        if self.waiting.len() + self.reading.len() >= POLLS_MAX {
            return Err(GroupRefused::TooManyPolls);
        }
        self.check_lease(poll.lease)?;
        self.used = now;
        if let Some(lease) = poll.lease.filter(|lease| self.lease.is_none_or(|known| known < *lease)) {
            self.fence(lease, poll.connection, now, extent, settings);
        }
        if let Some(member) = poll.member.as_deref().filter(|_| poll.reclaim) {
            self.reclaim(member, poll.connection, extent, settings);
        }
        let request = if poll.visibility.is_zero() { settings.visibility } else { poll.visibility };
        let visibility = request.min(settings.visibility_max);
        let until = poll.wait_until.unwrap_or(now);
        let place = self.waiting.last_key_value().map_or(0, |(last, _)| last + 1);
        self.wait(place, PollRequest { poll, visibility, until, wanted: Vec::new() });
        Ok(())
    }

    /// # Errors
    /// `StaleLease` if `lease` is lower than the highest that has polled.
    pub fn check_lease(&self, lease: Option<LeaseId>) -> Result<(), GroupRefused> {
        match lease.is_some() && lease < self.lease {
            true => Err(GroupRefused::StaleLease),
            false => Ok(()),
        }
    }

    /// Starts a newer lease: records claimed under earlier leases become ready at once, and their polls get nothing.
    fn fence(
        &mut self,
        lease: LeaseId,
        by: ConnectionId,
        now: Tick,
        extent: Extent,
        settings: &GroupSettings,
    ) {
        self.lease = Some(lease);
        for run in self.claims.under_other_leases(lease) {
            // They must not overtake the records that the earlier holder has already released.
            let then = State::Ready { reclaimed: false };
            match run.slot.state {
                // The holder is alive and has only rejoined, as it does after every broker restart.
                State::Claimed { connection, .. } if connection == by => self.release(run, then),
                _ => self.fail(run, then, settings, extent),
            }
        }
        let leased = |request: &PollRequest| request.poll.lease.is_some();
        let waiting = self.waiting.iter().filter(|(_, request)| leased(request)).map(|(place, _)| *place);
        for place in waiting.collect::<Vec<_>>() {
            let request = self.stop_waiting(place);
            self.fenced.extend(request.map(|request| request.poll.id));
        }
        let reading = self.reading.iter_mut().filter(|(_, request)| leased(request));
        let mut reserved = Vec::new();
        for (id, request) in reading {
            request.until = now;
            reserved.push((*id, std::mem::take(&mut request.wanted)));
        }
        for (id, wanted) in reserved {
            self.give_back(id, &wanted);
        }
    }

    fn wait(&mut self, place: i64, request: PollRequest) {
        self.waits.insert((request.until, place));
        self.places.insert(request.poll.id, place);
        self.waiting.insert(place, request);
    }

    fn stop_waiting(&mut self, place: i64) -> Option<PollRequest> {
        let request = self.waiting.remove(&place)?;
        self.waits.remove(&(request.until, place));
        self.places.remove(&request.poll.id);
        Some(request)
    }

    /// Assigns available records to waiting polls in arrival order, and ends expired waits.
    pub fn pump(&mut self, now: Tick, extent: Extent, settings: &GroupSettings, out: &mut Vec<Outcome>) {
        out.extend(self.fenced.drain(..).map(Outcome::Empty));
        while let Some((place, first)) = self.waiting.first_key_value() {
            let (place, id, most) = (*place, first.poll.id, first.poll.max_records as usize);
            let wanted = self.gather(id, most as u64, extent, settings);
            if wanted.is_empty() {
                break;
            }
            let Some(mut request) = self.stop_waiting(place) else { break };
            let offsets = wanted.iter().flat_map(|(start, end)| *start..*end).map(Offset).collect();
            out.push(Outcome::Fetch(Fetch { poll: id, offsets }));
            request.wanted = wanted;
            self.reading.insert(id, request);
        }
        while let Some((_, place)) = self.waits.first().copied().filter(|(until, _)| *until <= now) {
            if let Some(request) = self.stop_waiting(place) {
                out.push(Outcome::Empty(request.poll.id));
            }
        }
    }

    /// Reserves records for a poll, redeliveries first, and returns their runs.
    fn gather(
        &mut self,
        poll: PollId,
        most: u64,
        extent: Extent,
        settings: &GroupSettings,
    ) -> Vec<(u64, u64)> {
        let in_flight_max = settings.in_flight_max;
        let mut room = (in_flight_max.saturating_sub(self.claims.counts().in_flight) as u64).min(most);
        let mut wanted = Vec::new();
        while room > 0 {
            let ready = self.claims.first_ready().and_then(|run| run.within(0, extent.end));
            let Some(run) = ready.and_then(|run| run.within(0, run.start.saturating_add(room))) else {
                break;
            };
            self.reserve(run.start, run.end, run.slot.attempts, poll);
            wanted.push((run.start, run.end));
            room -= run.records();
        }
        // A seek to a dead letter leaves the position past it.
        self.next = self.next.max(extent.start).max(self.durable.position().unwrap_or(0));
        while room > 0 && self.claims.len() < in_flight_max {
            self.next = self.durable.unfinished_from(self.next);
            if self.next >= extent.end {
                break;
            }
            if let Some(run) = self.claims.run_of(self.next) {
                self.next = run.end;
                continue;
            }
            let (at, attempts) = (self.next, self.durable.attempts(self.next));
            if attempts >= settings.attempts_max {
                self.next += 1;
                self.bury(at, attempts, extent);
                continue;
            }
            let most = room.min((in_flight_max - self.claims.len()) as u64);
            let end = self.durable.alike_until(at, extent.end.min(at.saturating_add(most)));
            let end = self.claims.run_above(at).map_or(end, |run| end.min(run.start));
            self.next = end;
            self.reserve(at, end, attempts, poll);
            wanted.push((at, end));
            room -= end - at;
        }
        self.handed_end = self.handed_end.max(self.next);
        wanted
    }

    fn reserve(&mut self, start: u64, end: u64, attempts: u32, poll: PollId) {
        self.claims.set_run(Run { start, end, slot: Slot { attempts, state: State::Reserved { poll } } });
    }

    /// Completes a poll's read: `taken` are delivered, `gone` will never have a record, and the rest await redelivery.
    /// Returns `None` if the poll waits again or was cancelled.
    pub fn fetched(
        &mut self,
        id: PollId,
        (taken, gone): (&[Offset], &[Offset]),
        now: Tick,
        extent: Extent,
    ) -> Option<Vec<Handed>> {
        let mut request = self.reading.remove(&id)?;
        self.used = now;
        for at in gone.iter().map(|at| at.0) {
            if self.reserved(at, at + 1, id).is_some() {
                self.claims.remove(at);
                self.finish(at, 1, extent);
            }
        }
        let member = request.poll.member.as_deref().map(|name| self.claims.member(name));
        let until = if planted::is(Defect::ClaimNotHeld) { now } else { now + request.visibility };
        let mut handed = Vec::with_capacity(taken.len());
        let mut left = taken;
        while let Some(at) = left.first().map(|at| at.0) {
            let neighbours = left.iter().zip(at..).take_while(|(next, due)| next.0 == *due).count();
            let run = self.reserved(at, at.saturating_add(neighbours as u64), id);
            let Some(run) = run.filter(|run| run.start == at) else {
                left = left.get(1..).unwrap_or_default();
                continue;
            };
            let attempts = run.slot.attempts.saturating_add(1);
            let Poll { connection, lease, .. } = request.poll;
            let state = State::Claimed { until, member, connection, lease };
            self.claims.set_run(Run { slot: Slot { attempts, state }, ..run });
            handed.extend((run.start..run.end).map(|at| {
                let skipped = (1..=at).take_while(|back| gone.binary_search(&Offset(at - back)).is_ok());
                let first = at - skipped.count() as u64;
                let first = if first == self.gap.end { self.gap.start } else { first };
                Handed { offset: Offset(at), attempts, skipped_before: at - first }
            }));
            left = left.get(run.records() as usize..).unwrap_or_default();
        }
        if let Some(member) = member {
            self.claims.release(member);
        }
        gone.iter().for_each(|at| self.note_gap(at.0..at.0 + 1));
        self.give_back(id, &std::mem::take(&mut request.wanted));
        if handed.is_empty() && request.until > now {
            let place = self.waiting.first_key_value().map_or(0, |(first, _)| first - 1);
            self.wait(place, request);
            return None;
        }
        Some(handed)
    }

    /// Cancels a poll and releases the records that were being read for it.
    pub fn cancel(&mut self, id: PollId) {
        if let Some(place) = self.places.get(&id).copied() {
            self.stop_waiting(place);
        }
        if let Some(request) = self.reading.remove(&id) {
            self.give_back(id, &request.wanted);
        }
    }

    /// Cancels and returns the polls of a closed connection. Its claims last until they expire.
    pub fn connection_gone(&mut self, connection: ConnectionId) -> Vec<PollId> {
        let of = |request: &PollRequest| request.poll.connection == connection;
        let waiting = self.waiting.values().filter(|request| of(request)).map(|request| request.poll.id);
        let reading = self.reading.values().filter(|request| of(request)).map(|request| request.poll.id);
        let polls: Vec<PollId> = waiting.chain(reading).collect();
        polls.iter().for_each(|id| self.cancel(*id));
        let theirs =
            (connection, Box::default())..(ConnectionId(connection.0.saturating_add(1)), Box::default());
        let names: Vec<_> = self.reclaims.range(theirs).cloned().collect();
        names.iter().for_each(|name| {
            self.reclaims.remove(name);
        });
        polls
    }

    /// The first run in `start..end` that is reserved for a poll.
    fn reserved(&self, start: u64, end: u64, id: PollId) -> Option<Run> {
        let theirs = |run: &Run| matches!(run.slot.state, State::Reserved { poll } if poll == id);
        self.claims.within(start, end).find(theirs)
    }

    /// Releases the parts of these runs that are still reserved for a poll, and so were not delivered.
    fn give_back(&mut self, id: PollId, wanted: &[(u64, u64)]) {
        for (start, end) in wanted {
            while let Some(run) = self.reserved(*start, *end, id) {
                self.owe(run, false);
            }
        }
    }

    fn owe(&mut self, run: Run, reclaimed: bool) {
        let slot = Slot { attempts: run.slot.attempts, state: State::Ready { reclaimed } };
        self.claims.set_run(Run { slot, ..run });
    }

    /// Ends claims and delays whose time has come, `budget` records at most, and returns how many. With `spare`, none is
    /// dead-lettered.
    pub fn lapse(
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
            match run.slot.state {
                State::Delayed { .. } => self.owe(run, false),
                _ if spare && run.slot.attempts >= settings.attempts_max => {
                    self.release(run, State::Ready { reclaimed: false })
                }
                _ => self.fail(run, State::Ready { reclaimed: false }, settings, extent),
            }
            spent += run.records() as usize;
        }
        spent
    }

    /// Ends claims without counting the attempt. The log already has the earlier attempts.
    fn release(&mut self, run: Run, then: State) {
        let slot = Slot { attempts: run.slot.attempts.saturating_sub(1), state: then };
        self.claims.set_run(Run { slot, ..run });
    }

    /// Counts a failed delivery, and dead-letters the records if they are out of attempts.
    fn fail(&mut self, run: Run, then: State, settings: &GroupSettings, extent: Extent) {
        let attempts = run.slot.attempts;
        if attempts >= settings.attempts_max {
            return (run.start..run.end).for_each(|at| self.bury(at, attempts, extent));
        }
        self.claims.set_run(Run { slot: Slot { attempts, state: then }, ..run });
        (run.start..run.end).for_each(|at| self.change(Change::Attempts { at, attempts }, extent));
    }

    /// Dead-letters a record, or marks it exhausted until the list has room.
    fn bury(&mut self, at: u64, attempts: u32, extent: Extent) {
        let dead = self.durable.dead();
        if dead.ranges() >= DEAD_RANGES_MAX && dead.needs_range(at) {
            self.claims.set(at, Slot { attempts, state: State::Exhausted });
            return self.change(Change::Attempts { at, attempts }, extent);
        }
        self.claims.remove(at);
        self.change(Change::Dead { base: at, count: 1 }, extent);
    }

    fn bury_exhausted(&mut self, extent: Extent) {
        while let Some(at) = self.claims.first_exhausted() {
            let dead = self.durable.dead();
            if dead.ranges() >= DEAD_RANGES_MAX && dead.needs_range(at) {
                return;
            }
            self.claims.remove(at);
            self.change(Change::Dead { base: at, count: 1 }, extent);
        }
    }

    fn finish(&mut self, from: u64, records: u64, extent: Extent) {
        match self.changes.last_mut() {
            Some(Change::Done { base, count }) if base.saturating_add(*count) == from => {
                *count += records;
                self.durable.apply(Change::Done { base: from, count: records });
            }
            _ => self.change(Change::Done { base: from, count: records }, extent),
        }
    }

    fn change(&mut self, change: Change, extent: Extent) {
        let first = matches!(change, Change::Position { .. } | Change::Forget);
        if self.durable.position().is_none() && !first {
            let at = Change::Position { at: extent.start };
            self.durable.apply(at);
            self.changes.push(at);
        }
        self.durable.apply(change);
        self.changes.push(change);
    }

    /// Finishes `count` records, all or none. Each must be claimed or already finished.
    ///
    /// # Errors
    /// `NeverHandedOut` or `StaleClaim`, for the first record that is neither.
    pub fn ack(&mut self, from: u64, count: u32, now: Tick, extent: Extent) -> Result<(), GroupRefused> {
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
        while let Some(run) = self.claims.first_within(from, end) {
            self.claims.remove_run(run.start, run.end);
            self.finish(run.start, run.records(), extent);
        }
        Ok(())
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

    /// Returns a claimed record for redelivery after `delay`. If `unread`, the attempt is not counted.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim`.
    pub fn nack(
        &mut self,
        (at, attempts): (u64, u32),
        (delay, unread): (Duration, bool),
        (now, extent): (Tick, Extent),
        settings: &GroupSettings,
    ) -> Result<(), GroupRefused> {
        self.used = now;
        let slot = self.held(at, attempts, extent)?;
        let then = match delay.min(settings.visibility_max) {
            Duration::ZERO => State::Ready { reclaimed: false },
            delay => State::Delayed { until: now + delay },
        };
        let run = Run { start: at, end: at + 1, slot };
        if unread {
            self.release(run, then);
        } else {
            self.fail(run, then, settings, extent);
        }
        Ok(())
    }

    /// Extends a claim to `by` from now. Returns the duration granted.
    ///
    /// # Errors
    /// `NeverHandedOut`, `StaleClaim`.
    pub fn extend(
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
    pub fn dead_letter(&mut self, at: u64, now: Tick, extent: Extent) -> Result<(), GroupRefused> {
        self.used = now;
        let dead = self.durable.dead();
        if dead.contains(at) {
            return Ok(());
        }
        if self.claims.get(at).is_none() {
            self.held(at, 0, extent)?;
        }
        if dead.ranges() >= DEAD_RANGES_MAX && dead.needs_range(at) {
            return Err(GroupRefused::TooManyDeadLetters);
        }
        self.claims.remove(at);
        self.change(Change::Dead { base: at, count: 1 }, extent);
        Ok(())
    }

    /// Takes a dead letter off the list.
    ///
    /// # Errors
    /// `NotListed`.
    pub fn discard(&mut self, at: u64, now: Tick, extent: Extent) -> Result<(), GroupRefused> {
        self.used = now;
        if !self.durable.dead().contains(at) {
            return Err(GroupRefused::NotListed);
        }
        self.change(Change::Discard { base: at, count: 1 }, extent);
        self.bury_exhausted(extent);
        Ok(())
    }

    /// Removes a dead letter from the list and redelivers it with its attempts reset.
    ///
    /// # Errors
    /// `NotListed`, or `TooManyUnfinished` if twice `in_flight_max` records are unfinished.
    pub fn redrive(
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
        if self.reclaims.len() >= RECLAIMS_MAX || !self.reclaims.insert((connection, member.into())) {
            return;
        }
        for run in self.claims.held_elsewhere(member, connection) {
            self.fail(run, State::Ready { reclaimed: true }, settings, extent);
        }
    }

    /// Moves the position and voids all claims; dead letters stay. Returns the position and whether it moved.
    pub fn seek(&mut self, to: u64, if_new: bool, (now, extent): (Tick, Extent)) -> (u64, bool) {
        self.used = now;
        if let Some(position) = self.durable.position().filter(|_| if_new) {
            return (position, false);
        }
        self.void_claims();
        self.change(Change::Position { at: to }, extent);
        self.next = to;
        (to, true)
    }

    fn void_claims(&mut self) {
        self.claims = Claims::default();
        for request in self.reading.values_mut() {
            request.wanted.clear();
        }
    }

    /// Resets the group and answers its polls with no records. Returns whether it existed.
    pub fn delete(&mut self, extent: Extent, out: &mut Vec<Outcome>) -> bool {
        let existed = self.durable.position().is_some() || !self.claims.is_empty();
        self.void_claims();
        if self.durable != Durable::default() {
            self.change(Change::Forget, extent);
        }
        (self.waits, self.places) = Default::default();
        out.extend(
            std::mem::take(&mut self.waiting).into_values().map(|request| Outcome::Empty(request.poll.id)),
        );
        self.next = extent.start;
        existed
    }

    /// Finishes the rest of a range without records, if the next new offset lies in it.
    pub fn pass_hole(&mut self, hole: &Range<u64>, extent: Extent) {
        let end = hole.end.min(extent.end);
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

    /// Drops all state at or past `end`, where a shortened log will put new records. For a group that was just replayed.
    pub fn rewind(&mut self, end: u64, extent: Extent) -> Option<Rewind> {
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
    pub fn shard_starts(&mut self, before: u64, extent: Extent, holes: &Holes) -> Lost {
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
        }
        self.bury_exhausted(extent);
        lost
    }

    /// Describes the group.
    pub fn info(&self, extent: Extent, holes: &Holes) -> GroupInfo {
        let counts = self.claims.counts();
        let position = self.durable.position().unwrap_or(0).max(extent.start);
        GroupInfo {
            committed: self.durable.position().map(Offset),
            tail: Offset(extent.end),
            lag: holes.count_records(Offset(position)..Offset(extent.end)),
            in_flight: counts.in_flight as u64,
            owed: counts.owed as u64,
            dead_letters: self.durable.dead().len(),
        }
    }
}
