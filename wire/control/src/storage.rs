//! What brokers report about their volumes and logs, inside the documents of `control`. Scope: values.

use serde::{Deserialize, Serialize};

use super::{AssignmentKey, ShardRef};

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
    /// Compaction keeps failing. Reads and writes work.
    Uncompacted,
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
    /// Empty if it has none yet, or the broker is older.
    #[serde(default)]
    pub id: String,
    /// A write to it has failed, so it gets no new logs until the broker restarts.
    #[serde(default)]
    pub failed: bool,
    /// Its drive was not mounted, or its directory was gone, when the broker started. It is also `failed`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub absent: bool,
    /// The broker knows that it is being drained.
    #[serde(default)]
    pub draining: bool,
    /// Its logs, including those that no shard uses.
    #[serde(default)]
    pub logs: u32,
    /// Absent if the scrub is disabled, or the broker is older.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<ScrubProgress>,
}

/// How far the background check of a volume's checksums is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ScrubProgress {
    /// The size of the logs, and the part that the current pass has yet to check.
    pub total_bytes: u64,
    pub remaining_bytes: u64,
    /// The longest time for which any log has had no complete pass.
    pub age_seconds: u64,
    /// That time exceeds the broker's `scrub_period_seconds`.
    pub overdue: bool,
}

impl ScrubProgress {
    /// Combines the progress of two cores.
    #[must_use]
    pub fn merge(self, other: ScrubProgress) -> ScrubProgress {
        ScrubProgress {
            total_bytes: self.total_bytes + other.total_bytes,
            remaining_bytes: self.remaining_bytes + other.remaining_bytes,
            age_seconds: self.age_seconds.max(other.age_seconds),
            overdue: self.overdue || other.overdue,
        }
    }
}

impl VolumeSample {
    /// The bytes that new logs may use: none if it is faulty or draining, and otherwise those beyond twice `disk_low`.
    pub fn room_bytes(&self) -> Option<u64> {
        let room = self.free_bytes.map(|free| free.saturating_sub(self.low_bytes.saturating_mul(2)));
        if self.fault.is_some() || self.failed || self.draining { Some(0) } else { room }
    }
}

/// An item of `GET /v1/volumes`, as its broker last reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeView {
    pub node_id: String,
    pub path: String,
    /// `ok`, `filling`, `low`, `full`, `stalled`, `unwritable`, `failed`, `draining`, `drained`, or `unknown` while its
    /// broker is down.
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
    /// Absent while its broker is down, or if that broker does not report a scrub.
    #[serde(default)]
    pub scrub: Option<ScrubProgress>,
}

/// What the control plane wants of a broker's volumes, which it names by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeOrders {
    pub draining: Vec<String>,
    pub moves: Vec<VolumeMove>,
}

/// An order to move a shard's logs to another volume of their broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeMove {
    pub shard: ShardRef,
    pub to: String,
    pub reason: VolumeMoveReason,
}

/// Why a shard moves to another volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum VolumeMoveReason {
    Operator,
    Drain,
    Balance,
    /// Its volume is running out of space.
    Space,
    #[serde(other)]
    Other,
}

impl VolumeMoveReason {
    pub fn as_str(self) -> &'static str {
        match self {
            VolumeMoveReason::Operator => "operator",
            VolumeMoveReason::Drain => "drain",
            VolumeMoveReason::Balance => "balance",
            VolumeMoveReason::Space => "space",
            VolumeMoveReason::Other => "other",
        }
    }
}

/// A broker's progress with a [`VolumeMove`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MoveProgress {
    pub shard: ShardRef,
    pub copied_bytes: u64,
    pub total_bytes: u64,
    /// Why the last attempt failed.
    pub error: Option<String>,
}

/// Body of `POST /v1/volume-moves`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeRequest {
    pub action: VolumeAction,
    /// Without it, `balance` and `cancel` apply to every broker.
    pub node_id: Option<String>,
    /// The path of the volume to drain or undrain, or to move the shard to.
    pub volume: Option<String>,
    /// The shard to move.
    pub shard: Option<AssignmentKey>,
    #[serde(default)]
    pub dry_run: bool,
}

/// What an operator wants of a broker's volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum VolumeAction {
    Drain,
    Undrain,
    Balance,
    Move,
    /// Ends balancing, and the moves that operators have ordered.
    Cancel,
}

/// An item of `GET /v1/volume-moves`: a move that is running or planned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeMoveView {
    #[serde(flatten)]
    pub key: AssignmentKey,
    pub node_id: String,
    /// The paths of the volumes. `to` is absent if the shard cannot move.
    pub from: String,
    pub to: Option<String>,
    pub reason: VolumeMoveReason,
    pub size_bytes: u64,
    pub copied_bytes: u64,
    /// Why it cannot move, or why the last attempt failed.
    pub problem: Option<String>,
}

/// The term of a log's last batch, and its end offset. The greater of two is the better log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LogTail {
    pub term: u64,
    pub end: u64,
}
