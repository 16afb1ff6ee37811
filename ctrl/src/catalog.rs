//! The rules for creating, changing and deleting tenants, namespaces, streams and caches.
//! Scope: decisions over rows, no state of its own. Owns: validation, incarnations, and cascading deletes.
//! Invariants: each creation of a stream or cache gets an incarnation above all earlier ones; a deletion removes every
//! row of the resource, leaves a tombstone and updates every feed, in one batch.
//! Not here: permissions (`api`), where shards go (`placement`).

pub mod backup;
pub(crate) mod backup_runs;
mod cache;
mod cleanup;
pub(crate) mod cluster_settings;
mod defaults;
pub(crate) mod events;
pub(crate) mod feed;
mod growth;
mod limits;
pub(crate) mod migrate;
mod orphan;
pub(crate) mod quota;
pub(crate) mod recovery;
pub(crate) mod redundancy;
pub(crate) mod setup;
mod stream;
mod tier;
pub(crate) mod tombstones;
pub(crate) mod topic;

pub(crate) use cache::{create_cache, delete_cache, ensure_kafka_groups, patch_cache};
pub(crate) use defaults::{DEFAULT_REPLICAS, Safety, WeakSettings, default_factor};
pub(crate) use growth::{advance_growth, check_growth};
pub(crate) use limits::{create_limited_stream, limits_whole_log, stored_limits, take_default_tier};
pub(crate) use orphan::{adopt_orphan, adopt_shards, check_definition, discard_orphan, is_orphan};
pub(crate) use stream::{create_stream, delete_stream, patch_stream};
pub(crate) use tier::{
    NextHistory, abandon_history, attach_directory, is_directory_id, mark_salvaged, move_history,
    stop_default_tier, with_directory,
};

use felix_control::{
    AssignmentChange, AssignmentOp, CatalogOp, KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE, NameError, NameKind,
    Namespace, NamespaceChange, NamespaceCreate, NamespaceKey, ResourceKind, Stream, Tenant, TenantChange,
    TenantCreate, check_name,
};

use self::feed::Feed;
use crate::access::tokens::SigningKeys;
use crate::limits::{REPLICATION_MAX, SHARDS_MAX, TEXT_BYTES_MAX};
use crate::store::ledger::{Counter, Tx, WriteError};
use crate::store::{StoreError, row};

/// Tenant ids whose `/v1/tenants/{t}` would be the route of a feed.
const RESERVED_TENANTS: [&str; 2] = ["snapshot", "changes"];

/// Why a catalog change failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CatalogError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("{0}")]
    Invalid(&'static str),
    #[error("{0} does not exist")]
    NotFound(&'static str),
    #[error("{0} already exists")]
    Exists(&'static str),
    #[error("{0} already exists with different settings")]
    Differs(&'static str),
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Quota(String),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl From<StoreError> for CatalogError {
    fn from(e: StoreError) -> CatalogError {
        CatalogError::Write(e.into())
    }
}

/// The outcome of an idempotent creation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Creation<T> {
    Created(T),
    /// It already existed with the same settings.
    Unchanged(T),
}

/// Creates a tenant if it is missing, with `keys` to sign its tokens.
pub(crate) fn create_tenant(
    tx: &mut Tx<'_>,
    body: &TenantCreate,
    keys: &SigningKeys,
) -> Result<Tenant, CatalogError> {
    check_name(NameKind::Tenant, &body.tenant_id)?;
    if RESERVED_TENANTS.contains(&body.tenant_id.as_str()) {
        return Err(CatalogError::Invalid("this tenant id is reserved for an API route"));
    }
    check_text(&body.display_name)?;
    if tx.get::<Tenant>(&row::tenant(&body.tenant_id))?.is_some() {
        return Err(CatalogError::Exists("the tenant"));
    }
    put_tenant(tx, body, keys)?;
    Ok(body.clone())
}

/// Writes a tenant that is known not to exist.
pub(crate) fn put_tenant(tx: &mut Tx<'_>, tenant: &Tenant, keys: &SigningKeys) -> Result<(), CatalogError> {
    tx.put(row::tenant(&tenant.tenant_id), tenant);
    tx.put(row::signing_keys(&tenant.tenant_id), keys);
    tx.append(Feed::Tenants, |seq| TenantChange {
        seq,
        op: CatalogOp::Created,
        tenant_id: tenant.tenant_id.clone(),
        tenant: Some(tenant.clone()),
    })?;
    Ok(())
}

/// Deletes a tenant with its namespaces, streams, caches, keys and rules.
pub(crate) fn delete_tenant(tx: &mut Tx<'_>, tenant: &str) -> Result<(), CatalogError> {
    if tx.get::<Tenant>(&row::tenant(tenant))?.is_none() {
        return Err(CatalogError::NotFound("the tenant"));
    }
    for namespace in tx.list::<Namespace>(&row::namespaces_of(tenant))? {
        delete_namespace(tx, tenant, &namespace.namespace)?;
    }
    if tx.exists(&row::cache(tenant, KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE))? {
        delete_cache(tx, tenant, KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE)?;
    }
    tx.delete(row::tenant(tenant));
    tx.delete(row::signing_keys(tenant));
    for key in [row::bootstrap, row::rules_imported, row::quota] {
        tx.delete(key(tenant));
    }
    for prefix in [row::policies, row::groupings, row::issuers, row::credentials, row::revocations] {
        tx.delete_under(&prefix(tenant))?;
    }
    tx.append(Feed::Tenants, |seq| TenantChange {
        seq,
        op: CatalogOp::Deleted,
        tenant_id: tenant.to_owned(),
        tenant: None,
    })?;
    Ok(())
}

/// Creates a namespace if it is missing.
pub(crate) fn create_namespace(
    tx: &mut Tx<'_>,
    tenant: &str,
    body: &NamespaceCreate,
) -> Result<Namespace, CatalogError> {
    check_name(NameKind::Namespace, &body.namespace)?;
    check_text(&body.display_name)?;
    if tx.get::<Tenant>(&row::tenant(tenant))?.is_none() {
        return Err(CatalogError::NotFound("the tenant"));
    }
    let key = row::namespace(tenant, &body.namespace);
    if tx.get::<Namespace>(&key)?.is_some() {
        return Err(CatalogError::Exists("the namespace"));
    }
    let namespace = Namespace {
        tenant_id: tenant.to_owned(),
        namespace: body.namespace.clone(),
        display_name: body.display_name.clone(),
    };
    tx.put(key, &namespace);
    tx.append(Feed::Namespaces, |seq| NamespaceChange {
        seq,
        op: CatalogOp::Created,
        key: NamespaceKey { tenant_id: tenant.to_owned(), namespace: body.namespace.clone() },
        namespace: Some(namespace.clone()),
    })?;
    Ok(namespace)
}

/// Deletes a namespace with its streams and caches.
pub(crate) fn delete_namespace(tx: &mut Tx<'_>, tenant: &str, namespace: &str) -> Result<(), CatalogError> {
    require_namespace(tx, tenant, namespace)?;
    for stream in tx.list::<Stream>(&row::streams_in(tenant, namespace))? {
        delete_stream(tx, tenant, namespace, &stream.stream)?;
    }
    for cache in tx.list::<felix_control::Cache>(&row::caches_in(tenant, namespace))? {
        delete_cache(tx, tenant, namespace, &cache.cache)?;
    }
    tx.delete(row::namespace(tenant, namespace));
    tx.append(Feed::Namespaces, |seq| NamespaceChange {
        seq,
        op: CatalogOp::Deleted,
        key: NamespaceKey { tenant_id: tenant.to_owned(), namespace: namespace.to_owned() },
        namespace: None,
    })?;
    Ok(())
}

/// Fails if the namespace does not exist.
pub(crate) fn require_namespace(tx: &mut Tx<'_>, tenant: &str, namespace: &str) -> Result<(), CatalogError> {
    match tx.get::<Namespace>(&row::namespace(tenant, namespace))? {
        Some(_) => Ok(()),
        None => Err(CatalogError::NotFound("the namespace")),
    }
}

/// Allocates an incarnation that was never used before.
fn next_incarnation(tx: &mut Tx<'_>) -> Result<u64, CatalogError> {
    let next = tx.counter(Counter::Incarnation)?;
    tx.raise(Counter::Incarnation, next + 1)?;
    Ok(next)
}

/// Deletes the assignments of one stream or cache and records that in their feed. Later assignments of any name get
/// higher generations than the deleted ones.
fn release_shards(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    kind: ResourceKind,
    name: &str,
) -> Result<(), CatalogError> {
    let rows =
        tx.entries::<felix_control::Assignment>(&row::assignments_of(tenant, namespace, kind, name))?;
    let mut floor = tx.counter(Counter::GenerationFloor)?;
    for (key, assignment) in rows {
        floor = floor.max(assignment.generation);
        tx.delete(key);
        tx.append(Feed::Assignments, |seq| AssignmentChange {
            seq,
            op: AssignmentOp::Unassigned,
            generation: assignment.generation,
            incarnation: assignment.incarnation,
            key: assignment.key,
            assignment: None,
        })?;
    }
    tx.raise(Counter::GenerationFloor, floor)?;
    Ok(())
}

fn check_text(text: &str) -> Result<(), CatalogError> {
    match text.len() <= TEXT_BYTES_MAX {
        true => Ok(()),
        false => Err(CatalogError::Invalid("a display name or region is longer than 512 bytes")),
    }
}

fn check_region(region: Option<&str>) -> Result<(), CatalogError> {
    match region {
        Some("") => Err(CatalogError::Invalid("region must not be empty")),
        region => check_text(region.unwrap_or_default()),
    }
}

fn check_shape(shards: u32, replication_factor: u32) -> Result<(), CatalogError> {
    if shards == 0 || shards > SHARDS_MAX {
        return Err(CatalogError::Invalid("shards must be 1 to 16384"));
    }
    if replication_factor == 0 || replication_factor > REPLICATION_MAX {
        return Err(CatalogError::Invalid("replication_factor must be 1 to 16"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;

fn check_dedup_window(seconds: Option<u32>) -> Result<(), CatalogError> {
    match seconds {
        Some(0) => Err(CatalogError::Invalid("a deduplication window must be at least 1 second")),
        _ => Ok(()),
    }
}
