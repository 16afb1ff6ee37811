//! Merges the small segments that restarts leave at the end of a log. Scope: functions of one recovery.
//!
//! Each run starts a new segment, which takes two blocks however little it holds. Merging has three steps:
//! 1. Copy the batches to a new segment, which links to the segment before them, and make it durable. The log's mark has
//!    a higher lineage and names the old last segment, so after a crash the copy is just a leftover.
//! 2. Write a recovery slot, with the next run number, whose mark names the copy. This is the commit point.
//! 3. Remove the originals, which are now the leftovers.
//!
//! Not here: steps 2 and 3 (`finish`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::Bytes;
use felix_runtime::file::{DiskError, Op, OpenFlags, OpenMode, Outcome, VolumeId};

use super::RecoveryConfig;
use super::look::read;
use super::shard::Found;
use crate::checksum::Epoch;
use crate::limits::{BLOCK, SEGMENT_BYTES_MAX};
use crate::log::{LogState, SealedState};
use crate::names;
use crate::script::DiskQueue;
use crate::segment::format::{SegmentEnd, SegmentHead};
use crate::segment::size_class;
use crate::segment::walk::{Step, Walk};

/// A log is merged once it takes this much more than twice its contents, which needs at least 64 segments.
const EXCESS_BYTES: u64 = 512 << 10;
/// The copy is built in memory and written from one pooled buffer.
const CONTENT_BYTES_MAX: u64 = 2 << 20;
/// Leaves room for the slot of step 2, without which the start would fail.
const FREE_BYTES_MIN: u64 = 32 << 20;

/// Why a log keeps its segments.
pub(super) enum NotMerged {
    NotNeeded,
    NoSpace,
    Unreadable,
    NotStored,
}

/// Runs step 1 and updates `found` for the other steps. A mark of `found.state` must already be durable.
pub(super) async fn prepare(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    found: &mut Found,
) -> Result<(), NotMerged> {
    let (volume, Found { state, leftovers, .. }) = (config.volume, found);
    let tail = first_to_merge(&state.segments).and_then(|first| Some((first, state.segments.get(first..)?)));
    let Some((first, originals @ [oldest, ..])) = tail else { return Err(NotMerged::NotNeeded) };
    let oldest = oldest.end.segment;
    match disk_queue.request(Op::Space { volume }).await {
        Ok(Outcome::Space(space)) if space.free_bytes >= FREE_BYTES_MIN => {}
        _ => return Err(NotMerged::NoSpace),
    }
    let merged = copy(disk_queue, config, state, originals).await.ok_or(NotMerged::Unreadable)?;
    // The number is used up even if storing fails, because the file may exist.
    state.next_seq.0 += 1;
    store(disk_queue, volume, &merged).await.map_err(|_| NotMerged::NotStored)?;

    let originals = state.segments.drain(first..);
    leftovers.extend(originals.map(|segment| names::segment(volume, state.key, segment.end.segment)));
    let sidecars = state.sidecars.extract_if(.., |sidecar, _| sidecar.segment >= oldest);
    leftovers.extend(sidecars.map(|(sidecar, _)| names::sidecar(volume, state.key, sidecar)));
    let Merged { head, end, .. } = merged;
    let size_bytes = end.byte.next_multiple_of(BLOCK);
    state.segments.push(SealedState {
        epoch: head.epoch,
        base: head.base,
        end,
        size_bytes,
        compacted: None,
        event_ms_max: None,
    });
    state.lineage.0 += 1;
    Ok(())
}

/// The start of the shortest tail that accounts for the log's excess. Retention removes whole segments, so merging an
/// earlier copy again would keep postponing the removal of its records.
fn first_to_merge(segments: &[SealedState]) -> Option<usize> {
    let (mut disk, mut contents, mut first, mut largest_excess) = (0, 0, None, EXCESS_BYTES);
    for (index, segment) in
        segments.iter().enumerate().rev().take_while(|(_, segment)| segment.compacted.is_none())
    {
        disk += segment.end.byte.next_multiple_of(BLOCK);
        contents += segment.end.byte.saturating_sub(BLOCK);
        if disk > 2 * contents + largest_excess && contents <= CONTENT_BYTES_MAX {
            (first, largest_excess) = (Some(index), disk - 2 * contents);
        }
    }
    first.filter(|_| disk > 2 * contents + EXCESS_BYTES)
}

struct Merged {
    head: SegmentHead,
    end: SegmentEnd,
    batches: Vec<u8>,
}

/// Builds the merged segment, unless an original is damaged or unreadable.
async fn copy(
    disk_queue: &DiskQueue,
    config: &RecoveryConfig,
    log: &LogState,
    originals: &[SealedState],
) -> Option<Merged> {
    let seq = log.next_seq;
    let epoch = Epoch(config.entropy ^ originals.last()?.epoch.0.rotate_left(1));
    let mut end = SegmentEnd { segment: seq, offset: log.end, byte: BLOCK, newest_ms: 0, checksum: 0 };
    let (mut heads, mut batches) = (Vec::new(), Vec::new());
    for original in originals {
        let path = names::segment(config.volume, log.key, original.end.segment);
        let (file, _) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await.ok()?;
        let bytes = read(disk_queue, file, 0, original.end.byte.next_multiple_of(BLOCK) as usize).await;
        disk_queue.close(file).await;
        let bytes = Bytes::from(bytes.ok()?);
        heads.push(SegmentHead::decode(bytes.get(..BLOCK as usize)?).ok()?);
        let mut walk =
            Walk { epoch: original.epoch, byte: BLOCK, due: original.base, limit: original.end.byte };
        while walk.due < original.end.offset {
            let Step::Batch { batch, .. } = walk.step(&bytes, 0) else { return None };
            let batch = batch.encoded_again(*batch.head(), epoch);
            batches.extend_from_slice(batch.bytes());
            end.checksum = batch.checksum();
        }
        end.newest_ms = end.newest_ms.max(original.end.newest_ms);
    }
    end.byte += batches.len() as u64;
    let size_bytes = size_class(0, end.byte, SEGMENT_BYTES_MAX);
    let SegmentHead { base, before, event_times, .. } = *heads.first()?;
    let head = SegmentHead {
        seq,
        epoch,
        base,
        before,
        event_times,
        size_bytes,
        lineage_base: base,
        ..*heads.last()?
    };
    let contiguous = originals.array_windows().all(|[earlier, later]| earlier.end.offset == later.base);
    contiguous.then_some(Merged { head, end, batches })
}

/// Writes under a temporary name, because recovery refuses a log whose newest segment has a torn header.
async fn store(disk_queue: &DiskQueue, volume: VolumeId, merged: &Merged) -> Result<(), DiskError> {
    let Merged { head, batches, .. } = merged;
    let mut bytes = head.encode();
    bytes.resize(BLOCK as usize, 0);
    bytes.extend_from_slice(batches);
    let (partial, since) = (names::partial(volume, head.key), disk_queue.before_name());
    let (file, _) = disk_queue.open(partial.clone(), OpenFlags::plain(OpenMode::CreateNew)).await?;
    let stored = async {
        disk_queue.write_bytes(file, 0, &bytes).await?;
        disk_queue.sync(file).await?;
        disk_queue.rename(partial.clone(), names::segment(volume, head.key, head.seq)).await?;
        disk_queue.sync_name(partial.parent(), since).await
    };
    let stored = stored.await;
    disk_queue.close(file).await;
    if stored.is_err() {
        let _ = disk_queue.unlink(partial).await;
    }
    stored
}
