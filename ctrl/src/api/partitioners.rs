//! `/v1/nodes/{id}/partitioners`: brokers narrow down how the producers of a compacted stream place its keys.
//! Invariants: a claim only removes partitioners, and never the last one, so of two conflicting claims the first wins.

use axum::Json;
use axum::extract::{Path, State};
use felix_control::{Cleanup, Stream, StreamPatch};
use felix_wire::routing::PartitionerClaim;

use super::auth::Caller;
use super::openapi::Routes;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::catalog::{self, CatalogError};
use crate::store::ledger::Tx;
use crate::store::row;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("POST /v1/nodes/{node_id}/partitioners", "Narrow a compacted stream's partitioners", claim);
}

async fn claim(
    State(plane): Plane,
    caller: Caller,
    Path(node_id): Path<String>,
    Document(body): Document<PartitionerClaim>,
) -> JsonResult<Cleanup> {
    caller.require_node(&node_id)?;
    let author = caller.author.in_tenant(&body.tenant_id);
    Ok(Json(author.write(&plane, move |tx| narrow(tx, &body)).await?))
}

fn narrow(tx: &mut Tx<'_>, claim: &PartitionerClaim) -> Result<Cleanup, CatalogError> {
    let PartitionerClaim { tenant_id: tenant, namespace, stream: name, .. } = claim;
    let found = tx.get::<Stream>(&row::stream(tenant, namespace, name))?;
    let Stream { cleanup, .. } = found
        .filter(|found| found.incarnation == claim.incarnation)
        .ok_or(CatalogError::NotFound("the stream"))?;
    // An empty set changes nothing.
    let partitioners = cleanup.partitioners.intersection(claim.partitioners);
    let patch = StreamPatch { cleanup: Some(Cleanup { partitioners, ..cleanup }), ..StreamPatch::default() };
    Ok(catalog::patch_stream(tx, tenant, namespace, name, &patch)?.cleanup)
}
