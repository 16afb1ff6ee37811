//! Binary search for the batch before an offset, in an unindexed range of a segment. Scope: functions of one read.
//! Invariants: the result is only a hint, which the walk verifies like an index entry; every probe halves the range, so
//! an offset deep in a large segment costs a few small reads instead of a scan from the start.
//! Not here: the walk (`page`), remembering the results (`reads`).

use bytes::Bytes;
use felix_runtime::file::{DiskError, FileId};
use felix_wire::id::Offset;

use crate::limits::{BATCH_ALIGN, BLOCK};
use crate::log::FilePlan;
use crate::record::{BATCH_HEAD_BYTES, BATCH_MAGIC, BatchFault, decode};
use crate::script::DiskQueue;

/// A range of at most this many bytes is walked instead of searched.
const WALK_BYTES: u64 = 512 << 10;
/// The size of the first read of a probe.
const PROBE_BYTES: u64 = 32 << 10;
/// The size of a probe's further reads, if no batch begins in the first.
const PROBE_ON_BYTES: u64 = 256 << 10;

/// The base offsets and positions of batches between the plan's hint and the requested offset, each nearer than the
/// last. Empty if the hint is near enough.
pub(super) async fn seek(
    disk_queue: &DiskQueue,
    plan: &FilePlan,
    file: FileId,
) -> Result<Vec<(Offset, u64)>, DiskError> {
    let (mut low, mut high) = (plan.hint, plan.behind);
    let mut found = Vec::new();
    if is_near(plan) {
        return Ok(found);
    }
    while high.saturating_sub(low.1) > WALK_BYTES {
        let middle = low.1 + (high - low.1) / 2;
        let middle = middle - middle % BLOCK;
        match first_batch(disk_queue, plan, file, (middle, high)).await? {
            Some((base, byte)) if base > low.0 && base <= plan.wanted => {
                low = (base, byte);
                found.push(low);
            }
            // An offset at or below the lower bound is out of order, so leave it to the walk.
            Some((base, _)) if base <= low.0 => break,
            _ => high = middle,
        }
    }
    Ok(found)
}

/// Whether the hint is close enough to the offset to walk from it.
pub(super) fn is_near(plan: &FilePlan) -> bool {
    expected_bytes(plan) <= WALK_BYTES
}

/// Estimates the bytes from the hint to the requested offset, assuming that all records in the range have equal size.
fn expected_bytes(plan: &FilePlan) -> u64 {
    let offsets = u128::from(plan.wanted.0.saturating_sub(plan.hint.0.0));
    let all = u128::from(plan.end.0.saturating_sub(plan.hint.0.0)).max(1);
    let bytes = u128::from(plan.limit_byte.saturating_sub(plan.hint.1)) * offsets / all;
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// The first valid batch that begins in `from..to`. `from` must be block-aligned.
async fn first_batch(
    disk_queue: &DiskQueue,
    plan: &FilePlan,
    file: FileId,
    (from, to): (u64, u64),
) -> Result<Option<(Offset, u64)>, DiskError> {
    let mut at = from;
    let mut probe = PROBE_BYTES;
    while at < to {
        // Windows overlap by a block, because a header may begin just before the end of a window.
        let want = (probe + BLOCK).min((plan.limit_byte - at).next_multiple_of(BLOCK)) as usize;
        let window = Bytes::from(disk_queue.read_all(file, at, want).await?);
        let within = (to - at).min(probe).min(window.len() as u64) as usize;
        for begin in (0..within).step_by(BATCH_ALIGN) {
            if window.get(begin..begin + BATCH_MAGIC.len()) != Some(&BATCH_MAGIC[..]) {
                continue;
            }
            let byte = at + begin as u64;
            if let Some(base) = batch_at(disk_queue, plan, file, (&window.slice(begin..), byte)).await? {
                return Ok(Some((base, byte)));
            }
        }
        if window.len() < want {
            return Ok(None);
        }
        at += probe;
        probe = PROBE_ON_BYTES;
    }
    Ok(None)
}

/// The base offset of the batch at `byte`, if there is one. `bytes` holds the data already read from that position.
async fn batch_at(
    disk_queue: &DiskQueue,
    plan: &FilePlan,
    file: FileId,
    (bytes, byte): (&[u8], u64),
) -> Result<Option<Offset>, DiskError> {
    match decode(bytes, plan.epoch) {
        Ok(found) => Ok(Some(found.head.base)),
        Err(BatchFault::Short { need })
            if need > BATCH_HEAD_BYTES && byte + need as u64 <= plan.limit_byte =>
        {
            let from = byte - byte % BLOCK;
            let skip = (byte - from) as usize;
            let whole =
                disk_queue.read_all(file, from, (skip + need).next_multiple_of(BLOCK as usize)).await?;
            let found = decode(whole.get(skip..).unwrap_or_default(), plan.epoch);
            Ok(found.ok().map(|found| found.head.base))
        }
        Err(_) => Ok(None),
    }
}
