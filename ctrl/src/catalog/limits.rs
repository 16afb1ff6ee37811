//! What the `retention` of a request limits. A tiered stream stores the limits of its whole log in `tier.retention`, and
//! those of its local records in `retention`.
//! Owns: the mark of a stream whose `retention` stands for the whole log, unless a request has `tier.retention` too.
//! Invariants: a stream gets the mark only when it is created, so no older stream's local limit ever deletes a record.
//! Not here: Kafka's configs (`topic`).

use felix_control::{Retention, Stream, StreamCreate, StreamPatch, Tier};

use super::{CatalogError, Creation};
use crate::brokers::features;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// Whether the stream has the mark.
pub(crate) fn limits_whole_log(tx: &mut Tx<'_>, stream: &Stream) -> Result<bool, StoreError> {
    tx.exists(&row::limits_whole_log(stream.incarnation))
}

/// Like [`super::create_stream`], with a `retention` that limits the whole log.
pub(crate) fn create_limited_stream(
    tx: &mut Tx<'_>,
    tenant: &str,
    namespace: &str,
    body: &StreamCreate,
) -> Result<Creation<Stream>, CatalogError> {
    let is_whole = match tx.get::<Stream>(&row::stream(tenant, namespace, &body.stream))? {
        Some(found) => limits_whole_log(tx, &found)?,
        None => true,
    };
    let mut body = body.clone();
    // The old limits could delete restored records, so a restore has to name them.
    if let Some(tier) = body.tier.as_mut().filter(|tier| tier.restore.is_none()) {
        let inherits = is_whole && tier.retention == Retention::default();
        tier.retention = if inherits { body.retention } else { tier.retention }.finite();
    }
    let creation = super::create_stream(tx, tenant, namespace, &body)?;
    if let Creation::Created(stream) = &creation
        && features::allows_formats_0_2(tx)?
    {
        tx.put(row::limits_whole_log(stream.incarnation), &true);
    }
    Ok(creation)
}

/// Translates a patch of `found` into the limits that are stored.
pub(crate) fn stored_limits(
    tx: &mut Tx<'_>,
    found: &Stream,
    mut patch: StreamPatch,
) -> Result<StreamPatch, StoreError> {
    if !limits_whole_log(tx, found)? {
        return Ok(patch);
    }
    let names_whole = patch.tier.as_ref().is_some_and(|tier| tier.retention != Retention::default());
    match (found.active_tier(), patch.retention) {
        _ if names_whole => {}
        (Some(held), Some(whole)) => {
            patch.retention = Some(found.retention.following(held.retention, whole));
            let tier =
                patch.tier.get_or_insert_with(|| Tier { store: held.store.clone(), ..Tier::default() });
            tier.retention = whole;
        }
        (Some(_), None) => {}
        (None, whole) => {
            patch.tier.iter_mut().for_each(|tier| tier.retention = whole.unwrap_or(found.retention));
        }
    }
    // A restored stream keeps an explicit "no limit", so that health does not report it as an old default.
    if let Some(tier) = &mut patch.tier
        && found.tier.as_ref().is_none_or(|held| held.restore.is_none())
    {
        tier.retention = tier.retention.finite();
    }
    Ok(patch)
}

/// Gives a stream the tier that a default store gives it.
pub(crate) fn take_default_tier(tx: &mut Tx<'_>, stream: &mut Stream) -> Result<(), StoreError> {
    let whole = stream.retention;
    stream.take_default_tier();
    if limits_whole_log(tx, stream)? {
        limit_tier(stream, whole);
    }
    Ok(())
}

/// Gives a repeated creation the default tier that the first one has led to.
pub(super) fn repeat_default_tier(
    tx: &mut Tx<'_>,
    wanted: &mut Stream,
    found: &Tier,
) -> Result<(), StoreError> {
    let whole = wanted.retention;
    take_default_tier(tx, wanted)?;
    if found.retention.is_limited() {
        limit_tier(wanted, whole);
    }
    Ok(())
}

/// Keeps the limits of the whole log when tiering stops or starts again. `before` is the stream before that.
pub(super) fn follow_tiering(
    tx: &mut Tx<'_>,
    stream: &mut Stream,
    before: &Stream,
) -> Result<(), StoreError> {
    if limits_whole_log(tx, stream)? {
        match (before.active_tier(), stream.active_tier()) {
            (None, Some(_)) => limit_tier(stream, before.retention),
            (Some(tier), None) => stream.retention = before.retention.without_tier(tier.retention),
            _ => {}
        }
    }
    Ok(())
}

fn limit_tier(stream: &mut Stream, whole: Retention) {
    if let Some(tier) = stream.tier.as_mut().filter(|tier| !tier.stopped) {
        tier.retention = whole.finite();
    }
}
