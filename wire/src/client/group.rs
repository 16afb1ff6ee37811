//! Consumer groups. One shard of one stream per request.

pub mod claims;
pub mod details;
pub mod jobs;
pub mod progress;
pub mod status;

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use super::subscribe::StartPosition;
use crate::id::{ClaimToken, HolderId, LeaseId, Offset, RequestId, ShardIndex};

with_names! {
    /// `group_poll`.
    pub struct GroupPoll<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Group.
        #[serde(borrow)]
        pub group: Cow<'a, str>,
        /// The maximum number of records.
        pub max_records: u32,
        /// How long to wait for the first, milliseconds.
        #[serde(default, deserialize_with = "json::or_default")]
        pub wait_ms: u64,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// Name of the member, 1 to 128 bytes.
        #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
        pub consumer: Option<Cow<'a, str>>,
        /// Release the claims that this member holds through other connections.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub reclaim: bool,
        /// The visibility timeout in milliseconds; 0 uses the default.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub visibility_ms: u64,
        /// Private, `GROUP_LEASES`: the shard lease that the request is sent under.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub lease: Option<LeaseId>,
        /// Private, `QUEUES`: the worker will report these claims through [`claims`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub holder: Option<HolderId>,
        /// Private: a random number that tells this poll's claims from all others on the same records.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub token: Option<ClaimToken>,
    }
}

/// `group_records`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecords<'a> {
    /// Claimed records, possibly none.
    #[serde(borrow)]
    pub records: Vec<GroupRecord<'a>>,
    /// The payloads are entries. Only the binary form says so, with an envelope (`annotated`).
    #[serde(skip)]
    pub annotated: bool,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// One claimed record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRecord<'a> {
    /// Its offset.
    pub offset: Offset,
    /// Its bytes.
    #[serde(with = "json::base64_bytes")]
    pub payload: Bytes,
    /// Which delivery this is, from 1.
    #[serde(default, deserialize_with = "json::or_default")]
    pub attempts: u32,
    /// Offsets right before it without a record; to a client that offered `GROUP_SKIPPED`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped_before: Option<u64>,
    /// Who published it; to a client that offered `GROUP_PUBLISHER`.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
    pub publisher: Option<Cow<'a, str>>,
    /// Append time, microseconds since 1970; to a client that offered `RECORD_TIMESTAMPS`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timestamp_micros: Option<u64>,
}

with_names! {
    /// `group_ack`, `group_dead_letter`, `group_discard`, `group_redrive`: a request about one record.
    pub struct GroupOffset<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Group.
        #[serde(borrow)]
        pub group: Cow<'a, str>,
        /// Which record.
        pub offset: Offset,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// Private, `GROUP_LEASES`: the shard lease that the request is sent under.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub lease: Option<LeaseId>,
        /// Private, `GROUP_RANGES`, only for `group_ack`: acknowledges this many records from `offset`, 1 to 1,000,
        /// atomically. Defaults to 1.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub count: Option<u32>,
        /// Private, for `group_ack` and `group_dead_letter`: applies only to the claim of this delivery; 0 applies to
        /// any.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub attempts: u32,
        /// Private: applies only to a claim of the poll with this token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub token: Option<ClaimToken>,
        /// Private, for `group_dead_letter`: why the record failed.
        #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
        pub reason: Option<Cow<'a, str>>,
    }

    /// `group_dead_letters`, `group_describe`, `group_delete`: a request about the group.
    pub struct GroupRequest<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Group.
        #[serde(borrow)]
        pub group: Cow<'a, str>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }

    /// `group_nack`.
    pub struct GroupNack<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Group.
        #[serde(borrow)]
        pub group: Cow<'a, str>,
        /// Which record.
        pub offset: Offset,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// The delay before redelivery, in milliseconds.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub delay_ms: u64,
        /// Applies only to the claim of this delivery; 0 applies to the current claim.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub attempts: u32,
        /// Private, `GROUP_LEASES`: the shard lease that the request is sent under.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub lease: Option<LeaseId>,
        /// Private: the consumer never saw the record, so the attempt does not count. Brokers that lack this field
        /// still count it.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub unread: bool,
        /// Private: applies only to a claim of the poll with this token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub token: Option<ClaimToken>,
        /// Private: what a `delay_ms` of 0 means. With `true`, the group's backoff or else the default one. With
        /// `false`, no delay. If absent, the group's backoff or else no delay.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub backoff: Option<bool>,
        /// Private: why the attempt failed. It is stored if the record becomes a dead letter.
        #[serde(borrow, default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
        pub reason: Option<Cow<'a, str>>,
    }

    /// `group_extend`.
    pub struct GroupExtend<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Group.
        #[serde(borrow)]
        pub group: Cow<'a, str>,
        /// Which record.
        pub offset: Offset,
        /// Applies only to the claim of this delivery.
        pub attempts: u32,
        /// How much longer, milliseconds from now.
        pub extend_ms: u64,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// Private, `GROUP_LEASES`: the shard lease that the request is sent under.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub lease: Option<LeaseId>,
        /// Private: applies only to a claim of the poll with this token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub token: Option<ClaimToken>,
    }
}

/// `group_extended`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupExtended {
    /// How long the claim holds from now, milliseconds.
    pub visible_ms: u64,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// `group_dead_letter_list`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDeadLetterList {
    /// Offsets, lowest first.
    pub offsets: Vec<Offset>,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

with_names! {
    /// `group_seek`.
    pub struct GroupSeek<'a> [tenant_id, namespace, stream] {
        /// Shard.
        pub shard: ShardIndex,
        /// Group.
        #[serde(borrow)]
        pub group: Cow<'a, str>,
        /// The new position.
        pub start: StartPosition,
        /// Only when the group has no position yet.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "json::is_default")]
        pub if_new: bool,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `group_position`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupPosition {
    /// The position now.
    pub offset: Offset,
    /// Whether the request moved it.
    pub moved: bool,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// `group_info`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupInfo {
    /// Everything below is finished; absent for a group without a position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<Offset>,
    /// The shard's tail.
    pub tail: Offset,
    /// Records claimed now.
    pub in_flight: u64,
    /// Records awaiting redelivery.
    pub owed: u64,
    /// Records on the dead letter list.
    pub dead_letters: u64,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// `group_deleted`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupDeleted {
    /// Whether the group existed.
    pub existed: bool,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}
