//! Issues the tags that make cache writes safe to retry. Scope: per client.
//! Invariants: a writer has one write in flight; the most recently used writer is taken first, so shards remember few.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use felix_wire::client::WriteTag;
use felix_wire::features::Features;

use crate::backoff::jitter_seed;

/// A pool of writers, as large as the most writes that were ever in flight.
#[derive(Default)]
pub(crate) struct Writers {
    /// The next tag of each idle writer.
    idle: Mutex<Vec<WriteTag>>,
    enabled: AtomicBool,
}

/// A writer that is in use. Its next write also fences any attempt of this one that is still in flight.
pub(crate) struct Writer<'a> {
    pub(crate) tag: WriteTag,
    pool: &'a Writers,
}

impl Writers {
    /// Learns from a broker whether the cluster accepts tags. One that has just started may not know that yet.
    pub(crate) fn learn(&self, features: Features) {
        let enabled = features.contains(Features::QUEUES_ENABLED);
        if enabled || !features.contains(Features::QUEUES) {
            self.enabled.store(enabled, Ordering::Relaxed);
        }
    }

    /// Takes a writer, if the cluster accepts tags.
    pub(crate) fn take(&self) -> Option<Writer<'_>> {
        let new = || WriteTag { writer: NonZeroU64::MIN | jitter_seed(), sequence: 0, is_retry: false };
        self.enabled
            .load(Ordering::Relaxed)
            .then(|| Writer { tag: self.lock().pop().unwrap_or_else(new), pool: self })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<WriteTag>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        self.pool.lock().push(WriteTag { sequence: self.tag.sequence + 1, ..self.tag });
    }
}
