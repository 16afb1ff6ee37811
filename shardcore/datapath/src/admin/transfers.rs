//! Directs the moves of shards between volumes. Sans-io. Scope: per process, on the admin thread.
//! Invariants: a log has one transfer at a time; logs are released only while their shard is paused; a move that fails
//! is retried for as long as it is wanted.
//! Not here: which shards should move (the control plane), the copy (`maintenance::volume_move`).

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::ShardRef;
use felix_control::storage::MoveProgress;
use felix_logstore::id::ShardKey;
use felix_logstore::transfer::{Progress, TransferError};
use felix_runtime::Tick;
use felix_wire::id::CoreId;

use super::logs::{CarriesOrders, LocalShard, LogRegistry};
use super::moves::CoreMoves;
use crate::admin_messages::{LogOrder, Routes, TransferOrder, TransferReport};
use crate::id::ShardId;

/// Shards that are copied at a time.
const MOVES_MAX: usize = 2;
/// The delay before a failed move is retried. It doubles up to four times.
const RETRY_FIRST: Duration = Duration::from_secs(1);

/// The moves that the control plane wants, and those in progress.
#[derive(Default)]
pub struct VolumeMoves {
    /// `None` while the cluster does not allow moves.
    wanted: Option<BTreeMap<ShardRef, u16>>,
    moves: BTreeMap<ShardId, Move>,
    failures: BTreeMap<ShardId, Failure>,
    /// `follow` has work to do.
    stale: bool,
}

struct Move {
    shard: ShardRef,
    to: u16,
    core: CoreId,
    /// The logs whose transfer has not ended.
    logs: BTreeMap<ShardKey, Progress>,
    step: Step,
    /// One log cannot move, so the other stays too if it still can.
    failed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Copying,
    Finishing,
    Cancelled,
}

struct Failure {
    shard: ShardRef,
    /// `None` if the move was only cancelled.
    error: Option<TransferError>,
    count: u32,
    /// `None` once it has passed.
    retry_at: Option<Tick>,
}

impl VolumeMoves {
    /// Sets the volume that each of these shards should be on.
    pub fn want(&mut self, wanted: BTreeMap<ShardRef, u16>) {
        // A wanted move may have been unable to start, so it is checked at every call.
        self.stale |= self.wanted.as_ref() != Some(&wanted)
            || (!wanted.is_empty() && self.moves.is_empty() && self.failures.is_empty());
        self.wanted = Some(wanted);
    }

    /// Starts, continues and cancels moves. Call it after `LogRegistry::follow` and before `CoreMoves::follow`.
    pub fn follow(
        &mut self,
        routes: &Routes,
        registry: &mut LogRegistry,
        pauses: &mut CoreMoves,
        orders: &mut impl CarriesOrders,
    ) {
        self.stale = false;
        let targets = self.targets(routes, registry);
        self.failures.retain(|id, _| targets.contains_key(id) || self.moves.contains_key(id));
        for (id, moving) in self.moves.iter_mut().filter(|(_, moving)| moving.step == Step::Copying) {
            let target = targets.get(id).filter(|(local, to)| (local.core, *to) == (moving.core, moving.to));
            if moving.failed
                || target.is_none()
                || !moving.logs.keys().all(|key| registry.volume_on(*key, moving.core).is_some())
            {
                moving.cancel(orders);
            } else if moving.logs.values().all(|progress| progress.ready) && pauses.pause(*id, moving.core) {
                moving.logs.keys().for_each(|key| registry.finish_transfer(*key, orders));
                moving.step = Step::Finishing;
            }
        }
        for (id, (local, to)) in targets {
            let resting = self.failures.get(&id).is_some_and(|failure| failure.retry_at.is_some());
            let running = self.moves.values().filter(|moving| moving.step != Step::Cancelled).count();
            if !resting && running < MOVES_MAX && !self.moves.contains_key(&id) {
                self.moves.extend(Move::start(&local, to, registry, orders).map(|moving| (id, moving)));
            }
        }
    }

    /// Takes a core's report.
    pub fn report(&mut self, key: ShardKey, report: TransferReport, registry: &mut LogRegistry, now: Tick) {
        if let TransferReport::InDoubt(error) = report {
            registry.refuse_in_doubt(key, error);
            self.stale = true;
        }
        let Some((&id, moving)) = self.moves.iter_mut().find(|(_, moving)| moving.logs.contains_key(&key))
        else {
            return;
        };
        let result = match report {
            TransferReport::Progress(progress) => {
                self.stale |= progress.ready && moving.logs.get(&key).is_some_and(|before| !before.ready);
                moving.logs.insert(key, progress);
                return;
            }
            TransferReport::InDoubt(_) => return,
            TransferReport::Ended(result) => result,
        };
        moving.logs.remove(&key);
        match result {
            Ok(()) if moving.logs.is_empty() && !moving.failed => _ = self.failures.remove(&id),
            Ok(()) => {}
            Err(error) => {
                moving.failed = true;
                let first = Failure { shard: moving.shard, error: None, count: 0, retry_at: None };
                self.failures.entry(id).or_insert(first).add(error, now);
            }
        }
        self.moves.retain(|_, moving| !moving.logs.is_empty());
        self.stale = true;
    }

    /// Whether `follow` is due, although the catalog has not changed.
    pub fn needs_routes(&mut self, now: Tick) -> bool {
        for failure in self.failures.values_mut() {
            self.stale |= failure.retry_at.take_if(|at| *at <= now).is_some();
        }
        self.stale
    }

    /// The moves that are running or have failed.
    pub fn progress(&self) -> Vec<MoveProgress> {
        let running = self.moves.iter().map(|(id, moving)| (id, moving.shard));
        let shards: BTreeMap<_, _> =
            running.chain(self.failures.iter().map(|(id, failure)| (id, failure.shard))).collect();
        let describe = |(id, shard): (&ShardId, ShardRef)| {
            let logs = || self.moves.get(id).into_iter().flat_map(|moving| moving.logs.values());
            MoveProgress {
                shard,
                copied_bytes: logs().map(|progress| progress.copied_bytes).sum(),
                total_bytes: logs().map(|progress| progress.total_bytes).sum(),
                error: self.failures.get(id).and_then(|failure| Some(failure.error?.to_string())),
            }
        };
        shards.into_iter().map(describe).collect()
    }

    /// The shards that are not wholly on the volume where they belong. Without an order, that is the volume of their
    /// first log: a crash during a move can leave the second one behind.
    fn targets(&self, routes: &Routes, registry: &LogRegistry) -> BTreeMap<ShardId, (LocalShard, u16)> {
        let Some(wanted) = self.wanted.as_ref().filter(|_| registry.roots().len() > 1) else {
            return BTreeMap::new();
        };
        let target = |local: LocalShard| {
            let volumes = local.keys.map(|key| registry.volume_on(key, local.core));
            let to =
                wanted.get(&local.shard).copied().or(volumes[0]).filter(|to| registry.takes_logs(*to))?;
            volumes.iter().flatten().any(|volume| *volume != to).then_some((local.id, (local, to)))
        };
        registry.local_shards(routes).filter_map(target).collect()
    }
}

impl Failure {
    fn add(&mut self, error: TransferError, now: Tick) {
        if error != TransferError::Cancelled {
            tracing::warn!(%error, shard = ?self.shard, "a shard cannot move to another volume; retrying");
            (self.error, self.count) = (Some(error), self.count.saturating_add(1));
        }
        self.retry_at = Some(now + RETRY_FIRST * (1 << self.count.saturating_sub(1).min(4)));
    }
}

impl Move {
    fn start(
        local: &LocalShard,
        to: u16,
        registry: &LogRegistry,
        orders: &mut impl CarriesOrders,
    ) -> Option<Move> {
        let mut logs = BTreeMap::new();
        for key in local.keys {
            if let Some(from) = registry.volume_on(key, local.core).filter(|from| *from != to) {
                orders.order(
                    local.core,
                    LogOrder::Transfer(key, TransferOrder::Start { shard: local.id, from, to }),
                );
                logs.insert(key, Progress::default());
            }
        }
        (!logs.is_empty()).then_some(Move {
            shard: local.shard,
            to,
            core: local.core,
            logs,
            step: Step::Copying,
            failed: false,
        })
    }

    fn cancel(&mut self, orders: &mut impl CarriesOrders) {
        self.step = Step::Cancelled;
        for key in self.logs.keys() {
            orders.order(self.core, LogOrder::Transfer(*key, TransferOrder::Cancel));
        }
    }
}
