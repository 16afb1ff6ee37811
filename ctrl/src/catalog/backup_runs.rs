//! Which run may change the cluster's backups in a store, and when the next is due. Sans-io; times are seconds since 1970.
//! Invariants: once another run has begun, the earlier one may change nothing, since each deletes what it finds unused.

use std::collections::BTreeMap;

use felix_control::{BackupRunRequest, BackupRunStatus, BackupRunStep, RandomId};
use serde::{Deserialize, Serialize};

use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// A run that stays silent for this long may be replaced.
const LEASE_S: u64 = 15;
/// Added to two intervals before a schedule counts as overdue.
const GRACE_S: u64 = 10;

/// One row for each store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupRuns {
    run: Option<RandomId>,
    lease_until: u64,
    every_seconds: Option<u64>,
    saved_at: u64,
    /// Of the last complete backup, or else of the start of the schedule.
    complete_at: u64,
}

impl BackupRuns {
    /// Returns `None` if the run has been replaced.
    pub(crate) fn handle(&mut self, request: &BackupRunRequest, now: u64) -> Option<BackupRunStatus> {
        match request.step {
            BackupRunStep::Begin { every_seconds } => {
                return Some(self.begin(request.run, every_seconds, now));
            }
            BackupRunStep::Unschedule => self.every_seconds = None,
            _ if !self.is_held_by(request.run) => return None,
            BackupRunStep::Renew => self.lease_until = now + LEASE_S,
            BackupRunStep::End { saved, complete } => {
                self.lease_until = 0;
                self.saved_at = if saved { now } else { self.saved_at };
                self.complete_at = if complete { now } else { self.complete_at };
            }
        }
        Some(BackupRunStatus::default())
    }

    pub(crate) fn is_running(&self, now: u64) -> bool {
        (now + 1..=now + 2 * LEASE_S).contains(&self.lease_until)
    }

    pub(crate) fn is_held_by(&self, run: RandomId) -> bool {
        self.run == Some(run)
    }

    /// The row of each store, by the store's name.
    pub(crate) fn all(tx: &mut Tx<'_>) -> Result<BTreeMap<String, BackupRuns>, StoreError> {
        let rows = tx.entries(&row::all_backup_runs())?.into_iter();
        Ok(rows.map(|(key, runs)| (row::last_part(&key), runs)).collect())
    }

    /// The interval of the schedule, if there is one.
    pub(crate) fn every_seconds(&self) -> Option<u64> {
        self.every_seconds
    }

    /// The time since the last complete backup or the start of the schedule. Without either, the time since 1970.
    pub(crate) fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.complete_at)
    }

    /// The age of the last complete backup, if the schedule should have replaced it.
    pub(crate) fn overdue(&self, now: u64) -> Option<u64> {
        let age = self.age(now);
        (age > self.every_seconds?.saturating_mul(2).saturating_add(GRACE_S)).then_some(age)
    }

    fn begin(&mut self, run: RandomId, every_seconds: Option<u64>, now: u64) -> BackupRunStatus {
        if every_seconds.is_some() && std::mem::replace(&mut self.every_seconds, every_seconds).is_none() {
            self.complete_at = now;
        }
        // Times in the future mean that the clock was set back, and must not postpone backups.
        let age = now.checked_sub(self.saved_at).unwrap_or(u64::MAX);
        let due_in_seconds = every_seconds.filter(|every| age < *every).map(|every| every - age);
        let busy = !self.is_held_by(run) && self.is_running(now);
        if due_in_seconds.is_none() && !busy {
            (self.run, self.lease_until) = (Some(run), now + LEASE_S);
        }
        BackupRunStatus { due_in_seconds, busy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_take_turns_and_a_replaced_one_may_change_nothing() {
        let mut runs = BackupRuns::default();
        let mut send = |run, step, now| runs.handle(&BackupRunRequest { run: RandomId(run), step }, now);
        let (begin, begun) =
            (|| BackupRunStep::Begin { every_seconds: Some(100) }, Some(BackupRunStatus::default()));
        assert_eq!(send(1, begin(), 1_000), begun);
        assert_eq!(send(1, BackupRunStep::Renew, 1_010), begun);
        assert!(send(2, begin(), 1_024).unwrap().busy);
        assert_eq!(send(2, begin(), 1_025), begun);
        assert_eq!(send(1, BackupRunStep::Renew, 1_026), None);
        assert_eq!(send(2, BackupRunStep::End { saved: true, complete: false }, 1_030), begun);
        assert_eq!(send(3, begin(), 1_040).unwrap().due_in_seconds, Some(90));
        assert_eq!(send(3, BackupRunStep::Begin { every_seconds: None }, 1_040), begun);
        assert_eq!([1_210, 1_211].map(|now| runs.overdue(now)), [None, Some(211)]);
    }
}
