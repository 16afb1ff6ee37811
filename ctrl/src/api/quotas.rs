//! A tenant's quota, and the brokers' usage reports.

use axum::Json;
use axum::extract::{Path, State};
use felix_control::{Action, Allowance, Object, PerCore, Quota, QuotaView, Usage};

use super::auth::{Caller, NodeCaller};
use super::error::ApiError;
use super::openapi::Routes;
use super::request::{Deferred, Document};
use super::{JsonResult, Plane};
use crate::catalog::quota::Counts;
use crate::clock;
use crate::limits::REPLICA_REPORT_BYTES_MAX;
use crate::process::plane::ControlPlane;
use crate::store::row;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add("GET /v1/tenants/{tenant_id}/quota", "Get a tenant's quota and usage", get);
    routes.add("PUT /v1/tenants/{tenant_id}/quota", "Replace a tenant's quota", put);
    routes.add(
        "POST /v1/nodes/{node_id}/usage",
        "Report a broker's usage and get its share of each quota",
        report,
    );
}

async fn get(State(plane): Plane, caller: Caller, Path(tenant): Path<String>) -> JsonResult<QuotaView> {
    caller.require_tenant(&plane, &tenant)?;
    view(&plane, &tenant)
}

async fn put(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
    Document(quota): Document<Quota>,
) -> JsonResult<QuotaView> {
    caller.require(Action::TenantManage, Object::Cluster)?;
    if quota.publish_bytes_per_sec == Some(0) {
        return Err(ApiError::invalid("publish_bytes_per_sec must be above 0; omit it for no limit"));
    }
    let id = tenant.clone();
    let written = caller.author.write(&plane, move |tx| {
        let stored = tx.exists(&row::tenant(&id))?.then(|| tx.put(row::quota(&id), &quota));
        stored.ok_or_else(|| ApiError::not_found("the tenant does not exist"))
    });
    written.await?;
    view(&plane, &tenant)
}

fn view(plane: &ControlPlane, tenant: &str) -> JsonResult<QuotaView> {
    let limits: Quota = plane.ledger.get(row::quota(tenant))?.unwrap_or_default();
    let counts = plane.ledger.view(|tx| Counts::read(tx, tenant))?;
    let measured = plane.meters().total(tenant, clock::since_boot());
    let usage = limits.connections.or(limits.publish_bytes_per_sec).map(|_| measured);
    let used = Quota {
        streams: Some(counts.streams),
        shards: Some(counts.shards),
        stored_bytes: Some(counts.stored_bytes.saturating_add(measured.state_bytes)),
        connections: usage.map(|usage| usage.connections),
        publish_bytes_per_sec: usage.map(|usage| usage.bytes_per_sec),
    };
    Ok(Json(QuotaView { limits, used }))
}

async fn report(
    State(plane): Plane,
    NodeCaller { node_id, .. }: NodeCaller,
    body: Deferred<PerCore<Usage>>,
) -> JsonResult<PerCore<Allowance>> {
    let usage = body.read(REPLICA_REPORT_BYTES_MAX).await?;
    super::nodes::find(&plane, &node_id)?;
    let (tenants, now) = (Vec::from_iter(usage.tenants.keys().cloned()), clock::since_boot());
    let (mut meters, mut shares) = (plane.meters(), PerCore::default());
    meters.report(&node_id, usage, now);
    for tenant in tenants {
        if let Some(mut quota) = plane.ledger.get::<Quota>(row::quota(&tenant))? {
            if let Some(limit) = &mut quota.stored_bytes {
                *limit = plane.ledger.view(|tx| Counts::read(tx, &tenant))?.left_for_state(*limit);
            }
            let cores = meters.allowances(&node_id, &tenant, quota, now);
            shares.tenants.insert(tenant, cores);
        }
    }
    Ok(Json(shares))
}
