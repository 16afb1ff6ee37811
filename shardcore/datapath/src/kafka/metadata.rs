//! Metadata and DescribeCluster, answered from the routes. Scope: functions.
//! Invariants: a client sees only the topics on which it has some permission; a leader is always in the list of brokers.

use felix_wire::control::{Action as Right, kafka_broker_id};
use felix_wire::id::{NodeId, ShardIndex};
use felix_wire::kafka::messages::describe_cluster_response::DescribeClusterBroker;
use felix_wire::kafka::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use felix_wire::kafka::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, MetadataRequest, MetadataResponse, TopicName,
};
use felix_wire::kafka::{ResponseError, StrBytes};

use super::login::Client;
use super::request::Step;
use super::{Cx, dedup_by_key, text};
use crate::cluster::Cluster;
use crate::id::{Resource, ShardId};
use crate::snapshot::{Owner, StreamRoute};

/// Bits of Kafka's ACL operations.
pub(super) const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
pub(super) const DELETE: i32 = 1 << 6;
pub(super) const DESCRIBE: i32 = 1 << 8;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;
const CLUSTER_OPERATIONS: i32 = DESCRIBE | IDEMPOTENT_WRITE;
const NOT_REGISTERED: &str = "this broker has not loaded the catalog yet";

/// A live broker with a Kafka listener.
pub(super) struct Endpoint {
    pub id: BrokerId,
    pub host: StrBytes,
    pub port: i32,
}

/// The broker that serves a shard, if Kafka clients can reach it.
pub(super) fn leader(owner: &Owner, cluster: &Cluster) -> Option<Endpoint> {
    endpoint(leader_node(owner, cluster)?, cluster)
}

pub(super) fn metadata(request: MetadataRequest, version: i16, client: &Client, cx: &mut Cx<'_>) -> Step {
    let routes = &cx.core.env.routes;
    let Some(own) = own_endpoint(cx) else { return Step::Close(NOT_REGISTERED) };
    // Version 0 has no null list.
    let mut names: Vec<TopicName> = match request.topics.filter(|topics| version > 0 || !topics.is_empty()) {
        Some(topics) => topics.into_iter().map(|topic| topic.name.unwrap_or_default()).collect(),
        None => {
            let streams =
                routes.iter().filter(|route| route.resource == Resource::Stream && route.is_durable());
            let visible = streams.map(|route| &route.name).filter(|name| {
                client.principal.sees_stream((&name.tenant, &name.namespace, &name.stream), ()).is_ok()
            });
            let mut names: Vec<_> = visible
                .filter_map(|name| client.topic_name(&name.namespace, &name.stream, cx.core.env))
                .collect();
            names.sort_unstable();
            names.into_iter().map(|name| TopicName(name.into())).collect()
        }
    };
    dedup_by_key(&mut names, TopicName::clone);
    let topic = |name: TopicName| {
        let mut topic = MetadataResponseTopic::default();
        match client.topic(&name, None, cx) {
            Ok(route) => topic.partitions = partitions(route.get(), &routes.cluster),
            Err(error) => topic.error_code = error.code(),
        }
        if request.include_topic_authorized_operations {
            topic.topic_authorized_operations = operations(&name, client, cx);
        }
        topic.with_name(Some(name))
    };
    let broker = |at: Endpoint| {
        MetadataResponseBroker::default().with_node_id(at.id).with_host(at.host).with_port(at.port)
    };
    let mut response = MetadataResponse::default()
        .with_topics(names.into_iter().map(topic).collect())
        .with_brokers(endpoints(&routes.cluster).map(broker).collect())
        .with_cluster_id(Some(text(&routes.cluster.id)))
        .with_controller_id(own.id);
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = CLUSTER_OPERATIONS;
    }
    Step::respond(response)
}

pub(super) fn describe_cluster(request: &DescribeClusterRequest, cx: &Cx<'_>) -> Step {
    let cluster = &cx.core.env.routes.cluster;
    let Some(own) = own_endpoint(cx) else { return Step::Close(NOT_REGISTERED) };
    let broker = |at: Endpoint| {
        DescribeClusterBroker::default().with_broker_id(at.id).with_host(at.host).with_port(at.port)
    };
    let mut response = DescribeClusterResponse::default()
        .with_cluster_id(text(&cluster.id))
        .with_controller_id(own.id)
        .with_brokers(endpoints(cluster).map(broker).collect());
    if request.endpoint_type != response.endpoint_type {
        response.error_code = ResponseError::UnsupportedEndpointType.code();
    }
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = CLUSTER_OPERATIONS;
    }
    Step::respond(response)
}

fn own_endpoint(cx: &Cx<'_>) -> Option<Endpoint> {
    let routes = &cx.core.env.routes;
    endpoint(routes.cluster.node.as_ref().filter(|_| routes.is_known())?, &routes.cluster)
}

fn endpoints(cluster: &Cluster) -> impl Iterator<Item = Endpoint> {
    cluster.brokers.keys().filter_map(|node| endpoint(node, cluster))
}

fn endpoint(node: &NodeId, cluster: &Cluster) -> Option<Endpoint> {
    let broker =
        cluster.brokers.get(node).filter(|broker| broker.live || cluster.node.as_ref() == Some(node))?;
    let (host, port) = broker.kafka_addr.as_deref()?.rsplit_once(':')?;
    Some(Endpoint { id: id_of(node), host: text(host.trim_matches(['[', ']'])), port: port.parse().ok()? })
}

fn id_of(node: &NodeId) -> BrokerId {
    BrokerId(kafka_broker_id(node.as_str()))
}

fn leader_node<'a>(owner: &'a Owner, cluster: &'a Cluster) -> Option<&'a NodeId> {
    match owner {
        // A broker without a usable log is still where clients get the error.
        Owner::Here { .. } | Owner::NoLog { .. } => cluster.node.as_ref(),
        Owner::Node { node, .. } => Some(node),
        Owner::Nobody { .. } => None,
    }
}

fn partitions(route: &StreamRoute, cluster: &Cluster) -> Vec<MetadataResponsePartition> {
    let partition = |(index, owner): (u32, &Owner)| {
        let mut partition = MetadataResponsePartition::default().with_partition_index(index.cast_signed());
        match leader(owner, cluster) {
            Some(leader) => partition.leader_id = leader.id,
            None => {
                (partition.leader_id, partition.error_code) =
                    (BrokerId(-1), ResponseError::LeaderNotAvailable.code())
            }
        }
        let replicas = cluster.replica_sets.get(&ShardId { stream: route.uid, shard: ShardIndex(index) });
        let alone = leader_node(owner, cluster).map(std::slice::from_ref).unwrap_or_default();
        for node in replicas.map_or(alone, |replicas| replicas) {
            partition.replica_nodes.push(id_of(node));
            match cluster.brokers.get(node).is_some_and(|broker| broker.live) {
                true => partition.isr_nodes.push(id_of(node)),
                false => partition.offline_replicas.push(id_of(node)),
            }
        }
        partition
    };
    (0..).zip(route.routed_owners()).map(partition).collect()
}

fn operations(topic: &str, client: &Client, cx: &Cx<'_>) -> i32 {
    let Some(name) = client.stream_name(topic, cx.core.env) else { return 0 };
    let rights = [
        (Right::StreamSubscribe, READ),
        (Right::StreamPublish, WRITE),
        (Right::StreamManage, CREATE | DELETE | ALTER_CONFIGS),
    ];
    let granted = rights.into_iter().filter(|(right, _)| client.principal.stream(*right, name, ()).is_ok());
    granted.fold(0, |all, (_, bits)| all | bits | DESCRIBE | DESCRIBE_CONFIGS)
}
