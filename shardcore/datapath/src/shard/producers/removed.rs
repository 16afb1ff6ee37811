//! Keeps the batches that producers may retry after they have left the local log. Sans-io. Scope: part of [`Producers`].
//! Invariants: the log's start passes a remembered batch only once the group log has it, as for ids (`saved_ids`); saved
//! producers are used only if they reach the log's start, because a stale sequence number would end a sound producer.
//! Not here: writing the group log (`group::producers`), sharing memory between shards (`host::dedup`).
//!
//! Only a leader holds such batches in its state. A follower forgets them, and restores them from the group log when it leads.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::Producers;
use crate::projection::producer::ProducerCore;
use crate::shard::group::GroupShard;
use crate::shard::saved_ids::PATIENCE;
use crate::shard::{Shard, ShardCx};

/// A removed batch is kept for at least this long, like a Kafka producer's state, and for up to twice as long.
const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// What a shard knows of the batches below the start of its local log.
#[derive(Debug, Default)]
pub(super) struct Removed {
    /// The cluster's group logs may hold producers.
    is_enabled: bool,
    start: Offset,
    /// The load has missed batches, which the group log may have.
    is_missing: bool,
    loading_since: Option<Tick>,
    /// The batches below this offset are safe in the group log.
    saved_end: Offset,
    /// The group log has batches that were forgotten since.
    is_outdated: bool,
    /// Their memory, as of the last change of the start.
    bytes: usize,
    /// The start at that time. The batches below it are the next to expire.
    expiring: Option<(Offset, Tick)>,
    has_warned: bool,
}

impl Removed {
    /// Notes that the load has not seen the batches below `start`.
    pub(crate) fn missed_below(&mut self, start: Offset) {
        self.start = self.start.max(start);
        self.is_missing |= start > Offset(0);
    }
}

impl Producers {
    /// Takes the new start of the local log.
    pub(crate) fn log_starts(&mut self, start: Offset) {
        self.loader.forget_damage_below(start);
        if start > self.removed.start {
            self.removed.start = start;
            self.measure_removed();
        }
    }

    /// Whether a write that may repeat or follow a removed batch must wait for the group log.
    pub(crate) fn awaits_saved(&self) -> bool {
        self.removed.is_enabled && self.removed.is_missing
    }

    /// A limit for moving the log's start towards `start`, so that it passes no unsaved batch.
    pub(crate) fn removable_end(&self, start: Offset) -> Offset {
        let Removed { is_enabled, is_missing, saved_end, .. } = self.removed;
        let safe_end = saved_end.max(self.removed.start);
        match self.core() {
            _ if !is_enabled => Offset(u64::MAX),
            Some(core) if !is_missing && start > safe_end => {
                core.oldest().unwrap_or(Offset(u64::MAX)).max(safe_end)
            }
            _ => safe_end,
        }
    }

    fn measure_removed(&mut self) {
        self.removed.bytes = self.core().map_or(0, |core| core.bytes_below(self.removed.start));
    }

    fn forget_removed(&mut self, forget: impl FnOnce(&mut ProducerCore)) {
        let before = self.removed.bytes;
        if let Some(core) = self.loader.ready_mut() {
            forget(core);
        }
        self.measure_removed();
        self.removed.is_outdated |= self.removed.bytes < before;
    }

    fn expire_removed(&mut self, now: Tick) {
        if let Some((end, _)) = self.removed.expiring.take_if(|(_, since)| now >= *since + KEPT_FOR) {
            self.forget_removed(|core| core.forget_below(end));
        }
        if self.removed.bytes > 0 {
            self.removed.expiring.get_or_insert((self.removed.start, now));
        }
    }

    /// Adds the producers that the group log has saved up to `end`.
    fn restore_removed(&mut self, saved: &ProducerCore, end: Offset) {
        if let Some(core) = self.loader.ready_mut().filter(|_| end >= self.removed.start) {
            core.restore_below(saved, self.removed.start);
            self.removed.saved_end = end;
            self.measure_removed();
        }
    }

    /// Whether the group log lacks batches that have left the log, or that will if its start moves to `end`.
    fn has_unsaved_below(&self, end: Offset) -> bool {
        let Removed { start, saved_end, bytes, .. } = self.removed;
        let oldest = || self.core().and_then(ProducerCore::oldest);
        end > saved_end && (bytes > 0 || end > start && oldest().is_some_and(|oldest| oldest < end))
    }
}

impl Shard {
    /// Takes whether the cluster's group logs may hold producers.
    pub(crate) fn enable_saved_producers(&mut self, is_enabled: bool) {
        self.producers.removed.is_enabled = is_enabled;
    }

    /// Whether a write may be waiting for [`Shard::keep_producers`].
    pub(crate) fn awaits_saved_producers(&self) -> bool {
        self.producers.awaits_saved()
    }

    /// The memory of the producers' removed batches.
    pub(crate) fn removed_batch_bytes(&self) -> usize {
        self.producers.removed.bytes
    }

    /// Forgets the oldest removed batches if they take more than `bytes_max`.
    pub(crate) fn bound_removed_batches(&mut self, bytes_max: usize) {
        let Removed { start, bytes, .. } = self.producers.removed;
        if bytes > bytes_max {
            self.producers.forget_removed(|core| core.shrink_below(start, bytes_max));
            if !std::mem::replace(&mut self.producers.removed.has_warned, true) {
                tracing::warn!(
                    shard = ?self.instance.id,
                    "a shard forgot its oldest removed batches, so a late retry may be stored again; raise key_memory_percent"
                );
            }
        }
    }

    /// Restores, saves and expires the removed batches. Returns whether it needs the groups to be opened. `is_unused`: the
    /// group log is known to be empty. Afterwards `flush` must run if a write may have waited.
    pub(crate) fn keep_producers(
        &mut self,
        groups: Option<&mut GroupShard>,
        is_unused: bool,
        cx: &mut ShardCx<'_>,
    ) -> bool {
        self.producers.expire_removed(cx.now);
        if !self.producers.removed.is_enabled {
            return false;
        }
        if !self.producers.is_loaded() {
            if !self.producers.is_loading() && groups.is_some_and(|groups| groups.keeps_producers()) {
                // The group log cannot be compacted without the producers, so a failed load is retried.
                let _ = self.load_ids(cx);
            }
            return false;
        }
        let is_replaying = groups.as_ref().is_some_and(|groups| groups.is_replaying() && !groups.is_unread());
        let mut groups = groups.filter(|groups| !groups.is_replaying() && !groups.is_unread());
        let saved = groups.as_mut().and_then(|groups| groups.take_saved_producers());
        // A state beyond the log's end is void, because the log has lost records since.
        if let Some((saved, end)) = saved.filter(|(_, end)| *end <= self.ring.end()) {
            self.producers.restore_removed(&saved, end);
        }
        let removed = &mut self.producers.removed;
        if removed.is_missing {
            if groups.is_none()
                && !is_unused
                && (is_replaying || cx.now < *removed.loading_since.get_or_insert(cx.now) + PATIENCE)
            {
                return true;
            }
            removed.is_missing = false;
            self.log_has_room(cx);
        }
        self.save_producers(groups, cx)
    }

    /// Continues to save the batches that a removal waits for. Returns whether it needs the groups to be opened.
    fn save_producers(&mut self, groups: Option<&mut GroupShard>, cx: &mut ShardCx<'_>) -> bool {
        let Removed { start, saved_end, .. } = self.producers.removed;
        let end = start.max(saved_end).max(self.id_keeper.wanted.min(self.ring.end()));
        let Some(groups) = groups else { return self.producers.has_unsaved_below(end) };
        if let Some(saved_end) = groups.confirm_producers(cx) {
            (self.producers.removed.saved_end, self.id_keeper.saving_since) = (saved_end, None);
        }
        let is_due = groups.needs_producers_again(self.producers.removed.is_outdated)
            || self.producers.has_unsaved_below(end);
        if let Some(core) = self.producers.core().filter(|_| is_due)
            && groups.save_producers(core, end, cx)
        {
            self.producers.removed.is_outdated = false;
        }
        false
    }
}
