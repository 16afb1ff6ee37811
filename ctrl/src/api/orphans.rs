//! `/v1/cluster/orphans`, and the brokers' reports behind it. Reports stay in memory, because brokers repeat them.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use felix_control::{
    Action, Lifecycle, Node, ORPHANS_MAX, Object, Orphan, OrphanOrders, OrphanReport, OrphanRequest,
    OrphanView, Page,
};

use super::auth::{Caller, NodeCaller};
use super::error::ApiError;
use super::openapi::Routes;
use super::request::{Deferred, Document};
use super::{JsonResult, Plane};
use crate::access::tokens::SigningKeys;
use crate::catalog::{self, tombstones};
use crate::limits::ORPHAN_REPORT_BYTES_MAX;
use crate::process::plane::ControlPlane;
use crate::store::row;

/// How long an adoption waits for brokers to see it, and how often it checks.
const BROKER_WAIT: Duration = Duration::from_secs(5);
const BROKER_POLL: Duration = Duration::from_millis(20);

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("POST /v1/nodes/{node_id}/orphans", "Report logs that the catalog lacks", report);
    routes.add("GET /v1/cluster/orphans", "List orphaned logs", list);
    routes.add("POST /v1/cluster/orphans/adopt", "Put orphaned logs back into the catalog", adopt);
    routes.add("POST /v1/cluster/orphans/discard", "Delete orphaned logs", discard);
}

async fn report(
    State(plane): Plane,
    NodeCaller { node_id, .. }: NodeCaller,
    body: Deferred<OrphanReport>,
) -> JsonResult<OrphanOrders> {
    let OrphanReport { items, newer, unlisted, read_to } = body.read(ORPHAN_REPORT_BYTES_MAX).await?;
    let inconsistent = |o: &Orphan| o.definition.as_ref().is_some_and(|d| d.incarnation() != o.incarnation);
    if items.len().max(newer.len()) > ORPHANS_MAX || items.iter().any(inconsistent) {
        return Err(ApiError::invalid("too many orphans, or an orphan with two different incarnations"));
    }
    super::nodes::find(&plane, &node_id)?;
    plane.unlisted_shards().insert(node_id.clone(), unlisted);
    super::recovery::check_evidence(&plane, &node_id, newer, read_to).await?;
    let mut orders = OrphanOrders::default();
    let mut views = Vec::new();
    for orphan in items {
        let id = orphan.id();
        match tombstones::exists(&plane.ledger, orphan.incarnation, &id)? {
            true => orders.delete.push(id),
            false => views.push(OrphanView { id, node_id: node_id.clone(), orphan }),
        }
    }
    plane.orphan_reports().insert(node_id, views);
    Ok(Json(orders))
}

async fn list(State(plane): Plane, caller: Caller) -> JsonResult<Page<OrphanView>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(Page { items: unresolved(&plane, |_| true)?, next_cursor: None }))
}

async fn adopt(
    State(plane): Plane,
    caller: Caller,
    Document(body): Document<OrphanRequest>,
) -> JsonResult<Page<OrphanView>> {
    let items = holders(&plane, &caller, &body.id)?;
    let (holders, keys) = (items.clone(), SigningKeys::sealed(&plane.settings.vault)?);
    caller
        .author
        .write(&plane, move |tx| catalog::adopt_orphan(tx, &holders, body.accept_loss, &keys))
        .await?;
    tracing::info!(id = body.id, "adopted orphaned logs");
    plane.wake_placement();
    wait_for_brokers(&plane, &items).await;
    Ok(Json(Page { items, next_cursor: None }))
}

async fn discard(
    State(plane): Plane,
    caller: Caller,
    Document(body): Document<OrphanRequest>,
) -> JsonResult<Page<OrphanView>> {
    let items = holders(&plane, &caller, &body.id)?;
    let orphan = items[0].orphan.clone();
    caller
        .author
        .about(format!("-orphaned logs {}", body.id))
        .write(&plane, move |tx| catalog::discard_orphan(tx, &orphan))
        .await?;
    tracing::info!(id = body.id, "discarded orphaned logs");
    Ok(Json(Page { items, next_cursor: None }))
}

/// The reports of one orphan, if the caller may adopt or discard it; never empty.
fn holders(plane: &ControlPlane, caller: &Caller, id: &str) -> Result<Vec<OrphanView>, ApiError> {
    caller.require(Action::TenantManage, Object::Cluster)?;
    let holders = unresolved(plane, |view| view.id == id)?;
    if holders.is_empty() {
        return Err(ApiError::not_found("no running broker reports this id; see `felix cluster orphans`"));
    }
    Ok(holders)
}

/// The orphans of running brokers that still need a decision, sorted by id.
pub(crate) fn unresolved(
    plane: &ControlPlane,
    wanted: impl Fn(&OrphanView) -> bool,
) -> Result<Vec<OrphanView>, ApiError> {
    let mut found = Vec::new();
    for (node_id, views) in plane.orphan_reports().iter() {
        let node: Option<Node> = plane.ledger.get(row::node(node_id))?;
        if node.is_none_or(|node| matches!(node.status.lifecycle, Lifecycle::Down | Lifecycle::Left)) {
            continue;
        }
        for view in views {
            if wanted(view) && catalog::is_orphan(&plane.ledger, &view.orphan)? {
                found.push(view.clone());
            }
        }
    }
    found.sort_by(|a, b| a.id.cmp(&b.id));
    Ok(found)
}

/// Waits until the holders have seen the adoption, so that the caller's next command finds the stream.
async fn wait_for_brokers(plane: &ControlPlane, holders: &[OrphanView]) {
    let reported = |holder: &OrphanView| {
        plane.orphan_reports().get(&holder.node_id).is_some_and(|views| views.contains(holder))
    };
    let deadline = tokio::time::Instant::now() + BROKER_WAIT;
    while holders.iter().any(reported) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(BROKER_POLL).await;
    }
}
