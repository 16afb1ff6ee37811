//! `GET /v1/cluster/backup`. A backup holds every tenant's signing keys, so it needs both cluster-wide permissions.

use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use serde_json::Value;

use super::Plane;
use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Encoded;
use crate::blocking;
use crate::catalog::backup;

pub(crate) async fn export(State(plane): Plane, caller: Caller) -> Result<Encoded<Value>, ApiError> {
    caller.require_root()?;
    // Encoding a large catalog must not delay heartbeats.
    let export = blocking::try_run(move || backup::export(&plane.ledger));
    let body = export.await.map_err(|_| ApiError::internal())??;
    // Only logged, so that a store that cannot be written can still be backed up.
    tracing::info!(target: "audit", actor = caller.subject, bytes = body.len(), "exported a catalog backup");
    Ok(Encoded::new(([(CONTENT_TYPE, "application/json"), (CACHE_CONTROL, "no-store")], body)))
}
