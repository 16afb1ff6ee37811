//! Disk tasks that take several operations. Scope: functions; each owns what it needs.
//! Invariants: a file name is durable before anything relies on it; a header is durable before its segment or slot is
//! used.
//! Not here: when tasks start, and how their results are handled.

use bytes::Bytes;
use felix_runtime::file::{DiskError, DiskPath, FileId, OpenFlags, OpenMode};

use crate::id::SegmentSeq;
use crate::script::{DiskQueue, Handles};

/// The result of creating a segment file.
pub(super) struct NewSegment {
    pub seq: SegmentSeq,
    pub size_bytes: u64,
    /// Bytes reserved from the volume's free space.
    pub taken_bytes: u64,
    pub files: Result<Handles, DiskError>,
}

/// Creates the directory of a log. On failure it is removed, so that a retry creates a new one. A directory that
/// remained anyway is recreated.
pub(super) async fn make_log(disk_queue: &DiskQueue, dir: DiskPath) -> Result<(), DiskError> {
    let since = disk_queue.before_name();
    disk_queue.make_dir_again(dir.clone()).await?;
    let synced = disk_queue.sync_name(dir.parent(), since).await;
    if synced.is_err() {
        let _ = disk_queue.remove_dir(dir).await;
    }
    synced
}

/// Opens a new or recycled file for writing. An open that fails halfway, for lack of descriptors say, leaves no file.
async fn open_or_remove(
    disk_queue: &DiskQueue,
    path: &DiskPath,
    flags: OpenFlags,
) -> Result<Handles, DiskError> {
    let opened = disk_queue.open_writer(path.clone(), flags).await;
    if opened.is_err_and(|error| error != DiskError::Exists) {
        let _ = disk_queue.unlink(path.clone()).await;
    }
    opened
}

/// Creates the file of a slot.
pub(super) async fn make_slot(
    disk_queue: &DiskQueue,
    path: DiskPath,
    bytes: u64,
    buffered: bool,
) -> Result<Handles, DiskError> {
    let since = disk_queue.before_name();
    let files =
        open_or_remove(disk_queue, &path, OpenFlags { buffered, ..OpenFlags::plain(OpenMode::CreateNew) })
            .await?;
    let ready = async {
        disk_queue.presize(files.plain, bytes).await?;
        disk_queue.sync(files.plain).await?;
        disk_queue.sync_name(path.parent(), since).await
    };
    match ready.await {
        Ok(()) => Ok(files),
        Err(error) => {
            disk_queue.close_both(files).await;
            // Free the space for other uses, and the name for a retry.
            let _ = disk_queue.unlink(path).await;
            Err(error)
        }
    }
}

/// Creates a segment file, reusing `pooled` if given. Its name is durable on return.
pub(super) async fn make_segment(
    disk_queue: &DiskQueue,
    pooled: Option<DiskPath>,
    path: DiskPath,
    bytes: u64,
) -> Result<Handles, DiskError> {
    let since = disk_queue.before_name();
    let recycled = match &pooled {
        Some(from) => disk_queue.rename(from.clone(), path.clone()).await.is_ok(),
        None => false,
    };
    let mode = if recycled { OpenMode::Write } else { OpenMode::CreateNew };
    let files = open_or_remove(disk_queue, &path, OpenFlags::plain(mode)).await?;
    let ready = async {
        if !recycled {
            disk_queue.presize(files.plain, bytes).await?;
        }
        if let Some(from) = pooled
            && from.parent() != path.parent()
        {
            disk_queue.sync_dir(from.parent()).await?;
        }
        disk_queue.sync_name(path.parent(), since).await
    };
    if let Err(error) = ready.await {
        disk_queue.close_both(files).await;
        let _ = disk_queue.unlink(path).await;
        return Err(error);
    }
    Ok(files)
}

/// Writes the bytes of a run, padded with zeros, to its segment.
pub(super) async fn spill(
    disk_queue: &DiskQueue,
    file: FileId,
    byte: u64,
    bytes: Vec<Bytes>,
) -> Result<(), DiskError> {
    const CHUNK: usize = 512 << 10;
    let mut at = byte;
    let mut left: usize = bytes.iter().map(Bytes::len).sum();
    let mut parts = bytes.into_iter();
    let mut part = Bytes::new();
    while left > 0 {
        let take = left.min(CHUNK);
        let mut buffer = disk_queue.buffer(take).await;
        while buffer.len() < take {
            if part.is_empty() {
                part = parts.next().unwrap_or_default();
            }
            let some = part.split_to(part.len().min(take - buffer.len()));
            buffer.push(&some);
        }
        disk_queue.write(file, at, buffer.freeze()).await?;
        at += take as u64;
        left -= take;
    }
    Ok(())
}

/// Syncs files in order, stopping at the first failure.
pub(super) async fn sync_all(disk_queue: &DiskQueue, files: Vec<FileId>) -> Result<(), DiskError> {
    for file in files {
        disk_queue.sync(file).await?;
    }
    Ok(())
}

/// Removes a log's directory and its contents. After a failure, recovery sees the deletion mark and removes the rest.
pub(crate) async fn remove_log(
    disk_queue: &DiskQueue,
    dir: DiskPath,
    files: Vec<Handles>,
) -> Result<(), DiskError> {
    for handles in files {
        disk_queue.close_both(handles).await;
    }
    for entry in disk_queue.list(dir.clone()).await? {
        if let Ok(path) = dir.join(&entry.name) {
            disk_queue.unlink(path).await?;
        }
    }
    disk_queue.remove_dir(dir.clone()).await?;
    disk_queue.sync_dir(dir.parent()).await
}

/// Moves a retired segment into the pool. The removal of its old name is durable before it counts as pooled.
pub(super) async fn pool_segment(
    disk_queue: &DiskQueue,
    from: DiskPath,
    to: DiskPath,
) -> Result<(), DiskError> {
    disk_queue.rename(from.clone(), to.clone()).await?;
    disk_queue.sync_dir(from.parent()).await?;
    disk_queue.sync_dir(to.parent()).await
}

/// Creates a pool file for zero-filling.
pub(super) async fn begin_fill(
    disk_queue: &DiskQueue,
    path: DiskPath,
    bytes: u64,
) -> Result<Handles, DiskError> {
    let files = open_or_remove(disk_queue, &path, OpenFlags::plain(OpenMode::CreateNew)).await?;
    if let Err(error) = disk_queue.presize(files.plain, bytes).await {
        disk_queue.close_both(files).await;
        let _ = disk_queue.unlink(path).await;
        return Err(error);
    }
    Ok(files)
}
