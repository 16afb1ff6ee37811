//! Which fleet features the cluster uses.
//! Invariants: enabling is permanent; no serving broker lacks an enabled feature; no shard is placed or moved by the
//! control plane's loops until the baseline, the features of version 0.1.3, is enabled.

use felix_control::{
    BASELINE_FEATURES, FORMATS_0_2_FEATURE, FeatureView, FleetFeatures, Node, PUBLISHER_PRINCIPAL_FEATURE,
};

use crate::catalog::events;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// Every release has these, so brokers do not register with them, and they have no rows.
const BUILT_IN: [&str; 3] = ["jump_hash_routing", "stream_incarnations", "cache_incarnations"];

/// The features that have a row once they are enabled, in the order of their introduction, which listings keep.
fn switched() -> impl Iterator<Item = &'static str> {
    let (first, rest) = BASELINE_FEATURES.split_at(3);
    first.iter().chain(&[PUBLISHER_PRINCIPAL_FEATURE]).chain(rest).chain(&[FORMATS_0_2_FEATURE]).copied()
}

fn is_enabled(tx: &mut Tx<'_>, feature: &str) -> Result<bool, StoreError> {
    Ok(tx.get(&row::feature(feature))?.unwrap_or(false))
}

/// Enables a feature. No serving broker may lack it.
pub(crate) fn enable(tx: &mut Tx<'_>, feature: &str) {
    tx.put(row::feature(feature), &true);
}

/// The names of the enabled features.
pub(crate) fn enabled(tx: &mut Tx<'_>) -> Result<Vec<String>, StoreError> {
    let mut names = BUILT_IN.map(str::to_owned).to_vec();
    for feature in switched() {
        names.extend(is_enabled(tx, feature)?.then(|| feature.to_owned()));
    }
    Ok(names)
}

/// The first enabled feature that the broker lacks.
pub(crate) fn missing_on(tx: &mut Tx<'_>, node: &Node) -> Result<Option<&'static str>, StoreError> {
    for feature in switched().filter(|feature| lacks(node, feature)) {
        if is_enabled(tx, feature)? {
            return Ok(Some(feature));
        }
    }
    Ok(None)
}

/// The serving brokers that are older than version 0.1.3.
pub(crate) fn outdated_brokers(tx: &Tx<'_>) -> Result<Vec<String>, StoreError> {
    Ok(lacking(&serving_nodes(tx)?, &BASELINE_FEATURES))
}

/// Enables the baseline unless a serving broker lacks a part of it. Call it in each write after which that may be so.
pub(crate) fn enable_baseline(tx: &mut Tx<'_>) -> Result<(), StoreError> {
    let mut pending = Vec::new();
    for feature in BASELINE_FEATURES {
        pending.extend((!is_enabled(tx, feature)?).then_some(feature));
    }
    if pending.is_empty() || !outdated_brokers(tx)?.is_empty() {
        return Ok(());
    }
    pending.iter().for_each(|feature| enable(tx, feature));
    // A cluster that has never had a broker has nothing to upgrade.
    if tx.list::<Node>(&row::nodes())?.is_empty() {
        return Ok(());
    }
    let message = format!("enabled {}; brokers older than 0.1.3 can no longer register", pending.join(", "));
    events::record_now(tx, "features_enabled", "cluster", message)
}

/// Whether the formats of version 0.2.0 may be written: they are enabled, or the cluster is new and no broker lacks them.
pub(crate) fn allows_formats_0_2(tx: &mut Tx<'_>) -> Result<bool, StoreError> {
    Ok(is_enabled(tx, FORMATS_0_2_FEATURE)?
        || tx.exists(&row::automatic_0_2_features())?
            && lacking(&serving_nodes(tx)?, &[FORMATS_0_2_FEATURE]).is_empty())
}

/// Enables `formats_0_2` if that needs no operator. Returns whether it is enabled.
pub(crate) fn use_formats_0_2(tx: &mut Tx<'_>) -> Result<bool, StoreError> {
    let allowed = allows_formats_0_2(tx)?;
    if allowed && !is_enabled(tx, FORMATS_0_2_FEATURE)? {
        enable(tx, FORMATS_0_2_FEATURE);
    }
    Ok(allowed)
}

/// Every feature, and the brokers that lack it.
pub(crate) fn describe(tx: &mut Tx<'_>) -> Result<FleetFeatures, StoreError> {
    let (nodes, enabled) = (serving_nodes(tx)?, enabled(tx)?);
    let mut features = Vec::new();
    for feature in BUILT_IN.into_iter().chain(switched()) {
        let lacking = if BUILT_IN.contains(&feature) { Vec::new() } else { lacking(&nodes, &[feature]) };
        let state = match feature {
            _ if enabled.iter().any(|name| name == feature) => "enabled",
            PUBLISHER_PRINCIPAL_FEATURE => "optional",
            _ if !lacking.is_empty() => "blocked",
            FORMATS_0_2_FEATURE if allows_formats_0_2(tx)? => "automatic",
            _ => "ready",
        };
        features.push(FeatureView { feature: feature.into(), state: state.into(), lacking });
    }
    let supported = features.iter().filter(|view| view.lacking.is_empty());
    let supported = supported.map(|view| view.feature.clone()).collect();
    Ok(FleetFeatures { supported, enabled, serving_nodes: nodes.len(), features })
}

fn lacks(node: &Node, feature: &str) -> bool {
    !node.status.features.iter().any(|name| name == feature)
}

/// The ids of the nodes that lack any of the features.
fn lacking(nodes: &[Node], features: &[&str]) -> Vec<String> {
    let lacks_any = |node: &&Node| features.iter().any(|feature| lacks(node, feature));
    nodes.iter().filter(lacks_any).map(|node| node.node_id.clone()).collect()
}

fn serving_nodes(tx: &Tx<'_>) -> Result<Vec<Node>, StoreError> {
    Ok(tx.list_with_writes(&row::nodes())?.into_iter().filter(Node::is_serving).collect())
}
