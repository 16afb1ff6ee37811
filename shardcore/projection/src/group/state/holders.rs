//! Workers whose claims outlive a change of leader or lease. Sans-io. Scope: part of [`Group`].
//! Owns: when each holder was last heard from, and which holders the group is waiting for.
//! Invariants: a holder is logged before it gets a record; nothing is delivered while a holder is awaited, so its records
//! neither run twice nor get overtaken; only a claim's own holder can update it.
//!
//! A holder lists its claims twice a second, and is removed when it has been idle for 3 s or silent for 8 s.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::planted::{self, Defect};
use felix_wire::client::group::claims::{
    ClaimAction, ClaimOutcome, ClaimReport, ClaimUpdate, ClaimsResponse, NO_HOLDER,
};
use felix_wire::client::group::details::Backoff;
use felix_wire::id::HolderId;

use super::{Extent, Group, Nack};
use crate::group::claims::{ConnectionId, Holding, Run, Slot, State};
use crate::group::record::Change;
use crate::group::{GRACE_MAX, GRACE_MIN, GroupSettings, POLLS_MAX};

/// A worker's report, and where it came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub report: ClaimReport,
    pub connection: ConnectionId,
    pub member: Option<Box<[u8]>>,
    /// The disk is full, so settlements only extend their claims.
    pub read_only: bool,
    /// The stream's retention age.
    pub retention_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Holders {
    seen: BTreeMap<HolderId, Tick>,
    /// When to look for silent holders.
    check_at: Option<Tick>,
    /// Until when each may still send its complete list.
    awaited: BTreeMap<HolderId, Tick>,
    /// An earlier leader may have delivered the records below this.
    inherited_end: u64,
}

impl Holders {
    pub(crate) fn is_waiting(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Whether an awaited holder may be running a record that has no claim here.
    pub(crate) fn may_be_held(&self, at: u64) -> bool {
        self.is_waiting() && at < self.inherited_end
    }

    pub(crate) fn next_deadline(&self) -> Option<Tick> {
        self.check_at
    }

    /// No earlier claim is valid any more.
    pub(crate) fn void(&mut self) {
        (self.awaited, self.inherited_end) = Default::default();
    }

    fn check_by(&mut self, at: Tick) {
        self.check_at = Some(self.check_at.map_or(at, |known| known.min(at)));
    }

    fn wait_for(&mut self, holder: HolderId, until: Tick) {
        self.awaited.entry(holder).or_insert(until);
        self.check_by(until);
    }
}

impl Group {
    /// Starts the grace period of a group that was just replayed.
    pub(crate) fn await_holders(&mut self, now: Tick, found_end: u64) {
        self.holders.inherited_end = found_end;
        for (holder, grace_ms) in self.durable.holders() {
            let grace = Duration::from_millis(if planted::is(Defect::NoGrace) { 0 } else { *grace_ms });
            self.holders.seen.insert(*holder, now);
            self.holders.wait_for(*holder, now + grace.min(GRACE_MAX));
        }
    }

    /// Notes that a holder has claims that last for `visibility`. Beyond `POLLS_MAX` holders, it is not logged, so its
    /// claims end with this leader, like those of a plain poll.
    pub(super) fn register(&mut self, holder: HolderId, visibility: Duration, now: Tick, extent: Extent) {
        if !self.durable.holders().contains_key(&holder) {
            if self.holders.seen.len() >= POLLS_MAX {
                return;
            }
            let grace_ms = visibility.clamp(GRACE_MIN, GRACE_MAX).as_millis() as u64;
            self.change(Change::Holder { holder, grace_ms }, extent);
        }
        self.holders.seen.insert(holder, now);
        self.holders.check_by(now + GRACE_MAX);
    }

    fn unregister(&mut self, holder: HolderId, extent: Extent) {
        self.holders.seen.remove(&holder);
        if self.durable.holders().contains_key(&holder) {
            self.change(Change::Holder { holder, grace_ms: 0 }, extent);
        }
    }

    /// A new lease or instance wants to take over a run of claims. Returns true if they stay with their holder for now: they
    /// end only if it does not list them in time.
    pub(super) fn challenge(&mut self, run: Run) -> bool {
        let Some(holder) = run.slot.holder() else { return false };
        let seen = self.holders.seen.get(&holder).copied();
        self.holders.wait_for(holder, seen.map_or(Tick::ZERO, |seen| seen + GRACE_MIN));
        true
    }

    /// Releases the claims that a holder's complete list lacks. It never received them.
    fn release_unlisted(&mut self, holder: HolderId, listed_until: Tick) {
        let unlisted = |run: &Run| {
            run.slot.holder() == Some(holder)
                && !matches!(run.slot.state, State::Claimed { until, .. } if until == listed_until)
        };
        for run in self.claims.within(0, u64::MAX).filter(unlisted).collect::<Vec<_>>() {
            self.release(run, State::Ready { reclaimed: false });
        }
    }

    /// Gives up on awaited holders that have not reported, and forgets silent ones.
    pub(super) fn check_holders(&mut self, now: Tick, extent: Extent, settings: &GroupSettings) {
        if self.holders.check_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        let missing: BTreeMap<_, _> = self.holders.awaited.extract_if(.., |_, until| *until <= now).collect();
        if !missing.is_empty() {
            let theirs = |run: &Run| run.slot.holder().is_some_and(|holder| missing.contains_key(&holder));
            for run in self.claims.within(0, u64::MAX).filter(theirs).collect::<Vec<_>>() {
                self.expire(run, State::Ready { reclaimed: false }, settings, extent);
            }
        }
        let silent: Vec<_> = self.holders.seen.extract_if(.., |_, seen| *seen + GRACE_MAX <= now).collect();
        missing.into_iter().chain(silent).for_each(|(holder, _)| self.unregister(holder, extent));
        let Holders { seen, awaited, check_at, .. } = &mut self.holders;
        *check_at = awaited.values().copied().chain(seen.values().map(|seen| *seen + GRACE_MAX)).min();
    }

    /// Extends and settles a worker's claims.
    pub(crate) fn report(
        &mut self,
        from: &Report,
        now: Tick,
        extent: Extent,
        settings: &GroupSettings,
    ) -> ClaimsResponse {
        self.used = now;
        let ClaimReport { holder, lease, visibility_ms, complete, leave, token, .. } = from.report;
        let ClaimReport { claims, reasons, .. } = &from.report;
        let visibility = settings.claim_time(Duration::from_millis(visibility_ms));
        let mut outcomes = Vec::with_capacity(claims.len());
        for &update in claims {
            let (at, mut action) = (update.offset.0, update.action);
            // Without a holder, `Hold` only asks whether the claim is a suspect.
            let is_plain = holder == NO_HOLDER
                && (action == ClaimAction::Hold || action == ClaimAction::Ack && !from.read_only);
            let is_own = |slot: Slot| {
                slot.attempts == update.attempts
                    && match slot.state {
                        State::Claimed {
                            holding: None, lease: claimed_under, token: polled_with, ..
                        } => is_plain && claimed_under == lease && [None, polled_with].contains(&token),
                        _ => slot.holder() == Some(holder),
                    }
            };
            let is_own = self.claims.get(at).is_some_and(is_own);
            if !is_own && !self.inherit(holder, update, settings) {
                outcomes.push(self.repeated(update, now));
                continue;
            }
            if from.read_only && !matches!(action, ClaimAction::Isolate | ClaimAction::Release) {
                action = ClaimAction::Hold;
            }
            if !is_own || action != ClaimAction::Ack && !is_plain {
                let member = from.member.as_deref().map(|name| self.claims.member(name));
                let holding = Some(Holding { holder, alone: action == ClaimAction::Isolate });
                let (until, connection) = (now + visibility, from.connection);
                let state =
                    State::Claimed { until, member, connection, lease, holding, token: None, single: false };
                self.claims.set(at, Slot { attempts: update.attempts, state });
            }
            outcomes.push(match (action, from.retention_ms) {
                (ClaimAction::Nack(Some(ms)), Some(max))
                    if settings.outlasts(Duration::from_millis(ms), max) =>
                {
                    ClaimOutcome::DelayTooLong(max)
                }
                _ => self.update(
                    ClaimUpdate { action, ..update },
                    reasons.get(&at).map_or("", Box::as_ref),
                    now,
                    extent,
                    settings,
                ),
            });
        }
        if complete && self.holders.awaited.remove(&holder).is_some() {
            self.release_unlisted(holder, now + visibility);
        }
        let awaited = self.holders.awaited.contains_key(&holder);
        let holds =
            outcomes.iter().any(|outcome| matches!(outcome, ClaimOutcome::Held | ClaimOutcome::Suspect));
        if leave && !awaited && self.claims.within(0, u64::MAX).all(|run| run.slot.holder() != Some(holder)) {
            self.unregister(holder, extent);
        } else if holds && holder != NO_HOLDER || self.durable.holders().contains_key(&holder) {
            self.register(holder, visibility, now, extent);
        }
        ClaimsResponse {
            outcomes,
            visible_ms: visibility.as_millis() as u64,
            awaited,
            lacks_keys: self.lacks_keys(),
        }
    }

    /// Accepts a claim that an earlier leader granted, unless the record has been delivered or settled since.
    fn inherit(&mut self, holder: HolderId, update: ClaimUpdate, settings: &GroupSettings) -> bool {
        let at = update.offset.0;
        let is_free = match self.claims.get(at) {
            Some(slot) => matches!(slot.state, State::Ready { .. }),
            None => !self.durable.is_finished(at),
        };
        // An earlier leader gave up on this holder, and may have passed the record to one that is still awaited.
        let is_superseded = self.holders.is_waiting() && !self.durable.holders().contains_key(&holder);
        let accepted = is_free
            && holder != NO_HOLDER
            && !is_superseded
            && at < self.holders.inherited_end
            && update.attempts > self.durable.attempts(at)
            && self.claims.len() < settings.in_flight_max.saturating_mul(2);
        if accepted {
            self.read_keys_first(at, at + 1);
        }
        accepted
    }

    /// The outcome for a claim that has ended. A settlement may have ended it, and lost its response.
    fn repeated(&self, update: ClaimUpdate, now: Tick) -> ClaimOutcome {
        let at = update.offset.0;
        let is_dead = self.durable.dead().contains(at);
        let is_delayed = self.durable.due_ms(at) > Some(self.clock.steady_ms(now));
        match update.action {
            ClaimAction::Ack if !is_dead && self.durable.is_finished(at) => ClaimOutcome::Settled,
            ClaimAction::Nack(_) | ClaimAction::DeadLetter if is_dead => ClaimOutcome::DeadLettered,
            ClaimAction::Nack(_) if is_delayed && self.durable.attempts(at) == update.attempts => {
                ClaimOutcome::Settled
            }
            _ => ClaimOutcome::Lost,
        }
    }

    /// Applies an update to a claim that its worker holds.
    fn update(
        &mut self,
        update: ClaimUpdate,
        reason: &str,
        now: Tick,
        extent: Extent,
        settings: &GroupSettings,
    ) -> ClaimOutcome {
        let (at, attempts) = (update.offset.0, update.attempts);
        let settled = match update.action {
            ClaimAction::Hold | ClaimAction::Isolate => {
                let suspect = attempts >= settings.attempts_max.max(2) && self.durable.due_ms(at).is_none();
                return if suspect { ClaimOutcome::Suspect } else { ClaimOutcome::Held };
            }
            ClaimAction::Ack => self.ack(at, 1, now, extent),
            ClaimAction::Nack(delay_ms) => {
                let nack = Nack {
                    offset: update.offset,
                    attempts,
                    delay: Duration::from_millis(delay_ms.unwrap_or(0)),
                    backoff: delay_ms.is_none().then_some(Backoff::WORKER),
                    unread: false,
                    claimed_by: None,
                    reason: reason.into(),
                };
                self.nack(&nack, now, extent, settings)
            }
            ClaimAction::Release => self.nack(&Nack::release(update.offset, attempts), now, extent, settings),
            ClaimAction::DeadLetter => self.dead_letter(at, reason, now, extent),
        };
        match settled {
            Ok(()) if self.durable.dead().contains(at) => ClaimOutcome::DeadLettered,
            Ok(()) => ClaimOutcome::Settled,
            // The dead-letter list is full.
            Err(_) => ClaimOutcome::Held,
        }
    }
}
