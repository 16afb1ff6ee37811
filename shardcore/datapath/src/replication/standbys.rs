//! Keeps as many followers loaded as key memory allows. Scope: part of [`Replicas`].
//! Invariants: the keys of served shards come first; a follower that has gone cold loads again, one at a time, and never at
//! the cost of one that is loaded.
//! Not here: applying batches (`shard::standby`).

use std::time::Duration;

use felix_control::Readiness;
use felix_replica::LOGS;
use felix_runtime::clock::Tick;

use super::Replicas;
use super::replica::LocalReplica;
use crate::budgets::Budget;
use crate::env::Env;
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
                .any(|standby| standby.as_ref().map_or(Readiness::Loading, Standby::readiness) == *wanted)
        };
        [Readiness::NoMemory, Readiness::Failed, Readiness::Loading]
            .into_iter()
            .find(has)
            .unwrap_or(Readiness::Loaded)
    }
}

impl Replicas {
    /// Lets the largest standby go cold when its keys do not fit next to the `served_bytes` of the served shards. Returns the
    /// key memory that was free before.
    pub(crate) fn bound_standbys(&mut self, served_bytes: usize, env: &Env) -> usize {
        self.standby_key_bytes = self.standbys().map(|standby| standby.key_bytes()).sum();
        let used = served_bytes + self.standby_key_bytes;
        let max = env.claim(Budget::Keys, used);
        if used > max {
            self.drop_largest_standby();
        }
        max.saturating_sub(used)
    }

    /// The keys that followers keep in order to take over quickly, as of `bound_standbys`.
    pub(crate) fn standby_key_bytes(&self) -> usize {
        self.standby_key_bytes
    }

    /// Lets the standby with the most keys go cold. A follower that is loading again goes first.
    fn drop_largest_standby(&mut self) {
        let key_bytes =
            |replica: &LocalReplica| replica.standbys.iter().flatten().map(Standby::key_bytes).max();
        let replicas = self.all.iter_mut().map(|(_, replica)| replica);
        let largest = replicas
            .filter(|replica| key_bytes(replica) > Some(0))
            .max_by_key(|replica| (replica.tracked.unloaded.is_some(), key_bytes(replica)));
        let Some(replica) = largest else { return };
        if replica.tracked.unloaded.is_none() {
            tracing::warn!(
                shard = replica.name(),
                "a follower dropped its keys and will need longer to take over; raise key_memory_percent"
            );
        }
        if let Some(standby) = replica.standbys.iter_mut().flatten().max_by_key(|standby| standby.key_bytes())
        {
            standby.drop_keys();
        }
    }

    /// Notes which followers are cold, and starts loading one if its keys now fit or its retry is due.
    pub(crate) fn reload_standbys(&mut self, served_bytes: usize, env: &Env) {
        let free_bytes = self.bound_standbys(served_bytes, env);
        let (mut due, mut is_reloading) = (None, false);
        for (slot, replica) in &mut self.all {
            match if replica.serving { Readiness::Loaded } else { replica.readiness_now() } {
                Readiness::Loaded => replica.tracked.unloaded = None,
                Readiness::Loading => is_reloading |= replica.tracked.unloaded.is_some(),
                why => {
                    let retry_at =
                        replica.tracked.unloaded.map_or(env.now + RELOAD_EVERY, |unloaded| unloaded.retry_at);
                    replica.tracked.unloaded = Some(Unloaded { why, retry_at });
                    let dropped: usize = replica.standbys.iter().flatten().map(Standby::dropped_bytes).sum();
                    let fits = why == Readiness::NoMemory && dropped + dropped / 4 <= free_bytes;
                    due = due.or((fits || retry_at <= env.now).then_some(slot));
                }
            }
        }
        let Some(slot) = due.filter(|_| !is_reloading) else { return };
        let replica = &mut self.all[slot];
        replica.tracked.unloaded.iter_mut().for_each(|unloaded| unloaded.retry_at = env.now + RELOAD_EVERY);
        for standby in &mut replica.standbys {
            standby.take_if(|standby| matches!(standby.readiness(), Readiness::NoMemory | Readiness::Failed));
        }
        self.wake(slot);
    }
}
