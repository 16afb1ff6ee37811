//! What brokers follow to learn of keys, revocations and quotas, and how far each of them has got.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{AuthSnapshot, Node, TenantAuth};
use tokio::sync::watch;

use crate::access::ca::Authority;
use crate::access::join;
use crate::access::tokens::SigningKeys;
use crate::store::ledger::{Ledger, Tx};
use crate::store::{StoreError, row};

/// How long brokers get to confirm the current snapshot.
const CONFIRM_WAIT: Duration = Duration::from_secs(3);

/// The newest version that each broker has confirmed.
pub(crate) type Confirmed = watch::Sender<BTreeMap<String, u64>>;

/// The current state. It is at least as new as its version.
pub(crate) fn snapshot(ledger: &Ledger) -> Result<AuthSnapshot, StoreError> {
    let version = *ledger.watch_auth().borrow();
    ledger.view(|tx| {
        let mut tenants = BTreeMap::new();
        for (key, keys) in tx.entries::<SigningKeys>(&row::all_signing_keys())? {
            let tenant = row::last_part(&key);
            tenants.insert(tenant.clone(), of_tenant(tx, &tenant, keys)?);
        }
        let ca_version = tx.get::<Authority>(&row::authority())?.map_or(0, |authority| authority.version);
        Ok(AuthSnapshot { version, tenants, ca_version, instances: join::instances(tx)?, stores: None })
    })
}

/// Waits briefly for the running brokers to confirm the current snapshot, and returns those that have not.
pub(crate) async fn lagging(ledger: &Ledger, confirmed: &Confirmed) -> Result<Vec<String>, StoreError> {
    let (version, nodes) = (*ledger.watch_auth().borrow(), ledger.list::<Node>(&row::nodes())?);
    let behind = |seen: &BTreeMap<String, u64>| {
        let behind =
            nodes.iter().filter(|node| node.is_serving() && seen.get(&node.node_id) < Some(&version));
        Vec::from_iter(behind.map(|node| node.node_id.clone()))
    };
    _ = tokio::time::timeout(CONFIRM_WAIT, confirmed.subscribe().wait_for(|seen| behind(seen).is_empty()))
        .await;
    Ok(behind(&confirmed.borrow()))
}

fn of_tenant(tx: &mut Tx<'_>, tenant: &str, keys: SigningKeys) -> Result<TenantAuth, StoreError> {
    let times = |prefix: Vec<u8>| {
        let rows = tx.entries::<u64>(&prefix)?.into_iter();
        Ok::<_, StoreError>(rows.map(|(key, at)| (row::last_part(&key), at)).collect())
    };
    Ok(TenantAuth {
        jwks: keys.jwks(),
        retired: keys.retired,
        revoked: times(row::revocations(tenant))?,
        revoked_sources: times(row::source_revocations(tenant))?,
        quota: tx.get(&row::quota(tenant))?.unwrap_or_default(),
    })
}
