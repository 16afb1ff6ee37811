//! Changes the seed of a batch's checksums without reading its payloads, as a follower does. Scope: functions.
//! Invariants: the result has exactly the bytes that encoding the records again would give.
//!
//! Record checksums are seeded with their segment's epoch. A CRC is linear, so another seed changes it by an amount
//! that depends only on the length of the input.

use bytes::Bytes;
use felix_runtime::crc::shift;
use felix_runtime::file::BLOCK_BYTES;

use super::encode::seal;
use super::{BATCH_HEAD_BYTES, Batch, BatchHead, EPOCH_AT, RECORD_HEAD_BYTES, checksummed};
use crate::checksum::{Epoch, extend};
use crate::limits::DIRECT_BYTES;

/// A batch, and the aligned, zero-padded blocks that hold it.
pub(crate) struct Resealed {
    pub batch: Batch,
    pub blocks: Bytes,
}

/// The checksum that a record with this payload has without a seed, if it has the time of its batch.
#[must_use]
pub fn unseeded_checksum(payload: &[u8]) -> u32 {
    extend(extend(0, &checksummed(0, payload).header), payload)
}

impl Batch {
    /// Each stored payload with its [`unseeded_checksum`], which is the same on every replica.
    pub fn unseeded_checksums(&self) -> impl Iterator<Item = (&[u8], u32)> {
        let (seed, mut rest) = (seed_of(&self.bytes), &self.bytes[BATCH_HEAD_BYTES..]);
        (0..self.head.stored_count()).map(move |_| {
            let record;
            (record, rest) = rest.split_at(RECORD_HEAD_BYTES + u32::from_le_bytes(field(rest, 0)) as usize);
            let (payload, has_batch_time) = (&record[RECORD_HEAD_BYTES..], field(record, 8) == [0; 4]);
            (payload, if has_batch_time { reseeded(record, seed) } else { unseeded_checksum(payload) })
        })
    }

    /// Rewrites the header and the checksums in place. `head` must describe the same records.
    ///
    /// # Errors
    /// Returns the batch unchanged if it is small, or if its memory is shared or not aligned for direct I/O.
    pub(crate) fn reseal(self, head: BatchHead, epoch: Epoch) -> Result<Resealed, Batch> {
        let len = self.bytes.len();
        if len < DIRECT_BYTES || !self.bytes.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
            return Err(self);
        }
        let mut bytes = self.bytes.try_into_mut().map_err(|bytes| Batch { bytes, ..self })?;
        let seed_change = epoch.seed() ^ seed_of(&bytes);
        let (mut checksums, mut end) = (Vec::with_capacity(head.stored_count() as usize), BATCH_HEAD_BYTES);
        for _ in 0..head.stored_count() {
            let payload_bytes = u32::from_le_bytes(field(&bytes, end)) as usize;
            let record = &mut bytes[end..][..RECORD_HEAD_BYTES + payload_bytes];
            let checksum = reseeded(record, seed_change);
            record[4..8].copy_from_slice(&checksum.to_le_bytes());
            checksums.push(checksum.to_le_bytes());
            end += record.len();
        }
        let checksum = seal(&mut bytes[..end], &head, epoch, &checksums);
        bytes.resize(len.next_multiple_of(BLOCK_BYTES), 0);
        let blocks = bytes.freeze();
        Ok(Resealed { batch: Batch { head, bytes: blocks.slice(..len), checksum }, blocks })
    }
}

fn seed_of(batch: &[u8]) -> u32 {
    Epoch(u64::from_le_bytes(field(batch, EPOCH_AT))).seed()
}

/// The checksum of a stored record under a seed that differs by `seed_change`. It covers all fields but itself.
#[inline]
fn reseeded(record: &[u8], seed_change: u32) -> u32 {
    u32::from_le_bytes(field(record, 4)) ^ shift(seed_change, record.len() as u32 - 4)
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the batch was validated")
}
