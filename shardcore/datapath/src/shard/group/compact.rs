//! Compacts a shard's group log. Scope: part of [`GroupShard`].
//! Invariants: a group's snapshot is written only when all its changes have offsets.
//! Not here: choosing what to write (`projection::group`), pacing (`maintenance::state_compaction`).

use felix_wire::id::Offset;

use super::GroupShard;
use crate::projection::group::GroupStep;
use crate::shard::ShardCx;
use crate::shard::log::compact::{CompactionMetrics, CompactionProgress, LOG_BYTES_MIN};

impl GroupShard {
    /// Whether the log may need compaction. Call it periodically.
    pub(crate) fn look_at_log(&mut self, cx: &mut ShardCx<'_>) -> bool {
        self.log.broken().is_none() && self.log.look(self.groups.kept_bytes(), cx)
    }

    /// Runs one compaction step.
    pub fn compact(&mut self, cx: &mut ShardCx<'_>) -> CompactionProgress {
        if self.log.broken().is_some() {
            return CompactionProgress::Done;
        }
        self.flush(cx);
        if !self.unsaved.is_empty() || self.log.is_backed_up() {
            return CompactionProgress::Waits;
        }
        let Some(shape) = self.log.shape(true, cx) else { return CompactionProgress::Waits };
        let haste = shape.haste(self.groups.kept_bytes(), LOG_BYTES_MIN);
        match self.groups.compact(shape, LOG_BYTES_MIN) {
            GroupStep::Idle => CompactionProgress::Done,
            GroupStep::WaitDurable(_) => {
                self.log.hurry(haste, cx);
                CompactionProgress::Waits
            }
            GroupStep::Append(drafts) => {
                let encode = |draft: &crate::projection::group::Draft| {
                    let mut record = Vec::new();
                    draft.encode(&mut record);
                    record
                };
                let records: Vec<Vec<u8>> = drafts.iter().map(encode).collect();
                let Some(base) = self.log.append_copies(&records, cx) else {
                    self.groups.compaction_put_off();
                    return CompactionProgress::Waits;
                };
                self.groups.claimed(Offset(base.0 + records.len() as u64));
                let bytes = records.iter().map(|record| record.len() as u64).sum::<u64>();
                CompactionProgress::Moved { bytes: bytes / haste }
            }
            GroupStep::Trim { start } if !self.frees_ids_below(start) => CompactionProgress::Waits,
            GroupStep::Trim { start } if !self.frees_producers_below(start) => CompactionProgress::Waits,
            GroupStep::Trim { start } => {
                self.log.trim(start, cx);
                CompactionProgress::Moved { bytes: 0 }
            }
        }
    }

    /// Records that the log now starts at `start`.
    pub(crate) fn log_starts(&mut self, start: Offset) {
        self.groups.log_starts(start);
        self.log.start_moved();
    }

    /// The log's compaction totals since the last call.
    pub(crate) fn take_compaction_metrics(&mut self) -> CompactionMetrics {
        self.log.take_compaction_metrics()
    }
}
