//! Which features the cluster may use. Only `replication` can be off, because every release has the others.
//! Invariants: no row has voters before `replication` is enabled; from then on, the store has format 2 and brokers without
//! the feature cannot register. Enabling is permanent.

use felix_wire::control::{FeatureView, FleetFeatures, Node, REPLICATION_FEATURE};

use crate::ledger::Tx;
use crate::registry::FLEET_FEATURES;
use crate::row;
use crate::store::StoreError;

/// The state of the `replication` feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    Enabled,
    /// This release created the store, so the first replicated shard enables it.
    Automatic,
    /// It waits for `felix cluster upgrade finish`.
    Ready,
    /// A serving broker lacks it.
    Blocked,
}

impl Replication {
    /// The current state.
    pub fn read(tx: &mut Tx<'_>) -> Result<Replication, StoreError> {
        Ok(if is_enabled(tx)? {
            Replication::Enabled
        } else if serving_nodes(tx)?.iter().any(lacks_replication) {
            Replication::Blocked
        } else if tx.get(&row::automatic_features())?.unwrap_or(false) {
            Replication::Automatic
        } else {
            Replication::Ready
        })
    }

    /// Whether new shards may be replicated.
    pub fn is_usable(self) -> bool {
        matches!(self, Replication::Enabled | Replication::Automatic)
    }
}

/// Whether replication is enabled.
pub fn is_enabled(tx: &mut Tx<'_>) -> Result<bool, StoreError> {
    Ok(tx.get(&row::replication_enabled())?.unwrap_or(false))
}

/// Enables replication. Returns false if a serving broker lacks it.
pub fn enable(tx: &mut Tx<'_>) -> Result<bool, StoreError> {
    let state = Replication::read(tx)?;
    if matches!(state, Replication::Automatic | Replication::Ready) {
        tx.put(row::replication_enabled(), &true);
    }
    Ok(state != Replication::Blocked)
}

/// The names of the enabled features.
pub fn enabled(tx: &mut Tx<'_>) -> Result<Vec<String>, StoreError> {
    Ok(names(is_enabled(tx)?))
}

/// Every feature, and the brokers that lack it.
pub fn describe(tx: &mut Tx<'_>) -> Result<FleetFeatures, StoreError> {
    let nodes = serving_nodes(tx)?;
    let lacking: Vec<_> =
        nodes.iter().filter(|node| lacks_replication(node)).map(|node| node.node_id.clone()).collect();
    let state = match Replication::read(tx)? {
        Replication::Enabled => "enabled",
        Replication::Automatic => "automatic",
        Replication::Ready => "ready",
        Replication::Blocked => "blocked",
    };
    let supported = names(lacking.is_empty());
    let view = |feature: &str, state: &str, lacking| FeatureView {
        feature: feature.into(),
        state: state.into(),
        lacking,
    };
    let mut features = FLEET_FEATURES.map(|feature| view(feature, "enabled", Vec::new())).to_vec();
    features.push(view(REPLICATION_FEATURE, state, lacking));
    Ok(FleetFeatures { supported, enabled: enabled(tx)?, serving_nodes: nodes.len(), features })
}

pub(crate) fn lacks_replication(node: &Node) -> bool {
    !node.status.features.iter().any(|feature| feature == REPLICATION_FEATURE)
}

fn names(replication: bool) -> Vec<String> {
    FLEET_FEATURES.into_iter().chain(replication.then_some(REPLICATION_FEATURE)).map(str::to_owned).collect()
}

fn serving_nodes(tx: &Tx<'_>) -> Result<Vec<Node>, StoreError> {
    Ok(tx.list(&row::nodes())?.into_iter().map(|(_, node)| node).filter(Node::is_serving).collect())
}
