//! `/v1/{tenants,namespaces,streams,caches}/{snapshot,changes}`: what brokers follow. `changes` also takes `wait_ms`,
//! as the assignment feed does.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use felix_control::{
    Action, Cache, CacheChange, Changes, Namespace, NamespaceChange, Object, Snapshot, Stream, StreamChange,
    Tenant, TenantChange,
};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Plane;
use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use crate::blocking;
use crate::catalog::feed::{self, Feed};
use crate::catalog::recovery;
use crate::process::plane::ControlPlane;
use crate::store::StoreError;
use crate::store::ledger::Ledger;

/// Both routes of each catalog feed.
pub(crate) fn routes(routes: &mut Routes) {
    feed_routes::<Tenant, TenantChange>(routes, Feed::Tenants, |ledger| {
        feed::snapshot(ledger, Feed::Tenants)
    });
    feed_routes::<Namespace, NamespaceChange>(routes, Feed::Namespaces, |ledger| {
        feed::snapshot(ledger, Feed::Namespaces)
    });
    feed_routes::<Stream, StreamChange>(routes, Feed::Streams, recovery::snapshot);
    feed_routes::<Cache, CacheChange>(routes, Feed::Caches, recovery::snapshot);
}

type Read<T> = fn(&Ledger) -> Result<Snapshot<T>, StoreError>;

fn feed_routes<T, C>(routes: &mut Routes, feed: Feed, read: Read<T>)
where
    T: JsonSchema + Serialize + DeserializeOwned + Send + 'static,
    C: JsonSchema + Serialize + DeserializeOwned + Send + 'static,
{
    let snapshot = move |State(plane): Plane, caller: Caller| async move {
        caller.require(Action::NodeView, Object::Cluster)?;
        snapshot_of(plane, read).await.map(Json)
    };
    let changes = move |State(plane): Plane, caller: Caller, params: Params| async move {
        caller.require(Action::NodeView, Object::Cluster)?;
        changes_of::<C>(plane, feed, &params).await.map(Json)
    };
    let name = feed.name();
    routes.add(&format!("GET /v1/{name}/snapshot"), &format!("Get all {name} at one point"), snapshot);
    routes.add(
        &format!("GET /v1/{name}/changes?since&wait_ms"),
        &format!("Get or wait for changes to {name}"),
        changes,
    );
}

/// Reads the whole feed on a blocking thread: it may be long.
pub(crate) async fn snapshot_of<T: Send + 'static>(
    plane: Arc<ControlPlane>,
    read: Read<T>,
) -> Result<Snapshot<T>, ApiError> {
    Ok(blocking::run(move || read(&plane.ledger)).await?)
}

/// Returns the changes from `since`. With `wait_ms`, waits for the next change if there is none yet.
pub(crate) async fn changes_of<C: DeserializeOwned>(
    plane: Arc<ControlPlane>,
    feed: Feed,
    params: &Params,
) -> Result<Changes<C>, ApiError> {
    let since = params.number("since")?.ok_or_else(|| ApiError::invalid("since is required"))?;
    let wait = Duration::from_millis(params.number("wait_ms")?.unwrap_or(0));
    let limit = plane.settings.changes_limit;
    let changes: Changes<C> = feed::changes(&plane.ledger, feed, since, limit)?;
    if wait.is_zero() || !changes.items.is_empty() || changes.next_seq != since {
        return Ok(changes);
    }
    feed::wait_past(&plane.ledger, feed, since, wait, plane.drain_signal()).await;
    Ok(feed::changes(&plane.ledger, feed, since, limit)?)
}
