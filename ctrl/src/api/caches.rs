//! `.../namespaces/{ns}/caches`.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use felix_control::{
    Action, Cache, CacheCreate, CachePatch, CacheView, KAFKA_NAMESPACE, Namespace, Object, ObjectKind, Page,
    ResourceKind,
};

use super::auth::{Caller, TenantCaller};
use super::error::ApiError;
use super::page::Params;
use super::request::Document;
use super::served::Wait;
use super::warnings::Warnings;
use super::{JsonResult, Plane, find};
use crate::brokers::registry;
use crate::catalog::redundancy::Redundancy;
use crate::catalog::{self, Creation};
use crate::process::plane::ControlPlane;
use crate::store::row;

type CachePath = Path<(String, String, String)>;

pub(crate) async fn list(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace)): Path<(String, String)>,
    params: Params,
) -> JsonResult<Page<CacheView>> {
    caller.require_any(Action::CacheManage, ObjectKind::Cache)?;
    find::<Namespace>(&plane, row::namespace(&tenant, &namespace), "the namespace")?;
    let visible = |item: &Cache| may_manage(&caller, &tenant, &namespace, &item.cache).is_ok();
    let page = params.page()?.read(&plane.ledger, &row::caches_in(&tenant, &namespace), visible)?;
    let items = page.items.into_iter().map(|cache| view(&plane, cache)).collect::<Result<_, _>>()?;
    Ok(Json(Page { items, next_cursor: page.next_cursor }))
}

pub(crate) async fn create(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace)): Path<(String, String)>,
    Extension(warnings): Extension<Warnings>,
    params: Params,
    Document(body): Document<CacheCreate>,
) -> Result<(StatusCode, Json<CacheView>), ApiError> {
    may_manage(&caller, &tenant, &namespace, &body.cache)?;
    let wait = Wait::of(&params)?;
    let creation =
        caller.author.write(&plane, move |tx| catalog::create_cache(tx, &tenant, &namespace, &body)).await?;
    let (Creation::Created(resource) | Creation::Unchanged(resource)) = &creation;
    warnings.check_replicas(&plane, resource)?;
    if plane.ledger.view(registry::are_all_memory_only)? {
        let name = &resource.cache;
        warnings.add(format!(
            "`{name}` is kept in memory and lost at a restart: every running broker is memory_only"
        ));
    }
    match creation {
        Creation::Created(cache) => {
            plane.wake_placement();
            Ok((StatusCode::CREATED, view_when_served(&plane, cache, wait).await?))
        }
        Creation::Unchanged(cache) => Ok((StatusCode::OK, view_when_served(&plane, cache, wait).await?)),
    }
}

pub(crate) async fn get(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): CachePath,
    params: Params,
) -> JsonResult<CacheView> {
    may_manage(&caller, &tenant, &namespace, &name)?;
    let cache = find(&plane, row::cache(&tenant, &namespace, &name), "the cache")?;
    view_when_served(&plane, cache, Wait::of(&params)?).await
}

async fn view_when_served(plane: &ControlPlane, cache: Cache, wait: Wait) -> JsonResult<CacheView> {
    let served = wait.until_served(plane, cache.incarnation, cache.shards).await;
    Ok(Json(CacheView { served, ..view(plane, cache)? }))
}

pub(crate) async fn patch(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): CachePath,
    Extension(warnings): Extension<Warnings>,
    params: Params,
    Document(body): Document<CachePatch>,
) -> JsonResult<CacheView> {
    may_manage(&caller, &tenant, &namespace, &name)?;
    let wait = Wait::of(&params)?;
    let warns = body.replication_factor.is_some() || body.consistency.is_some();
    let patched = caller
        .author
        .write(&plane, move |tx| catalog::patch_cache(tx, &tenant, &namespace, &name, &body))
        .await?;
    if warns {
        warnings.check_replicas(&plane, &patched)?;
    }
    let view = view(&plane, patched)?;
    Ok(Json(CacheView { served: wait.until_applied(&plane, ResourceKind::Cache).await, ..view }))
}

pub(crate) async fn delete(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, name)): CachePath,
) -> Result<StatusCode, ApiError> {
    may_manage(&caller, &tenant, &namespace, &name)?;
    if namespace == KAFKA_NAMESPACE && !caller.is_operator() {
        return Err(ApiError::denied(
            "this cache stores the tenant's Kafka groups; only an operator can delete it",
        ));
    }
    caller.author.write(&plane, move |tx| catalog::delete_cache(tx, &tenant, &namespace, &name)).await?;
    plane.wake_placement();
    Ok(StatusCode::NO_CONTENT)
}

fn view(plane: &ControlPlane, cache: Cache) -> Result<CacheView, ApiError> {
    Ok(CacheView { copies: Redundancy::from(&cache).copies(&plane.ledger)?, cache, served: None })
}

fn may_manage(caller: &Caller, tenant: &str, namespace: &str, cache: &str) -> Result<(), ApiError> {
    caller.require(Action::CacheManage, Object::Cache { tenant, namespace, cache })
}
