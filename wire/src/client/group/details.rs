//! The `group_details` extension, behind `Features::QUEUES`: reads or replaces a group's settings on one shard, and reports
//! its delayed and blocked records.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::jobs::{JobsRequest, JobsResponse};
use super::progress::{Progress, ProgressRequest};
use super::status::StatusRequest;
use crate::client::Earlier;
use crate::id::Offset;

/// The name of the extension, in requests and responses.
pub const NAME: &str = "group_details";

/// The request body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetailsRequest {
    /// The group and the shard.
    pub target: StatusRequest,
    /// Replaces the settings first. It needs permission to manage the group.
    pub set: Option<GroupOptions>,
    /// Apply `set` only if the shard has no settings. A consumer may do this on a shard that was added to the stream.
    #[serde(default)]
    pub inherit: bool,
    /// Exports or imports the state of the group's records instead. Only `progress` is then set in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressRequest>,
    /// Lists dead letters or cancels a record instead. Only `jobs` is then set in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jobs: Option<JobsRequest>,
}

/// The settings that are stored with a group. Absent values use the broker's defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct GroupOptions {
    /// At most one record per key is unsettled.
    pub ordered: bool,
    /// A dead letter blocks its key until it is redriven or discarded.
    pub block_on_dead_letter: bool,
    pub max_attempts: Option<u32>,
    pub visibility_ms: Option<u64>,
    /// The delay after the first nack that has none of its own. It doubles with each attempt.
    pub backoff_ms: Option<u64>,
    pub backoff_max_ms: Option<u64>,
}

impl GroupOptions {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The group's backoff, with `default` for the parts that are not set.
    #[must_use]
    pub fn backoff(&self, default: Backoff) -> Backoff {
        let first = self.backoff_ms.map_or(default.first, Duration::from_millis);
        let max = if self.backoff_ms.is_some() { Duration::MAX } else { default.max };
        Backoff { first, max: self.backoff_max_ms.map_or(max, Duration::from_millis) }
    }
}

/// A delay that doubles with each attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    /// The default, if neither the consumer nor its group sets one.
    pub const WORKER: Self = Self { first: Duration::from_secs(1), max: Duration::from_secs(300) };

    /// The delay after a failed attempt, counted from 1.
    #[must_use]
    pub fn delay(self, attempts: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(attempts.saturating_sub(1))).min(self.max)
    }
}

/// The response body.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    pub settings: GroupOptions,
    /// The group's position, if it has one.
    pub committed: Option<Offset>,
    /// The first redriven record or blocking dead letter. It holds its key even if it is below the position.
    pub first_dead_holder: Option<Offset>,
    /// The broker shortens longer nack delays to this.
    pub nack_delay_max_ms: u64,
    /// Records that the group has reached and that are not due yet.
    pub delayed: u64,
    /// When the first of them is due, in milliseconds since 1970.
    pub next_due_ms: Option<u64>,
    /// Records that wait for an earlier record with their key, or that a stalled group cannot reach.
    pub blocked: u64,
    /// The keys with the most blocked records, in descending order.
    pub blocking_keys: Vec<BlockingKey>,
    /// The group has as many delayed and blocked records as it can track, and reads no further.
    pub stalled: bool,
    /// The group is ordered, but no record that it has read on this shard has a key.
    pub lacks_keys: bool,
    /// The shard was added to the stream. It copies the group's settings and keeps each key in order by itself.
    #[serde(default)]
    pub follows_keys: bool,
    /// A record on an older shard that one of the blocked records waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<Earlier>,
    /// An older shard whose keys have not been read yet. The group delivers nothing here until they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awaited_shard: Option<u32>,
    /// The first record that can be delivered now, or that this connection or a member with a lease has claimed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_pending: Option<Offset>,
    /// This shard has no such group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing: bool,
    /// The response to [`DetailsRequest::progress`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The response to [`DetailsRequest::jobs`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jobs: Option<JobsResponse>,
}

/// A key whose unsettled record holds back others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BlockingKey {
    /// The first 64 bytes of the key, with invalid UTF-8 replaced.
    pub key: String,
    /// The record that holds the key.
    pub offset: Offset,
    /// The number of records that wait for it.
    pub blocked: u64,
}

impl BlockingKey {
    /// Describes a key.
    #[must_use]
    pub fn new(key: &[u8], offset: Offset, blocked: u64) -> Self {
        Self { key: String::from_utf8_lossy(key).into_owned(), offset, blocked }
    }
}
