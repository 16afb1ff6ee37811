//! Atomic commits and keyed state.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use crate::id::{Offset, ProducerId, RequestId, Sequence, ShardIndex};

with_names! {
    /// `commit`.
    pub struct Commit<'a> [tenant_id, namespace, stream] {
        /// Routes like a publish key.
        #[serde(with = "json::base64_bytes")]
        pub entity_key: Bytes,
        /// The record.
        #[serde(with = "json::base64_bytes")]
        pub event: Bytes,
        /// State changes, applied in order.
        #[serde(default, deserialize_with = "json::or_default", borrow)]
        pub changes: Vec<Change<'a>>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// Where the commit must land.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub expected_offset: Option<Offset>,
        /// Explicit shard instead of `entity_key`'s.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub shard: Option<ShardIndex>,
        /// Private, `NUMBERED_WRITES`: the idempotent producer. Sent together with `sequence`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub producer_id: Option<ProducerId>,
        /// Private, `NUMBERED_WRITES`: the producer's sequence number on this shard, from 0.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub sequence: Option<Sequence>,
        /// Private, `QUEUES`: the deduplication id.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "json::base64_opt")]
        pub id: Option<Bytes>,
        /// Private: the shard count by which the client chose the entity's shard, and so the sequence number. The
        /// commit goes to that shard, which recognizes a retry and otherwise responds with `stale_width` if the stream
        /// has grown.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub routed_shards: Option<u32>,
    }
}

/// One change of keyed state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Change<'a> {
    /// Sets a key.
    Put {
        /// Key.
        #[serde(borrow)]
        key: Cow<'a, str>,
        /// Value.
        #[serde(with = "json::base64_bytes")]
        value: Bytes,
    },
    /// Removes a key.
    Delete {
        /// Key.
        #[serde(borrow)]
        key: Cow<'a, str>,
    },
}

/// `commit_ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitOk {
    /// The request id, echoed in the response.
    pub request_id: RequestId,
    /// The commit's offset, also the version of what it wrote.
    pub offset: Offset,
    /// Private, `QUEUES`: nothing was written, and this is the result of an earlier request with the same id.
    #[serde(default, skip_serializing_if = "json::is_default")]
    pub duplicate: bool,
    /// Private, `QUEUES`: the shard of that request, if the entity has since moved to an added shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
}

with_names! {
    /// `state_get`.
    pub struct StateGet<'a> [tenant_id, namespace, stream] {
        /// Routes like a publish key.
        #[serde(with = "json::base64_bytes")]
        pub entity_key: Bytes,
        /// Key.
        #[serde(borrow)]
        pub key: Cow<'a, str>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// Explicit shard instead of `entity_key`'s.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub shard: Option<ShardIndex>,
    }
}

/// `state_value`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateValue {
    /// The value; none is written as null and must be present.
    #[serde(with = "json::base64_opt")]
    pub value: Option<Bytes>,
    /// Offset of the commit that wrote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Offset of the last commit the response reflects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<u64>,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}
