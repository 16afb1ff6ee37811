//! What brokers report about their volumes and logs. It arrives with their load, also from brokers that do not replicate.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_wire::control::{RandomId, ShardRef};
use felix_wire::storage::{ShardFault, StorageFault, VolumeSample};

use super::Supervisor;

/// A broker reports its load every second, and only if every one of its cores responds.
const SILENT_AFTER: Duration = Duration::from_secs(6);

/// The latest report of one process.
#[derive(Clone, Debug, Default)]
pub struct Storage {
    pub process: RandomId,
    pub at: Duration,
    pub volumes: Vec<VolumeSample>,
    pub faults: BTreeMap<ShardRef, ShardFault>,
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

    fn storage(&self, node_id: &str) -> Option<&Storage> {
        self.brokers.get(node_id)?.storage.as_ref()
    }
}
