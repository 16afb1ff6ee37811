//! Chooses the records of a group's polls. Sans-io. Scope: methods of [`Group`].
//! Invariants: polls are served in arrival order; redeliveries go before new records.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::{LeaseId, Offset};

use super::backlog::Scan;
use super::{Extent, Group, Outcome};
use crate::group::claims::{ConnectionId, Holding, PollId, Run, Slot, State};
use crate::group::{Fetch, GroupRefused, GroupSettings, Handed, POLLS_MAX, Poll};

/// How long a poll may outlast its wait while the group cannot tell yet whether there are records for it. An empty response
/// would suggest that the queue is drained. It is well below the request timeout of clients.
const OVERTIME: Duration = Duration::from_secs(5);

/// A poll that is waiting for records, or whose records are being read.
#[derive(Debug, Clone)]
pub(super) struct PollRequest {
    pub poll: Poll,
    visibility: Duration,
    /// When to answer the poll even if there are no records.
    until: Tick,
    /// The runs being read for it, as (start, end).
    pub wanted: Vec<(u64, u64)>,
    /// Its last read set records aside, so there may be more to find.
    pub reads_on: bool,
}

impl Group {
    /// Accepts a poll. The caller must then call [`Self::pump`], which reports the outcome.
    ///
    /// # Errors
    /// `TooManyPolls`, `StaleLease`.
    pub(crate) fn poll(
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
        if poll.holder.is_some() && poll.wait_until.is_none() && self.holders.is_waiting() {
            // The worker has reserved handlers for this poll, which its other shards can use.
            self.fenced.push(poll.id);
            return Ok(());
        }
        let visibility = settings.claim_time(poll.visibility);
        let until = poll.wait_until.unwrap_or(now);
        let place = self.waiting.last_key_value().map_or(0, |(last, _)| last + 1);
        self.wait(place, PollRequest { poll, visibility, until, wanted: Vec::new(), reads_on: false });
        Ok(())
    }

    /// # Errors
    /// `StaleLease` if `lease` is lower than the highest that has polled.
    pub(crate) fn check_lease(&self, lease: Option<LeaseId>) -> Result<(), GroupRefused> {
        match lease.is_some() && lease < self.lease {
            true => Err(GroupRefused::StaleLease),
            false => Ok(()),
        }
    }

    /// Starts a newer lease: polls under earlier leases get nothing, and their claims end unless a live worker holds them.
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
            if self.challenge(run) {
                continue;
            }
            // They must not overtake the records that the earlier holder has already released.
            let then = State::Ready { reclaimed: false };
            match run.slot.state {
                // The holder is alive and has only rejoined, as it does after every broker restart.
                State::Claimed { connection, .. } if connection == by => self.release(run, then),
                _ => self.take_over(run, then, settings, extent),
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
            (request.until, request.reads_on) = (now, false);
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
    pub(crate) fn pump(
        &mut self,
        now: Tick,
        extent: Extent,
        settings: &GroupSettings,
        out: &mut Vec<Outcome>,
    ) {
        out.extend(self.fenced.drain(..).map(Outcome::Empty));
        self.check_holders(now, extent, settings);
        self.wake_due(now, settings);
        let is_open = !self.holders.is_waiting() && !self.backlog.older.holds_polls();
        while let Some((place, first)) = self.waiting.first_key_value().filter(|_| is_open) {
            let (place, id, most) = (*place, first.poll.id, u64::from(first.poll.max_records));
            let is_worker = first.poll.holder.is_some();
            let wanted = match self.backlog.unread() {
                Some(unread) => self.read_keys(id, unread),
                None => self
                    .gather_suspect(id, is_worker)
                    .unwrap_or_else(|| self.gather(id, most + self.backlog.surplus, now, extent, settings)),
            };
            if wanted.is_empty() {
                break;
            }
            let Some(mut request) = self.stop_waiting(place) else { break };
            let offsets = wanted.iter().flat_map(|(start, end)| *start..*end).map(Offset).collect();
            out.push(Outcome::Fetch(Fetch { poll: id, offsets }));
            request.wanted = wanted;
            self.reading.insert(id, request);
        }
        while self.next_wait_end().is_some_and(|until| until <= now)
            && let Some((_, place)) = self.waits.first().copied()
        {
            if let Some(request) = self.stop_waiting(place) {
                out.push(Outcome::Empty(request.poll.id));
            }
        }
    }

    /// When the first waiting poll gets an empty response.
    pub(super) fn next_wait_end(&self) -> Option<Tick> {
        let (until, _) = *self.waits.first()?;
        let is_undecided = self.holders.is_waiting()
            || self.backlog.scan.is_some()
            || self.backlog.older.is_undecided(until);
        Some(if is_undecided { until + OVERTIME } else { until })
    }

    /// Has a poll read the keys of `unread`, unless another poll is reading keys.
    fn read_keys(&mut self, poll: PollId, unread: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
        self.backlog.stalled = self.is_backlog_full(0);
        if self.backlog.scan.is_some() || self.backlog.stalled {
            return Vec::new();
        }
        self.backlog.scan = Some(Scan { poll, from: None });
        unread
    }

    /// Reserves records for a poll, redeliveries first, and returns their runs.
    fn gather(
        &mut self,
        poll: PollId,
        most: u64,
        now: Tick,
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
        let ordered = self.durable.options().ordered;
        while room > 0
            && self.claims.len() < in_flight_max
            && self.backlog.scan.is_none_or(|scan| scan.poll == poll)
        {
            self.next = self.durable.unfinished_from(self.next);
            self.backlog.stalled = self.next < extent.end && self.is_backlog_full(self.next);
            if self.next >= extent.end || self.backlog.stalled {
                break;
            }
            if let Some(run) = self.claims.run_of(self.next) {
                self.next = run.end;
                continue;
            }
            let (at, attempts) = (self.next, self.durable.attempts(self.next));
            if ordered {
                self.backlog.scan.get_or_insert(Scan { poll, from: Some(at) });
            } else if let Some(due_ms) =
                self.durable.due_ms(at).filter(|due_ms| *due_ms > self.clock.steady_ms(now))
            {
                self.next += 1;
                self.delay(at, due_ms);
                continue;
            } else if attempts >= settings.attempts_max {
                self.next += 1;
                self.bury(at, attempts, "", extent);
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
        debug_assert!(
            self.claims.within(start, end).all(|run| matches!(run.slot.state, State::Ready { .. })),
            "a poll takes no record that another poll or a consumer has"
        );
        self.claims.set_run(Run { start, end, slot: Slot { attempts, state: State::Reserved { poll } } });
    }

    /// Completes a poll's read: `taken` are delivered, `gone` will never have a record, and the rest await redelivery.
    /// Returns `None` if the poll waits again or was cancelled.
    pub(crate) fn fetched(
        &mut self,
        id: PollId,
        (taken, gone): (&[Offset], &[Offset]),
        now: Tick,
        extent: Extent,
    ) -> Option<Vec<Handed>> {
        let mut request = self.reading.remove(&id)?;
        self.used = now;
        let mut has_passed_gap = false;
        for at in gone.iter().map(|at| at.0) {
            if self.reserved(at, at + 1, id).is_some() {
                has_passed_gap = true;
                self.claims.remove(at);
                self.finish(at, 1, extent);
                self.release_keys([at]);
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
            debug_assert!(!self.durable.is_finished(at), "a finished record is never delivered");
            let attempts = run.slot.attempts.saturating_add(1);
            let Poll { connection, lease, holder, token, .. } = request.poll;
            let holding = holder.map(|holder| Holding { holder, alone: false });
            let single = taken.len() == 1;
            let state = State::Claimed { until, member, connection, lease, holding, token, single };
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
        if let Some(holder) = request.poll.holder.filter(|_| !handed.is_empty()) {
            self.register(holder, request.visibility, now, extent);
        }
        if request.reads_on {
            self.log_position(extent);
        }
        let reads_on = std::mem::take(&mut request.reads_on) || has_passed_gap && self.next < extent.end;
        let overtime = if reads_on { OVERTIME } else { Duration::ZERO };
        if handed.is_empty() && request.until + overtime > now {
            let place = self.waiting.first_key_value().map_or(0, |(first, _)| first - 1);
            self.wait(place, request);
            return None;
        }
        Some(handed)
    }

    /// Cancels a poll and releases the records that were being read for it.
    pub(crate) fn cancel(&mut self, id: PollId) {
        if let Some(place) = self.places.get(&id).copied() {
            self.stop_waiting(place);
        }
        if let Some(request) = self.reading.remove(&id) {
            self.give_back(id, &request.wanted);
        }
    }

    /// The first run in `start..end` that is reserved for a poll.
    fn reserved(&self, start: u64, end: u64, id: PollId) -> Option<Run> {
        let theirs = |run: &Run| matches!(run.slot.state, State::Reserved { poll } if poll == id);
        self.claims.within(start, end).find(theirs)
    }

    /// Releases the parts of these runs that are still reserved for a poll, and so were not delivered.
    fn give_back(&mut self, id: PollId, wanted: &[(u64, u64)]) {
        let scan_from = self.backlog.scan.take_if(|scan| scan.poll == id).and_then(|scan| scan.from);
        for (start, end) in wanted {
            while let Some(run) = self.reserved(*start, *end, id) {
                if scan_from.is_some_and(|from| run.start >= from) {
                    // Their keys are unknown, so the next scan must begin with them.
                    self.claims.remove_run(run.start, run.end);
                    self.next = self.next.min(run.start);
                } else {
                    self.owe(run, false);
                }
            }
        }
    }
}
