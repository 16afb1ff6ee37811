//! Brings a catalog that an earlier release wrote up to date.
//! Invariants: every step can run again, because an instance of version 0.1.3 may be active between two starts of this one.

use felix_control::{
    AuditEntry, BootstrapRequest, CacheChange, CatalogOp, ResourceKind, StreamChange, incarnation_id,
};

use crate::access::audit::{TenantDeletion, deleted_tenant};
use crate::access::rbac;
use crate::brokers::features;
use crate::catalog::feed::Feed;
use crate::catalog::tombstones;
use crate::store::ledger::Tx;
use crate::store::{StoreError, Want, past, row};

/// Runs the steps that an instance takes when it becomes active.
pub(crate) fn run(tx: &mut Tx<'_>) -> Result<(), StoreError> {
    // The preview stored the rules of a bootstrap, but did not apply them.
    for (key, seed) in tx.entries::<BootstrapRequest>(&row::all_bootstraps())? {
        rbac::import(tx, &row::last_part(&key), &seed)?;
    }
    find_tenant_deletions(tx)?;
    // A cluster that 0.1.1 or a later release created balances by load, unless an operator has chosen otherwise.
    if tx.exists(&row::automatic_storage_features())? && !tx.exists(&row::auto_balance())? {
        tx.put(row::auto_balance(), &true);
    }
    features::enable_baseline(tx)
}

/// Adds tombstones for those `incarnations` whose deletion an older release recorded only in the feeds.
pub(crate) fn backfill_tombstones(tx: &mut Tx<'_>, incarnations: &[u64]) -> Result<(), StoreError> {
    let wanted = |op, incarnation| op == CatalogOp::Deleted && incarnations.contains(&incarnation);
    for StreamChange { op, key, incarnation, .. } in tx.list(&row::changes(Feed::Streams))? {
        if wanted(op, incarnation) {
            let path = [&*key.tenant_id, &key.namespace, &key.stream];
            tombstones::record(tx, incarnation, incarnation_id(ResourceKind::Stream, path, incarnation))?;
        }
    }
    for CacheChange { op, key, incarnation, .. } in tx.list(&row::changes(Feed::Caches))? {
        if wanted(op, incarnation) {
            let path = [&*key.tenant_id, &key.namespace, &key.cache];
            tombstones::record(tx, incarnation, incarnation_id(ResourceKind::Cache, path, incarnation))?;
        }
    }
    Ok(())
}

/// Records the deletions of tenants that an older release wrote only to the audit log.
fn find_tenant_deletions(tx: &mut Tx<'_>) -> Result<(), StoreError> {
    let from = row::audit_entry(tx.get(&row::audit_searched())?.unwrap_or(0));
    let entries =
        tx.range::<AuditEntry>(Want { from, until: past(&row::audit_entries()), limit: usize::MAX })?;
    let seq_of = |key: &[u8]| key.last_chunk().copied().map_or(0, u64::from_be_bytes);
    for (key, entry) in &entries {
        let Some(deletion) = deleted_tenant(entry).map(row::tenant_deletion) else { continue };
        let (at_millis, seq) = (entry.at_millis, seq_of(key));
        if tx.get::<TenantDeletion>(&deletion)?.is_none_or(|known| known.seq < seq) {
            tx.put(deletion, &TenantDeletion { at_millis, seq, incarnation_end: None });
        }
    }
    if let Some((last, _)) = entries.last() {
        tx.put(row::audit_searched(), &(seq_of(last) + 1));
    }
    Ok(())
}
