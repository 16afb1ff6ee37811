//! Writes planned placements. Scope: decisions over rows, no state of its own.
//! Owns: assignment generations. Invariants: a placement is written only if the shard's generation and its stream's
//! incarnation are those that the plan saw, and the planner still holds the placement token; each write takes the next
//! generation, and a shard never reuses a generation, even after a deletion.
//! Not here: where shards should go (`placement`), ending assignments (`catalog`).

use felix_control::{Assignment, AssignmentChange, AssignmentOp, Cache, ResourceKind, Stream};

use crate::catalog::feed::Feed;
use crate::catalog::redundancy::Redundancy;
use crate::placement::PlannedPlacement;
use crate::store::ledger::{Counter, Tx, WriteError};
use crate::store::{StoreError, row};

/// Placements per write batch. A plan may have more.
pub(crate) const PLACEMENTS_PER_WRITE_MAX: usize = 4_096;

/// Permission to write plans, acquired once per process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacementToken(u64);

impl PlacementToken {
    /// Fails if another process has taken over.
    pub(crate) fn check(self, tx: &mut Tx<'_>) -> Result<(), ApplyError> {
        if tx.counter(Counter::PlacementToken)? == self.0 { Ok(()) } else { Err(ApplyError::Fenced) }
    }
}

/// The result of applying a plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    pub written: usize,
    /// Placements that were planned on outdated state and must be planned again.
    pub stale: usize,
}

/// Why a plan was not written.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// Another process has taken over placement.
    #[error("another process took over placement")]
    Fenced,
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl From<StoreError> for ApplyError {
    fn from(e: StoreError) -> ApplyError {
        ApplyError::Write(e.into())
    }
}

/// Takes over placement. Plans under any earlier token are refused from now on.
pub fn take_over(tx: &mut Tx<'_>) -> Result<PlacementToken, WriteError> {
    let next = tx.counter(Counter::PlacementToken)? + 1;
    tx.raise(Counter::PlacementToken, next)?;
    Ok(PlacementToken(next))
}

/// Writes the placements that are still valid and skips the stale ones.
pub(crate) fn apply(
    tx: &mut Tx<'_>,
    token: PlacementToken,
    placements: &[PlannedPlacement],
) -> Result<Applied, ApplyError> {
    token.check(tx)?;
    let floor = tx.counter(Counter::GenerationFloor)?;
    let mut applied = Applied::default();
    for placement in placements {
        let key = row::assignment(&placement.key);
        let current: Option<Assignment> = tx.get(&key)?;
        let same_state = current.as_ref().map(|a| a.generation) == placement.replaces;
        if !same_state || !is_wanted(tx, placement)? {
            applied.stale += 1;
            continue;
        }
        assert!(!placement.replicas.contains(&placement.leader), "a leader does not follow itself");
        let assignment = Assignment {
            key: placement.key.clone(),
            leader: placement.leader.clone(),
            replicas: placement.replicas.clone(),
            generation: placement.replaces.unwrap_or(0),
            state: placement.state,
            successor: None,
            joining: None,
            move_started_at_millis: None,
            move_reason: None,
            quorum: placement.quorum.clone(),
            routing: placement.routing,
            incarnation: placement.incarnation,
            pinned_core: None,
            owned_since: None,
            placed_core: placement.core,
            routed_shards: None,
        };
        write(tx, assignment, floor)?;
        applied.written += 1;
    }
    Ok(applied)
}

/// Gives a row its next generation, above `floor`. That generation also becomes its term and first term, where those are 0.
pub(crate) fn advance(mut row: Assignment, floor: u64) -> Assignment {
    (row.generation, row.owned_since) = (row.generation.max(floor) + 1, None);
    if let Some(quorum) = &mut row.quorum {
        row.generation = row.generation.max(quorum.voters_generation + 1);
        if quorum.term == 0 && !quorum.voters.is_empty() {
            quorum.term = row.generation;
        }
        quorum.first_term = quorum.first_term.map(|first| if first == 0 { row.generation } else { first });
    }
    row
}

/// Stores and announces a row. `row.generation` is the generation that it replaces, or 0.
pub(crate) fn write(tx: &mut Tx<'_>, row: Assignment, floor: u64) -> Result<(), StoreError> {
    let op = if row.generation == 0 { AssignmentOp::Assigned } else { AssignmentOp::Updated };
    put(tx, op, advance(row, floor))
}

/// Changes a row without starting a new ownership, so that its shard stays open. Returns false if the row has changed.
pub(crate) fn amend(
    tx: &mut Tx<'_>,
    old: &Assignment,
    change: impl FnOnce(&mut Assignment),
) -> Result<bool, StoreError> {
    if tx.get::<Assignment>(&row::assignment(&old.key))?.as_ref() != Some(old) {
        return Ok(false);
    }
    let mut row = advance(old.clone(), tx.counter(Counter::GenerationFloor)?);
    change(&mut row);
    row.owned_since = old.quorum.is_none().then(|| old.ownership());
    put(tx, AssignmentOp::Updated, row).map(|()| true)
}

fn put(tx: &mut Tx<'_>, op: AssignmentOp, mut row: Assignment) -> Result<(), StoreError> {
    row.routed_shards = tx.get(&row::routed_shards(row.incarnation))?;
    tx.put(row::assignment(&row.key), &row);
    tx.append(Feed::Assignments, |seq| AssignmentChange {
        seq,
        op,
        key: row.key.clone(),
        generation: row.generation,
        incarnation: row.incarnation,
        assignment: Some(row),
    })
}

/// Whether the placement's stream or cache still exists, with settings that fit the placement.
fn is_wanted(tx: &mut Tx<'_>, placement: &PlannedPlacement) -> Result<bool, StoreError> {
    let key = &placement.key;
    let fits = |incarnation, redundancy: Redundancy<'_>| {
        incarnation == placement.incarnation && (placement.quorum.is_none() || redundancy.wants_quorum())
    };
    Ok(match key.kind {
        ResourceKind::Stream => tx
            .get::<Stream>(&row::stream(&key.tenant_id, &key.namespace, &key.stream))?
            .is_some_and(|stream| fits(stream.incarnation, (&stream).into())),
        ResourceKind::Cache => tx
            .get::<Cache>(&row::cache(&key.tenant_id, &key.namespace, &key.stream))?
            .is_some_and(|cache| fits(cache.incarnation, (&cache).into())),
    })
}

#[cfg(test)]
mod tests;
