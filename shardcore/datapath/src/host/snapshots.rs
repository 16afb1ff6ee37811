//! Decides which snapshots a core saves, and writes those of keys one part per turn. Scope: part of [`Hosts`].
//! Owns: the snapshots of keys that are due or being written, for leaders and followers alike.
//! Invariants: a snapshot is completed only by the projection that began it, and only once all that it reflects is
//! committed; a failure leaves the previous snapshot, and costs no client anything.
//! Not here: the parts (`projection::snapshot`), the files (`felix_logstore`), the producers' schedule (`shard::snapshots`).
//!
//! A snapshot of keys is due when the log after the last one has grown to 8 times its size. It is due at its own size
//! once writes pause, and at an eighth of it at shutdown. So loading reads at most about 9 times the size of the keys.

use std::time::Duration;

use felix_logstore::engine::SaveProgress;
use felix_logstore::limits::BLOCK;
use felix_logstore::log::Log;
use felix_logstore::sidecar::{Kind, SNAPSHOT_BYTES_MAX};
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::replicas::Replicas;
use super::{Host, Hosts, Machine};
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logging::log;
use crate::projection::hash::Map;
use crate::projection::snapshot::{Keyed, Walk};
use crate::shard::keyed::Savable;
use crate::shard::snapshots::BACKLOG_BYTES_MIN;
use crate::store::{LogAt, Store};

/// Snapshots of producers saved per sweep, so that their cost does not grow with the number of shards.
const SNAPSHOTS_PER_SWEEP: usize = 2;
/// How often the snapshots of keys are checked, and how many may begin each time.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const SAVES_PER_CHECK: usize = 16;
/// Checks that a projection skips after a failure.
const PAUSE_CHECKS: u8 = 30;
/// The backlog at which a busy log is due, as a multiple of its snapshot. It bounds the extra writes.
const BACKLOG_PER_SNAPSHOT_BYTE: u64 = 8;
/// The header and the padding of a small snapshot.
const OVERHEAD_BYTES: u64 = 4 * BLOCK;
/// Snapshots that are written at once on one volume during a shutdown. Otherwise it is one.
const CLOSING_SAVES_MAX: usize = 8;
/// A shutdown waits this long for them, which leaves time to close the files.
const CLOSING_WAIT: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(super) struct Saves {
    /// The logs that are due, with the largest backlog last.
    waiting: Vec<LogAt>,
    running: Vec<Save>,
    next_check: Tick,
    closing: Closing,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Closing {
    #[default]
    No,
    Begun,
    Until(Tick),
    Done,
}

struct Save {
    at: LogAt,
    from: Offset,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Parts(Walk),
    /// It waits until the records below this offset are committed.
    Commit(Offset),
    Finishing,
}

impl Saves {
    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
            && self.waiting.is_empty()
            && matches!(self.closing, Closing::No | Closing::Done)
    }

    /// When `run_saves` must run if no disk operation completes.
    pub fn due(&self) -> Option<Tick> {
        match self.closing {
            Closing::Begun => Some(Tick::ZERO),
            Closing::Until(deadline) => Some(deadline),
            Closing::No | Closing::Done => None,
        }
    }

    /// Takes the most urgent log whose volume can write another snapshot.
    fn next_waiting(&mut self) -> Option<LogAt> {
        let max = if self.closing == Closing::No { 1 } else { CLOSING_SAVES_MAX };
        let writing = || self.running.iter().filter(|save| matches!(save.stage, Stage::Parts(_)));
        let has_room = |at: &LogAt| writing().filter(|save| save.at.volume == at.volume).count() < max;
        let index = self.waiting.iter().rposition(has_room)?;
        Some(self.waiting.remove(index))
    }
}

impl Hosts {
    /// Saves the due snapshots of producers with the largest backlogs. `None` for `now` means at shutdown, which saves
    /// all of them.
    pub(super) fn save_snapshots(&mut self, now: Option<Tick>) {
        let Some(store) = &mut self.shared.store else { return };
        let shards = self.all.values_mut().filter_map(Host::stream);
        let mut due: Vec<_> =
            shards.filter_map(|shard| Some((shard.snapshot_due(now, store)?, shard.instance().id))).collect();
        due.sort_unstable();
        let count = if now.is_some() { SNAPSHOTS_PER_SWEEP } else { due.len() };
        for (_, id) in due.into_iter().rev().take(count) {
            if let Some(shard) = self.all.get_mut(&id).and_then(Host::stream) {
                shard.save_snapshot(store);
            }
        }
    }

    /// Looks for snapshots of keys that are due, from time to time.
    pub(super) fn check_saves(&mut self, now: Tick) {
        if self.saves.closing == Closing::No && now >= self.saves.next_check {
            self.saves.next_check = now + CHECK_EVERY;
            self.queue_saves(SAVES_PER_CHECK);
            self.begin_saves();
        }
    }

    /// Makes the logs stay open until the snapshots of keys are saved.
    pub(super) fn save_keys_at_shutdown(&mut self) {
        self.saves.closing = Closing::Begun;
        self.queue_saves(usize::MAX);
        if self.saves.running.is_empty() && self.saves.waiting.is_empty() {
            self.saves.closing = Closing::Done;
        } else if let Some(store) = self.store_mut() {
            store.expect_snapshots(true);
        }
    }

    /// Advances each snapshot by at most one part.
    pub(super) fn run_saves(&mut self, env: &Env) {
        let Some(store) = &mut self.shared.store else { return };
        if self.saves.closing == Closing::Begun {
            self.saves.closing = Closing::Until(env.now + CLOSING_WAIT);
        }
        let is_closing = self.saves.closing != Closing::No;
        let is_late = self.saves.due().is_some_and(|deadline| env.now >= deadline);
        if is_late {
            let left = self.saves.running.len() + std::mem::take(&mut self.saves.waiting).len();
            log!(
                WARN,
                left,
                "some snapshots were not saved before shutdown; the next start will replay more"
            );
        }
        self.saves.running.retain_mut(|save| {
            // During a shutdown, a replicated log commits nothing more.
            let is_stuck = |savable: &Savable<'_>| {
                matches!(save.stage, Stage::Commit(reach) if is_closing && reach > savable.committed_end)
                    && store.log(save.at).is_some_and(Log::is_replicated)
            };
            let savable = savable(&mut self.all, &mut self.replicas, store, save.at)
                .filter(|savable| !is_late && !is_stuck(savable));
            let continues = savable.is_some_and(|savable| save.advance(savable, store));
            if !continues {
                store.engine_for_work(save.at).end_snapshot(save.at.log);
            }
            continues
        });
        self.begin_saves();
        if self.saves.due().is_some()
            && self.saves.running.is_empty()
            && let Some(store) = &mut self.shared.store
        {
            self.saves.closing = Closing::Done;
            store.expect_snapshots(false);
        }
    }

    fn queue_saves(&mut self, count_max: usize) {
        let Some(store) = &self.shared.store else { return };
        let (is_closing, mut due) = (self.saves.closing != Closing::No, Vec::new());
        let mut check = |at: Option<LogAt>, savable: Option<Savable<'_>>| {
            let (at, savable) = at.zip(savable)?;
            let backlog = due_backlog(savable.projection, store.log(at)?, is_closing)?;
            self.saves.running.iter().all(|save| save.at != at).then(|| due.push((backlog, at)))
        };
        for host in self.all.values_mut() {
            match &mut host.machine {
                Machine::Stream { records, .. } => _ = check(records.log(), records.savable_state()),
                Machine::Cache(cache) => {
                    for (index, role) in [LogRole::Cache, LogRole::Counters].into_iter().enumerate() {
                        let at = cache.logs().nth(index);
                        check(at, cache.savable(role));
                    }
                }
                Machine::Closed => {}
            }
        }
        for standby in self.replicas.standbys() {
            check(Some(standby.at()), standby.savable());
        }
        due.sort_unstable();
        self.saves.waiting =
            due.iter().skip(due.len().saturating_sub(count_max)).map(|(_, at)| *at).collect();
    }

    fn begin_saves(&mut self) {
        let Some(store) = &mut self.shared.store else { return };
        while let Some(at) = self.saves.next_waiting() {
            let Some(savable) = savable(&mut self.all, &mut self.replicas, store, at) else { continue };
            let from = savable.projection.reflected().start;
            savable.projection.saved().is_saving = true;
            store.engine_for_work(at).begin_snapshot(at.log, from);
            let mut save = Save { at, from, stage: Stage::Parts(Walk::default()) };
            if save.advance(savable, store) {
                self.saves.running.push(save);
            }
        }
    }
}

impl Save {
    /// Returns false once the snapshot is saved or has failed.
    fn advance(&mut self, Savable { projection, committed_end }: Savable<'_>, store: &mut Store) -> bool {
        let (at, saved) = (self.at, projection.saved());
        let progress =
            store.engine(at).filter(|_| saved.is_saving).map(|engine| engine.save_progress(at.log));
        match (progress, &mut self.stage) {
            (Some(SaveProgress::Saved), _) => {
                (saved.end, saved.is_saving) = (self.from, false);
                return false;
            }
            (Some(SaveProgress::Failed), _) => {
                (saved.pause, saved.is_saving) = (PAUSE_CHECKS, false);
                return false;
            }
            (None, _) => return false,
            (Some(SaveProgress::Ready), Stage::Parts(walk)) => {
                let mut part = Vec::new();
                if !projection.save_part(walk, &mut part) {
                    self.stage = Stage::Commit(projection.reflected().end);
                }
                store.engine_for_work(at).save_part(at.log, part.into());
            }
            (Some(SaveProgress::Ready), Stage::Commit(reach)) if *reach <= committed_end => {
                store.engine_for_work(at).finish_snapshot(at.log, *reach);
                self.stage = Stage::Finishing;
            }
            _ => {}
        }
        true
    }
}

/// The bytes that loading would replay, if a snapshot is due.
fn due_backlog(projection: &mut dyn Keyed, log: &Log, is_closing: bool) -> Option<u64> {
    let (size, end) = (projection.snapshot_bytes() + OVERHEAD_BYTES, projection.reflected().start);
    let (saved, exists) = (projection.saved(), log.has_snapshot(Kind::State));
    let from = if exists { saved.end } else { Offset(0) };
    let backlog = if from < end { log.bytes_from(from) } else { 0 };
    let is_paused = std::mem::replace(&mut saved.checked_end, end) == end;
    let backlog_min = match (is_closing, is_paused) {
        (true, _) => size / BACKLOG_PER_SNAPSHOT_BYTE,
        (false, true) => size,
        (false, false) => size * BACKLOG_PER_SNAPSHOT_BYTE,
    };
    // An object store keeps no snapshot this large, and the local log may be too short for one.
    let is_only_copy = !exists && size > SNAPSHOT_BYTES_MAX as u64 / 2;
    saved.is_outdated = is_only_copy || backlog >= BACKLOG_BYTES_MIN.max(size * BACKLOG_PER_SNAPSHOT_BYTE);
    saved.pause = if is_closing { 0 } else { saved.pause.saturating_sub(1) };
    let is_due = saved.pause == 0 && backlog >= BACKLOG_BYTES_MIN.max(backlog_min);
    (is_due && size <= log.snapshot_bytes_max()).then_some(backlog)
}

/// The keys that the leader or the standby of a log has loaded.
fn savable<'a>(
    hosts: &'a mut Map<ShardId, Host>,
    replicas: &'a mut Replicas,
    store: &Store,
    at: LogAt,
) -> Option<Savable<'a>> {
    let Some((id, role)) = store.served_by(at) else {
        let replica = replicas.all.get_mut(replicas.by_log.get(&at)?.slot)?;
        let standbys = replica.standbys.iter_mut().flatten().filter(|standby| standby.at() == at);
        return standbys.filter_map(|standby| standby.savable()).next();
    };
    match &mut hosts.get_mut(&id)?.machine {
        Machine::Stream { records, .. } if role == LogRole::Records => records.savable_state(),
        Machine::Cache(cache) => cache.savable(role),
        _ => None,
    }
}
