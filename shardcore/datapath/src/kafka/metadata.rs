//! Metadata and DescribeCluster, answered from the routes. Scope: functions.
//! Invariants: a client sees only the topics on which it has some permission; a leader is always in the list of brokers.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use felix_control::{Action as Right, kafka_broker_id};
use felix_kafka::messages::describe_cluster_response::DescribeClusterBroker;
use felix_kafka::messages::metadata_request::MetadataRequestTopic;
use felix_kafka::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use felix_kafka::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, MetadataRequest, MetadataResponse, TopicName,
};
use felix_kafka::{ResponseError, StrBytes, Uuid};
use felix_wire::id::{NodeId, ShardIndex};

use super::login::Client;
use super::request::Step;
use super::{Cx, dedup_by_key, text, topics};
use crate::admin_messages::{Owner, StreamRoute};
use crate::cluster::Cluster;
use crate::env::Env;
use crate::id::{Resource, ShardId};

/// Bits of Kafka's ACL operations.
pub(super) const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
pub(super) const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
pub(super) const DESCRIBE: i32 = 1 << 8;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;
const CLUSTER_OPERATIONS: i32 = DESCRIBE | IDEMPOTENT_WRITE;
/// Kafka's endpoint types.
const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;
/// The most topics that one request creates. The client's retry creates the next ones.
const CREATED_MAX: usize = 64;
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

/// The id of a topic's incarnation.
pub(super) fn topic_id(incarnation: u64, cluster: &Cluster) -> Uuid {
    // Kafka reserves the lowest ids.
    Uuid::from_u64_pair(1 << 32 | u64::from(kafka_broker_id(&cluster.id).cast_unsigned()), incarnation)
}

/// The topics on which the client has some permission.
pub(super) fn visible<'a>(
    client: &'a Client,
    env: &'a Env,
) -> impl Iterator<Item = (TopicName, &'a StreamRoute)> {
    env.routes.iter().filter(|route| route.resource == Resource::Stream && route.is_durable()).filter_map(
        |route| {
            let name = &route.name;
            client.principal.sees_stream((&name.tenant, &name.namespace, &name.stream), ()).ok()?;
            Some((TopicName(client.topic_name(&name.namespace, &name.stream, env)?.into()), &**route))
        },
    )
}

pub(super) fn names_by_id(client: &Client, env: &Env) -> BTreeMap<Uuid, TopicName> {
    visible(client, env)
        .map(|(name, route)| (topic_id(route.incarnation.0, &env.routes.cluster), name))
        .collect()
}

/// The replicas of a topic's first partition, or else those of a new topic.
pub(super) fn replicas(route: Option<&StreamRoute>, cx: &Cx<'_>) -> u32 {
    let cluster = &cx.core.env.routes.cluster;
    let Some(route) = route else { return if cluster.brokers.len() >= 3 { 3 } else { 1 } };
    cluster
        .replica_sets
        .get(&ShardId { stream: route.uid, shard: ShardIndex(0) })
        .map_or(1, |set| set.len() as u32)
}

pub(super) fn is_broker(id: &str, cx: &Cx<'_>) -> bool {
    cx.core.env.routes.cluster.brokers.keys().any(|node| id_of(node).0.to_string() == id)
}

pub(super) fn metadata(mut request: MetadataRequest, version: i16, client: &Client, cx: &mut Cx<'_>) -> Step {
    // Version 0 has no null list.
    request.topics.take_if(|topics| version == 0 && topics.is_empty());
    let creates = request.allow_auto_topic_creation && cx.core.env.limits.kafka.auto_create_topics;
    let named = request.topics.iter().flatten().filter(|topic| creates && topic.topic_id.is_nil());
    let is_missing = |name: &TopicName| {
        matches!(
            client.topic(name, Some(Right::StreamManage), cx),
            Err(ResponseError::UnknownTopicOrPartition)
        )
    };
    let missing =
        Vec::from_iter(named.filter_map(|topic| topic.name.clone()).filter(is_missing).take(CREATED_MAX));
    if missing.is_empty() {
        return describe(request, version, &BTreeMap::new(), client, cx);
    }
    let kept = client.clone();
    topics::create_missing(missing, client, cx, move |refused, cx| {
        describe(request, version, &refused, &kept, cx)
    })
}

/// `refused` explains why topics were not created.
fn describe(
    request: MetadataRequest,
    version: i16,
    refused: &BTreeMap<StrBytes, ResponseError>,
    client: &Client,
    cx: &mut Cx<'_>,
) -> Step {
    let (env, routes) = (cx.core.env, &cx.core.env.routes);
    let Some(endpoint) = own_endpoint(cx) else { return Step::Close(NOT_REGISTERED) };
    let by_id = LazyCell::new(|| names_by_id(client, env));
    let resolve = |topic: MetadataRequestTopic| match topic.topic_id {
        id if id.is_nil() || version < 12 => Ok(topic.name.unwrap_or_default()),
        id => by_id.get(&id).cloned().ok_or(id),
    };
    let mut names: Vec<_> = match request.topics {
        Some(topics) => topics.into_iter().map(resolve).collect(),
        None => BTreeSet::from_iter(by_id.values()).into_iter().cloned().map(Ok).collect(),
    };
    dedup_by_key(&mut names, Result::clone);
    let topic = |name: Result<TopicName, Uuid>| {
        let mut topic = MetadataResponseTopic::default();
        let name = match name {
            Ok(name) => name,
            Err(id) => {
                return topic
                    .with_name(None)
                    .with_topic_id(id)
                    .with_error_code(ResponseError::UnknownTopicId.code());
            }
        };
        match client.topic(&name, None, cx) {
            Ok(route) => {
                topic.topic_id = topic_id(route.get().incarnation.0, &routes.cluster);
                topic.partitions = partitions(route.get(), &routes.cluster);
            }
            Err(error) => topic.error_code = refused.get(&name.0).unwrap_or(&error).code(),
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
        .with_controller_id(endpoint.id);
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = CLUSTER_OPERATIONS;
    }
    Step::respond(response)
}

pub(super) fn describe_cluster(request: &DescribeClusterRequest, cx: &Cx<'_>) -> Step {
    let cluster = &cx.core.env.routes.cluster;
    let Some(endpoint) = own_endpoint(cx) else { return Step::Close(NOT_REGISTERED) };
    let broker = |at: Endpoint| {
        DescribeClusterBroker::default().with_broker_id(at.id).with_host(at.host).with_port(at.port)
    };
    let mut response = DescribeClusterResponse::default()
        .with_cluster_id(text(&cluster.id))
        .with_controller_id(endpoint.id)
        .with_brokers(endpoints(cluster).map(broker).collect());
    response.error_code = match request.endpoint_type {
        BROKERS => 0,
        CONTROLLERS => ResponseError::MismatchedEndpointType.code(),
        _ => ResponseError::UnsupportedEndpointType.code(),
    };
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
        (Right::StreamRead, READ),
        (Right::StreamPublish, WRITE),
        (Right::StreamManage, CREATE | DELETE | ALTER | ALTER_CONFIGS),
    ];
    let granted = rights.into_iter().filter(|(right, _)| client.principal.stream(*right, name, ()).is_ok());
    granted.fold(0, |all, (_, bits)| all | bits | DESCRIBE | DESCRIBE_CONFIGS)
}
