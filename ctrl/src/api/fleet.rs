//! `/v1/fleet/features`: what the brokers support, and finishing an upgrade.

use axum::Json;
use axum::extract::{Path, State};
use felix_control::{Action, FleetFeatures, Object};
use serde::Serialize;

use super::auth::Caller;
use super::error::ApiError;
use super::page::Params;
use super::{JsonResult, Plane};
use crate::brokers::features;
use crate::store::ledger::Tx;

#[derive(Serialize, schemars::JsonSchema)]
pub(crate) struct Finalized {
    feature: String,
    dry_run: bool,
    enabled: bool,
    would_enable: bool,
    lacking: Vec<String>,
    serving_nodes: usize,
}

pub(crate) async fn list(State(plane): Plane, caller: Caller) -> JsonResult<FleetFeatures> {
    caller.require(Action::NodeView, Object::Cluster)?;
    Ok(Json(plane.ledger.view(features::describe)?))
}

pub(crate) async fn finalize(
    State(plane): Plane,
    caller: Caller,
    Path(feature): Path<String>,
    params: Params,
) -> JsonResult<Finalized> {
    caller.require(Action::NodeManage, Object::Cluster)?;
    let dry_run = params.switch("dry_run")?;
    caller.author.write(&plane, move |tx| enable(tx, feature.clone(), dry_run)).await.map(Json)
}

fn enable(tx: &mut Tx<'_>, feature: String, dry_run: bool) -> Result<Finalized, ApiError> {
    let FleetFeatures { enabled, serving_nodes, features, .. } = features::describe(tx)?;
    let known = features.into_iter().find(|known| known.feature == feature);
    let lacking = known.ok_or_else(|| ApiError::not_found("the feature does not exist"))?.lacking;
    let is_pending = !enabled.contains(&feature);
    let would_enable = is_pending && lacking.is_empty() && serving_nodes > 0;
    if is_pending && !dry_run {
        if serving_nodes == 0 {
            return Err(ApiError::conflict("no broker is running; start the upgraded brokers first"));
        }
        if !lacking.is_empty() {
            let brokers = lacking.join(", ");
            return Err(ApiError::conflict(format!("`{feature}` is missing on {brokers}; upgrade first")));
        }
        features::enable(tx, &feature);
    }
    let enabled = !is_pending || !dry_run;
    Ok(Finalized { feature, dry_run, enabled, would_enable, lacking, serving_nodes })
}
