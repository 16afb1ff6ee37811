//! The history of a queue's jobs as its clients saw it, and the checks on it. Scope: one per queue.
//! Invariants: a claim is *protected* for the visibility timeout from the sending of the last request that confirmed it,
//! unless its worker settles it or crashes. Only a disk that cannot store the group excuses the loss of a protected claim.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::group::claims::{ClaimAction, ClaimOutcome};
use felix_wire::id::Offset;

use super::QueuePlan;
use crate::check::RecordId;
use crate::scenario::Excuses;
use felix_datapath::projection::group::GRACE_MIN;

#[derive(Clone, Copy, Debug)]
pub struct Job {
    pub id: RecordId,
    pub key: Option<u8>,
    /// It must not be delivered before this.
    pub due: Tick,
    /// It crashes its worker.
    pub poison: bool,
    /// Its first attempt ends in a nack with this delay.
    pub retry_delay: Option<Duration>,
}

/// One delivery of a job.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    pub job: Job,
    pub offset: Offset,
    pub attempts: u32,
    pub polled_at: Tick,
    pub received_at: Tick,
    pub protected_until: Tick,
    /// Its worker has offered to run it alone.
    pub isolated: bool,
    pub settlement: Option<Settlement>,
}

#[derive(Clone, Copy, Debug)]
pub struct Settlement {
    action: ClaimAction,
    /// When it was first sent, and whether the claim was protected then.
    sent_at: Tick,
    in_time: bool,
    confirmed_at: Option<Tick>,
}

pub struct Jobs {
    /// The group has been unable to store a settlement. It then logs no workers either, so the next leader ends their claims.
    pub is_unlogged: bool,
    plan: QueuePlan,
    pub published: BTreeMap<RecordId, Job>,
    /// The jobs whose publish was acknowledged.
    pub stored: Vec<RecordId>,
    pub claims: Vec<Claim>,
    /// How many claims workers have listed for a broker that awaited them.
    pub reasserted: u64,
}

impl Claim {
    fn ack(&self) -> Option<Settlement> {
        self.settlement.filter(|settlement| settlement.action == ClaimAction::Ack)
    }

    /// When the job is due again, if the broker has confirmed a nack. A late nack may be taken for another worker's.
    fn retry_at(&self) -> Option<Tick> {
        let settlement =
            self.settlement.filter(|settlement| settlement.in_time && settlement.confirmed_at.is_some())?;
        let ClaimAction::Nack(Some(delay_ms)) = settlement.action else { return None };
        Some(settlement.sent_at + Duration::from_millis(delay_ms))
    }
}

impl Jobs {
    pub fn new(plan: QueuePlan) -> Jobs {
        Jobs {
            plan,
            published: BTreeMap::new(),
            stored: Vec::new(),
            claims: Vec::new(),
            reasserted: 0,
            is_unlogged: false,
        }
    }

    /// Notes that a request sent at `sent_at` has confirmed a claim.
    ///
    /// # Errors
    /// Another claim on its record or key is protected too.
    pub(crate) fn protect(&mut self, index: usize, sent_at: Tick, now: Tick) -> Result<(), String> {
        let QueuePlan { visibility, reclaims, .. } = self.plan;
        self.claims[index].protected_until =
            sent_at + if reclaims { visibility.min(GRACE_MIN) } else { visibility };
        let claim = &self.claims[index];
        let protected = self.claims.iter().filter(|other| other.protected_until > now);
        let rivals: Vec<_> =
            protected.filter(|other| other.offset == claim.offset || self.share_key(claim, other)).collect();
        match rivals[..] {
            [a, b, ..] if a.offset == b.offset => Err(format!("claims overlap: {rivals:?}")),
            [_, _, ..] => Err(format!("jobs of one key overlap: {rivals:?}")),
            _ => Ok(()),
        }
    }

    /// Notes that a worker is sending an update.
    pub(crate) fn updating(&mut self, index: usize, action: ClaimAction, now: Tick) {
        let claim = &mut self.claims[index];
        claim.isolated |= action == ClaimAction::Isolate;
        if !matches!(action, ClaimAction::Hold | ClaimAction::Isolate) {
            let in_time = std::mem::take(&mut claim.protected_until) > now;
            claim.settlement.get_or_insert(Settlement { action, sent_at: now, in_time, confirmed_at: None });
        }
    }

    /// Takes the outcome of an update that was sent at `sent_at`.
    ///
    /// # Errors
    /// A protected claim was lost, or overlaps with another.
    pub(crate) fn updated(
        &mut self,
        index: usize,
        outcome: ClaimOutcome,
        sent_at: Tick,
        now: Tick,
    ) -> Result<(), String> {
        let claim = &mut self.claims[index];
        match (outcome, &mut claim.settlement) {
            (ClaimOutcome::Held | ClaimOutcome::Suspect, None) => return self.protect(index, sent_at, now),
            (ClaimOutcome::Settled, Some(settlement)) => settlement.confirmed_at = Some(now),
            (ClaimOutcome::Lost | ClaimOutcome::DeadLettered, _) if claim.protected_until <= now => {}
            (ClaimOutcome::Lost, _) if self.is_unlogged => claim.protected_until = Tick::ZERO,
            _ => return Err(format!("the outcome of {claim:?} is {outcome:?}")),
        }
        Ok(())
    }

    /// The stored jobs that no worker has acked.
    pub(crate) fn unfinished(&self) -> Vec<Job> {
        let is_acked =
            |job: &Job| self.claims.iter().any(|claim| claim.job.id == job.id && claim.ack().is_some());
        self.stored.iter().map(|id| self.published[id]).filter(|job| !is_acked(job)).collect()
    }

    /// Checks the whole history, once the group has finished every record.
    ///
    /// # Errors
    /// The first violated guarantee.
    pub fn check(&self, dead: &[Offset], excuses: &Excuses) -> Result<(), String> {
        for offset in dead {
            let is_to_blame =
                |claim: &Claim| claim.isolated && claim.ack().is_none_or(|ack| ack.confirmed_at.is_none());
            if !self.claims_on(*offset).any(|claim| claim.job.poison || is_to_blame(claim)) {
                return Err(format!("the healthy job at {offset} was dead-lettered without failing alone"));
            }
        }
        let is_dead = |job: &Job| {
            self.claims.iter().any(|claim| claim.job.id == job.id && dead.contains(&claim.offset))
        };
        if let Some(job) = self.unfinished().iter().find(|job| !is_dead(job)) {
            return Err(format!("the group skipped {job:?}"));
        }
        for claim in &self.claims {
            if claim.received_at < claim.job.due {
                return Err(format!("a record's delay ended early: {claim:?}"));
            }
            for other in &self.claims {
                self.check_pair(claim, other, dead, excuses)
                    .map_err(|why| format!("{why}: {claim:?} and {other:?}"))?;
            }
        }
        Ok(())
    }

    /// Checks that `other` did not rule out the delivery of `claim`.
    fn check_pair(
        &self,
        claim: &Claim,
        other: &Claim,
        dead: &[Offset],
        excuses: &Excuses,
    ) -> Result<(), &'static str> {
        if claim.offset == other.offset {
            if other.ack().and_then(|ack| ack.confirmed_at).is_some_and(|at| at < claim.polled_at) {
                return Err("an acked job was redelivered");
            }
            let (is_earlier, is_later) =
                (claim.received_at < other.polled_at, claim.polled_at > other.received_at);
            // A full disk cannot store attempts, so the next leader may count them again from a lower number.
            if is_later && claim.attempts < other.attempts && !excuses.refused {
                return Err("a failed attempt was forgotten");
            }
            let is_retry = is_later || !is_earlier && claim.attempts > other.attempts;
            if is_retry && other.retry_at() > Some(claim.received_at) {
                return Err("a nack's delay ended early");
            }
        } else if other.offset < claim.offset && self.share_key(claim, other) {
            let mut acks = self.claims_on(other.offset).filter_map(Claim::ack);
            let was_finished =
                dead.contains(&other.offset) || acks.any(|ack| ack.sent_at <= claim.received_at);
            if !was_finished || other.polled_at > claim.received_at {
                return Err("a job overtook an earlier one with its key");
            }
        }
        Ok(())
    }

    /// Named counts of what the run exercised.
    pub(crate) fn met(&self) -> [(&'static str, u64); 5] {
        let count = |pick: fn(&&Claim) -> bool| self.claims.iter().filter(pick).count() as u64;
        [
            ("jobs acked", count(|claim| claim.ack().is_some())),
            ("jobs nacked", count(|claim| claim.retry_at().is_some())),
            ("jobs isolated", count(|claim| claim.isolated)),
            ("jobs reasserted", self.reasserted),
            ("jobs ordered", u64::from(self.plan.ordered) * count(|claim| claim.job.key.is_some())),
        ]
    }

    fn claims_on(&self, offset: Offset) -> impl Iterator<Item = &Claim> {
        self.claims.iter().filter(move |claim| claim.offset == offset)
    }

    fn share_key(&self, a: &Claim, b: &Claim) -> bool {
        self.plan.ordered && a.job.key.is_some() && a.job.key == b.job.key
    }
}
