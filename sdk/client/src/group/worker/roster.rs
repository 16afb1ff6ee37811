//! A worker's claims, without any I/O. Scope: per worker.
//! Owns: which record may start, and what to report to each shard.
//! Invariants: a record never starts while it is running here; a suspect runs alone, and only once its shard knows; each
//! shard has one report in flight; a settlement is repeated until it has an outcome, and a lost claim is not settled.
//! Not here: sending reports (`report`), running handlers (`run`).

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use felix_wire::client::group::claims::{ClaimAction, ClaimOutcome, HEARTBEAT};
use felix_wire::client::group::jobs::cut_reason;
use felix_wire::error_code::RetryClass;
use felix_wire::id::Offset;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;

use super::report::{Report, Response, Update, fitting_reasons};
use crate::group::prefetch::Held;
use crate::group::{Claim, Polled};

/// Heartbeats continue for this long after a shard's last claim, because registering again costs the broker a write.
const LINGER: Duration = Duration::from_secs(3);

/// Identifies one delivery. A restarted broker can grant the same claim twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key {
    shard: u32,
    serial: u64,
}

/// A record whose handler may start.
pub(super) struct Start {
    pub key: Key,
    pub polled: Polled,
    pub lost: watch::Receiver<bool>,
}

/// How a claim ended. `outcome` is `None` if it could not be settled.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ended {
    pub update: Update,
    pub outcome: Option<ClaimOutcome>,
}

/// Whether a record may run beside others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    Pending,
    Clear,
    Suspect,
    Isolated,
}

struct Entry {
    update: Update,
    /// Why its handler failed.
    reason: Option<Box<str>>,
    check: Check,
    /// Until its handler starts.
    polled: Option<Polled>,
    /// Counts against the worker's concurrency.
    place: Option<OwnedSemaphorePermit>,
    /// The claim has certainly lasted for the visibility timeout from this time.
    confirmed: Instant,
    lost: watch::Sender<bool>,
    /// The next report must include it.
    changed: bool,
}

impl Entry {
    fn is_finished(&self) -> bool {
        !matches!(self.update.action, ClaimAction::Hold | ClaimAction::Isolate)
    }
}

struct InFlight {
    serials: Vec<u64>,
    sent_at: Instant,
}

struct Shard {
    entries: BTreeMap<u64, Entry>,
    in_flight: Option<InFlight>,
    /// Some entry has changed.
    changed: bool,
    /// The next report lists every claim.
    heartbeat: bool,
    heartbeat_at: Instant,
    interval: Duration,
    visibility: Duration,
    awaited: bool,
    /// Records that arrive before this may have been released, because a complete list overtook them.
    doubted_until: Instant,
    used_at: Instant,
}

/// The claims that a worker holds.
#[derive(Default)]
pub(super) struct Roster {
    shards: BTreeMap<u32, Shard>,
    serials: u64,
    waiting: VecDeque<Key>,
    /// The records whose handlers run, by shard and offset.
    running: HashMap<(u32, Offset), Key>,
    /// The suspect that runs next, or is running.
    suspect: Option<Key>,
    /// No more records will arrive.
    closing: bool,
    ended: Vec<Ended>,
}

impl Roster {
    /// Whether every shard has had its last report.
    pub fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    /// The number of unsettled claims.
    pub fn claims(&self) -> usize {
        self.shards.values().map(|shard| shard.entries.len()).sum()
    }

    /// Adds a record that a poll has just claimed for `visibility`.
    pub fn claimed(&mut self, held: Held, visibility: Duration, now: Instant) {
        let Held { delivery, entry, source, place } = held;
        let claim = delivery.claim;
        if let Some(&earlier) = self.running.get(&(claim.shard, claim.offset)) {
            self.end(earlier, Some(ClaimOutcome::Lost));
        }
        let interval = HEARTBEAT.min(visibility / 3);
        let shard = self.shards.entry(claim.shard).or_insert_with(|| Shard {
            entries: BTreeMap::new(),
            in_flight: None,
            changed: false,
            // The group's settings may have changed, and the response has the current timeout.
            heartbeat: true,
            heartbeat_at: now + interval,
            interval,
            visibility,
            awaited: false,
            doubted_until: now,
            used_at: now,
        });
        let needs_check = claim.attempts > 1 || now < shard.doubted_until;
        let entry = Entry {
            update: Update { claim, action: ClaimAction::Hold },
            reason: None,
            check: if needs_check { Check::Pending } else { Check::Clear },
            polled: Some(Polled { delivery, entry, source }),
            place: Some(place),
            confirmed: now,
            lost: watch::Sender::new(false),
            changed: needs_check,
        };
        self.serials += 1;
        shard.entries.insert(self.serials, entry);
        shard.changed |= needs_check;
        shard.used_at = now;
        self.waiting.push_back(Key { shard: claim.shard, serial: self.serials });
    }

    /// The next record to run, if any may start now.
    pub fn start(&mut self) -> Option<Start> {
        let entry = |key: &Key| &self.shards[&key.shard].entries[&key.serial];
        let may_start = |key: &Key| match entry(key).check {
            Check::Pending => false,
            _ => !self.running.contains_key(&(key.shard, entry(key).update.claim.offset)),
        };
        let place = self
            .waiting
            .iter()
            .position(|key| self.suspect.map_or_else(|| may_start(key), |suspect| suspect == *key))?;
        let key = self.waiting[place];
        if entry(&key).check == Check::Suspect {
            self.suspect = Some(key);
            if self.running.is_empty() && entry(&key).update.action == ClaimAction::Hold {
                self.set(key, ClaimAction::Isolate);
            }
            return None;
        }
        self.waiting.remove(place);
        let entry = self.shards.get_mut(&key.shard)?.entries.get_mut(&key.serial)?;
        self.running.insert((key.shard, entry.update.claim.offset), key);
        Some(Start { key, polled: entry.polled.take()?, lost: entry.lost.subscribe() })
    }

    /// A handler has ended. Its claim is settled, unless it was lost.
    pub fn finished(&mut self, key: Key, claim: Claim, action: ClaimAction) {
        self.running.remove(&(claim.shard, claim.offset));
        // Until its settlement arrives, another job's crash would still dead-letter a suspect.
        let is_lost =
            self.shards.get(&key.shard).is_none_or(|shard| !shard.entries.contains_key(&key.serial));
        self.suspect.take_if(|suspect| *suspect == key && is_lost);
        self.set(key, action);
    }

    /// Notes why a handler failed, for the settlement of its claim.
    pub fn set_reason(&mut self, key: Key, reason: &str) {
        if let Some(entry) =
            self.shards.get_mut(&key.shard).and_then(|shard| shard.entries.get_mut(&key.serial))
        {
            entry.reason = Some(cut_reason(reason).into());
        }
    }

    /// No more records will arrive. With `release`, those that have not started are returned.
    pub fn close(&mut self, release: bool) {
        self.closing = true;
        while let Some(&key) = self.waiting.front().filter(|_| release) {
            self.release_waiting(key);
        }
    }

    fn release_waiting(&mut self, key: Key) {
        self.stop_waiting(key);
        self.set(key, ClaimAction::Release);
    }

    fn stop_waiting(&mut self, key: Key) {
        self.waiting.retain(|waiting| *waiting != key);
        self.suspect.take_if(|suspect| *suspect == key);
    }

    fn set(&mut self, key: Key, action: ClaimAction) {
        let Some(shard) = self.shards.get_mut(&key.shard) else { return };
        if let Some(entry) = shard.entries.get_mut(&key.serial) {
            (entry.update.action, entry.changed, shard.changed) = (action, true, true);
        }
    }

    fn end(&mut self, key: Key, outcome: Option<ClaimOutcome>) {
        let Some(entry) = self.shards.get_mut(&key.shard).and_then(|shard| shard.entries.remove(&key.serial))
        else {
            return;
        };
        if entry.polled.is_some() {
            self.stop_waiting(key);
        }
        if entry.is_finished() {
            self.suspect.take_if(|suspect| *suspect == key);
        } else {
            entry.lost.send_replace(true);
        }
        self.ended.push(Ended { update: entry.update, outcome });
    }

    /// The claims that have ended since the last call.
    pub fn take_ended(&mut self) -> Vec<Ended> {
        std::mem::take(&mut self.ended)
    }

    /// When [`Self::due`] must be called next.
    pub fn next_timeout(&self) -> Option<Instant> {
        self.shards.values().map(|shard| shard.heartbeat_at).min()
    }

    /// The reports to send now. Pass each response to [`Self::handle_response`].
    pub fn due(&mut self, now: Instant) -> Vec<Report> {
        let mut expired = Vec::new();
        for (&index, shard) in self.shards.iter_mut().filter(|(_, shard)| shard.heartbeat_at <= now) {
            // The previous heartbeat is still waiting for its turn.
            let is_stuck = std::mem::replace(&mut shard.heartbeat, true);
            shard.heartbeat_at = now + shard.interval;
            for (&serial, entry) in &mut shard.entries {
                if is_stuck && entry.is_finished() {
                    entry.place = None;
                }
                // The claim stays listed, because a broker that was down for longer still accepts it.
                if !entry.is_finished() && now - entry.confirmed >= shard.visibility {
                    entry.lost.send_replace(true);
                    expired.extend(entry.polled.is_some().then_some(Key { shard: index, serial }));
                }
            }
        }
        expired.into_iter().for_each(|key| self.release_waiting(key));
        self.shards.iter_mut().filter_map(|(index, shard)| shard.report(*index, self.closing, now)).collect()
    }

    /// Applies the response to a report.
    pub fn handle_response(&mut self, report: &Report, response: &Response, now: Instant) {
        let Some(shard) = self.shards.get_mut(&report.shard) else { return };
        let Some(InFlight { serials, sent_at }) = shard.in_flight.take() else { return };
        if let Some(visibility) = response.visibility {
            (shard.visibility, shard.interval) =
                (visibility, (visibility / 3).clamp(Duration::from_millis(1), HEARTBEAT));
            shard.heartbeat_at = shard.heartbeat_at.min(sent_at + shard.interval);
        }
        shard.awaited = response.awaited;
        if shard.awaited {
            shard.doubted_until = now + LINGER;
        }
        let is_fatal = response
            .error
            .iter()
            .any(|error| error.retry_class() == RetryClass::Fatal || error.is_not_found());
        let mut ended = Vec::new();
        for (place, (serial, sent)) in serials.into_iter().zip(&report.updates).enumerate() {
            let Some(entry) = shard.entries.get_mut(&serial) else { continue };
            let outcome = response.outcomes.get(place).copied();
            entry.check = match (outcome, sent.action) {
                (None, _) => entry.check,
                (Some(ClaimOutcome::Held | ClaimOutcome::Suspect), ClaimAction::Isolate) => Check::Isolated,
                (Some(ClaimOutcome::Suspect), _) => Check::Suspect,
                (Some(ClaimOutcome::Held), _) => Check::Clear,
                (Some(_), _) => {
                    ended.push((serial, outcome));
                    continue;
                }
            };
            if outcome.is_some() {
                entry.confirmed = sent_at;
            }
            if entry.is_finished() && entry.update == *sent {
                // The next heartbeat repeats the settlement. Meanwhile, other shards can use its handler.
                entry.place = None;
                self.suspect.take_if(|suspect| suspect.serial == serial);
                let is_hopeless = outcome.is_some() || now - entry.confirmed >= shard.visibility;
                ended.extend((is_fatal || self.closing && is_hopeless).then_some((serial, None)));
            }
        }
        if report.leave && !shard.awaited && shard.entries.is_empty() {
            self.shards.remove(&report.shard);
        }
        ended
            .into_iter()
            .for_each(|(serial, outcome)| self.end(Key { shard: report.shard, serial }, outcome));
    }
}

impl Shard {
    fn report(&mut self, shard: u32, closing: bool, now: Instant) -> Option<Report> {
        let leave = self.entries.is_empty() && (closing || now >= self.used_at + LINGER);
        let all = self.heartbeat || self.awaited || leave;
        if self.in_flight.is_some() || !(all || self.changed) {
            return None;
        }
        (self.heartbeat, self.changed) = (false, false);
        let listed = self.entries.iter_mut().filter_map(|(serial, entry)| {
            (std::mem::take(&mut entry.changed) || all).then_some((*serial, entry.update))
        });
        let (serials, updates): (Vec<u64>, _) = listed.unzip();
        let entries = serials.iter().map(|serial| &self.entries[serial]);
        let reasons = entries.filter_map(|entry| Some((entry.update.claim, entry.reason.as_deref()?)));
        let reasons = fitting_reasons(reasons.collect());
        self.in_flight = Some(InFlight { serials, sent_at: now });
        Some(Report { shard, updates, complete: self.awaited, leave, reasons, token: None })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ClaimAction::{Ack, Hold, Isolate};
    use ClaimOutcome::{Held as Extended, Lost, Settled, Suspect};
    use tokio::sync::Semaphore;

    use super::*;
    use crate::Delivery;

    const VISIBILITY: Duration = Duration::from_secs(30);

    fn add(roster: &mut Roster, offset: u64, attempts: u32, now: Instant) {
        let claim = Claim { shard: 0, offset: Offset(offset), attempts, lease: None };
        let delivery = Delivery { claim, payload: "job".into(), skipped: 0, appended_at: None };
        let place = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        roster.claimed(Held { delivery, entry: None, source: Default::default(), place }, VISIBILITY, now);
    }

    fn ack(roster: &mut Roster, started: &Start) {
        roster.finished(started.key, started.polled.delivery.claim, Ack);
    }

    /// Answers the one report that is due, and returns its actions.
    fn respond(roster: &mut Roster, outcomes: &[ClaimOutcome], now: Instant) -> Vec<ClaimAction> {
        let report = roster.due(now).remove(0);
        assert!(roster.due(now).is_empty());
        let response = Response { outcomes: outcomes.to_vec(), ..Response::default() };
        roster.handle_response(&report, &response, now);
        report.updates.iter().map(|update| update.action).collect()
    }

    #[test]
    fn a_redelivered_record_waits_for_its_running_handler() {
        let (mut roster, now) = (Roster::default(), Instant::now());
        add(&mut roster, 7, 1, now);
        let first = roster.start().unwrap();
        add(&mut roster, 7, 1, now);
        assert!(roster.start().is_none() && *first.lost.borrow());
        assert_eq!(roster.take_ended()[0].outcome, Some(Lost));
        ack(&mut roster, &first);
        assert!(roster.start().is_some());
        assert_eq!(respond(&mut roster, &[Extended], now), [Hold], "the lost claim is not settled");
    }

    #[test]
    fn a_suspect_runs_alone_once_its_shard_knows() {
        let (mut roster, now) = (Roster::default(), Instant::now());
        add(&mut roster, 0, 5, now);
        add(&mut roster, 1, 1, now);
        let neighbour = roster.start().unwrap();
        respond(&mut roster, &[Suspect, Extended], now);
        add(&mut roster, 2, 1, now);
        assert!(roster.start().is_none() && roster.due(now).is_empty());
        ack(&mut roster, &neighbour);
        assert!(roster.start().is_none());
        assert_eq!(respond(&mut roster, &[Suspect, Settled], now), [Isolate, Ack]);
        let suspect = roster.start().unwrap();
        assert!(roster.start().is_none());
        ack(&mut roster, &suspect);
        assert!(roster.start().is_none());
        respond(&mut roster, &[Settled], now);
        assert_eq!(roster.start().unwrap().polled.delivery.claim.offset, Offset(2));
    }

    #[test]
    fn an_outage_warns_the_handler_and_its_result_is_still_repeated() {
        let (mut roster, now) = (Roster::default(), Instant::now());
        add(&mut roster, 0, 1, now);
        let started = roster.start().unwrap();
        respond(&mut roster, &[], now + VISIBILITY / 2);
        assert!(!*started.lost.borrow());
        respond(&mut roster, &[], now + VISIBILITY);
        assert!(*started.lost.borrow());
        ack(&mut roster, &started);
        assert_eq!(respond(&mut roster, &[], now + VISIBILITY), [Ack]);
        assert_eq!(respond(&mut roster, &[Settled], now + VISIBILITY + HEARTBEAT), [Ack]);
        assert_eq!(respond(&mut roster, &[], now + VISIBILITY + HEARTBEAT), []);
        assert!(roster.is_empty());
    }

    #[test]
    fn only_a_list_made_for_the_new_leader_is_complete() {
        let (mut roster, now) = (Roster::default(), Instant::now());
        add(&mut roster, 0, 1, now);
        let early = roster.due(now).remove(0);
        add(&mut roster, 1, 1, now);
        roster.handle_response(&early, &Response { awaited: true, ..Response::default() }, now);
        let next = roster.due(now).remove(0);
        assert_eq!((early.complete, next.complete, next.updates.len()), (false, true, 2));
        add(&mut roster, 2, 1, now);
        assert_eq!(
            std::iter::from_fn(|| roster.start()).count(),
            2,
            "a record that the list lacks is checked first"
        );
    }
}
