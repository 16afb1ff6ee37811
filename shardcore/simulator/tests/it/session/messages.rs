//! The requests that several tests send. They name the simulation's tenant and namespace, and the stream or cache `s`.

use felix_wire::client::{
    CacheDelete, CacheGet, CachePut, CacheShards, CounterAdd, ShardKind, ShardOwners, StartPosition,
    Subscribe,
};
use felix_wire::id::{ProducerId, Sequence, ShardIndex};

use super::*;

pub fn put(request: u64, key: &str, value: &[u8]) -> Message<'static> {
    Message::CachePut(CachePut {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        cache: "s".into(),
        key: key.to_owned().into(),
        value: Bytes::copy_from_slice(value),
        request_id: Some(RequestId(request)),
        ttl_ms: None,
    })
}

pub fn get(request: u64, cache: &str, key: &str) -> Message<'static> {
    Message::CacheGet(CacheGet {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        cache: cache.to_owned().into(),
        key: key.to_owned().into(),
        request_id: Some(RequestId(request)),
    })
}

pub fn delete(request: u64, key: &str) -> Message<'static> {
    Message::CacheDelete(CacheDelete {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        cache: "s".into(),
        key: key.to_owned().into(),
        request_id: Some(RequestId(request)),
    })
}

pub fn add(
    request: u64,
    key: &str,
    delta: i64,
    producer: Option<u64>,
    sequence: Option<u64>,
) -> Message<'static> {
    Message::CounterAdd(CounterAdd {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        cache: "s".into(),
        key: key.to_owned().into(),
        delta,
        request_id: RequestId(request),
        producer_id: producer.map(ProducerId),
        sequence: sequence.map(Sequence),
        id: None,
    })
}

pub fn cache_shards(request: u64) -> Message<'static> {
    Message::CacheShards(CacheShards {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        cache: "s".into(),
        request_id: RequestId(request),
    })
}

pub fn cache_owners(request: u64) -> Message<'static> {
    Message::ShardOwners(ShardOwners {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        name: "s".into(),
        kind: ShardKind::Cache,
        request_id: RequestId(request),
    })
}

pub fn publish_width(shards: u32, routing: KeyMapping) -> Message<'static> {
    Message::PublishWidth(PublishWidth {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: "s".into(),
        shards,
        routing,
    })
}

pub fn subscribe(start: Option<StartPosition>, shard: Option<u32>) -> Message<'static> {
    Message::Subscribe(Subscribe {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: "s".into(),
        subscription_id: None,
        queue_capacity: None,
        start,
        shard: shard.map(ShardIndex),
    })
}
