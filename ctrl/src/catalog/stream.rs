//! Creating, changing and deleting one stream.

use felix_control::{
    Assignment, CatalogOp, KAFKA_COMPRESSION_TYPE, KeyRouting, NameKind, ResourceKind, Retention, Revision,
    Stream, StreamChange, StreamCreate, StreamPatch, Tier, TopicLimit, check_name, incarnation_id,
};
use felix_wire::compression::Compression;

use super::defaults::{Requested, Safety};
use super::{
    CatalogError, Creation, check_dedup_window, check_region, check_shape, check_text, cleanup, growth,
    next_incarnation, release_shards, require_namespace, tier,
};
use crate::catalog::feed::Feed;
use crate::catalog::{recovery, tombstones};
use crate::store::ledger::Tx;
use crate::store::row;

/// Creates the stream, or returns the existing one if its settings match. If the request has no `routing`, a new stream
/// uses `jump_hash`, and an existing stream matches whatever its routing.
pub(crate) fn create_stream(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    body: &StreamCreate,
) -> Result<Creation<Stream>, CatalogError> {
    check_name(NameKind::Stream, &body.stream)?;
    check_shape(body.shards, body.replication_factor.unwrap_or(1))?;
    check_retention(body.retention)?;
    check_region(body.region.as_deref())?;
    check_dedup_window(body.dedup_window_seconds)?;
    require_namespace(tx, tenant, namespace)?;
    let key = row::stream(tenant, namespace, &body.stream);
    if let Some(found) = tx.get::<Stream>(&key)? {
        let routing = body.routing.map_or(found.routing, stored_routing);
        let safety = Requested::from(body).repeat(tx, found.incarnation, Safety::from(&found))?;
        let mut wanted = stream_of(tenant, namespace, body, routing, found.incarnation, safety);
        tier::check(&wanted)?;
        if let Some(tier) = found.tier.as_ref().filter(|_| wanted.tier.is_none()) {
            super::limits::repeat_default_tier(tx, &mut wanted, tier)?;
        }
        wanted.cleanup.partitioners = cleanup::partitioners(tx, &wanted, Some(&found))?;
        let same_tier = tier::is_same(wanted.tier.as_ref(), found.tier.as_ref());
        return match same_tier
            && (Stream { tier: found.tier.clone(), growth: found.growth.clone(), ..wanted }) == found
        {
            true => Ok(Creation::Unchanged(found)),
            false => Err(CatalogError::Differs("the stream")),
        };
    }
    let routing = stored_routing(body.routing.unwrap_or(KeyRouting::JumpHash));
    let incarnation = next_incarnation(tx)?;
    let safety = Requested::from(body).create(tx, incarnation)?;
    let mut stream = stream_of(tenant, namespace, body, routing, incarnation, safety);
    stream.cleanup.partitioners = cleanup::partitioners(tx, &stream, None)?;
    tier::check(&stream)?;
    growth::check(&stream)?;
    cleanup::check(tx, &stream)?;
    tx.put(key, &stream);
    announce(tx, CatalogOp::Created, &stream)?;
    Ok(Creation::Created(stream))
}

/// Changes what the request names, and what follows from that by default.
pub(crate) fn patch_stream(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    name: &str,
    patch: &StreamPatch,
) -> Result<Stream, CatalogError> {
    if let Some(retention) = patch.retention {
        check_retention(retention)?;
    }
    check_dedup_window(patch.dedup_window_seconds)?;
    let key = row::stream(tenant, namespace, name);
    let found: Stream = tx.get(&key)?.ok_or(CatalogError::NotFound("the stream"))?;
    let safety = Requested::from(patch).change(tx, found.incarnation, Safety::from(&found))?;
    let mut patched = Stream {
        retention: patch.retention.unwrap_or(found.retention),
        consistency: safety.consistency,
        delivery: patch.delivery.unwrap_or(found.delivery),
        durable: safety.durable,
        replication_factor: safety.factor,
        tier: tier::patched(&found, patch.tier.as_ref())?,
        dedup_window_seconds: patch.dedup_window_seconds.or(found.dedup_window_seconds),
        cleanup: patch.cleanup.unwrap_or(found.cleanup),
        kafka_configs: patch.kafka_configs.as_ref().unwrap_or(&found.kafka_configs).clone(),
        compression: patch.compression.map_or(found.compression, Compression::codec),
        ..found.clone()
    };
    if found.active_tier().is_none() {
        patched.split_retention(if patch.kafka_configs.is_some() {
            patched.retention
        } else {
            found.retention
        });
    }
    if patch.kafka_configs.is_none() {
        drop_outdated_configs(&mut patched, &found);
        if patched.compression != found.compression {
            patched.kafka_configs.remove(KAFKA_COMPRESSION_TYPE);
        }
    }
    if let Some(shards) = patch.shards
        && growth::check_growth(tx, &found, patch)?
    {
        growth::begin(&mut patched, shards);
    }
    patched.cleanup.partitioners = cleanup::partitioners(tx, &patched, Some(&found))?;
    tier::check(&patched)?;
    cleanup::check(tx, &patched)?;
    check_shape(patched.shards, patched.replication_factor)?;
    if found.durable && !patched.durable {
        let shards =
            tx.list::<Assignment>(&row::assignments_of(tenant, namespace, ResourceKind::Stream, name))?;
        if shards.iter().any(|shard| shard.quorum.is_some()) {
            return Err(CatalogError::Conflict(format!("`{name}` is replicated, so it must stay durable")));
        }
        tx.put(row::once_durable(found.incarnation), &true);
    }
    cleanup::note_tombstone_horizon(tx, &found, &patched)?;
    if patched != found {
        tx.put(key, &patched);
        announce(tx, CatalogOp::Updated, &patched)?;
    }
    Ok(patched)
}

/// Drops the Kafka configs that a change has overruled. One that already had no effect stays until its limit changes,
/// so that health keeps reporting it.
pub(super) fn drop_outdated_configs(stream: &mut Stream, before: &Stream) {
    let mut configs = std::mem::take(&mut stream.kafka_configs);
    let (old, new) = (before.topic_retention(), stream.topic_retention());
    configs.retain(|name, value| {
        let has_changed = |limit: &TopicLimit| limit.whole == name && limit.get(old) != limit.get(new);
        stream.agrees_with(name, value)
            || !before.agrees_with(name, value) && !TopicLimit::ALL.iter().any(has_changed)
    });
    stream.kafka_configs = configs;
}

/// Deletes the stream and its assignments.
pub(crate) fn delete_stream(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    name: &str,
) -> Result<(), CatalogError> {
    let key = row::stream(tenant, namespace, name);
    let found: Stream = tx.get(&key)?.ok_or(CatalogError::NotFound("the stream"))?;
    tx.delete(key);
    [
        row::once_durable,
        row::routed_shards,
        row::has_commits,
        row::tombstone_horizon,
        row::weak_settings,
        row::limits_whole_log,
    ]
    .into_iter()
    .for_each(|key| tx.delete(key(found.incarnation)));
    release_shards(tx, tenant, namespace, ResourceKind::Stream, name)?;
    let id = incarnation_id(ResourceKind::Stream, [tenant, namespace, name], found.incarnation);
    tombstones::record(tx, found.incarnation, id)?;
    tier::order_deletion(tx, &found)?;
    announce(tx, CatalogOp::Deleted, &found)
}

/// Puts a lost stream back under its original incarnation. The name must be free.
pub(super) fn reinstate(tx: &mut Tx<'_>, stream: &Stream) -> Result<(), CatalogError> {
    check(stream)?;
    recovery::raise_revision(tx, stream.incarnation, stream.revision.number)?;
    let tier = stream.tier.clone().map(|tier| Tier { read_only: false, ..tier });
    let stream = &Stream { tier, revision: Revision::default(), ..stream.clone() };
    tx.put(row::stream(&stream.tenant_id, &stream.namespace, &stream.stream), stream);
    announce(tx, CatalogOp::Created, stream)
}

pub(super) fn check(stream: &Stream) -> Result<(), CatalogError> {
    check_name(NameKind::Stream, &stream.stream)?;
    check_shape(stream.shards, stream.replication_factor)?;
    check_retention(stream.retention)?;
    check_text(stream.region.as_deref().unwrap_or_default())?;
    growth::check(stream)?;
    tier::check(stream)
}

pub(super) fn announce(tx: &mut Tx<'_>, op: CatalogOp, stream: &Stream) -> Result<(), CatalogError> {
    let item = recovery::record_change(tx, op, stream)?;
    tx.append(Feed::Streams, |seq| StreamChange {
        seq,
        op,
        key: stream.key(),
        stream: item,
        incarnation: stream.incarnation,
    })?;
    Ok(())
}

fn stream_of(
    tenant: &str,
    namespace: &str,
    body: &StreamCreate,
    routing: Option<KeyRouting>,
    incarnation: u64,
    safety: Safety,
) -> Stream {
    Stream {
        tenant_id: tenant.to_owned(),
        namespace: namespace.to_owned(),
        stream: body.stream.clone(),
        kind: body.kind,
        shards: body.shards,
        replication_factor: safety.factor,
        retention: body.retention,
        consistency: safety.consistency,
        delivery: body.delivery,
        durable: safety.durable,
        region: body.region.clone(),
        routing,
        incarnation,
        revision: Revision::default(),
        tier: body.tier.as_ref().map(tier::requested),
        growth: growth::restored(body),
        dedup_window_seconds: body.dedup_window_seconds,
        cleanup: body.cleanup,
        kafka_configs: body.kafka_configs.clone(),
        compression: body.compression,
    }
}

/// Modulo is stored as `None`, because responses omit it.
fn stored_routing(routing: KeyRouting) -> Option<KeyRouting> {
    (routing != KeyRouting::Modulo).then_some(routing)
}

pub(super) fn check_retention(retention: Retention) -> Result<(), CatalogError> {
    match retention.max_age_seconds == Some(0) || retention.max_size_bytes == Some(0) {
        true => Err(CatalogError::Invalid(
            "a retention limit must be above 0; omit it for the default, or use 9007199254740991 for unlimited",
        )),
        false => Ok(()),
    }
}
