//! Finds the record that crashes its consumer, and spares the records that were polled with it. Sans-io.
//! Scope: part of [`Group`].
//! Invariants: an expired last attempt counts only if the record had it to itself; a *suspect*, whose last attempt follows an
//! expired one, is polled alone, and one at a time. With one attempt, a record never runs twice.
//! Not here: how a worker, which polls many shards, runs a suspect alone (`holders`).

use felix_runtime::planted::{self, Defect};

use super::handover::EARLIER_LEADER;
use super::{Extent, Group};
use crate::group::GroupSettings;
use crate::group::claims::{PollId, Run, Slot, State};
use crate::group::record::Change;

const EXPIRED: &str = "the claim expired";

impl Group {
    /// Ends claims that their consumer did not settle.
    pub(super) fn expire(&mut self, run: Run, then: State, settings: &GroupSettings, extent: Extent) {
        let attempts = run.slot.attempts;
        let shared = match run.slot.state {
            State::Claimed { holding: Some(holding), .. } => !holding.alone,
            State::Claimed { single, .. } => !single,
            _ => false,
        };
        if !shared || attempts < settings.attempts_max.max(2) || planted::is(Defect::NeighbourBlamed) {
            return self.fail(run, then, EXPIRED, settings, extent);
        }
        self.release(run, then);
        // This also erases the due time of an earlier nack, which makes the record a suspect.
        (run.start..run.end)
            .for_each(|at| self.change(Change::Attempts { at, attempts: attempts - 1 }, extent));
    }

    /// Ends claims that a new lease, or a member's new connection, takes over.
    pub(super) fn take_over(&mut self, run: Run, then: State, settings: &GroupSettings, extent: Extent) {
        match run.slot.state {
            // The move made the consumer reconnect, so it has not crashed.
            State::Claimed { connection: EARLIER_LEADER, .. } => self.release(run, then),
            _ => self.expire(run, then, settings, extent),
        }
    }

    /// Whether the record has one attempt left, and the previous one expired.
    pub(super) fn is_suspect(&self, at: u64, settings: &GroupSettings) -> bool {
        self.durable.attempts(at) >= settings.attempts_max.max(2) - 1 && self.durable.due_ms(at).is_none()
    }

    /// Whether a suspect is claimed.
    fn is_on_trial(&self) -> bool {
        let slot = self.trial.and_then(|at| self.claims.get(at));
        slot.is_some_and(|slot| {
            slot.attempts > 1 && matches!(slot.state, State::Claimed { holding: None, .. })
        })
    }

    /// Returns whether a suspect that was read for a poll may be its only record. If not, the suspect waits for its turn.
    pub(super) fn start_trial(&mut self, at: u64, is_first: bool) -> bool {
        let starts = is_first && !self.is_on_trial();
        if starts {
            self.trial = Some(at);
        } else {
            self.claims.set(at, Slot { attempts: self.durable.attempts(at), state: State::Suspect });
        }
        starts
    }

    /// Reserves the next waiting suspect for a poll, if its turn has come.
    pub(super) fn gather_suspect(&mut self, poll: PollId, is_worker: bool) -> Option<Vec<(u64, u64)>> {
        let at = self.claims.first_suspect().filter(|_| is_worker || !self.is_on_trial())?;
        self.claims.set(at, Slot { attempts: self.durable.attempts(at), state: State::Reserved { poll } });
        Some(vec![(at, at + 1)])
    }
}
