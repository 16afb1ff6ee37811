//! Runs automatic balancing, and writes moves that follow from load. Scope: one loop per active instance.
//! Invariants: a move is written only if its row is unchanged, together with an event that gives the reason.
//! Not here: the decisions (`load::auto`, `load::balance`).

use std::sync::Arc;
use std::time::Duration;

use crate::catalog::events;
use crate::clock;
use crate::placement::assignment::{self, ApplyError, PlacementToken};
use crate::placement::failover;
use crate::placement::load::auto::{Balancer, Round};
use crate::placement::load::balance::{Destination, Move};
use crate::placement::supervisor::Decision;
use crate::process::plane::ControlPlane;
use crate::store::ledger::{Counter, Tx, WriteError};
use crate::store::{StoreError, row};

/// A round visits every shard, so it waits at least this long, and takes at most a twentieth of the time.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Whether the control plane balances by load.
pub(crate) fn is_enabled(tx: &mut Tx<'_>) -> Result<bool, StoreError> {
    Ok(tx.get(&row::auto_balance())?.unwrap_or(false))
}

/// Balances until the process drains or another one takes over.
pub(crate) async fn run(plane: &Arc<ControlPlane>, token: PlacementToken) {
    let (mut drain, mut balancer, mut pause) = (plane.drain_signal(), Balancer::default(), PAUSE_MIN);
    while tokio::time::timeout(pause, drain.wait_for(|draining| *draining)).await.is_err() {
        let began = clock::since_boot();
        match pass(plane, token, &mut balancer).await {
            Ok(()) | Err(ApplyError::Write(WriteError::Busy)) => {}
            Err(ApplyError::Fenced) => return,
            Err(ApplyError::Write(WriteError::Store(error))) => plane.note_store_failure(&error),
        }
        pause = PAUSE_MIN.max(clock::since_boot().saturating_sub(began) * 20).min(PAUSE_MIN * 10);
    }
}

async fn pass(
    plane: &Arc<ControlPlane>,
    token: PlacementToken,
    balancer: &mut Balancer,
) -> Result<(), ApplyError> {
    let (enabled, mut taken) = (plane.ledger.view(is_enabled)?, std::mem::take(balancer));
    let decided = plane.with_loads(move |loads, supervisor, now| {
        let round = taken.round(loads, supervisor, enabled, now);
        let is_news = !round.moves.is_empty() || round.balanced_by_load != supervisor.policy.balanced_by_load;
        (taken, is_news.then_some(round))
    });
    let (taken, round) = decided.await?;
    *balancer = taken;
    let Some(round) = round else { return Ok(()) };
    let began = clock::since_boot();
    let written = plane.ledger.write(move |tx| token.check(tx).and_then(|()| Ok(write(tx, &round)?))).await?;
    failover::announce(plane, &written, began)?;
    plane.reported.notify_one();
    Ok(())
}

/// Writes the moves whose rows have not changed. Returns those between brokers.
pub(crate) fn write(tx: &mut Tx<'_>, round: &Round) -> Result<Vec<Decision>, StoreError> {
    match round.balanced_by_load {
        true => tx.put(row::balanced_by_load(), &true),
        false => tx.delete(row::balanced_by_load()),
    }
    let (mut decisions, now_ms) = (Vec::new(), clock::wall_millis());
    for Move { row, to, reason, .. } in &round.moves {
        let place = match to {
            Destination::Core(core) => {
                let written = assignment::amend(tx, row, |row| row.placed_core = Some(*core))?;
                written.then(|| format!("core {core}"))
            }
            Destination::Broker(decision) => {
                let floor = tx.counter(Counter::GenerationFloor)?;
                let written = failover::put(tx, decision, floor, now_ms)?;
                decisions.extend(written.then(|| Decision::clone(decision)));
                written.then(|| decision.to.clone())
            }
        };
        if let Some(place) = place {
            events::record(
                tx,
                now_ms,
                "shard_balanced",
                &row.leader,
                format!("{} moves to {place}: {reason}", row.key),
            )?;
        }
    }
    Ok(decisions)
}
