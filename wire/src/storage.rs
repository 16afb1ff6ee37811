//! What brokers report about their volumes and logs, inside the documents of `control`. Scope: values.

use serde::{Deserialize, Serialize};

/// What is wrong with one broker's logs of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ShardFault {
    pub kind: StorageFault,
    /// An index into the report's `volumes`, if the logs are on one.
    pub volume: Option<u16>,
}

/// What is wrong with a log or a volume, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StorageFault {
    /// The broker lacks the storage that holds the log.
    Missing,
    /// The log is too damaged to be served.
    Refused,
    /// A write or sync failed, so the log is read-only until the broker restarts.
    Stopped,
    /// A disk operation has been in flight for over 5 s.
    Stalled,
    Full,
    /// Files cannot be created, although the volume has space.
    Unwritable,
    /// Some records, or the consumer groups, are damaged.
    Damaged,
    /// Reads have failed in the last few seconds.
    Unreadable,
    /// A fault that only a newer broker knows.
    #[serde(other)]
    Other,
}

/// One of a broker's storage directories.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeSample {
    pub path: String,
    /// Absent until it has been measured.
    pub free_bytes: Option<u64>,
    pub total_bytes: u64,
    /// The broker's `disk_low`. Writes stop below this much free space, and resume at twice as much.
    pub low_bytes: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<StorageFault>,
    /// How long its oldest disk operation has been in flight.
    #[serde(default)]
    pub waiting_ms: u64,
}

impl VolumeSample {
    /// The bytes that new logs may use: none if it has a fault, and otherwise those beyond twice `disk_low`.
    pub fn room_bytes(&self) -> Option<u64> {
        let room = self.free_bytes.map(|free| free.saturating_sub(self.low_bytes.saturating_mul(2)));
        if self.fault.is_some() { Some(0) } else { room }
    }
}

/// An item of `GET /v1/volumes`, as its broker last reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeView {
    pub node_id: String,
    pub path: String,
    /// `ok`, `filling`, `low`, `full`, `stalled`, `unwritable`, or `unknown` while its broker is down.
    pub state: String,
    /// The size of its file system.
    pub total_bytes: u64,
    pub free_bytes: Option<u64>,
    /// The size of the shards on it.
    pub shard_bytes: u64,
    pub leaders: usize,
    /// Includes the shards that its broker leads.
    pub replicas: usize,
    /// When it will refuse writes. Absent unless its free space has been falling for six minutes.
    pub full_in_seconds: Option<u64>,
}

/// The term of a log's last batch, and its end offset. The greater of two is the better log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LogTail {
    pub term: u64,
    pub end: u64,
}
