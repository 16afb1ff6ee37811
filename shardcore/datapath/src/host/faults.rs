//! Finds what is wrong with a core's volumes and logs, for the control plane's health check. Scope: part of [`Hosts`].
//! Invariants: it runs once per measurement, and adds nothing to a request that succeeds.
//! Not here: logs that never reach a core (`node::load`), replicas that have halted (`replica`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_logstore::engine::Engine;
use felix_logstore::id::ShardKey;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;
use felix_wire::storage::{ShardFault, StorageFault, VolumeSample};

use super::{Host, Hosts, Machine, Shared};
use crate::admin::logs::VOLUME_MISSING;
use crate::shard::mail::PageLoss;
use crate::store::{LogAt, NotWritten, Store};

/// How long a failed read is reported. Longer than the longest pause between a replay's retries.
const UNREADABLE_FOR: Duration = Duration::from_secs(15);

/// The reads and writes that have failed.
#[derive(Default)]
pub(super) struct DiskFaults {
    /// The end of the last damaged range.
    damaged: BTreeMap<ShardKey, Offset>,
    /// When a read last failed for another reason.
    unreadable: BTreeMap<ShardKey, Tick>,
    /// The volumes on which a log has stopped.
    pub failed_volumes: BTreeSet<u16>,
}

impl DiskFaults {
    /// Forgets the damage in a log.
    pub fn repaired(&mut self, key: ShardKey) {
        self.damaged.remove(&key);
    }
}

/// What one measurement knows about storage.
pub(super) struct Faults<'a> {
    shared: &'a Shared,
    reads: &'a DiskFaults,
    volumes: &'a [VolumeSample],
    uncompacted: BTreeSet<LogAt>,
    /// No log has a fault, so none is looked up. With thousands of idle shards, lookups would dominate the core's work.
    pub is_healthy: bool,
}

impl Hosts {
    /// Remembers a failed read.
    pub(super) fn read_failed(&mut self, at: LogAt, loss: PageLoss, now: Tick) {
        let Some(key) = self.store().and_then(|store| Some(store.log(at)?.key())) else { return };
        match loss {
            // A replica reports its own damage.
            PageLoss::Damaged { next, .. } if !self.replicas.by_log.contains_key(&at) => {
                if !self.disk_faults.damaged.contains_key(&key) {
                    self.scrub.check_after_damage(at, now);
                }
                let end = self.disk_faults.damaged.entry(key).or_default();
                *end = next.max(*end);
            }
            PageLoss::Unreadable => _ = self.disk_faults.unreadable.insert(key, now),
            _ => {}
        }
    }

    /// Measures the volumes, and forgets failed reads that are old or whose records are gone.
    pub(super) fn measure_volumes(&mut self, now: Tick) -> Vec<VolumeSample> {
        let Some(store) = &self.shared.store else { return Vec::new() };
        let start = |key: ShardKey| Some(store.log(store.find(key)?)?.start());
        self.disk_faults.damaged.retain(|key, end| start(*key).is_some_and(|start| start < *end));
        self.disk_faults.unreadable.retain(|_, at| now < *at + UNREADABLE_FOR);
        let sample = |(engine, volume): (&Engine, u16)| VolumeSample {
            free_bytes: (engine.counts().space_asked > 0).then(|| engine.counts().free_bytes),
            low_bytes: store.settings().space_low_bytes,
            fault: volume_fault(store, engine, volume),
            waiting_ms: engine.longest_wait(now).as_millis() as u64,
            failed: self.disk_faults.failed_volumes.contains(&volume),
            ..VolumeSample::default()
        };
        store.engines().zip(0..).map(sample).collect()
    }
}

fn volume_fault(store: &Store, engine: &Engine, volume: u16) -> Option<StorageFault> {
    match store.why_no_space(volume) {
        _ if engine.overdue_ops() > 0 => Some(StorageFault::Stalled),
        _ if engine.is_writable() => None,
        NotWritten::NoSpace { .. } => Some(StorageFault::Full),
        _ => Some(StorageFault::Unwritable),
    }
}

impl<'a> Faults<'a> {
    pub fn new(
        shared: &'a Shared,
        reads: &'a DiskFaults,
        volumes: &'a [VolumeSample],
        uncompacted: BTreeSet<LogAt>,
    ) -> Faults<'a> {
        let mut engines = shared.store.iter().flat_map(Store::engines);
        let is_healthy = volumes.iter().all(|volume| volume.fault.is_none())
            && reads.damaged.is_empty()
            && reads.unreadable.is_empty()
            && uncompacted.is_empty()
            && engines.all(|engine| engine.stopped_logs() == 0 && !engine.holds_back_any());
        Faults { shared, reads, volumes, uncompacted, is_healthy }
    }

    /// The worst fault of these logs and their volumes.
    pub fn of_logs(&self, keys: &[ShardKey]) -> Option<ShardFault> {
        let fault = |key: &ShardKey| Some(ShardFault { kind: self.of_log(*key)?, volume: self.volume(*key) });
        keys.iter().filter_map(fault).min_by_key(|fault| fault.kind)
    }

    /// The worst fault of a shard that this core leads.
    pub fn of_host(&self, host: &Host) -> Option<ShardFault> {
        // A stream whose other log was refused has no host, so this can only be the log of its groups.
        // A missing volume is reported for the whole broker, and most streams never had such a log on it.
        let refusal = |key| self.shared.store.as_ref()?.refused.get(key);
        let refused = |key| refusal(key).is_some_and(|why| **why != *VOLUME_MISSING);
        let broken = match &host.machine {
            _ if host.replicated => None,
            Machine::Cache(cache) => cache.broken().map(|_| StorageFault::Refused),
            Machine::Stream { groups: Some(groups), .. } => groups.broken().map(|_| StorageFault::Damaged),
            _ => host.logs.iter().any(refused).then_some(StorageFault::Damaged),
        };
        let volume = || host.logs.first().and_then(|key| self.volume(*key));
        let broken = broken.map(|kind| ShardFault { kind, volume: volume() });
        broken.into_iter().chain(self.of_logs(&host.logs)).min_by_key(|fault| fault.kind)
    }

    fn of_log(&self, key: ShardKey) -> Option<StorageFault> {
        let store = self.shared.store.as_ref().filter(|_| !self.is_healthy)?;
        let log = store.find(key).and_then(|at| store.log(at));
        let of_volume = self.volume(key).and_then(|volume| self.volumes.get(usize::from(volume))?.fault);
        Some(match of_volume {
            _ if log.is_some_and(|log| !log.is_replicated() && log.stopped().is_some()) => {
                StorageFault::Stopped
            }
            Some(fault) => fault,
            _ if store.find(key).is_some_and(|at| store.is_held_back(at)) => StorageFault::Full,
            _ if self.reads.damaged.contains_key(&key) => StorageFault::Damaged,
            _ if self.reads.unreadable.contains_key(&key) => StorageFault::Unreadable,
            _ if store.find(key).is_some_and(|at| self.uncompacted.contains(&at)) => {
                StorageFault::Uncompacted
            }
            _ => return None,
        })
    }

    /// The volume of a log that this core has, or will create.
    pub fn volume(&self, key: ShardKey) -> Option<u16> {
        let open = self.shared.store.as_ref()?.find(key).map(|at| at.volume);
        open.or_else(|| Some(self.shared.granted.get(&key)?.volume))
    }
}
