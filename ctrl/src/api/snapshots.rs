//! `/v1/stores/{store}/...`: the objects and runs of cluster backups. Brokers have the stores, and the CLI the logic.
//! Invariants: only an operator with every permission gets here; a cluster changes only its own directory, and only in its
//! current run, apart from its hold on another cluster's backup; every name is valid before it reaches a broker.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{
    BackupRunRequest, BackupRunStatus, BackupRunStep, NameKind, RandomId, SNAPSHOT_OBJECT_BYTES_MAX,
    SnapshotAction, StoreAction, StoreOutcome, StoredObject, StreamKey, check_name,
};

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::request::{Deferred, Document};
use super::tiers::Stores;
use super::{JsonResult, Plane};
use crate::catalog::CatalogError;
use crate::catalog::backup_runs::BackupRuns;
use crate::catalog::recovery::Hold;
use crate::clock;
use crate::process::plane::ControlPlane;
use crate::store::row;

/// Where a restoring cluster writes, under its own id, which backup it reads.
const HOLDS: &str = "holds";

type ObjectPath = Path<(String, String, String, String)>;

pub(crate) fn routes(routes: &mut Routes) {
    let all = "/v1/stores/{store}/clusters";
    routes.add("POST /v1/stores/{store}/backup-runs", "Begin, renew or end a cluster backup", step);
    routes.add("GET /v1/stores/{store}/histories", "List the offloaded histories in a store", histories);
    routes.add(&format!("GET {all}"), "List the clusters that have backups in a store", clusters);
    routes.add(&format!("GET {all}/{{cluster}}/{{dir}}?after"), "List objects of a cluster's backups", list);
    let object = format!("{all}/{{cluster}}/{{dir}}/{{name}}");
    routes.add(&format!("GET {object}"), "Read an object of a cluster backup", get);
    routes.add(&format!("PUT {object}?run"), "Write an object of a cluster backup", put);
    routes.add(&format!("DELETE {object}?run"), "Delete an object of a cluster backup", delete);
}

async fn step(
    State(plane): Plane,
    caller: Caller,
    Path(store): Path<String>,
    Document(request): Document<BackupRunRequest>,
) -> JsonResult<BackupRunStatus> {
    caller.require_root()?;
    check_name(NameKind::Store, &store).map_err(CatalogError::from)?;
    match request.step {
        BackupRunStep::Begin { .. } => {
            require_store(&plane, &store).await?;
            require_confirmed(&plane)?;
        }
        BackupRunStep::End { saved: true, .. } => {
            caller.author.about(format!("+cluster backup in {store}")).record(&plane).await?
        }
        BackupRunStep::Unschedule => {
            caller.author.about(format!("-backup schedule of {store}")).record(&plane).await?
        }
        _ => {}
    }
    let written = plane.ledger.write(move |tx| {
        let before: BackupRuns = tx.get(&row::backup_runs(&store))?.unwrap_or_default();
        let mut runs = before.clone();
        let status = runs.handle(&request, clock::wall().as_secs()).ok_or_else(replaced)?;
        if runs != before {
            tx.put(row::backup_runs(&store), &runs);
        }
        Ok::<_, ApiError>(status)
    });
    written.await.map(Json)
}

async fn histories(
    State(plane): Plane,
    caller: Caller,
    Path(store): Path<String>,
) -> JsonResult<Vec<String>> {
    names(run(&plane, &caller, &store, SnapshotAction::Histories).await?)
}

async fn clusters(State(plane): Plane, caller: Caller, Path(store): Path<String>) -> JsonResult<Vec<String>> {
    names(run(&plane, &caller, &store, SnapshotAction::Clusters).await?)
}

async fn list(
    State(plane): Plane,
    caller: Caller,
    Path((store, cluster, dir)): Path<(String, String, String)>,
    params: Params,
) -> JsonResult<Vec<String>> {
    let after = params.get("after").map(|after| checked([after.to_owned()])).transpose()?.unwrap_or_default();
    let (path, [after]) = (checked([cluster, dir])?, after);
    names(run(&plane, &caller, &store, SnapshotAction::List { path, after }).await?)
}

async fn get(
    State(plane): Plane,
    caller: Caller,
    Path((store, cluster, dir, name)): ObjectPath,
) -> JsonResult<StoredObject> {
    match run(&plane, &caller, &store, SnapshotAction::Get { path: checked([cluster, dir, name])? }).await? {
        StoreOutcome::Object(object) => Ok(Json(object)),
        _ => Err(ApiError::internal()),
    }
}

async fn put(
    State(plane): Plane,
    caller: Caller,
    Path((store, cluster, dir, name)): ObjectPath,
    params: Params,
    body: Deferred<StoredObject>,
) -> Result<StatusCode, ApiError> {
    caller.require_root()?;
    let object = body.read(SNAPSHOT_OBJECT_BYTES_MAX / 2 * 3).await?;
    let path = writable(&plane, &store, [cluster, dir, name], &params)?;
    run(&plane, &caller, &store, SnapshotAction::Put { path, object }).await.map(|_| StatusCode::NO_CONTENT)
}

async fn delete(
    State(plane): Plane,
    caller: Caller,
    Path((store, cluster, dir, name)): ObjectPath,
    params: Params,
) -> Result<StatusCode, ApiError> {
    caller.require_root()?;
    let path = writable(&plane, &store, [cluster, dir, name], &params)?;
    run(&plane, &caller, &store, SnapshotAction::Delete { path }).await.map(|_| StatusCode::NO_CONTENT)
}

fn writable(
    plane: &ControlPlane,
    store: &str,
    path: [String; 3],
    params: &Params,
) -> Result<[String; 3], ApiError> {
    if path[1] == HOLDS && path[2] == plane.ledger.cluster_id() {
        return require_confirmed(plane).and_then(|()| checked(path));
    }
    if path[0] != plane.ledger.cluster_id() {
        return Err(ApiError::conflict("a cluster changes only its own backups"));
    }
    require_confirmed(plane)?;
    let run = params.get("run").and_then(|run| RandomId::try_from(run.to_owned()).ok());
    let runs: BackupRuns = plane.ledger.get(row::backup_runs(store))?.unwrap_or_default();
    if run.is_some_and(|run| runs.is_held_by(run)) { checked(path) } else { Err(replaced()) }
}

fn checked<const N: usize>(names: [String; N]) -> Result<[String; N], ApiError> {
    names.iter().try_for_each(|name| check_name(NameKind::Backup, name)).map_err(CatalogError::from)?;
    Ok(names)
}

fn require_confirmed(plane: &ControlPlane) -> Result<(), ApiError> {
    plane.ledger.view(Hold::read)?.map_or(Ok(()), |hold| Err(ApiError::conflict(hold.refusal())))
}

async fn require_store(plane: &ControlPlane, store: &str) -> Result<(), ApiError> {
    Stores::read(plane, &[store]).await?.require(store)
}

async fn run(
    plane: &ControlPlane,
    caller: &Caller,
    store: &str,
    action: SnapshotAction,
) -> Result<StoreOutcome, ApiError> {
    caller.require_root()?;
    require_store(plane, store).await?;
    let key = StreamKey { tenant_id: String::new(), namespace: String::new(), stream: String::new() };
    let mut drain = plane.drain_signal();
    tokio::select! {
        outcome = plane.relay.run(None, store, key, StoreAction::Snapshot(action)) => Ok(outcome?),
        _ = drain.wait_for(|draining| *draining) => Err(ApiError::stopping()),
    }
}

fn names(outcome: StoreOutcome) -> JsonResult<Vec<String>> {
    if let StoreOutcome::Names(names) = outcome { Ok(Json(names)) } else { Err(ApiError::internal()) }
}

fn replaced() -> ApiError {
    ApiError::conflict("another cluster backup to this store has taken over")
}
