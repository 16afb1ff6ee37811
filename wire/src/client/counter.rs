//! Counter requests and their response.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::declare::with_names;
use super::json;
use crate::id::{ProducerId, RequestId, Sequence};

with_names! {
    /// `counter_add`.
    pub struct CounterAdd<'a> [tenant_id, namespace, cache, key] {
        /// What to add.
        pub delta: i64,
        /// The request id, echoed in the response.
        pub request_id: RequestId,
        /// Private, `NUMBERED_WRITES`: the idempotent producer. Sent together with `sequence`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub producer_id: Option<ProducerId>,
        /// Private, `NUMBERED_WRITES`: the producer's sequence number on this shard, from 0.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub sequence: Option<Sequence>,
        /// Private, `QUEUES`: the deduplication id.
        #[serde(default, skip_serializing_if = "Option::is_none", with = "json::base64_opt")]
        pub id: Option<Bytes>,
    }

    /// `counter_get` and `counter_delete`.
    pub struct CounterGet<'a> [tenant_id, namespace, cache, key] {
        /// The request id, echoed in the response.
        pub request_id: RequestId,
    }
}

/// `counter_value`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterValue {
    /// The sum; absent when never written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<i64>,
    /// Private, `QUEUES`: nothing was written, and this is the result of an earlier request with the same id.
    #[serde(default, skip_serializing_if = "json::is_default")]
    pub duplicate: bool,
    /// The request id, echoed in the response.
    pub request_id: RequestId,
}
