//! What brokers report about their volumes and logs. It arrives with their load, also from brokers that do not replicate.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::control::{RandomId, ShardRef};
use felix_wire::storage::{MoveProgress, ShardFault, StorageFault, VolumeSample};

use super::Supervisor;
use super::volumes::Trend;

/// A broker reports its load every second, and only if every one of its cores responds.
const SILENT_AFTER: Duration = Duration::from_secs(6);
/// A replica whose disk has not responded for this long gives up its leadership. With a second for the report and one
/// for the election, its shard is served again within 5 s.
const STALLED_AFTER_MS: u64 = 3_000;
/// After this long, its replicas are rebuilt on the broker's other volumes.
const GIVEN_UP_AFTER_MS: u64 = 60_000;

/// The latest report of one process.
#[derive(Clone, Debug, Default)]
pub struct Storage {
    pub process: RandomId,
    pub at: Duration,
    pub volumes: Vec<VolumeSample>,
    pub faults: BTreeMap<ShardRef, ShardFault>,
    /// The shards that have logs.
    pub logs: BTreeMap<ShardRef, Logs>,
    pub moves: BTreeMap<ShardRef, MoveProgress>,
}

/// One broker's logs of a shard.
#[derive(Clone, Copy, Debug)]
pub struct Logs {
    /// An index into `volumes`.
    pub volume: u16,
    pub size_bytes: u64,
}

/// What is wrong with one replica's logs.
#[derive(Clone, Copy, Debug)]
pub struct Fault<'a> {
    pub kind: StorageFault,
    pub volume: Option<&'a str>,
}

impl Fault<'_> {
    pub fn blocks_reads(self) -> bool {
        matches!(self.kind, StorageFault::Missing | StorageFault::Refused)
    }

    pub fn blocks_writes(self) -> bool {
        !matches!(self.kind, StorageFault::Damaged | StorageFault::Unreadable | StorageFault::Other)
    }
}

impl Supervisor {
    /// Takes a report, if it is from the node's registered process.
    pub fn report_storage(&mut self, node_id: &str, storage: Storage) {
        if let Some(broker) =
            self.brokers.get_mut(node_id).filter(|own| own.process() == Some(storage.process))
        {
            broker.trends.resize_with(storage.volumes.len(), Trend::default);
            broker
                .trends
                .iter_mut()
                .zip(&storage.volumes)
                .for_each(|(trend, own)| trend.add(own, storage.at));
            broker.storage = Some(storage);
        }
    }

    /// The volumes of a broker, as it last reported them.
    pub fn volumes(&self, node_id: &str) -> &[VolumeSample] {
        self.storage(node_id).map_or(&[], |storage| &storage.volumes)
    }

    /// Whether a process has stopped reporting, because it has died or one of its cores is stuck.
    pub(super) fn is_silent(&self, node_id: &str, now: Duration) -> bool {
        self.storage(node_id).is_some_and(|storage| now >= storage.at + SILENT_AFTER)
    }

    pub(super) fn storage_fault(&self, shard: ShardRef, node_id: &str) -> Option<Fault<'_>> {
        let storage = self.storage(node_id)?;
        let ShardFault { kind, volume } = *storage.faults.get(&shard)?;
        let volume = volume.and_then(|index| storage.volumes.get(usize::from(index)));
        Some(Fault { kind, volume: volume.map(|volume| volume.path.as_str()) })
    }

    /// Why a member cannot store new records of the shard.
    pub(super) fn write_fault(&self, shard: ShardRef, node_id: &str) -> Option<StorageFault> {
        let storage = self.storage(node_id)?;
        let volume = storage.logs.get(&shard).and_then(|logs| storage.volumes.get(usize::from(logs.volume)));
        if volume.is_some_and(|volume| volume.waiting_ms >= STALLED_AFTER_MS) {
            return Some(StorageFault::Stalled);
        }
        self.storage_fault(shard, node_id).filter(|fault| fault.blocks_writes()).map(|fault| fault.kind)
    }

    /// Whether a member's replica is on a drive that has failed, and its broker has room for it on another. A single
    /// failed write costs only the replica that it `stopped`.
    pub(super) fn is_on_lost_volume(&self, shard: ShardRef, node_id: &str, stopped: bool) -> bool {
        let Some(storage) = self.storage(node_id) else { return false };
        let Some(logs) = storage.logs.get(&shard) else { return false };
        let is_lost = |own: &VolumeSample| {
            own.waiting_ms >= GIVEN_UP_AFTER_MS
                || own.failed && stopped
                || (own.failed || own.draining) && own.fault == Some(StorageFault::Unwritable)
        };
        storage.volumes.get(usize::from(logs.volume)).is_some_and(is_lost)
            && storage.volumes.iter().any(|own| own.room_bytes() > Some(logs.size_bytes))
    }

    /// The largest new replica that a broker can take, if that is known. An older broker reports only its fullest
    /// volume, and may choose it.
    pub fn room_bytes(&self, node_id: &str, now: Duration) -> Option<u64> {
        let roomiest = self.volumes(node_id).iter().filter_map(VolumeSample::room_bytes).max();
        roomiest.or_else(|| self.contact(node_id, now)?.free_bytes)
    }

    pub(super) fn storage(&self, node_id: &str) -> Option<&Storage> {
        self.brokers.get(node_id)?.storage.as_ref()
    }
}
