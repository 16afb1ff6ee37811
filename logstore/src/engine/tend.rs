//! The per-turn upkeep of each log: segments, headers, seals, ceilings. Scope: part of [`Engine`].
//! Invariants: a segment's header is written only once everything before it is durable, and the log waits for that
//! write.
//! Not here: pieces (`commit`), flushes (`flush`), whether there is space for a segment (`space`).

use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;

use super::changes::Change;
use super::scripts::{self, Ended, NewSegment};
use super::space::{Reserve, SegmentSpace};
use super::stop::Closing;
use super::{Engine, Event, LogId, Note, NoteThen};
use crate::commit::MarkKind;
use crate::log::StopReason;
use crate::names;
use crate::segment::format::SegmentHead;

impl Engine {
    pub(super) fn tend(&mut self, log: LogId, now: Tick) {
        let Some(shard) = self.logs.get_mut(&log).filter(|shard| shard.created) else { return };
        if let Some(after) = shard.log.config().roll_after
            && shard.log.is_old(now, after)
        {
            shard.log.roll();
        }
        shard.log.stamp(now);
        if shard.wants_room {
            self.room_waits.check(log);
        }
        self.jobs.check_snapshots(log);
        let mut has_sealed = false;
        while shard.log.seal_front() {
            self.jobs.due.insert(log);
            has_sealed = true;
        }
        let syncs = shard.sync_to.is_some();
        if shard.log.roll_needs_flush() && !shard.flushing {
            self.flush(vec![log]);
        }
        if syncs {
            self.tend_sync(log);
        }
        if has_sealed {
            // Large batches leave small segments half empty, and that space would keep the next ones from growing.
            self.trim_sealed(log);
        }
        self.write_head(log);
        self.make_segments(log);
        self.with(log, crate::log::Log::append_skip);
        self.request_ceiling(log);
        self.tend_change(log);
        self.sync_sealed(log);
        self.close_idle_files(log);
        self.queue_changed(log);
    }

    fn write_head(&mut self, log: LogId) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        if shard.change == Some(Change::Cutting) {
            return;
        }
        let Some((head, files)) = shard.log.take_head() else { return };
        let disk_queue = self.disk_queue.clone();
        self.scripts.start(async move {
            let result = disk_queue.write_bytes(files.dsync, 0, &head.encode()).await;
            Ended::HeadWritten { log, head: Box::new(head), result }
        });
    }

    pub(super) fn head_written(&mut self, log: LogId, head: &SegmentHead, result: Result<(), DiskError>) {
        self.due.insert(log);
        match result {
            Ok(()) => {
                if let Some(shard) = self.logs.get_mut(&log) {
                    shard.log.head_written(head);
                    self.unmarked.insert(log);
                }
            }
            Err(error) => {
                self.trouble("a write of a segment header", error);
                self.stop_log(log, StopReason::SegmentFailed);
            }
        }
    }

    fn make_segments(&mut self, log: LogId) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        if shard.creating_segment || shard.starved || shard.change.is_some() {
            return;
        }
        // An idle log needs no spare segment.
        let needed = shard.wants_room || shard.log.skips_to().is_some() || shard.log.wants_successor();
        let idle = shard.log.open().next().is_none() && !needed;
        // A replica in use does, or a failover would create a file for the start record of every shard.
        let standby = shard.log.is_replicated() && shard.log.claimed_end().0 > 0;
        if idle && !(standby && self.closing == Closing::No && self.is_roomy()) {
            return;
        }
        let Some(shard) = self.logs.get_mut(&log) else { return };
        let need = shard.need_bytes;
        let reserve = std::mem::take(&mut shard.frees).then_some(Reserve::Compaction).or(shard.copy_waits);
        let spare = shard.log.drop_spare(need);
        let wanted = shard.log.wants_segment(need);
        if let Some(spare) = spare {
            self.remove_spare(log, &spare);
        }
        let Some(size_bytes) = wanted else { return };
        let (size_bytes, pooled) = match self.take_recycled(log, size_bytes, need) {
            Some((size_bytes, path)) => (size_bytes, Some(path)),
            None => match self.space_within_headroom(log, size_bytes, need, reserve) {
                SegmentSpace::Taken(size_bytes) => (size_bytes, None),
                SegmentSpace::Wait => return,
                SegmentSpace::Nothing => {
                    self.starve(log);
                    return;
                }
            },
        };
        let Some(shard) = self.logs.get_mut(&log) else { return };
        assert!(shard.created, "a log's directory is durable before it gets a segment");
        shard.creating_segment = true;
        let seq = shard.log.take_seq();
        let path = names::segment(self.config.volume, shard.log.key(), seq);
        let disk_queue = self.disk_queue.clone();
        let taken_bytes = if pooled.is_some() { 0 } else { size_bytes };
        self.scripts.start(async move {
            let files = scripts::make_segment(&disk_queue, pooled, path, size_bytes).await;
            Ended::SegmentCreated { log, created: NewSegment { seq, size_bytes, taken_bytes, files } }
        });
    }

    pub(super) fn segment_created(&mut self, log: LogId, created: NewSegment) {
        let NewSegment { seq, size_bytes, taken_bytes, files } = created;
        self.space.settle(taken_bytes);
        self.due.insert(log);
        let epoch = self.take_epoch();
        let Some(shard) = self.logs.get_mut(&log) else {
            if let Ok(files) = files {
                let disk_queue = self.disk_queue.clone();
                self.scripts.start(async move {
                    disk_queue.close_both(files).await;
                    Ended::Tidied
                });
            }
            return;
        };
        shard.creating_segment = false;
        match files {
            Ok(files) => shard.log.add_segment(seq, epoch, size_bytes, files),
            Err(error) => {
                // Nothing relies on this file yet. The retry, after the next space check, uses a new number.
                self.starve(log);
                self.space.create_failed = Some(self.now);
                self.trouble("creating a segment", error);
            }
        }
    }

    pub(super) fn log_created(&mut self, log: LogId, result: Result<(), DiskError>) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        shard.creating_segment = false;
        match result {
            Ok(()) => {
                shard.created = true;
                // Recovery can notice a missing directory only once a mark names the log.
                self.notes.push_back(Note { mark: shard.log.mark(MarkKind::State), then: NoteThen::Nothing });
                self.due.insert(log);
                self.unmarked.insert(log);
                self.events.push_back(Event::Created { log });
            }
            Err(error) => {
                if let Some(shard) = self.logs.remove(&log) {
                    self.by_key.remove(&shard.log.key());
                    self.room_waits.remove(log);
                }
                self.space.create_failed = Some(self.now);
                self.events.push_back(Event::CreateFailed { log, error });
            }
        }
    }

    fn request_ceiling(&mut self, log: LogId) {
        let Some(shard) = self.logs.get_mut(&log) else { return };
        if shard.ceiling_requested {
            return;
        }
        if let Some(ceiling) = shard.log.ceiling_wanted() {
            shard.ceiling_requested = true;
            let mut mark = shard.log.mark(MarkKind::State);
            mark.ceiling = ceiling;
            self.notes.push_back(Note { mark, then: NoteThen::Ceiling { log, ceiling } });
        }
    }
}
