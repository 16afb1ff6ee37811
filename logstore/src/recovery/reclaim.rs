//! Returns the disk space that earlier runs preallocated and did not use. Scope: functions of one recovery.
//! Invariants: runs only after the new slot has made the end of every log durable; a refused log loses nothing.
//! Not here: the same work while the broker runs (`engine::upkeep`).

use std::collections::BTreeSet;

use felix_runtime::file::{DiskPath, VolumeId};
use futures::StreamExt;

use super::Refused;
use super::evidence::keys_of;
use super::slots::SlotRead;
use crate::commit::slot::RECOVERY_CORE;
use crate::id::{Run, ShardKey};
use crate::log::LogState;
use crate::names;
use crate::script::DiskQueue;
use crate::segment::trimmed_len;

/// Logs truncated concurrently.
const LOGS_AT_ONCE: usize = 8;

/// Truncates segments to their contents. The engine retries the ones that fail.
pub(super) async fn trim_segments(disk_queue: &DiskQueue, volume: VolumeId, logs: &mut [LogState]) {
    let trims = futures::stream::iter(logs).for_each_concurrent(LOGS_AT_ONCE, |log| async move {
        for segment in &mut log.segments {
            if let Some(len) = trimmed_len(segment.end.byte, segment.size_bytes)
                && disk_queue
                    .truncate(names::segment(volume, log.key, segment.end.segment), len)
                    .await
                    .is_ok()
            {
                segment.size_bytes = len;
            }
        }
    });
    trims.await;
}

/// The slots to keep for refused logs: those of every run that served one, or that has a damaged slot. Later runs never
/// opened these logs, and keeping their slots would add a whole commit file at each restart.
pub(super) fn slots_to_keep(slots: &[SlotRead], refused: &[Refused]) -> BTreeSet<DiskPath> {
    if refused.is_empty() {
        return BTreeSet::new();
    }
    let refused: BTreeSet<ShardKey> = refused.iter().map(|refused| refused.key).collect();
    let run_of = |slot: &SlotRead| names::run_of_slot(slot.path.name());
    let from_recovery = |slot: &SlotRead| slot.head.is_some_and(|head| head.core == RECOVERY_CORE);
    let served = |slot: &SlotRead| slot.rounds.iter().flat_map(keys_of).any(|key| refused.contains(&key));
    let needed = slots.iter().filter(|slot| slot.damaged || (!from_recovery(slot) && served(slot)));
    let runs: BTreeSet<Option<Run>> = needed.map(run_of).collect();
    // Recovery's own slots are small, and record the boot under which each log was last seen.
    let kept = slots.iter().filter(|slot| from_recovery(slot) || runs.contains(&run_of(slot)));
    kept.map(|slot| slot.path.clone()).collect()
}
