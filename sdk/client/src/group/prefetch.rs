//! The prefetch buffer: records that are claimed but not yet delivered, without any I/O. Scope: per consumer.
//! Invariants: a waiting claim is extended or released, so waiting never counts as a failed attempt; no poll starts while
//! releases are in flight, and a poll that started before them is released too, so each shard stays in order.
//! Not here: sending extensions and releases (`buffer`).

use std::collections::{HashMap, VecDeque};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use felix_wire::id::{LeaseId, Offset};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::group::ids::Source;
use crate::group::{Claim, Delivery, Polled};
use crate::record::Record;

/// How often the buffer is checked per visibility timeout. A claim is first extended after one such interval.
pub(super) const CHECKS_PER_TIMEOUT: u32 = 32;
/// How long records may wait in a buffer that has grown.
pub(super) const SURPLUS_AGE: Duration = Duration::from_secs(2);

/// Who takes records from the buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Taker {
    /// Application code, which may hang or crash on a record and may extend claims itself.
    Application,
    /// A worker or the CLI. They hold their claims for as long as they run.
    Managed,
}

/// A record and its share of the prefetch limit.
pub(crate) struct Held {
    pub(crate) delivery: Delivery,
    /// Set if the record has metadata.
    pub(crate) entry: Option<Bytes>,
    pub(crate) source: Source,
    pub(crate) place: OwnedSemaphorePermit,
}

impl Held {
    /// Decodes the record and frees its permit.
    pub(crate) fn decode(self) -> (Delivery, Record) {
        Polled { delivery: self.delivery, entry: self.entry, source: self.source }.decode()
    }
}

/// Permission to start a poll.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Ticket {
    epoch: u64,
    /// The last poll returned a suspect, so ask for one record only.
    pub(super) single: bool,
}

/// When a claim was made or last extended.
#[derive(Debug, Clone, Copy)]
enum Age {
    Claimed(Instant),
    Extended(Instant),
}

#[derive(Debug, Default)]
struct Shard {
    last_offset: Option<Offset>,
    empty_polls: u32,
}

/// Holds prefetched records, and decides which claims to extend or release.
pub(super) struct Prefetch {
    taker: Taker,
    waiting: VecDeque<(Held, Age)>,
    /// Delivered records whose claims are still extended here.
    kept: Vec<(Claim, Age)>,
    shards: HashMap<u32, Shard>,
    ticket: Ticket,
    /// No poll starts until the taker finds the buffer empty.
    paused: bool,
    closed: bool,
    /// Since when nothing has been taken from a non-empty buffer.
    stalled_since: Option<Instant>,
    /// The broker may have forgotten the claims. Extending them shows whether it has.
    doubted: bool,
    suspects_restart: bool,
    /// Offsets went back without a restart, as they often do in an ordered group. Now only a repeated claim raises doubt.
    had_false_alarm: bool,
    extending: bool,
    to_release: Vec<Claim>,
    releasing: usize,
}

impl Prefetch {
    pub(super) fn new(taker: Taker) -> Self {
        Self {
            taker,
            waiting: VecDeque::new(),
            kept: Vec::new(),
            shards: HashMap::new(),
            ticket: Ticket::default(),
            paused: false,
            closed: false,
            stalled_since: None,
            doubted: false,
            suspects_restart: false,
            had_false_alarm: false,
            extending: false,
            to_release: Vec::new(),
            releasing: 0,
        }
    }

    /// A ticket, if a poll may start now.
    pub(super) fn ticket(&self) -> Option<Ticket> {
        (!self.paused && !self.is_releasing()).then_some(self.ticket)
    }

    pub(super) fn is_releasing(&self) -> bool {
        self.releasing > 0 || !self.to_release.is_empty()
    }

    /// Adds the result of a poll.
    ///
    /// A record within two attempts of `attempts_max` is a suspect: it may be crashing the application. Nothing waits behind
    /// a suspect, or every crash would count against those records too and dead-letter them with it.
    pub(super) fn push(
        &mut self,
        ticket: Ticket,
        shard: u32,
        mut records: Vec<Held>,
        attempts_max: Option<u32>,
        now: Instant,
    ) {
        let shard = self.shards.entry(shard).or_default();
        let Some(first) = records.first().map(|held| held.delivery.claim) else {
            shard.empty_polls = shard.empty_polls.saturating_add(1);
            return;
        };
        // A repeated first attempt suggests that the broker has restarted.
        let repeated = first.attempts == 1 && shard.last_offset >= Some(first.offset);
        *shard = Shard { last_offset: records.last().map(|held| held.delivery.claim.offset), empty_polls: 0 };
        if self.closed || ticket.epoch != self.ticket.epoch {
            return self.release(records);
        }
        let is_buffered = || self.waiting.iter().any(|(held, _)| held.delivery.claim == first);
        self.doubted |=
            if self.had_false_alarm { is_buffered() } else { repeated && !self.waiting.is_empty() };
        self.suspects_restart |= repeated && self.doubted;
        let suspect = attempts_max.filter(|_| self.taker == Taker::Application).and_then(|max| {
            records.iter().position(|held| held.delivery.claim.attempts >= max.saturating_sub(2).max(2))
        });
        self.ticket.single = suspect.is_some();
        if let Some(suspect) = suspect {
            self.release(records.split_off(suspect + 1));
            self.ticket.epoch += 1;
            self.paused = true;
        }
        self.waiting.extend(records.into_iter().map(|held| (held, Age::Claimed(now))));
    }

    /// Takes the next record; `None` if the buffer is empty. With `keep`, its claim is extended until `forget_kept`.
    pub(super) fn pop(&mut self, keep: bool) -> Poll<Option<Held>> {
        self.stalled_since = None;
        // Our extension could overtake a longer one of the application's, and a suspect could crash it before the records
        // behind the suspect are released.
        let busy = self.extending || self.ticket.single && self.is_releasing();
        if self.taker == Taker::Application && busy && !self.waiting.is_empty() {
            return Poll::Pending;
        }
        let Some((held, age)) = self.waiting.pop_front() else {
            self.paused = false;
            return Poll::Ready(None);
        };
        if keep {
            self.kept.push((held.delivery.claim, age));
        }
        Poll::Ready(Some(held))
    }

    /// The oldest `count` kept records are settled. Earlier empty polls no longer show that a shard is drained.
    pub(super) fn forget_kept(&mut self, count: usize) {
        self.kept.drain(..count.min(self.kept.len()));
        self.shards.values_mut().for_each(|shard| shard.empty_polls = 0);
    }

    /// How many shards are drained. That takes two empty polls: a broker that shuts down cuts one short.
    pub(super) fn drained_shards(&self) -> usize {
        self.shards.values().filter(|shard| shard.empty_polls >= 2).count()
    }

    /// The broker refused a settlement as stale.
    pub(super) fn doubt(&mut self) {
        self.doubted = true;
    }

    pub(super) fn is_doubted(&self) -> bool {
        self.doubted
    }

    /// The claims to extend now; call [`Self::extended`] afterwards. An application that has taken nothing for a whole
    /// timeout may hang, so its records are released to other consumers instead.
    pub(super) fn due(&mut self, visibility: Duration, now: Instant) -> Vec<Claim> {
        if self.taker == Taker::Application
            && !self.waiting.is_empty()
            && now - *self.stalled_since.get_or_insert(now) >= visibility
        {
            self.release_waiting();
            self.paused = true;
        }
        let all = std::mem::take(&mut self.doubted);
        let waiting = self.waiting.iter_mut().map(|(held, age)| (held.delivery.claim, age));
        let mut due = Vec::new();
        for (claim, age) in self.kept.iter_mut().map(|(claim, age)| (*claim, age)).chain(waiting) {
            let due_at = match *age {
                Age::Claimed(at) => at + visibility / CHECKS_PER_TIMEOUT,
                Age::Extended(at) => at + visibility / 3,
            };
            if all || due_at <= now {
                *age = Age::Extended(now);
                due.push(claim);
            }
        }
        self.extending = !due.is_empty();
        due
    }

    /// The extensions have finished, and the broker did not know the `stale` claims. It will deliver those records again, so
    /// the buffer starts over rather than deliver them twice.
    pub(super) fn extended(&mut self, mut stale: Vec<Claim>) {
        self.extending = false;
        self.had_false_alarm |= std::mem::take(&mut self.suspects_restart) && stale.is_empty();
        stale.sort_unstable();
        let before = self.waiting.len();
        // A restarted broker may have granted an identical claim since. That one is valid and must be released.
        self.waiting.retain(|(held, age)| {
            matches!(age, Age::Claimed(_)) || stale.binary_search(&held.delivery.claim).is_err()
        });
        if self.waiting.len() < before {
            self.release_waiting();
        }
    }

    /// Starts over if the taker has slowed down after the buffer grew beyond `base`, so that others can have the records.
    pub(super) fn release_surplus(&mut self, base: usize, now: Instant) {
        let is_old = |(_, age): &(Held, Age)| !matches!(age, Age::Claimed(at) if now < *at + SURPLUS_AGE);
        if self.waiting.len() > base && self.waiting.front().is_some_and(is_old) {
            self.release_waiting();
        }
    }

    /// Releases the records of a lease that is ending.
    pub(super) fn release_lease(&mut self, lease: LeaseId) {
        let (ended, rest): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|(held, _)| held.delivery.claim.lease == Some(lease));
        self.waiting = rest;
        self.release(ended.into_iter().map(|(held, _)| held));
    }

    /// Releases everything, including the results of polls still in flight.
    pub(super) fn close(&mut self) {
        self.closed = true;
        self.release_waiting();
        self.to_release.extend(self.kept.drain(..).map(|(claim, _)| claim));
    }

    fn release_waiting(&mut self) {
        self.ticket.epoch += 1;
        self.shards.clear();
        self.to_release.extend(self.waiting.drain(..).map(|(held, _)| held.delivery.claim));
    }

    pub(super) fn release(&mut self, records: impl IntoIterator<Item = Held>) {
        self.to_release.extend(records.into_iter().map(|held| held.delivery.claim));
    }

    /// The claims to release now; call [`Self::released`] for each.
    pub(super) fn take_releases(&mut self) -> Vec<Claim> {
        self.releasing += self.to_release.len();
        std::mem::take(&mut self.to_release)
    }

    pub(super) fn released(&mut self) {
        self.releasing -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Semaphore;

    use super::*;

    fn poll(prefetch: &mut Prefetch, offset: u64) -> Claim {
        let claim = Claim { shard: 0, offset: Offset(offset), attempts: 1, lease: None };
        let delivery = Delivery { claim, payload: "job".into(), skipped: 0, appended_at: None };
        let place = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let held = Held { delivery, entry: None, source: Source::default(), place };
        prefetch.push(Ticket::default(), 0, vec![held], None, Instant::now());
        claim
    }

    #[test]
    fn offsets_that_keep_going_back_extend_the_claims_only_once() {
        let mut prefetch = Prefetch::new(Taker::Managed);
        let extended = [9, 8, 7, 6, 9].map(|offset| {
            poll(&mut prefetch, offset);
            let due = prefetch.due(Duration::from_secs(36_000), Instant::now());
            prefetch.extended(Vec::new());
            due.len()
        });
        assert_eq!(extended, [0, 2, 0, 0, 5]);
    }

    #[test]
    fn a_claim_granted_again_during_a_failed_extension_is_released() {
        let mut prefetch = Prefetch::new(Taker::Managed);
        let claim = poll(&mut prefetch, 7);
        let extending = prefetch.due(Duration::ZERO, Instant::now());
        poll(&mut prefetch, 7);
        prefetch.extended(extending);
        assert_eq!(prefetch.take_releases(), [claim]);
    }
}
