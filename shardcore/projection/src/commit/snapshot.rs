//! The state as bytes, to avoid replaying the log. Scope: functions.
//! Owns: the layout, little-endian: version (1), kind (1), the newest commit's offset plus one or 0 (8), then for each key
//! the offset of the commit that put it (8), its length (2) and its bytes. Values stay in the log. Object stores
//! hold this form. A broker's disk holds parts (`crate::snapshot`): one of kind 2, with the newest commit's offset plus one
//! or 0 (8) and the offset below which keys were dropped (8), then keys in parts of kind 3.
//! If state batches have values, the first form has kind 4, and each offset is followed by the value's version (8) and its
//! bytes in the state batch or 0 (4). The second form has those keys in parts of kind 5, with the same two numbers.
//! Not here: the checksum, and whether a snapshot matches its log (`felix_logstore::sidecar`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_wire::id::Offset;

use super::{Entry, StateCore};
use crate::record::{Fields, RECORD_VERSION, RecordFault};
use crate::snapshot::{Keyed, Restoring, Saved, Stored, Walk, restore_keys, save_keys};

const KIND: u8 = 1;
const HEAD: u8 = 2;
const KEYS: u8 = 3;
const KIND_WITH_KEPT: u8 = 4;
const KEPT_KEYS: u8 = 5;
/// Few keys need more than this in a part, in addition to their bytes.
const KEY_BYTES: usize = 5;
const HEADER_BYTES: usize = 10;
const KEY_HEADER_BYTES: usize = 10;
const KEPT_HEADER_BYTES: usize = 22;

impl StateCore {
    /// An upper bound on the length of [`StateCore::encode`].
    pub fn encoded_len(&self) -> usize {
        let key_header = if self.kept_bytes > 0 { KEPT_HEADER_BYTES } else { KEY_HEADER_BYTES };
        HEADER_BYTES + self.table.len() * key_header + self.table.key_bytes()
    }

    /// Encodes the settled state.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        let has_kept = self.kept_bytes > 0;
        out.extend_from_slice(&[RECORD_VERSION, if has_kept { KIND_WITH_KEPT } else { KIND }]);
        out.extend_from_slice(&self.newest.map_or(0, |newest| newest.0 + 1).to_le_bytes());
        let entries = (0..self.table.slots()).filter_map(|slot| self.table.at(slot));
        for (key, entry) in entries.filter(|(_, entry)| entry.at >= self.log_start) {
            out.extend_from_slice(&entry.at.0.to_le_bytes());
            if has_kept {
                out.extend_from_slice(&entry.version.0.to_le_bytes());
                out.extend_from_slice(&entry.kept_bytes.to_le_bytes());
            }
            // A commit record stores the length of a key in 16 bits too.
            out.extend_from_slice(&(key.len() as u16).to_le_bytes());
            out.extend_from_slice(key);
        }
        out
    }

    /// Decodes a snapshot taken at `held.end`, for a log that now starts at `held.start`. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8], hot_bytes_max: usize, held: Range<Offset>) -> Option<StateCore> {
        let (kind @ (KIND | KIND_WITH_KEPT), fields) = Fields::open(bytes).ok()? else { return None };
        let mut core = StateCore::new(hot_bytes_max, held.start);
        core.settled_end = held.end;
        core.restore_whole(kind, fields, held).ok().map(|()| core)
    }

    /// Whether `bytes` are the result of [`StateCore::encode`], which does not say from which offset on it has keys.
    pub fn is_whole_snapshot(bytes: &[u8]) -> bool {
        matches!(Fields::open(bytes), Ok((KIND | KIND_WITH_KEPT, _)))
    }

    fn restore_whole(
        &mut self,
        kind: u8,
        mut fields: Fields<'_>,
        held: Range<Offset>,
    ) -> Result<(), RecordFault> {
        self.newest = fields.u64()?.checked_sub(1).map(Offset);
        while fields.left() > 0 {
            let at = Offset(fields.u64()?);
            let mut entry = Entry::committed(at);
            if kind == KIND_WITH_KEPT {
                (entry.version, entry.kept_bytes) = (Offset(fields.u64()?), fields.u32()?);
            }
            let key = fields.u16().and_then(|len| fields.bytes(len.into()))?;
            if at >= held.end {
                return Err(RecordFault::Malformed("a key that no record can have"));
            }
            if at >= held.start {
                self.set(key, entry);
            }
        }
        Ok(())
    }
}

impl Keyed for StateCore {
    fn snapshot_bytes(&self) -> u64 {
        (self.table.len() * KEY_BYTES + self.table.key_bytes()) as u64
    }

    fn reflected(&self) -> Range<Offset> {
        self.settled_end..self.settled_end
    }

    fn save_part(&mut self, walk: &mut Walk, out: &mut Vec<u8>) -> bool {
        if walk.stage == 0 {
            let newest = self.newest.map_or(0, |newest| newest.0 + 1);
            out.extend_from_slice(&[RECORD_VERSION, HEAD]);
            out.extend_from_slice([newest, self.log_start.0].map(u64::to_le_bytes).as_flattened());
            walk.next_stage();
            return true;
        }
        let is_in = |entry: &Entry, is_kept| entry.at >= self.log_start && (entry.kept_bytes > 0) == is_kept;
        if walk.stage == 2 {
            return save_keys(&self.table, KEPT_KEYS, walk, out, |entry| {
                let numbers = [entry.version.0, entry.kept_bytes.into()];
                is_in(entry, true).then_some(Stored { at: entry.at, numbers })
            });
        }
        let stored = |entry: &Entry| is_in(entry, false).then_some(Stored { at: entry.at, numbers: [] });
        if save_keys(&self.table, KEYS, walk, out, stored) {
            return true;
        }
        walk.next_stage();
        self.kept_bytes > 0
    }

    fn restore_part(&mut self, part: &[u8], log: &Restoring<'_>) -> Result<(), RecordFault> {
        match Fields::open(part)? {
            (kind @ (KIND | KIND_WITH_KEPT), fields) => {
                self.restore_whole(kind, fields, log.start..log.reflected.end)?
            }
            (HEAD, mut fields) => {
                self.newest = fields.u64()?.checked_sub(1).map(Offset);
                // A follower forgets the keys that leave its disk, although an object store may have them.
                if Offset(fields.u64()?) > log.start {
                    return Err(RecordFault::Malformed("a snapshot without the oldest keys"));
                }
            }
            (KEYS, fields) => {
                restore_keys(fields, log, self.table.len(), |key, Stored { at, numbers: [] }| {
                    self.set(key, Entry::committed(at));
                    Ok(())
                })?
            }
            (KEPT_KEYS, fields) => restore_keys(
                fields,
                log,
                self.table.len(),
                |key, Stored { at, numbers: [version, bytes] }| {
                    let kept_bytes =
                        u32::try_from(bytes).map_err(|_| RecordFault::Malformed("a value's length"))?;
                    self.set(key, Entry { version: Offset(version), kept_bytes, ..Entry::committed(at) });
                    Ok(())
                },
            )?,
            (other, _) => return Err(RecordFault::Kind(other)),
        }
        self.reach(log.reflected.start);
        Ok(())
    }

    fn saved(&mut self) -> &mut Saved {
        &mut self.saved
    }
}

#[cfg(test)]
mod tests {
    use felix_logstore::holes::Holes;

    use super::*;
    use crate::commit::Found;
    use crate::test_log::TestSnapshot;

    /// Version 1: the newest commit is at 42, and the commit at 41 put `felix`.
    const GOLDEN: &[u8] = b"\x01\x01\x2b\0\0\0\0\0\0\0\x29\0\0\0\0\0\0\0\x05\0felix";

    #[test]
    fn a_state_snapshot_keeps_its_layout_and_expires_with_the_log() {
        let decode = |bytes, start, end| StateCore::decode(bytes, 0, Offset(start)..Offset(end));
        let (version, as_of) = (Offset(41), Some(Offset(42)));
        assert!(
            decode(GOLDEN, 0, 50)
                .is_some_and(|mut core| core.get(b"felix") == Found::InLog { at: version, version, as_of })
        );
        assert!(decode(GOLDEN, 0, 50).is_some_and(|core| core.encode() == GOLDEN));
        assert!(decode(GOLDEN, 42, 50).is_some_and(|core| core.is_empty()));
        assert!(decode(GOLDEN, 0, 41).is_none());
        for len in (0..GOLDEN.len()).filter(|len| *len != HEADER_BYTES) {
            assert!(decode(GOLDEN.split_at(len).0, 0, 50).is_none(), "{len} bytes");
        }
    }

    #[test]
    fn both_forms_keep_the_version_of_a_kept_value() {
        // The state batch at 45 has 22 bytes for the value that the commit at 41 put.
        let whole = b"\x01\x04\x2b\0\0\0\0\0\0\0\x2d\0\0\0\0\0\0\0\x29\0\0\0\0\0\0\0\x16\0\0\0\x05\0felix";
        let Some(mut core) = StateCore::decode(whole, 0, Offset(43)..Offset(50)) else {
            panic!("it is sound")
        };
        let found = Found::InLog { at: Offset(45), version: Offset(41), as_of: Some(Offset(42)) };
        assert_eq!((core.kept_bytes(), core.get(b"felix")), (22, found));
        let mut snapshot = TestSnapshot::begin(&mut core);
        while !snapshot.step(&mut core) {}
        assert_eq!(snapshot.parts.last().map(|part| &**part), Some(&b"\x01\x05\x05felix\x5a\x29\x16"[..]));
        let mut core = StateCore::new(0, Offset(43));
        assert_eq!(snapshot.restore(&mut core, Offset(43), &Holes::default()), Ok(()));
        assert_eq!(core.encode(), whole);
    }

    #[test]
    fn parts_keep_their_layout_and_are_rejected_if_the_log_has_older_keys() {
        let Some(mut core) = StateCore::decode(GOLDEN, 0, Offset(7)..Offset(50)) else {
            panic!("it is sound")
        };
        let mut snapshot = TestSnapshot::begin(&mut core);
        assert!(snapshot.step(&mut core));
        assert_eq!(
            snapshot.parts,
            [&b"\x01\x02\x2b\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0"[..], b"\x01\x03\x05felix\x52"]
        );
        let restore = |start| {
            let mut core = StateCore::new(0, Offset(start));
            snapshot.restore(&mut core, Offset(start), &Holes::default()).map(|()| core.encode())
        };
        assert_eq!(restore(7).as_deref(), Ok(GOLDEN));
        assert!(restore(6).is_err());
    }
}
