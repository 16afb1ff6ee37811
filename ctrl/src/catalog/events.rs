//! A bounded history of leader changes, moves and repairs for operators. Invariants: an event is written in the batch of its change.

use felix_control::ClusterEvent;

use crate::clock;
use crate::limits::EVENTS_MAX;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// Appends an event, and drops the oldest one if the history is full.
pub(crate) fn record(
    tx: &mut Tx<'_>,
    at_millis: u64,
    kind: &str,
    subject: &str,
    message: String,
) -> Result<(), StoreError> {
    let seq: u64 = tx.get(&row::next_event())?.unwrap_or(0);
    tx.put(row::event(seq), &ClusterEvent { at_millis, kind: kind.into(), subject: subject.into(), message });
    if let Some(evicted) = seq.checked_sub(EVENTS_MAX) {
        tx.delete(row::event(evicted));
    }
    tx.put(row::next_event(), &(seq + 1));
    Ok(())
}

/// Appends an event with the current time.
pub(crate) fn record_now(
    tx: &mut Tx<'_>,
    kind: &str,
    subject: &str,
    message: String,
) -> Result<(), StoreError> {
    record(tx, clock::wall_millis(), kind, subject, message)
}
