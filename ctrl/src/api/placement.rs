//! `/v1/shard-moves` and `/v1/placement`: an operator's control over where shards live.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::request::Parts;
use felix_control::{
    Action, Assignment, AssignmentKey, COPIES_MAX, CopyLimits, MoveAnswer, MoveRequest, MoveView, Object,
    PlacementList, PlanItem, ResourceKind, ShardRef,
};
use felix_process::input::show_size;
use serde_json::{Value, json};

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::{Operation, Part, Routes};
use super::page::Params;
use super::request::Deferred;
use super::{JsonResult, Plane};
use crate::catalog::events;
use crate::clock;
use crate::placement::supervisor::{Order, Refusal, Supervisor};
use crate::placement::{assignment, failover, reconcile};
use crate::process::plane::ControlPlane;
use crate::store::ledger::WriteError;
use crate::store::row;

/// An order is decided again if its row changed in the meantime.
pub(super) const ATTEMPTS_MAX: usize = 5;

/// A page has 4 MiB, and a copy that gets none for two minutes is given up.
const BYTES_PER_SEC_MIN: u64 = 1 << 20;

/// A request about the shard in its path, from a caller who may manage every node.
struct ShardRequest {
    caller: Caller,
    key: AssignmentKey,
    params: Params,
}

impl Part for ShardRequest {
    fn describe(operation: &mut Operation<'_>) {
        Caller::describe(operation);
    }
}

impl FromRequestParts<Arc<ControlPlane>> for ShardRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, plane: &Arc<ControlPlane>) -> Result<Self, ApiError> {
        let caller = Caller::from_request_parts(parts, plane).await?;
        let Path((tenant_id, namespace, stream, shard)) = Path::from_request_parts(parts, plane).await?;
        let params = Params::from_request_parts(parts, plane).await?;
        caller.require(Action::NodeManage, Object::Cluster)?;
        let kind = match params.get("kind") {
            None | Some("stream") => ResourceKind::Stream,
            Some("cache") => ResourceKind::Cache,
            Some(_) => return Err(ApiError::invalid("kind must be stream or cache")),
        };
        Ok(ShardRequest { caller, key: AssignmentKey { tenant_id, namespace, kind, stream, shard }, params })
    }
}

pub(crate) fn routes(routes: &mut Routes) {
    let shard = "{tenant_id}/{namespace}/{name}/{shard}?kind&dry_run";
    routes.add("GET /v1/shard-moves", "List moves in progress", list);
    routes.add("POST /v1/shard-moves", "Move a shard", start);
    routes.add("GET /v1/placement/plan", "Show what placement would do", plan);
    routes.add("POST /v1/placement/pause", "Pause drains and balancing", pause);
    routes.add("POST /v1/placement/resume", "Resume drains and balancing", resume);
    routes.add("GET /v1/placement/limits", "Show the limits on copies between brokers", limits);
    routes.add("PUT /v1/placement/limits", "Replace the limits on copies between brokers", set_limits);
    routes.add(&format!("DELETE /v1/shard-moves/{shard}"), "Cancel a move", cancel);
    routes.add(&format!("POST /v1/placement/abandon/{shard}"), "Restart a lost shard empty", abandon);
    routes.add(
        &format!("POST /v1/placement/promote/{shard}"),
        "Promote a replica, accepting data loss",
        promote,
    );
    routes.add(
        &format!("POST /v1/placement/discard/{shard}"),
        "Delete a shard's conflicting replicas",
        discard,
    );
}

async fn list(State(plane): Plane, caller: Caller) -> JsonResult<PlacementList<MoveView>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let list = |supervisor: &mut Supervisor, now| PlacementList {
        paused: supervisor.policy.paused,
        items: supervisor.moves(now),
    };
    Ok(Json(plane.supervise(list)?))
}

async fn plan(State(plane): Plane, caller: Caller) -> JsonResult<PlacementList<PlanItem>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let mut items = reconcile::plan(&plane).await?.items();
    let paused = plane.supervise(|supervisor, now| {
        items.extend(supervisor.plan(None, now).iter().map(|step| supervisor.plan_item(step, now)));
        supervisor.policy.paused
    })?;
    Ok(Json(PlacementList { paused, items }))
}

async fn pause(State(plane): Plane, caller: Caller) -> JsonResult<Value> {
    set_paused(plane, caller, true).await
}

async fn resume(State(plane): Plane, caller: Caller) -> JsonResult<Value> {
    set_paused(plane, caller, false).await
}

async fn set_paused(plane: Arc<ControlPlane>, caller: Caller, paused: bool) -> JsonResult<Value> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let written = caller.author.write(&plane, move |tx| {
        if tx.get(&row::placement_paused())?.unwrap_or(false) != paused {
            tx.put(row::placement_paused(), &paused);
            let (kind, verb) =
                if paused { ("placement_paused", "paused") } else { ("placement_resumed", "resumed") };
            events::record_now(tx, kind, "cluster", format!("drains and balancing were {verb}"))?;
        }
        Ok::<_, WriteError>(())
    });
    written.await?;
    Ok(Json(json!({"paused": paused})))
}

async fn limits(State(plane): Plane, caller: Caller) -> JsonResult<CopyLimits> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(plane.ledger.get(row::copy_limits())?.unwrap_or_default()))
}

async fn set_limits(
    State(plane): Plane,
    caller: Caller,
    body: Deferred<CopyLimits>,
) -> JsonResult<CopyLimits> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let limits: CopyLimits = body.raw().await?.parse(&[])?;
    if let Some(rate @ 1..BYTES_PER_SEC_MIN) = limits.bytes_per_sec {
        return Err(ApiError::invalid(format!(
            "bytes_per_sec is {rate}; use at least 1MiB, or 0 for no limit"
        )));
    } else if let Some(copies) = limits.copies.filter(|copies| !(1..=COPIES_MAX).contains(copies)) {
        return Err(ApiError::invalid(format!("copies is {copies}; use 1 to {COPIES_MAX}")));
    }
    let written = caller.author.write(&plane, move |tx| {
        if tx.get::<CopyLimits>(&row::copy_limits())?.unwrap_or_default() != limits {
            tx.put(row::copy_limits(), &limits);
            let [rate, copies] =
                [limits.bytes_per_sec.map(show_size), limits.copies.map(|copies| copies.to_string())]
                    .map(|limit| limit.unwrap_or_else(|| "auto".to_owned()));
            let message = format!("bytes_per_sec is now {rate}, and copies is {copies}");
            events::record_now(tx, "copy_limits_set", "cluster", message)?;
        }
        Ok::<_, WriteError>(())
    });
    written.await?;
    plane.reported.notify_one();
    Ok(Json(limits))
}

async fn start(State(plane): Plane, caller: Caller, body: Deferred<MoveRequest>) -> JsonResult<MoveAnswer> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let document = body.raw().await?;
    // An error in a flattened part would not name its field.
    document.parse::<AssignmentKey>(&["destination", "dry_run"])?;
    let MoveRequest { key, destination, dry_run } = document.parse(&[])?;
    carry_out(&plane, &caller, &key, dry_run, &|supervisor, shard, now| {
        supervisor.start_move(shard, &destination, now)
    })
    .await
}

async fn cancel(State(plane): Plane, request: ShardRequest) -> JsonResult<MoveAnswer> {
    let ShardRequest { caller, key, params } = request;
    carry_out(&plane, &caller, &key, params.switch("dry_run")?, &|supervisor, shard, _| {
        supervisor.cancel_move(shard)
    })
    .await
}

async fn abandon(State(plane): Plane, request: ShardRequest) -> JsonResult<MoveAnswer> {
    let ShardRequest { caller, key, params } = request;
    wait_for_reports(&plane, &key).await?;
    carry_out(&plane, &caller, &key, params.switch("dry_run")?, &Supervisor::abandon).await
}

async fn promote(State(plane): Plane, request: ShardRequest) -> JsonResult<MoveAnswer> {
    let ShardRequest { caller, key, params } = request;
    wait_for_reports(&plane, &key).await?;
    let planned = carry_out(&plane, &caller, &key, true, &Supervisor::promote).await?;
    if params.switch("dry_run")? {
        return Ok(planned);
    }
    // First, so that the new leader knows when it opens the shard.
    let shard = key.clone();
    plane.ledger.write(move |tx| crate::catalog::mark_salvaged(tx, &shard)).await?;
    carry_out(&plane, &caller, &key, false, &Supervisor::promote).await
}

async fn discard(State(plane): Plane, request: ShardRequest) -> JsonResult<MoveAnswer> {
    let ShardRequest { caller, key, params } = request;
    carry_out(&plane, &caller, &key, params.switch("dry_run")?, &Supervisor::discard).await
}

/// Health may already recommend an order that the supervisor refuses in its first seconds.
async fn wait_for_reports(plane: &ControlPlane, key: &AssignmentKey) -> Result<(), ApiError> {
    find(plane, key)?;
    tokio::time::sleep(plane.supervise(|supervisor, now| supervisor.startup_wait(now))?).await;
    Ok(())
}

pub(super) fn find(plane: &ControlPlane, key: &AssignmentKey) -> Result<Assignment, ApiError> {
    plane.ledger.get(row::assignment(key))?.ok_or_else(|| {
        let message = format!(
            "{:.300} does not exist or is not assigned yet; see `felix shard ls`. --cache selects caches instead of streams",
            key.to_string()
        );
        Refusal { code: "unknown_shard", message }.into()
    })
}

async fn carry_out(
    plane: &ControlPlane,
    caller: &Caller,
    key: &AssignmentKey,
    dry_run: bool,
    decide: &(dyn Fn(&Supervisor, ShardRef, Duration) -> Result<Order, Refusal> + Sync),
) -> JsonResult<MoveAnswer> {
    for _ in 0..ATTEMPTS_MAX {
        let shard = find(plane, key)?.shard_ref();
        let Order { decision, mut response } =
            plane.supervise(|supervisor, now| decide(supervisor, shard, now))??;
        if dry_run {
            return Ok(Json(MoveAnswer {
                dry_run,
                assignment: assignment::advance(response.assignment, 0),
                ..response
            }));
        }
        let began = clock::since_boot();
        let written = caller
            .author
            .write(plane, move |tx| failover::apply(tx, None, std::slice::from_ref(&decision)))
            .await?;
        if !written.is_empty() {
            failover::announce(plane, &written, began)?;
            response.assignment = plane.ledger.get(row::assignment(key))?.unwrap_or(response.assignment);
            plane.reported.notify_one();
            return Ok(Json(response));
        }
    }
    Err(WriteError::Busy.into())
}
