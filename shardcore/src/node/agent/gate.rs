//! Keeps the broker from serving until the cluster has enabled the fleet features that it always uses. Scope: part of [`Agent`].
//! Invariants: while the gate is closed, the cores get no routes and start no commit file, so no shard is open and the
//! logs keep their formats. The broker still registers, because that replaces a registration without those features.

use felix_wire::control::{self, Node};
use felix_wire::input::systemd;
use felix_wire::storage::COUNTER_DELETE_FEATURE;

use super::{Agent, Phase};

/// A broker without these could not read what this one stores and sends. It uses every other feature only after the
/// control plane has enabled or ordered it.
pub(super) const REQUIRED_FEATURES: [&str; 11] = [
    control::RECORD_METADATA_FEATURE,
    COUNTER_DELETE_FEATURE,
    control::QUEUES_FEATURE,
    control::COMPACTION_FEATURE,
    control::BATCH_REPAIR_FEATURE,
    control::PACKED_BATCHES_FEATURE,
    control::KEY_HANDOVER_FEATURE,
    control::JOB_STATE_FEATURE,
    control::CACHE_VERSIONS_FEATURE,
    control::SAVED_IDS_FEATURE,
    control::HISTORY_COMPACTION_FEATURE,
];

/// Whether a broker keeps the control plane from enabling a required feature.
pub(super) fn holds_gate(node: &Node) -> bool {
    let has = |name: &&str| node.status.features.iter().any(|feature| feature == name);
    node.is_serving() && !REQUIRED_FEATURES.iter().all(has)
}

impl Agent {
    /// Whether the cores may open their stores and shards.
    pub fn is_gate_open(&self) -> bool {
        REQUIRED_FEATURES.iter().all(|name| self.catalog.has_feature(name))
    }

    /// Tells the operator what keeps the gate closed, whenever that changes.
    pub(super) fn report_gate(&mut self) {
        let is_waiting = self.phase == Phase::Joined && self.catalog.is_synced() && !self.is_gate_open();
        let obstacle = is_waiting.then(|| match self.catalog.outdated_brokers() {
            [] => "the cluster has not enabled the fleet features of 0.1.3; upgrade the control plane first"
                .to_owned(),
            brokers => {
                format!("waiting for brokers older than 0.1.3; stop or upgrade {}", brokers.join(", "))
            }
        });
        if self.status.set_obstacle(obstacle.as_deref())
            && let Some(obstacle) = obstacle
        {
            tracing::warn!("{obstacle}");
            systemd::starting(&obstacle);
        }
    }
}
