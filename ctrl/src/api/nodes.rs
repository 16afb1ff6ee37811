//! `/v1/nodes`: brokers and their leases.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{
    Action, DrainStatus, Heartbeat, HeartbeatAnswer, Lifecycle, Node, NodeLoad, NodePage, NodePlacement,
    NodeSpec, NodeView, Object, RegisterAnswer, RegisterNode, Registration, SyncStatus,
};

use super::auth::{Caller, NodeCaller};
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::request::{Deferred, Document};
use super::{JsonResult, Plane};
use crate::brokers::features;
use crate::brokers::lease::{Heard, Leases};
use crate::brokers::registry::{self, NodePatch, RegistryError};
use crate::catalog::{feed, recovery};
use crate::clock;
use crate::process::plane::ControlPlane;
use crate::store::row;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("GET /v1/nodes?limit&cursor&lifecycle&region&label&since&wait_ms", "List brokers", list);
    routes.add("POST /v1/nodes", "Register a broker", register);
    routes.add("GET /v1/nodes/{node_id}", "Get a broker", get);
    routes.add("PATCH /v1/nodes/{node_id}", "Change a broker", patch);
    routes.add("DELETE /v1/nodes/{node_id}", "Delete a broker that has left", delete);
    routes.add("POST /v1/nodes/{node_id}/heartbeat", "Renew a broker's lease", heartbeat);
    routes.add(
        "GET /v1/nodes/{node_id}/sync",
        "Check whether a broker has caught up, and may stop",
        sync_status,
    );
    routes.add("GET /v1/nodes/{node_id}/drain", "Get the progress of a drain", drain_status);
    routes.add("POST /v1/nodes/{node_id}/drain?strict&force", "Move a broker's shards away", drain);
    routes.add("POST /v1/nodes/{node_id}/deregister", "Mark a broker as left", deregister);
}

async fn list(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<NodePage> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let lifecycle = params.get("lifecycle");
    let region = params.get("region");
    let labels: Option<Vec<(&str, &str)>> = params.all("label").map(|label| label.split_once('=')).collect();
    let labels = labels.ok_or_else(|| ApiError::invalid("label must be key=value"))?;
    let wanted = |node: &Node| {
        lifecycle.is_none_or(|wanted| node.status.lifecycle.as_str() == wanted)
            && region.is_none_or(|wanted| node.spec.region == wanted)
            && labels.iter().all(|(key, value)| node.spec.labels.get(*key).is_some_and(|v| v == value))
    };
    let since = params.number("since")?;
    if let Some(since) = since {
        let wait = Duration::from_millis(params.number("wait_ms")?.unwrap_or(0));
        feed::wait_for_change(plane.ledger.watch_nodes(), since, wait, plane.drain_signal()).await;
    }
    // Before the rows, so that a concurrent change ends the caller's next wait.
    let version = since.map(|_| *plane.ledger.watch_nodes().borrow());
    let region_bridges = plane.cluster_settings()?.bridges.clone();
    let mut page = params.page()?.read(&plane.ledger, &row::nodes(), wanted)?;
    // Only brokers pass `since`.
    for Node { spec, .. } in
        page.items.iter_mut().filter(|node| since.is_some() && !recovery::has_registered(node))
    {
        (spec.advertise_addr, spec.client_addr, spec.kafka_addr) = (String::new(), None, None);
    }
    Ok(Json(NodePage {
        items: views(&plane, page.items)?,
        next_cursor: page.next_cursor,
        version,
        region_bridges,
        fleet_features: since.map(|_| plane.ledger.view(features::enabled)).transpose()?.unwrap_or_default(),
    }))
}

async fn get(State(plane): Plane, caller: Caller, Path(node_id): Path<String>) -> JsonResult<NodeView> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(views(&plane, vec![find(&plane, &node_id)?])?.remove(0)))
}

async fn register(
    State(plane): Plane,
    caller: Caller,
    document: Deferred<Registration>,
) -> JsonResult<RegisterAnswer> {
    let document = document.raw().await?;
    // serde names neither the bad nor the unknown fields of a flattened struct, so each part is parsed on its own.
    document.parse::<NodeSpec>(&[
        "node_id",
        "features",
        "identity",
        "default_retention",
        "process",
        "rejoining",
    ])?;
    document.parse::<RegisterNode>(&[])?;
    let body: Registration = document.parse(&[])?;
    caller.require_node(&body.node.node_id)?;
    let (wall, rejoining) = (clock::wall_millis(), body.rejoining);
    let sharing = Arc::clone(&plane);
    let written = caller.author.write(&plane, move |tx| {
        let waited = Duration::from_millis(body.identity.as_ref().map_or(0, |identity| identity.waited_ms));
        let incumbent = |node: &Node| sharing.leases().incumbent(node, waited, clock::since_boot());
        let node = registry::admit(tx, &body, sharing.ledger.cluster_id(), incumbent, wall)?;
        match body.default_retention {
            Some(defaults) => tx.put(row::node_retention(&node.node_id), &defaults),
            None => tx.delete(row::node_retention(&node.node_id)),
        }
        // Before the row is written: a sweep must never see the new registration without its lease.
        sharing.leases().registered(&node.node_id, node.status.incarnation, clock::since_boot(), wall);
        Ok::<_, RegistryError>(node)
    });
    let node = written.await?;
    if !rejoining {
        plane.forget_reports(&node.node_id);
    }
    plane.relay.restarted(&node.node_id);
    plane.metrics.node_registrations.inc();
    plane.wake_placement();
    tracing::info!(node = node.node_id, incarnation = node.status.incarnation, "a broker registered");
    Ok(Json(RegisterAnswer {
        fleet_features: plane.ledger.view(features::enabled)?,
        draining_volumes: plane.ledger.view(|tx| super::volumes::read(tx, &node.node_id))?.orders().draining,
        node,
        heartbeat_interval_ms: millis(plane.settings.heartbeat_interval),
        expiry_timeout_ms: millis(plane.settings.lease.expiry),
    }))
}

async fn heartbeat(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
    Document(body): Document<Heartbeat>,
) -> JsonResult<HeartbeatAnswer> {
    caller.require_node(&node_id)?;
    let node = find(&plane, &node_id)?;
    if body.incarnation != node.status.incarnation || !recovery::has_registered(&node) {
        return Err(ApiError::conflict("the heartbeat belongs to another registration of this node"));
    }
    let lifecycle = match node.status.lifecycle {
        serving @ (Lifecycle::Live | Lifecycle::Draining) => {
            let now = clock::since_boot();
            match plane.leases().heard(&node_id, body.incarnation, now, clock::wall_millis()) {
                Heard::Renewed => serving,
                Heard::Condemned => Lifecycle::Down,
            }
        }
        ended => ended,
    };
    for (peer, age_ms) in &body.heard {
        if plane.ledger.view(|tx| tx.exists(&row::node(peer)))? {
            plane.leases().witness(peer, clock::since_boot().saturating_sub(Duration::from_millis(*age_ms)));
        }
    }
    if let Some(counter) = body.volume_counter {
        let node_id = node_id.clone();
        plane
            .ledger
            .write(move |tx| registry::store_counter(tx, &node_id, body.incarnation, counter))
            .await?;
    }
    Ok(Json(HeartbeatAnswer {
        node_id,
        lifecycle,
        heartbeat_interval_ms: millis(plane.settings.heartbeat_interval),
        expiry_timeout_ms: millis(plane.settings.lease.expiry),
        fleet_features: plane.ledger.view(features::enabled)?,
    }))
}

async fn sync_status(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
) -> JsonResult<SyncStatus> {
    caller.require(Action::NodeView, Object::Cluster)?;
    find(&plane, &node_id)?;
    plane.wait_for_first_reports().await?;
    Ok(Json(plane.with_loads(move |_, supervisor, now| supervisor.sync_status(&node_id, now)).await?))
}

async fn drain_status(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
) -> JsonResult<DrainStatus> {
    caller.require(Action::NodeView, Object::Cluster)?;
    find(&plane, &node_id)?;
    Ok(Json(plane.supervise(|supervisor, now| supervisor.drain_status(&node_id, now))?))
}

/// Refuses a drain that would strand a replicated shard or, with `strict`, any shard. Otherwise such shards stay.
async fn drain(
    State(plane): Plane,
    NodeCaller { node_id, author }: NodeCaller,
    params: Params,
) -> JsonResult<Node> {
    let (strict, force) = (params.switch("strict")?, params.switch("force")?);
    if !force && find(&plane, &node_id)?.status.lifecycle == Lifecycle::Live {
        plane.supervise(|supervisor, now| supervisor.check_drain(&node_id, strict, now))??;
    }
    let node = author.write(&plane, move |tx| registry::drain(tx, &node_id)).await?;
    Ok(changed(&plane, node))
}

async fn deregister(State(plane): Plane, NodeCaller { node_id, author }: NodeCaller) -> JsonResult<Node> {
    let known = find(&plane, &node_id)?;
    let heard_at = heard(known, &plane.leases()).status.last_heartbeat_at_millis;
    let written = author.write(&plane, move |tx| {
        registry::store_heartbeat(tx, &node_id, heard_at)?;
        registry::deregister(tx, &node_id)
    });
    Ok(changed(&plane, written.await?))
}

async fn patch(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
    Document(body): Document<NodePatch>,
) -> JsonResult<Node> {
    caller.require_node(&node_id)?;
    let node = caller.author.write(&plane, move |tx| registry::patch(tx, &node_id, &body)).await?;
    Ok(changed(&plane, node))
}

async fn delete(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
) -> Result<StatusCode, ApiError> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let id = node_id.clone();
    caller.author.write(&plane, move |tx| registry::delete(tx, &id)).await?;
    plane.leases().forget(&node_id);
    plane.auth_confirmed.send_modify(|seen| _ = seen.remove(&node_id));
    plane.forget_reports(&node_id);
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn find(plane: &ControlPlane, node_id: &str) -> Result<Node, ApiError> {
    super::find(plane, row::node(node_id), "the node")
}

fn changed(plane: &ControlPlane, node: Node) -> Json<Node> {
    plane.metrics.node_transitions.inc();
    plane.wake_placement();
    Json(heard(node, &plane.leases()))
}

/// Fills in the last heartbeat that this process received, since a row gets it only when its node stops serving.
fn heard(mut node: Node, leases: &Leases) -> Node {
    node.status.last_heartbeat_at_millis =
        leases.last_heard_millis(&node, clock::since_boot(), clock::wall_millis());
    node
}

fn views(plane: &ControlPlane, nodes: Vec<Node>) -> Result<Vec<NodeView>, ApiError> {
    Ok(plane.supervise(|supervisor, _| {
        let (loads, leases) = (supervisor.loads(), plane.leases());
        let load = |node: &Node| loads.get(node.node_id.as_str()).copied().unwrap_or_default();
        nodes.into_iter().map(|node| view(load(&node), node, &leases)).collect()
    })?)
}

fn view(load: NodeLoad, node: Node, leases: &Leases) -> NodeView {
    let now = clock::since_boot();
    let late = leases.is_late(&node, now);
    let node = heard(node, leases);
    let lifecycle = node.status.lifecycle;
    let mut reasons = Vec::new();
    if lifecycle != Lifecycle::Live {
        reasons.push(lifecycle.as_str().to_owned());
    }
    if late {
        reasons.push("heartbeat_late".to_owned());
    }
    let serving = matches!(lifecycle, Lifecycle::Live | Lifecycle::Draining);
    let heartbeat_age_ms = clock::wall_millis().saturating_sub(node.status.last_heartbeat_at_millis);
    let placement =
        NodePlacement { eligible: reasons.is_empty(), routable: serving && !late, reasons, heartbeat_age_ms };
    NodeView { node, placement, load: Some(load) }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
