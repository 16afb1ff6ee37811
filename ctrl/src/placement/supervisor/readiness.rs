//! Whether the other brokers could serve at once if one stopped. Scope: functions of [`Supervisor`].
//! Invariants: a shard that its broker has not reported on has no shortage.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{Readiness, ShardCondition, ShardRef, SyncStatus};

use super::{Condition, ReplicaCondition, ReplicaState, ShardState, Supervisor};

/// Smaller logs load within a failover's usual time, so health does not flap whenever their leader changes.
const SLOW_LOAD_BYTES: u64 = 16 << 20;

/// A broker that lacks the key memory to lead the shards of another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortage<'a> {
    pub node_id: &'a str,
    /// The broker whose loss would cost it the most.
    pub lost: &'a str,
    pub needed_bytes: u64,
    pub bytes_max: u64,
}

impl Supervisor {
    /// What a member has last reported about a shard.
    pub(crate) fn shard_condition(&self, shard: ShardRef, node_id: &str) -> ShardCondition {
        let logs = self.storage(node_id).and_then(|storage| storage.logs.get(&shard));
        logs.map(|logs| logs.condition).unwrap_or_default()
    }

    /// Whether a member serves without delay, or would as the new leader.
    pub(crate) fn readiness(&self, shard: ShardRef, node_id: &str) -> Readiness {
        let Some(known) = self.shards.get(&shard) else { return Readiness::Loaded };
        let logs = self.storage(node_id).and_then(|storage| storage.logs.get(&shard));
        let status = self.replica(known, node_id).filter(|_| known.row.leader != node_id);
        let bytes = logs.map(|logs| logs.size_bytes).max(status.map(|status| status.bytes)).unwrap_or(0);
        let readiness = logs.and_then(|logs| logs.condition.readiness).unwrap_or(
            // A follower can be in sync a second before its broker first reports its load.
            match status.is_some_and(|status| status.loading || logs.is_none()) {
                true => Readiness::Loading,
                false => Readiness::Loaded,
            },
        );
        if readiness == Readiness::Loading && bytes < SLOW_LOAD_BYTES { Readiness::Loaded } else { readiness }
    }

    /// What a rolling restart must wait for on this broker. It never waits for a copy that only moves a shard, or for a
    /// shard that cannot survive any broker's stop.
    pub(crate) fn sync_status(&self, node_id: &str, now: Duration) -> SyncStatus {
        let mut status = SyncStatus::default();
        let is_shared =
            |shard: &&super::Shard| shard.row.has_member(node_id) && !shard.row.replicas.is_empty();
        for shard in self.shards.values().filter(|shard| shard.row.quorum.is_some()).filter(is_shared) {
            let Some(Condition { state, replicas }) = self.condition(shard.row.shard_ref(), now) else {
                continue;
            };
            if matches!(state, ShardState::Creating | ShardState::Frozen) {
                continue;
            }
            let is_leaving = |member| self.contact(member, now).is_some_and(|contact| contact.leaving);
            let sound =
                replicas.iter().filter(|replica| is_sound(replica, state) && !is_leaving(replica.node_id));
            let sound = Vec::from_iter(sound.map(|replica| replica.node_id));
            let wanted = self.spec(shard).map_or(usize::MAX, |spec| spec.replicas).min(replicas.len());
            status.behind += usize::from(match sound.contains(&node_id) {
                true => self.readiness(shard.row.shard_ref(), node_id) == Readiness::Loading,
                false => sound.len() < wanted,
            });
            status.needed += usize::from(
                matches!(state, ShardState::Serving | ShardState::Electing)
                    && replicas.iter().any(|replica| replica.node_id == node_id && replica.state.can_vote())
                    && shard.has_majority(|member| member != node_id)
                    && !shard.has_majority(|member| member != node_id && sound.contains(&member)),
            );
        }
        status
    }

    /// The brokers that might have to lead more keys than they can hold. Any follower may win an election, so each needs room
    /// for all the shards that it follows from one broker.
    pub(crate) fn key_shortages(&self) -> Vec<Shortage<'_>> {
        let mut led = BTreeMap::<&str, u64>::new();
        let mut followed = BTreeMap::<&str, BTreeMap<&str, u64>>::new();
        for row in self.rows() {
            let bytes = self.shard_condition(row.shard_ref(), &row.leader).key_bytes;
            let add = |total: &mut u64| *total = total.saturating_add(bytes);
            add(led.entry(&row.leader).or_default());
            let voters = row.quorum.iter().filter(|_| bytes > 0).flat_map(|quorum| &quorum.voters);
            for voter in voters.filter(|voter| voter.node_id != row.leader) {
                add(followed.entry(&voter.node_id).or_default().entry(&row.leader).or_default());
            }
        }
        let shortages = followed.into_iter().filter_map(|(node_id, leaders)| {
            let (lost, bytes) = leaders.into_iter().max_by_key(|(_, bytes)| *bytes)?;
            let needed_bytes = bytes.saturating_add(led.get(node_id).copied().unwrap_or(0));
            let bytes_max = self.storage(node_id)?.key_bytes_max;
            (1..needed_bytes).contains(&bytes_max).then_some(Shortage {
                node_id,
                lost,
                needed_bytes,
                bytes_max,
            })
        });
        shortages.collect()
    }
}

/// Whether a replica votes and is as current as it can be. None can catch up while its shard takes no writes, and
/// waiting for that would hold up the restarts that end the outage.
fn is_sound(replica: &ReplicaCondition<'_>, shard: ShardState) -> bool {
    match replica.state {
        ReplicaState::InSync | ReplicaState::Repairing | ReplicaState::Degraded => true,
        ReplicaState::CatchingUp | ReplicaState::NotIntact | ReplicaState::Impaired(_) => {
            shard != ShardState::Serving
        }
        _ => false,
    }
}
