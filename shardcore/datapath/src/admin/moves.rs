//! Directs the moves of shards between cores. Sans-io. Scope: per process, on the admin thread.
//! Invariants: a pin enters the routes only after the shard has left its old core; a shard has one move at a time.
//! Not here: the protocol among the cores (`turn::core::moves`).

use std::collections::BTreeMap;
use std::time::Duration;

use felix_runtime::Tick;
use felix_wire::id::CoreId;

use super::logs::CarriesOrders;
use crate::admin_messages::{LogOrder, MoveId, MoveOrder, MoveReport, Routes};
use crate::id::ShardId;

/// The delay before a failed move is retried. It doubles up to five times.
const RETRY_FIRST: Duration = Duration::from_millis(500);

/// The core pins of local shards, and their moves in progress. For each new snapshot, call `pin` for every local shard
/// and then `follow`.
#[derive(Default)]
pub struct CoreMoves {
    /// Every shard that has been here, because a replica stays on its core while it has no route.
    shards: BTreeMap<ShardId, Placed>,
    moves: BTreeMap<ShardId, Move>,
    serial: u64,
    /// A move needs new routes to continue.
    stale: bool,
}

struct Placed {
    /// The pin in the routes.
    pin: Option<u16>,
    /// Moves that have failed since it was set.
    failures: u32,
}

struct Move {
    serial: u64,
    from: CoreId,
    step: Step,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Wanted,
    /// The number of cores that have flushed.
    Holding(u16),
    Packed,
    Stays,
    Sent {
        failed: bool,
    },
    Resting {
        until: Tick,
    },
}

impl CoreMoves {
    /// The pin to put in the routes, given the one that is `wanted`. `core_of` says where a pin puts the shard.
    pub fn pin(
        &mut self,
        shard: ShardId,
        wanted: Option<u16>,
        core_of: impl Fn(Option<u16>) -> CoreId,
    ) -> Option<u16> {
        let placed = self.shards.entry(shard).or_insert(Placed { pin: wanted, failures: 0 });
        let from = core_of(placed.pin);
        match (self.moves.get(&shard).map(|moving| moving.step), from == core_of(wanted)) {
            (Some(Step::Packed), _) | (None | Some(Step::Resting { .. }), true) => {
                *placed = Placed { pin: wanted, failures: 0 }
            }
            (None, false) => {
                self.serial += 1;
                self.moves.insert(shard, Move { serial: self.serial, from, step: Step::Wanted });
            }
            (Some(_), _) => {}
        }
        placed.pin
    }

    /// Pauses a shard by moving it to the core that it is on. Returns true once it is paused. It then resumes with the
    /// next `follow`, as soon as its logs are back on that core.
    pub fn pause(&mut self, shard: ShardId, core: CoreId) -> bool {
        let moving = self.moves.entry(shard).or_insert_with(|| {
            self.serial += 1;
            Move { serial: self.serial, from: core, step: Step::Wanted }
        });
        moving.step == Step::Packed
    }

    /// Starts and continues moves. Call it before sending the routes.
    pub fn follow(&mut self, routes: &Routes, cores: u16, orders: &mut impl CarriesOrders) {
        self.stale = false;
        self.shards.retain(|shard, _| routes.owner(*shard).is_some());
        for (&shard, Move { serial, from, step }) in &mut self.moves {
            let order = |order| LogOrder::Move(MoveId { shard, serial: *serial }, order);
            if *step == Step::Wanted {
                (0..cores)
                    .for_each(|core| orders.order(CoreId(core), order(MoveOrder::Hold { from: *from })));
                *step = Step::Holding(0);
            } else if let Step::Packed | Step::Stays = step {
                let failed = *step == Step::Stays;
                let to = routes.core_of(shard, cores).filter(|_| !failed).unwrap_or(*from);
                orders.order(*from, order(MoveOrder::Send { to, routes_version: routes.version }));
                *step = Step::Sent { failed };
            }
        }
    }

    /// Takes a core's report.
    pub fn report(&mut self, id: MoveId, report: MoveReport, cores: u16, now: Tick) {
        let Some(Move { step, .. }) =
            self.moves.get_mut(&id.shard).filter(|moving| moving.serial == id.serial)
        else {
            return;
        };
        match (*step, report) {
            (Step::Holding(count), MoveReport::Flushed { .. }) if count + 1 < cores => {
                *step = Step::Holding(count + 1)
            }
            (Step::Holding(_), MoveReport::Flushed { stays }) => {
                (*step, self.stale) = (if stays { Step::Stays } else { Step::Packed }, true);
            }
            (Step::Sent { failed: true }, MoveReport::Arrived) => {
                tracing::warn!(
                    "a shard cannot move to another core or volume, because its disk is slow or has failed; retrying"
                );
                let failures = self.shards.get_mut(&id.shard).map_or(0, |placed| {
                    placed.failures += 1;
                    placed.failures - 1
                });
                *step = Step::Resting { until: now + RETRY_FIRST * (1 << failures.min(5)) };
            }
            (Step::Sent { failed: false }, MoveReport::Arrived) => {
                self.moves.remove(&id.shard);
                // The pin may have changed again meanwhile.
                self.stale = true;
            }
            _ => {}
        }
    }

    /// The shards that have a move in progress.
    pub fn moving(&self) -> impl Iterator<Item = ShardId> {
        self.moves.keys().copied()
    }

    /// Whether new routes are needed, although the catalog has not changed.
    pub fn needs_routes(&mut self, now: Tick) -> bool {
        let rested = self
            .moves
            .extract_if(.., |_, moving| matches!(moving.step, Step::Resting { until } if until <= now));
        self.stale |= rested.count() > 0;
        self.stale
    }
}
