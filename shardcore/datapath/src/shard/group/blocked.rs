//! Copies of records that wait for their keys. Without them, each such record costs a disk read when its turn comes.
//! Scope: one per shard's groups.
//! Invariants: it is only a cache of committed records, and holds at most twice [`GENERATION_BYTES_MAX`].

use bytes::Bytes;
use felix_wire::id::Offset;

use crate::projection::hash::Map;

const GENERATION_BYTES_MAX: usize = 1 << 20;
/// A larger record is worth its own read.
const ENTRY_BYTES_MAX: usize = 16 << 10;
/// What a record is charged on top of its entry.
const OVERHEAD_BYTES: usize = 96;

#[derive(Debug)]
pub(super) struct Cached {
    pub entry: Bytes,
    pub timestamp_ms: u64,
}

/// When the young generation is full, it replaces the old one.
#[derive(Debug, Default)]
pub(super) struct Blocked {
    young: Map<Offset, Cached>,
    young_bytes: usize,
    old: Map<Offset, Cached>,
}

impl Blocked {
    pub(crate) fn is_empty(&self) -> bool {
        self.young.is_empty() && self.old.is_empty()
    }

    /// Copies the entry, so that it does not pin its page.
    pub(crate) fn insert(&mut self, offset: Offset, entry: &[u8], timestamp_ms: u64) {
        if entry.len() > ENTRY_BYTES_MAX {
            return;
        }
        if self.young_bytes + entry.len() + OVERHEAD_BYTES > GENERATION_BYTES_MAX {
            self.age();
        }
        if self.young.insert(offset, Cached { entry: Bytes::copy_from_slice(entry), timestamp_ms }).is_none()
        {
            self.young_bytes += entry.len() + OVERHEAD_BYTES;
        }
    }

    pub(crate) fn take(&mut self, offset: Offset) -> Option<Cached> {
        let young = self.young.remove(&offset);
        young
            .inspect(|cached| self.young_bytes -= cached.entry.len() + OVERHEAD_BYTES)
            .or_else(|| self.old.remove(&offset))
    }

    /// Drops the old generation. Call it periodically.
    pub(crate) fn age(&mut self) {
        (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_records_are_kept_within_the_limit_until_they_age() {
        let mut blocked = Blocked::default();
        (0..10_000).for_each(|at| blocked.insert(Offset(at), &[at as u8; 1_000], at));
        assert!((blocked.young.len() + blocked.old.len()) * 1_000 <= 2 * GENERATION_BYTES_MAX);
        assert!(blocked.take(Offset(0)).is_none());
        for at in 9_100..9_999 {
            let cached = blocked.take(Offset(at)).unwrap();
            assert_eq!((cached.entry[0], cached.timestamp_ms), (at as u8, at));
        }
        blocked.age();
        blocked.age();
        assert!(blocked.is_empty());
    }
}
