//! A stream's tier in the catalog, and the orders to delete its directory in the store.
//! Invariants: a tier is never removed; while it has an id or a restore, only a completed move changes its store; the
//! deletion of a tiered stream leaves an order until a broker has carried it out, and an abandoned history, the source of a
//! move and the copy of a cancelled one leave none.
//! Not here: which stores exist (`tiers`).

use felix_control::{
    AssignmentKey, CatalogOp, NameKind, OFFLOAD_BACKUP_PREFIX, RESTORE_GAPS_MAX, ResourceKind, RestoreSource,
    Stream, StreamKey, Tier, TierMove, TierRef, TopicLimit, check_name,
};

use super::CatalogError;
use super::stream::{announce, check_retention};
use crate::access::audit::TenantDeletion;
use crate::catalog::recovery::Hold;
use crate::clock;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// The stream with the id of a directory that a broker has prepared, or `None` if the stream does not need it.
pub(crate) fn with_directory(tx: &mut Tx<'_>, prepared: &TierRef) -> Result<Option<Stream>, StoreError> {
    let TierRef { key, incarnation, store, id } = prepared;
    let found = tx.get::<Stream>(&row::stream(&key.tenant_id, &key.namespace, &key.stream))?;
    let Some(mut stream) = found.filter(|stream| stream.incarnation == *incarnation && stream.durable) else {
        return Ok(None);
    };
    if stream.cleanup.policy.compacts() && stream.tier.is_none() {
        return Ok(None);
    }
    if stream.tier.is_none() {
        super::limits::take_default_tier(tx, &mut stream)?;
        if let Some(tier) = stream.tier.as_mut().filter(|tier| tier.stopped) {
            // Brokers do not read Kafka's configs, so they have prepared a directory that the topic must not use.
            tx.put(row::tier_deletion(store, id), prepared);
            tier.next_id = Some(unused_id(tx, *incarnation, clock::wall_millis())?);
            return Ok(Some(stream));
        }
    }
    let Some(tier) = &mut stream.tier else { return Ok(None) };
    if tier.moving.take_if(|to| to.store == *store && to.id == *id).is_some() {
        (tier.store, tier.id, tier.restore) = (store.clone(), Some(id.clone()), None);
        return Ok(Some(stream));
    }
    if tier.stopped
        || tier.store != *store
        || tier.id.is_some()
        || tier.next_id.as_ref().is_some_and(|next| next != id)
    {
        return Ok(None);
    }
    (tier.id, tier.next_id) = (Some(id.clone()), None);
    tier.tenant_since_millis = TenantDeletion::last_of(tx, &key.tenant_id)?;
    Ok(Some(stream))
}

/// Writes the result of [`with_directory`].
pub(crate) fn attach_directory(tx: &mut Tx<'_>, stream: &Stream) -> Result<(), CatalogError> {
    tx.put(row::stream(&stream.tenant_id, &stream.namespace, &stream.stream), stream);
    announce(tx, CatalogOp::Updated, stream)
}

/// Keeps a default store from tiering a topic whose configs forbid uploads, without waiting for a broker to reach that store.
pub(crate) fn stop_default_tier(tx: &mut Tx<'_>, mut stream: Stream) -> Result<Stream, CatalogError> {
    if crate::brokers::tiers::takes_default_tier(&stream) && stream.forbids_uploads() {
        stream.take_default_tier();
        attach_directory(tx, &stream)?;
    }
    Ok(stream)
}

/// Stops tiering, and has the history deleted. The limits of the whole log then apply to the local records.
pub(super) fn delete_history(tx: &mut Tx<'_>, mut stream: Stream) -> Result<Stream, CatalogError> {
    order_deletion(tx, &stream)?;
    let mut retention = stream.topic_retention();
    for limit in TopicLimit::ALL {
        let unapplied = limit.configured(&stream).filter(|value| Some(*value) == limit.get(stream.retention));
        let whole = limit.get(retention).or(unapplied);
        limit.set(&mut retention, whole);
    }
    stream.retention = retention;
    stream.tier.iter_mut().for_each(|tier| tier.retention = retention);
    tx.put(row::stream(&stream.tenant_id, &stream.namespace, &stream.stream), &stream);
    abandon_history(tx, &stream.key(), NextHistory::None, clock::wall_millis())
}

/// Records that a shard of the stream is about to be promoted by force.
pub(crate) fn mark_salvaged(tx: &mut Tx<'_>, key: &AssignmentKey) -> Result<(), CatalogError> {
    let found = tx.get::<Stream>(&row::stream(&key.tenant_id, &key.namespace, &key.stream))?;
    let Some(mut stream) = found.filter(|_| key.kind == ResourceKind::Stream) else { return Ok(()) };
    let Some(tier) = stream.tier.as_mut().filter(|tier| tier.id.is_some() && !tier.salvaged) else {
        return Ok(());
    };
    tier.salvaged = true;
    attach_directory(tx, &stream)
}

/// What follows an abandoned history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextHistory<'a> {
    SameStore,
    In(&'a str),
    /// The stream stops tiering.
    None,
}

/// Gives a stream a new directory, or none. The old directory stays as it is.
pub(crate) fn abandon_history(
    tx: &mut Tx<'_>,
    key: &StreamKey,
    next: NextHistory<'_>,
    now_millis: u64,
) -> Result<Stream, CatalogError> {
    change_history(tx, key, now_millis, |tier, new_id| {
        if tier.id.take().is_some() || next == NextHistory::None {
            tier.next_id = Some(new_id);
        }
        if let NextHistory::In(store) = next {
            store.clone_into(&mut tier.store);
        }
        (tier.restore, tier.moving, tier.stopped) = (None, None, next == NextHistory::None);
        Ok(())
    })
}

/// Starts to move a history to `store`. The stream's own store cancels a move.
pub(crate) fn move_history(
    tx: &mut Tx<'_>,
    key: &StreamKey,
    store: &str,
    now_millis: u64,
) -> Result<Stream, CatalogError> {
    change_history(tx, key, now_millis, |tier, id| {
        if tier.id.is_none() {
            return Err("has no history yet; choose its store with `felix stream set --tier`");
        }
        if tier.moving.as_ref().map_or(&tier.store, |to| &to.store) != store {
            tier.moving = (tier.store != store).then(|| TierMove { store: store.to_owned(), id });
            // The time keeps it above the numbers that a restored catalog has forgotten.
            tier.move_number = now_millis.max(tier.move_number + 1);
        }
        Ok(())
    })
}

/// Applies `change`, which gets an unused directory id, to a tier that this cluster may write to.
fn change_history(
    tx: &mut Tx<'_>,
    key: &StreamKey,
    now_millis: u64,
    change: impl FnOnce(&mut Tier, String) -> Result<(), &'static str>,
) -> Result<Stream, CatalogError> {
    let found = tx.get::<Stream>(&row::stream(&key.tenant_id, &key.namespace, &key.stream))?;
    let mut stream = found.ok_or(CatalogError::NotFound("the stream"))?;
    let is_held = Hold::read(tx)?.is_some_and(|hold| hold.covers(&stream));
    let before = stream.clone();
    let stamp = now_millis.max(stream.tier.as_ref().map_or(0, |tier| tier.move_number + 1));
    let changed = match &mut stream.tier {
        None => Err("has no tier, and so no history"),
        Some(tier) if tier.restore.is_some() && tier.id.is_none() => {
            Err("is still being restored; abort that with `felix stream rm`")
        }
        Some(_) if is_held => {
            Err("has a read-only history, because the catalog was restored; see `felix cluster health`")
        }
        Some(tier) => change(tier, unused_id(tx, stream.incarnation, stamp)?),
    };
    changed.map_err(|why| CatalogError::Conflict(format!("`{}` {why}", key.stream)))?;
    if before.active_tier().is_none() {
        stream.split_retention(before.retention);
    } else if let Some(tier) = stream.tier.as_mut().filter(|tier| tier.stopped) {
        let mut joined = before.clone();
        joined.join_retention();
        (stream.retention, tier.retention) = (joined.retention, joined.tier.unwrap_or_default().retention);
    }
    super::limits::follow_tiering(tx, &mut stream, &before)?;
    super::stream::drop_outdated_configs(&mut stream, &before);
    check(&stream)?;
    super::cleanup::check(tx, &stream)?;
    attach_directory(tx, &stream)?;
    Ok(stream)
}

/// The time keeps it apart from the directories of a cluster that was restored from the same catalog.
fn unused_id(tx: &mut Tx<'_>, incarnation: u64, now_millis: u64) -> Result<String, StoreError> {
    let cluster_id: String = tx.get(&row::cluster_id())?.unwrap_or_default();
    Ok(format!("{cluster_id}.{now_millis}-{incarnation}"))
}

/// Whether `id` can name the directory of this incarnation.
pub(crate) fn is_directory_id(id: &str, incarnation: u64) -> bool {
    check_name(NameKind::Store, id).is_ok() && id.ends_with(&format!("-{incarnation}"))
}

pub(super) fn check(stream: &Stream) -> Result<(), CatalogError> {
    let Some(Tier { store, retention, id, next_id, restore, moving, .. }) = &stream.tier else {
        return Ok(());
    };
    if !stream.durable {
        return Err(CatalogError::Invalid("a stream with a tier must be durable"));
    }
    if id
        .iter()
        .chain(next_id)
        .chain(moving.as_ref().map(|to| &to.id))
        .any(|id| !is_directory_id(id, stream.incarnation))
    {
        return Err(CatalogError::Invalid("tier.id does not belong to this stream"));
    }
    check_name(NameKind::Store, store)?;
    check_retention(*retention)?;
    let Some(RestoreSource { store, namespace, stream: source, backup, ends, gaps, history }) = restore
    else {
        return Ok(());
    };
    check_name(NameKind::Store, store)?;
    check_name(NameKind::Namespace, namespace)?;
    check_name(NameKind::Stream, source)?;
    check_name(NameKind::Backup, backup)?;
    if let Some(history) = history {
        check_name(NameKind::Store, &history.store)?;
        check_name(NameKind::Backup, &history.name)?;
        if !history.name.starts_with(OFFLOAD_BACKUP_PREFIX) || history.from.len() != ends.len() {
            return Err(CatalogError::Invalid(
                "tier.restore.history must name an offloaded history, and an offset for each shard",
            ));
        }
    }
    if gaps.len() > RESTORE_GAPS_MAX
        || gaps.iter().any(|gap| gap.shard >= stream.shards || gap.start >= gap.end)
    {
        return Err(CatalogError::Invalid(
            "tier.restore.gaps must be at most 1024 non-empty ranges of the stream's shards",
        ));
    }
    // A stream may gain shards after its restore.
    match ends.len() == stream.shards as usize || !stream.is_restoring() {
        true => Ok(()),
        false => Err(CatalogError::Invalid("tier.restore.ends must have one offset for each shard")),
    }
}

/// A tier without the fields that only the control plane sets.
pub(super) fn requested(tier: &Tier) -> Tier {
    let Tier { store, retention, restore, .. } = tier.clone();
    Tier { store, retention, restore, ..Tier::default() }
}

/// Whether a repeated creation asks for the tier that the stream has, apart from what the control plane added.
pub(super) fn is_same(wanted: Option<&Tier>, found: Option<&Tier>) -> bool {
    let finite = |tier: &Tier| Tier { retention: tier.retention.finite(), ..requested(tier) };
    found.map(finite) == wanted.map(finite)
}

pub(super) fn patched(stream: &Stream, patch: Option<&Tier>) -> Result<Option<Tier>, CatalogError> {
    let Some(patch) = patch else { return Ok(stream.tier.clone()) };
    let found = stream.tier.clone().unwrap_or_default();
    let restore = match (found.restore.clone(), &patch.restore) {
        (Some(source), Some(wanted)) if stream.is_restoring() => {
            Some(RestoreSource { gaps: wanted.gaps.clone(), ..source })
        }
        (source, _) => source,
    };
    if patch.restore.is_some() && patch.restore != restore {
        return Err(CatalogError::Invalid("tier.restore can only be set when a stream is created"));
    }
    if patch.store != found.store && (found.id.is_some() || found.restore.is_some()) {
        return Err(CatalogError::Conflict(format!(
            "`{}` keeps its history in the store `{}`, which cannot change here; move it with `felix stream \
             move-history`, or keep only its local records with `felix stream abandon-history --tier`",
            stream.stream, found.store
        )));
    }
    Ok(Some(Tier {
        store: patch.store.clone(),
        retention: patch.retention,
        restore,
        stopped: false,
        ..found
    }))
}

pub(super) fn order_deletion(tx: &mut Tx<'_>, stream: &Stream) -> Result<(), StoreError> {
    let Some(tier) = stream.tier.as_ref().filter(|tier| !tier.stopped) else { return Ok(()) };
    let (key, incarnation) = (stream.key(), stream.incarnation);
    let cluster_id: String = tx.get(&row::cluster_id())?.unwrap_or_default();
    // An aborted restore has objects but no id yet.
    let current = TierMove { store: tier.store.clone(), id: tier.directory_id(&cluster_id, incarnation) };
    for TierMove { store, id } in std::iter::once(current).chain(tier.moving.clone()) {
        tx.put(row::tier_deletion(&store, &id), &TierRef { key: key.clone(), incarnation, store, id });
    }
    Ok(())
}
