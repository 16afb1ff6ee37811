//! Values that outlast the commits that put them. Sans-io. Scope: values, and part of [`StateCore`].
//! Owns: the layout: version 1, kind 3, the version below which values are purged or 0 (8), then for each value its
//! version (8), key length (2), value length (4), key and value. Such a record is stored alone in a batch of kind 4 (state),
//! which needs the fleet feature `formats_0_2`.
//! Invariants: no input causes a panic; a value keeps its version.
//! Not here: when values are written again (`shard::records::keep`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::collections::BTreeSet;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_wire::id::Offset;

use super::record::CommitRecord;
use super::{Entry, StateCore};
use crate::cache::values::ValueId;
use crate::record::{Fields, RECORD_VERSION, RecordFault};

const KEPT: u8 = 3;
const VALUE_HEAD_BYTES: usize = 14;
/// A record takes no more values once it has this many bytes.
const RECORD_BYTES: usize = 1 << 20;
/// Slots that one step of a search checks, which takes a core about a millisecond.
const SEARCH_SLOTS: u32 = 65_536;

/// A key's value, and the offset of the commit that put it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptValue<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub version: Offset,
}

impl KeptValue<'_> {
    fn encoded_len(&self) -> usize {
        VALUE_HEAD_BYTES + self.key.len() + self.value.len()
    }
}

/// The record of a state batch. Readers of the stream never see it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeptRecord<'a> {
    /// Values with a lower version are deleted.
    pub purged_end: Offset,
    pub values: Vec<KeptValue<'a>>,
}

impl<'a> KeptRecord<'a> {
    /// Whether `payload` is such a record, rather than a commit.
    pub fn matches(payload: &[u8]) -> bool {
        matches!(payload, [RECORD_VERSION, KEPT, ..])
    }

    /// Reads the payload of a record.
    ///
    /// # Errors
    /// The first fault in the payload.
    pub fn decode(payload: &'a [u8]) -> Result<KeptRecord<'a>, RecordFault> {
        let mut fields = match Fields::open(payload)? {
            (KEPT, fields) => fields,
            (other, _) => return Err(RecordFault::Kind(other)),
        };
        let purged_end = Offset(fields.u64()?);
        let mut values = Vec::new();
        while fields.left() > 0 {
            let (version, key_len, value_len) = (Offset(fields.u64()?), fields.u16()?, fields.u32()?);
            let key = fields.bytes(key_len.into())?;
            values.push(KeptValue { key, value: fields.bytes(value_len as usize)?, version });
        }
        Ok(KeptRecord { purged_end, values })
    }

    /// Encodes the record. Its keys and values come from commits, so their lengths fit.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![RECORD_VERSION, KEPT];
        out.extend_from_slice(&self.purged_end.0.to_le_bytes());
        for KeptValue { key, value, version } in &self.values {
            out.extend_from_slice(&version.0.to_le_bytes());
            out.extend_from_slice(&(key.len() as u16).to_le_bytes());
            out.extend_from_slice(&(value.len() as u32).to_le_bytes());
            out.extend_from_slice(key);
            out.extend_from_slice(value);
        }
        out.into()
    }
}

/// The values that a commit or a kept record at `at` puts. Of two with the same key, the first counts.
pub(super) fn values_of(payload: &[u8], at: Offset) -> Result<Vec<KeptValue<'_>>, RecordFault> {
    if KeptRecord::matches(payload) {
        return Ok(KeptRecord::decode(payload)?.values);
    }
    let changes = CommitRecord::decode(payload)?.changes.into_iter().rev();
    let puts = changes
        .filter_map(|change| Some(KeptValue { key: change.key(), value: change.value()?, version: at }));
    Ok(puts.collect())
}

/// A walk over the keys, for the records below `end` that have live values.
#[derive(Debug)]
pub(super) struct Search {
    end: Offset,
    slot: u32,
    found: BTreeSet<Offset>,
}

/// The progress of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Oldest {
    Searching,
    /// The oldest record that has a live value, and has not been passed.
    At(Offset),
    /// The search has passed every such record below this offset, and has ended.
    NoneBelow(Offset),
}

impl StateCore {
    /// The bytes that live values take in kept records.
    pub fn kept_bytes(&self) -> u64 {
        self.kept_bytes
    }

    /// Continues the search, or begins one for the records below `end`, which must all be settled. A key that changes
    /// meanwhile moves beyond `end`, so the search misses none.
    pub fn oldest_value(&mut self, end: Offset) -> Oldest {
        let search = self.search.get_or_insert_with(|| Search { end, slot: 0, found: BTreeSet::new() });
        let slots = search.slot..self.table.slots().min(search.slot.saturating_add(SEARCH_SLOTS));
        let (offsets, is_last) = (self.log_start..search.end, slots.end >= self.table.slots());
        search.slot = if is_last { u32::MAX } else { slots.end };
        let records = slots.filter_map(|slot| self.table.at(slot)).map(|(_, entry)| entry.at);
        search.found.extend(records.filter(|at| offsets.contains(at)));
        match search.found.first() {
            _ if !is_last => Oldest::Searching,
            Some(at) => Oldest::At(*at),
            None => {
                self.search = None;
                Oldest::NoneBelow(offsets.end)
            }
        }
    }

    /// Abandons the search.
    pub fn end_search(&mut self) {
        self.search = None;
    }

    /// Lets the search pass the records below `end`.
    pub fn pass_values(&mut self, end: Offset) {
        if let Some(search) = &mut self.search {
            search.found = search.found.split_off(&end);
        }
    }

    /// The live values that the search has found in `batches`, as many as fit one kept record. Also returns the offset of
    /// the record that has more, if any. It leaves out the keys that the commits in `unsettled` change.
    pub fn live_values<'a>(
        &self,
        batches: &'a [Batch],
        unsettled: impl Iterator<Item = &'a [u8]>,
    ) -> (Vec<KeptValue<'a>>, Option<Offset>) {
        let changes = unsettled.filter_map(|commit| CommitRecord::decode(commit).ok());
        let mut taken: BTreeSet<&[u8]> =
            changes.flat_map(|commit| commit.changes).map(|change| change.key()).collect();
        let is_found = |at: &Offset| self.search.as_ref().is_some_and(|search| search.found.contains(at));
        let (mut values, mut bytes) = (Vec::new(), 0);
        let batches = batches.iter().filter(|batch| batch.head().kind.has_state());
        for record in batches.flat_map(Batch::record_refs).filter(|record| is_found(&record.offset)) {
            for value in values_of(record.payload, record.offset).unwrap_or_default() {
                let is_live =
                    self.table.find(value.key).is_some_and(|slot| self.table.value(slot).at == record.offset);
                if is_live && taken.insert(value.key) {
                    if bytes >= RECORD_BYTES {
                        return (values, Some(record.offset));
                    }
                    bytes += value.encoded_len();
                    values.push(value);
                }
            }
        }
        (values, None)
    }

    pub(super) fn apply_kept(&mut self, record: &KeptRecord<'_>, at: Offset) {
        let slots = if record.purged_end > Offset(0) { self.table.slots() } else { 0 };
        for number in 0..slots {
            let is_purged = self.table.at(number).is_some_and(|(_, entry)| entry.version < record.purged_end);
            if let Some(slot) = self.table.slot_at(number).filter(|_| is_purged) {
                self.forget(slot);
            }
        }
        for value in &record.values {
            let (version, kept_bytes) = (value.version, value.encoded_len() as u32);
            self.set(value.key, Entry { at, version, kept_bytes, held: ValueId::NONE });
            self.newest = self.newest.max(Some(version));
        }
    }
}
