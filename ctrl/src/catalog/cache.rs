//! Creating, changing and deleting one cache.

use felix_control::{
    Cache, CacheChange, CacheCreate, CacheKey, CachePatch, CatalogOp, KAFKA_GROUP_SHARDS, KAFKA_GROUPS_CACHE,
    KAFKA_NAMESPACE, NameKind, ResourceKind, Revision, check_name, incarnation_id,
};

use super::defaults::{DEFAULT_REPLICAS, Requested, Safety};
use super::{
    CatalogError, Creation, check_dedup_window, check_region, check_shape, check_text, next_incarnation,
    release_shards, require_namespace,
};
use crate::access::vault::fingerprint;
use crate::catalog::feed::Feed;
use crate::catalog::{recovery, tombstones};
use crate::clock;
use crate::store::ledger::Tx;
use crate::store::{Key, row};

/// More than a shard can write in a millisecond, and few enough for a double to hold every version until 2039. Brokers
/// use the same rate for in-memory caches.
const VERSIONS_PER_MS: u64 = 1 << 12;

/// Creates the cache, or returns the existing one if its settings match.
pub(crate) fn create_cache(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    body: &CacheCreate,
) -> Result<Creation<Cache>, CatalogError> {
    check_name(NameKind::Cache, &body.cache)?;
    check_shape(body.shards, body.replication_factor.unwrap_or(1))?;
    check_text(&body.display_name)?;
    check_region(body.region.as_deref())?;
    check_dedup_window(body.dedup_window_seconds)?;
    require_namespace(tx, tenant, namespace)?;
    let key = row::cache(tenant, namespace, &body.cache);
    if let Some(found) = tx.get::<Cache>(&key)? {
        let safety = Requested::from(body).repeat(tx, found.incarnation, Safety::from(&found))?;
        let wanted = cache_of(tenant, namespace, body, found.incarnation, safety);
        return match (Cache { first_version: found.first_version, ..wanted }) == found {
            true => Ok(Creation::Unchanged(found)),
            false => Err(CatalogError::Differs("the cache")),
        };
    }
    let first_version = first_version(tx, [tenant, namespace, &body.cache])?;
    let cache = Cache { first_version, ..new_cache(tx, tenant, namespace, body)? };
    tx.put(key, &cache);
    announce(tx, CatalogOp::Created, &cache)?;
    Ok(Creation::Created(cache))
}

/// Versions start at 0, unless a client may still hold one from an earlier cache with this name. Then they start from
/// the clock.
fn first_version(tx: &mut Tx<'_>, path: [&str; 3]) -> Result<u64, CatalogError> {
    // After a recovery or a restore, the catalog does not know every name that was used.
    let is_reused = tx.exists(&deletion_mark(path))?
        || tx.exists(&row::was_recovered())?
        || tx.exists(&row::cluster_restore())?;
    Ok(if is_reused { clock::wall_millis().saturating_mul(VERSIONS_PER_MS) } else { 0 })
}

/// Names share 65,536 marks, which bounds their storage. A collision only gives a new cache larger versions.
fn deletion_mark(path: [&str; 3]) -> Key {
    row::deleted_cache_names(&fingerprint(path.join("/"))[..4])
}

/// Creates the cache that stores the tenant's Kafka groups, unless it exists. Its namespace has no row, so users can
/// neither list it nor create anything in it.
pub(crate) fn ensure_kafka_groups(tx: &mut Tx<'_>, tenant: &str) -> Result<Cache, CatalogError> {
    if !tx.exists(&row::tenant(tenant))? {
        return Err(CatalogError::NotFound("the tenant"));
    }
    let key = row::cache(tenant, KAFKA_NAMESPACE, KAFKA_GROUPS_CACHE);
    if let Some(cache) = tx.get(&key)? {
        return Ok(cache);
    }
    let body = CacheCreate {
        cache: KAFKA_GROUPS_CACHE.to_owned(),
        display_name: "Kafka consumer groups".to_owned(),
        shards: KAFKA_GROUP_SHARDS,
        // Users cannot raise it later, so it gains replicas as brokers join.
        replication_factor: Some(DEFAULT_REPLICAS),
        consistency: None,
        region: None,
        dedup_window_seconds: None,
    };
    let cache = new_cache(tx, tenant, KAFKA_NAMESPACE, &body)?;
    tx.put(key, &cache);
    announce(tx, CatalogOp::Created, &cache)?;
    Ok(cache)
}

/// Changes what the request names, and what follows from that by default.
pub(crate) fn patch_cache(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    name: &str,
    patch: &CachePatch,
) -> Result<Cache, CatalogError> {
    check_dedup_window(patch.dedup_window_seconds)?;
    let key = row::cache(tenant, namespace, name);
    let found: Cache = tx.get(&key)?.ok_or(CatalogError::NotFound("the cache"))?;
    let safety = Requested::from(patch).change(tx, found.incarnation, Safety::from(&found))?;
    let cache = Cache {
        display_name: patch.display_name.clone().unwrap_or_else(|| found.display_name.clone()),
        replication_factor: safety.factor,
        consistency: safety.consistency,
        dedup_window_seconds: patch.dedup_window_seconds.or(found.dedup_window_seconds),
        ..found.clone()
    };
    check_text(&cache.display_name)?;
    check_shape(cache.shards, cache.replication_factor)?;
    if cache != found {
        tx.put(key, &cache);
        announce(tx, CatalogOp::Updated, &cache)?;
    }
    Ok(cache)
}

/// Deletes the cache and its assignments.
pub(crate) fn delete_cache(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    name: &str,
) -> Result<(), CatalogError> {
    let key = row::cache(tenant, namespace, name);
    let found: Cache = tx.get(&key)?.ok_or(CatalogError::NotFound("the cache"))?;
    tx.delete(key);
    tx.delete(row::weak_settings(found.incarnation));
    tx.put(deletion_mark([tenant, namespace, name]), &true);
    release_shards(tx, tenant, namespace, ResourceKind::Cache, name)?;
    let id = incarnation_id(ResourceKind::Cache, [tenant, namespace, name], found.incarnation);
    tombstones::record(tx, found.incarnation, id)?;
    announce(tx, CatalogOp::Deleted, &found)
}

/// Puts a lost cache back under its original incarnation. The name must be free.
pub(super) fn reinstate(tx: &mut Tx<'_>, cache: &Cache) -> Result<(), CatalogError> {
    check(cache)?;
    recovery::raise_revision(tx, cache.incarnation, cache.revision.number)?;
    let cache = &Cache { revision: Revision::default(), ..cache.clone() };
    tx.put(row::cache(&cache.tenant_id, &cache.namespace, &cache.cache), cache);
    announce(tx, CatalogOp::Created, cache)
}

pub(super) fn check(cache: &Cache) -> Result<(), CatalogError> {
    check_name(NameKind::Cache, &cache.cache)?;
    check_shape(cache.shards, cache.replication_factor)?;
    check_text(&cache.display_name)
}

fn announce(tx: &mut Tx<'_>, op: CatalogOp, cache: &Cache) -> Result<(), CatalogError> {
    let item = recovery::record_change(tx, op, cache)?;
    tx.append(Feed::Caches, |seq| CacheChange {
        seq,
        op,
        key: CacheKey {
            tenant_id: cache.tenant_id.clone(),
            namespace: cache.namespace.clone(),
            cache: cache.cache.clone(),
        },
        cache: item,
        incarnation: cache.incarnation,
    })?;
    Ok(())
}

fn new_cache(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    body: &CacheCreate,
) -> Result<Cache, CatalogError> {
    let incarnation = next_incarnation(tx)?;
    Ok(cache_of(tenant, namespace, body, incarnation, Requested::from(body).create(tx, incarnation)?))
}

fn cache_of(tenant: &str, namespace: &str, body: &CacheCreate, incarnation: u64, safety: Safety) -> Cache {
    Cache {
        tenant_id: tenant.to_owned(),
        namespace: namespace.to_owned(),
        cache: body.cache.clone(),
        display_name: body.display_name.clone(),
        shards: body.shards,
        replication_factor: safety.factor,
        consistency: safety.consistency,
        region: body.region.clone(),
        incarnation,
        first_version: 0,
        revision: Revision::default(),
        dedup_window_seconds: body.dedup_window_seconds,
    }
}
