//! The record of who changed what. Invariants: an entry is written in the batch of its change, and holds no secret.

use felix_wire::control::AuditEntry;

use crate::ledger::Tx;
use crate::limits::AUDIT_ENTRIES_MAX;
use crate::row;
use crate::store::StoreError;

/// Rows that an entry names; it counts the rest.
const ROWS_MAX: usize = 8;

/// Completes and appends `entry` if the transaction has written anything, or the entry already names an object.
pub fn record(tx: &mut Tx<'_>, mut entry: AuditEntry) -> Result<Option<AuditEntry>, StoreError> {
    if entry.object.is_empty() {
        let mut changed: Vec<_> =
            tx.written().filter_map(|(key, value)| Some((row::describe(key)?, value.is_some()))).collect();
        // Assignments follow from what else was changed.
        if changed.iter().any(|(name, _)| !name.starts_with("assignment ")) {
            changed.retain(|(name, _)| !name.starts_with("assignment "));
        }
        let named = changed
            .iter()
            .take(ROWS_MAX)
            .map(|(name, put)| format!("{}{name}", if *put { '+' } else { '-' }));
        let more = (changed.len() > ROWS_MAX).then(|| format!("and {} more", changed.len() - ROWS_MAX));
        entry.object = Vec::from_iter(named.chain(more)).join(", ");
    }
    if entry.object.is_empty() {
        return Ok(None);
    }
    let seq: u64 = tx.get(&row::next_audit_entry())?.unwrap_or(0);
    tx.put(row::audit_entry(seq), &entry);
    if let Some(evicted) = seq.checked_sub(AUDIT_ENTRIES_MAX) {
        tx.delete(row::audit_entry(evicted));
    }
    tx.put(row::next_audit_entry(), &(seq + 1));
    Ok(Some(entry))
}
