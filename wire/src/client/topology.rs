//! Requests about brokers, shard counts and shard owners.
//!
//! After `{"type":"extension","name":"watch_leaders"}`, the broker sends the same message back at once, and again whenever a
//! broker or a shard's leader changes, until the client finishes the stream. The client then repeats `topology` and
//! `shard_owners`. A connection has one such stream. A lone broker gives no address in `shard_owners`, and to a client with
//! `POSITIONS` it names no node in either reply.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::{Extension, Message, json};
use crate::compression::Codec;
use crate::id::{CoreId, Generation, RequestId, ShardIndex};
use crate::routing::Growth;
use crate::routing::KeyMapping;

/// The reason of a `stale_width` error from a shard whose stream has gained shards. For an idempotent publish, it also
/// means that no earlier attempt was written.
pub const SHARDS_ADDED: &str = "shards_added";

/// The name of the [`watch_leaders`] extension.
pub const WATCH_LEADERS: &str = "watch_leaders";

/// A request for notices of failovers, and also each notice. The broker sends one at once, and one whenever a broker or
/// a shard's leader changes, or a stream gains shards or changes its compression, until the client finishes the stream.
/// The stream should carry no other requests.
pub fn watch_leaders() -> Message<'static> {
    Message::Extension(Extension { name: WATCH_LEADERS.into(), request_id: None, body: None })
}

/// `topology_view`: the client keeps its seeds, so an empty list is fine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyView<'a> {
    /// Brokers by their client address.
    #[serde(borrow)]
    pub brokers: Vec<Broker<'a>>,
}

/// One broker of a `topology_view`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Broker<'a> {
    /// Node id.
    #[serde(borrow)]
    pub node_id: Cow<'a, str>,
    /// Client address `host:port`.
    #[serde(borrow)]
    pub addr: Cow<'a, str>,
}

with_names! {
    /// `stream_shards`.
    pub struct StreamShards<'a> [tenant_id, namespace, stream] {
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `stream_shards_view`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamShardsView {
    /// The stream's shard count. An unknown stream gets 0, not an error.
    pub shards: u32,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
    /// How keys map to shards; left out for `Modulo`.
    #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "KeyMapping::is_modulo")]
    pub routing: KeyMapping,
    /// Private, `POSITIONS`: whether the stream is on disk. Left out when the stream is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durable: Option<bool>,
    /// Private, `SHARD_GROWTH`: how the stream came to have `shards` shards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub growth: Vec<Growth>,
    /// Private, `LZ4` or `ZSTD`: the stream's codec, if the client offered that codec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Codec>,
    /// Private, `POSITIONS`: the name of the stream's codec, if the client did not offer that codec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_codec: Option<String>,
}

with_names! {
    /// `cache_shards`.
    pub struct CacheShards<'a> [tenant_id, namespace, cache] {
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `cache_shards_view`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheShardsView {
    /// The cache's shard count; 0 for an unknown cache.
    pub shards: u32,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// Whether a name refers to a stream or a cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardKind {
    /// A stream.
    Stream,
    /// A cache with its counters.
    Cache,
}

with_names! {
    /// `shard_owners`.
    pub struct ShardOwners<'a> [tenant_id, namespace] {
        /// Stream or cache.
        #[serde(borrow)]
        pub name: Cow<'a, str>,
        /// Which kind of name.
        pub kind: ShardKind,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `shard_owners_view`: one entry per shard in shard order, none for an unknown name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardOwnersView<'a> {
    /// The entries.
    #[serde(borrow)]
    pub owners: Vec<ShardOwner<'a>>,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// One entry of a `shard_owners_view`. Without node and address the client stays on its connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardOwner<'a> {
    /// Which shard.
    pub shard: ShardIndex,
    /// Who owns it.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
    pub node_id: Option<Cow<'a, str>>,
    /// Its client address `host:port`.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
    pub addr: Option<Cow<'a, str>>,
    /// Generation of that ownership, 0 outside a cluster.
    pub generation: Generation,
    /// Why the shard is unavailable.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
    pub unavailable: Option<Cow<'a, str>>,
    /// Private, `CORE_HINTS`: the owner's core that has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub core: Option<CoreId>,
}
