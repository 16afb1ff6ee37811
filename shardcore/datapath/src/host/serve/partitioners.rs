//! Keeps each key of a compacted stream in one shard. Scope: pure functions.
//! Invariants: a batch is stored only if every partitioner that the stream still allows puts its keys in this shard. If only
//! some do, the batch waits until the catalog has dropped the others.
//! Not here: why that suffices (`felix_wire::routing`).

use felix_wire::client::Records;
use felix_wire::id::ShardIndex;
use felix_wire::routing::{Partitioner, PartitionerClaim, Partitioners};

use crate::admin_messages::StreamRoute;
use crate::env::Env;
use crate::logs::NotWritten;
use crate::shard::mail::{ShardInput, ToShard};
use crate::shard::request::{Request, StreamRequest};

/// Why a shard does not take a batch now.
pub(super) enum Objection {
    /// No allowed partitioner puts its keys in this shard.
    Misplaced(NotWritten),
    /// Only these do, so the catalog must drop the others first.
    Undecided(Box<PartitionerClaim>),
}

/// Checks the keys of a publish. Other messages always pass.
pub(super) fn objection(to: &ToShard, env: &Env) -> Option<Objection> {
    let (records, is_kafka) = match &to.what {
        ShardInput::Publish { job, .. } => (&job.records, job.is_kafka),
        ShardInput::Request { request: Request::Stream(request), .. } => match &**request {
            StreamRequest::PublishIf { records, .. } => (records, false),
            _ => return None,
        },
        _ => return None,
    };
    let topic = env.routes.cluster.topics.get(&to.shard.stream)?;
    let allowed = Some(topic.cleanup.partitioners).filter(|allowed| !allowed.is_empty())?;
    let route = env.routes.route(to.shard.stream)?;
    match fitting(allowed, records, is_kafka, to.shard.shard, route) {
        fitting if fitting == allowed => None,
        fitting if fitting.is_empty() => Some(Objection::Misplaced(NotWritten::Misplaced { allowed })),
        fitting => Some(Objection::Undecided(Box::new(PartitionerClaim {
            tenant_id: route.name.tenant.to_string(),
            namespace: route.name.namespace.to_string(),
            stream: route.name.stream.to_string(),
            incarnation: route.incarnation.0,
            partitioners: fitting,
        }))),
    }
}

/// The members of `allowed` that remain if `records` are stored in `shard`.
///
/// Producers learn of added shards late, so an earlier shard count passes too. The first batch that rules out a partitioner
/// decides between native and Kafka clients, whichever of the other kind's partitioners happen to fit it.
fn fitting(
    allowed: Partitioners,
    records: &Records,
    is_kafka: bool,
    ShardIndex(shard): ShardIndex,
    route: &StreamRoute,
) -> Partitioners {
    let earlier = route.growth.iter().flat_map(|growth| growth.steps.iter().map(|step| step.from));
    let counts = std::iter::once(route.shards()).chain(earlier);
    let places = |partitioner: Partitioner, key: &[u8]| {
        counts
            .clone()
            .any(|shards| partitioner.shard_of(key, shards, route.mapping).is_none_or(|own| own == shard))
    };
    let keys = || records.entries().filter_map(|entry| entry.key);
    let fitting = Partitioners::from_iter(allowed.iter().filter(|one| keys().all(|key| places(*one, key))));
    if fitting == allowed || allowed != Partitioners::UNDECIDED {
        return fitting;
    }
    fitting.intersection(if is_kafka { Partitioners::KAFKA } else { Partitioners::only(Partitioner::Felix) })
}
