//! How a broker and the control plane recognize each other: cluster, process and volume ids.

use serde::{Deserialize, Serialize};

use super::{NodeProcess, RegisterNode, Retention};

/// Response header that carries the control plane's cluster id.
pub const CLUSTER_HEADER: &str = "x-felix-cluster-id";
/// Stands for a volume that was last used before volumes had ids.
pub const UNKNOWN_VOLUME: &str = "unknown";

/// Body of `POST /v1/nodes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Registration {
    #[serde(flatten)]
    pub node: RegisterNode,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<NodeIdentity>,
    /// The limits that the broker applies to streams that set none; 0 is unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_retention: Option<Retention>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<NodeProcess>,
    /// This process has registered before, so what it has reported since then still holds.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub rejoining: bool,
}

/// The process and the storage behind a node id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct NodeIdentity {
    /// Random, and different at every start.
    pub process: u64,
    pub volumes: Vec<NodeVolume>,
    /// The clusters that own the broker's logs. Empty if it has no logs, or they predate cluster ids.
    pub clusters: Vec<String>,
    /// A sample of the incarnations that the broker has logs for.
    pub incarnations: Vec<u64>,
    /// The operator allows the logs to move to this cluster.
    pub adopt_cluster: Option<String>,
    /// Ids of volumes that the operator has given up.
    pub lost_volumes: Vec<String>,
    /// Opaque names of what only one running process can hold, such as a volume's lock. Empty before version 0.1.2.
    pub locks: Vec<String>,
    /// The last process that recorded its exit on this disk.
    pub stopped_process: Option<u64>,
    /// The time since the control plane first responded with `node_in_use`.
    pub waited_ms: u64,
    /// Every configured log directory, including any whose drive is absent.
    pub drives: Vec<Drive>,
}

/// Where a broker keeps logs, which a machine that replaces it should do too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Drive {
    pub path: String,
    /// Unknown for brokers before version 0.1.2.
    pub mount_point: Option<String>,
    /// The broker has no `storage_dir`, so this directory is in its `data_dir`.
    pub is_default: bool,
}

impl NodeIdentity {
    /// Whether the operator allows the logs to move to `cluster`.
    pub fn adopts(&self, cluster: &str) -> bool {
        self.adopt_cluster.as_deref() == Some(cluster)
    }

    /// The owner of the logs, if it keeps the broker from joining `cluster`.
    pub fn other_owner(&self, cluster: &str) -> Option<&str> {
        self.clusters.iter().map(String::as_str).find(|id| *id != cluster && !self.adopts(cluster))
    }
}

/// One storage directory of a broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeVolume {
    pub id: String,
    /// For messages only: a volume may move.
    pub path: String,
    /// It was in use before it got its id.
    #[serde(default)]
    pub inherited: bool,
    /// The last `Heartbeat::volume_counter` that was stored on it.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub counter: u64,
}

/// Why the control plane rejects a registration, with status 409.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The broker's logs belong to another cluster.
    ClusterMismatch,
    /// The broker lacks a volume that may hold its logs.
    VolumeMissing,
    /// Another broker may be live under this node id. Worth retrying.
    NodeInUse,
    /// A newer process has registered under this node id, or the registered one has proved to be alive.
    Superseded,
    /// An operator took this process out of the cluster.
    Deregistered,
    /// An operator cut this node id off. The broker no longer learns of revocations, so it must stop.
    Evicted,
}

impl Rejection {
    /// The `code` of the error body.
    pub fn code(self) -> &'static str {
        match self {
            Rejection::ClusterMismatch => "cluster_mismatch",
            Rejection::VolumeMissing => "volume_missing",
            Rejection::NodeInUse => "node_in_use",
            Rejection::Superseded => "superseded",
            Rejection::Deregistered => "deregistered",
            Rejection::Evicted => "evicted",
        }
    }

    /// The inverse of [`Rejection::code`].
    pub fn from_code(code: &str) -> Option<Rejection> {
        [
            Self::ClusterMismatch,
            Self::VolumeMissing,
            Self::NodeInUse,
            Self::Superseded,
            Self::Deregistered,
            Self::Evicted,
        ]
        .into_iter()
        .find(|rejection| rejection.code() == code)
    }
}
