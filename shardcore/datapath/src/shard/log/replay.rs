//! Reads a log, from its start or after a snapshot, to rebuild a machine. Scope: part of [`ShardLog`].
//! Invariants: a failed read is retried with backoff; damage ends the replay, and the machine is not served.

use std::sync::Arc;

use felix_logstore::log::Log;
use felix_logstore::record::Batch;
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::{Committed, ShardLog};
use crate::id::LogRole;
use crate::logs::cursor::{Page, PageLoss};
use crate::logs::loader::{Loader, OnDamage, PAGE_BYTES, Restored};
use crate::logs::{PageReader, REPAIR_HINT};
use crate::shard::ShardCx;

/// The loader of the machine that uses `log` in this role.
pub(super) fn begin(role: LogRole, log: &Log, committed: Committed) -> Loader<()> {
    let mut loader = Loader::new(OnDamage::Refuse);
    loader.begin((), log.start()..committed.end);
    match role {
        // A stream serves its records without a replay. Its projections have loaders of their own.
        LogRole::Records => loader.adopt(()),
        LogRole::Cache | LogRole::Counters if log.has_snapshot(Kind::State) => {}
        LogRole::Cache | LogRole::Counters | LogRole::Groups => loader.replay_from(log.start()),
    }
    loader
}

impl ShardLog {
    /// Whether part of the log is still to be read.
    pub(crate) fn is_replaying(&self) -> bool {
        !self.loader.is_ready()
    }

    /// Ends the replay before it starts, because a standby has applied the whole log.
    pub(crate) fn skip_replay(&mut self) {
        self.loader.adopt(());
    }

    /// Records the result of restoring a part of the snapshot. The log begins at `start`.
    pub(crate) fn part_restored(&mut self, restored: Restored, start: Offset) {
        self.loader.take_part(restored, start);
    }

    /// Why the machine cannot be served until the log is repaired.
    pub fn broken(&self) -> Option<&Arc<str>> {
        self.broken.as_ref()
    }

    /// Whether the log is broken or its replay is failing.
    pub(crate) fn is_unread(&self) -> bool {
        self.broken.is_some() || self.loader.is_retrying()
    }

    /// Takes the machine out of service.
    pub(crate) fn break_down(&mut self, why: String) {
        match self.role {
            LogRole::Groups => tracing::error!(why, "cannot serve a shard's consumer groups"),
            _ => tracing::error!(why, "cannot serve a cache shard"),
        }
        self.broken.get_or_insert(why.into());
    }

    /// Requests the snapshot or the next page, unless the replay has ended or is backing off.
    pub(crate) fn read_on(&self, cx: &mut ShardCx<'_>) {
        let reader = PageReader::Replay(self.role);
        if self.broken.is_some() {
            return;
        }
        if let Some(offsets) = self.loader.next_page() {
            self.read(reader, offsets, PAGE_BYTES, cx);
        } else if self.loader.awaits_part(Offset(0)) {
            self.load_snapshot(reader, Kind::State, cx);
        }
    }

    /// Records the page that [`Self::read_on`] requested.
    pub(crate) fn page_read(&mut self, read: Result<&[Batch], &PageLoss>, now: Tick) {
        match self.loader.take_page(read.map_err(|loss| *loss), now) {
            Some(Page::Damaged { from, next }) => {
                let log = if self.role == LogRole::Groups { "the groups' log" } else { "its log" };
                self.break_down(format!("offsets {from} to {next} of {log} are damaged; {REPAIR_HINT}"));
            }
            Some(Page::Failed(_)) => {
                let pause = self.loader.pause();
                tracing::error!(?pause, log = self.role.word(), "cannot read a shard's log; retrying");
            }
            _ => {}
        }
    }

    pub(super) fn retry_read(&mut self, cx: &mut ShardCx<'_>) {
        if self.loader.resume(cx.now) {
            self.read_on(cx);
        }
    }
}
