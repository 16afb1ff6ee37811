//! Keeps the broker from serving until the cluster has enabled the fleet features that it always uses. Scope: part of [`Agent`].
//! Invariants: while the gate is closed, the cores get no routes and start no commit file, so no shard is open and the
//! logs keep their formats. The broker still registers, because that replaces a registration without those features.

use felix_control::{BASELINE_FEATURES, Node};
use felix_process::systemd;

use super::{Agent, Phase};

/// The features whose absence closes the gate. The broker uses the other four only on the control plane's orders, and a
/// control plane of version 0.1.3 enables them at their first use.
pub(super) fn required_features() -> impl Iterator<Item = &'static str> {
    let on_demand = ["replication", "tiering", "storage_moves", "shard_scaling"];
    BASELINE_FEATURES.into_iter().filter(move |name| !on_demand.contains(name))
}

/// Whether a broker keeps the control plane from enabling a required feature.
pub(super) fn holds_gate(node: &Node) -> bool {
    let has = |name: &str| node.status.features.iter().any(|feature| feature == name);
    node.is_serving() && !required_features().all(has)
}

impl Agent {
    /// Whether the cores may open their stores and shards.
    pub(crate) fn is_gate_open(&self) -> bool {
        required_features().all(|name| self.catalog.has_feature(name))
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
