//! Why a group's dead letters failed. Scope: part of [`Durable`](super::durable::Durable).
//! Invariants: it holds at most [`FAILURE_BYTES_MAX`]; beyond that, the lowest offsets lose their entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use felix_wire::client::group::jobs::Failure;

/// A snapshot with this many bytes of failures still fits one batch.
pub(crate) const FAILURE_BYTES_MAX: usize = 2 << 20;
/// The memory of an entry without its reason. The log needs less.
const ENTRY_BYTES: usize = 80;

/// The failures of dead letters, by offset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Failures {
    entries: BTreeMap<u64, Arc<Failure>>,
    bytes: usize,
}

impl Failures {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, at: u64) -> Option<&Failure> {
        self.entries.get(&at).map(Arc::as_ref)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Arc<Failure>)> {
        self.entries.iter().map(|(at, failure)| (*at, failure))
    }

    pub(crate) fn insert(&mut self, at: u64, failure: Arc<Failure>) {
        self.bytes += bytes_of(&failure);
        self.bytes -= self.entries.insert(at, failure).map_or(0, |replaced| bytes_of(&replaced));
        while self.bytes > FAILURE_BYTES_MAX
            && let Some((_, lowest)) = self.entries.pop_first()
        {
            self.bytes -= bytes_of(&lowest);
        }
    }

    /// Removes the entries in `start..end`.
    pub(crate) fn remove(&mut self, start: u64, end: u64) {
        if !self.entries.is_empty() && start < end {
            let removed = self.entries.extract_if(start..end, |_, _| true);
            self.bytes -= removed.map(|(_, failure)| bytes_of(&failure)).sum::<usize>();
        }
    }
}

fn bytes_of(failure: &Failure) -> usize {
    ENTRY_BYTES + failure.reason.len()
}
