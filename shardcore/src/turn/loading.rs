//! Loads the state of durable shards when they open, and saves the snapshots that keep this quick. Scope: functions of a core.
//! Invariants: a core reports ready only when its shards would answer requests; a log that cannot be read does not delay that.
//! Not here: when one shard's snapshot is due (`shard::snapshots`), replaying caches and groups (`caches`, `groups`).

use std::sync::Arc;

use felix_logstore::engine::{ReadId, Snapshot};
use felix_logstore::sidecar::Kind;
use felix_runtime::clock::Tick;
use felix_wire::id::Generation;

use super::core::Core;
use crate::id::{LogRole, ShardId};
use crate::shard::Shard;
use crate::store::{LogAt, LogSource};

/// Snapshots saved per sweep, so that their cost does not grow with the number of shards.
const SNAPSHOTS_PER_SWEEP: usize = 2;

impl Core {
    /// Whether the core has routes and has loaded the producers, groups, caches and counters of its shards. Call it after
    /// a turn, which opens every recovered log that the routes name.
    pub fn is_loaded(&self) -> bool {
        self.routes.version > 0
            && !self.caches.values().any(|cache| cache.is_replaying() && !cache.is_unread())
            && !self.groups.values().any(|groups| groups.is_replaying() && !groups.is_unread())
            && !self.shards.values().any(Shard::is_loading)
    }

    /// Starts loading the producers of a shard that was just opened, and its groups if it has any.
    pub(super) fn load_shard(&mut self, now: Tick, id: ShardId, generation: Generation) {
        self.with_shard(now, id, |shard, cx| shard.load(cx));
        let key = self.routes.route(id.stream).map(|route| route.log_key(LogRole::Groups, id.shard));
        if let Some((_, LogSource::Recovered(_))) = key.and_then(|key| self.granted.get(&key)) {
            self.open_groups(now, id, generation);
        }
    }

    /// Why recovery refused the log of a shard's groups, if it did.
    pub(super) fn groups_refusal(&self, id: ShardId) -> Option<Arc<str>> {
        let key = self.routes.route(id.stream)?.log_key(LogRole::Groups, id.shard);
        self.store.as_ref()?.refused.get(&key).cloned()
    }

    pub(super) fn snapshot_loaded(
        &mut self,
        now: Tick,
        at: LogAt,
        read: ReadId,
        snapshot: Option<&Snapshot>,
    ) {
        let Some(page) = self.store.as_mut().and_then(|store| store.take_read(read)) else { return };
        self.with_logged(now, at, |shard, cx| shard.snapshot_loaded(page, snapshot, cx));
    }

    /// Saves the due snapshots with the largest backlogs. `None` for `now` means at shutdown, which saves all of them.
    pub(super) fn save_snapshots(&mut self, now: Option<Tick>) {
        let Some(store) = &mut self.store else { return };
        let mut due = Vec::new();
        for (id, shard) in &mut self.shards {
            for kind in [Kind::Producers, Kind::State] {
                due.extend(shard.snapshot_due(kind, now, store).map(|backlog| (backlog, *id, kind)));
            }
        }
        due.sort_unstable();
        let count = if now.is_some() { SNAPSHOTS_PER_SWEEP } else { due.len() };
        for (_, id, kind) in due.into_iter().rev().take(count) {
            if let Some(shard) = self.shards.get_mut(&id) {
                shard.save_snapshot(kind, store);
            }
        }
    }
}
