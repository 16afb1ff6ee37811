//! Adds events of single volumes to the durable plans from [`FIRST_SEED`] on: faults, drains, new drives, moves of shards,
//! and crashes in the middle of those moves.
//! Invariants: no check excuses anything because of a move; a fault excuses what it does when it hits every volume.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::file::DiskError;
use felix_runtime::sim::{Fault, OpKind, OpRequest, SimDisk, SimRng};

use crate::plan::{Plan, before, chance};
use crate::storage::Orders;
use crate::storage_plan::{End, ScheduledStorageEvent};
use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::admin::moves::CoreMoves;
use felix_datapath::admin::transfers::VolumeMoves;
use felix_datapath::admin_messages::Routes;

pub const FIRST_SEED: u64 = 3_000_000;

const VOLUMES: u16 = 3;
const MS: Duration = Duration::from_millis(1);
const EIO: DiskError = DiskError::Io { errno: 5 };

/// What happens to one volume of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeEvent {
    Fill,
    /// Operations that start from now on complete only after this time.
    Freeze(Duration),
    /// Every operation fails, until the plan heals.
    Fail,
    Drain,
    /// The next process has one more volume.
    Add,
    /// The shards move to volumes that this seed chooses.
    Shuffle(u64),
    /// The process ends `delay` after it has started `operations` more of a move.
    Trap {
        operations: u32,
        delay: Duration,
        how: End,
    },
}

pub fn add(plan: &mut Plan) {
    add_events(plan, plan.requests.is_none());
}

pub(crate) fn add_events(plan: &mut Plan, may_fill: bool) {
    let rng = &mut SimRng::new(plan.seed ^ 0x7011_fe11);
    let heal_at = plan.heal_at;
    let Some(storage) = &mut plan.storage else { return };
    // The checkers of caches and groups rely on their plan having no power loss that may drop acknowledged writes.
    let power = storage.has(|what| matches!(what, ScheduledStorageEvent::Restart { how: End::Power, .. }));
    let ends = [End::Stop, End::Kill, if power { End::Power } else { End::Kill }];
    let mut events: Vec<_> = (0..3 + rng.below(12)).map(|_| VolumeEvent::Shuffle(rng.next_u64())).collect();
    for _ in 0..rng.below(6) {
        let (operations, how) = (rng.below(24) as u32, ends[rng.below(3) as usize]);
        events.push(VolumeEvent::Trap { operations, delay: rng.duration(MS), how });
    }
    let freeze = VolumeEvent::Freeze(rng.duration(MS * 3_000));
    let others = [(VolumeEvent::Drain, 40), (VolumeEvent::Add, 40), (freeze, 30), (VolumeEvent::Fail, 25)];
    let others = others.into_iter().chain(may_fill.then_some((VolumeEvent::Fill, 30)));
    events.extend(others.filter(|(_, percent)| chance(rng, *percent)).map(|(event, _)| event));
    (storage.volumes, storage.spare_volumes) = (VOLUMES, 1);
    for event in events {
        let volume = rng.below(VOLUMES.into()) as u16;
        storage.events.push((before(rng, heal_at), ScheduledStorageEvent::Volume { volume, event }));
    }
    storage.events.sort_by_key(|(at, _)| *at);
}

/// The state of a broker's volumes beyond their contents.
#[derive(Default)]
pub struct Volumes {
    pub moves: VolumeMoves,
    pub added: u16,
    /// When the process is to end, and how.
    pub sprung: Option<(Tick, End)>,
    shuffle: Option<u64>,
    draining: Option<u16>,
    trap: Option<(Duration, End)>,
    faults: Rc<RefCell<Faults>>,
}

/// What the disk consults for each operation.
#[derive(Default)]
struct Faults {
    now: Tick,
    frozen_until: BTreeMap<u16, Tick>,
    failed: Option<u16>,
    /// The operations of a move that may start before the trap springs.
    trap_after: Option<u32>,
}

impl Volumes {
    /// Applies an event other than `Fill`.
    pub(crate) fn happen(&mut self, volume: u16, event: VolumeEvent, disk: &mut SimDisk, now: Tick) {
        let shared = Rc::clone(&self.faults);
        disk.choose_faults(move |op| shared.borrow_mut().choose(op));
        let mut faults = self.faults.borrow_mut();
        match event {
            VolumeEvent::Fill => {}
            VolumeEvent::Freeze(time) => _ = faults.frozen_until.insert(volume, now + time),
            VolumeEvent::Fail => faults.failed = Some(volume),
            VolumeEvent::Drain => self.draining = Some(volume),
            VolumeEvent::Add => self.added = 1,
            VolumeEvent::Shuffle(seed) => self.shuffle = Some(seed),
            VolumeEvent::Trap { operations, delay, how } => {
                (faults.trap_after, self.trap) = (Some(operations), Some((delay, how)));
            }
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.faults.borrow().failed.is_some()
    }

    pub fn heal(&mut self) {
        (*self.faults.borrow_mut(), self.trap, self.sprung) = Default::default();
    }

    /// Call it before the disk runs.
    pub fn advance(&mut self, now: Tick) {
        let mut faults = self.faults.borrow_mut();
        faults.now = now;
        if let Some((delay, how)) = self.trap.take_if(|_| faults.trap_after.is_none()) {
            self.sprung = Some((now + delay, how));
        }
    }

    /// Does what the control plane and the admin thread do for each snapshot. Call it after `LogRegistry::follow`.
    pub(crate) fn follow(
        &mut self,
        routes: &Routes,
        registry: &mut LogRegistry,
        pauses: &mut CoreMoves,
        orders: &mut Orders,
    ) {
        if self.shuffle.is_none() && self.draining.is_none() {
            return;
        }
        registry.draining = self.draining.into_iter().collect();
        let usable: Vec<u16> =
            (0..registry.roots().len() as u16).filter(|volume| Some(*volume) != self.draining).collect();
        let wanted = registry.local_shards(routes).map(|local| {
            let mut rng = SimRng::new(
                self.shuffle.unwrap_or(0) ^ local.shard.incarnation << 32 ^ u64::from(local.shard.index),
            );
            (local.shard, usable[rng.below(usable.len() as u64) as usize])
        });
        self.moves.want(wanted.collect());
        self.moves.follow(routes, registry, pauses, orders);
    }
}

impl Faults {
    fn choose(&mut self, OpRequest { kind, path, .. }: OpRequest<'_>) -> Option<Fault> {
        let path = path?;
        if kind == OpKind::Rename || path.as_str().contains(".moving") && kind != OpKind::Open {
            self.trap_after = self.trap_after.and_then(|left| left.checked_sub(1));
        }
        let volume = path.volume().0;
        if self.failed == Some(volume) && !matches!(kind, OpKind::Close | OpKind::Lock) {
            return Some(Fault::Error(EIO));
        }
        let until = self.frozen_until.get(&volume).filter(|until| **until > self.now)?;
        Some(Fault::Stall(until.saturating_since(self.now)))
    }
}
