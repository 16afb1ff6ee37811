//! Issues the tags that make cache writes safe to retry. Scope: per client.
//! Invariants: a writer has one write in flight; the most recently used writer is taken first, so shards remember few.

use std::num::NonZeroU64;
use std::sync::{Mutex, MutexGuard, PoisonError};

use felix_wire::client::WriteTag;

use crate::backoff::jitter_seed;

/// A pool of writers, as large as the most writes that were ever in flight.
#[derive(Default)]
pub(crate) struct Writers {
    /// The next tag of each idle writer.
    idle: Mutex<Vec<WriteTag>>,
}

/// A writer that is in use. Its next write also fences any attempt of this one that is still in flight.
pub(crate) struct Writer<'a> {
    pub(crate) tag: WriteTag,
    pool: &'a Writers,
}

impl Writers {
    /// Takes an idle writer, or creates one.
    pub(crate) fn take(&self) -> Writer<'_> {
        let new = || WriteTag { writer: NonZeroU64::MIN | jitter_seed(), sequence: 0, is_retry: false };
        Writer { tag: self.lock().pop().unwrap_or_else(new), pool: self }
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
