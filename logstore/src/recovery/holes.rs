//! Finds the offsets that earlier runs skipped after a power loss. Scope: functions of one recovery.
//! Invariants: no large segment is scanned, and nothing here can cause a refusal.
//! Not here: the holes at the beginning of a replica's terms, which the log learns when the replica reads them.

use bytes::Bytes;
use felix_runtime::file::{OpenFlags, OpenMode};

use super::layout::Link;
use super::look::read;
use super::shard::Setting;
use crate::holes::Holes;
use crate::limits::{BLOCK, CEILING_STEP};
use crate::names;
use crate::record::RECORD_HEAD_BYTES;
use crate::segment::format::{SegmentEnd, SegmentHead};
use crate::segment::walk::{Step, Walk};

/// Covers the segments that recovery merges, in which a skip can be anywhere.
const SCAN_BYTES_MAX: u64 = 4 << 20;

pub(super) async fn collect(setting: &Setting, chain: &[Link]) -> Holes {
    let mut holes = Holes::default();
    for (head, end) in chain.iter().filter_map(|link| Some((&link.head, link.end?))) {
        let offsets = end.offset.0.saturating_sub(head.base.0);
        let too_many = offsets > end.byte / RECORD_HEAD_BYTES as u64;
        if end.newest_ms == 0 {
            holes.insert(head.base..end.offset);
        } else if too_many && end.byte <= SCAN_BYTES_MAX {
            scan(setting, head, end, end.byte, &mut holes).await;
        } else if head.base == head.lineage_base && offsets >= CEILING_STEP / 2 {
            // A run appends its skip before anything else.
            scan(setting, head, end, 2 * BLOCK, &mut holes).await;
        }
    }
    holes
}

/// Notes the holes in the first `bytes` of a segment.
async fn scan(setting: &Setting, head: &SegmentHead, end: SegmentEnd, bytes: u64, holes: &mut Holes) {
    let (disk_queue, path) = (&setting.disk_queue, names::segment(setting.volume, head.key, head.seq));
    let Ok((file, _)) = disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await else { return };
    let window = read(disk_queue, file, 0, bytes.next_multiple_of(BLOCK) as usize).await;
    disk_queue.close(file).await;
    let window = Bytes::from(window.unwrap_or_default());
    let mut walk = Walk { epoch: head.epoch, byte: BLOCK, due: head.base, limit: end.byte };
    while let Step::Batch { batch, .. } = walk.step(&window, 0) {
        holes.note(batch.head());
    }
}
