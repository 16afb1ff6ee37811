//! Brokers' replica reports, and `/v1/cluster/{health,events}`.

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, FromRequest, Path, Request, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use felix_wire::control::{
    Action, BrokerReport, ClusterEvent, ClusterHealth, NODE_ID_BYTES_MAX, Object, Page, REPORT_REPLICAS_MAX,
    ReplicaStatus, ReportAck,
};

use super::auth::Caller;
use super::error::ApiError;
use super::page::Params;
use super::request::Document;
use crate::limits::{REPLICA_REPORT_BYTES_MAX, VOTERS_MAX};
use crate::plane::Plane;
use crate::{health, row};

pub fn routes() -> Router<Arc<Plane>> {
    let report = post(report).layer(DefaultBodyLimit::max(REPLICA_REPORT_BYTES_MAX));
    Router::new()
        .route("/v1/nodes/{node_id}/replicas", report)
        .route("/v1/cluster/health", get(health))
        .route("/v1/cluster/events", get(events))
}

async fn report(
    State(plane): State<Arc<Plane>>,
    caller: Caller,
    Path(node_id): Path<String>,
    request: Request,
) -> Result<Json<ReportAck>, ApiError> {
    // Before reading the body, which may be large.
    caller.require_node(&node_id)?;
    let Document::<BrokerReport>(report) = Document::from_request(request, &()).await?;
    let oversized = |status: &ReplicaStatus| {
        status.followers.len() > VOTERS_MAX as usize
            || status.followers.iter().any(|follower| follower.node_id.len() > NODE_ID_BYTES_MAX)
    };
    if report.replicas.len().max(report.suspects.len()) > REPORT_REPLICAS_MAX
        || report.replicas.iter().any(oversized)
    {
        return Err(ApiError::invalid("too many replicas, followers or suspects, or a node id is too long"));
    }
    let has_news = report.stopping || !report.suspects.is_empty() || !report.replicas.is_empty();
    if !plane.supervise(|supervisor, now| supervisor.report(&node_id, report, now))? {
        return Err(ApiError::conflict("the report is not from the registered process of this node"));
    }
    if has_news {
        plane.reported.notify_one();
    }
    Ok(Json(ReportAck { epoch: plane.epoch }))
}

async fn health(State(plane): State<Arc<Plane>>, caller: Caller) -> Result<Json<ClusterHealth>, ApiError> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let mut facts = plane.ledger.view(health::Facts::read)?;
    facts.orphans = super::orphans::unresolved(&plane, |_| true)?;
    Ok(Json(plane.supervise(|supervisor, now| health::check(supervisor, &facts, now))?))
}

async fn events(
    State(plane): State<Arc<Plane>>,
    caller: Caller,
    params: Params,
) -> Result<Json<Page<ClusterEvent>>, ApiError> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(params.page()?.read(&plane.ledger, &row::events(), |_| true)?))
}
