//! Turns another replica's batch into this log's, without copying its records. Scope: functions.
//! Invariants: the result has exactly the bytes that encoding the records again would give.
//!
//! Record checksums are seeded with their segment's epoch. A CRC is linear, so another seed changes it by an amount
//! that depends only on the length of the input.

use bytes::Bytes;
use felix_runtime::file::BLOCK_BYTES;

use super::encode::seal;
use super::{BATCH_HEAD_BYTES, Batch, BatchHead, EPOCH_AT, RECORD_HEAD_BYTES};
use crate::checksum::{Epoch, extend};
use crate::limits::DIRECT_BYTES;

/// The distance between the lengths whose change is kept.
const STEP: usize = 32;
/// A longer record is checksummed again, which costs less than finding the change.
const DERIVED_BYTES_MAX: usize = 16 << 10;

/// A batch, and the aligned, zero-padded blocks that hold it.
pub(crate) struct Resealed {
    pub batch: Batch,
    pub blocks: Bytes,
}

impl Batch {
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
        let seed = epoch.seed();
        let mut changes = Changes(vec![seed ^ Epoch(u64::from_le_bytes(field(&bytes, EPOCH_AT))).seed()]);
        let (mut checksums, mut end) = (Vec::with_capacity(head.stored_count() as usize), BATCH_HEAD_BYTES);
        for _ in 0..head.stored_count() {
            let payload_bytes = u32::from_le_bytes(field(&bytes, end)) as usize;
            let record = &mut bytes[end..][..RECORD_HEAD_BYTES + payload_bytes];
            let checksum = match payload_bytes {
                ..=DERIVED_BYTES_MAX => {
                    u32::from_le_bytes(field(record, 4)) ^ changes.after(record.len() - 4)
                }
                _ => extend(extend(seed, &record[..4]), &record[8..]),
            };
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

/// The XOR of the checksums that two seeds give, for inputs of each multiple of [`STEP`] bytes.
struct Changes(Vec<u32>);

impl Changes {
    fn after(&mut self, bytes: usize) -> u32 {
        let advance = |change: u32, bytes: usize| !extend(!change, &[0; STEP][..bytes]);
        for step in self.0.len()..=bytes / STEP {
            self.0.push(advance(self.0[step - 1], STEP));
        }
        advance(self.0[bytes / STEP], bytes % STEP)
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the batch was validated")
}
