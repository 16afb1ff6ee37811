//! Keeps deduplication ids for their window after their records have left the log. Sans-io. Scope: part of [`Shard`].
//! Invariants: the log's start passes a record only once the group log has its id, which replicates and moves with the
//! shard; a write with an id waits until the saved ids are loaded; ids that may be missing are marked as lost.
//! Not here: writing the group log (`group::ids`), expiring ids (`host::dedup`).
//!
//! The start moves without the ids if the group log takes none for [`PATIENCE`], because retention must still free a
//! disk. They are then saved later, unless the shard closes first.

use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::group::GroupShard;
use super::{Shard, ShardCx};
use crate::logs::Logs;

/// How long a removal or a write waits for a group log that makes no progress.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

/// How far a shard's ids are saved.
#[derive(Debug, Default)]
pub(super) struct IdKeeper {
    /// The window has whatever the group log could give it.
    is_loaded: bool,
    /// A write waits for that.
    pub holds_writes: bool,
    /// The ids of the records below this offset are safe in the group log.
    saved_end: Offset,
    /// The highest start that has had to wait.
    pub wanted: Offset,
    /// Since when loading and saving have made no progress.
    loading_since: Option<Tick>,
    pub saving_since: Option<Tick>,
    /// Ids up to this time may be missing. That is reported only once the stream turns out to use ids.
    doubt_ms: Option<u64>,
}

impl Shard {
    /// How far towards `start` the log's start may move now. The remaining ids and producers are saved meanwhile, so call
    /// it again.
    pub(crate) fn removable_end(&mut self, start: Offset, now: Tick) -> Offset {
        let keeper = &mut self.id_keeper;
        let limit = match self.producers.is_loaded() {
            true => {
                let limit = self.producers.removable_end(start);
                self.producers.ids.first_from(keeper.saved_end).map_or(limit, |first| first.min(limit))
            }
            false => Offset(0),
        };
        keeper.saving_since.take_if(|_| limit >= keeper.wanted);
        if limit >= start {
            return start;
        }
        keeper.wanted = keeper.wanted.max(start);
        let gives_up =
            !self.producers.is_loading() && now >= *keeper.saving_since.get_or_insert(now) + PATIENCE;
        if gives_up { start } else { limit }
    }

    /// Whether the log's start has yet to move as far as was requested.
    pub(crate) fn has_delayed_start(&self, logs: &Logs) -> bool {
        self.id_keeper.wanted > self.local_start(Some(logs))
    }

    /// Notes that the shard continues a history whose ids it does not have.
    pub(crate) fn doubt_ids(&mut self, now_ms: u64) {
        self.id_keeper.doubt_ms.get_or_insert(now_ms);
    }

    /// Whether ids that are still within the window may have been lost.
    pub(crate) fn has_lost_ids(&self) -> bool {
        self.producers.ids.has_lost()
    }

    /// Whether writes with ids must wait for the group log.
    pub(crate) fn awaits_saved_ids(&self) -> bool {
        !self.id_keeper.is_loaded && (self.producers.ids.gap().is_some() || self.id_keeper.holds_writes)
    }

    /// Whether [`Shard::keep_ids`] has anything to do for a shard whose groups are not open.
    pub(crate) fn has_ids_to_keep(&self) -> bool {
        self.producers.is_loaded() && (self.awaits_saved_ids() || !self.producers.ids.is_empty())
    }

    /// Loads the saved ids, and saves those that a removal waits for. Returns whether it needs the groups to be opened.
    /// `is_unused`: the group log is known to be empty. The window starts at `oldest_ms`. Afterwards `flush` must run.
    pub(crate) fn keep_ids(
        &mut self,
        groups: Option<&mut GroupShard>,
        is_unused: bool,
        oldest_ms: u64,
        cx: &mut ShardCx<'_>,
    ) -> bool {
        if !self.producers.is_loaded() {
            if !self.producers.is_loading() {
                // The group log cannot be compacted without the ids, so a failed load is retried.
                let _ = self.load_ids(cx);
            }
            return false;
        }
        let is_replaying = groups.as_ref().is_some_and(|groups| groups.is_replaying() && !groups.is_unread());
        let mut groups = groups.filter(|groups| !groups.is_replaying() && !groups.is_unread());
        if let Some(saved) = groups.as_mut().and_then(|groups| groups.take_saved_ids(self.ring.end())) {
            self.id_keeper.saved_end = saved.end;
            if self.producers.ids.gap().is_some() {
                self.producers.ids.merge(saved.ids);
            }
        }
        if self.awaits_saved_ids() {
            let is_read = groups.is_some() || is_unused;
            if !is_read
                && (is_replaying || cx.now < *self.id_keeper.loading_since.get_or_insert(cx.now) + PATIENCE)
            {
                return true;
            }
            self.finish_loading(is_read, cx);
        }
        if !self.producers.ids.is_empty()
            && let Some(newest_ms) =
                self.id_keeper.doubt_ms.take().filter(|newest_ms| *newest_ms >= oldest_ms)
        {
            tracing::warn!(shard = ?self.instance.id, "the ids of removed records are lost, so a repeat may be stored again");
            self.producers.ids.mark_lost(newest_ms);
        }
        let due = self.end_to_save(oldest_ms, cx);
        let Some(groups) = groups else { return due.is_some() };
        let (saved_end, has_progressed) = groups.save_ids(&mut self.producers.ids, due, cx);
        self.id_keeper.saved_end = saved_end;
        self.id_keeper.saving_since.take_if(|_| has_progressed);
        false
    }

    /// Resumes the writes that waited. `is_read`: the group log could be read.
    fn finish_loading(&mut self, is_read: bool, cx: &mut ShardCx<'_>) {
        let (keeper, ids) = (&mut self.id_keeper, &mut self.producers.ids);
        keeper.is_loaded = true;
        ids.date_gap(cx.unix_ms);
        // A leader logs nothing for a stream without ids, so a gap is normal there.
        let is_suspect = !is_read || !ids.is_empty();
        let gap = ids.gap().filter(|gap| is_suspect && gap.end > keeper.saved_end);
        keeper.doubt_ms = keeper.doubt_ms.max(gap.map(|gap| gap.newest_ms));
        self.log_has_room(cx);
    }

    /// The offset up to which the group log must cover the ids, if it does not yet.
    fn end_to_save(&mut self, oldest_ms: u64, cx: &ShardCx<'_>) -> Option<Offset> {
        let log = self.stored_log(cx)?;
        let (IdKeeper { saved_end, wanted, .. }, start) = (&self.id_keeper, log.start());
        let end = start.max(*wanted);
        if end <= *saved_end || self.producers.ids.is_empty() {
            return None;
        }
        // Even if the removed records had no ids, the next leader must learn that. It cares only about recent records.
        let is_recent = || {
            let mut ends = log.sealed().map(|sealed| sealed.end);
            ends.find(|end| end.offset > start && end.newest_ms > 0)
                .is_none_or(|end| end.newest_ms >= oldest_ms)
        };
        let has_unsaved = self.producers.ids.first_from(*saved_end).is_some_and(|first| first < end);
        (has_unsaved || *saved_end < start && is_recent()).then_some(end)
    }
}
