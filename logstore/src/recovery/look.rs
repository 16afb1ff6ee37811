//! Reads that tolerate a transient fault. Scope: functions of one recovery.
//! Invariants: one failed or corrupted read changes nothing: checksummed data is reread if it fails its checksum, and
//! other data is read until two reads agree.
//! Not here: what is read (`slots`, `shard`, `replay`, `doubt`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_runtime::file::{DiskError, FileId};

use crate::script::DiskQueue;

/// The most attempts to get two consecutive reads that agree.
const READS_MAX: usize = 6;

/// Like [`DiskQueue::read_all`], but retries a failed read once.
pub(super) async fn read(
    disk_queue: &DiskQueue,
    file: FileId,
    at: u64,
    bytes: usize,
) -> Result<Vec<u8>, DiskError> {
    match disk_queue.read_all(file, at, bytes).await {
        Err(_) => disk_queue.read_all(file, at, bytes).await,
        read => read,
    }
}

/// Like `read`, but if the bytes are not `sound`, reads them once more and returns that result unchecked.
pub(super) async fn read_checked(
    disk_queue: &DiskQueue,
    file: FileId,
    (at, bytes): (u64, usize),
    sound: impl Fn(&[u8]) -> bool,
) -> Result<Vec<u8>, DiskError> {
    let first = read(disk_queue, file, at, bytes).await?;
    if sound(&first) { Ok(first) } else { read(disk_queue, file, at, bytes).await }
}

/// Reads until two consecutive reads agree. For data that will be rewritten and has no checksum to verify.
pub(super) async fn read_agreed(
    disk_queue: &DiskQueue,
    file: FileId,
    at: u64,
    bytes: usize,
) -> Result<Vec<u8>, DiskError> {
    let mut before = read(disk_queue, file, at, bytes).await?;
    for _ in 1..READS_MAX {
        let again = read(disk_queue, file, at, bytes).await?;
        if again == before {
            return Ok(again);
        }
        before = again;
    }
    Err(DiskError::Io { errno: 0 })
}
