//! `/v1/volumes` and `/v1/volume-moves`: the brokers' storage directories, and moving shards between them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use felix_control::storage::{
    VolumeAction, VolumeMoveReason, VolumeMoveView, VolumeOrders, VolumeRequest, VolumeSample, VolumeView,
};
use felix_control::{Action, NodeVolume, Object, Page, ShardRef};

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::placement::{ATTEMPTS_MAX, find};
use super::request::Deferred;
use super::{JsonResult, Plane};
use crate::brokers::registry::registered_volumes;
use crate::catalog::events;
use crate::placement::supervisor::{Supervisor, VolumeQueue, find_volume};
use crate::process::plane::ControlPlane;
use crate::store::ledger::{Tx, WriteError};
use crate::store::{StoreError, row};

const REPORT_WAIT: Duration = Duration::from_secs(4);

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("GET /v1/volumes?node", "List the brokers' volumes", list);
    routes.add("GET /v1/volume-moves?node", "List the running and planned moves between volumes", moves);
    routes.add("POST /v1/volume-moves", "Drain or balance volumes, or move a shard between them", order);
}

/// A broker's stored orders, and what they are to become.
#[derive(Clone)]
struct Update {
    node_id: String,
    old: VolumeQueue,
    new: VolumeQueue,
}

async fn list(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Page<VolumeView>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    plane.supervise(|supervisor, now| {
        let mut items = Vec::new();
        for node_id in select(supervisor, params.get("node"))? {
            // An order may be newer than the broker's last report, which is when the supervisor learns of it.
            supervisor.set_volume_queue(&node_id, plane.ledger.view(|tx| read(tx, &node_id))?);
            let views = supervisor.volume_views(&node_id, now);
            if views.is_empty() && supervisor.node(&node_id).is_some_and(|node| !node.is_serving()) {
                let registered = plane.ledger.view(|tx| registered_volumes(tx, &node_id))?;
                items.extend(registered.into_iter().map(|volume| unreported(&node_id, volume)));
            }
            items.extend(views);
        }
        Ok(page(items))
    })?
}

/// A volume of a broker that went down before this instance became active.
fn unreported(node_id: &str, volume: NodeVolume) -> VolumeView {
    VolumeView {
        node_id: node_id.to_owned(),
        path: volume.path,
        state: "unknown".to_owned(),
        total_bytes: 0,
        free_bytes: None,
        shard_bytes: 0,
        leaders: 0,
        replicas: 0,
        full_in_seconds: None,
        scrub: None,
    }
}

async fn moves(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Page<VolumeMoveView>> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let shared = Arc::clone(&plane);
    let listed = plane.with_loads(move |_, supervisor, _| {
        let mut items = Vec::new();
        for node_id in select(supervisor, params.get("node"))? {
            items.extend(supervisor.volume_moves(&node_id, &shared.ledger.view(|tx| read(tx, &node_id))?));
        }
        Ok(page(items))
    });
    listed.await?
}

async fn order(
    State(plane): Plane,
    caller: Caller,
    body: Deferred<VolumeRequest>,
) -> JsonResult<Page<VolumeMoveView>> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let request: VolumeRequest = body.raw().await?.parse(&[])?;
    let shard = request.shard.as_ref().map(|key| find(&plane, key)).transpose()?.map(|row| row.shard_ref());
    if let (Some(node_id), Some(shard)) = (&request.node_id, shard) {
        await_log(&plane, node_id, shard).await?;
    }
    for _ in 0..ATTEMPTS_MAX {
        let (shared, shared_request) = (Arc::clone(&plane), request.clone());
        let planned = plane
            .with_loads(move |_, supervisor, now| plan(&shared, supervisor, &shared_request, shard, now));
        let (updates, items) = planned.await??;
        if request.dry_run {
            return Ok(page(items));
        }
        let volume = request.volume.as_ref().map(|path| format!(" {path}")).unwrap_or_default();
        let message = format!("an operator's order: {:?}{volume}", request.action).to_lowercase();
        let written = caller.author.write(&plane, move |tx| {
            let written = store(tx, &updates)?;
            for Update { node_id, .. } in updates.iter().filter(|update| written && update.old != update.new)
            {
                events::record_now(tx, "volume_order", node_id, message.clone())?;
            }
            Ok::<_, WriteError>(written)
        });
        if written.await? {
            return Ok(page(items));
        }
    }
    Err(WriteError::Busy.into())
}

/// A broker reports its logs once a second, so an order for a new replica waits for the next few reports.
async fn await_log(plane: &ControlPlane, node_id: &str, shard: ShardRef) -> Result<(), ApiError> {
    let began = Instant::now();
    while began.elapsed() < REPORT_WAIT
        && plane.supervise(|supervisor, now| supervisor.awaits_log(node_id, shard, now))?
    {
        tokio::time::sleep(REPORT_WAIT / 100).await;
    }
    Ok(())
}

/// Applies a request to the stored orders, and lists the moves that follow.
fn plan(
    plane: &ControlPlane,
    supervisor: &Supervisor,
    request: &VolumeRequest,
    shard: Option<ShardRef>,
    now: Duration,
) -> Result<(Vec<Update>, Vec<VolumeMoveView>), ApiError> {
    let (mut updates, mut items) = (Vec::new(), Vec::new());
    for node_id in select(supervisor, request.node_id.as_deref())? {
        let old = plane.ledger.view(|tx| read(tx, &node_id))?;
        let mut new = old.clone();
        let mut volumes = supervisor.volumes(&node_id).to_vec();
        if volumes.is_empty() && request.action == VolumeAction::Undrain {
            // A drain outlasts a restart of the control plane, but the broker's last report does not.
            let sample = |NodeVolume { id, path, .. }| VolumeSample { id, path, ..VolumeSample::default() };
            volumes.extend(plane.ledger.view(|tx| registered_volumes(tx, &node_id))?.into_iter().map(sample));
        }
        let volume = || match (&request.node_id, &request.volume) {
            (Some(_), Some(path)) => Ok(find_volume(&volumes, &node_id, path)?),
            _ => Err(ApiError::invalid("this action needs `node_id` and `volume`")),
        };
        match request.action {
            VolumeAction::Drain => supervisor.drain_volume(&node_id, volume()?, &mut new)?,
            VolumeAction::Undrain => _ = new.draining.remove(&volume()?.id),
            VolumeAction::Balance if supervisor.is_up(&node_id, now) => new.balancing = true,
            VolumeAction::Balance if request.node_id.is_none() => {}
            VolumeAction::Balance => return Err(ApiError::conflict(format!("{node_id} is down"))),
            VolumeAction::Move => {
                let shard = shard.ok_or_else(|| ApiError::invalid("this action needs `shard`"))?;
                supervisor.move_to_volume(&node_id, shard, volume()?, &mut new)?;
            }
            VolumeAction::Cancel => {
                new.balancing = false;
                new.moves.retain(|queued| {
                    !matches!(queued.reason, VolumeMoveReason::Operator | VolumeMoveReason::Balance)
                });
            }
        }
        items.extend(supervisor.volume_moves(&node_id, &new));
        updates.push(Update { node_id, old, new });
    }
    Ok((updates, items))
}

/// Advances a broker's orders after its report, and returns them.
pub(super) async fn advance(plane: &Arc<ControlPlane>, node_id: String) -> Result<VolumeOrders, ApiError> {
    let (mut queue, own_id) = (plane.ledger.view(|tx| read(tx, &node_id))?, node_id.clone());
    let old = queue.clone();
    let update = plane.with_loads(move |_, supervisor, _| Update {
        new: supervisor.advance_volume_queue(&own_id, &old),
        node_id: own_id,
        old,
    });
    let update = update.await?;
    if update.new != queue {
        let new = update.new.clone();
        let written = plane.ledger.write(move |tx| {
            let for_space = |queue: &VolumeQueue| {
                queue.moves.iter().any(|queued| queued.reason == VolumeMoveReason::Space)
            };
            let written = store(tx, std::slice::from_ref(&update))?;
            if written && for_space(&update.new) && !for_space(&update.old) {
                let message = "moving shards off a volume that is running out of space".to_owned();
                events::record_now(tx, "volume_relieved", &update.node_id, message)?;
            }
            Ok::<_, WriteError>(written)
        });
        // The next report tries again.
        if written.await.is_ok_and(|written| written) {
            queue = new;
        }
    }
    let orders = queue.orders();
    plane.supervise(|supervisor, _| supervisor.set_volume_queue(&node_id, queue))?;
    Ok(orders)
}

pub(super) fn read(tx: &mut Tx<'_>, node_id: &str) -> Result<VolumeQueue, StoreError> {
    Ok(tx.get(&row::node_volumes(node_id))?.unwrap_or_default())
}

/// Writes nothing and returns false if a row has changed meanwhile.
fn store(tx: &mut Tx<'_>, updates: &[Update]) -> Result<bool, StoreError> {
    for Update { node_id, old, .. } in updates {
        if read(tx, node_id)? != *old || !tx.exists(&row::node(node_id))? {
            return Ok(false);
        }
    }
    for Update { node_id, new, .. } in updates.iter().filter(|update| update.old != update.new) {
        tx.put(row::node_volumes(node_id), new);
    }
    Ok(true)
}

/// The ids of all brokers, or of the one that is wanted.
fn select(supervisor: &Supervisor, wanted: Option<&str>) -> Result<Vec<String>, ApiError> {
    let ids =
        supervisor.nodes().map(|node| &node.node_id).filter(|id| wanted.is_none_or(|wanted| wanted == *id));
    let ids: Vec<String> = ids.cloned().collect();
    match wanted.filter(|_| ids.is_empty()) {
        Some(id) => Err(ApiError::not_found(format!("there is no node `{id:.64}`; see `felix node ls`"))),
        None => Ok(ids),
    }
}

fn page<T>(items: Vec<T>) -> Json<Page<T>> {
    Json(Page { items, next_cursor: None })
}
