//! The steps that add shards to a stream. Scope: decisions over rows.
//! Invariants: each step is conditional on the one before. Every assignment that is written after the switch carries the
//! new count, so no later leader accepts what an earlier one refused.
//! Not here: when a step is due (`load::growth`).

use felix_control::{
    Assignment, AssignmentKey, BOUNDARIES_MAX, CatalogOp, ResourceKind, Stream, StreamCreate, StreamPatch,
};
use felix_wire::routing::{Growth, GrowthState};

use super::stream::announce;
use super::{CatalogError, check_shape};
use crate::catalog::events;
use crate::catalog::recovery::Hold;
use crate::placement::assignment;
use crate::store::ledger::Tx;
use crate::store::row;

/// Whether the patch adds shards to the stream.
///
/// # Errors
/// It would, but the stream cannot grow now, or at all.
pub(crate) fn check_growth(
    tx: &mut Tx<'_>,
    stream: &Stream,
    patch: &StreamPatch,
) -> Result<bool, CatalogError> {
    let Some(shards) = patch.shards.filter(|shards| *shards != stream.shards) else { return Ok(false) };
    check_shape(shards, stream.replication_factor)?;
    let (name, count) = (&stream.stream, stream.shards);
    let copy = format!(
        "create a new stream with `felix stream create NEW --shards {shards}`, move the publishers to it, and move \
         the readers once they have finished `{name}`"
    );
    let tier = stream.tier.as_ref().filter(|tier| !tier.stopped);
    let boundaries = stream.growth.iter().map(|growth| growth.from).sum::<u32>() + count;
    let why = match () {
        () if shards < count => format!("has {count} shards, and the count cannot be lowered; {copy}"),
        () if stream.routing.is_none() => {
            format!("uses modulo routing, so adding shards would reorder keys among the existing ones; {copy}")
        }
        () if boundaries as usize > BOUNDARIES_MAX => format!("has gained shards too often; {copy}"),
        () if stream.growing().is_some() => {
            format!("is still growing to {count} shards; see `felix cluster health` if that does not finish")
        }
        () if tier.is_some_and(|tier| tier.id.is_none() || tier.moving.is_some()) => {
            "has a history that is being created, restored or moved; retry when that has finished".to_owned()
        }
        () if Hold::read(tx)?.is_some_and(|hold| hold.covers(stream)) => {
            "is in a catalog that was restored and is not confirmed; see `felix cluster health`".to_owned()
        }
        () if !patch.accept_state_loss && tx.exists(&row::has_commits(stream.incarnation))? => {
            "has commit state, which stays on its shard, so an entity that moves to a new shard would start without \
             state; pass --accept-state-loss to add shards anyway"
                .to_owned()
        }
        () if !patch.accept_state_loss && patch.cleanup.unwrap_or(stream.cleanup).policy.compacts() => {
            "is compacted shard by shard, so a key that moves to a new shard would leave its last record behind for \
             good, even after a tombstone; to add shards anyway, run `felix stream set` with --accept-state-loss"
                .to_owned()
        }
        () => return Ok(true),
    };
    Err(CatalogError::Conflict(format!("`{name}` {why}")))
}

/// Raises the count of a stream that has passed [`check_growth`]. Placement then finds the new shards.
pub(super) fn begin(stream: &mut Stream, shards: u32) {
    let from = std::mem::replace(&mut stream.shards, shards);
    stream.growth.push(Growth { from, state: GrowthState::Placing, boundaries: Vec::new() });
}

/// Replaces the growth in progress with `next`, unless the stream has changed since it was `seen`.
pub(crate) fn advance_growth(tx: &mut Tx<'_>, seen: &Stream, next: &Growth) -> Result<(), CatalogError> {
    let Stream { tenant_id, namespace, stream: name, .. } = seen.clone();
    let key = row::stream(&tenant_id, &namespace, &name);
    let is_same = |found: &Stream| found.incarnation == seen.incarnation && found.growth == seen.growth;
    let Some(mut stream) = tx.get::<Stream>(&key)?.filter(is_same) else { return Ok(()) };
    stream.growth.pop();
    stream.growth.push(next.clone());
    tx.put(key, &stream);
    tx.put(row::routed_shards(stream.incarnation), &stream.shards);
    announce(tx, CatalogOp::Updated, &stream)?;
    if next.state == GrowthState::Done {
        let message = format!("the stream has grown from {} to {} shards", next.from, stream.shards);
        events::record_now(tx, "shards_added", &format!("{tenant_id}/{namespace}/{name}"), message)?;
    }
    // Brokers wait only on the feed of assignments, and read the streams again when they see this one.
    let key =
        AssignmentKey { tenant_id, namespace, kind: ResourceKind::Stream, stream: name, shard: next.from };
    if let Some(first) = tx.get::<Assignment>(&row::assignment(&key))? {
        assignment::amend(tx, &first, |_| {})?;
    }
    Ok(())
}

/// The growth of a stream that starts from a backup. No boundary may lie beyond what the backup has.
pub(super) fn restored(body: &StreamCreate) -> Vec<Growth> {
    let source = body.tier.as_ref().and_then(|tier| tier.restore.as_ref());
    let cut = |growth: &Growth| {
        let ends = source.iter().flat_map(|source| &source.ends).take(growth.from as usize);
        let boundaries = ends
            .zip(0..)
            .map(|(end, at)| *growth.boundaries.get(at).map_or(end, |boundary| boundary.min(end)));
        Growth { from: growth.from, state: GrowthState::Done, boundaries: boundaries.collect() }
    };
    body.growth.iter().map(cut).collect()
}

pub(super) fn check(stream: &Stream) -> Result<(), CatalogError> {
    match stream.has_valid_growth() && (stream.growth.is_empty() || stream.routing.is_some()) {
        true => Ok(()),
        false => Err(CatalogError::Invalid("growth must be that of the backup in tier.restore")),
    }
}
