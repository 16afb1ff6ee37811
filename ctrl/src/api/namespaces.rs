//! `/v1/tenants/{t}/namespaces`.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{Action, Namespace, NamespaceCreate, Object, ObjectKind, Page};

use super::auth::TenantCaller;
use super::error::ApiError;
use super::page::Params;
use super::request::Document;
use crate::catalog;
use crate::process::plane::ControlPlane;
use crate::store::row;

pub(crate) async fn list(
    State(plane): State<Arc<ControlPlane>>,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    params: Params,
) -> Result<Json<Page<Namespace>>, ApiError> {
    caller.require_any(Action::NsManage, ObjectKind::Namespace)?;
    let visible = |item: &Namespace| {
        let object = Object::Namespace { tenant: &tenant, namespace: &item.namespace };
        caller.allows(Action::NsManage, object)
    };
    Ok(Json(params.page()?.read(&plane.ledger, &row::namespaces_of(&tenant), visible)?))
}

pub(crate) async fn create(
    State(plane): State<Arc<ControlPlane>>,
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
    State(plane): State<Arc<ControlPlane>>,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    caller.require(Action::NsManage, Object::Namespace { tenant: &tenant, namespace: &namespace })?;
    caller.author.write(&plane, move |tx| catalog::delete_namespace(tx, &tenant, &namespace)).await?;
    Ok(StatusCode::NO_CONTENT)
}
