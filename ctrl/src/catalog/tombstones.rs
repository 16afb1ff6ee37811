//! Records of deletions, so that a broker that missed one still removes the logs.
//! Invariants: a tombstone names one exact incarnation and is written in the batch of the deletion. Tombstones are
//! bounded by count, so no clock can expire them; logs whose tombstone was evicted stay, as orphans.

use crate::limits::TOMBSTONES_MAX;
use crate::store::ledger::{Ledger, Tx};
use crate::store::{StoreError, row};

/// Orders brokers to delete the logs of `id`.
pub(crate) fn record(tx: &mut Tx<'_>, incarnation: u64, id: String) -> Result<(), StoreError> {
    record_within(tx, incarnation, id, TOMBSTONES_MAX)
}

fn record_within(tx: &mut Tx<'_>, incarnation: u64, id: String, limit: u64) -> Result<(), StoreError> {
    let mut ids = of(tx, incarnation)?;
    if ids.contains(&id) {
        return Ok(());
    }
    if ids.is_empty() {
        let slot: u64 = tx.get(&row::next_tombstone_slot())?.unwrap_or(0);
        if let Some(evicted) = tx.get(&row::tombstone_slot(slot))? {
            tx.delete(row::tombstone(evicted));
        }
        tx.put(row::tombstone_slot(slot), &incarnation);
        tx.put(row::next_tombstone_slot(), &((slot + 1) % limit));
    }
    ids.push(id);
    tx.put(row::tombstone(incarnation), &ids);
    Ok(())
}

/// The deleted ids with this incarnation. Only logs from another catalog can make it more than one.
pub(crate) fn of(tx: &mut Tx<'_>, incarnation: u64) -> Result<Vec<String>, StoreError> {
    Ok(tx.get(&row::tombstone(incarnation))?.unwrap_or_default())
}

/// Whether `id` was deleted.
pub(crate) fn exists(ledger: &Ledger, incarnation: u64, id: &str) -> Result<bool, StoreError> {
    let ids: Vec<String> = ledger.get(row::tombstone(incarnation))?.unwrap_or_default();
    Ok(ids.iter().any(|deleted| deleted == id))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::MemoryStore;
    use crate::store::ledger::WriteError;

    #[tokio::test]
    async fn only_the_newest_tombstones_are_kept() {
        let ledger = Arc::new(Ledger::open(Arc::new(MemoryStore::default()), 10, 1).unwrap());
        for incarnation in [1, 2, 3, 3, 4, 5] {
            let write = ledger
                .write(move |tx| record_within(tx, incarnation, "a".into(), 3).map_err(WriteError::from));
            write.await.unwrap();
        }
        let kept: Vec<u64> = (1..=5).filter(|n| exists(&ledger, *n, "a").unwrap()).collect();
        assert_eq!(kept, [3, 4, 5]);
        assert!(!exists(&ledger, 5, "b").unwrap());
    }
}
