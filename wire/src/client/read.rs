//! Reading a log without a subscription.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use crate::id::{Offset, RequestId, ShardIndex};

with_names! {
    /// `offset_for_time`.
    pub struct OffsetForTime<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Microseconds since 1970.
        pub at_micros: u64,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `offset_value`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetValue {
    /// First record appended at or after; absent when there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<Offset>,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

with_names! {
    /// `stream_read`: committed records only, no waiting.
    pub struct StreamRead<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// First offset wanted.
        pub from: Offset,
        /// The exclusive end offset.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub end: Option<Offset>,
        /// At most this many records; 0 is the broker's limit.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub max_records: u32,
        /// At most this many payload bytes; 0 is the broker's limit.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub max_bytes: u64,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `stream_records`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamRecords<'a> {
    /// The page.
    #[serde(borrow)]
    pub records: Vec<StreamRecord<'a>>,
    /// The payloads are entries. Only the binary form says so, with an envelope (`annotated`).
    #[serde(skip)]
    pub annotated: bool,
    /// Where the next page begins.
    pub next_offset: Offset,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// One record of a page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamRecord<'a> {
    /// Its offset.
    pub offset: Offset,
    /// Its bytes.
    #[serde(with = "json::base64_bytes")]
    pub payload: Bytes,
    /// Who published it.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
    pub publisher: Option<Cow<'a, str>>,
    /// Append time, microseconds since 1970.
    pub timestamp_micros: u64,
}
