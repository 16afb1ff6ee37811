//! Counts a group's ready, delayed and blocked records, and dates the first ready one. Sans-io. Scope: part of [`Group`].
//! Invariants: the scout passes a record only if a poll would set it aside too.

use std::ops::Range;
use std::time::Duration;

use felix_logstore::holes::Holes;
use felix_runtime::clock::{Tick, Timeline};
use felix_wire::client::group::status::RecordCounts;
use felix_wire::id::Offset;
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;

use super::{Clock, Extent, Group, Seen};

/// The least time between two reads of a group that is moving.
const SCOUT_EVERY: Duration = Duration::from_secs(1);
/// How long the age of one record stands for the records after it, and when a failed read is repeated.
const SIGHTING_TTL: Duration = Duration::from_secs(10);

/// The first ready record, when the scout last read it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sighting {
    offset: u64,
    /// When it was appended or became due, in steady time. `None` if it could not be read.
    ready_ms: Option<u64>,
    seen_at: Tick,
    shard_end: u64,
}

impl Group {
    /// The first unfinished record that no poll has reached.
    pub(super) fn first_unreached(&self, extent: Extent) -> u64 {
        let mut at = self.next.max(extent.start).max(self.durable.position().unwrap_or(0));
        loop {
            at = self.durable.unfinished_from(at);
            let Some(run) = self.claims.run_of(at) else { return at };
            at = run.end;
        }
    }

    /// The first record that awaits redelivery, or that no poll has reached.
    fn first_ready(&self, extent: Extent) -> Option<u64> {
        let owed =
            self.claims.first_ready().map(|run| run.start).into_iter().chain(self.claims.first_suspect());
        owed.chain([self.first_unreached(extent)]).min().filter(|at| *at < extent.end)
    }

    /// The record that the scout should read now, if any.
    pub(crate) fn unscouted(&self, now: Tick, extent: Extent) -> Option<u64> {
        let first = self.first_ready(extent)?;
        let is_due = |last: Sighting| match last.ready_ms {
            _ if last.offset != first => now >= last.seen_at + SCOUT_EVERY,
            Some(ready_ms) if ready_ms <= self.clock.steady_ms => false,
            // It could not be read, or not be passed.
            _ => now >= last.seen_at + SIGHTING_TTL,
        };
        self.sighting.is_none_or(is_due).then_some(first)
    }

    /// Takes the records that the scout has read from the offset `from`. Returns those that it should read next.
    pub(crate) fn scouted(
        &mut self,
        from: u64,
        seen: &[Seen<'_>],
        timeline: &Timeline,
        now: Tick,
        extent: Extent,
    ) -> Range<u64> {
        let now_ms = self.clock.steady_ms(now);
        let sighting =
            |offset, ready_ms| Some(Sighting { offset, ready_ms, seen_at: now, shard_end: extent.end });
        self.sighting = sighting(from, None);
        let mut has_passed = false;
        for &seen in seen {
            let at = seen.offset.0;
            if at == self.first_unreached(extent) && self.pass_if_held_back(seen, now_ms, timeline) {
                has_passed = true;
            } else if !has_passed || at >= self.first_unreached(extent) {
                let first = if has_passed { self.first_unreached(extent) } else { from };
                self.sighting = sighting(first, Some(self.ready_ms(seen, now_ms, timeline)));
                return 0..0;
            }
        }
        let next = self.first_unreached(extent);
        if has_passed {
            next..extent.end.min(next.saturating_add(GROUP_POLL_RECORDS_MAX.into()))
        } else {
            0..0
        }
    }

    /// The group's records by state.
    pub(crate) fn counts(&self, clock: Clock, extent: Extent, holes: &Holes) -> RecordCounts {
        let position = self.durable.position().unwrap_or(0).max(extent.start);
        let unreached = self.first_unreached(extent).min(extent.end);
        let dead_ahead: u64 =
            self.durable.dead().within(position, u64::MAX).map(|(start, end)| end - start).sum();
        let ahead = Offset(unreached)..Offset(extent.end);
        // An earlier leader has marked the holes that it passed as done, and they must not be subtracted twice.
        let passed_holes: u64 =
            holes.within(ahead.clone()).map(|hole| self.durable.done_within(hole.start.0, hole.end.0)).sum();
        let offsets = unreached.saturating_sub(position) + holes.count_records(ahead) + passed_holes;
        let unfinished = offsets.saturating_sub(self.durable.done_ahead() + dead_ahead)
            + self.durable.redriven().len() as u64;
        let nacked =
            self.durable.due_times_from(unreached).filter(|due_ms| *due_ms > clock.steady_ms).count();
        let delayed = (self.backlog.not_due(clock.steady_ms) + nacked) as u64;
        let (in_flight, blocked) = (self.claims.counts().in_flight as u64, self.backlog.blocked() as u64);
        let waiting = unfinished.saturating_sub(in_flight + delayed + blocked);
        let ready = waiting.min(self.deliverable_max(clock.steady_ms));
        let ready_ms = if ready == 0 { Some(clock.steady_ms) } else { self.oldest_ready_ms(clock, extent) };
        RecordCounts {
            ready,
            in_flight,
            delayed,
            blocked: blocked + waiting - ready,
            dead_letters: self.durable.dead().len(),
            oldest_ready_age_ms: ready_ms.map(|ready_ms| clock.steady_ms.saturating_sub(ready_ms)),
        }
    }

    fn oldest_ready_ms(&self, clock: Clock, extent: Extent) -> Option<u64> {
        let is_current = |last: &Sighting| {
            // A busy group moves on between two reads. Its backlog is about as old, unless it has been drained since.
            self.first_ready(extent).is_some_and(|first| {
                first == last.offset || first < last.shard_end && clock.now < last.seen_at + SIGHTING_TTL
            })
        };
        let due_ms = self.backlog.first_due_ms().filter(|due_ms| *due_ms <= clock.steady_ms);
        self.sighting.filter(is_current).and_then(|last| last.ready_ms).into_iter().chain(due_ms).min()
    }
}
