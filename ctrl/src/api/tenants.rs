//! `/v1/tenants`: for operators of the whole cluster.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{Action, Object, Page, Tenant, TenantCreate};

use super::auth::Caller;
use super::error::ApiError;
use super::page::Params;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::access::tokens::SigningKeys;
use crate::catalog;
use crate::store::row;

pub(crate) async fn list(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Page<Tenant>> {
    caller.require(Action::TenantManage, Object::Cluster)?;
    Ok(Json(params.page()?.read(&plane.ledger, &row::tenants(), |_| true)?))
}

pub(crate) async fn create(
    State(plane): Plane,
    caller: Caller,
    Document(body): Document<TenantCreate>,
) -> Result<(StatusCode, Json<Tenant>), ApiError> {
    caller.require(Action::TenantManage, Object::Cluster)?;
    let keys = SigningKeys::sealed(&plane.settings.vault)?;
    let tenant = caller.author.write(&plane, move |tx| catalog::create_tenant(tx, &body, &keys)).await?;
    Ok((StatusCode::CREATED, Json(tenant)))
}

pub(crate) async fn delete(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
) -> Result<StatusCode, ApiError> {
    caller.require(Action::TenantManage, Object::Cluster)?;
    let deleted = caller.author.write(&plane, move |tx| {
        tx.delete_under(&row::source_revocations(&tenant))?;
        catalog::delete_tenant(tx, &tenant)
    });
    deleted.await?;
    Ok(StatusCode::NO_CONTENT)
}
