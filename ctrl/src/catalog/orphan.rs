//! Resolves orphaned logs: adopts them into the catalog, or orders their deletion.
//! Invariants: adoption keeps the incarnation, assigns each shard to the broker that holds it, and replaces nothing. An
//! incarnation is never both in the catalog and under a tombstone. Replicated shards come back frozen: their voters are
//! unknown, and a single replica may lack acknowledged records.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use felix_control::{
    Assignment, AssignmentKey, AssignmentState, Definition, KAFKA_NAMESPACE, Namespace, NamespaceCreate,
    Orphan, OrphanView, Quorum, ResourceKind, ShardRef, Stream, Tenant, Tier, UnlistedShard,
};
use serde::Deserialize;

use super::{CatalogError, cache, create_namespace, create_tenant, stream};
use crate::access::tokens::SigningKeys;
use crate::catalog::tombstones;
use crate::limits::SHARDS_MAX;
use crate::store::ledger::{Counter, Ledger, Tx};
use crate::store::{Key, StoreError, row};

/// Adoption raises the incarnation counter, which must keep room to count.
const INCARNATION_MAX: u64 = 1 << 62;

/// The part of a stream or cache row that matters here.
#[derive(Deserialize)]
struct Entry {
    incarnation: u64,
}

/// Whether a reported orphan is neither deleted nor in the catalog. Reports lag behind both.
pub(crate) fn is_orphan(ledger: &Ledger, orphan: &Orphan) -> Result<bool, StoreError> {
    if let Some(definition) = &orphan.definition
        && ledger.get::<Entry>(row_of(definition))?.is_some_and(|e| e.incarnation == orphan.incarnation)
    {
        return Ok(false);
    }
    Ok(!tombstones::exists(ledger, orphan.incarnation, &orphan.id())?)
}

/// Orders brokers to delete an orphan's logs.
pub(crate) fn discard_orphan(tx: &mut Tx<'_>, orphan: &Orphan) -> Result<(), CatalogError> {
    require_orphan(tx, orphan)?;
    Ok(tombstones::record(tx, orphan.incarnation, orphan.id())?)
}

/// Recreates the stream or cache that `holders` report, and its namespace and tenant (with `keys`) if necessary.
pub(crate) fn adopt_orphan(
    tx: &mut Tx<'_>,
    holders: &[OrphanView],
    accept_loss: bool,
    keys: &SigningKeys,
) -> Result<(), CatalogError> {
    // A broker may have missed a change. Older releases stored no revision, so their tiers decide.
    let best = holders.iter().min_by_key(|OrphanView { orphan, .. }| {
        let revision = orphan.definition.as_ref().map(|definition| definition.revision().number);
        (Reverse((revision, tier_of(orphan).map(|tier| tier.id.is_some()))), orphan.default_settings)
    });
    let OrphanView { id, orphan, node_id } = best.ok_or(CatalogError::NotFound("the orphan"))?;
    require_orphan(tx, orphan)?;
    let Some(definition) = &orphan.definition else {
        return Err(CatalogError::Conflict(format!(
            "no broker knows the name of {id}; restore a catalog backup that has it, or run `felix cluster discard {id}`"
        )));
    };
    if orphan.incarnation > INCARNATION_MAX {
        return Err(CatalogError::Invalid("the incarnation is out of range"));
    }
    require_free_name(tx, definition)?;
    let frozen = holders.iter().any(|holder| holder.orphan.replicated);
    let leaders = match frozen {
        true => (0..definition.shards().min(SHARDS_MAX)).map(|shard| (shard, node_id.as_str())).collect(),
        false => leaders(definition, holders, accept_loss)?,
    };
    let [tenant, namespace, _] = definition.path();
    if tx.get::<Tenant>(&row::tenant(tenant))?.is_none() {
        create_tenant(tx, &Tenant { tenant_id: tenant.into(), display_name: String::new() }, keys)?;
    }
    if namespace != KAFKA_NAMESPACE && tx.get::<Namespace>(&row::namespace(tenant, namespace))?.is_none() {
        let body = NamespaceCreate { namespace: namespace.into(), display_name: String::new() };
        create_namespace(tx, tenant, &body)?;
    }
    match definition {
        Definition::Stream(stream) => stream::reinstate(tx, stream)?,
        Definition::Cache(cache) => cache::reinstate(tx, cache)?,
    }
    let next = tx.counter(Counter::Incarnation)?.max(orphan.incarnation + 1);
    tx.raise(Counter::Incarnation, next)?;
    for (shard, leader) in leaders {
        assign(tx, definition, shard, leader, frozen)?;
    }
    Ok(())
}

/// Assigns the shards that a stream gained after a restored catalog's state to the brokers that hold them. Any others are
/// placed as new shards, but only if `all_reported`, because a broker that is down may have their records.
pub(crate) fn adopt_shards(
    tx: &mut Tx<'_>,
    stream: &Stream,
    holders: &BTreeMap<String, Vec<UnlistedShard>>,
    all_reported: bool,
) -> Result<(), CatalogError> {
    let (definition, name) = (Definition::Stream(stream.clone()), &stream.stream);
    let listed = tx.get::<Stream>(&row_of(&definition))?.map_or(stream.shards, |listed| listed.shards);
    for index in listed..stream.shards {
        let shard = ShardRef { incarnation: stream.incarnation, index };
        let found = holders
            .iter()
            .filter_map(|(node, held)| Some((node, held.iter().find(|log| log.shard == shard)?)));
        match found.max_by_key(|(_, log)| log.replicated) {
            Some((node, log)) => assign(tx, &definition, index, node, log.replicated)?,
            None if all_reported => {}
            None => {
                return Err(CatalogError::Conflict(format!(
                    "no running broker holds shard {index} of `{name}`, which the restored catalog lacks; start the \
                     brokers that `felix cluster recovery` lists, or give them up with `felix node deregister`"
                )));
            }
        }
    }
    Ok(())
}

/// Checks settings that a broker has reported.
pub(crate) fn check_definition(definition: &Definition) -> Result<(), CatalogError> {
    match definition {
        Definition::Stream(stream) => stream::check(stream),
        Definition::Cache(cache) => cache::check(cache),
    }
}

fn tier_of(orphan: &Orphan) -> Option<&Tier> {
    match &orphan.definition {
        Some(Definition::Stream(stream)) => stream.tier.as_ref(),
        _ => None,
    }
}

fn row_of(definition: &Definition) -> Key {
    let [tenant, namespace, name] = definition.path();
    match definition.kind() {
        ResourceKind::Stream => row::stream(tenant, namespace, name),
        ResourceKind::Cache => row::cache(tenant, namespace, name),
    }
}

/// Repeats [`is_orphan`] inside the write, so that concurrent adopt and discard requests cannot both succeed.
fn require_orphan(tx: &mut Tx<'_>, orphan: &Orphan) -> Result<(), CatalogError> {
    let entry: Option<Entry> = match &orphan.definition {
        Some(definition) => tx.get(&row_of(definition))?,
        None => None,
    };
    let adopted = entry.is_some_and(|entry| entry.incarnation == orphan.incarnation);
    if adopted || tombstones::of(tx, orphan.incarnation)?.contains(&orphan.id()) {
        return Err(CatalogError::NotFound("the orphan"));
    }
    Ok(())
}

fn require_free_name(tx: &mut Tx<'_>, definition: &Definition) -> Result<(), CatalogError> {
    if tx.get::<Entry>(&row_of(definition))?.is_none() {
        return Ok(());
    }
    let (id, [tenant, namespace, name]) = (definition.id(), definition.path());
    let noun = if definition.kind() == ResourceKind::Cache { "cache" } else { "stream" };
    Err(CatalogError::Conflict(format!(
        "another {noun} has the name of {id}. Either delete that {noun} and its data with \
         `felix {noun} rm {name} --tenant {tenant} --namespace {namespace}` and adopt again, \
         or delete the orphan with `felix cluster discard {id}`"
    )))
}

/// The broker that holds each shard.
fn leaders<'a>(
    definition: &Definition,
    holders: &'a [OrphanView],
    accept_loss: bool,
) -> Result<BTreeMap<u32, &'a str>, CatalogError> {
    let (id, shards) = (definition.id(), definition.shards());
    let mut leaders = BTreeMap::new();
    for OrphanView { node_id, orphan, .. } in holders {
        for shard in orphan.shards.iter().filter(|shard| **shard < shards) {
            if let Some(other) = leaders.insert(*shard, node_id.as_str()) {
                return Err(CatalogError::Conflict(format!(
                    "{other} and {node_id} both hold shard {shard} of {id}; \
                     take the broker with the stale copy out with `felix node deregister`, then adopt again"
                )));
            }
        }
    }
    if leaders.len() < shards as usize && !accept_loss {
        return Err(CatalogError::Conflict(format!(
            "running brokers hold only {} of the {shards} shards of {id}. Start the other brokers, or run \
             `felix cluster adopt {id} --accept-loss`: the missing shards then restart empty",
            leaders.len()
        )));
    }
    Ok(leaders)
}

fn assign(
    tx: &mut Tx<'_>,
    definition: &Definition,
    shard: u32,
    leader: &str,
    frozen: bool,
) -> Result<(), StoreError> {
    let [tenant_id, namespace, stream] = definition.path().map(str::to_owned);
    let key = AssignmentKey { tenant_id, namespace, kind: definition.kind(), stream, shard };
    let assignment = Assignment {
        key,
        leader: leader.to_owned(),
        replicas: Vec::new(),
        generation: 0,
        state: AssignmentState::Active,
        successor: None,
        joining: None,
        move_started_at_millis: None,
        move_reason: None,
        quorum: frozen.then(|| Quorum { frozen, ..Quorum::default() }),
        routing: match definition {
            Definition::Stream(stream) => stream.routing,
            Definition::Cache(_) => None,
        },
        incarnation: definition.incarnation(),
        pinned_core: None,
        owned_since: None,
        placed_core: None,
        routed_shards: None,
    };
    let floor = tx.counter(Counter::GenerationFloor)?;
    crate::placement::assignment::write(tx, assignment, floor)
}
