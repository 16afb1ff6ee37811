//! The committed offsets of a group. Scope: one per loaded group.
//! Invariants: offsets belong to one incarnation of a stream, so a recreated topic starts without any; routes that lag never
//! hide stored offsets, because a client would reset its position; a stream that is merely missing from the catalog keeps
//! its offsets for as long as an idle group would.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use felix_control::{Action as Right, KafkaStreamOffsets};
use felix_kafka::ResponseError;
use felix_kafka::messages::offset_commit_request::OffsetCommitRequestPartition;
use felix_kafka::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use felix_kafka::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use felix_kafka::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopic};
use felix_kafka::messages::offset_fetch_response::{
    OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use felix_kafka::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse, TopicName,
};
use felix_runtime::clock::Tick;
use serde::{Deserialize, Serialize};

use super::coordinator::RETENTION;
use super::group::GroupAccess;
use crate::kafka::errors::code;
use crate::kafka::text;

const METADATA_BYTES_MAX: usize = 4 << 10;
/// The offsets of one group, which are stored as one value. JSON escapes can make metadata six times as long.
const BYTES_MAX: usize = 1 << 20;
/// What an offset counts as, apart from its metadata.
const OFFSET_BYTES: usize = 32;

/// [`KafkaOffsets`](felix_control::KafkaOffsets) with the leader epochs that clients have committed. Tools and older
/// brokers drop the epochs when they rewrite the value, so an epoch never outlives its offset.
#[derive(Default, Serialize, Deserialize)]
struct Stored {
    streams: BTreeMap<String, KafkaStreamOffsets>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    leader_epochs: BTreeMap<String, Epochs>,
}

/// By shard, where the epoch is not -1.
type Epochs = BTreeMap<u32, i32>;

impl Stored {
    fn of(&self, key: &str) -> Option<(&KafkaStreamOffsets, Option<&Epochs>)> {
        Some((self.streams.get(key)?, self.leader_epochs.get(key)))
    }
}

/// One group's committed offsets, by stream and partition.
#[derive(Default)]
pub(super) struct Commits {
    stored: Stored,
    bytes: usize,
    has_changed: bool,
    /// Since when the routes have lacked each incarnation with offsets.
    missing: BTreeMap<u64, Tick>,
}

impl Commits {
    pub(crate) fn restore(value: &[u8]) -> serde_json::Result<Commits> {
        let mut commits = Commits { stored: serde_json::from_slice(value)?, ..Commits::default() };
        commits.measure();
        Ok(commits)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The namespaces and names of the streams with offsets.
    pub(crate) fn streams(&self) -> impl Iterator<Item = (&str, &str)> {
        self.stored.streams.keys().filter_map(|key| key.split_once('/'))
    }

    pub(crate) fn renew(&mut self) {
        self.has_changed = true;
    }

    pub(crate) fn clear(&mut self) {
        *self = Commits { has_changed: true, ..Commits::default() };
    }

    /// The new value to store, if there is a change. `Some(None)` deletes it.
    pub(crate) fn take_change(&mut self) -> Option<Option<Bytes>> {
        let encode =
            || serde_json::to_vec(&self.stored).expect("maps of strings and numbers are JSON").into();
        std::mem::take(&mut self.has_changed).then(|| (!self.stored.streams.is_empty()).then(encode))
    }

    pub(crate) fn commit(
        &mut self,
        request: &OffsetCommitRequest,
        group_access: &GroupAccess<'_>,
        scratch: &mut String,
    ) -> OffsetCommitResponse {
        self.drop_deleted(group_access, scratch);
        let response = commit_response(request, |topic, partition| {
            let unknown = ResponseError::UnknownTopicOrPartition;
            let name @ (_, namespace, stream) =
                group_access.client.stream_name(topic, group_access.env).ok_or(unknown)?;
            if !group_access.may_use(namespace, stream) {
                return Err(ResponseError::TopicAuthorizationFailed);
            }
            let shard = partition.partition_index.cast_unsigned();
            let route = group_access
                .env
                .routes
                .stream(name, scratch)
                .filter(|route| route.is_durable() && shard < route.shards());
            self.set(format!("{namespace}/{stream}"), route.ok_or(unknown)?.incarnation.0, partition)
        });
        self.measure();
        response
    }

    pub(crate) fn fetch(
        &mut self,
        request: &OffsetFetchRequest,
        group_access: &GroupAccess<'_>,
        scratch: &mut String,
    ) -> OffsetFetchResponse {
        self.drop_deleted(group_access, scratch);
        let tenant = &*group_access.client.principal.tenant;
        let mut incarnation = |namespace: &str, stream: &str| {
            group_access
                .env
                .routes
                .stream((tenant, namespace, stream), scratch)
                .map(|route| route.incarnation.0)
        };
        let mut response = OffsetFetchResponse::default();
        let Some(topics) = &request.topics else {
            for ((namespace, stream), (key, stored)) in self.streams().zip(&self.stored.streams) {
                let is_shown = group_access.may_use(namespace, stream)
                    && incarnation(namespace, stream) == Some(stored.incarnation);
                if let Some(name) =
                    group_access.client.topic_name(namespace, stream, group_access.env).filter(|_| is_shown)
                {
                    let indexes = stored.offsets.keys().map(|shard| shard.cast_signed());
                    response.topics.push(fetched(TopicName(name.into()), indexes, Ok(self.stored.of(key))));
                }
            }
            return response;
        };
        let mut seen = BTreeSet::new();
        for topic in topics {
            let stored = match group_access.client.stream_name(&topic.name, group_access.env) {
                Some((_, namespace, stream)) if group_access.may_use(namespace, stream) => {
                    let stored = self.stored.of(&format!("{namespace}/{stream}"));
                    Ok(stored
                        .filter(|(stored, _)| incarnation(namespace, stream) <= Some(stored.incarnation)))
                }
                Some(_) => Err(ResponseError::TopicAuthorizationFailed),
                None => Ok(None),
            };
            let indexes =
                topic.partition_indexes.iter().copied().filter(|index| seen.insert((&topic.name, *index)));
            response.topics.push(fetched(topic.name.clone(), indexes, stored));
        }
        response
    }

    /// Deletes offsets, except in the streams that members have `subscribed` to.
    pub(crate) fn delete(
        &mut self,
        request: &OffsetDeleteRequest,
        group_access: &GroupAccess<'_>,
        subscribed: &[(&str, &str)],
    ) -> OffsetDeleteResponse {
        let mut response = OffsetDeleteResponse::default();
        for topic in &request.topics {
            let mut stored = match group_access.client.stream_name(&topic.name, group_access.env) {
                None => Err(ResponseError::UnknownTopicOrPartition),
                Some((_, namespace, stream)) if !group_access.may(Right::GroupManage, namespace, stream) => {
                    Err(ResponseError::TopicAuthorizationFailed)
                }
                Some((_, namespace, stream)) if subscribed.contains(&(namespace, stream)) => {
                    Err(ResponseError::GroupSubscribedToTopic)
                }
                Some((_, namespace, stream)) => {
                    Ok(self.stored.streams.get_mut(&format!("{namespace}/{stream}")))
                }
            };
            let mut partitions = Vec::new();
            for index in topic.partitions.iter().map(|partition| partition.partition_index) {
                if let Ok(Some(stored)) = &mut stored {
                    self.has_changed |= stored.offsets.remove(&index.cast_unsigned()).is_some();
                    stored.metadata.remove(&index.cast_unsigned());
                }
                partitions.push(
                    OffsetDeleteResponsePartition::default()
                        .with_partition_index(index)
                        .with_error_code(code(&stored)),
                );
            }
            response.topics.push(
                OffsetDeleteResponseTopic::default()
                    .with_name(topic.name.clone())
                    .with_partitions(partitions),
            );
        }
        self.stored.streams.retain(|_, stored| !stored.offsets.is_empty());
        self.measure();
        response
    }

    /// Drops the offsets of deleted streams. It causes no write of its own, so that reads work on a full disk.
    fn drop_deleted(&mut self, group_access: &GroupAccess<'_>, scratch: &mut String) {
        let (env, tenant) = (group_access.env, &*group_access.client.principal.tenant);
        let (missing, count) = (std::mem::take(&mut self.missing), self.stored.streams.len());
        self.stored.streams.retain(|key, &mut KafkaStreamOffsets { incarnation, .. }| {
            let (namespace, stream) = key.split_once('/').unwrap_or_default();
            let route = env.routes.stream((tenant, namespace, stream), scratch);
            if route.is_some_and(|route| route.incarnation.0 == incarnation) {
                return true;
            }
            let since = missing.get(&incarnation).copied().unwrap_or(env.now);
            self.missing.insert(incarnation, since);
            env.now < since + RETENTION && !env.routes.cluster.deleted_streams.contains(&incarnation)
        });
        if self.stored.streams.len() < count {
            self.measure();
        }
    }

    fn set(
        &mut self,
        key: String,
        incarnation: u64,
        partition: &OffsetCommitRequestPartition,
    ) -> Result<(), ResponseError> {
        let (shard, metadata) = (
            partition.partition_index.cast_unsigned(),
            partition.committed_metadata.as_deref().unwrap_or_default(),
        );
        let old = self.stored.streams.get(&key).filter(|stored| stored.offsets.contains_key(&shard));
        let old_bytes =
            old.map_or(0, |stored| OFFSET_BYTES + stored.metadata.get(&shard).map_or(0, String::len));
        let bytes = self.bytes.saturating_sub(old_bytes) + OFFSET_BYTES + metadata.len();
        if metadata.len() > METADATA_BYTES_MAX {
            return Err(ResponseError::OffsetMetadataTooLarge);
        } else if bytes > BYTES_MAX.max(self.bytes) {
            return Err(ResponseError::InvalidCommitOffsetSize);
        }
        let stored = self.stored.streams.entry(key.clone()).or_default();
        if stored.incarnation > incarnation {
            return Err(ResponseError::CoordinatorLoadInProgress);
        } else if stored.incarnation < incarnation {
            *stored = KafkaStreamOffsets { incarnation, ..KafkaStreamOffsets::default() };
            self.stored.leader_epochs.remove(&key);
        }
        if partition.committed_leader_epoch >= 0 {
            self.stored.leader_epochs.entry(key).or_default().insert(shard, partition.committed_leader_epoch);
        } else if let Some(epochs) = self.stored.leader_epochs.get_mut(&key) {
            epochs.remove(&shard);
        }
        stored.offsets.insert(shard, partition.committed_offset);
        stored.metadata.remove(&shard);
        stored.metadata.extend((!metadata.is_empty()).then(|| (shard, metadata.to_owned())));
        (self.bytes, self.has_changed) = (bytes, true);
        Ok(())
    }

    /// Also drops the epochs of removed offsets.
    fn measure(&mut self) {
        let Stored { streams, leader_epochs } = &mut self.stored;
        leader_epochs.retain(|key, epochs| {
            epochs
                .retain(|shard, _| streams.get(key).is_some_and(|stored| stored.offsets.contains_key(shard)));
            !epochs.is_empty()
        });
        let bytes = |(key, stored): (&String, &KafkaStreamOffsets)| {
            key.len()
                + stored.offsets.len() * OFFSET_BYTES
                + stored.metadata.values().map(String::len).sum::<usize>()
        };
        self.bytes = self.stored.streams.iter().map(bytes).sum();
    }
}

/// The response with the result that `commit` gives for each partition.
pub(super) fn commit_response(
    request: &OffsetCommitRequest,
    mut commit: impl FnMut(&str, &OffsetCommitRequestPartition) -> Result<(), ResponseError>,
) -> OffsetCommitResponse {
    let mut response = OffsetCommitResponse::default();
    for topic in &request.topics {
        let partition = |partition: &OffsetCommitRequestPartition| {
            let response =
                OffsetCommitResponsePartition::default().with_partition_index(partition.partition_index);
            response.with_error_code(code(&commit(&topic.name, partition)))
        };
        let partitions = topic.partitions.iter().map(partition).collect();
        response.topics.push(
            OffsetCommitResponseTopic::default().with_name(topic.name.clone()).with_partitions(partitions),
        );
    }
    response
}

/// One group of a request of version 8 or later, in the older form.
pub(super) fn single_fetch(group: &OffsetFetchRequestGroup) -> OffsetFetchRequest {
    OffsetFetchRequest::default().with_topics(group.topics.clone().map(|topics| {
        Vec::from_iter(topics.into_iter().map(|topic| {
            OffsetFetchRequestTopic::default()
                .with_name(topic.name)
                .with_partition_indexes(topic.partition_indexes)
        }))
    }))
}

/// The reverse for the response. Its memory is added to `bytes`.
pub(super) fn batched_topics(
    response: OffsetFetchResponse,
    bytes: &mut usize,
) -> Vec<OffsetFetchResponseTopics> {
    let mut partition = |partition: OffsetFetchResponsePartition| {
        *bytes += size_of_val(&partition) + partition.metadata.as_deref().map_or(0, str::len);
        OffsetFetchResponsePartitions::default()
            .with_partition_index(partition.partition_index)
            .with_committed_offset(partition.committed_offset)
            .with_committed_leader_epoch(partition.committed_leader_epoch)
            .with_metadata(partition.metadata)
            .with_error_code(partition.error_code)
    };
    Vec::from_iter(response.topics.into_iter().map(|topic| {
        OffsetFetchResponseTopics::default()
            .with_name(topic.name)
            .with_partitions(topic.partitions.into_iter().map(&mut partition).collect())
    }))
}

/// Version 1 has no error of its own, so every partition reports it too.
pub(super) fn fetch_failure(request: &OffsetFetchRequest, error: ResponseError) -> OffsetFetchResponse {
    let topics = request.topics.iter().flatten();
    let topics =
        topics.map(|topic| fetched(topic.name.clone(), topic.partition_indexes.iter().copied(), Err(error)));
    OffsetFetchResponse::default().with_error_code(error.code()).with_topics(topics.collect())
}

fn fetched(
    name: TopicName,
    indexes: impl Iterator<Item = i32>,
    stored: Result<Option<(&KafkaStreamOffsets, Option<&Epochs>)>, ResponseError>,
) -> OffsetFetchResponseTopic {
    let partition = |index: i32| {
        let (shard, (found, epochs)) = (index.cast_unsigned(), stored.unwrap_or(None).unzip());
        OffsetFetchResponsePartition::default()
            .with_partition_index(index)
            .with_error_code(code(&stored))
            .with_committed_offset(found.and_then(|found| found.offsets.get(&shard)).copied().unwrap_or(-1))
            .with_committed_leader_epoch(
                epochs.flatten().and_then(|all| all.get(&shard)).copied().unwrap_or(-1),
            )
            .with_metadata(Some(text(
                found.and_then(|found| found.metadata.get(&shard)).map_or("", String::as_str),
            )))
    };
    OffsetFetchResponseTopic::default().with_name(name).with_partitions(indexes.map(partition).collect())
}
