//! Kafka's guards on the number of replicas. Scope: functions.
//! Invariants: an `acks=all` write is accepted only if its ack will need `min.insync.replicas` replicas, unless
//! `kafka_allow_fewer_replicas` is on; no topic is created with two replicas, of which Kafka could lose one and Felix none.

use felix_kafka::ResponseError;

use super::configs;
use super::topics::Failure;
use crate::env::Env;
use crate::id::ShardId;

const TWO_REPLICAS: &str = "a topic needs a majority of its replicas, so with a replication factor of 2 it would stop \
                            whenever either broker does; use 3 replicas on at least 3 brokers, or 1";

/// Checks the replication factor of a new topic. As in Kafka, brokers that are down count.
pub(super) fn check_factor(factor: u32, env: &Env) -> Result<(), Failure> {
    let brokers = env
        .routes
        .cluster
        .brokers
        .values()
        .filter(|broker| broker.peer_addr.is_some() && !broker.has_left)
        .count()
        .max(1);
    if factor == 2 && brokers >= 2 {
        return Err((ResponseError::InvalidReplicationFactor, TWO_REPLICAS.into()));
    }
    if factor as usize <= brokers || env.limits.kafka.allow_fewer_replicas {
        return Ok(());
    }
    let message =
        format!("the replication factor is {factor}, but only {brokers} broker(s) can hold a replica");
    Err((ResponseError::InvalidReplicationFactor, message.into()))
}

/// Checks an `acks=all` write to a shard that this broker leads.
pub(super) fn check_write(shard: ShardId, env: &Env) -> Result<(), Failure> {
    let cluster = &env.routes.cluster;
    let Some(required) = configs::number(shard.stream, configs::MIN_INSYNC, env) else { return Ok(()) };
    let assignment = cluster.replicas.get(&shard).map(|replica| &replica.assignment);
    let acking = assignment
        .filter(|assignment| !assignment.leased)
        .map_or(1, |assignment| assignment.voters.len().max(assignment.next_voters.len()) / 2 + 1);
    if required <= acking as u64 || env.limits.kafka.allow_fewer_replicas {
        return Ok(());
    }
    let message = format!(
        "min.insync.replicas is {required}, but only {acking} replica(s) would acknowledge this write; \
         check the stream's replicas and consistency with `felix stream info`"
    );
    Err((ResponseError::NotEnoughReplicas, message.into()))
}
