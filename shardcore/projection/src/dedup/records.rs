//! Finds the records of a batch that repeat an id. Scope: part of [`IdWindow`].
//! Invariants: a retry of a stored batch is split exactly as its first attempt was, or fails the producer's digest check.

use felix_logstore::record::{Batch, BatchKind};
use felix_runtime::planted::{self, Defect};
use felix_wire::client::{Duplicate, Earlier, Entry, Records, RecordsBuilder};
use felix_wire::id::Offset;

use super::{Fingerprint, IdWindow};
use crate::commit::record::id_of;
use crate::hash::{HashState, Map};

/// A batch, split into new records and duplicates.
#[derive(Debug)]
pub struct Sifted {
    /// The new records; possibly none.
    pub records: Records,
    /// The id of each new record.
    pub ids: Vec<Option<Fingerprint>>,
    pub duplicates: Vec<Duplicate>,
}

impl Sifted {
    /// Treats every record as new.
    pub fn whole(records: &Records) -> Sifted {
        let ids = records.entries().map(|entry| entry.id().map(Fingerprint::of)).collect();
        Sifted { records: records.clone(), ids, duplicates: Vec::new() }
    }

    /// Leaves out the records for which `is_duplicate` holds. It gets an id and the offset that the record would have, and
    /// replaces that offset with the original's place.
    fn without(
        mut self,
        base: Offset,
        mut is_duplicate: impl FnMut(Fingerprint, &mut Duplicate) -> bool,
    ) -> Sifted {
        let mut index = 0;
        self.ids.retain(|id| {
            let offset = Some(Offset(base.0 + u64::from(index) - self.duplicates.len() as u64));
            let mut duplicate = Duplicate { index, offset, earlier: None };
            let repeats = id.is_some_and(|id| is_duplicate(id, &mut duplicate));
            self.duplicates.extend(repeats.then_some(duplicate));
            index += 1;
            !repeats
        });
        if !self.duplicates.is_empty() {
            let mut duplicates = self.duplicates.iter().peekable();
            let mut kept = RecordsBuilder::with_capacity(self.records.encoded_len());
            for (index, record) in (0..).zip(&self.records) {
                if duplicates.next_if(|duplicate| duplicate.index == index).is_none() {
                    kept.push(record);
                }
            }
            self.records = kept.finish_annotated().compressed_like(&self.records);
        }
        self
    }
}

impl IdWindow {
    /// Splits a batch whose new records would be appended at `base`. `older` has the ids that were found on older shards.
    pub fn sift(&self, records: &Records, base: Offset, older: &Map<Fingerprint, Earlier>) -> Sifted {
        let mut in_batch = Map::with_capacity_and_hasher(records.count() as usize, HashState::default());
        let whole = Sifted::whole(records);
        self.prefetch(&whole.ids);
        whole.without(base, |id, Duplicate { offset, earlier, .. }| {
            if let Some(original) = older.get(&id) {
                (*offset, *earlier) = (None, Some(*original));
                return true;
            }
            let original = self.get(id).map(Offset).or_else(|| *in_batch.entry(id).or_insert(*offset));
            std::mem::replace(offset, original) != original
        })
    }

    /// Splits the retry of a batch whose new records were appended at `base`. An id that has been forgotten since is older
    /// than those of the new records, so it was a duplicate. So was one that is on an older shard.
    pub fn sift_again(&self, records: &Records, base: Offset, count: u32) -> Sifted {
        Sifted::whole(records).without(base, |id, Duplicate { offset, .. }| {
            let original = self.get(id).map(Offset);
            let is_past = *offset >= Some(Offset(base.0 + u64::from(count)));
            count < records.count() && (std::mem::replace(offset, original) != original || is_past)
        })
    }

    /// Remembers the ids of records that were appended at `base`.
    pub fn appended(&mut self, ids: &[Option<Fingerprint>], base: Offset, at_ms: u64) {
        for (offset, id) in (base.0..).zip(ids) {
            id.iter().for_each(|id| self.insert(*id, offset, at_ms));
        }
    }

    /// Remembers the ids in a batch of a stream's log.
    #[inline]
    pub fn replay(&mut self, batch: &Batch) {
        self.marks.date_gap(batch.head().timestamp_ms);
        let is_commit = batch.head().kind == BatchKind::Commit;
        if !is_commit && !batch.may_have_ids() || planted::is(Defect::RecordIdsForgotten) {
            return;
        }
        for record in batch.record_refs().filter(|record| is_commit || Entry::has_headers(record.payload)) {
            if let Some(id) = if is_commit { id_of(record.payload) } else { batch.entry(&record).id() } {
                self.insert(Fingerprint::of(id), record.offset.0, record.timestamp_ms);
            }
        }
    }
}
