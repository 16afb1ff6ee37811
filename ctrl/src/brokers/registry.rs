//! The brokers: registering, draining, leaving. Scope: decisions over rows, no state of its own.
//! Owns: node rows and their lifecycle. Invariants: each registration has a higher incarnation, even after a deletion; `down` and
//! `left` end only by registering again; two serving nodes never share an address.
//! Not here: heartbeats and silence (`lease`), permissions (`api`).

mod admission;

pub(crate) use admission::{admit, registered_drives, registered_volumes, store_counter};

use std::collections::BTreeMap;
use std::net::SocketAddr;

use felix_control::{
    Assignment, Capacity, Lifecycle, NameError, Node, NodeSpec, NodeStatus, NodeStorage, RegisterNode,
    Rejection, check_node_id, kafka_broker_id,
};
use serde::Deserialize;

use crate::access::join;
use crate::brokers::features;
use crate::limits::{NODE_ITEMS_MAX, TEXT_BYTES_MAX};
use crate::store::ledger::{Tx, WriteError};
use crate::store::{StoreError, row};

/// Why a registry change failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("{0}")]
    Invalid(&'static str),
    #[error("the node does not exist")]
    NotFound,
    #[error("{0}")]
    Conflict(&'static str),
    #[error("this cluster uses the `{0}` feature, which the broker lacks; upgrade felix-broker")]
    LacksFeature(&'static str),
    #[error("this node id has the same Kafka broker id as the node `{0}`; choose another node id")]
    KafkaIdTaken(String),
    #[error("{1}")]
    Rejected(Rejection, String),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl From<StoreError> for RegistryError {
    fn from(e: StoreError) -> RegistryError {
        RegistryError::Write(e.into())
    }
}

/// Body of `PATCH /v1/nodes/{id}`; an absent member stays as it is.
#[derive(Clone, Debug, Default, Deserialize, schemars::JsonSchema)]
pub(crate) struct NodePatch {
    pub region: Option<String>,
    pub labels: Option<BTreeMap<String, String>>,
    pub capacity: Option<Capacity>,
    /// Live or draining only.
    pub lifecycle: Option<Lifecycle>,
}

/// Registers a node, new or known: it is live from now on, with the next incarnation.
pub(crate) fn register(tx: &mut Tx<'_>, body: &RegisterNode, now_millis: u64) -> Result<Node, RegistryError> {
    check_node_id(&body.node_id)?;
    join::check_not_evicted(tx, &body.node_id, now_millis / 1_000)?;
    check_spec(&body.spec)?;
    check_texts(body.features.iter(), "a feature name is too long, or there are too many")?;
    for other in tx.list::<Node>(&row::nodes())? {
        let serving = matches!(other.status.lifecycle, Lifecycle::Live | Lifecycle::Draining);
        if serving && other.node_id != body.node_id && other.spec.advertise_addr == body.spec.advertise_addr {
            return Err(RegistryError::Conflict("another serving node has this advertise_addr"));
        }
        if body.spec.kafka_addr.is_some()
            && other.spec.kafka_addr.is_some()
            && other.node_id != body.node_id
            && kafka_broker_id(&other.node_id) == kafka_broker_id(&body.node_id)
        {
            return Err(RegistryError::KafkaIdTaken(other.node_id));
        }
    }
    let previous = match tx.get::<Node>(&row::node(&body.node_id))? {
        Some(known) => known.status.incarnation,
        None => tx.get(&row::node_incarnation_floor())?.unwrap_or(0),
    };
    let node = Node {
        node_id: body.node_id.clone(),
        spec: body.spec.clone(),
        status: NodeStatus {
            lifecycle: Lifecycle::Live,
            last_heartbeat_at_millis: now_millis,
            registered_at_millis: now_millis,
            incarnation: previous + 1,
            features: body.features.clone(),
            process: None,
            storage: NodeStorage::default(),
        },
    };
    if let Some(feature) = features::missing_on(tx, &node)? {
        return Err(RegistryError::LacksFeature(feature));
    }
    tx.put(row::node(&node.node_id), &node);
    features::enable_baseline(tx)?;
    features::use_formats_0_2(tx)?;
    Ok(node)
}

/// Whether the broker runs without a disk.
pub(crate) fn is_memory_only(node: &Node) -> bool {
    node.status.process.is_some_and(|process| !process.storage)
}

/// Whether brokers are serving, and none of them has a disk.
pub(crate) fn are_all_memory_only(tx: &mut Tx<'_>) -> Result<bool, StoreError> {
    let nodes = tx.list::<Node>(&row::nodes())?;
    let mut serving = nodes.iter().filter(|node| node.is_serving()).peekable();
    Ok(serving.peek().is_some() && serving.all(is_memory_only))
}

/// Marks a serving node as draining.
pub(crate) fn drain(tx: &mut Tx<'_>, node_id: &str) -> Result<Node, RegistryError> {
    change(tx, node_id, |node| match node.status.lifecycle {
        Lifecycle::Live | Lifecycle::Draining => {
            node.status.lifecycle = Lifecycle::Draining;
            Ok(())
        }
        Lifecycle::Down | Lifecycle::Left => Err(RegistryError::Conflict("the node is not serving")),
    })
}

/// Marks a node as left, whatever it was.
pub(crate) fn deregister(tx: &mut Tx<'_>, node_id: &str) -> Result<Node, RegistryError> {
    admission::retire(tx, node_id, true)?;
    let node = change(tx, node_id, |node| {
        node.status.lifecycle = Lifecycle::Left;
        Ok(())
    })?;
    features::enable_baseline(tx)?;
    Ok(node)
}

/// Marks the registration as down if it still serves; true if it did.
pub(crate) fn mark_down(tx: &mut Tx<'_>, node_id: &str, incarnation: u64) -> Result<bool, RegistryError> {
    let Some(mut node) = tx.get::<Node>(&row::node(node_id))? else { return Ok(false) };
    let serving = matches!(node.status.lifecycle, Lifecycle::Live | Lifecycle::Draining);
    if !serving || node.status.incarnation != incarnation {
        return Ok(false);
    }
    if node.status.lifecycle == Lifecycle::Draining {
        admission::remember_drain(tx, node_id)?;
    }
    node.status.lifecycle = Lifecycle::Down;
    tx.put(row::node(node_id), &node);
    features::enable_baseline(tx)?;
    Ok(true)
}

/// Keeps the time of a node's last heartbeat for later instances, when the node is about to stop serving.
pub(crate) fn store_heartbeat(tx: &mut Tx<'_>, node_id: &str, at_millis: u64) -> Result<(), StoreError> {
    let found: Option<Node> = tx.get(&row::node(node_id))?;
    if let Some(mut node) =
        found.filter(|node| node.is_serving() && node.status.last_heartbeat_at_millis < at_millis)
    {
        node.status.last_heartbeat_at_millis = at_millis;
        tx.put(row::node(node_id), &node);
    }
    Ok(())
}

/// Changes what the request names and leaves the rest.
pub(crate) fn patch(tx: &mut Tx<'_>, node_id: &str, patch: &NodePatch) -> Result<Node, RegistryError> {
    change(tx, node_id, |node| {
        if let Some(region) = &patch.region {
            node.spec.region.clone_from(region);
        }
        if let Some(labels) = &patch.labels {
            node.spec.labels.clone_from(labels);
        }
        if let Some(capacity) = &patch.capacity {
            node.spec.capacity = capacity.clone();
        }
        check_spec(&node.spec)?;
        let Some(wanted) = patch.lifecycle else { return Ok(()) };
        if !matches!(wanted, Lifecycle::Live | Lifecycle::Draining) {
            return Err(RegistryError::Invalid("lifecycle can be set to live or draining only"));
        }
        if matches!(node.status.lifecycle, Lifecycle::Down | Lifecycle::Left) {
            return Err(RegistryError::Conflict("the node is not serving"));
        }
        node.status.lifecycle = wanted;
        Ok(())
    })
}

/// Removes a node that does not serve and that no assignment names.
pub(crate) fn delete(tx: &mut Tx<'_>, node_id: &str) -> Result<(), RegistryError> {
    let node: Node = tx.get(&row::node(node_id))?.ok_or(RegistryError::NotFound)?;
    if matches!(node.status.lifecycle, Lifecycle::Live | Lifecycle::Draining) {
        return Err(RegistryError::Conflict(
            "the node is live or draining; run `felix node deregister` first",
        ));
    }
    let names_it = |a: &Assignment| a.leader == node_id || a.replicas.iter().any(|id| id == node_id);
    if tx.list::<Assignment>(&row::assignments())?.iter().any(names_it) {
        return Err(RegistryError::Conflict("the node still has shards; see `felix shard ls`"));
    }
    let floor: u64 = tx.get(&row::node_incarnation_floor())?.unwrap_or(0);
    tx.put(row::node_incarnation_floor(), &floor.max(node.status.incarnation));
    tx.delete(row::node_identity(node_id));
    tx.delete(row::node_retention(node_id));
    tx.delete(row::node_volumes(node_id));
    tx.delete(row::enrolled(node_id));
    tx.delete(row::node(node_id));
    Ok(())
}

fn change(
    tx: &mut Tx<'_>,
    node_id: &str,
    update: impl FnOnce(&mut Node) -> Result<(), RegistryError>,
) -> Result<Node, RegistryError> {
    let key = row::node(node_id);
    let found: Node = tx.get(&key)?.ok_or(RegistryError::NotFound)?;
    let mut node = found.clone();
    update(&mut node)?;
    if node != found {
        tx.put(key, &node);
    }
    Ok(node)
}

fn check_spec(spec: &NodeSpec) -> Result<(), RegistryError> {
    let addr: Option<SocketAddr> = spec.advertise_addr.parse().ok();
    if !addr.is_some_and(|addr| addr.port() != 0 && !addr.ip().is_unspecified()) {
        return Err(RegistryError::Invalid("advertise_addr must be ip:port with a reachable ip and a port"));
    }
    for addr in [&spec.client_addr, &spec.kafka_addr].into_iter().flatten() {
        let port =
            addr.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
        if !matches!(port, Some(Ok(1..))) || addr.len() > TEXT_BYTES_MAX {
            return Err(RegistryError::Invalid("client_addr and kafka_addr must be host:port"));
        }
    }
    if spec.region.is_empty() || spec.region.len() > TEXT_BYTES_MAX {
        return Err(RegistryError::Invalid("region must not be empty or longer than 512 bytes"));
    }
    if spec.zone.as_ref().is_some_and(|zone| zone.is_empty() || zone.len() > 253) {
        return Err(RegistryError::Invalid("zone must be 1 to 253 bytes"));
    }
    if spec.capacity.max_shards == Some(0) {
        return Err(RegistryError::Invalid("max_shards must be above 0; leave it out for no cap"));
    }
    check_texts(spec.labels.keys(), "a label is too long, or there are too many")?;
    check_texts(spec.labels.values(), "a label is too long, or there are too many")
}

fn check_texts<'a>(
    texts: impl ExactSizeIterator<Item = &'a String>,
    why: &'static str,
) -> Result<(), RegistryError> {
    if texts.len() > NODE_ITEMS_MAX {
        return Err(RegistryError::Invalid(why));
    }
    match texts.into_iter().all(|text| text.len() <= TEXT_BYTES_MAX) {
        true => Ok(()),
        false => Err(RegistryError::Invalid(why)),
    }
}

#[cfg(test)]
mod tests;
