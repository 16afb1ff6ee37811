//! Carries out the steps of a log's transfer that touch this engine's volume. Scope: functions.
//! Invariants: only the temporary directory is written or removed.
//! Not here: the order of the steps (`crate::transfer`).

use bytes::Bytes;
use felix_runtime::file::{BLOCK_BYTES, BulkJob, DiskError, DiskPath, FileId, OpenFlags, OpenMode, VolumeId};

use super::disk_tasks;
use crate::id::ShardKey;
use crate::names;
use crate::script::DiskQueue;
use crate::transfer::{Step, StepResult, TransferError};

/// How often two reads of the same bytes may differ before the copy fails.
const READ_TRIES: usize = 4;

pub(super) async fn run_step(
    disk_queue: &DiskQueue,
    volume: VolumeId,
    key: ShardKey,
    step: Step,
) -> StepResult {
    let (log_dir, temporary) = (names::shard(volume, key), names::moving_shard(volume, key));
    let inside = |dir: &DiskPath, name: String| dir.join(&name).map_err(|_| DiskError::Missing);
    match step {
        Step::Prepare => {
            if !disk_queue.list(log_dir).await?.is_empty() {
                return Err(TransferError::Exists);
            }
            discard(disk_queue, temporary.clone()).await?;
            disk_queue.make_dir(temporary).await?;
        }
        Step::Read { file, at, len } => {
            let path = inside(&log_dir, file.name())?;
            let read = async |file| read_twice(disk_queue, file, at, len).await;
            return with_file(disk_queue, path, OpenMode::Read, read).await;
        }
        Step::Write { file, at, bytes } => {
            let write = async |file| write_and_compare(disk_queue, file, at, bytes).await;
            with_file(disk_queue, inside(&temporary, file.name())?, OpenMode::Create, write).await?;
        }
        Step::Sync(file) => {
            let sync = async |file| Ok(disk_queue.sync(file).await?);
            with_file(disk_queue, inside(&temporary, file.name())?, OpenMode::Write, sync).await?;
        }
        Step::Remove(file) => disk_queue.unlink(inside(&temporary, file.name())?).await?,
        Step::SyncNames => disk_queue.sync_dir(temporary).await?,
        Step::Install => rename(disk_queue, temporary, log_dir).await?,
        Step::Withdraw => rename(disk_queue, log_dir, temporary).await?,
        Step::Discard => discard(disk_queue, temporary).await?,
        Step::Record(_) => unreachable!("a round writes the mark"),
    }
    Ok(Bytes::new())
}

async fn with_file<T>(
    disk_queue: &DiskQueue,
    path: DiskPath,
    mode: OpenMode,
    work: impl AsyncFnOnce(FileId) -> Result<T, TransferError>,
) -> Result<T, TransferError> {
    let (file, _) = disk_queue.open(path, OpenFlags::plain(mode)).await?;
    let result = work(file).await;
    disk_queue.close(file).await;
    result
}

/// The original is removed afterwards, so one bad read must not become permanent. Checksums would also reject damage
/// that is on the disk, and such a log could then never leave its drive.
async fn read_twice(disk_queue: &DiskQueue, file: FileId, at: u64, len: usize) -> StepResult {
    let mut previous = disk_queue.scan(BulkJob::Copy, file, at, len, whole_blocks).await?;
    for _ in 0..READ_TRIES {
        let compare = move |bytes| match whole_blocks(bytes) {
            bytes if bytes == previous => Ok(bytes),
            bytes => Err(bytes),
        };
        match disk_queue.scan(BulkJob::Copy, file, at, len, compare).await? {
            Ok(bytes) => return Ok(bytes),
            Err(bytes) => previous = bytes,
        }
    }
    Err(TransferError::Unstable)
}

/// The original is removed afterwards, so the destination must show that it has the bytes. The read bypasses the page cache.
async fn write_and_compare(
    disk_queue: &DiskQueue,
    file: FileId,
    at: u64,
    bytes: Bytes,
) -> Result<(), TransferError> {
    disk_queue.bulk_write(file, at, bytes.clone()).await?;
    for _ in 0..READ_TRIES {
        let written = bytes.clone();
        if disk_queue.scan(BulkJob::Copy, file, at, bytes.len(), move |read| read == written).await? {
            return Ok(());
        }
    }
    Err(TransferError::Corrupted)
}

/// Pads the end of a file with zeros.
fn whole_blocks(bytes: Bytes) -> Bytes {
    match bytes.len().next_multiple_of(BLOCK_BYTES) - bytes.len() {
        0 => bytes,
        padding => [&bytes[..], &[0; BLOCK_BYTES][..padding]].concat().into(),
    }
}

async fn rename(disk_queue: &DiskQueue, from: DiskPath, to: DiskPath) -> Result<(), DiskError> {
    let (since, dir) = (disk_queue.before_name(), to.parent());
    disk_queue.rename(from, to).await?;
    disk_queue.sync_name(dir, since).await
}

async fn discard(disk_queue: &DiskQueue, dir: DiskPath) -> Result<(), DiskError> {
    match disk_tasks::remove_log(disk_queue, dir, Vec::new()).await {
        Err(DiskError::Missing) => Ok(()),
        result => result,
    }
}
