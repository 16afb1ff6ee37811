//! Measuring and trimming one shard of a stream, behind `Features::STREAM_EXTENT`.
//!
//! These requests go to the shard's leader, and also work on in-memory streams.
//!
//! `shard_stats` needs permission to subscribe or manage. One request reads about 4 MiB of the log at most, so repeat it
//! from `next_offset` until that reaches `end` or `tail`. `remaining_records` is an upper bound.
//!
//! `stream_trim` needs permission to manage. `stream_trimmed` is sent when a majority has synced a start with no record
//! left below `before`. The start stays below `before` if only unused offsets lie between them. An offset past the end
//! gets `invalid_request`. A trim whose outcome is unknown can be repeated. Its `state` says which values of commits
//! stay: `keep` for all, `remaining` for those that the remaining log has, and `purge`, the default, for those put from
//! `before` on.

use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use crate::id::{Offset, RequestId, ShardIndex};

with_names! {
    /// `shard_stats`. It also counts the records in `from..end`, which is empty by default.
    pub struct ShardStats<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// The first offset to count.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub from: Offset,
        /// Stop counting before this offset.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub end: Offset,
        /// Stop counting after this many records.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub max_records: Option<u64>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `shard_stats_info`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatsInfo {
    /// The oldest available offset.
    pub start: Offset,
    /// One past the last committed record.
    pub tail: Offset,
    /// Bytes stored for the records, including their headers.
    pub bytes: u64,
    /// What `bytes` would be without compression; absent for an in-memory stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompressed_bytes: Option<u64>,
    /// The size of the leader's segment files; absent for an in-memory stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    /// Bytes in the object store; absent unless the stream is tiered and its manifest is loaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote_bytes: Option<u64>,
    /// Local bytes that the object store does not have yet; absent unless the stream is tiered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_lag_bytes: Option<u64>,
    /// The records from `from` to the tail, counted without reading the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_records: Option<u64>,
    /// Records counted. One response covers a few megabytes of the log at most.
    pub records: u64,
    /// Where counting continues.
    pub next_offset: Offset,
    /// The request that this responds to.
    pub request_id: RequestId,
}

with_names! {
    /// `stream_trim`.
    pub struct StreamTrim<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Remove every record below this offset.
        pub before: Offset,
        /// What happens to the commit state.
        #[serde(default, skip_serializing_if = "json::is_default")]
        pub state: TrimState,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// What a trim does to commit state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrimState {
    /// Deletes the values that the removed commits have put.
    #[default]
    Purge,
    /// Keeps every value.
    Keep,
    /// Keeps the values that the remaining log has. A restore uses it to repeat the original's removals.
    Remaining,
}

/// `stream_trimmed`: the new start is durable, and on a majority of the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamTrimmed {
    /// The oldest available offset.
    pub start: Offset,
    /// The request that this responds to.
    pub request_id: RequestId,
}
