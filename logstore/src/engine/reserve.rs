//! Disk space that engines have reserved for files, and failures that affect all engines. Scope: one per volume, shared
//! by the engines of all cores.
//! Owns: monotonic counters.
//! Invariants: the free space at an engine's last check, minus all reservations that may not have been on disk by then,
//! never exceeds the actual free space; two engines never reserve the same bytes.
//! Not here: checking free space, handling a shortage (`space`).
//!
//! This is shared memory, which cores otherwise avoid. They inevitably share a volume's free space, and a core that had
//! to consult another before creating a file would block inside a turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The space reservations of one volume. Clones share the same counters.
#[derive(Debug, Clone, Default)]
pub struct Reservations(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// Total bytes ever reserved.
    taken: AtomicU64,
    /// The part of `taken` whose files have been created or abandoned.
    created: AtomicU64,
    /// Total failed directory syncs.
    dirs_failed: AtomicU64,
}

impl Reservations {
    /// Total bytes of files created or abandoned so far. Any later space check reflects them.
    pub(super) fn created(&self) -> u64 {
        self.0.created.load(SeqCst)
    }

    /// Reserved bytes that a space check may not reflect, given the value of `created` before the check.
    pub(super) fn unseen(&self, created: u64) -> u64 {
        self.0.taken.load(SeqCst).wrapping_sub(created)
    }

    /// Reserves `bytes` if `fits` accepts the unseen bytes, including these.
    pub(super) fn try_take(&self, bytes: u64, created: u64, fits: impl Fn(u64) -> bool) -> bool {
        let with = |taken: u64| {
            let taken = taken.wrapping_add(bytes);
            fits(taken.wrapping_sub(created)).then_some(taken)
        };
        self.0.taken.fetch_update(SeqCst, SeqCst, with).is_ok()
    }

    /// Reserves `bytes` unconditionally.
    pub(super) fn take(&self, bytes: u64) {
        self.0.taken.fetch_add(bytes, SeqCst);
    }

    /// The number of failed directory syncs so far. A failed sync can lose entries that others created in that
    /// directory, even if a later sync succeeds.
    pub(crate) fn dirs_failed(&self) -> u64 {
        self.0.dirs_failed.load(SeqCst)
    }

    /// Records a failed directory sync.
    pub(crate) fn dir_failed(&self) {
        self.0.dirs_failed.fetch_add(1, SeqCst);
    }

    /// Records that the file for a reservation of `bytes` has been created or abandoned.
    pub(super) fn settle(&self, bytes: u64) {
        let created = self.0.created.fetch_add(bytes, SeqCst).wrapping_add(bytes);
        assert!(self.unseen(created) <= u64::MAX / 2, "only reserved space is settled");
    }
}
