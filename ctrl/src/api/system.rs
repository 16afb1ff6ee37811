//! Probes, metrics and deployment information. No credential is needed.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use felix_control::{DEFAULT_STORE, SystemFeatures, SystemHealth, SystemInfo};

use super::error::ApiError;
use super::{JsonResult, Plane};
use crate::catalog::backup_runs::BackupRuns;
use crate::placement::load::view::Selection;
use crate::placement::supervisor::Supervisor;
use crate::process::plane::ControlPlane;
use crate::store::{StoreError, row};
use crate::{catalog, clock, health};

pub(crate) async fn info(State(plane): Plane) -> JsonResult<SystemInfo> {
    let regions = |supervisor: &mut Supervisor, _| {
        BTreeSet::from_iter(supervisor.nodes().map(|node| node.spec.region.clone()))
    };
    let cluster = plane.cluster_settings()?;
    Ok(Json(SystemInfo {
        broker_regions: plane.supervise(regions)?.into_iter().collect(),
        suggested_replication_factor: Some(plane.ledger.view(catalog::default_factor)?)
            .filter(|factor| *factor > 1),
        region_id: plane.settings.region_id.clone(),
        // Every copied record carries it, so it is short.
        origin_id: Some(plane.ledger.cluster_id().chars().take(12).collect()),
        region_bridges: Some(cluster.bridges.clone()),
        backup_store: cluster.backup_store().map(str::to_owned),
        api_version: "v1".to_owned(),
        features: SystemFeatures {
            durable_storage: plane.settings.durable_storage,
            ..SystemFeatures::default()
        },
    }))
}

pub(crate) async fn health(State(plane): Plane) -> JsonResult<SystemHealth> {
    match plane.store_works() {
        true => Ok(ok()),
        false => Err(ApiError::internal()),
    }
}

/// Liveness: checks only that the process is running.
pub(crate) async fn live() -> Json<SystemHealth> {
    ok()
}

pub(crate) async fn ready(State(plane): Plane) -> JsonResult<SystemHealth> {
    let ready = plane.is_ready();
    plane.metrics.ready_state.set(i64::from(ready));
    match ready {
        true => Ok(ok()),
        false if plane.is_draining() => Err(ApiError::not_ready("draining")),
        false => Err(ApiError::not_ready("the store is unavailable; see the felix-ctrl log")),
    }
}

pub(crate) async fn metrics(State(plane): Plane) -> impl IntoResponse {
    let facts = plane.wait_for_first_reports().await.and_then(|()| plane.ledger.view(health::Facts::read));
    match facts.and_then(|facts| plane.supervise(|supervisor, now| health::check(supervisor, &facts, now))) {
        Ok(health) => plane.metrics.set_health(&health),
        Err(error) => plane.note_store_failure(&error),
    }
    if let Err(error) = measure_stores(&plane) {
        plane.note_store_failure(&error);
    }
    let load = plane.with_loads(|loads, supervisor, now| {
        loads.view(
            supervisor,
            &Selection { brokers: true, streams: &|_| true, shards: 0, limit: usize::MAX },
            now,
        )
    });
    load.await.into_iter().for_each(|load| plane.metrics.set_load(load));
    plane.metrics.ready_state.set(i64::from(plane.is_ready()));
    ([(CONTENT_TYPE, crate::process::metrics::MEDIA_TYPE)], plane.metrics.render())
}

/// A cluster that has a store for backups, or was restored from a backup, is expected to take backups.
fn measure_stores(plane: &ControlPlane) -> Result<(), StoreError> {
    let mut backups = plane.ledger.view(BackupRuns::all)?;
    let was_restored = plane.ledger.view(|tx| tx.exists(&row::cluster_restore()))?;
    let expected = plane.cluster_settings()?.backup_store().or(was_restored.then_some(DEFAULT_STORE));
    if let Some(store) = expected.filter(|_| backups.is_empty()) {
        backups.insert(store.to_owned(), BackupRuns::default());
    }
    let failing = plane.tiers().failing_brokers(clock::since_boot());
    plane.metrics.set_stores(backups, failing, clock::wall().as_secs());
    Ok(())
}

pub(crate) fn ok() -> Json<SystemHealth> {
    Json(SystemHealth { status: "ok".to_owned() })
}
