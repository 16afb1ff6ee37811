//! One file of a log. Scope: values and functions over its bytes.
//! Owns: the layout of a segment's header, the search for an offset's position, the walk over its batches.
//! Invariants: a segment is never smaller than a batch, and no batch spans two; nothing past the end that its successor
//! names is parsed.
//! Not here: who may write to it (`log`), when a file is created, synced or removed (`engine`).

pub mod compacted;
pub mod copy;
pub mod format;
pub mod index;
pub mod walk;

use crate::limits::{BLOCK, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN};

/// The size class for a segment that must hold `need` bytes of batches and should not be below `wanted`.
///
/// Sizes are [`SEGMENT_BYTES_MIN`] times a power of two, at most `max`, but never too small for `need`.
#[must_use]
pub fn size_class(wanted: u64, need: u64, max: u64) -> u64 {
    // The segment's header, and the padding before and after the batch.
    let floor = need.saturating_add(3 * BLOCK);
    let mut size = SEGMENT_BYTES_MIN;
    while (size < wanted && size * 2 <= max) || (size < floor && size < SEGMENT_BYTES_MAX) {
        size *= 2;
    }
    size
}

/// The length to truncate a sealed segment to, if over a quarter of its file is unused. Fuller files keep their size
/// class, so that they can be recycled.
pub(crate) fn trimmed_len(end_byte: u64, file_bytes: u64) -> Option<u64> {
    let len = end_byte.max(BLOCK).checked_next_multiple_of(BLOCK)?;
    (len < file_bytes - file_bytes / 4).then_some(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_double_up_to_the_largest_and_always_hold_the_batch() {
        assert_eq!(size_class(0, 100, SEGMENT_BYTES_MAX), SEGMENT_BYTES_MIN);
        assert_eq!(size_class(128 << 10, 100, SEGMENT_BYTES_MAX), 128 << 10);
        assert_eq!(size_class(1 << 40, 100, 1 << 20), 1 << 20);
        assert_eq!(size_class(0, 64 << 10, 64 << 10), 128 << 10);
        assert_eq!(size_class(0, 16 << 20, 1 << 20), 32 << 20);
    }
}
