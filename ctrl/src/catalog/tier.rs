//! A stream's tier in the catalog, and the orders to delete its directory in the store.
//! Invariants: a tier is never removed; its store is fixed once it has an id or a restore; the deletion of a tiered
//! stream leaves an order until a broker has carried it out.
//! Not here: which stores exist (`tiers`).

use felix_wire::control::{
    CatalogOp, DEFAULT_STORE, NameKind, RestoreSource, Stream, Tier, TierRef, check_name,
};

use super::CatalogError;
use super::stream::{announce, check_retention};
use crate::ledger::Tx;
use crate::row;
use crate::store::StoreError;

/// The stream with the id of a directory that a broker has prepared, or `None` if the stream does not need it.
pub fn with_directory(tx: &mut Tx<'_>, prepared: &TierRef) -> Result<Option<Stream>, StoreError> {
    let TierRef { key, incarnation, store, id } = prepared;
    let found = tx.get::<Stream>(&row::stream(&key.tenant_id, &key.namespace, &key.stream))?;
    let Some(mut stream) = found.filter(|stream| stream.incarnation == *incarnation && stream.durable) else {
        return Ok(None);
    };
    let tier = stream.tier.get_or_insert_with(default_tier);
    if tier.store != *store || tier.id.is_some() {
        return Ok(None);
    }
    tier.id = Some(id.clone());
    Ok(Some(stream))
}

/// Writes the result of [`with_directory`].
pub fn attach_directory(tx: &mut Tx<'_>, stream: &Stream) -> Result<(), CatalogError> {
    tx.put(row::stream(&stream.tenant_id, &stream.namespace, &stream.stream), stream);
    announce(tx, CatalogOp::Updated, stream)
}

/// Whether `id` can name the directory of this incarnation.
pub fn is_directory_id(id: &str, incarnation: u64) -> bool {
    check_name(NameKind::Stream, id).is_ok() && id.ends_with(&format!("-{incarnation}"))
}

pub(super) fn check(stream: &Stream) -> Result<(), CatalogError> {
    let Some(Tier { store, retention, id, restore, .. }) = &stream.tier else { return Ok(()) };
    if !stream.durable {
        return Err(CatalogError::Invalid("a stream with a tier must be durable"));
    }
    if id.as_ref().is_some_and(|id| !is_directory_id(id, stream.incarnation)) {
        return Err(CatalogError::Invalid("tier.id does not belong to this stream"));
    }
    check_name(NameKind::Store, store)?;
    check_retention(*retention)?;
    let Some(RestoreSource { store, namespace, stream: source, backup, ends }) = restore else {
        return Ok(());
    };
    check_name(NameKind::Store, store)?;
    check_name(NameKind::Namespace, namespace)?;
    check_name(NameKind::Stream, source)?;
    check_name(NameKind::Backup, backup)?;
    match ends.len() == stream.shards as usize {
        true => Ok(()),
        false => Err(CatalogError::Invalid("tier.restore.ends must have one offset for each shard")),
    }
}

/// A tier without the fields that only the control plane sets.
pub(super) fn requested(tier: &Tier) -> Tier {
    Tier { id: None, read_only: false, ..tier.clone() }
}

/// Whether a repeated creation asks for the tier that the stream has, apart from what the control plane added.
pub(super) fn is_same(wanted: Option<&Tier>, found: Option<&Tier>) -> bool {
    match found {
        Some(found) => requested(found) == wanted.cloned().unwrap_or_else(default_tier),
        None => wanted.is_none(),
    }
}

pub(super) fn patched(stream: &Stream, patch: Option<&Tier>) -> Result<Option<Tier>, CatalogError> {
    let Some(patch) = patch else { return Ok(stream.tier.clone()) };
    let found = stream.tier.clone().unwrap_or_default();
    if patch.restore.is_some() && patch.restore != found.restore {
        return Err(CatalogError::Invalid("tier.restore can only be set when a stream is created"));
    }
    if patch.store != found.store && (found.id.is_some() || found.restore.is_some()) {
        return Err(CatalogError::Conflict(format!(
            "`{}` keeps its history in the store `{}`, which cannot change; back it up and restore it with another tier",
            stream.stream, found.store
        )));
    }
    Ok(Some(Tier { store: patch.store.clone(), retention: patch.retention, ..found }))
}

pub(super) fn order_deletion(tx: &mut Tx<'_>, stream: &Stream) -> Result<(), StoreError> {
    let Some(Tier { store, id, .. }) = stream.tier.clone() else { return Ok(()) };
    let (key, incarnation) = (stream.key(), stream.incarnation);
    let cluster_id: String = tx.get(&row::cluster_id())?.unwrap_or_default();
    // An aborted restore has objects but no id yet.
    let id = id.unwrap_or_else(|| format!("{cluster_id}-{incarnation}"));
    tx.put(row::tier_deletion(&store, &id), &TierRef { key, incarnation, store, id });
    Ok(())
}

fn default_tier() -> Tier {
    Tier { store: DEFAULT_STORE.to_owned(), ..Tier::default() }
}
