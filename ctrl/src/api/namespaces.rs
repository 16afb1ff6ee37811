//! `/v1/tenants/{t}/namespaces`.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{Action, Namespace, NamespaceCreate, Object, ObjectKind, Page};

use super::auth::TenantCaller;
use super::error::ApiError;
use super::page::Params;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::catalog;
use crate::store::row;

pub(crate) async fn list(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    params: Params,
) -> JsonResult<Page<Namespace>> {
    caller.require_any(Action::NsManage, ObjectKind::Namespace)?;
    let visible = |item: &Namespace| {
        let object = Object::Namespace { tenant: &tenant, namespace: &item.namespace };
        caller.allows(Action::NsManage, object)
    };
    Ok(Json(params.page()?.read(&plane.ledger, &row::namespaces_of(&tenant), visible)?))
}

pub(crate) async fn create(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    Document(body): Document<NamespaceCreate>,
) -> Result<(StatusCode, Json<Namespace>), ApiError> {
    caller.require(Action::NsManage, Object::Namespace { tenant: &tenant, namespace: &body.namespace })?;
    let namespace =
        caller.author.write(&plane, move |tx| catalog::create_namespace(tx, &tenant, &body)).await?;
    Ok((StatusCode::CREATED, Json(namespace)))
}

pub(crate) async fn delete(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    caller.require(Action::NsManage, Object::Namespace { tenant: &tenant, namespace: &namespace })?;
    caller.author.write(&plane, move |tx| catalog::delete_namespace(tx, &tenant, &namespace)).await?;
    Ok(StatusCode::NO_CONTENT)
}
