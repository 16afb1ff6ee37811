//! The indexes that reads have loaded or collected. Scope: one per engine.
//! Owns: mapped index files, and the positions that reads noted in segments without one.
//! Invariants: together they stay within a limit, however much is read; any of them may be dropped at any time.
//! Not here: the index of a segment that is being written (`log`).

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_wire::id::Offset;

use super::Key;
use crate::engine::LogId;
use crate::id::SegmentSeq;
use crate::segment::index::{Entries, Index};
use crate::sidecar::file_bytes;

/// The heap that a cached index takes besides its entries.
const OVERHEAD_BYTES: u64 = 256;

#[derive(Debug)]
pub(super) struct Cache {
    indexes: BTreeMap<Key, Cached>,
    bytes: u64,
    bytes_max: u64,
    clock: u64,
}

#[derive(Debug)]
struct Cached {
    source: Source,
    used: u64,
}

#[derive(Debug)]
enum Source {
    Mapped(Bytes),
    Noted(Index),
}

impl Source {
    fn entries(&self) -> Entries<'_> {
        match self {
            Source::Mapped(bytes) => Entries::from_bytes(bytes),
            Source::Noted(index) => index.entries(),
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Source::Mapped(bytes) => OVERHEAD_BYTES + file_bytes(bytes.len()),
            Source::Noted(index) => OVERHEAD_BYTES + index.heap_bytes() as u64,
        }
    }
}

impl Cache {
    pub(crate) fn new(bytes_max: u64) -> Cache {
        Cache { indexes: BTreeMap::new(), bytes: 0, bytes_max, clock: 0 }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The entries of a segment's index file, if that is mapped.
    pub(crate) fn mapped(&self, key: Key) -> Option<Entries<'_>> {
        let source = &self.indexes.get(&key)?.source;
        matches!(source, Source::Mapped(_)).then(|| source.entries())
    }

    /// The mapped or noted entries of a segment, which then count as recently used.
    pub(crate) fn lookup(&mut self, key: Key) -> Option<Entries<'_>> {
        let cached = self.indexes.get_mut(&key)?;
        self.clock += 1;
        cached.used = self.clock;
        Some(cached.source.entries())
    }

    pub(crate) fn insert_mapped(&mut self, key: Key, entries: Bytes) {
        self.remove(key);
        self.insert(key, Source::Mapped(entries));
    }

    /// Notes the base offsets and positions of batches, unless the segment's index file is mapped.
    pub(crate) fn note(&mut self, key: Key, batches: &[(Offset, u64)]) {
        if batches.is_empty() || self.mapped(key).is_some() {
            return;
        }
        let mut index = match self.take(key) {
            Some(Source::Noted(index)) => index,
            _ => Index::default(),
        };
        batches.iter().for_each(|(base, byte)| index.note(*base, *byte));
        self.insert(key, Source::Noted(index));
    }

    pub(crate) fn remove(&mut self, key: Key) {
        self.take(key);
    }

    /// Drops the indexes of the segments of `log` that `keep` rejects.
    pub(crate) fn retain(&mut self, log: LogId, keep: impl Fn(SegmentSeq) -> bool) {
        let of_log = (log, SegmentSeq(0))..=(log, SegmentSeq(u64::MAX));
        for (_, cached) in self.indexes.extract_if(of_log, |key, _| !keep(key.1)) {
            self.bytes -= cached.source.bytes();
        }
    }

    fn take(&mut self, key: Key) -> Option<Source> {
        let Cached { source, .. } = self.indexes.remove(&key)?;
        self.bytes -= source.bytes();
        Some(source)
    }

    /// At the limit the older half goes at once, because unmapping interrupts the other cores.
    fn insert(&mut self, key: Key, source: Source) {
        self.clock += 1;
        self.bytes += source.bytes();
        self.indexes.insert(key, Cached { source, used: self.clock });
        while self.bytes > self.bytes_max {
            let mut used: Vec<u64> = self.indexes.values().map(|cached| cached.used).collect();
            let median = *used.select_nth_unstable((self.indexes.len() - 1) / 2).1;
            for (_, cached) in self.indexes.extract_if(.., |_, cached| cached.used <= median) {
                self.bytes -= cached.source.bytes();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::INDEX_SPACING;

    #[test]
    fn mapped_and_noted_indexes_share_the_limit_and_the_newest_stay() {
        let (mut cache, entries) = (Cache::new(4 << 20), Bytes::from(vec![0; 128 << 10]));
        let batches: Vec<_> = (0..4_096).map(|number| (Offset(number), number * INDEX_SPACING)).collect();
        let key = |number: u64| (LogId(1), SegmentSeq(number));
        for number in 0..100 {
            match number % 2 {
                0 => cache.insert_mapped(key(number), entries.clone()),
                _ => cache.note(key(number), &batches),
            }
            assert!(cache.indexes.len() * entries.len() <= 4 << 20);
            assert!(cache.indexes.contains_key(&key(number.saturating_sub(10))));
        }
        cache.retain(LogId(1), |_| false);
        assert_eq!(cache.bytes(), 0);
    }
}
