//! The record of who changed what. Invariants: an entry is written in the batch of its change, and holds no secret.

use felix_control::{AuditEntry, Backup};
use serde::{Deserialize, Serialize};

use crate::limits::AUDIT_ENTRIES_MAX;
use crate::store::ledger::{Counter, Tx};
use crate::store::{StoreError, row};

/// Rows that an entry names; it counts the rest.
const ROWS_MAX: usize = 8;

/// Separates a tenant from the earlier tenants of the same name.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct TenantDeletion {
    pub at_millis: u64,
    /// The number of its audit entry.
    pub seq: u64,
    /// Above the incarnations of its streams. Unknown if an older release deleted it.
    pub incarnation_end: Option<u64>,
}

impl TenantDeletion {
    /// When a tenant of this name was last deleted.
    pub(crate) fn last_of(tx: &mut Tx<'_>, tenant: &str) -> Result<Option<u64>, StoreError> {
        Ok(tx.get::<TenantDeletion>(&row::tenant_deletion(tenant))?.map(|deletion| deletion.at_millis))
    }

    /// Whether a backup or offloaded history is certainly not from the deleted tenant, or an earlier one.
    pub(crate) fn precedes(&self, backup: &Backup) -> bool {
        match self.incarnation_end.filter(|_| !backup.foreign) {
            Some(end) => backup.stream.incarnation >= end,
            None => backup.created_at_millis > self.at_millis,
        }
    }
}

/// Completes and appends `entry` if the transaction has written anything, or the entry already names an object.
pub(crate) fn record(tx: &mut Tx<'_>, mut entry: AuditEntry) -> Result<Option<AuditEntry>, StoreError> {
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
    if let Some(tenant) = deleted_tenant(&entry) {
        let incarnation_end = Some(tx.counter(Counter::Incarnation)?);
        tx.put(
            row::tenant_deletion(tenant),
            &TenantDeletion { at_millis: entry.at_millis, seq, incarnation_end },
        );
    }
    if let Some(evicted) = seq.checked_sub(AUDIT_ENTRIES_MAX) {
        tx.delete(row::audit_entry(evicted));
    }
    tx.put(row::next_audit_entry(), &(seq + 1));
    Ok(Some(entry))
}

/// The tenant that the entry deleted, if any.
pub(crate) fn deleted_tenant(entry: &AuditEntry) -> Option<&str> {
    let rest = entry.action.strip_prefix("DELETE /v1/tenants/")?;
    entry.tenant_id.as_deref().filter(|_| !rest.contains('/'))
}
