//! The periodic sweep that returns unused disk space. Scope: part of [`Engine`].
//! Invariants: only bytes past the durable end of a sealed segment are truncated. While a truncation is in flight the
//! log retires no segment and does not leave the engine, so the file cannot be reused under it.
//! Not here: how much space a log may use (`log::sizing`), the pool's own rules (`pool`).

use felix_runtime::file::DiskError;

use super::pool::{Demand, POOL_BYTES_MAX};
use super::scripts::Ended;
use super::stop::Closing;
use super::{Engine, LogId};
use crate::id::SegmentSeq;
use crate::log::OpenSegment;
use crate::names;
use crate::segment::trimmed_len;

/// Sealed segments of one log that may stay open while they wait for bytes in the open commit slot.
const SEALED_OPEN_MAX: usize = 32;
/// A sweep visits every log that was written recently, and about this many others in rotation.
const IDLE_LOGS_PER_SWEEP: usize = 256;
/// An idle log is visited at least once in this many sweeps.
const ROTATION_MAX: usize = 16;

impl Engine {
    /// Panics if the engine's indexes or totals disagree with its logs. It visits every log.
    fn check_invariants(&self) {
        assert_eq!(self.by_key.len(), self.logs.len(), "each log has one key");
        for (id, shard) in self.logs.iter() {
            assert_eq!(self.by_key.get(&shard.log.key()), Some(id), "a log is found by its key");
            shard.log.check_invariants();
            shard.log.check_layout();
        }
        let memory_bytes: usize = self.logs.values().map(|shard| shard.log.memory_bytes()).sum();
        assert_eq!(self.memory_bytes, memory_bytes, "the memory budget counts every log once");
        assert!(self.pool.bytes() <= POOL_BYTES_MAX, "the pool stays within its limit");
    }

    pub(super) fn sweep(&mut self) {
        if cfg!(debug_assertions) {
            self.check_invariants();
        }
        self.sweeps += 1;
        let rotation = (self.logs.len() / IDLE_LOGS_PER_SWEEP).clamp(1, ROTATION_MAX) as u64;
        let visited = self.logs.iter().filter(|(id, shard)| {
            id.0 % rotation == self.sweeps % rotation || shard.log.is_active() || shard.wants_room
        });
        let logs: Vec<LogId> = visited.map(|(id, _)| *id).collect();
        self.due.extend(&logs);
        if self.closing != Closing::No {
            return;
        }
        let mut demand = Demand::default();
        for log in logs {
            let Some(shard) = self.logs.get_mut(&log) else { continue };
            let active = shard.log.age_activity();
            if active {
                demand.add(&shard.log);
            }
            let too_many_open = shard.log.sealed_with_files().nth(SEALED_OPEN_MAX).is_some();
            if shard.kept.bytes().is_some_and(|bytes| !active || shard.log.is_over_budget(bytes))
                && let Some((_, path)) = shard.kept.take()
            {
                self.tidy(path);
            }
            if too_many_open {
                self.spill_log(log);
            }
            self.shrink_log(log);
        }
        self.fit_pool(demand);
    }

    /// Starts truncating one sealed segment that has unused space. Returns false if no segment needs that, and true if
    /// a truncation is in flight or the log must not be changed now.
    pub(super) fn trim_sealed(&mut self, log: LogId) -> bool {
        let Some(shard) = self.logs.get(&log) else { return true };
        let leaving = shard.change.is_some() || self.closing != Closing::No;
        if shard.trimming || leaving || self.is_replacing(log) || shard.log.stopped().is_some() {
            return true;
        }
        let oversized = shard.log.sealed().find_map(|sealed| {
            let len = trimmed_len(sealed.end.byte, sealed.size_bytes)?;
            // After a cut, a spill may still be writing past the new end.
            (!self.spills.is_busy(log) || !self.spill_uses(log, sealed.seq)).then_some((sealed.seq, len))
        });
        let Some(((seq, len), shard)) = oversized.zip(self.logs.get_mut(&log)) else { return false };
        shard.trimming = true;
        let (disk_queue, path) =
            (self.disk_queue.clone(), names::segment(self.config.volume, shard.log.key(), seq));
        self.scripts.start(async move {
            Ended::Trimmed { log, seq, result: disk_queue.truncate(path, len).await.map(|()| len) }
        });
        true
    }

    /// Truncates a sealed segment or, if none needs that, sheds preallocation.
    fn shrink_log(&mut self, log: LogId) {
        if !self.trim_sealed(log)
            && let Some(shard) = self.logs.get_mut(&log)
            && !shard.wants_room
            && !shard.creating_segment
            && let Some(spare) = shard.log.shed_preallocation()
        {
            self.remove_spare(log, &spare);
        }
    }

    /// A truncation finished with the new length of the file. After a failure the next sweep tries again.
    pub(super) fn trimmed(&mut self, log: LogId, seq: SegmentSeq, result: Result<u64, DiskError>) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        shard.trimming = false;
        self.due.insert(log);
        match result {
            Ok(len) => {
                if let Some(sealed) = shard.log.sealed_mut(seq) {
                    assert!(len >= sealed.end.byte, "only bytes past a segment's end are truncated");
                    sealed.size_bytes = len;
                }
                self.close_idle_files(log);
                self.shrink_log(log);
            }
            Err(error) => self.trouble("truncating a sealed segment", error),
        }
    }

    /// Removes the file of a segment that was prepared and never written.
    pub(super) fn remove_spare(&mut self, log: LogId, spare: &OpenSegment) {
        let Some(shard) = self.logs.get(&log) else { return };
        let path = names::segment(self.config.volume, shard.log.key(), spare.seq);
        let (disk_queue, files) = (self.disk_queue.clone(), spare.files);
        self.scripts.start(async move {
            disk_queue.close_both(files).await;
            let _ = disk_queue.unlink(path).await;
            Ended::Tidied
        });
    }
}
