//! Moves and abandons the offloaded history of a stream.
//! Invariants: no broker sees a tier that it would misread.
//! Not here: the catalog's rules (`catalog`), the copy (the brokers).

use axum::Json;
use axum::extract::{Path, State};
use felix_control::Stream;

use super::auth::TenantCaller;
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::stream_backups::authorize;
use super::tiers::Stores;
use super::{JsonResult, Plane};
use crate::catalog::{self, NextHistory};
use crate::clock;

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(
        "POST /v1/tenants/{tenant_id}/namespaces/{namespace}/streams/{stream}/history/abandon?store&stop",
        "Give up a stream's offloaded history, and start a new one from its local records or stop tiering",
        abandon,
    );
    routes.add(
        "POST /v1/tenants/{tenant_id}/namespaces/{namespace}/streams/{stream}/history/move?store",
        "Move a stream's offloaded history to another store; its own store cancels a move",
        relocate,
    );
}

async fn abandon(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream)): Path<(String, String, String)>,
    params: Params,
) -> JsonResult<Stream> {
    let key = authorize(&caller, [tenant, namespace, stream], None)?;
    let stop = params.switch("stop")?;
    if stop && params.get("store").is_some_and(|store| !store.is_empty()) {
        return Err(ApiError::invalid("`stop` excludes `store`"));
    }
    let store = params.get("store").filter(|_| !stop).map(str::to_owned);
    let stores = Stores::read(&plane, store.as_deref().as_slice()).await?;
    let written = caller.author.write(&plane, move |tx| {
        if stop {
            return Ok(catalog::abandon_history(tx, &key, NextHistory::None, clock::wall_millis())?);
        }
        let next = store.as_deref().map_or(NextHistory::SameStore, NextHistory::In);
        let stream = catalog::abandon_history(tx, &key, next, clock::wall_millis())?;
        stores.admit(tx, &stream)?;
        Ok::<_, ApiError>(stream)
    });
    Ok(Json(written.await?))
}

async fn relocate(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace, stream)): Path<(String, String, String)>,
    params: Params,
) -> JsonResult<Stream> {
    let key = authorize(&caller, [tenant, namespace, stream], None)?;
    let store = params.get("store").ok_or_else(|| ApiError::invalid("`store` is required"))?.to_owned();
    let stores = Stores::read(&plane, &[&store]).await?;
    let written = caller.author.write(&plane, move |tx| {
        let stream = catalog::move_history(tx, &key, &store, clock::wall_millis())?;
        if let Some(tier) = stream.tier.as_ref().filter(|tier| tier.moving.is_some()) {
            stores.require(&store)?;
            stores.require_region(&stream, &store)?;
            stores.require_beside(&store, &tier.store)?;
        }
        Ok::<_, ApiError>(stream)
    });
    Ok(Json(written.await?))
}
