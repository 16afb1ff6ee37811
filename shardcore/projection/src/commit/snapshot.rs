//! The state as bytes, to avoid replaying the log. Scope: functions.
//! Owns: the layout, little-endian: version (1), kind (1), the newest commit's offset plus one or 0 (8), then for each key
//! the offset of the commit that put it (8), its length (2) and its bytes. Values stay in the log.
//! Not here: the checksum, and whether a snapshot matches its log (`felix_logstore::sidecar`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use felix_wire::id::Offset;

use super::{Entry, StateCore};
use crate::cache::values::ValueId;
use crate::record::{Fields, RECORD_VERSION};

const KIND: u8 = 1;
const HEADER_BYTES: usize = 10;
const KEY_HEADER_BYTES: usize = 10;

impl StateCore {
    /// An upper bound on the length of [`StateCore::encode`].
    pub fn encoded_len(&self) -> usize {
        HEADER_BYTES + self.table.len() * KEY_HEADER_BYTES + self.table.key_bytes()
    }

    /// Encodes the settled state.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        out.extend_from_slice(&[RECORD_VERSION, KIND]);
        out.extend_from_slice(&self.newest.map_or(0, |newest| newest.0 + 1).to_le_bytes());
        let entries = (0..self.table.slots()).filter_map(|slot| self.table.at(slot));
        for (key, entry) in entries.filter(|(_, entry)| entry.at >= self.log_start) {
            out.extend_from_slice(&entry.at.0.to_le_bytes());
            // A commit record stores the length of a key in 16 bits too.
            out.extend_from_slice(&(key.len() as u16).to_le_bytes());
            out.extend_from_slice(key);
        }
        out
    }

    /// Decodes a snapshot taken at `held.end`, for a log that now starts at `held.start`. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8], hot_bytes_max: usize, held: Range<Offset>) -> Option<StateCore> {
        let (KIND, mut fields) = Fields::open(bytes).ok()? else { return None };
        let mut core = StateCore::new(hot_bytes_max, held.start);
        core.settled_end = held.end;
        core.newest = fields.u64().ok()?.checked_sub(1).map(Offset);
        while fields.left() > 0 {
            let (at, len) = (Offset(fields.u64().ok()?), fields.u16().ok()?);
            let key = fields.bytes(len.into()).ok()?;
            if at >= held.end {
                return None;
            }
            if at >= held.start {
                core.table.put(key, Entry { at, held: ValueId::NONE });
            }
        }
        Some(core)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit::Found;

    /// Version 1: the newest commit is at 42, and the commit at 41 put `felix`.
    const GOLDEN: &[u8] = b"\x01\x01\x2b\0\0\0\0\0\0\0\x29\0\0\0\0\0\0\0\x05\0felix";

    #[test]
    fn a_state_snapshot_keeps_its_layout_and_expires_with_the_log() {
        let decode = |bytes, start, end| StateCore::decode(bytes, 0, Offset(start)..Offset(end));
        let (version, as_of) = (Offset(41), Some(Offset(42)));
        assert!(
            decode(GOLDEN, 0, 50)
                .is_some_and(|mut core| core.get(b"felix") == Found::InLog { version, as_of })
        );
        assert!(decode(GOLDEN, 0, 50).is_some_and(|core| core.encode() == GOLDEN));
        assert!(decode(GOLDEN, 42, 50).is_some_and(|core| core.is_empty()));
        assert!(decode(GOLDEN, 0, 41).is_none());
        for len in (0..GOLDEN.len()).filter(|len| *len != HEADER_BYTES) {
            assert!(decode(GOLDEN.split_at(len).0, 0, 50).is_none(), "{len} bytes");
        }
    }
}
