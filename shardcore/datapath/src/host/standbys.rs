//! Keeps as many followers loaded as key memory allows. Scope: part of [`Hosts`].
//! Invariants: the keys of served shards come first; a follower that has gone cold loads again, one at a time, and never at
//! the cost of one that is loaded.
//! Not here: applying batches (`shard::standby`).

use std::time::Duration;

use felix_replica::LOGS;
use felix_runtime::clock::Tick;
use felix_wire::control::Readiness;

use super::replica::LocalReplica;
use super::{Host, Hosts};
use crate::budgets::Budget;
use crate::env::Env;
use crate::logging::log;
use crate::shard::standby::Standby;

/// A cold follower cannot tell whether its keys were deleted or its drive has recovered, so it tries again this often.
const RELOAD_EVERY: Duration = Duration::from_secs(300);

/// A follower that has gone cold, until it is loaded again.
#[derive(Clone, Copy)]
pub(super) struct Unloaded {
    why: Readiness,
    retry_at: Tick,
}

impl LocalReplica {
    /// What it reports as a follower. A retry keeps the reason, so that health does not flap.
    pub(super) fn readiness(&self) -> Readiness {
        self.tracked.unloaded.map_or_else(|| self.readiness_now(), |unloaded| unloaded.why)
    }

    /// The worst of the standbys that a leader takes over.
    fn readiness_now(&self) -> Readiness {
        let has = |wanted: &Readiness| {
            self.standbys[..LOGS]
                .iter()
                .any(|own| own.as_ref().map_or(Readiness::Loading, Standby::readiness) == *wanted)
        };
        [Readiness::NoMemory, Readiness::Failed, Readiness::Loading]
            .into_iter()
            .find(has)
            .unwrap_or(Readiness::Loaded)
    }
}

impl Hosts {
    /// Lets the largest standby go cold when its keys do not fit next to those of the served shards. Returns the key memory
    /// that was free before.
    pub(super) fn bound_standbys(&mut self, env: &Env) -> usize {
        let served: usize =
            self.all.values_mut().filter_map(Host::cache).map(|cache| cache.keys_memory_bytes()).sum();
        let bytes: usize = self.replicas.standbys().map(|standby| standby.key_bytes()).sum();
        self.tenancy.standby_key_bytes = bytes as u64;
        let max = env.claim(Budget::Keys, served + bytes);
        if served + bytes > max {
            self.drop_standby();
        }
        max.saturating_sub(served + bytes)
    }

    fn drop_standby(&mut self) -> Option<()> {
        let key_bytes =
            |replica: &LocalReplica| replica.standbys.iter().flatten().map(Standby::key_bytes).max();
        let replicas = self.replicas.all.iter_mut().map(|(_, replica)| replica);
        let replica = replicas
            .filter(|replica| key_bytes(replica) > Some(0))
            .max_by_key(|replica| (replica.tracked.unloaded.is_some(), key_bytes(replica)))?;
        if replica.tracked.unloaded.is_none() {
            log!(
                WARN,
                shard = replica.name(),
                "a follower dropped its keys and will need longer to take over; raise key_memory_percent"
            );
        }
        replica
            .standbys
            .iter_mut()
            .flatten()
            .max_by_key(|standby| standby.key_bytes())
            .map(Standby::drop_keys)
    }

    /// Notes which followers are cold, and starts loading one if its keys now fit or its retry is due.
    pub(super) fn reload_standbys(&mut self, env: &Env) {
        let free_bytes = self.bound_standbys(env);
        let (mut due, mut is_reloading) = (None, false);
        for (slot, replica) in &mut self.replicas.all {
            match if replica.serving { Readiness::Loaded } else { replica.readiness_now() } {
                Readiness::Loaded => replica.tracked.unloaded = None,
                Readiness::Loading => is_reloading |= replica.tracked.unloaded.is_some(),
                why => {
                    let retry_at =
                        replica.tracked.unloaded.map_or(env.now + RELOAD_EVERY, |own| own.retry_at);
                    replica.tracked.unloaded = Some(Unloaded { why, retry_at });
                    let dropped: usize = replica.standbys.iter().flatten().map(Standby::dropped_bytes).sum();
                    let fits = why == Readiness::NoMemory && dropped + dropped / 4 <= free_bytes;
                    due = due.or((fits || retry_at <= env.now).then_some(slot));
                }
            }
        }
        let Some(slot) = due.filter(|_| !is_reloading) else { return };
        let replica = &mut self.replicas.all[slot];
        replica.tracked.unloaded.iter_mut().for_each(|own| own.retry_at = env.now + RELOAD_EVERY);
        for standby in &mut replica.standbys {
            standby.take_if(|standby| matches!(standby.readiness(), Readiness::NoMemory | Readiness::Failed));
        }
        self.replicas.wake(slot);
    }
}
