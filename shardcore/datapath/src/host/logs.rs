//! Passes the events of the log engines and the tier thread to the machines and jobs that use the logs.
//! Scope: part of [`Hosts`].
//! Invariants: a page reaches only the instance that requested it.
//! Not here: what is committed (`logs::commit`), the engines (`felix_logstore`), running disk operations (`turn::disks`).

use felix_logstore::engine::{Event, LogId, ReadError, ReadId, Snapshot};
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::tier::{FromTier, ShardPage, ToTier};
use super::{Hosts, Machine, Shared};
use crate::admin_messages::FromCore;
use crate::count::load::Stage;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::logs::commit::Committed;
use crate::logs::history::Checked;
use crate::logs::{Grant, LogAt, LogSource, Logs, PageFor, PageLoss, PageReader};
use crate::maintenance::{self, Damage, Scheduler};
use crate::shard::log::Failure;
use crate::shard::mail::{Ending, Served};

/// A change in a log other than a commit.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Room,
    Stopped,
    Start(Offset),
}

impl Hosts {
    /// Takes the log engines, before the first order about a log.
    pub fn open_logs(&mut self, logs: Logs, now: Tick) {
        self.next_retention = now + logs.settings().retain_every;
        self.jobs.open(&logs, now);
        self.shared.logs = Some(logs);
    }

    /// Saves snapshots and starts closing all logs.
    pub fn close_store(&mut self) {
        self.close_jobs();
        if let Some(logs) = &mut self.shared.logs {
            self.replicas.close(logs);
            logs.close();
        }
    }

    /// The log engines, once recovery has ended.
    pub fn logs(&self) -> Option<&Logs> {
        self.shared.logs.as_ref()
    }

    /// The log engines, for running their disk operations.
    pub fn logs_mut(&mut self) -> Option<&mut Logs> {
        self.shared.logs.as_mut()
    }

    /// The next message for the tier thread.
    #[inline]
    pub(crate) fn poll_tier(&mut self) -> Option<ToTier> {
        let shared = &mut self.shared;
        shared.to_tier.pop_front().or_else(|| shared.logs.as_mut()?.poll_remote_read().map(ToTier::Read))
    }

    /// Takes a message from the tier thread.
    pub(crate) fn handle_tier(&mut self, message: FromTier, env: &Env) {
        match message {
            FromTier::Summary { session, shard, summary, holes } => {
                if let Some((host, logs)) = self.all.get_mut(&shard).zip(self.shared.logs.as_mut())
                    && let Some(at) = host.take_summary(session, summary, holes, logs)
                {
                    let start = logs.local_start(at);
                    self.log_changed(at, Change::Start(start), env);
                    if let Some(host) = self.all.get_mut(&shard) {
                        host.tend_tier(&self.replicas, &mut self.shared, env);
                    }
                }
            }
            FromTier::Page { token, page } => {
                if let Some(reader) = self.logs_mut().and_then(|logs| logs.take_remote_read(token)) {
                    self.deliver_page(reader, page.as_deref(), env);
                }
            }
            FromTier::State { token, snapshot } => {
                if let Some(reader) = self.logs_mut().and_then(|logs| logs.take_remote_read(token)) {
                    self.deliver_snapshot(reader, snapshot.as_ref(), env);
                }
            }
            FromTier::Read { token, shard, offsets } => {
                let served = match self.all.get_mut(&shard).zip(self.shared.logs.as_mut()) {
                    Some((host, logs)) => host.read_for_tier(token, offsets, &self.replicas, logs),
                    None => Served::Now(None),
                };
                if let Served::Now(page) = served {
                    self.shared.to_tier.push_back(ToTier::Page { token, page });
                }
            }
        }
    }

    pub(super) fn run_logs(&mut self, env: &Env) {
        let Some(logs) = self.logs_mut() else { return };
        logs.poll(env.now);
        while let Some((volume, event)) = self.logs_mut().and_then(Logs::poll_event) {
            if let Event::ReadFailed { log, read, ref error } = event
                && self.start_repair(LogAt { volume, log }, read, error, env)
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
        if let Some((id, role)) = self.logs().and_then(|logs| logs.served_by(at))
            && let Some(host) = self.all.get_mut(&id)
        {
            call(&mut host.machine, role, &mut self.shared);
        }
    }

    fn handle_event(&mut self, volume: u16, event: Event, env: &Env) {
        let at = |log: LogId| LogAt { volume, log };
        let Some(logs) = &mut self.shared.logs else { return };
        match event {
            Event::Settled { log, end } => {
                if !self.replicas.has_log(at(log)) || planted::is(Defect::LeaderCommitsAlone) {
                    let committed = logs.committed_alone(at(log), end);
                    self.log_committed(at(log), committed, env);
                }
            }
            Event::Room { log } => self.log_changed(at(log), Change::Room, env),
            Event::StartMoved { log, start } => self.log_changed(at(log), Change::Start(start), env),
            Event::Stopped { log, reason, unknown_from } => {
                logs.note_stopped(volume);
                tracing::error!(%reason, %unknown_from, key = %logs.name_of(at(log)), "a log stopped and is read-only; check the drive and restart the broker");
                self.log_changed(at(log), Change::Stopped, env);
            }
            Event::Page { read, batches, .. } => match logs.check_page(read, &batches) {
                Checked::Local(batches) => self.page_read(read, Ok(batches), env),
                Checked::Unknown => self.page_read(read, Err(&PageLoss::Offline), env),
                Checked::Diverted => {}
            },
            Event::ReadFailed { read, error: ReadError::TooOld { .. }, .. } if logs.divert(read) => {}
            Event::ReadFailed { log, read, error } => self.handle_read_error(at(log), read, &error, env),
            Event::Snapshot { read, snapshot, .. } => {
                if let Some(page) = logs.take_read(read) {
                    self.deliver_snapshot(page, snapshot.as_deref(), env);
                }
            }
            Event::CreateFailed { log, error } => {
                logs.report_trouble(env.now, volume, "cannot create a log; retrying", error);
                logs.create_failed(at(log));
                self.create_failed(at(log), env);
            }
            Event::Deleted { log, key } => {
                self.close_log_owner(at(log), Ending::Deleted, env);
                self.admin.push_back(FromCore::LogDeleted { key });
            }
            Event::Released { log, machine } => {
                self.close_log_owner(at(log), Ending::Moved, env);
                let (key, source) = (machine.key(), LogSource::Moved(machine));
                self.maintain(maintenance::Event::Released(key, Grant { volume, source }), env);
            }
            Event::Verified { log, verified } => {
                self.maintain(maintenance::Event::Verified { at: at(log), verified: &verified }, env)
            }
            Event::Transferred { key, result } => {
                self.maintain(maintenance::Event::Transferred { key, result }, env)
            }
            Event::Rewritten { log, result } => {
                self.maintain(maintenance::Event::Rewritten { at: at(log), result }, env)
            }
            Event::Space { writes } => {
                self.admin.push_back(FromCore::Space { core: env.core, volume, writes })
            }
            Event::Overdue { kind, count, oldest } => {
                let oldest_s = oldest.as_secs();
                tracing::error!(volume, kind, count, oldest_s, "the disk is not responding");
            }
            Event::DiskTrouble { what, error } => logs.report_trouble(env.now, volume, what, error),
            Event::Created { log } => logs.end_creation(at(log)),
            Event::Closed
            | Event::Synced { .. }
            | Event::Saved { .. }
            | Event::Cut { .. }
            | Event::CutFailed { .. } => {}
        }
    }

    /// Starts a repair if a read has failed on damage. Returns whether that also takes care of the reader.
    fn start_repair(&mut self, at: LogAt, read: ReadId, error: &ReadError, env: &Env) -> bool {
        let Some(damage) = self.damage_of(at, error) else {
            return false;
        };
        let offsets = damage.offsets.clone();
        self.note_damage(damage, env);
        match self.logs().and_then(|logs| logs.reader_of(read)) {
            // Compaction reads each record twice, and two members' copies of a compacted range can differ.
            Some(PageReader::Loan { .. } | PageReader::Cleaner { .. }) => return false,
            Some(PageReader::Scrub { .. }) => {
                let loss = PageLoss::Damaged { from: offsets.start, next: offsets.end };
                self.read_failed(at, loss, env);
                self.page_read(read, Err(&loss), env);
            }
            _ if self.replicas.has_other_members(at)
                && self
                    .shared
                    .logs
                    .as_mut()
                    .is_some_and(|logs| self.replicas.borrow(at, read, offsets, logs, env)) => {}
            _ => return false,
        }
        if let Some(logs) = &mut self.shared.logs {
            logs.report_read_error(at, error, self.replicas.has_log(at), &env.counters, env.now);
        }
        true
    }

    /// The damage that a failed read shows, if a repair could help.
    fn damage_of(&self, at: LogAt, error: &ReadError) -> Option<Damage> {
        match *error {
            ReadError::Damaged { segment, from, next, .. } => {
                Some(Damage { at, segment, offsets: from..next })
            }
            // A bad sector fails the whole read, so it could be anywhere in the segment.
            ReadError::Disk { segment, error: DiskError::Io { .. } }
                if self.replicas.has_other_members(at) =>
            {
                Some(Damage { at, segment, offsets: self.logs()?.log(at)?.offsets_of(segment)? })
            }
            _ => None,
        }
    }

    /// Has a segment repaired, if its log is replicated or tiered.
    pub(super) fn note_damage(&mut self, damage: Damage, env: &Env) {
        let is_tiered =
            |logs: &Logs| logs.history(damage.at).is_some() && logs.served_by(damage.at).is_some();
        if self.replicas.has_log(damage.at) || self.logs().is_some_and(is_tiered) {
            self.maintain(maintenance::Event::Damaged(damage), env);
        }
    }

    /// Remembers a failed read, and has a log searched after its first damage.
    pub(super) fn read_failed(&mut self, at: LogAt, loss: PageLoss, env: &Env) {
        let Some(logs) = &mut self.shared.logs else { return };
        match loss {
            // A replica reports its own damage.
            PageLoss::Damaged { next, .. } if !self.replicas.has_log(at) && logs.note_damaged(at, next) => {
                self.maintain(maintenance::Event::Suspect(at), env);
            }
            PageLoss::Unreadable => logs.note_unreadable(at, env.now),
            _ => {}
        }
    }

    /// Fails a read, unless the object store has the damaged records or may have them.
    fn handle_read_error(&mut self, at: LogAt, read: ReadId, error: &ReadError, env: &Env) {
        let Some(logs) = &mut self.shared.logs else { return };
        let loss = logs.report_read_error(at, error, self.replicas.has_log(at), &env.counters, env.now);
        self.read_failed(at, loss, env);
        if let PageLoss::Damaged { next, .. } = loss {
            if self.logs_mut().is_some_and(|logs| logs.divert_lost(read, next)) {
                return;
            }
            if self.logs().is_some_and(|logs| logs.awaits_manifest(read)) {
                return self.page_read(read, Err(&PageLoss::Offline), env);
            }
        }
        self.page_read(read, Err(&loss), env);
    }

    /// Passes a commit to the machine that uses the log.
    pub(super) fn log_committed(&mut self, at: LogAt, committed: Committed, env: &Env) {
        self.with_log_owner(at, |machine, role, shared| match machine {
            Machine::Stream { groups: Some(groups), .. } if role == LogRole::Groups => {
                shared.groups(groups, env, |groups, cx| groups.committed(committed, cx));
            }
            Machine::Stream { records, groups } => {
                if shared.timings.is_due(Stage::Commit)
                    && let Some(since) = records.waiting_since(committed)
                {
                    shared.timings.add(Stage::Commit, env.now.saturating_since(since));
                }
                shared.stream(records, env, |records, cx| records.committed(committed, cx));
                if let Some(groups) = groups {
                    shared.groups(groups, env, |groups, cx| groups.shard_ends(records.records_end(), cx));
                }
            }
            Machine::Cache(cache) => {
                shared.cache(cache, env, |cache, cx| cache.committed(role, committed, cx))
            }
            Machine::Closed => {}
        });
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
                    Change::Start(_) => records.log_start_moved(cx.logs.as_deref()),
                });
                if let (Some(groups), Change::Start(_)) = (groups, change) {
                    let start = records.start(shared.logs.as_ref());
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
        if let Some(page) = self.logs_mut().and_then(|logs| logs.take_read(id)) {
            self.deliver_page(page, read, env);
        }
    }

    pub(super) fn deliver_snapshot(&mut self, page: PageFor, snapshot: Option<&Snapshot>, env: &Env) {
        match self.all.get_mut(&page.shard).map(|host| &mut host.machine) {
            _ if matches!(page.reader, PageReader::Standby(_)) => {
                if let Some((standby, logs)) = self.replicas.standby(&page).zip(self.shared.logs.as_mut()) {
                    standby.snapshot_loaded(page, snapshot, logs);
                }
            }
            Some(Machine::Stream { records, .. }) if records.instance().number == page.instance => {
                self.shared.stream(records, env, |shard, cx| shard.snapshot_loaded(page, snapshot, cx));
            }
            Some(Machine::Cache(cache)) if cache.instance().number == page.instance => {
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
            PageReader::Loan { slot } => {
                self.repair(env, |replicas, logs| replicas.loan_read(slot, read, logs, env))
            }
            PageReader::Standby(_) => {
                self.replicas.standby(&page).into_iter().for_each(|standby| standby.page_read(read))
            }
            reader if Scheduler::is_reader(reader) => {
                self.maintain(maintenance::Event::Page { reader, read }, env)
            }
            _ => self.deliver_to_projection(page, read, env),
        }
    }

    /// What a read for the tier thread has returned.
    fn page_for_tier(&mut self, id: ShardId, read: Result<&[Batch], &PageLoss>) -> ShardPage {
        if let Err(&PageLoss::Damaged { from, next }) = read
            && let Some((host, logs)) = self.all.get_mut(&id).zip(self.shared.logs.as_ref())
            && let Some(segment) = host.segment_at(from, logs)
        {
            return ShardPage::Damaged { offsets: from..next, segment };
        }
        ShardPage::Batches(read.map(<[Batch]>::to_vec).map_err(|loss| *loss))
    }

    fn deliver_to_projection(&mut self, page: PageFor, read: Result<&[Batch], &PageLoss>, env: &Env) {
        let Some(host) = self.all.get_mut(&page.shard) else { return };
        match &mut host.machine {
            Machine::Stream { records, .. } if records.instance().number == page.instance => {
                self.shared
                    .stream(records, env, |records, cx| records.page(page, read.map_err(|loss| *loss), cx));
            }
            Machine::Stream { groups: Some(groups), .. } if groups.instance().number == page.instance => {
                self.shared.groups(groups, env, |groups, cx| match page.reader {
                    PageReader::Poll { slot } => groups.poll_page(slot, read, cx),
                    _ => groups.replay_page(read, cx),
                });
            }
            Machine::Cache(cache) if cache.instance().number == page.instance => {
                if let PageReader::Compact = page.reader {
                    let metrics = self.shared.cache(cache, env, |cache, cx| {
                        cache.compact_page(page.from, read, cx);
                        cache.take_compaction_metrics(LogRole::Cache)
                    });
                    return self.maintain(maintenance::Event::StateCopied(metrics), env);
                }
                self.shared.cache(cache, env, |cache, cx| match page.reader {
                    PageReader::Replay(role) => cache.replay_page(role, read, cx),
                    PageReader::Value { slot } => cache.value_page(slot, read, cx),
                    PageReader::Watch { watch, until } => cache.watch_page(watch, until, read, cx),
                    _ => {}
                });
            }
            _ => {}
        }
    }
}
