//! Failed sends not yet reported to the application. Scope: per publisher, and per client for its drain.
//! Invariants: a failure stays here until its receipt returns it or a flush does; dropped receipts take no memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::error::PublishError;
use crate::stats::Sends;

/// The failures that the next flush must report.
#[derive(Debug, Default)]
pub(crate) struct Unreported {
    state: Mutex<State>,
    /// Inherits the failures that are left when this list is dropped.
    parent: Option<Arc<Unreported>>,
    /// The publisher's counters. They are here because every send already holds this list.
    pub(crate) sends: Arc<Sends>,
}

#[derive(Debug, Default)]
struct State {
    count: u64,
    /// Failures whose receipts still exist, in order of occurrence.
    unread: BTreeMap<u64, PublishError>,
    /// The worst failure whose receipt was dropped.
    dropped: Option<PublishError>,
}

/// A failure that is sent to a receipt.
#[derive(Debug)]
pub(crate) struct Failure {
    error: PublishError,
    number: u64,
    list: Arc<Unreported>,
}

impl Unreported {
    pub(crate) fn child(self: &Arc<Self>, sends: Arc<Sends>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), parent: Some(self.clone()), sends })
    }

    /// Adds a failure that has no receipt.
    pub(crate) fn keep(&self, error: PublishError) {
        let mut state = self.lock();
        state.dropped = state.dropped.take().into_iter().chain([error]).reduce(worse);
    }

    pub(crate) fn add(self: Arc<Self>, error: PublishError) -> Box<Failure> {
        let mut state = self.lock();
        state.count += 1;
        let number = state.count;
        state.unread.insert(number, error.clone());
        drop(state);
        Box::new(Failure { error, number, list: self })
    }

    /// Forgets all failures, and returns the worst.
    pub(crate) fn take(&self) -> Option<PublishError> {
        let mut state = self.lock();
        state.dropped.take().into_iter().chain(std::mem::take(&mut state.unread).into_values()).reduce(worse)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Unreported {
    fn drop(&mut self) {
        if let (Some(parent), Some(error)) = (&self.parent, self.take()) {
            parent.keep(error);
        }
    }
}

impl Failure {
    /// The receipt returns it, so no flush has to.
    pub(crate) fn report(&self) -> PublishError {
        self.list.lock().unread.remove(&self.number).unwrap_or_else(|| self.error.clone())
    }
}

impl Drop for Failure {
    fn drop(&mut self) {
        let mut state = self.list.lock();
        let unread = state.unread.remove(&self.number);
        state.dropped = state.dropped.take().into_iter().chain(unread).reduce(worse);
    }
}

/// An unknown outcome wins, because any other error would say that nothing was written.
fn worse(first: PublishError, second: PublishError) -> PublishError {
    if second.is_outcome_unknown() && !first.is_outcome_unknown() { second } else { first }
}
