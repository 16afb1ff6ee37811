//! What brokers report about their volumes and logs. It arrives with their load, also from brokers that do not replicate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::storage::{MoveProgress, ShardFault, StorageFault, VolumeSample};
use felix_control::{Assignment, LoadAck, RandomId, ShardCondition, ShardRef, Voter};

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
    /// The records or keys of each shard that it serves.
    pub items: BTreeMap<ShardRef, u64>,
    /// The key memory of all its cores, or 0 if the broker is older.
    pub key_bytes_max: u64,
}

/// One broker's logs of a shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct Logs {
    /// An index into `volumes`.
    pub volume: u16,
    pub size_bytes: u64,
    /// As in `ShardSample`.
    pub start: u64,
    pub blocked: bool,
    pub condition: ShardCondition,
}

/// What is wrong with one replica's logs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault<'a> {
    pub kind: StorageFault,
    pub volume: Option<&'a str>,
}

impl Fault<'_> {
    pub(crate) fn blocks_reads(self) -> bool {
        matches!(self.kind, StorageFault::Missing | StorageFault::Refused)
    }

    pub(crate) fn blocks_writes(self) -> bool {
        self.impairs()
            && !matches!(self.kind, StorageFault::Damaged | StorageFault::Unreadable | StorageFault::Other)
    }

    /// Whether the replica may fail some requests.
    pub(crate) fn impairs(self) -> bool {
        self.kind != StorageFault::Uncompacted
    }
}

impl Supervisor {
    /// Takes a report, if it is from the node's registered process.
    pub fn report_storage(&mut self, node_id: &str, storage: Storage) {
        if let Some(broker) =
            self.brokers.get_mut(node_id).filter(|broker| broker.process() == Some(storage.process))
        {
            broker.trends.resize_with(storage.volumes.len(), Trend::default);
            broker
                .trends
                .iter_mut()
                .zip(&storage.volumes)
                .for_each(|(trend, sample)| trend.add(sample, storage.at));
            for (shard, items) in &storage.items {
                self.shards.entry(*shard).and_modify(|shard| shard.note_items(node_id, *items));
            }
            for (shard, logs) in &storage.logs {
                if let Some(shard) = self.shards.get_mut(shard).filter(|shard| shard.row.leader == node_id) {
                    shard.contents.start = logs.start;
                }
            }
            broker.storage = Some(storage);
        }
    }

    /// The volumes of a broker, as it last reported them.
    pub(crate) fn volumes(&self, node_id: &str) -> &[VolumeSample] {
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

    /// Adds the shards that a broker must not let grow. A write that no majority can store would cost its shard the leader,
    /// and with it reads and trims, so the leader refuses it first.
    pub(crate) fn order_holds(&self, node_id: &str, now: Duration, ack: &mut LoadAck) {
        let storages = self.brokers.values().filter_map(|broker| broker.storage.as_ref());
        let faults = storages.flat_map(|storage| &storage.faults);
        let full: BTreeSet<ShardRef> =
            faults.filter(|(_, fault)| fault.kind == StorageFault::Full).map(|(shard, _)| *shard).collect();
        for shard in full {
            let Some(row) = self.row(shard).filter(|row| row.has_member(node_id)) else { continue };
            let Some(quorum) = row.quorum.as_ref().filter(|quorum| !quorum.voters.is_empty()) else {
                continue;
            };
            let is_full = |node_id: &str| self.write_fault(shard, node_id) == Some(StorageFault::Full);
            let can_write = |voter: &Voter| {
                self.is_up(&voter.node_id, now) && self.write_fault(shard, &voter.node_id).is_none()
            };
            let commits = super::is_majority(&quorum.voters, can_write);
            if row.leader == node_id {
                ack.refuse.extend((!commits).then_some(shard));
            } else if commits && is_full(node_id) {
                ack.lag.push(shard);
            }
        }
    }

    /// Whether a follower has no space, and is full of records that its leader has removed since. It cannot remove them
    /// itself, because the trim waits behind its appends.
    pub(super) fn is_stuck_behind_trim(&self, row: &Assignment, node_id: &str) -> bool {
        let logs = |node_id: &str| self.storage(node_id)?.logs.get(&row.shard_ref());
        // Sizes alone prove nothing, because each replica preallocates its own files.
        logs(&row.leader).zip(logs(node_id)).is_some_and(|(leader, follower)| {
            follower.blocked && follower.start < leader.start && leader.size_bytes < follower.size_bytes / 2
        })
    }

    /// Whether a member's replica is on a drive that has failed, and its broker has room for it on another. A single
    /// failed write costs only the replica that it `stopped`.
    pub(super) fn is_on_lost_volume(&self, shard: ShardRef, node_id: &str, stopped: bool) -> bool {
        let Some(storage) = self.storage(node_id) else { return false };
        let Some(logs) = storage.logs.get(&shard) else { return false };
        let is_lost = |volume: &VolumeSample| {
            volume.waiting_ms >= GIVEN_UP_AFTER_MS
                || volume.failed && stopped
                || (volume.failed || volume.draining) && volume.fault == Some(StorageFault::Unwritable)
        };
        storage.volumes.get(usize::from(logs.volume)).is_some_and(is_lost)
            && storage.volumes.iter().any(|volume| volume.room_bytes() > Some(logs.size_bytes))
    }

    /// The largest new replica that a broker can take, if that is known. Until its first load report, only the free
    /// space of its fullest volume is.
    pub(crate) fn room_bytes(&self, node_id: &str, now: Duration) -> Option<u64> {
        let roomiest = self.volumes(node_id).iter().filter_map(VolumeSample::room_bytes).max();
        roomiest.or_else(|| self.contact(node_id, now)?.free_bytes)
    }

    pub(super) fn storage(&self, node_id: &str) -> Option<&Storage> {
        self.brokers.get(node_id)?.storage.as_ref()
    }
}
