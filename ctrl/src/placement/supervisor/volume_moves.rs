//! Chooses the shards that move between one broker's volumes. Pure.
//! Invariants: a shard moves only to a sound volume that it fits on; every balancing move lowers the usage of the fuller
//! of its two volumes, so balancing ends; a move for space never leaves its destination short.
//! Not here: carrying moves out (the broker), replicas on a failed volume (`planner`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::ShardRef;
use felix_control::storage::{
    StorageFault, VolumeMove, VolumeMoveReason as Reason, VolumeMoveView, VolumeOrders, VolumeSample,
};
use serde::{Deserialize, Serialize};

use super::volumes::{VolumeCondition, VolumeState, spare_bytes};
use super::{Refusal, Storage, Supervisor};

/// Moves that a broker is given at a time, not counting those that fail.
const BATCH: usize = 16;
/// The most moves that are stored for a broker, and the most that are listed.
const QUEUED_MAX: usize = 256;
const LISTED_MAX: usize = 1_000;
/// What a shard weighs beyond its size, so that empty shards are spread too.
const SHARD_WEIGHT_BYTES: u64 = 1 << 20;
/// Two volumes are balanced once the usage of one is at least this share of the other's.
const BALANCED_WITHIN: f64 = 0.9;

/// The stored orders for one broker's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct VolumeQueue {
    /// By volume id: whether the broker has reported it empty, so that it may start without it.
    pub draining: BTreeMap<String, bool>,
    pub balancing: bool,
    pub moves: Vec<VolumeMove>,
}

impl VolumeQueue {
    pub(crate) fn orders(&self) -> VolumeOrders {
        VolumeOrders { draining: self.draining.keys().cloned().collect(), moves: self.moves.clone() }
    }
}

/// A shard that should leave its volume.
#[derive(Clone, Copy)]
struct Planned {
    shard: ShardRef,
    size_bytes: u64,
    from: usize,
    /// The destination, or the reason that the shard cannot move.
    to: Result<usize, &'static str>,
    reason: Reason,
}

/// A volume, as it will be after the planned moves.
struct Volume<'a> {
    sample: &'a VolumeSample,
    draining: bool,
    short: bool,
    /// The bytes that shards may take in all.
    capacity: f64,
    weight: u64,
    room_bytes: u64,
    spare_bytes: u64,
    /// The shards that stay so far, by size.
    shards: BTreeSet<(u64, ShardRef)>,
}

struct Planner<'a> {
    volumes: Vec<Volume<'a>>,
    planned: Vec<Planned>,
}

impl Supervisor {
    /// The stored orders of a broker, as last passed to `set_volume_queue`.
    pub(crate) fn volume_queue(&self, node_id: &str) -> Option<&VolumeQueue> {
        self.brokers.get(node_id).map(|broker| &broker.queue)
    }

    pub(crate) fn set_volume_queue(&mut self, node_id: &str, queue: VolumeQueue) {
        if let Some(broker) = self.brokers.get_mut(node_id) {
            broker.queue = queue;
        }
    }

    /// `queue` after the broker's latest report: without the finished moves, and with the next ones.
    pub(crate) fn advance_volume_queue(&self, node_id: &str, queue: &VolumeQueue) -> VolumeQueue {
        let Some(storage) = self.storage(node_id) else { return queue.clone() };
        let failing = storage.moves.values().filter(|progress| progress.error.is_some()).count();
        let planner =
            self.plan_volumes(node_id, storage, queue, (BATCH + failing).min(QUEUED_MAX), self.policy.paused);
        let order = |planned: &Planned| {
            Some(VolumeMove {
                shard: planned.shard,
                to: storage.volumes[planned.to.ok()?].id.clone(),
                reason: planned.reason,
            })
        };
        let mut next =
            VolumeQueue { moves: planner.planned.iter().filter_map(order).collect(), ..queue.clone() };
        next.balancing &= self.policy.paused || !next.moves.is_empty();
        next.moves.extend(self.moves_without_log(node_id, storage, queue).cloned());
        for volume in &storage.volumes {
            next.draining
                .entry(volume.id.clone())
                .and_modify(|empty| *empty = volume.draining && volume.logs == 0);
        }
        next
    }

    /// The moves that `queue` leads to, in order.
    pub(crate) fn volume_moves(&self, node_id: &str, queue: &VolumeQueue) -> Vec<VolumeMoveView> {
        let Some(storage) = self.storage(node_id) else { return Vec::new() };
        let view = |planned: &Planned| {
            let progress = storage.moves.get(&planned.shard);
            let waits = self.policy.paused && !queue.moves.iter().any(|queued| queued.shard == planned.shard);
            let paused = waits.then_some("placement is paused; run `felix placement resume`");
            Some(VolumeMoveView {
                key: self.row(planned.shard)?.key.clone(),
                node_id: node_id.to_owned(),
                from: storage.volumes[planned.from].path.clone(),
                to: planned.to.ok().map(|to| storage.volumes[to].path.clone()),
                reason: planned.reason,
                size_bytes: progress
                    .map(|progress| progress.total_bytes)
                    .filter(|bytes| *bytes > 0)
                    .unwrap_or(planned.size_bytes),
                copied_bytes: progress.map_or(0, |progress| progress.copied_bytes),
                problem: planned
                    .to
                    .err()
                    .or(paused)
                    .map(str::to_owned)
                    .or(progress.and_then(|progress| progress.error.clone())),
            })
        };
        let waiting = |queued: &VolumeMove| {
            Some(VolumeMoveView {
                key: self.row(queued.shard)?.key.clone(),
                node_id: node_id.to_owned(),
                from: String::new(),
                to: storage.volumes.iter().find(|volume| volume.id == queued.to).map(|to| to.path.clone()),
                reason: queued.reason,
                size_bytes: 0,
                copied_bytes: 0,
                problem: Some("the broker has not reported the shard's log yet".to_owned()),
            })
        };
        let planner = self.plan_volumes(node_id, storage, queue, LISTED_MAX, false);
        let waiting = self.moves_without_log(node_id, storage, queue).filter_map(waiting);
        planner.planned.iter().filter_map(view).chain(waiting).collect()
    }

    /// An operator's moves of shards whose logs the broker does not report, as while it starts. They must stay queued,
    /// because no later plan would add them again.
    fn moves_without_log<'a>(
        &'a self,
        node_id: &'a str,
        storage: &'a Storage,
        queue: &'a VolumeQueue,
    ) -> impl Iterator<Item = &'a VolumeMove> {
        queue.moves.iter().filter(move |queued| {
            queued.reason == Reason::Operator
                && !storage.logs.contains_key(&queued.shard)
                && self.row(queued.shard).is_some_and(|row| row.has_member(node_id))
        })
    }

    /// Adds a drain to `queue`.
    pub(crate) fn drain_volume(
        &self,
        node_id: &str,
        volume: &VolumeSample,
        queue: &mut VolumeQueue,
    ) -> Result<(), Refusal> {
        queue.draining.entry(volume.id.clone()).or_insert(false);
        if self
            .volumes(node_id)
            .iter()
            .any(|volume| !volume.failed && !queue.draining.contains_key(&volume.id))
        {
            return Ok(());
        }
        refuse(format!(
            "{node_id} has no other volume for its shards; add one, or run `felix node drain {node_id}`"
        ))
    }

    /// Adds one shard's move to `queue`, in place of any other of that shard.
    pub(crate) fn move_to_volume(
        &self,
        node_id: &str,
        shard: ShardRef,
        to: &VolumeSample,
        queue: &mut VolumeQueue,
    ) -> Result<(), Refusal> {
        let logs = self.storage(node_id).and_then(|storage| Some((storage, storage.logs.get(&shard)?)));
        let Some((storage, logs)) = logs else {
            return refuse(format!("{node_id} has no log of that shard; see `felix shard info`"));
        };
        queue.moves.retain(|queued| queued.shard != shard);
        let from = storage.volumes.get(usize::from(logs.volume));
        match () {
            () if from == Some(to) => Ok(()),
            () if queue.moves.len() >= QUEUED_MAX => refuse(format!("{node_id} has too many moves waiting")),
            () if queue.draining.contains_key(&to.id) => refuse(format!("{} is being drained", to.path)),
            () if !from.is_some_and(is_readable) => refuse(UNREADABLE.to_owned()),
            () if room_for_moves(to) <= logs.size_bytes => {
                refuse(format!("{} is faulty or has too little space; see `felix volume ls`", to.path))
            }
            () => {
                queue.moves.push(VolumeMove { shard, to: to.id.clone(), reason: Reason::Operator });
                Ok(())
            }
        }
    }

    /// Whether a broker that is up has been given a shard, but has not reported its log yet.
    pub(crate) fn awaits_log(&self, node_id: &str, shard: ShardRef, now: Duration) -> bool {
        self.is_up(node_id, now)
            && self.row(shard).is_some_and(|row| row.has_member(node_id))
            && self.storage(node_id).is_none_or(|storage| !storage.logs.contains_key(&shard))
    }

    /// Plans the queued moves that still apply, and then new ones until there are `limit`.
    fn plan_volumes<'a>(
        &'a self,
        node_id: &str,
        storage: &'a Storage,
        queue: &VolumeQueue,
        limit: usize,
        paused: bool,
    ) -> Planner<'a> {
        let volumes =
            self.volume_conditions(node_id).map(|condition| Volume::new(condition, queue)).collect();
        let mut planner = Planner { volumes, planned: Vec::new() };
        let is_held = |shard: ShardRef| self.row(shard).is_some_and(|row| row.has_member(node_id));
        for (&shard, logs) in storage.logs.iter().filter(|(shard, _)| is_held(**shard)) {
            if let Some(volume) = planner.volumes.get_mut(usize::from(logs.volume)) {
                volume.shards.insert((logs.size_bytes, shard));
                volume.weight += logs.size_bytes + SHARD_WEIGHT_BYTES;
                volume.capacity += logs.size_bytes as f64;
            }
        }
        for queued in queue.moves.iter().filter(|queued| is_held(queued.shard)) {
            planner.keep(queued, storage);
        }
        if !paused {
            planner.drain(limit);
        }
        while planner.planned.len() < limit && planner.relieve() {}
        while planner.planned.len() < limit && queue.balancing && !paused && planner.balance() {}
        planner
    }
}

/// Finds one of a broker's `volumes` by its path, or by the end of its path.
pub(crate) fn find_volume<'a>(
    volumes: &'a [VolumeSample],
    node_id: &str,
    path: &str,
) -> Result<&'a VolumeSample, Refusal> {
    let mut found = volumes.iter().filter(|volume| std::path::Path::new(&volume.path).ends_with(path));
    match (found.next(), found.next()) {
        (Some(volume), None) if !volume.id.is_empty() => Ok(volume),
        (Some(_), None) => refuse(format!("{node_id} does not use that volume")),
        _ if volumes.is_empty() => refuse(format!("{node_id} has not reported any volume; is it running?")),
        _ => {
            let paths: Vec<&str> = volumes.iter().map(|volume| &*volume.path).collect();
            let message = format!(
                "`{}` must match exactly one of the volumes of {node_id}; give one of these paths: {}",
                felix_wire::text::excerpt(path),
                paths.join(", ")
            );
            Err(Refusal { code: "unknown_volume", message })
        }
    }
}

const UNREADABLE: &str =
    "its volume cannot be written, which a move needs; replicas are rebuilt on another volume instead";

fn refuse<T>(message: String) -> Result<T, Refusal> {
    Err(Refusal { code: "volume_unavailable", message })
}

/// Ignores a drain that the broker reports, which may have ended since. The broker receives its moves together with the
/// current drains.
fn room_for_moves(volume: &VolumeSample) -> u64 {
    VolumeSample { draining: false, ..volume.clone() }.room_bytes().unwrap_or(0)
}

/// Whether shards can be copied off it.
fn is_readable(volume: &VolumeSample) -> bool {
    matches!(volume.fault, None | Some(StorageFault::Full))
}

impl<'a> Volume<'a> {
    fn new(VolumeCondition { sample, state, .. }: VolumeCondition<'a>, queue: &VolumeQueue) -> Volume<'a> {
        let draining = queue.draining.contains_key(&sample.id);
        let usable = !draining && !sample.id.is_empty();
        Volume {
            sample,
            draining,
            short: matches!(
                state,
                VolumeState::Filling | VolumeState::Low | VolumeState::Faulty(StorageFault::Full)
            ),
            capacity: sample.free_bytes.unwrap_or(0) as f64 - 2.0 * sample.low_bytes as f64,
            weight: 0,
            room_bytes: if usable { room_for_moves(sample) } else { 0 },
            spare_bytes: if usable && state == VolumeState::Ok { spare_bytes(sample) } else { 0 },
            shards: BTreeSet::new(),
        }
    }

    /// The share of its capacity that it would use with this much more.
    fn usage(&self, more_bytes: u64) -> f64 {
        (self.weight + more_bytes) as f64 / self.capacity.max(1.0)
    }
}

impl Planner<'_> {
    /// Keeps a queued move, unless it has finished or has become pointless or impossible.
    fn keep(&mut self, &VolumeMove { shard, ref to, reason }: &VolumeMove, storage: &Storage) {
        let to = self.volumes.iter().position(|volume| volume.sample.id == *to && volume.room_bytes > 0);
        let Some((logs, to)) = storage.logs.get(&shard).zip(to) else { return };
        let from = usize::from(logs.volume);
        let applies =
            |volume: &Volume<'_>| is_readable(volume.sample) && (volume.draining || reason != Reason::Drain);
        if from != to && self.volumes.get(from).is_some_and(applies) {
            let copied_bytes = storage.moves.get(&shard).map_or(0, |progress| progress.copied_bytes);
            // The reported free space already lacks what was copied.
            self.volumes[to].capacity += copied_bytes as f64;
            self.volumes[to].room_bytes += copied_bytes;
            self.add(Planned { shard, size_bytes: logs.size_bytes, from, to: Ok(to), reason });
        }
    }

    /// Plans the largest shards first, while there is the most room. Those that cannot move do not count towards `limit`.
    fn drain(&mut self, limit: usize) {
        let mut moves = self.planned.len();
        for from in 0..self.volumes.len() {
            while moves < limit
                && self.volumes[from].draining
                && let Some(&(size_bytes, shard)) = self.volumes[from].shards.last()
            {
                let to = match self.emptiest(size_bytes, |volume| volume.room_bytes) {
                    _ if !is_readable(self.volumes[from].sample) => Err(UNREADABLE),
                    to => to.ok_or("no other volume of its broker has room for it"),
                };
                moves += usize::from(to.is_ok());
                self.add(Planned { shard, size_bytes, from, to, reason: Reason::Drain });
            }
        }
    }

    /// Moves a shard off a volume that is running out of space, unless one is already leaving it. Its next report shows
    /// whether that was enough.
    fn relieve(&mut self) -> bool {
        let is_leaving = |from: usize| self.planned.iter().any(|planned| planned.from == from);
        let sources = (0..self.volumes.len()).filter(|from| self.volumes[*from].short && !is_leaving(*from));
        let planned = sources
            .filter_map(|from| self.best_move(from, Reason::Space, |volume| volume.spare_bytes))
            .next();
        planned.map(|planned| self.add(planned)).is_some()
    }

    fn balance(&mut self) -> bool {
        let mut sources: Vec<usize> = (0..self.volumes.len()).collect();
        sources.sort_by(|a, b| self.volumes[*b].usage(0).total_cmp(&self.volumes[*a].usage(0)));
        let planned = sources
            .into_iter()
            .find_map(|from| self.best_move(from, Reason::Balance, |volume| volume.spare_bytes));
        planned.map(|planned| self.add(planned)).is_some()
    }

    /// The largest shard whose move leaves its destination no fuller than its source is then. Failing that, the
    /// smallest, if its move is still a clear improvement.
    fn best_move(&self, from: usize, reason: Reason, room: fn(&Volume<'_>) -> u64) -> Option<Planned> {
        let source =
            Some(&self.volumes[from]).filter(|volume| is_readable(volume.sample) && !volume.draining)?;
        let plan = |&(size_bytes, shard): &(u64, ShardRef), keeps_order: bool| {
            let weight = size_bytes + SHARD_WEIGHT_BYTES;
            let to = self.emptiest(size_bytes, room).filter(|to| *to != from)?;
            let left = (source.weight - weight) as f64 / source.capacity.max(1.0);
            let uneven = self.volumes[to].usage(0) < source.usage(0) * BALANCED_WITHIN;
            let most = if keeps_order { left } else { source.usage(0) * BALANCED_WITHIN };
            (uneven && self.volumes[to].usage(weight) <= most).then_some(Planned {
                shard,
                size_bytes,
                from,
                to: Ok(to),
                reason,
            })
        };
        source
            .shards
            .iter()
            .rev()
            .find_map(|shard| plan(shard, true))
            .or_else(|| plan(source.shards.first()?, false))
    }

    /// The volume that would be the least used with the shard, among those with the `room` for it.
    fn emptiest(&self, size_bytes: u64, room: fn(&Volume<'_>) -> u64) -> Option<usize> {
        let usage = |at: &usize| self.volumes[*at].usage(size_bytes + SHARD_WEIGHT_BYTES);
        let fitting = (0..self.volumes.len()).filter(|at| room(&self.volumes[*at]) > size_bytes);
        fitting.min_by(|a, b| usage(a).total_cmp(&usage(b)))
    }

    fn add(&mut self, planned: Planned) {
        let Planned { shard, size_bytes, from, .. } = planned;
        self.volumes[from].shards.remove(&(size_bytes, shard));
        if let Ok(to) = planned.to {
            self.volumes[from].weight -= size_bytes + SHARD_WEIGHT_BYTES;
            let to = &mut self.volumes[to];
            to.weight += size_bytes + SHARD_WEIGHT_BYTES;
            // One byte of room keeps the volume's other queued moves.
            to.room_bytes = to.room_bytes.saturating_sub(size_bytes).max(1);
            to.spare_bytes = to.spare_bytes.saturating_sub(size_bytes);
        }
        self.planned.push(planned);
    }
}
