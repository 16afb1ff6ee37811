//! `/v1/shard-assignments`: page, snapshot, long-polled changes. Snapshot and changes are JSON, or FlatBuffers when
//! `Accept` names `application/x-flatbuffers`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use axum::response::{IntoResponse, Response};
use felix_wire::control::binary::{self, MEDIA_TYPE};
use felix_wire::control::{
    Action, Assignment, AssignmentChange, Changes, Object, Page, REPLICATION_FEATURE, ShardView, Snapshot,
};
use serde_json::value::RawValue;

use super::auth::Caller;
use super::error::ApiError;
use super::feeds::{changes_of, snapshot_of};
use super::openapi::{Encoded, Routes};
use super::page::Params;
use crate::features::Feature;
use crate::feed::Feed;
use crate::plane::ControlPlane;
use crate::registry::RegistryError;
use crate::row;

pub fn routes(routes: &mut Routes) {
    routes.add("GET /v1/shard-assignments?limit&cursor&leader", "List shards and their brokers", list);
    routes.add("GET /v1/shard-assignments/snapshot", "Get all assignments at one point", snapshot);
    routes.add(
        "GET /v1/shard-assignments/changes?since&wait_ms",
        "Get or wait for changes to assignments",
        changes,
    );
}

async fn list(
    State(plane): State<Arc<ControlPlane>>,
    caller: Caller,
    params: Params,
) -> Result<Json<Page<ShardView>>, ApiError> {
    caller.require(Action::NodeView, Object::Cluster)?;
    plane.wait_for_first_reports().await?;
    let leader = params.get("leader");
    let wanted = |item: &Assignment| leader.is_none_or(|leader| item.leader == leader);
    let Page { items, next_cursor } = params.page()?.read(&plane.ledger, &row::assignments(), wanted)?;
    let items = plane.supervise(|supervisor, now| {
        let status = |row: &Assignment| supervisor.condition(row.shard_ref(), now).map(Into::into);
        items.into_iter().map(|assignment| ShardView { status: status(&assignment), assignment }).collect()
    })?;
    Ok(Json(Page { items, next_cursor }))
}

async fn snapshot(
    State(plane): State<Arc<ControlPlane>>,
    caller: Caller,
    headers: HeaderMap,
) -> Result<Encoded<Snapshot<Assignment>>, ApiError> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let snapshot = snapshot_of::<Assignment>(Arc::clone(&plane), |ledger| {
        crate::feed::snapshot(ledger, Feed::Assignments)
    })
    .await?;
    reject_old_broker(&plane, &headers)?;
    Ok(Encoded::new(match wants_binary(&headers) {
        true => binary_response(binary::encode_snapshot(&snapshot)),
        false => Json(snapshot).into_response(),
    }))
}

async fn changes(
    State(plane): State<Arc<ControlPlane>>,
    caller: Caller,
    headers: HeaderMap,
    params: Params,
) -> Result<Encoded<Changes<AssignmentChange>>, ApiError> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let (shared, feed) = (Arc::clone(&plane), Feed::Assignments);
    let response = match wants_binary(&headers) {
        true => binary_response(binary::encode_changes(&changes_of(shared, feed, &params).await?)),
        // The stored JSON goes out as it is, because every broker waits for it during a failover.
        false => Json(changes_of::<Box<RawValue>>(shared, feed, &params).await?).into_response(),
    };
    reject_old_broker(&plane, &headers)?;
    Ok(Encoded::new(response))
}

/// An older broker reads the feed even if it cannot register. It would ignore the voters and acknowledge writes alone.
fn reject_old_broker(plane: &ControlPlane, headers: &HeaderMap) -> Result<(), ApiError> {
    let agent = headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if agent.starts_with("felix-broker/")
        && !agent.contains(REPLICATION_FEATURE)
        && plane.ledger.view(|tx| Feature::Replication.is_enabled(tx))?
    {
        return Err(RegistryError::LacksFeature(REPLICATION_FEATURE).into());
    }
    Ok(())
}

fn wants_binary(headers: &HeaderMap) -> bool {
    let named = |value: &str| {
        value.split(',').any(|part| part.split(';').next().is_some_and(|media| media.trim() == MEDIA_TYPE))
    };
    headers.get_all(ACCEPT).iter().any(|value| value.to_str().is_ok_and(named))
}

fn binary_response(bytes: Vec<u8>) -> Response {
    ([(CONTENT_TYPE, MEDIA_TYPE)], bytes).into_response()
}
