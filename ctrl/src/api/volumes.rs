//! `/v1/volumes`: the brokers' storage directories.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use felix_wire::control::{Action, Object, Page};
use felix_wire::storage::VolumeView;

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use crate::plane::Plane;

pub fn routes(routes: &mut Routes) {
    routes.add("GET /v1/volumes?node", "List the brokers' volumes", list);
}

async fn list(
    State(plane): State<Arc<Plane>>,
    caller: Caller,
    params: Params,
) -> Result<Json<Page<VolumeView>>, ApiError> {
    caller.require(Action::NodeView, Object::Cluster)?;
    let wanted = params.get("node");
    let items = plane.supervise(|supervisor, now| {
        let nodes = supervisor.nodes().filter(|node| wanted.is_none_or(|id| id == node.node_id));
        let items = nodes.flat_map(|node| supervisor.volume_views(&node.node_id, now)).collect();
        wanted.is_none_or(|id| supervisor.node(id).is_some()).then_some(items)
    })?;
    let items = items.ok_or_else(|| ApiError::not_found("the node does not exist"))?;
    Ok(Json(Page { items, next_cursor: None }))
}
