//! JSON publishes, their responses, and the declaration of a shard count. Payloads of a batch are decoded straight into
//! one record run.
//! Not here: the binary forms (`publish_frame`, `publish_ack`).
//!
//! Deduplication ids need `Features::QUEUES`.
//! `counter_add` and `commit` take a base64 `id` in their JSON form. The response to a repeat has `duplicate: true`, and the
//! repeat uses no sequence number.
//!
//! A record's id is its last `felix-id` header. A batch with duplicates is acknowledged by the JSON message
//! `publish_duplicates`, with `request_id` and `duplicates: {base, records: [{index, offset}]}`. The other records start at
//! `base`. If `base` is null, nothing was stored and the shard still expects the batch's sequence number. An `offset` is null
//! if the id expired between two attempts.
//!
//! A keyed publish is routed by the count in `publish_width`. If the stream has gained shards since, a retry that the old
//! shard has stored is acknowledged, and anything else gets `stale_width`. The reason `shards_added` proves that no attempt
//! was stored, so the client may send those records to another shard.
//!
//! An idempotent publish to an in-memory stream gets `invalid_request` with the reason `not_durable`.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use super::publish_frame::AckMode;
use super::records::Records;
use crate::error_code::{ErrorCode, ErrorDetail, RetryClass};
use crate::id::{Offset, ProducerId, RequestId, Sequence, ShardIndex};
use crate::routing::KeyMapping;

/// The member `ack`. Absent and `None` both mean that no ack is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AckRequest {
    /// No ack.
    None,
    /// An ack for the message.
    PerMessage,
    /// An ack for the batch.
    PerBatch,
}

impl AckRequest {
    /// The mode, if an ack is requested.
    #[must_use]
    pub const fn mode(self) -> Option<AckMode> {
        match self {
            Self::None => None,
            Self::PerMessage => Some(AckMode::PerMessage),
            Self::PerBatch => Some(AckMode::PerBatch),
        }
    }
}

with_names! {
    /// `publish`.
    pub struct Publish<'a> [tenant_id, namespace, stream] {
        /// The record.
        #[serde(with = "json::base64_bytes")]
        pub payload: Bytes,
        /// Routing key; the empty key is a key.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "json::base64_opt")]
        pub key: Option<Bytes>,
        /// Explicit shard instead of a key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub shard: Option<ShardIndex>,
        /// The request id, required if an ack is requested.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub request_id: Option<RequestId>,
        /// Whether an ack is requested.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub ack: Option<AckRequest>,
    }

    /// `publish_batch`.
    pub struct PublishBatch<'a> [tenant_id, namespace, stream] {
        /// The records.
        #[serde(with = "json::base64_records")]
        pub payloads: Records,
        /// Routing key of the whole batch; the empty key is a key.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "json::base64_opt")]
        pub key: Option<Bytes>,
        /// Explicit shard instead of a key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub shard: Option<ShardIndex>,
        /// The request id, required if an ack is requested.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub request_id: Option<RequestId>,
        /// Whether an ack is requested.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub ack: Option<AckRequest>,
    }
}

/// `publish_ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishOk {
    /// The request id, echoed in the response.
    pub request_id: RequestId,
    /// Offset of the first record; only to a client with `Flags::ACK_OFFSET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<Offset>,
}

/// `publish_error`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishError<'a> {
    /// The request id, echoed in the response.
    pub request_id: RequestId,
    /// A human-readable message.
    #[serde(borrow)]
    pub message: Cow<'a, str>,
    /// Sent only to clients that offered `ERROR_CODES`, as are the next two fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<ErrorCode>,
    /// What the client may do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryClass>,
    /// Machine-readable details.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<ErrorDetail>,
}

with_names! {
    /// `publish_width`: the following keyed batches to this stream were routed by this shard count and mapping. It has
    /// no response.
    pub struct PublishWidth<'a> [tenant_id, namespace, stream] {
        /// The shard count that the client knows.
        pub shards: u32,
        /// Mapping the client knows; left out for `Modulo`.
        #[serde(default, deserialize_with = "json::or_default", skip_serializing_if = "KeyMapping::is_modulo")]
        pub routing: KeyMapping,
    }
}

/// `producer_init`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerInit {
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}

/// `producer_init_ok`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerInitOk {
    /// The request id, echoed in the response.
    pub request_id: RequestId,
    /// A random id.
    pub producer_id: ProducerId,
}

with_names! {
    /// `publish_idempotent`.
    pub struct PublishIdempotent<'a> [tenant_id, namespace, stream] {
        /// The records.
        #[serde(with = "json::base64_records")]
        pub payloads: Records,
        /// Routing key of the whole batch.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "json::base64_opt")]
        pub key: Option<Bytes>,
        /// Explicit shard instead of a key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub shard: Option<ShardIndex>,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// The producer.
        pub producer_id: ProducerId,
        /// The batch's sequence number on its shard, from 0.
        pub sequence: Sequence,
    }

    /// `publish_if`: accepted only when the shard's tail is at `expected_offset`.
    pub struct PublishIf<'a> [tenant_id, namespace, stream] {
        /// The records.
        #[serde(with = "json::base64_records")]
        pub payloads: Records,
        /// Routing key of the whole batch.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "json::base64_opt")]
        pub key: Option<Bytes>,
        /// Explicit shard instead of a key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub shard: Option<ShardIndex>,
        /// Where the batch must begin.
        pub expected_offset: Offset,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// Also requires that the batch directly follows this writer's previous batch or its claim. An empty batch is a
        /// claim: it replaces the shard's writer and returns the next offset. It needs the binary form, `shard`, and
        /// entries as records.
        #[serde(skip)]
        pub writer: Option<std::num::NonZeroU64>,
    }
}

/// `publish_refused`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishRefused<'a> {
    /// The request id, echoed in the response.
    pub request_id: RequestId,
    /// The reason.
    #[serde(borrow)]
    pub reason: RefusalReason<'a>,
    /// A human-readable message.
    #[serde(borrow)]
    pub message: Cow<'a, str>,
}

/// Why an idempotent or conditional publish was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalReason<'a> {
    /// An earlier batch is missing.
    SequenceGap {
        /// The next sequence the shard expects.
        expected: Sequence,
    },
    /// A non-zero sequence from a producer the shard does not know.
    UnknownProducer,
    /// The batch is too old to check for duplicates.
    SequenceExpired,
    /// The sequence number was already used with different payloads.
    SequenceReused,
    /// The tail is not at the expected offset.
    OffsetMismatch {
        /// The actual tail.
        tail: Offset,
    },
    /// Another broker leads.
    NotLeader {
        /// The leader.
        #[serde(borrow)]
        node_id: Cow<'a, str>,
        /// Its client address `host:port`, when published.
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "json::opt_text")]
        #[serde(borrow)]
        addr: Option<Cow<'a, str>>,
    },
}

/// `publish_duplicates`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishDuplicates {
    /// The publish that it acknowledges.
    pub request_id: RequestId,
    /// What was left out.
    pub duplicates: Duplicates,
}

/// The records of a batch that were left out because they repeat an id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duplicates {
    /// The first offset of the other records. If there are none, the batch has not used up its sequence number.
    pub base: Option<Offset>,
    /// In batch order.
    pub records: Vec<Duplicate>,
}

/// A record that repeats an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duplicate {
    /// Its place in the batch, from 0.
    pub index: u32,
    /// The offset of the original. `None` if the id expired between two attempts of the batch, or is on another shard.
    pub offset: Option<Offset>,
    /// The original, if it is on a shard that had the key before this one was added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier: Option<Earlier>,
}

/// A record on a shard that had its key before shards were added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Earlier {
    pub shard: u32,
    pub offset: Offset,
}
