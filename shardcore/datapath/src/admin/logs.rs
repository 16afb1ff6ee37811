//! Which core has which log. Scope: per process, on the admin thread.
//! Owns: the place of every log of this node, from recovery on.
//! Invariants: a log is given to one core at a time; a log is created only if recovery found none with its name and
//! incarnation; a log is deleted only when its stream was deleted by name and incarnation, or on an order for its
//! replica; otherwise a log that recovery refused is left untouched.
//! Not here: recovery and engines (`turn`), the volume of a new shard (`spread`), which core leads a shard (`agent::cores`).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use felix_control::ShardRef;
use felix_control::storage::VolumeSample;
use felix_logstore::engine::Reservations;
use felix_logstore::id::{Run, ShardKey};
use felix_logstore::log::LogState;
use felix_logstore::transfer::TransferError;
use felix_replica::LOGS;
use felix_wire::id::{CoreId, Incarnation, ShardIndex};

use super::spread::Spread;
use crate::admin_messages::{
    LogOrder, Owner, RecoveredVolume, Routes, StreamName, TransferOrder, log_key, salted, unsalted,
};
use crate::id::{LogRole, Resource, ShardId};
use crate::logs::{LogSource, REPAIR_HINT, VolumeStart};

/// Why a log that no volume has is not created.
pub(crate) const VOLUME_MISSING: &str = "it may be on a volume that is missing; see `felix cluster health`";

/// Delivers log orders to the cores: for each core in the order given, and before routes that are sent later.
pub trait CarriesOrders {
    /// Sends `order` to `core`.
    fn order(&mut self, core: CoreId, order: LogOrder);
}

/// A shard that has logs on this broker.
#[derive(Clone, Copy)]
pub struct LocalShard {
    pub id: ShardId,
    pub shard: ShardRef,
    pub keys: [ShardKey; LOGS],
    pub core: CoreId,
    pub replicated: bool,
}

/// Where a log is.
enum Place {
    /// Open on a core, or being handed to it.
    At { volume: u16, core: CoreId },
    /// Moving from one core to another.
    Leaving { volume: u16, to: CoreId },
    /// On no core: found by recovery and not yet needed, or released by a core.
    Held { volume: u16, source: LogSource },
    /// Its files are being removed.
    Deleting { volume: u16 },
}

/// A log that recovery found on one volume.
struct FoundCopy {
    volume: u16,
    moving: bool,
    state: LogState,
}

impl Place {
    fn volume(&self) -> u16 {
        let (Place::At { volume, .. }
        | Place::Leaving { volume, .. }
        | Place::Held { volume, .. }
        | Place::Deleting { volume }) = self;
        *volume
    }
}

/// Tracks where each of this node's logs is, and issues the orders that move or delete logs.
pub struct LogRegistry {
    roots: Vec<PathBuf>,
    up: bool,
    cores: u16,
    replicas: BTreeSet<ShardKey>,
    places: BTreeMap<ShardKey, Place>,
    refused: BTreeMap<ShardKey, String>,
    /// The volume of each log that recovery could not open.
    unopened: BTreeMap<ShardKey, u16>,
    /// An unreplicated log of a lower incarnation is not created, because it may be on a volume that is missing.
    pub missing_below: u64,
    /// Volumes that are too full for writes, each with the cores that report it.
    full: BTreeMap<u16, BTreeSet<CoreId>>,
    /// What each volume could take when it was last measured.
    room_bytes: Vec<Option<u64>>,
    /// Volumes that get no new logs.
    pub draining: BTreeSet<u16>,
    /// The volumes with a spare copy of a log, which an interrupted move left there.
    spares: BTreeMap<ShardKey, Vec<u16>>,
}

impl LogRegistry {
    /// The same as [`LogRegistry::for_volumes`]. Each volume's boot id comes from its recovery.
    pub fn new(roots: Vec<PathBuf>, _boot: [u8; 16]) -> LogRegistry {
        LogRegistry::for_volumes(roots)
    }

    /// For volumes at `roots`; without any, durable streams are not served.
    pub fn for_volumes(roots: Vec<PathBuf>) -> LogRegistry {
        let up = roots.is_empty();
        LogRegistry {
            room_bytes: vec![None; roots.len()],
            roots,
            up,
            cores: 1,
            replicas: BTreeSet::new(),
            places: BTreeMap::new(),
            refused: BTreeMap::new(),
            unopened: BTreeMap::new(),
            missing_below: 0,
            full: BTreeMap::new(),
            draining: BTreeSet::new(),
            spares: BTreeMap::new(),
        }
    }

    /// The volume directories.
    pub fn roots(&self) -> &[PathBuf] {
        &self.roots
    }

    /// Whether recovery has reported what the volumes hold.
    pub fn is_up(&self) -> bool {
        self.up
    }

    /// Why a log cannot be opened here until an operator intervenes and restarts the broker.
    pub fn obstacle(&self, key: ShardKey) -> Option<Cow<'static, str>> {
        if self.roots.is_empty() {
            return Some("it has no storage_dir and no data_dir".into());
        }
        let missing = key.incarnation.0 < self.missing_below
            && !self.places.contains_key(&key)
            && !self.is_replica(&key);
        let missing = missing.then_some(VOLUME_MISSING.into());
        self.refused.get(&key).map(|why| why.clone().into()).or(missing)
    }

    /// Logs that recovery refused.
    pub fn refused(&self) -> usize {
        self.refused.len()
    }

    /// The volume of each log that recovery could not open.
    pub fn unopened(&self) -> &BTreeMap<ShardKey, u16> {
        &self.unopened
    }

    /// Counts the logs that no core has, or that `is_orphan` selects.
    pub fn unclaimed(&self, is_orphan: impl Fn(&ShardKey) -> bool) -> usize {
        let unclaimed = |(key, place): &(&ShardKey, &Place)| match place {
            Place::Held { .. } => true,
            Place::At { .. } | Place::Leaving { .. } => is_orphan(key),
            Place::Deleting { .. } => false,
        };
        self.places.iter().filter(unclaimed).count()
    }

    /// An upper bound on the records of a log that no core has opened.
    pub fn count_records(&self, key: &ShardKey) -> Option<u64> {
        let Place::Held { source: LogSource::Recovered(log), .. } = self.places.get(key)? else {
            return None;
        };
        Some(log.holes.count_records(log.start..log.end))
    }

    /// Every log of this node that is not being deleted, including damaged ones.
    pub fn keys(&self) -> impl Iterator<Item = ShardKey> {
        let kept = self.places.iter().filter(|(_, place)| !matches!(place, Place::Deleting { .. }));
        kept.map(|(key, _)| key).chain(self.refused.keys()).copied()
    }

    /// Takes the result of recovery, and returns the volumes for each core's engines, in core order. `entropy` supplies
    /// random numbers.
    pub fn recovered(
        &mut self,
        volumes: Vec<RecoveredVolume>,
        cores: u16,
        mut entropy: impl FnMut() -> u64,
    ) -> Vec<Vec<VolumeStart>> {
        let runs: Vec<_> =
            volumes.iter().map(|volume| (volume.run, volume.boot, Reservations::default())).collect();
        let mut copies: BTreeMap<ShardKey, Vec<FoundCopy>> = BTreeMap::new();
        let mut moved_away = Vec::new();
        for (volume, found) in (0..).zip(volumes) {
            for (key, why) in found.refused {
                self.refuse(key, volume, format!("{why}; {REPAIR_HINT}"));
            }
            moved_away.extend(found.moved_away.into_iter().map(|key| (key, volume)));
            for state in found.logs {
                let moving = found.moving.contains(&state.key);
                copies.entry(state.key).or_default().push(FoundCopy { volume, moving, state });
            }
        }
        for (key, volume) in moved_away.into_iter().filter(|(key, _)| !copies.contains_key(key)) {
            self.refuse(
                key,
                volume,
                format!("log {key} has moved to a volume that is missing, or was deleted"),
            );
        }
        copies.into_iter().for_each(|(key, copies)| self.keep_one(key, copies));
        (self.up, self.cores) = (true, cores);
        let mut start = |(run, boot, reservations): &(Run, [u8; 16], Reservations)| VolumeStart {
            run: *run,
            boot: *boot,
            entropy: entropy(),
            reservations: reservations.clone(),
        };
        (0..cores).map(|_| runs.iter().map(&mut start).collect()).collect()
    }

    /// Takes the latest measurement of the volumes, which decides where new logs go.
    pub fn measured(&mut self, volumes: &[VolumeSample]) {
        self.room_bytes.iter_mut().zip(volumes).for_each(|(room, volume)| *room = volume.room_bytes());
    }

    /// Keeps the copy that was last in use. Any other must be one that a move has marked as spare.
    fn keep_one(&mut self, key: ShardKey, mut copies: Vec<FoundCopy>) {
        copies.sort_by_key(|copy| (!copy.moving, copy.state.lineage));
        let Some(FoundCopy { volume, state, .. }) = copies.pop() else { return };
        if copies.iter().any(|copy| !copy.moving) {
            let why = format!(
                "log {key} is on two volumes; a replica is rebuilt by itself, otherwise stop the broker and move one copy \
                 of its directory away"
            );
            tracing::error!("{why}; its shard is not served");
            self.refused.insert(key, why);
        } else if !copies.is_empty() {
            self.spares.insert(key, copies.iter().map(|copy| copy.volume).collect());
        }
        self.replicas.extend(state.replica.map(|_| key));
        self.places.insert(key, Place::Held { volume, source: LogSource::Recovered(Box::new(state)) });
    }

    fn refuse(&mut self, key: ShardKey, volume: u16, why: String) {
        tracing::error!("a log was refused and its shard is not served: {why}");
        self.refused.insert(key, why);
        self.unopened.insert(key, volume);
    }

    /// Refuses a log whose move between volumes failed at a point where only recovery can tell where it is.
    pub(crate) fn refuse_in_doubt(&mut self, key: ShardKey, error: TransferError) {
        if let Some(volume) = self.places.get(&key).map(Place::volume) {
            let why =
                format!("cannot finish moving log {key} to another volume: {error}; restart the broker");
            self.refuse(key, volume, why);
        }
    }

    /// Every replica, and every other durable shard that is led here.
    pub fn local_shards<'a>(&self, routes: &'a Routes) -> impl Iterator<Item = LocalShard> + use<'a> {
        let cores = self.cores;
        routes.iter().filter(|route| route.is_durable()).flat_map(move |route| {
            (0..).map(ShardIndex).zip(&route.owners).filter_map(move |(index, owner)| {
                let id = ShardId { stream: route.uid, shard: index };
                let replica = routes.cluster.replicas.get(&id);
                let (keys, core) = match (replica, owner) {
                    (Some(replica), _) => (replica.logs, replica.core(cores)),
                    (None, Owner::Here { core, .. }) => (routes.log_keys(route, index), *core),
                    _ => return None,
                };
                let shard = ShardRef { incarnation: route.incarnation.0, index: index.0 };
                Some(LocalShard { id, shard, keys, core, replicated: replica.is_some() })
            })
        })
    }

    /// Gives the local shards their logs. Call it before sending the routes.
    pub fn follow(&mut self, routes: &Routes, orders: &mut impl CarriesOrders) {
        let spread = &mut None;
        for LocalShard { keys, core, replicated, .. } in self.local_shards(routes) {
            self.replicas.extend(keys.into_iter().filter(|_| replicated));
            self.place_shard(&keys, core, spread, orders);
        }
    }

    /// The volume of a log, if `core` has the log.
    pub(crate) fn volume_on(&self, key: ShardKey, core: CoreId) -> Option<u16> {
        let place =
            self.places.get(&key).filter(|place| matches!(place, Place::At { core: at, .. } if *at == core));
        place.map(Place::volume)
    }

    /// Whether logs may move to a volume.
    pub(crate) fn takes_logs(&self, volume: u16) -> bool {
        self.room_bytes.get(usize::from(volume)).is_some_and(|room| *room != Some(0))
            && !self.draining.contains(&volume)
    }

    /// The number of logs on each volume, whether they are in use or not.
    pub fn count_by_volume(&self) -> Vec<u32> {
        let mut counts = vec![0; self.roots.len()];
        let others = self.unopened.values().chain(self.spares.values().flatten()).copied();
        self.places
            .values()
            .map(Place::volume)
            .chain(others)
            .for_each(|volume| counts[usize::from(volume)] += 1);
        counts
    }

    /// Releases a log for the last steps of its move between volumes.
    pub(crate) fn finish_transfer(&mut self, key: ShardKey, orders: &mut impl CarriesOrders) {
        if let Some(&Place::At { volume, core }) = self.places.get(&key) {
            self.places.insert(key, Place::Leaving { volume, to: core });
            orders.order(core, LogOrder::Transfer(key, TransferOrder::Finish));
        }
    }

    /// Whether the log belongs to a replica, so that it must never be served alone.
    pub fn is_replica(&self, key: &ShardKey) -> bool {
        self.replicas.contains(key)
    }

    /// A shard's new logs go on one volume, so that it depends on one drive.
    fn place_shard(
        &mut self,
        keys: &[ShardKey],
        core: CoreId,
        spread: &mut Option<Spread>,
        orders: &mut impl CarriesOrders,
    ) {
        let Some(first) = keys.first() else { return };
        let found = keys.iter().find_map(|key| Some(self.places.get(key)?.volume()));
        let volume =
            found.unwrap_or_else(|| spread.get_or_insert_with(|| self.spread()).choose(first.incarnation));
        keys.iter().for_each(|key| self.place(*key, core, volume, orders));
    }

    /// What the volumes hold and can take.
    fn spread(&self) -> Spread {
        let is_full = |volume: u16| self.full.get(&volume).is_some_and(|cores| !cores.is_empty());
        let room = self
            .room_bytes
            .iter()
            .zip(0..)
            .map(|(room, volume)| if is_full(volume) { Some(0) } else { *room });
        let mut spread = Spread::new(&room.collect::<Vec<_>>());
        self.draining.iter().for_each(|volume| spread.avoid(*volume));
        self.places.iter().for_each(|(key, place)| spread.add_log(key.incarnation, place.volume()));
        spread
    }

    /// Handles the control plane's deletion of this incarnation of a durable stream or cache, given its shard count.
    pub fn ended(
        &mut self,
        resource: Resource,
        name: &StreamName,
        (incarnation, shards): (Incarnation, u32),
        orders: &mut impl CarriesOrders,
    ) {
        for shard in (0..shards).map(ShardIndex) {
            for role in LogRole::of(resource) {
                let key = log_key(*role, name, incarnation, shard);
                for key in variants(key, |range| self.places.range(range).map(|(key, _)| key)) {
                    self.delete(key, orders);
                }
            }
        }
    }

    /// Gives a log to a core. If it does not exist, it is created on `new_volume`.
    fn place(&mut self, key: ShardKey, core: CoreId, new_volume: u16, orders: &mut impl CarriesOrders) {
        if let Some(why) = self.obstacle(key) {
            return orders.order(core, LogOrder::Refuse { key, why: why.into() });
        }
        let place = match self.places.remove(&key) {
            None => self.open(key, core, new_volume, LogSource::New, orders),
            Some(Place::Held { volume, source }) => self.open(key, core, volume, source, orders),
            Some(Place::At { volume, core: at }) if at != core => {
                orders.order(at, LogOrder::Release { key });
                Place::Leaving { volume, to: core }
            }
            Some(Place::Leaving { volume, .. }) => Place::Leaving { volume, to: core },
            Some(place @ (Place::At { .. } | Place::Deleting { .. })) => place,
        };
        self.places.insert(key, place);
    }

    /// Gives a log that no core has to `core`, once its spare copies are gone. They must not outlive a write.
    fn open(
        &mut self,
        key: ShardKey,
        core: CoreId,
        volume: u16,
        source: LogSource,
        orders: &mut impl CarriesOrders,
    ) -> Place {
        if let Some(why) = self.refused.get(&key) {
            orders.order(core, LogOrder::Refuse { key, why: why.as_str().into() });
            Place::Held { volume, source }
        } else if let Some(spare) = self.spares.get_mut(&key).and_then(Vec::pop) {
            orders.order(core, LogOrder::Transfer(key, TransferOrder::Resolve { spare, volume, source }));
            Place::Leaving { volume, to: core }
        } else {
            orders.order(core, LogOrder::Open { key, volume, source });
            Place::At { volume, core }
        }
    }

    /// Notes that a core has released a log.
    pub fn released(
        &mut self,
        key: ShardKey,
        volume: u16,
        source: LogSource,
        orders: &mut impl CarriesOrders,
    ) {
        match self.places.remove(&key) {
            Some(Place::Leaving { to: core, .. }) => {
                let place = self.open(key, core, volume, source, orders);
                self.places.insert(key, place);
            }
            Some(Place::Deleting { .. }) => {
                self.places.insert(key, Place::Deleting { volume });
                orders.order(CoreId(0), LogOrder::Delete { key, volume, source });
            }
            _ => {
                self.places.insert(key, Place::Held { volume, source });
            }
        }
    }

    /// Deletes a log whose stream was deleted.
    pub fn delete(&mut self, key: ShardKey, orders: &mut impl CarriesOrders) {
        let (core, volume, source) = match self.places.remove(&key) {
            Some(Place::Held { volume, source }) => (CoreId(0), volume, source),
            Some(Place::At { volume, core }) => (core, volume, LogSource::New),
            Some(Place::Leaving { volume, .. } | Place::Deleting { volume }) => {
                self.places.insert(key, Place::Deleting { volume });
                return;
            }
            None => return,
        };
        self.places.insert(key, Place::Deleting { volume });
        orders.order(core, LogOrder::Delete { key, volume, source });
    }

    /// Deletes a replica's log, even one that recovery refused. Returns whether it is gone.
    pub fn discard(&mut self, key: ShardKey, orders: &mut impl CarriesOrders) -> bool {
        self.refused.remove(&key);
        if let Some(volume) = self.unopened.remove(&key) {
            let source = LogSource::Recovered(Box::new(LogState::empty(key)));
            self.places.entry(key).or_insert(Place::Held { volume, source });
        }
        if let Some(&Place::At { core, .. }) = self.places.get(&key) {
            orders.order(core, LogOrder::Vacate { key });
        }
        self.delete(key, orders);
        !self.places.contains_key(&key)
    }

    /// The files of a log are gone.
    pub fn deleted(&mut self, key: ShardKey) {
        self.places.remove(&key);
        self.replicas.remove(&key);
    }

    /// Notes that a core refuses writes to a full volume, or accepts them again. Returns true if the volume's overall
    /// state changed, so that it is logged once for all cores.
    pub fn space(&mut self, core: CoreId, volume: u16, writes: bool) -> bool {
        let cores = self.full.entry(volume).or_default();
        let before = !cores.is_empty();
        if writes {
            cores.remove(&core);
        } else {
            cores.insert(core);
        }
        let folder = self.roots.get(usize::from(volume)).map(|root| root.display().to_string());
        let now = !cores.is_empty();
        match (before, now) {
            (false, true) => {
                tracing::error!(folder, "the volume is nearly full: writes to durable streams are refused");
            }
            (true, false) => tracing::info!(folder, "the volume has space again; writes resume"),
            _ => {}
        }
        before != now
    }
}

/// The keys in a collection that name the same log as `key`, with any salt. `range` looks them up.
pub fn variants<'a, I: Iterator<Item = &'a ShardKey>>(
    key: ShardKey,
    range: impl FnOnce(RangeInclusive<ShardKey>) -> I,
) -> Vec<ShardKey> {
    let first = unsalted(key);
    range(first..=salted(first, u64::MAX)).filter(|other| unsalted(**other) == first).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_volume_is_reported_once_for_all_cores() {
        let mut logs = LogRegistry::for_volumes(vec!["/a".into(), "/b".into()]);
        let space_reports =
            [(0, 0, false), (1, 0, false), (1, 1, false), (0, 0, true), (1, 0, true), (1, 1, true)];
        let news = space_reports.map(|(core, volume, writes)| logs.space(CoreId(core), volume, writes));
        assert_eq!(news, [true, false, true, false, true, true]);
    }
}
