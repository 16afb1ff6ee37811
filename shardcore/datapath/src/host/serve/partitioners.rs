//! Keeps each key of a compacted stream in one shard. Scope: part of [`Hosts`].
//! Invariants: a batch is stored only if every partitioner that the stream still allows puts its keys in this shard. If only
//! some do, the batch waits until the catalog has dropped the others.
//! Not here: why that suffices (`felix_wire::routing`).

use felix_wire::client::Records;
use felix_wire::id::{CoreId, ShardIndex};
use felix_wire::routing::{Partitioner, PartitionerClaim, Partitioners};

use super::{Admission, denial};
use crate::admin_messages::{FromCore, StreamRoute};
use crate::env::Env;
use crate::host::{Host, Hosts};
use crate::id::Requester;
use crate::logs::NotWritten;
use crate::shard::log::Writer;
use crate::shard::mail::{FromShard, ShardInput, ToShard};
use crate::shard::request::{Request, StreamRequest};

impl Hosts {
    /// Returns the message, unless it has keys that its shard must not take, or not yet.
    pub(super) fn check_partitioners(&mut self, from: CoreId, to: ToShard, env: &Env) -> Option<ToShard> {
        let (records, is_kafka) = match &to.what {
            ShardInput::Publish { job, .. } => (&job.records, job.is_kafka),
            ShardInput::Ask { ask: Request::Stream(request), .. } => match &**request {
                StreamRequest::PublishIf { records, .. } => (records, false),
                _ => return Some(to),
            },
            _ => return Some(to),
        };
        let topic = env.routes.cluster.topics.get(&to.shard.stream);
        let allowed = topic.map(|topic| topic.cleanup.partitioners).filter(|allowed| !allowed.is_empty());
        let Some((allowed, route)) = allowed.zip(env.routes.route(to.shard.stream)) else { return Some(to) };
        let fitting = fitting(allowed, records, is_kafka, to.shard.shard, route);
        if fitting == allowed {
            return Some(to);
        }
        let host = self.all.get_mut(&to.shard).filter(|host| host.generation == to.generation);
        // The sender of a message that is not admitted tries again.
        let Some(shard) = host.and_then(Host::stream) else { return Some(to) };
        let refusal = fitting.is_empty().then_some(NotWritten::Misplaced { allowed });
        if refusal.is_none() {
            self.admin.push_back(FromCore::Partitioners(Box::new(PartitionerClaim {
                tenant_id: route.name.tenant.to_string(),
                namespace: route.name.namespace.to_string(),
                stream: route.name.stream.to_string(),
                incarnation: route.incarnation.0,
                partitioners: fitting,
            })));
        }
        let (ToShard { shard: id, generation, what }, out) = (to, &mut self.shared.out);
        match (what, refusal) {
            (ShardInput::Publish { at, job }, refusal) => shard.turn_away(from, at, job, refusal, out),
            (ShardInput::Ask { token, .. }, Some(why)) => {
                Writer::Request(Requester { core: from, token }).refuse(shard.instance(), why, out);
            }
            (what, _) => {
                out.extend(
                    denial(Admission::Retry, what)
                        .map(|what| (from, FromShard { shard: id, generation, what })),
                );
            }
        }
        None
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
