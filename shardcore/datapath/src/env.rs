//! What every part of a core may read: its identity, limits, routes, metrics and the time. Scope: one per core.
//! Invariants: only `turn::core` changes it, between inputs.

use std::sync::Arc;

use felix_runtime::clock::{Tick, Timeline};
use felix_wire::id::CoreId;

use crate::admin_messages::{CoreLimits, Routes};
use crate::budgets::shares::Capacity;
use crate::budgets::{Budget, Claim};
use crate::count::counters::CoreCounters;

/// The read-only context that a core passes to its parts.
pub struct Env {
    pub core: CoreId,
    pub cores: u16,
    /// Random per process. In-memory positions from another boot are meaningless.
    pub boot: u64,
    pub limits: Arc<CoreLimits>,
    pub counters: CoreCounters,
    pub routes: Arc<Routes>,
    pub now: Tick,
    /// Wall time in milliseconds since 1970. It stamps stream records and validates tokens.
    pub unix_ms: u64,
    /// Wall time without clock steps. It measures TTLs and retention ages, and seeds numbers that must keep rising across
    /// restarts.
    pub steady_ms: u64,
    pub timeline: Timeline,
}

impl Env {
    /// Records how much of a budget this core uses, and returns the most that it may use now.
    pub fn claim(&self, budget: Budget, used: usize) -> usize {
        let claim = Claim {
            budget,
            share: self.limits.share(budget),
            used,
            keeps_room: self.routes.tenant_count() > 1,
        };
        self.limits.ledger.as_ref().map_or(claim.share, |ledger| ledger.claim(self.core.0, claim))
    }

    /// A pool of this core that holds `max`.
    pub(crate) fn capacity(&self, max: usize) -> Capacity {
        Capacity { max: max as u64, tenants: self.routes.tenant_count() }
    }
}
