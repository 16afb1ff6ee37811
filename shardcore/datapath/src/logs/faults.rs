//! Logs and remembers what is wrong with a core's volumes and logs, for the control plane's health check.
//! Scope: part of [`Logs`].
//! Invariants: it adds nothing to a request that succeeds; an error that repeats is logged once in ten seconds.
//! Not here: logs that never reach a core (`node::load`), replicas that have halted (`replication`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::storage::{ShardFault, StorageFault, VolumeSample};
use felix_logstore::engine::{Engine, ReadError};
use felix_logstore::id::ShardKey;
use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_wire::id::Offset;

use super::{LogAt, Logs, NotWritten, PageLoss, REPAIR_HINT};
use crate::count::counters::{CoreCounters, Counter};

/// How long a failed read is reported. Longer than the longest pause between a replay's retries.
const UNREADABLE_FOR: Duration = Duration::from_secs(15);
/// A read error that repeats is logged once in this time.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

/// The reads and writes that have failed.
#[derive(Default)]
pub(super) struct DiskFaults {
    /// The end of the last damaged range.
    damaged: BTreeMap<ShardKey, Offset>,
    /// When a read last failed for another reason.
    unreadable: BTreeMap<ShardKey, Tick>,
    /// The volumes on which a log has stopped.
    failed_volumes: BTreeSet<u16>,
    /// The last read error that was logged.
    logged: Option<LoggedError>,
}

struct LoggedError {
    log: LogAt,
    loss: PageLoss,
    at: Tick,
}

/// What one measurement knows about storage.
pub(crate) struct Faults<'a> {
    logs: Option<&'a Logs>,
    volumes: &'a [VolumeSample],
    uncompacted: BTreeSet<LogAt>,
    /// No log has a fault, so none is looked up. With thousands of idle shards, lookups would dominate the core's work.
    pub is_healthy: bool,
}

impl Logs {
    /// Remembers damage that ends at `end`. Returns whether it is the first in its log.
    pub(crate) fn note_damaged(&mut self, at: LogAt, end: Offset) -> bool {
        let Some(key) = self.log(at).map(|log| log.key()) else { return false };
        let known = self.faults.damaged.get(&key).copied();
        self.faults.damaged.insert(key, end.max(known.unwrap_or_default()));
        known.is_none()
    }

    /// Forgets the damage in a log.
    pub(crate) fn note_repaired(&mut self, key: ShardKey) {
        self.faults.damaged.remove(&key);
    }

    /// Remembers a read that has failed without showing damage.
    pub(crate) fn note_unreadable(&mut self, at: LogAt, now: Tick) {
        if let Some(key) = self.log(at).map(|log| log.key()) {
            self.faults.unreadable.insert(key, now);
        }
    }

    /// Remembers that a log on the volume has stopped.
    pub(crate) fn note_stopped(&mut self, volume: u16) {
        self.faults.failed_volumes.insert(volume);
    }

    /// Counts and logs a failed read, and returns what its reader has lost.
    pub(crate) fn report_read_error(
        &mut self,
        log: LogAt,
        error: &ReadError,
        has_replica: bool,
        counters: &CoreCounters,
        now: Tick,
    ) -> PageLoss {
        let loss = match error {
            ReadError::TooOld { start } => return PageLoss::TooOld(*start),
            ReadError::Damaged { from, next, .. } => PageLoss::Damaged { from: *from, next: *next },
            _ => PageLoss::Unreadable,
        };
        counters.add(Counter::LogReadErrors, 1);
        let repeats =
            |last: &LoggedError| last.log == log && last.loss == loss && now < last.at + REPEAT_AFTER;
        if !self.faults.logged.as_ref().is_some_and(repeats) {
            self.faults.logged = Some(LoggedError { log, loss, at: now });
            let hint = if has_replica { "see `felix cluster health`" } else { REPAIR_HINT };
            tracing::error!(
                %error, key = %self.name_of(log),
                "a range of a log cannot be read; if this persists, {hint}"
            );
        }
        loss
    }

    /// Records and logs a failed disk operation.
    pub(crate) fn report_trouble(&mut self, now: Tick, volume: u16, what: &str, error: DiskError) {
        let hint = match error {
            DiskError::Missing => "; was the volume's directory moved, or its drive unmounted?",
            DiskError::TooManyFiles => "; raise `ulimit -n`, or LimitNOFILE under systemd",
            _ => "",
        };
        if self.note_trouble(now, volume, error) {
            tracing::error!(volume, %error, "disk trouble: {what}{hint}");
        }
    }

    /// Names a log in messages.
    pub(crate) fn name_of(&self, at: LogAt) -> String {
        self.log(at).map_or_else(String::new, |log| log.key().to_string())
    }

    /// Measures the volumes, and forgets failed reads that are old or whose records are gone.
    pub(crate) fn measure_volumes(&mut self, now: Tick) -> Vec<VolumeSample> {
        let mut damaged = std::mem::take(&mut self.faults.damaged);
        damaged.retain(|key, end| self.log_by_key(*key).is_some_and(|log| log.start() < *end));
        self.faults.damaged = damaged;
        self.faults.unreadable.retain(|_, at| now < *at + UNREADABLE_FOR);
        let sample = |(engine, volume): (&Engine, u16)| VolumeSample {
            free_bytes: (engine.counts().space_requested > 0).then(|| engine.counts().free_bytes),
            low_bytes: self.settings.space_low_bytes,
            fault: self.volume_fault(engine, volume),
            waiting_ms: engine.longest_wait(now).as_millis() as u64,
            failed: self.faults.failed_volumes.contains(&volume),
            ..VolumeSample::default()
        };
        self.engines().zip(0..).map(sample).collect()
    }

    fn volume_fault(&self, engine: &Engine, volume: u16) -> Option<StorageFault> {
        match self.why_no_space(volume) {
            _ if engine.overdue_ops() > 0 => Some(StorageFault::Stalled),
            _ if engine.is_writable() => None,
            NotWritten::NoSpace { .. } => Some(StorageFault::Full),
            _ => Some(StorageFault::Unwritable),
        }
    }
}

impl<'a> Faults<'a> {
    /// `uncompacted` are the logs whose compaction keeps failing.
    pub(crate) fn new(
        logs: Option<&'a Logs>,
        volumes: &'a [VolumeSample],
        uncompacted: BTreeSet<LogAt>,
    ) -> Faults<'a> {
        let is_sound = |logs: &Logs| {
            logs.faults.damaged.is_empty()
                && logs.faults.unreadable.is_empty()
                && logs.engines().all(|engine| engine.stopped_logs() == 0 && !engine.holds_back_any())
        };
        let is_healthy = volumes.iter().all(|volume| volume.fault.is_none())
            && uncompacted.is_empty()
            && logs.is_none_or(is_sound);
        Faults { logs, volumes, uncompacted, is_healthy }
    }

    /// The worst fault of these logs and their volumes.
    pub(crate) fn of_logs(&self, keys: &[ShardKey]) -> Option<ShardFault> {
        let fault = |key: &ShardKey| Some(ShardFault { kind: self.of_log(*key)?, volume: self.volume(*key) });
        keys.iter().filter_map(fault).min_by_key(|fault| fault.kind)
    }

    /// The volume of a log that this core has, or will create.
    pub(crate) fn volume(&self, key: ShardKey) -> Option<u16> {
        self.logs?.volume_of(key)
    }

    fn of_log(&self, key: ShardKey) -> Option<StorageFault> {
        let logs = self.logs.filter(|_| !self.is_healthy)?;
        let (at, log) = (logs.find(key), logs.log_by_key(key));
        let of_volume = self.volume(key).and_then(|volume| self.volumes.get(usize::from(volume))?.fault);
        Some(match of_volume {
            _ if log.is_some_and(|log| !log.is_replicated() && log.stopped().is_some()) => {
                StorageFault::Stopped
            }
            Some(fault) => fault,
            _ if at.is_some_and(|at| logs.is_held_back(at)) => StorageFault::Full,
            _ if logs.faults.damaged.contains_key(&key) => StorageFault::Damaged,
            _ if logs.faults.unreadable.contains_key(&key) => StorageFault::Unreadable,
            _ if at.is_some_and(|at| self.uncompacted.contains(&at)) => StorageFault::Uncompacted,
            _ => return None,
        })
    }
}
