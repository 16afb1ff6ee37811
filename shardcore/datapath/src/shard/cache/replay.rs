//! Loads a cache shard from its snapshots and logs. Scope: methods of a cache shard, and the pages it holds.
//! Owns: the pages that are read but not yet applied.
//! Invariants: only the next page is read while one is applied; a page is applied in steps, so that other work on the
//! core does not wait for all of it; nothing is served until everything is applied.
//! Not here: what a record does (`projection`), the read position and retries (`logs::loader`).

use std::collections::VecDeque;

use felix_logstore::engine::Snapshot;
use felix_logstore::record::Batch;

use super::{CacheShard, ShardLog};
use crate::id::LogRole;
use crate::logs::loader::{Part, Restored};
use crate::logs::{PageFor, PageLoss, PageReader};
use crate::projection::snapshot::Keyed;
use crate::shard::ShardCx;
use crate::shard::keyed::Savable;

/// Bytes of batches applied in one step.
const STEP_BYTES: usize = 512 << 10;
/// Reading pauses while this many of a log's pages are waiting.
const PAGES_MAX: usize = 2;

/// The unapplied pages of the cache log and the counter log.
#[derive(Debug, Default)]
pub(super) struct Replay {
    cache: Pages,
    counters: Pages,
}

/// The unapplied pages of one log.
#[derive(Debug, Default)]
struct Pages {
    waiting: VecDeque<VecDeque<Batch>>,
    /// Reading is paused until a page has been applied.
    withheld: bool,
}

impl Replay {
    fn of(&mut self, role: LogRole) -> &mut Pages {
        match role {
            LogRole::Counters => &mut self.counters,
            LogRole::Cache | LogRole::Records | LogRole::Groups => &mut self.cache,
        }
    }

    fn is_empty(&self) -> bool {
        self.cache.waiting.is_empty() && self.counters.waiting.is_empty()
    }
}

impl CacheShard {
    /// Starts reading each log that no standby has applied.
    pub fn load(&self, cx: &mut ShardCx<'_>) {
        self.logs.iter().flatten().for_each(|log| log.read_on(cx));
    }

    /// Takes a part of a snapshot, and continues with the next part or with the log.
    pub(crate) fn snapshot_loaded(
        &mut self,
        page: PageFor,
        snapshot: Option<&Snapshot>,
        cx: &mut ShardCx<'_>,
    ) {
        let (PageReader::Replay(role), Some([cache, counters])) = (page.reader, &mut self.logs) else {
            return;
        };
        let (log, projection): (_, &mut dyn Keyed) =
            if role == LogRole::Counters { (counters, &mut self.counters) } else { (cache, &mut self.cache) };
        let start = log.start(cx.logs());
        let restored = Part { at: log.at(), page, snapshot }.restore(projection, start, cx.logs_mut());
        match restored {
            Restored::Partly | Restored::Whole { .. } => {}
            Restored::Unusable if role == LogRole::Counters => self.counters.reset(start),
            Restored::Unusable => self.cache.reset(start),
        }
        log.part_restored(restored, start);
        log.read_on(cx);
    }

    /// The projection of one log, if a snapshot of it can be taken.
    pub(crate) fn savable(&mut self, role: LogRole) -> Option<Savable<'_>> {
        let is_loaded = self.broken().is_none() && !self.is_role_replaying(role);
        let committed_end = self.log_mut(role).filter(|log| is_loaded && !log.is_stopped())?.committed_end();
        let projection: &mut dyn Keyed =
            if role == LogRole::Counters { &mut self.counters } else { &mut self.cache };
        Some(Savable { projection, committed_end })
    }

    /// Whether its logs are still being read.
    pub(crate) fn is_replaying(&self) -> bool {
        self.logs.as_ref().is_some_and(|logs| logs.iter().any(ShardLog::is_replaying) || self.has_pages())
    }

    /// Whether this log is still being replayed.
    pub(super) fn is_role_replaying(&mut self, role: LogRole) -> bool {
        self.log_mut(role).is_some_and(|log| log.is_replaying()) || !self.replay.of(role).waiting.is_empty()
    }

    /// Whether pages are waiting for [`Self::replay_on`].
    pub(crate) fn has_pages(&self) -> bool {
        !self.replay.is_empty()
    }

    /// Queues a page for [`Self::replay_on`].
    pub(crate) fn replay_page(
        &mut self,
        role: LogRole,
        read: Result<&[Batch], &PageLoss>,
        cx: &mut ShardCx<'_>,
    ) {
        if self.broken().is_some() {
            return;
        }
        let pages = self.replay.of(role);
        if let Ok(batches @ [_, ..]) = read {
            pages.waiting.push_back(batches.iter().cloned().collect());
        }
        pages.withheld = pages.waiting.len() >= PAGES_MAX;
        let withheld = pages.withheld;
        let Some(log) = self.log_mut(role) else { return };
        log.page_read(read, cx.now);
        if !withheld {
            log.read_on(cx);
        }
    }

    /// Applies one step's worth of the waiting pages.
    pub(crate) fn replay_on(&mut self, cx: &mut ShardCx<'_>) {
        for role in [LogRole::Cache, LogRole::Counters] {
            let mut left = STEP_BYTES;
            while left > 0
                && let Some(page) = self.replay.of(role).waiting.front_mut()
            {
                let Some(batch) = page.pop_front() else {
                    self.page_taken(role, cx);
                    continue;
                };
                left = left.saturating_sub(batch.bytes().len());
                let taken = match role {
                    LogRole::Counters => self.counters.replay(&batch),
                    LogRole::Cache | LogRole::Records | LogRole::Groups => self.cache.replay(&batch),
                };
                if let Err(error) = taken
                    && let Some(log) = self.log_mut(role)
                {
                    log.break_down(error.to_string());
                    self.replay = Replay::default();
                    return;
                }
            }
        }
    }

    fn page_taken(&mut self, role: LogRole, cx: &mut ShardCx<'_>) {
        let pages = self.replay.of(role);
        pages.waiting.pop_front();
        if std::mem::take(&mut pages.withheld)
            && let Some(log) = self.log_mut(role)
        {
            log.read_on(cx);
        }
    }
}
