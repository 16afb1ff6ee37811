//! `GET /v1/cluster/backup`. A backup holds every tenant's signing keys, so it needs both cluster-wide permissions.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::IntoResponse;
use felix_wire::control::{Action, Object};

use super::auth::Caller;
use super::error::ApiError;
use crate::backup;
use crate::plane::Plane;

pub async fn export(State(plane): State<Arc<Plane>>, caller: Caller) -> Result<impl IntoResponse, ApiError> {
    caller.require(Action::TenantManage, Object::Cluster)?;
    caller.require(Action::NodeManage, Object::Cluster)?;
    // Encoding a large catalog must not delay heartbeats.
    let export = tokio::task::spawn_blocking(move || backup::export(&plane.ledger));
    let body = export.await.map_err(|_| ApiError::internal())??;
    tracing::info!(bytes = body.len(), "exported a catalog backup");
    Ok(([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], body))
}
