//! Reading the logs of a shard of a cache from their beginning. Scope: functions of a shard of a cache, and the pages it holds.
//! Owns: what was read and not taken yet.
//! Invariants: while a page is taken the next one is read, and no more than that; a page is taken in steps, so that nobody else
//! on the core waits for a whole one; nothing is served before everything is taken.
//! Not here: what a record does (`projection`), where reading stands (`log`).

use std::collections::VecDeque;

use felix_logstore::record::Batch;

use super::{CacheShard, ShardLog};
use crate::id::LogRole;
use crate::shard::ShardCx;
use crate::shard::mail::PageLoss;

/// Bytes of batches that are taken in one step.
const STEP_BYTES: usize = 512 << 10;
/// Pages of a log that wait, from which on the next is not asked for.
const PAGES_MAX: usize = 2;

/// What was read of the log of the cache and of that of its counters.
#[derive(Debug, Default)]
pub(super) struct Replay {
    cache: Pages,
    counters: Pages,
}

/// What was read of one log and not taken.
#[derive(Debug, Default)]
struct Pages {
    waiting: VecDeque<VecDeque<Batch>>,
    /// The next page is to be asked for when one was taken.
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
    /// Whether its logs are still being read.
    pub fn is_replaying(&self) -> bool {
        self.logs.as_ref().is_some_and(|logs| logs.iter().any(ShardLog::is_replaying) || self.has_pages())
    }

    /// Whether one of them is.
    pub(super) fn is_role_replaying(&mut self, role: LogRole) -> bool {
        self.log_mut(role).is_some_and(|log| log.is_replaying()) || !self.replay.of(role).waiting.is_empty()
    }

    /// Whether pages wait to be taken, by [`Self::replay_on`].
    pub fn has_pages(&self) -> bool {
        !self.replay.is_empty()
    }

    /// Queues a page for [`Self::replay_on`].
    pub fn replay_page(&mut self, role: LogRole, read: Result<&[Batch], &PageLoss>, cx: &mut ShardCx<'_>) {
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

    /// Takes some of what was read.
    pub fn replay_on(&mut self, cx: &mut ShardCx<'_>) {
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
