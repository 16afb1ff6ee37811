//! Allocates the buffer of a publish so that a log can store its run without a copy. Scope: functions.
//! Invariants: the run has [`HEADROOM_LEN`] bytes before it; in a large frame those begin on a page boundary, and there is
//! room to fill the last page, as direct I/O requires.

use std::collections::VecDeque;

use bytes::Bytes;

use super::FrameHeader;
use crate::client::publish_frame::run_position;
use crate::client::records::HEADROOM_LEN;

const PAGE_BYTES: usize = 4 << 10;
/// Copying a shorter run costs less than keeping track of its buffer.
const PLACED_BYTES_MIN: usize = 4 << 10;
/// The log writes only batches of this size from their own memory.
const ALIGNED_BYTES_MIN: usize = 64 << 10;
/// The padding that a log adds to a small batch.
const TAIL_BYTES: usize = 8;
/// How much of a head is read if it spans chunks.
const PREFIX_BYTES: usize = 512;

/// A buffer for the payload that begins with `chunks`, filled up to where that payload goes. Returns `None` unless the
/// frame is a publish whose head has arrived.
pub(super) fn allocate(header: FrameHeader, chunks: &VecDeque<Bytes>) -> Option<Vec<u8>> {
    let length = header.length as usize;
    let first = chunks.front().filter(|_| length >= PLACED_BYTES_MIN)?;
    let run_at = match first.len() >= PREFIX_BYTES {
        true => run_position(header.flags, first)?,
        false => {
            run_position(header.flags, &Vec::from_iter(chunks.iter().flatten().copied().take(PREFIX_BYTES)))?
        }
    };
    let is_aligned = length + HEADROOM_LEN + TAIL_BYTES >= ALIGNED_BYTES_MIN;
    let slack = if is_aligned { 2 * PAGE_BYTES } else { TAIL_BYTES };
    let mut buffer: Vec<u8> = Vec::with_capacity(HEADROOM_LEN + length + slack);
    let to_page = buffer.as_ptr().addr().wrapping_add(run_at).wrapping_neg() % PAGE_BYTES;
    buffer.resize(HEADROOM_LEN + if is_aligned { to_page } else { 0 }, 0);
    Some(buffer)
}
