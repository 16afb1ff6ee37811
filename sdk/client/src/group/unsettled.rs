//! Tracks unsettled records that were claimed under a lease. Scope: per group handle, shared by its clones.
//! Owns: their offsets, by lease.
//! Invariants: a record is tracked from the response that claims it until its settlement completes or its lease ends.
//! Not here: leases themselves (`holdings`).

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, PoisonError};

use felix_wire::id::{LeaseId, Offset};
use tokio::sync::watch;

use crate::group::Claim;

/// The offsets of unsettled records, by lease.
#[derive(Debug)]
pub(crate) struct Unsettled {
    leases: Mutex<HashMap<LeaseId, HashSet<Offset>>>,
    settled: watch::Sender<()>,
    stale: watch::Sender<()>,
}

impl Default for Unsettled {
    fn default() -> Self {
        Self { leases: Mutex::default(), settled: watch::Sender::new(()), stale: watch::Sender::new(()) }
    }
}

impl Unsettled {
    /// Starts tracking records for a new lease.
    pub(crate) fn begin(&self, lease: LeaseId) {
        self.lock().entry(lease).or_default();
    }

    /// Tracks a claimed record, unless its lease is unknown.
    pub(crate) fn claimed(&self, claim: Claim) {
        let Some(lease) = claim.lease else { return };
        if let Some(held) = self.lock().get_mut(&lease) {
            held.insert(claim.offset);
        }
    }

    /// A record's settlement has completed, successfully or not.
    pub(crate) fn settled(&self, claim: Claim) {
        let Some(lease) = claim.lease else { return };
        if self.lock().get_mut(&lease).is_some_and(|held| held.remove(&claim.offset) && held.is_empty()) {
            self.settled.send_replace(());
        }
    }

    /// Whether every record of a lease is settled.
    pub(crate) fn is_empty(&self, lease: LeaseId) -> bool {
        self.lock().get(&lease).is_none_or(HashSet::is_empty)
    }

    /// The lease has ended.
    pub(crate) fn end(&self, lease: LeaseId) {
        self.lock().remove(&lease);
    }

    /// Changes whenever all records of some lease have been settled.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.settled.subscribe()
    }

    /// Whether a lease has begun and not ended.
    pub(crate) fn has_lease(&self, lease: LeaseId) -> bool {
        self.lock().contains_key(&lease)
    }

    /// The broker refused a settlement as stale.
    pub(crate) fn note_stale(&self) {
        self.stale.send_replace(());
    }

    /// Changes with every [`Self::note_stale`].
    pub(crate) fn watch_stale(&self) -> watch::Receiver<()> {
        self.stale.subscribe()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, HashMap<LeaseId, HashSet<Offset>>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
