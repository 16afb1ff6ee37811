//! A logged cache's index as a snapshot in parts. Scope: methods of [`CacheCore`].
//! Owns: the kinds of parts below; `crate::snapshot` has the common layout.
//! Invariants: a snapshot that names a record which a repair has since given up is rejected.
//!
//! | Kind | Contents |
//! |---|---|
//! | 16 receipts | For each, the offset that it needs (8), then a receipt record without a value |
//! | 17 keys | With the record's offset minus the version, the expiry or 0, and the value's length |
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_wire::id::Offset;

use super::expiry::Expiry;
use super::receipts::Receipt;
use super::record::{CacheRecord, RECEIPT_BYTES};
use super::{CacheCore, Entry};
use crate::record::{Fields, RECORD_VERSION, RecordFault};
use crate::snapshot::{Keyed, Restoring, Saved, Stored, Walk, restore_keys, save_keys};

const RECEIPTS: u8 = 16;
const KEYS: u8 = 17;
/// Few keys need more than this in addition to their bytes.
const KEY_BYTES: usize = 14;

impl CacheCore {
    /// Drops what was restored from an unusable snapshot.
    pub fn reset(&mut self, start: Offset) {
        *self = CacheCore { keys_full: self.keys_full, ..CacheCore::new(self.keeping, start) };
    }
}

impl Keyed for CacheCore {
    fn snapshot_bytes(&self) -> u64 {
        (self.table.len() * KEY_BYTES + self.table.key_bytes() + self.receipts.count() * (8 + RECEIPT_BYTES))
            as u64
    }

    // Receipts are added when a write is claimed.
    fn reflected(&self) -> Range<Offset> {
        self.settled_end..self.claimed.end()
    }

    fn save_part(&mut self, walk: &mut Walk, out: &mut Vec<u8>) -> bool {
        if walk.stage == 0 {
            out.extend_from_slice(&[RECORD_VERSION, RECEIPTS]);
            for receipt in self.receipts.within(Offset(0)..Offset(u64::MAX)) {
                out.extend_from_slice(&receipt.at.0.to_le_bytes());
                CacheRecord::Receipt { receipt, value: &[] }.encode(out);
            }
            walk.next_stage();
            return true;
        }
        save_keys(&self.table, KEYS, walk, out, |&Entry { at, version, expiry, value_len, .. }| {
            let numbers = [at.0.wrapping_sub(version.0), expiry.millis(), value_len.into()];
            (!expiry.is_past(self.clock.last())).then_some(Stored { at, numbers })
        })
    }

    fn restore_part(&mut self, part: &[u8], log: &Restoring<'_>) -> Result<(), RecordFault> {
        let check = |at: Offset| match log.holes.within(at..Offset(at.0.saturating_add(1))).next() {
            Some(_) => Err(RecordFault::Malformed("a record that the log has lost")),
            None => Ok(()),
        };
        match Fields::open(part)? {
            (RECEIPTS, mut fields) => {
                while fields.left() > 0 {
                    let at = Offset(fields.u64()?);
                    let CacheRecord::Receipt { receipt, .. } =
                        CacheRecord::decode(fields.bytes(RECEIPT_BYTES)?)?
                    else {
                        return Err(RecordFault::Malformed("a receipt"));
                    };
                    check(at)?;
                    self.receipts.insert(Receipt { at, ..receipt });
                }
            }
            (KEYS, fields) => {
                restore_keys(
                    fields,
                    log,
                    self.table.len(),
                    |key, Stored { at, numbers: [moved, expiry, len] }| {
                        let version = Offset(at.0.wrapping_sub(moved));
                        self.store_entry(
                            key,
                            Entry::new(at, version, Expiry::from_millis(expiry), len as usize),
                        );
                        check(at)
                    },
                )?;
            }
            (other, _) => return Err(RecordFault::Kind(other)),
        }
        self.settled_to(log.reflected.start);
        Ok(())
    }

    fn saved(&mut self) -> &mut Saved {
        &mut self.saved
    }
}
