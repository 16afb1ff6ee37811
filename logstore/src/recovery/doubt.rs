//! Rewrites data that is readable but may not be durable. Scope: functions of one recovery.
//! Invariants: data from an earlier process's failed write or sync stays readable until a power loss, and no later sync
//! stores it; so recovery rewrites such data in place and syncs it before relying on it. Only data with no proof of
//! durability is rewritten. Its blocks hold no other acknowledged bytes: direct writes are block-aligned, and pieces
//! are still in a slot.
//! Not here: which bytes are in doubt (`shard`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::Bytes;
use felix_runtime::file::{DiskError, FileId};
use felix_wire::id::Offset;

use super::look::{read, read_agreed};
use crate::limits::BLOCK;
use crate::script::DiskQueue;
use crate::segment::walk::{Step, Walk};

/// Bytes of one read and write.
const CHUNK_BYTES: u64 = 1 << 20;
/// Large enough for a typical batch to fit in the first window.
const WINDOW_BYTES: usize = 128 << 10;

/// The position of the first batch of `walk` that ends above `durable`, or the end of the walk if there is none.
pub(super) async fn first_above(
    disk_queue: &DiskQueue,
    file: FileId,
    mut walk: Walk,
    durable: Offset,
) -> Result<u64, DiskError> {
    let mut window = Bytes::new();
    let mut window_at = 0;
    loop {
        match walk.step(&window, window_at) {
            Step::Batch { batch, byte } if batch.head().end() > durable => return Ok(byte),
            Step::Batch { .. } => {}
            Step::End { byte, .. } => return Ok(byte),
            Step::Need(need) => {
                let from = walk.byte - walk.byte % BLOCK;
                let want =
                    ((walk.byte - from) as usize + need.max(WINDOW_BYTES)).next_multiple_of(BLOCK as usize);
                let read = read(disk_queue, file, from, want).await?;
                if from == window_at && read.len() <= window.len() {
                    return Ok(walk.byte);
                }
                window = Bytes::from(read);
                window_at = from;
            }
        }
    }
}

/// Rewrites, unchanged, the blocks that cover bytes `from` to `to`. Does not sync.
pub(super) async fn write_again(
    disk_queue: &DiskQueue,
    file: FileId,
    from: u64,
    to: u64,
) -> Result<(), DiskError> {
    let mut at = from - from % BLOCK;
    while at < to {
        let want = (to - at).min(CHUNK_BYTES).next_multiple_of(BLOCK);
        let bytes = read_agreed(disk_queue, file, at, want as usize).await?;
        if bytes.is_empty() {
            return Ok(());
        }
        disk_queue.write_bytes(file, at, &bytes).await?;
        at += want;
    }
    Ok(())
}
