//! `.../namespaces/{ns}/resources`: many streams and caches in one write.

use std::collections::HashSet;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use felix_control::{Action, Cache, CacheCreate, Object, Stream, StreamCreate};
use serde::{Deserialize, Serialize};

use super::Plane;
use super::auth::TenantCaller;
use super::error::ApiError;
use super::request::Document;
use super::streams;
use super::tiers::Stores;
use super::warnings::Warnings;
use crate::catalog::{self, Creation};
use crate::limits::BATCH_ITEMS_MAX;
use crate::store::ledger::Tx;

#[derive(Deserialize, schemars::JsonSchema)]
pub(crate) struct Resources {
    #[serde(default)]
    streams: Vec<StreamCreate>,
    #[serde(default)]
    caches: Vec<CacheCreate>,
}

#[derive(Serialize, schemars::JsonSchema)]
pub(crate) struct Outcomes {
    streams: Vec<Outcome<Stream>>,
    caches: Vec<Outcome<Cache>>,
}

#[derive(Serialize, schemars::JsonSchema)]
struct Outcome<T> {
    status: &'static str,
    #[serde(flatten)]
    resource: T,
}

pub(crate) async fn create(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path((tenant, namespace)): Path<(String, String)>,
    Extension(warnings): Extension<Warnings>,
    Document(body): Document<Resources>,
) -> Result<(StatusCode, Json<Outcomes>), ApiError> {
    check(&body)?;
    let (t, ns) = (tenant.as_str(), namespace.as_str());
    for item in &body.streams {
        let object = Object::Stream { tenant: t, namespace: ns, stream: &item.stream };
        caller.require(Action::StreamManage, object)?;
    }
    for item in &body.caches {
        let object = Object::Cache { tenant: t, namespace: ns, cache: &item.cache };
        caller.require(Action::CacheManage, object)?;
    }
    let stores = Stores::for_tiers(&plane, &caller, [t, ns], &body.streams).await?;
    let outcomes =
        caller.author.write(&plane, move |tx| create_all(tx, &stores, &tenant, &namespace, &body)).await?;
    outcomes.streams.iter().try_for_each(|o| warnings.check_replicas(&plane, &o.resource))?;
    outcomes.caches.iter().try_for_each(|o| warnings.check_replicas(&plane, &o.resource))?;
    let created = outcomes.streams.iter().any(|o| o.status == "created")
        || outcomes.caches.iter().any(|o| o.status == "created");
    if created {
        plane.wake_placement();
    }
    Ok((if created { StatusCode::CREATED } else { StatusCode::OK }, Json(outcomes)))
}

fn check(body: &Resources) -> Result<(), ApiError> {
    let count = body.streams.len() + body.caches.len();
    if !(1..=BATCH_ITEMS_MAX).contains(&count) {
        return Err(ApiError::invalid("1 to 256 resources can be created at once"));
    }
    let streams: HashSet<_> = body.streams.iter().map(|s| &s.stream).collect();
    let caches: HashSet<_> = body.caches.iter().map(|c| &c.cache).collect();
    if streams.len() + caches.len() != count {
        return Err(ApiError::invalid("the request contains a duplicate name"));
    }
    Ok(())
}

fn create_all(
    tx: &mut Tx<'_>,
    stores: &Stores,
    tenant: &str,
    namespace: &str,
    body: &Resources,
) -> Result<Outcomes, ApiError> {
    let streams = body.streams.iter().map(|s| {
        streams::create_in(tx, stores, tenant, namespace, s, streams::Limits::WholeLog).map(outcome)
    });
    let streams = streams.collect::<Result<_, _>>()?;
    let caches = body.caches.iter().map(|c| catalog::create_cache(tx, tenant, namespace, c).map(outcome));
    Ok(Outcomes { streams, caches: caches.collect::<Result<_, _>>()? })
}

fn outcome<T>(creation: Creation<T>) -> Outcome<T> {
    match creation {
        Creation::Created(resource) => Outcome { status: "created", resource },
        Creation::Unchanged(resource) => Outcome { status: "unchanged", resource },
    }
}
