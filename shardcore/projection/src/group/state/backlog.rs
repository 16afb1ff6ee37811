//! The records that a group has reached but may not deliver yet. Sans-io. Scope: part of [`Group`].
//! Owns: the delayed records by due time, and the keys of an ordered group.
//! Invariants: these records have no claim slot; no record is delivered before it is due; an ordered group reads new keys in
//! offset order, one poll at a time. Only the due times of nacks are logged. A new leader finds the rest by reading the
//! unfinished records again.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use felix_runtime::clock::{Tick, Timeline};
use felix_runtime::planted::{self, Defect};
use felix_wire::client::Entry;
use felix_wire::client::group::details::{Details, GroupOptions};
use felix_wire::id::Offset;
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;

use super::older::Older;
use super::{Extent, Group};
use crate::group::claims::{PollId, Slot, State};
use crate::group::keys::Keys;
use crate::group::ranges::Ranges;
use crate::group::record::{Change, Setting};
use crate::group::{BACKLOG_MAX, GroupSettings, IN_FLIGHT_WHEN_FULL, LAPSES_MAX, RETRIES_MAX};

/// The scout stops at this backlog, so that groups which nobody polls need little memory.
const SCOUTED_MAX: usize = BACKLOG_MAX / 8;

/// Relates ticks to steady time, which due times are in.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    pub now: Tick,
    pub steady_ms: u64,
}

impl Clock {
    pub(super) fn steady_ms(self, at: Tick) -> u64 {
        self.steady_ms + at.saturating_since(self.now).as_millis() as u64
    }

    fn tick(self, steady_ms: u64) -> Tick {
        self.now + Duration::from_millis(steady_ms.saturating_sub(self.steady_ms))
    }
}

/// A record that was read for a poll.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    pub offset: Offset,
    /// Its encoding, if it has metadata.
    pub entry: Option<&'a [u8]>,
    pub appended_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Delayed {
    due_ms: u64,
    at: u64,
}

/// The one read that may show an ordered group new keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scan {
    pub poll: PollId,
    /// Its first new record. `None` if it only reads the keys of `Backlog::unread`.
    pub from: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    delayed: BinaryHeap<Reverse<Delayed>>,
    keys: Keys,
    pub older: Older,
    /// Records that take their keys before anything is delivered: claimed ones, then dead letters and redriven ones.
    unread: [Ranges; 2],
    pub scan: Option<Scan>,
    /// How many records a poll reads beyond its size, because about as many were just set aside.
    pub surplus: u64,
    /// The size limit while the tenant has no memory left.
    frozen_max: Option<usize>,
    pub stalled: bool,
    /// Whether any record had a key; `None` until one is read.
    saw_keys: Option<bool>,
}

impl Backlog {
    pub(crate) fn delayed(&self) -> usize {
        self.delayed.len()
    }

    /// The number of delayed records that are not due. It visits them all if some are.
    pub(crate) fn not_due(&self, now_ms: u64) -> usize {
        match self.first_due_ms() {
            Some(due_ms) if due_ms <= now_ms => {
                self.delayed.iter().filter(|Reverse(delayed)| delayed.due_ms > now_ms).count()
            }
            _ => self.delayed.len(),
        }
    }

    pub(crate) fn first_due_ms(&self) -> Option<u64> {
        self.delayed.peek().map(|Reverse(first)| first.due_ms)
    }

    /// The number of records that wait for their keys.
    pub(crate) fn blocked(&self) -> usize {
        self.keys.blocked() + self.older.blocked()
    }

    /// Removes a record that was finished while it may have waited for its key.
    pub(crate) fn unblock(&mut self, at: u64) {
        self.keys.forget(at);
    }

    /// Whether the tenant has no memory left.
    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen_max.is_some()
    }

    /// About the number of records that it tracks.
    pub(crate) fn len(&self) -> usize {
        self.delayed.len().max(self.keys.held()) + self.keys.blocked()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Delayed>() * self.delayed.len() + self.keys.memory_bytes() + self.older.memory_bytes()
    }

    /// The next records whose keys must be read first.
    pub(crate) fn unread(&self) -> Option<Vec<(u64, u64)>> {
        let unread = self.unread.iter().find(|unread| !unread.is_empty())?;
        Some(unread.offsets().take(GROUP_POLL_RECORDS_MAX as usize).map(|at| (at, at + 1)).collect())
    }
}

impl Group {
    /// Takes the time, and whether the tenant has used up its memory.
    pub(crate) fn set_conditions(&mut self, clock: Clock, full: bool) {
        self.clock = clock;
        let frozen = || self.backlog.frozen_max.unwrap_or(self.backlog.len() + IN_FLIGHT_WHEN_FULL);
        self.backlog.frozen_max = full.then(frozen);
    }

    /// Replaces the settings. Claims are kept.
    pub(crate) fn configure(&mut self, options: GroupOptions, extent: Extent) {
        let before = self.durable.options();
        Setting::changes(&before, &options).for_each(|change| self.change(change, extent));
        if (before.ordered, before.block_on_dead_letter) != (options.ordered, options.block_on_dead_letter) {
            self.rescan(extent);
        }
    }

    /// Forgets the backlog and every unclaimed slot, so that polls read the unfinished records again.
    pub(super) fn rescan(&mut self, extent: Extent) {
        self.backlog = Backlog::default();
        self.next = self.durable.position().unwrap_or(extent.start);
        for run in self.claims.within(0, u64::MAX).collect::<Vec<_>>() {
            match run.slot.state {
                State::Claimed { .. } => self.read_keys_first(run.start, run.end),
                _ => self.claims.remove_run(run.start, run.end),
            }
        }
        let options = self.durable.options();
        if options.block_on_dead_letter {
            self.backlog.unread[1] = self.durable.dead().clone();
        }
        for at in self.durable.redriven().clone() {
            if options.ordered {
                self.backlog.unread[1].insert(at, at + 1);
            }
            match self.durable.due_ms(at) {
                Some(due_ms) if self.claims.get(at).is_none() => self.delay(at, due_ms),
                _ => self.make_ready(at),
            }
        }
    }

    /// These claimed records hold their keys, which an ordered group has not read.
    pub(super) fn read_keys_first(&mut self, start: u64, end: u64) {
        if self.durable.options().ordered {
            self.backlog.unread[0].insert(start, end);
        }
    }

    /// Whether the group must not read on from the record `at`.
    pub(super) fn is_backlog_full(&self, at: u64) -> bool {
        self.backlog.frozen_max.is_some_and(|max| self.backlog.len() >= max) || self.is_backlog_at_limit(at)
    }

    /// The same, whatever memory the tenant has.
    pub(super) fn is_backlog_at_limit(&self, at: u64) -> bool {
        self.backlog.len() >= BACKLOG_MAX
            || self.durable.retries() >= RETRIES_MAX && at >= self.durable.retries_end()
    }

    /// Whether polls have passed the record.
    pub(super) fn has_reached(&self, at: u64) -> bool {
        at < self.next.max(self.durable.position().unwrap_or(0))
    }

    /// Logs when a nacked record is due, and sets it aside until then.
    pub(super) fn retry_after(&mut self, at: u64, delay: Duration, now: Tick, extent: Extent) {
        if delay.is_zero() {
            return self.change(Change::Due { at, due_ms: 1 }, extent);
        }
        // The clock is rounded down, which must not shorten the delay.
        let due_ms = self.clock.steady_ms(now + delay) + 1;
        self.change(Change::Due { at, due_ms }, extent);
        self.delay(at, due_ms);
    }

    pub(super) fn delay(&mut self, at: u64, due_ms: u64) {
        debug_assert!(!self.durable.is_finished(at), "only an unfinished record is delayed");
        self.claims.remove(at);
        if self.has_reached(at) {
            self.backlog.delayed.push(Reverse(Delayed { due_ms, at }));
        }
    }

    /// When a waiting poll could take the first delayed record.
    pub(super) fn next_due(&self, settings: &GroupSettings) -> Option<Tick> {
        let Reverse(first) = self.backlog.delayed.peek()?;
        let wanted = !self.waiting.is_empty() && self.claims.len() < settings.in_flight_max;
        wanted.then(|| self.clock.tick(first.due_ms))
    }

    /// Makes due records ready. Slots are larger than index entries, so this waits until a poll wants them.
    pub(super) fn wake_due(&mut self, now: Tick, settings: &GroupSettings) {
        for _ in 0..LAPSES_MAX {
            if self.next_due(settings).is_none_or(|due| due > now) {
                return;
            }
            self.backlog.delayed.pop().inspect(|Reverse(first)| self.make_ready(first.at));
        }
    }

    pub(super) fn make_ready(&mut self, at: u64) {
        if self.claims.get(at).is_none() && !self.durable.is_finished(at) {
            let attempts = self.durable.attempts(at);
            self.claims.set(at, Slot { attempts, state: State::Ready { reclaimed: false } });
        }
    }

    /// Passes the keys of finished records to the next records that wait for them.
    pub(super) fn release_keys(&mut self, finished: impl IntoIterator<Item = u64>) {
        if self.backlog.keys.held() == 0 {
            return;
        }
        for at in finished {
            if let Some(next) = self.backlog.keys.release(at, |next| self.durable.needs_key(next)) {
                self.make_ready(next);
            }
        }
    }

    /// Removes a record that was finished while it may have been delayed.
    pub(super) fn cancel_delay(&mut self, at: u64) {
        self.backlog.delayed.retain(|Reverse(delayed)| delayed.at != at);
    }

    /// Removes the records below `start`, which are gone.
    pub(super) fn trim_backlog(&mut self, start: u64) {
        self.backlog.delayed.retain(|Reverse(delayed)| delayed.at >= start);
        self.backlog.unread.iter_mut().for_each(|unread| unread.remove(0, start));
        self.release_keys(self.backlog.keys.holders_below(start));
    }

    /// Frees the memory that a burst has left unused.
    pub(crate) fn shrink_backlog(&mut self) {
        let Backlog { delayed, keys, .. } = &mut self.backlog;
        if delayed.capacity() > 4 * delayed.len() {
            delayed.shrink_to_fit();
        }
        keys.shrink(IN_FLIGHT_WHEN_FULL);
    }

    /// Returns the records that a poll may deliver, and sets aside those that are delayed or blocked.
    pub(crate) fn screen<'a>(
        &mut self,
        id: PollId,
        seen: impl Iterator<Item = Seen<'a>>,
        now: Tick,
        timeline: &Timeline,
        settings: &GroupSettings,
    ) -> Vec<Offset> {
        let Some(request) = self.reading.get_mut(&id) else { return Vec::new() };
        if self.backlog.scan.is_some_and(|scan| scan.poll == id && scan.from.is_none()) {
            request.reads_on = true;
            let first = request.wanted.first().map_or(0, |(first, _)| *first);
            self.learn_keys(first, seen);
            return Vec::new();
        }
        let (most, ordered) = (request.poll.max_records as usize, self.durable.options().ordered);
        // A worker isolates suspects itself, over all its shards.
        let isolates = request.poll.holder.is_none() && self.durable.retries() > 0;
        let mut taken = Vec::with_capacity(seen.size_hint().1.unwrap_or(0));
        let (mut reserved, mut set_aside) = (0..0, 0);
        for seen in seen {
            let at = seen.offset.0;
            let is_suspect = isolates && self.is_suspect(at, settings);
            if ordered || is_suspect || seen.entry.is_some_and(Entry::has_headers) {
                if !reserved.contains(&at) {
                    // A seek or a change of settings has taken the record from this poll.
                    let run =
                        self.claims.run_of(at).filter(|run| run.slot.state == State::Reserved { poll: id });
                    let Some(run) = run else { continue };
                    reserved = run.start..run.end;
                }
                if !self.admit(seen, ordered, self.clock.steady_ms(now), timeline)
                    || is_suspect && !self.start_trial(at, taken.is_empty())
                {
                    set_aside += 1;
                    continue;
                }
            }
            taken.push(seen.offset);
            if taken.len() == most || is_suspect {
                break;
            }
        }
        let surplus = if taken.len() < most { 2 * set_aside } else { set_aside };
        self.backlog.surplus = surplus.min(GROUP_POLL_RECORDS_MAX.into());
        if set_aside > 0 {
            self.reading.entry(id).and_modify(|request| request.reads_on = true);
        }
        taken
    }

    /// Whether the record may be delivered. If not, it moves to the backlog.
    fn admit(&mut self, seen: Seen<'_>, ordered: bool, now_ms: u64, timeline: &Timeline) -> bool {
        let (at, entry) = (seen.offset.0, seen.entry.and_then(Entry::decode).unwrap_or_default());
        if ordered {
            self.backlog.saw_keys = self.backlog.saw_keys.max(Some(entry.key.is_some()));
            let Backlog { keys, older, .. } = &mut self.backlog;
            if entry.key.is_some_and(|key| !keys.acquire(at, key) || older.sets_aside(at, key)) {
                self.claims.remove(at);
                return false;
            }
        }
        let due_ms = self.due_ms(seen, &entry, now_ms, timeline);
        due_ms.filter(|due_ms| *due_ms > now_ms).inspect(|due_ms| self.delay(at, *due_ms)).is_none()
    }

    /// When the record is due in steady time, if it has a delay of its own or from a nack.
    fn due_ms(&self, seen: Seen<'_>, entry: &Entry<'_>, now_ms: u64, timeline: &Timeline) -> Option<u64> {
        let nacked = self.durable.due_ms(seen.offset.0);
        if entry.headers.is_empty() || planted::is(Defect::DeliverAtIgnored) {
            return nacked;
        }
        // Headers from before the cluster checked them may be malformed, and then mean nothing.
        let published = entry.due_ms(timeline.without_steps(seen.appended_ms, now_ms)).unwrap_or_default();
        nacked.max(published.map(|wall_ms| timeline.steady_ms(wall_ms)))
    }

    /// When the record was appended or is due, whichever is later, in steady time.
    pub(super) fn ready_ms(&self, seen: Seen<'_>, now_ms: u64, timeline: &Timeline) -> u64 {
        let entry = seen.entry.and_then(Entry::decode).unwrap_or_default();
        let appended_ms = timeline.steady_ms(timeline.without_steps(seen.appended_ms, now_ms));
        appended_ms.max(self.due_ms(seen, &entry, now_ms, timeline).unwrap_or(0))
    }

    /// Moves the first unreached record to the backlog if it is delayed or blocked, and returns whether it did.
    pub(super) fn pass_if_held_back(&mut self, seen: Seen<'_>, now_ms: u64, timeline: &Timeline) -> bool {
        let (at, entry) = (seen.offset.0, seen.entry.and_then(Entry::decode).unwrap_or_default());
        let ordered = self.durable.options().ordered;
        let may_read_on = self.backlog.scan.is_none()
            && self.backlog.unread.iter().all(Ranges::is_empty)
            && !self.holders.is_waiting()
            && !self.backlog.is_frozen()
            && self.backlog.len() < SCOUTED_MAX;
        let is_held_back = self.due_ms(seen, &entry, now_ms, timeline) > Some(now_ms)
            || ordered && entry.key.is_some_and(|key| self.backlog.keys.is_taken(at, key));
        if may_read_on && is_held_back {
            self.next = at + 1;
            self.admit(seen, ordered, now_ms, timeline);
        }
        may_read_on && is_held_back
    }

    /// Takes the keys of unread records. A read that starts at `first` and lacks a record will never find it.
    fn learn_keys<'a>(&mut self, first: u64, seen: impl Iterator<Item = Seen<'a>>) {
        self.backlog.unread.iter_mut().for_each(|unread| unread.remove(first, first + 1));
        for Seen { offset: Offset(at), entry, .. } in seen {
            self.backlog.unread.iter_mut().for_each(|unread| unread.remove(at, at + 1));
            if let Some(key) = entry.and_then(Entry::decode).and_then(|entry| entry.key)
                && self.durable.needs_key(at)
                && !planted::is(Defect::KeyForgotten)
            {
                self.backlog.keys.acquire(at, key);
            }
        }
    }

    /// Whether records wait for their keys.
    pub(crate) fn has_blocked(&self) -> bool {
        self.backlog.keys.blocked() > 0
    }

    /// Whether the group is ordered, and has read only records without keys.
    pub(crate) fn lacks_keys(&self) -> bool {
        self.backlog.saw_keys == Some(false)
    }

    /// The size of the backlog, if that stops the group from reading on.
    pub(crate) fn stalled_at(&self) -> Option<usize> {
        self.backlog.stalled.then(|| self.backlog.len())
    }

    /// Describes the settings and the backlog. `next_due_ms` is in steady time.
    pub(crate) fn details(&self, now_ms: u64) -> Details {
        let indexed = self.backlog.delayed.iter().map(|Reverse(delayed)| delayed.due_ms);
        let unreached = self.durable.due_times_from(self.next.max(self.durable.position().unwrap_or(0)));
        let mut delayed = 0;
        let next_due_ms =
            indexed.chain(unreached).filter(|due_ms| *due_ms > now_ms).inspect(|_| delayed += 1).min();
        let dead = self.durable.dead().offsets().next().filter(|at| self.durable.needs_key(*at));
        Details {
            settings: self.durable.options(),
            committed: self.durable.position().map(Offset),
            first_dead_holder: dead.iter().chain(self.durable.redriven().first()).min().copied().map(Offset),
            nack_delay_max_ms: 0,
            delayed,
            next_due_ms,
            blocked: self.backlog.blocked() as u64,
            blocked_by: self.backlog.older.blocked_by(),
            awaited_shard: self.backlog.older.awaited_shard(),
            blocking_keys: self.backlog.keys.most_blocking(),
            stalled: self.backlog.stalled,
            lacks_keys: self.lacks_keys(),
            ..Details::default()
        }
    }
}
