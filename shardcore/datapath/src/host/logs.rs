//! Passes the events of the log engines to the machines that use those logs. Scope: part of [`Hosts`].
//! Invariants: a page reaches only the instance that requested it.
//! Not here: commits (`commit`), the engines (`felix_logstore`), running disk operations (`turn::disks`).

use std::time::Duration;

use felix_logstore::engine::{Event, LogId, ReadError, ReadId, Snapshot};
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_wire::id::Offset;

use super::tier::ToTier;
use super::{Hosts, Machine, Shared};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::LogRole;
use crate::logging::log;
use crate::shard::log::Failure;
use crate::shard::mail::{Ending, PageLoss};
use crate::snapshot::FromCore;
use crate::store::history::Checked;
use crate::store::{LogAt, LogSource, PageFor, PageReader, REPAIR_HINT, Store};

/// A read error that repeats is logged once in this time.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

pub(super) struct LoggedError {
    log: LogAt,
    loss: PageLoss,
    at: Tick,
}

/// A change in a log other than a commit.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Room,
    Stopped,
    Start(Offset),
}

impl Hosts {
    /// Takes the log engines, before the first order about a log.
    pub fn open_store(&mut self, store: Store, now: Tick) {
        self.next_retention = now + store.settings().retain_every;
        self.scrub = super::scrub::Scrub::new(&store, now);
        self.shared.store = Some(store);
    }

    /// Saves snapshots and starts closing all logs.
    pub fn close_store(&mut self) {
        self.stop_compaction();
        self.save_snapshots(None);
        self.save_keys_at_shutdown();
        if let Some(store) = &mut self.shared.store {
            self.replicas.standbys().for_each(|standby| _ = standby.save_snapshot(None, store));
            self.replicas.closed = true;
            store.close();
        }
    }

    /// The log engines, once recovery has ended.
    pub fn store(&self) -> Option<&Store> {
        self.shared.store.as_ref()
    }

    /// The log engines, for running their disk operations.
    pub fn store_mut(&mut self) -> Option<&mut Store> {
        self.shared.store.as_mut()
    }

    pub(super) fn run_logs(&mut self, env: &Env) {
        let Some(store) = self.store_mut() else { return };
        store.poll(env.now);
        while let Some((volume, event)) = self.store_mut().and_then(Store::poll_event) {
            if let Event::ReadFailed { log, read, ref error } = event
                && self.start_repair(LogAt { volume, log }, read, error, env).is_some()
            {
                continue;
            }
            self.dispatch_event(volume, event, env);
        }
    }

    #[inline]
    pub(super) fn dispatch_event(&mut self, volume: u16, event: Event, env: &Env) {
        self.replicas.handle_event(volume, &event, env.now);
        self.handle_event(volume, event, env);
    }

    /// Calls `call` with the machine that uses a log, if any does.
    pub(super) fn with_log_owner(
        &mut self,
        at: LogAt,
        call: impl FnOnce(&mut Machine, LogRole, &mut Shared),
    ) {
        if let Some((id, role)) = self.store().and_then(|store| store.served_by(at))
            && let Some(host) = self.all.get_mut(&id)
        {
            call(&mut host.machine, role, &mut self.shared);
        }
    }

    fn handle_event(&mut self, volume: u16, event: Event, env: &Env) {
        let at = |log: LogId| LogAt { volume, log };
        match event {
            Event::Settled { log, end } => self.log_settled(at(log), end, env),
            Event::Room { log } => self.log_changed(at(log), Change::Room, env),
            Event::StartMoved { log, start } => self.log_changed(at(log), Change::Start(start), env),
            Event::Stopped { log, reason, unknown_from } => {
                self.disk_faults.failed_volumes.insert(volume);
                log!(ERROR, %reason, %unknown_from, key = %self.key_of(at(log)), "a log stopped and is read-only; check the drive and restart the broker");
                self.log_changed(at(log), Change::Stopped, env);
            }
            Event::Page { read, batches, .. } => {
                match self.store_mut().map(|store| store.check_page(read, &batches)) {
                    Some(Checked::Local(batches)) => self.page_read(read, Ok(batches), env),
                    Some(Checked::Unknown) => self.page_read(read, Err(&PageLoss::Offline), env),
                    Some(Checked::Diverted) | None => {}
                }
            }
            Event::ReadFailed { read, error: ReadError::TooOld { .. }, .. }
                if self.store_mut().is_some_and(|store| store.divert(read)) => {}
            Event::ReadFailed { log, read, error } => self.handle_read_error(at(log), read, &error, env),
            Event::Snapshot { read, snapshot, .. } => {
                if let Some(page) = self.store_mut().and_then(|store| store.take_read(read)) {
                    self.deliver_snapshot(page, snapshot.as_deref(), env);
                }
            }
            Event::CreateFailed { log, error } => {
                self.disk_trouble(env.now, volume, "cannot create a log; retrying", error);
                self.create_failed(at(log), env);
            }
            Event::Deleted { log, key } => {
                self.close_log_owner(at(log), Ending::Deleted, env);
                self.admin.push_back(FromCore::LogDeleted { key });
            }
            Event::Released { log, machine } => {
                self.close_log_owner(at(log), Ending::Moved, env);
                self.log_released(machine.key(), volume, LogSource::Moved(machine), env.now);
            }
            Event::Verified { log, verified } => self.log_verified(at(log), &verified, env),
            Event::Transferred { key, result } => {
                if let Some(job) = self.transfers.get_mut(&key) {
                    job.transfer.complete(result, env.now);
                }
            }
            Event::Rewritten { log, result } if self.repairs.is_rewriting(at(log)) => {
                self.rewrite_wrote(at(log), result, env);
            }
            Event::Rewritten { result, .. } => self.cleaner_wrote(volume, result, env),
            Event::Space { writes } => {
                self.admin.push_back(FromCore::Space { core: env.core, volume, writes })
            }
            Event::Unanswered { kind, count, oldest } => {
                log!(ERROR, volume, kind, count, oldest_s = oldest.as_secs(), "the disk is not responding");
            }
            Event::DiskTrouble { what, error } => self.disk_trouble(env.now, volume, what, error),
            Event::Created { log } => {
                self.shared.creating.remove(&at(log));
            }
            Event::Closed
            | Event::Synced { .. }
            | Event::Saved { .. }
            | Event::Cut { .. }
            | Event::CutFailed { .. } => {}
        }
    }

    /// Fails a read, unless the object store has the damaged records or may have them.
    fn handle_read_error(&mut self, at: LogAt, read: ReadId, error: &ReadError, env: &Env) {
        let loss = self.report_read_error(at, error, env);
        self.read_failed(at, loss, env.now);
        if let PageLoss::Damaged { next, .. } = loss {
            if !env.routes.cluster.batch_repair {
                self.replica_damaged(at, env);
            }
            if self.store_mut().is_some_and(|store| store.divert_lost(read, next)) {
                return;
            }
            if self.store().is_some_and(|store| store.awaits_manifest(read)) {
                return self.page_read(read, Err(&PageLoss::Offline), env);
            }
        }
        self.page_read(read, Err(&loss), env);
    }

    pub(super) fn log_changed(&mut self, at: LogAt, change: Change, env: &Env) {
        self.with_log_owner(at, |machine, role, shared| match machine {
            Machine::Stream { groups: Some(groups), .. } if role == LogRole::Groups => {
                shared.groups(groups, env, |groups, cx| match change {
                    Change::Room => groups.log_has_room(cx),
                    Change::Stopped => groups.log_stopped(cx),
                    Change::Start(start) => groups.log_starts(start),
                });
            }
            Machine::Stream { records, groups } => {
                shared.stream(records, env, |records, cx| match change {
                    Change::Room => records.log_has_room(cx),
                    Change::Stopped => records.stop(Failure::Stopped, cx),
                    Change::Start(_) => records.log_start_moved(cx.store.as_deref()),
                });
                if let (Some(groups), Change::Start(_)) = (groups, change) {
                    let start = records.start(shared.store.as_ref());
                    shared.groups(groups, env, |groups, cx| groups.shard_starts(start, cx));
                }
            }
            Machine::Cache(cache) => shared.cache(cache, env, |cache, cx| match change {
                Change::Room => cache.log_has_room(role, cx),
                Change::Stopped => cache.log_stopped(role, cx),
                Change::Start(start) => cache.log_starts(role, start),
            }),
            Machine::Closed => {}
        });
    }

    fn page_read(&mut self, id: ReadId, read: Result<&[Batch], &PageLoss>, env: &Env) {
        if let Some(page) = self.store_mut().and_then(|store| store.take_read(id)) {
            self.deliver_page(page, read, env);
        }
    }

    pub(super) fn deliver_snapshot(&mut self, page: PageFor, snapshot: Option<&Snapshot>, env: &Env) {
        if let Some((standby, store)) = self.replicas.standby(&page).zip(self.shared.store.as_mut()) {
            return standby.snapshot_loaded(page, snapshot, store);
        }
        match self.all.get_mut(&page.shard).map(|host| &mut host.machine) {
            Some(Machine::Stream { records, .. }) if records.instance().number == page.life => {
                self.shared.stream(records, env, |shard, cx| shard.snapshot_loaded(page, snapshot, cx));
            }
            Some(Machine::Cache(cache)) if cache.instance().number == page.life => {
                self.shared.cache(cache, env, |cache, cx| cache.snapshot_loaded(page, snapshot, cx));
            }
            _ => {}
        }
    }

    pub(super) fn deliver_page(&mut self, page: PageFor, read: Result<&[Batch], &PageLoss>, env: &Env) {
        match page.reader {
            PageReader::Tier { token } => {
                let page = Some(self.page_for_tier(page.shard, read));
                self.shared.to_tier.push_back(ToTier::Page { token, page });
            }
            PageReader::Cleaner { volume } => self.cleaner_page(volume, read, env),
            PageReader::Scrub { volume } => self.scrub.page_read(volume, read),
            PageReader::Loan { slot } => _ = self.loan_read(slot, read, env),
            PageReader::Rewrite(at) => _ = self.rewrite_read(at, read.unwrap_or_default(), env),
            _ => self.deliver_to_projection(page, read, env),
        }
    }

    fn deliver_to_projection(&mut self, page: PageFor, read: Result<&[Batch], &PageLoss>, env: &Env) {
        if let Some(standby) = self.replicas.standby(&page) {
            return standby.page_read(read);
        }
        let Some(host) = self.all.get_mut(&page.shard) else { return };
        match &mut host.machine {
            Machine::Stream { records, .. } if records.instance().number == page.life => {
                self.shared
                    .stream(records, env, |records, cx| records.page(page, read.map_err(|loss| *loss), cx));
            }
            Machine::Stream { groups: Some(groups), .. } if groups.instance().number == page.life => {
                self.shared.groups(groups, env, |groups, cx| match page.reader {
                    PageReader::Poll { slot } => groups.poll_page(slot, read, cx),
                    _ => groups.replay_page(read, cx),
                });
            }
            Machine::Cache(cache) if cache.instance().number == page.life => {
                self.shared.cache(cache, env, |cache, cx| match page.reader {
                    PageReader::Replay(role) => cache.replay_page(role, read, cx),
                    PageReader::Value { slot } => cache.value_page(slot, read, cx),
                    PageReader::Watch { watch, until } => cache.watch_page(watch, until, read, cx),
                    _ => {
                        cache.compact_page(page.from, read, cx);
                        self.compaction.page_copied(cache.take_shortened(LogRole::Cache), env);
                    }
                });
            }
            _ => {}
        }
    }

    pub(super) fn report_read_error(&mut self, log: LogAt, error: &ReadError, env: &Env) -> PageLoss {
        let loss = match error {
            ReadError::TooOld { start } => return PageLoss::TooOld(*start),
            ReadError::Damaged { from, next, .. } => PageLoss::Damaged { from: *from, next: *next },
            _ => PageLoss::Unreadable,
        };
        env.counters.add(Counter::LogReadErrors, 1);
        let repeats =
            |last: &LoggedError| last.log == log && last.loss == loss && env.now < last.at + REPEAT_AFTER;
        if !self.read_error.as_ref().is_some_and(repeats) {
            self.read_error = Some(LoggedError { log, loss, at: env.now });
            let hint = if self.replicas.by_log.contains_key(&log) {
                "see `felix cluster health`"
            } else {
                REPAIR_HINT
            };
            log!(ERROR, %error, key = %self.key_of(log), "a range of a log cannot be read; if this persists, {hint}");
        }
        loss
    }

    fn disk_trouble(&mut self, now: Tick, volume: u16, what: &str, error: DiskError) {
        let hint = match error {
            DiskError::Missing => "; was the volume's directory moved, or its drive unmounted?",
            DiskError::TooManyFiles => "; raise `ulimit -n`, or LimitNOFILE under systemd",
            _ => "",
        };
        if self.store_mut().is_none_or(|store| store.note_trouble(now, volume, error)) {
            log!(ERROR, volume, %error, "disk trouble: {what}{hint}");
        }
    }

    pub(super) fn key_of(&self, at: LogAt) -> String {
        let log = self.store().and_then(|store| store.log(at));
        log.map_or_else(String::new, |log| log.key().to_string())
    }
}
