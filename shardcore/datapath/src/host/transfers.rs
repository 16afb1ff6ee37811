//! Moves a core's logs to other volumes. Scope: part of [`Hosts`].
//! Invariants: every `Start` and `Resolve` order ends with one `Ended` report; a log that was released for a transfer
//! goes back to the admin thread before that.
//! Not here: the steps (`felix_logstore::transfer`), pausing the shard (`turn::core::moves`).

use std::time::Duration;

use felix_logstore::id::ShardKey;
use felix_logstore::transfer::{Output, Transfer, TransferError};
use felix_runtime::clock::Tick;

use super::{Grant, Hosts};
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::snapshot::{FromCore, LogOrder, TransferOrder, TransferReport};
use crate::store::LogSource;

const PROGRESS_EVERY: Duration = Duration::from_millis(500);

/// One log's transfer on its core.
pub(super) struct Job {
    pub transfer: Transfer,
    /// The transfer takes the log once it is released.
    finishing: bool,
    /// The log, while it is released.
    held: Option<LogSource>,
    reported_ready: bool,
    report_at: Tick,
}

impl Job {
    fn new(transfer: Transfer, held: Option<LogSource>) -> Job {
        Job { transfer, finishing: false, held, reported_ready: false, report_at: Tick::ZERO }
    }
}

impl Hosts {
    pub(super) fn apply_transfer_order(&mut self, key: ShardKey, order: TransferOrder, env: &Env) {
        match order {
            TransferOrder::Start { shard, from, to } => {
                self.open_stored_log(shard, key, env);
                let rate = self.copy_bytes_per_sec();
                self.transfers.insert(key, Job::new(Transfer::new(from, to, rate), None));
            }
            TransferOrder::Finish => {
                self.transfers.entry(key).and_modify(|job| job.finishing = true);
                self.apply_order(LogOrder::Release { key }, env);
            }
            TransferOrder::Cancel => {
                self.transfers.entry(key).and_modify(|job| job.transfer.cancel(TransferError::Cancelled));
            }
            TransferOrder::Resolve { spare, volume, source } => {
                self.transfers.insert(key, Job::new(Transfer::resolve(spare, volume), Some(source)));
            }
        }
        self.run_transfers(env);
    }

    /// Gives a released log to its transfer, or else to the admin thread.
    pub(super) fn log_released(&mut self, key: ShardKey, mut volume: u16, source: LogSource, now: Tick) {
        if let Some(job) = self.transfers.get_mut(&key) {
            match source {
                LogSource::New if job.finishing && job.transfer.is_copying() => {
                    job.transfer.skip();
                    volume = job.transfer.to();
                }
                LogSource::Moved(_) if job.finishing && job.transfer.is_copying() => {
                    job.transfer.released(now);
                    job.held = Some(source);
                    return;
                }
                _ => job.transfer.cancel(TransferError::Cancelled),
            }
        }
        self.admin.push_back(FromCore::LogReleased { key, volume, source });
    }

    /// Starts the steps that are due, and reports progress.
    pub(super) fn run_transfers(&mut self, env: &Env) {
        if self.transfers.is_empty() {
            return;
        }
        for (key, mut job) in std::mem::take(&mut self.transfers) {
            if self.run_transfer(key, &mut job, env) {
                self.transfers.insert(key, job);
            }
        }
    }

    pub(super) fn next_transfer_timeout(&self) -> Option<Tick> {
        // A log that is being released is followed by an event.
        let timed = self.transfers.values().filter(|job| !job.finishing || job.held.is_some());
        timed.filter_map(|job| job.transfer.next_timeout()).min()
    }

    /// Returns whether the transfer continues.
    fn run_transfer(&mut self, key: ShardKey, job: &mut Job, env: &Env) -> bool {
        let now = env.now;
        job.transfer.set_rate(self.copy_bytes_per_sec());
        let report = |report| FromCore::Transfer(key, report);
        while let Some(output) = self.poll_transfer(key, job, now) {
            let volume = match output {
                Output::Step { volume, step } => {
                    self.store_mut().expect("a transfer has a store").transfer(volume, key, step);
                    continue;
                }
                Output::Ended(result) => {
                    self.admin.push_back(report(TransferReport::Ended(result)));
                    return false;
                }
                Output::Reopen { volume } => {
                    env.counters.add(Counter::VolumeMoves, u64::from(volume == job.transfer.to()));
                    volume
                }
                Output::InDoubt { volume, error } => {
                    self.admin.push_back(report(TransferReport::InDoubt(error)));
                    volume
                }
            };
            self.admin.extend(job.held.take().map(|source| FromCore::LogReleased { key, volume, source }));
        }
        let progress = job.transfer.progress();
        if progress.ready != job.reported_ready || now >= job.report_at {
            (job.reported_ready, job.report_at) = (progress.ready, now + PROGRESS_EVERY);
            self.admin.push_back(report(TransferReport::Progress(progress)));
        }
        true
    }

    fn poll_transfer(&self, key: ShardKey, job: &mut Job, now: Tick) -> Option<Output> {
        match &mut job.held {
            Some(LogSource::Moved(log)) => return job.transfer.poll_released(Some(log), now),
            Some(_) => return job.transfer.poll_released(None, now),
            None => {}
        }
        let store = self.store()?;
        let log = store.find(key).and_then(|at| store.log(at));
        match log {
            Some(log) if log.stopped().is_some() => job.transfer.cancel(TransferError::Stopped),
            _ if job.finishing && job.transfer.is_copying() => return None,
            None if !self.shared.granted.contains_key(&key) => job.transfer.cancel(TransferError::Cancelled),
            _ => {}
        }
        job.transfer.poll_live(log, now)
    }

    /// A log that has files but was not needed yet must be in an engine to be copied.
    fn open_stored_log(&mut self, shard: ShardId, key: ShardKey, env: &Env) {
        let stored = |grant: &Grant| !matches!(grant.source, LogSource::New);
        if let Some(route) = env.routes.route(shard.stream)
            && self.shared.granted.get(&key).is_some_and(stored)
        {
            let keys = env.routes.cluster.replicas.get(&shard).map(|replica| replica.logs);
            let keys = keys.unwrap_or_else(|| env.routes.log_keys(route, shard.shard));
            let role = LogRole::of(route.resource)[usize::from(key != keys[0])];
            self.shared.bring_log(key, role, route);
        }
    }
}
