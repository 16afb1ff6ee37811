//! Private additions to consumer groups, behind `Features::GROUP_STATUS`.
//!
//! The `group_status` extension reports what a consumer cannot learn from its polls: the stream's incarnation, the broker's
//! defaults and lost records. A group request may then name its stream as `name@incarnation`. The broker refuses such a
//! request once the stream has been recreated, so an old claim cannot settle a new record with the same offset.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::client::{Extension, Message, RawJson};
use crate::id::{Incarnation, Offset, RequestId, ShardIndex};

/// The name of the extension, in requests and responses.
pub const NAME: &str = "group_status";
/// The reason of the `stale_claim` refusal for a request that names another incarnation.
pub const STREAM_RECREATED: &str = "stream_recreated";

/// Larger bodies are not parsed. The longest list of claims fits.
const BODY_LEN_MAX: usize = 2 << 20;

/// The request body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusRequest {
    /// Tenant.
    pub tenant_id: String,
    /// Namespace.
    pub namespace: String,
    /// Stream.
    pub stream: String,
    /// Shard.
    pub shard: ShardIndex,
    /// Group.
    pub group: String,
}

/// The response body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusResponse {
    /// The stream's incarnation.
    pub incarnation: Incarnation,
    /// The state of the group on the requested shard.
    pub shard: ShardStatus,
}

/// The state of a group on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The oldest available offset.
    pub start: Offset,
    /// The default visibility timeout.
    pub visibility_ms: u64,
    /// Failed deliveries after which a record is dead-lettered.
    pub attempts_max: u32,
    /// Records from the group's position to the tail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Records that retention removed before the group finished them.
    pub lost_records: u64,
    /// Dead letters that retention removed.
    pub lost_dead_letters: u64,
    /// Where this broker process moved the group after finding it past the end of the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewound_to: Option<Offset>,
    /// The unfinished records by state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counts: Option<RecordCounts>,
}

/// A group's unfinished records on one shard, by state, and its dead letters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordCounts {
    /// Records that wait only for a consumer, and later ones that the group has not read yet.
    pub ready: u64,
    pub in_flight: u64,
    /// Records that are not due yet.
    pub delayed: u64,
    /// Records that wait for an earlier record with their key, or that a stalled group cannot reach.
    pub blocked: u64,
    pub dead_letters: u64,
    /// The time since the first ready record was appended or became due; 0 if none is ready. Absent until the broker has
    /// read that record.
    pub oldest_ready_age_ms: Option<u64>,
}

/// The encoded request or response of a group extension.
#[derive(Debug)]
pub struct Body(Option<Box<RawValue>>);

impl Body {
    /// Encodes a body.
    pub fn new(body: &impl Serialize) -> Self {
        Self(to_raw_value(body).ok())
    }

    /// The message that carries this body.
    #[must_use]
    pub fn message(&self, request_id: RequestId) -> Message<'_> {
        self.named(NAME, request_id)
    }

    /// The message of another group extension that carries this body.
    #[must_use]
    pub fn named(&self, name: &'static str, request_id: RequestId) -> Message<'_> {
        let body = self.0.as_deref().map(RawJson);
        Message::Extension(Extension { name: name.into(), request_id: Some(request_id), body })
    }
}

/// Decodes a request or response. Returns `None` for another extension or a malformed body.
#[must_use]
pub fn decode<T: DeserializeOwned>(message: &Extension<'_>) -> Option<(RequestId, T)> {
    decode_named(NAME, message)
}

/// Like [`decode`], for another group extension.
#[must_use]
pub fn decode_named<T: DeserializeOwned>(name: &str, message: &Extension<'_>) -> Option<(RequestId, T)> {
    let body = message.body.filter(|body| message.name == name && body.0.get().len() <= BODY_LEN_MAX)?;
    Some((message.request_id?, serde_json::from_str(body.0.get()).ok()?))
}

/// Decodes the response of a group extension. Returns `None` for any other message.
#[must_use]
pub fn read_response<T: DeserializeOwned>(
    name: &str,
    message: &Message<'_>,
) -> Option<(Option<RequestId>, T)> {
    let Message::Extension(message) = message else { return None };
    decode_named(name, message).map(|(id, body)| (Some(id), body))
}

/// Names one incarnation of a stream. Stream names never contain `@`.
#[must_use]
pub fn pinned_name(stream: &str, incarnation: Incarnation) -> String {
    format!("{stream}@{}", incarnation.0)
}

/// The inverse of [`pinned_name`]. Any other name is returned whole.
#[must_use]
pub fn split_pinned_name(name: &str) -> (&str, Option<Incarnation>) {
    name.split_once('@')
        .and_then(|(stream, number)| Some((stream, Some(Incarnation(number.parse().ok()?)))))
        .unwrap_or((name, None))
}
