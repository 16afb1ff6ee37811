//! Brokers as the control plane sees them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{RandomId, RegionBridges, is_default};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Lifecycle {
    /// Registered and heard of.
    Live,
    /// Serves on, and is to be emptied.
    Draining,
    /// Silent for longer than its lease and the regrant margin.
    Down,
    /// Deregistered.
    Left,
}

impl Lifecycle {
    /// The spelling in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Lifecycle::Live => "live",
            Lifecycle::Draining => "draining",
            Lifecycle::Down => "down",
            Lifecycle::Left => "left",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Capacity {
    /// Hard cap on leaderships and copies; None is no cap.
    #[serde(default)]
    pub max_shards: Option<u32>,
    /// Recorded; placement does not use it.
    #[serde(default = "one")]
    pub weight: u32,
}

impl Default for Capacity {
    fn default() -> Capacity {
        Capacity { max_shards: None, weight: one() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeSpec {
    /// `ip:port` of the broker-internal listener; unique, port not 0.
    pub advertise_addr: String,
    /// Client listener, `host:port`; what clients are told.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_addr: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka_addr: Option<String>,
    #[serde(default = "local_region")]
    pub region: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(default)]
    pub capacity: Capacity,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeStatus {
    pub lifecycle: Lifecycle,
    /// The control plane's wall clock.
    pub last_heartbeat_at_millis: u64,
    pub registered_at_millis: u64,
    /// One more with every registration.
    pub incarnation: u64,
    #[serde(default)]
    pub features: Vec<String>,
    /// Absent if the registration had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<NodeProcess>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage: NodeStorage,
}

/// What has happened to a broker's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NodeStorage {
    /// Mixed into all its replica ids. It changes when a volume was rolled back, which takes their votes away.
    pub id_mask: RandomId,
    /// Volumes that it runs without, and that the operator has not given up.
    pub missing_volumes: Vec<String>,
    /// Streams and caches with a lower incarnation may have had logs on those volumes.
    pub missing_below: u64,
    /// It has none of the volumes that it had then.
    pub all_missing: bool,
}

/// The running process of a broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeProcess {
    pub id: RandomId,
    pub cores: u16,
    /// It accepts other brokers at `advertise_addr`.
    pub peer_listener: bool,
    /// It has a directory for logs.
    pub storage: bool,
    /// Its setting. 0 means no preference.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shards_per_core: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Node {
    pub node_id: String,
    pub spec: NodeSpec,
    pub status: NodeStatus,
}

impl Node {
    /// Whether it is live or draining.
    pub fn is_serving(&self) -> bool {
        matches!(self.status.lifecycle, Lifecycle::Live | Lifecycle::Draining)
    }

    /// How many shards fit on its cores under `shards_per_core`, if that is set.
    pub fn shards_preferred(&self) -> Option<u32> {
        let process = self.status.process.filter(|process| process.shards_per_core > 0)?;
        Some(process.shards_per_core.saturating_mul(process.cores.into()))
    }

    /// Whether it can hold replicas, now or when it is up again.
    pub fn replicates(&self) -> bool {
        self.status.lifecycle != Lifecycle::Left
            && self.status.process.is_some_and(|process| process.peer_listener && process.storage)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePlacement {
    /// New shards may go there.
    pub eligible: bool,
    /// Live or draining, and inside the heartbeat window.
    pub routable: bool,
    /// Why it is not eligible.
    #[serde(default)]
    pub reasons: Vec<String>,
    pub heartbeat_age_ms: u64,
}

/// Answer of the GET routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeView {
    pub node: Node,
    pub placement: NodePlacement,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<NodeLoad>,
}

/// The shards of one broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeLoad {
    pub leaders: usize,
    /// Includes the shards that it leads.
    pub replicas: usize,
}

/// Response of `GET /v1/nodes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePage {
    pub items: Vec<NodeView>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
    /// Returned to requests with `since`. Pass it as the next `since`, with `wait_ms`, to wait for a change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub region_bridges: RegionBridges,
    /// The enabled fleet features. Returned to requests with `since`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fleet_features: Vec<String>,
}

/// Body of `POST /v1/nodes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RegisterNode {
    pub node_id: String,
    #[serde(flatten)]
    pub spec: NodeSpec,
    #[serde(default)]
    pub features: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RegisterAnswer {
    pub node: Node,
    pub heartbeat_interval_ms: u64,
    /// Lease length: the broker stops serving well before it, counted from when it sent the heartbeat.
    pub expiry_timeout_ms: u64,
    #[serde(default)]
    pub fleet_features: Vec<String>,
    /// The ids of the volumes that must get no new logs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub draining_volumes: Vec<String>,
}

/// Body of `POST /v1/nodes/{id}/heartbeat`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Heartbeat {
    /// From the registration's answer; an older one is refused.
    pub incarnation: u64,
    /// Nodes this broker cannot reach.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<String>,
    /// A rising number that the broker has stored on every volume. A later start with a lower one is a rollback.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume_counter: Option<u64>,
    /// Milliseconds since each other broker last answered this one's pings, if that was within a lease.
    #[serde(default, skip_serializing_if = "is_default")]
    pub heard: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HeartbeatAnswer {
    pub node_id: String,
    /// `down` and `left` mean: register again.
    pub lifecycle: Lifecycle,
    pub heartbeat_interval_ms: u64,
    pub expiry_timeout_ms: u64,
    #[serde(default)]
    pub fleet_features: Vec<String>,
}

fn one() -> u32 {
    1
}

fn local_region() -> String {
    "local".to_owned()
}
