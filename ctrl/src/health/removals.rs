//! Findings about a replica that is kept until another one has been verified.

use felix_control::ShardRef;

use super::{INFO, Kind};
use crate::placement::supervisor::Supervisor;

const VERIFYING: Kind = Kind {
    severity: INFO,
    code: "removal_pending",
    problem: "a replica is kept until a remaining one, on {nodes}, has been verified and, if necessary, repaired",
    action: "wait; if this lasts, see the other findings about {nodes}",
};

/// The findings about a shard, each with a broker that it names.
pub(super) fn check(supervisor: &Supervisor, shard: ShardRef) -> impl Iterator<Item = (Kind, &String)> {
    supervisor.verifying(shard).map(|node_id| (VERIFYING, node_id))
}
