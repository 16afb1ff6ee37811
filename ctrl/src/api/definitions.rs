//! The part of the catalog that moves to another cluster, and the progress of that move.
//! Invariants: an export has no private key and no refresh token; an import replaces nothing.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use felix_control::{Cache, ClusterRestore, Definitions, NamespaceCreate, Stream, Tenant, TenantDefinition};
use serde::Serialize;

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::request::Deferred;
use super::{JsonResult, Plane};
use crate::access::audit::TenantDeletion;
use crate::access::credentials::{Credential, Source};
use crate::access::tokens::SigningKeys;
use crate::blocking;
use crate::catalog::{self, CatalogError};
use crate::clock;
use crate::limits::REPLICA_REPORT_BYTES_MAX;
use crate::store::ledger::{Counter, Tx};
use crate::store::{Key, StoreError, row};

pub(crate) fn routes(routes: &mut Routes) {
    routes.add(
        "GET /v1/cluster/definitions?store",
        "Export tenants, access rules, streams and caches",
        export,
    );
    routes.add("POST /v1/cluster/definitions", "Add an exported tenant, as far as it is missing", import);
    routes.add("GET /v1/cluster/restore", "Get the progress of a cluster restore", progress);
    routes.add("PUT /v1/cluster/restore", "Record the progress of a cluster restore", record);
}

async fn export(State(plane): Plane, caller: Caller, params: Params) -> JsonResult<Definitions> {
    caller.require_root()?;
    let mut stores = plane.tiers().stores(clock::since_boot());
    stores.retain(|store| Some(&*store.name) == params.get("store"));
    // Reading a large catalog must not delay heartbeats.
    let read = blocking::try_run(move || {
        plane.ledger.view(|tx| {
            // In this order, whatever is created meanwhile either counts as newer or has its namespace.
            let next_incarnation = tx.counter(Counter::Incarnation)?;
            let (streams, caches) = (tx.list::<Stream>(&row::streams())?, tx.list::<Cache>(&row::caches())?);
            let tenants = tx.list(&row::tenants())?.into_iter().map(|tenant| export_tenant(tx, tenant));
            let cluster = plane.cluster_settings()?;
            let bridges = &cluster.bridges;
            let is_barred =
                |home: &String| stores.iter().any(|store| !bridges.allows(Some(home), &store.region));
            Ok::<_, StoreError>(Definitions {
                cluster: plane.ledger.cluster_id().to_owned(),
                at_millis: clock::wall_millis(),
                next_incarnation,
                tenants: tenants.collect::<Result<_, _>>()?,
                barred_regions: caches
                    .iter()
                    .filter_map(|cache| cache.region.clone())
                    .filter(is_barred)
                    .collect(),
                settings: cluster.values.for_backup(),
                streams,
                caches,
            })
        })
    });
    Ok(Json(read.await.map_err(|_| ApiError::internal())??))
}

fn export_tenant(tx: &mut Tx<'_>, tenant: Tenant) -> Result<TenantDefinition, StoreError> {
    let id = &tenant.tenant_id;
    let credentials = tx.list::<Credential>(&row::credentials(id))?.into_iter();
    let keys = credentials.filter(|credential| matches!(credential.source, Source::Key { .. }));
    let revocations =
        tx.entries(&row::revocations(id))?.into_iter().map(|(key, at)| (row::last_part(&key), at));
    Ok(TenantDefinition {
        since_millis: TenantDeletion::last_of(tx, id)?,
        namespaces: tx.list(&row::namespaces_of(id))?,
        quota: tx.get(&row::quota(id))?,
        policies: tx.list(&row::policies(id))?,
        groupings: tx.list(&row::groupings(id))?,
        issuers: tx.list(&row::issuers(id))?,
        service_keys: keys.map(|key| serde_json::json!(key)).collect(),
        revocations: revocations.collect(),
        tenant,
    })
}

async fn import(
    State(plane): Plane,
    caller: Caller,
    body: Deferred<TenantDefinition>,
) -> Result<StatusCode, ApiError> {
    caller.require_root()?;
    let definition = body.read(REPLICA_REPORT_BYTES_MAX).await?;
    let service_keys: Vec<Credential> = serde_json::from_value(definition.service_keys.clone().into())
        .map_err(|error| ApiError::invalid(format!("service_keys: {error}")))?;
    let signing_keys = SigningKeys::sealed(&plane.settings.vault)?;
    let author =
        caller.author.about(format!("+definitions of the tenant {:.128}", definition.tenant.tenant_id));
    let written = author.write(&plane, move |tx| {
        let id = &definition.tenant.tenant_id;
        unless_it_exists(catalog::create_tenant(tx, &definition.tenant, &signing_keys))?;
        for namespace in &definition.namespaces {
            let (namespace, display_name) = (namespace.namespace.clone(), namespace.display_name.clone());
            unless_it_exists(catalog::create_namespace(
                tx,
                id,
                &NamespaceCreate { namespace, display_name },
            ))?;
        }
        add(tx, definition.quota.iter().map(|quota| (row::quota(id), quota)))?;
        add(tx, definition.policies.iter().map(|rule| (row::policy(id, rule), rule)))?;
        add(tx, definition.groupings.iter().map(|rule| (row::grouping(id, rule), rule)))?;
        add(tx, definition.issuers.iter().map(|idp| (row::issuer(id, &idp.issuer), idp)))?;
        add(tx, service_keys.iter().map(|key| (row::credential(id, key.id()), key)))?;
        add(tx, definition.revocations.iter().map(|(principal, at)| (row::revocation(id, principal), at)))?;
        Ok::<_, ApiError>(StatusCode::NO_CONTENT)
    });
    written.await
}

fn unless_it_exists<T>(created: Result<T, CatalogError>) -> Result<(), CatalogError> {
    match created {
        Ok(_) | Err(CatalogError::Exists(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

fn add(tx: &mut Tx<'_>, rows: impl Iterator<Item = (Key, impl Serialize)>) -> Result<(), StoreError> {
    for (key, value) in rows {
        if !tx.exists(&key)? {
            tx.put(key, &value);
        }
    }
    Ok(())
}

async fn progress(State(plane): Plane, caller: Caller) -> JsonResult<ClusterRestore> {
    caller.require_root()?;
    Ok(Json(plane.ledger.get(row::cluster_restore())?.unwrap_or_default()))
}

async fn record(
    State(plane): Plane,
    caller: Caller,
    body: Deferred<ClusterRestore>,
) -> Result<StatusCode, ApiError> {
    caller.require_root()?;
    let progress = body.read(REPLICA_REPORT_BYTES_MAX).await?;
    let written = plane.ledger.write(move |tx| {
        tx.put(row::cluster_restore(), &progress);
        Ok(StatusCode::NO_CONTENT)
    });
    written.await
}
