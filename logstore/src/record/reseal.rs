//! Changes the seed of a batch's checksums without reading its payloads, as a follower does. Scope: functions.
//! Invariants: the result has exactly the bytes that encoding the records again would give.
//!
//! Record checksums are seeded with their segment's epoch. A CRC is linear, so another seed changes it by an amount
//! that depends only on the length of the input.

use felix_runtime::crc::shift;
use felix_runtime::file::BLOCK_BYTES;

use super::encode::seal;
use super::{BATCH_HEAD_BYTES, Batch, BatchHead, EPOCH_AT, Encoded, RECORD_HEAD_BYTES};
use crate::checksum::Epoch;
use crate::limits::DIRECT_BYTES;

impl Batch {
    /// Rewrites the header and the checksums in place. `head` must describe the same records.
    ///
    /// # Errors
    /// Returns a batch that is not packed unchanged if it is small, or if its memory is shared or not aligned for direct I/O.
    #[expect(clippy::result_large_err, reason = "either result is the batch")]
    pub(crate) fn reseal(self, head: BatchHead, epoch: Epoch) -> Result<Encoded, Batch> {
        if self.packing().is_some() {
            return Ok(self.repack(head, epoch));
        }
        let len = self.bytes.len();
        if len < DIRECT_BYTES || !self.bytes.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
            return Err(self);
        }
        let mut bytes =
            self.bytes.try_into_mut().map_err(|bytes| Batch::new(self.head, bytes, self.checksum))?;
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
        Ok(Encoded { batch: Batch::new(head, blocks.slice(..len), checksum), blocks: Some(blocks) })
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
