//! Findings about brokers that could not take over from another, and about shards that are outgrowing a limit.

use felix_control::{Finding, Readiness, ShardRef};
use felix_wire::limits::SHARD_GROUPS_MAX;

use super::{Kind, WARNING};
use crate::placement::supervisor::{Shortage, Supervisor};

/// Leaves time to delete groups before new ones are refused.
const GROUPS_WARNED: usize = SHARD_GROUPS_MAX / 4 * 3;

const LOADING: Kind = Kind {
    severity: WARNING,
    code: "replica_loading",
    problem: "still loading its keys, groups or producers on {nodes}, which cannot serve it until then",
    action: "wait before you stop another broker",
};
const NO_MEMORY: Kind = Kind {
    severity: WARNING,
    code: "replica_unloaded",
    problem: "the follower on {nodes} has dropped its keys for lack of memory, so a failover would wait for them to load",
    action: "raise memory or key_memory_percent on {nodes}, add brokers, or delete keys",
};
const LOAD_FAILED: Kind = Kind {
    problem: "the follower on {nodes} could not load its keys, groups or producers, so it may be unable to take over",
    action: "it tries again every few minutes; check the drive and the log of {nodes}",
    ..NO_MEMORY
};
const NO_ROOM: Kind = Kind {
    severity: WARNING,
    code: "no_room_to_lead",
    problem: ", so it would refuse new keys",
    action: "raise memory or key_memory_percent on {nodes}, add brokers, or delete keys",
};
const MANY_GROUPS: Kind = Kind {
    severity: WARNING,
    code: "many_groups",
    problem: "at or near the limit of 1,024 consumer groups, at which new ones are refused",
    action: "find unused groups with `felix group ls` and delete them with `felix group rm`, or set group_expiry_seconds \
             on the brokers",
};
const COMPACTION_BEHIND: Kind = Kind {
    severity: WARNING,
    code: "compaction_behind",
    problem: "records arrive faster than {nodes} compacts them, so the log grows",
    action: "raise compaction_memory_percent or compaction_bytes_per_sec on {nodes}, or spread the keys over more shards",
};

/// What is wrong with a member of a serving shard that is in sync.
pub(super) fn check_member(
    supervisor: &Supervisor,
    shard: ShardRef,
    node_id: &str,
) -> impl Iterator<Item = Kind> {
    let condition = supervisor.shard_condition(shard, node_id);
    let readiness = match supervisor.readiness(shard, node_id) {
        Readiness::Loaded | Readiness::Other => None,
        Readiness::Loading => Some(LOADING),
        Readiness::NoMemory => Some(NO_MEMORY),
        Readiness::Failed => Some(LOAD_FAILED),
    };
    let groups = (condition.groups >= GROUPS_WARNED).then_some(MANY_GROUPS);
    [readiness, groups, (condition.uncompacted_bytes > 0).then_some(COMPACTION_BEHIND)].into_iter().flatten()
}

/// One finding for each broker that lacks the key memory to lead the shards of another.
pub(super) fn check_key_memory(supervisor: &Supervisor) -> impl Iterator<Item = Finding> {
    supervisor.key_shortages().into_iter().map(|Shortage { node_id, lost, needed_bytes, bytes_max }| {
        let (needed, max) = (needed_bytes.div_ceil(1 << 20), bytes_max >> 20);
        let scope =
            format!("if {lost} stops, the broker may need {needed} MiB of key memory and has {max} MiB");
        NO_ROOM.finding(node_id, &scope, node_id)
    })
}
