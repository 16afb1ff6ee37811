//! `/v1/shard-assignments`: page, snapshot, long-polled changes.

use axum::Json;
use axum::extract::State;
use felix_control::{Action, Assignment, AssignmentChange, Changes, Object, Page, ShardView, Snapshot};
use serde_json::value::RawValue;

use super::auth::Caller;
use super::error::ApiError;
use super::feeds::{changes_of, snapshot_of};
use super::openapi::{Encoded, Routes};
use super::page::Params;
use super::{JsonResult, Plane};
use crate::catalog::feed::Feed;
use crate::store::row;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("GET /v1/shard-assignments?limit&cursor&leader", "List shards and their brokers", list);
    routes.add("GET /v1/shard-assignments/snapshot", "Get all assignments at one point", snapshot);
    routes.add(
        "GET /v1/shard-assignments/changes?since&wait_ms",
        "Get or wait for changes to assignments",
        changes,
    );
}

async fn list(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Page<ShardView>> {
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

async fn snapshot(State(plane): Plane, caller: Caller) -> JsonResult<Snapshot<Assignment>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    snapshot_of(plane, |ledger| crate::catalog::feed::snapshot(ledger, Feed::Assignments)).await.map(Json)
}

async fn changes(
    State(plane): Plane,
    caller: Caller,
    params: Params,
) -> Result<Encoded<Changes<AssignmentChange>>, ApiError> {
    caller.require(Action::NodeView, Object::Cluster)?;
    // The stored JSON goes out as it is, because every broker waits for it during a failover.
    Ok(Encoded::new(Json(changes_of::<Box<RawValue>>(plane, Feed::Assignments, &params).await?)))
}
