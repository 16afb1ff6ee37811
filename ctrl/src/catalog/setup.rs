//! Prepares a catalog: the first tenant of a new cluster, and what every start brings up to date.

use std::collections::BTreeMap;
use std::sync::Arc;

use felix_control::{
    Initialized, Instance, NamespaceCreate, Permission, Tenant, check_node_id, expand_implied,
};

use crate::access::ca::Authority;
use crate::access::credentials::{Credential, Source};
use crate::access::join;
use crate::access::join::Invitation;
use crate::access::tokens::{SigningError, SigningKeys};
use crate::catalog::cluster_settings::Values;
use crate::catalog::{self, CatalogError, migrate};
use crate::clock;
use crate::process::plane::Settings;
use crate::store::ledger::{Ledger, Tx, WriteError};
use crate::store::{MemoryStore, StoreError, row};

/// What a new cluster starts with.
pub(crate) struct First {
    pub tenant: String,
    pub node_id: String,
    pub instance: Instance,
    /// The default `fsync` mode of brokers that join.
    pub fsync: Option<String>,
    /// The cluster-wide settings, as in a request to change them.
    pub settings: BTreeMap<String, serde_json::Value>,
}

/// Migrates the catalog, encrypts private keys, and creates the CAs if needed.
pub(crate) fn update(tx: &mut Tx<'_>, settings: &Settings) -> Result<(), WriteError> {
    let unusable = |error: SigningError| StoreError::Open(error.0);
    migrate::run(tx)?;
    for (key, mut keys) in tx.entries::<SigningKeys>(&row::all_signing_keys())? {
        if keys.seal(&settings.vault).map_err(|error| unusable(error.into()))? {
            tx.put(key, &keys);
        }
    }
    let changed = match tx.get::<Authority>(&row::authority())? {
        Some(mut authority) => {
            authority.seal(&settings.vault).map_err(|error| unusable(error.into()))?.then_some(authority)
        }
        None if settings.needs_authority => {
            Some(Authority::generate(&settings.vault, clock::wall().as_secs()).map_err(unusable)?)
        }
        None => None,
    };
    changed.iter().for_each(|authority| tx.put(row::authority(), authority));
    Ok(())
}

/// Builds the catalog of a new cluster in memory.
pub(crate) fn initialize(
    settings: &Settings,
    first: &First,
) -> Result<(Arc<MemoryStore>, Initialized), Box<dyn std::error::Error + Send + Sync>> {
    check_node_id(&first.node_id)?;
    let (store, now) = (Arc::new(MemoryStore::default()), clock::wall().as_secs());
    let ledger = Ledger::open(store.clone(), settings.change_retention_rows, clock::wall_micros())?;
    let (authority, keys) =
        (Authority::generate(&settings.vault, now)?, SigningKeys::sealed(&settings.vault)?);
    let tenant = first.tenant.as_str();
    let values = Values::default().changed(&first.settings, settings, clock::wall_millis())?;
    let initialized = ledger.write_now(|tx| {
        catalog::create_tenant(
            tx,
            &Tenant { tenant_id: tenant.to_owned(), display_name: String::new() },
            &keys,
        )?;
        let namespace = NamespaceCreate { namespace: "default".to_owned(), display_name: String::new() };
        catalog::create_namespace(tx, tenant, &namespace)?;
        tx.put(row::authority(), &authority);
        tx.put(row::instances(), &[&first.instance]);
        first.fsync.iter().for_each(|mode| tx.put(row::fsync(), mode));
        if !first.settings.is_empty() {
            values.write(tx, settings)?;
        }
        let source = Source::Key { permissions: admin_permissions(tenant) };
        Ok::<_, CatalogError>(Initialized {
            cluster_id: ledger.cluster_id().to_owned(),
            admin_key: Credential::create(tx, tenant, "admin", source, None, now)?.1,
            join_token: join::invite(
                tx,
                &authority,
                Invitation::for_start(Some(first.node_id.clone()), now),
            )?,
            authorities: authority.public(),
        })
    })?;
    Ok((store, initialized))
}

/// Everything in the tenant, and the cluster.
pub(crate) fn admin_permissions(tenant: &str) -> Vec<String> {
    let both = ["tenant.manage", "rbac.view", "rbac.policy.manage", "rbac.assignment.manage"];
    let of_tenant = both.iter().chain(&["token.delegate"]).map(|action| format!("{action}:tenant:{tenant}"));
    let cluster =
        both.iter().chain(&["node.view", "node.manage"]).map(|action| format!("{action}:cluster:*"));
    let all: Vec<Permission> =
        of_tenant.chain(cluster).filter_map(|text| Permission::parse(&text).ok()).collect();
    expand_implied(&all).iter().map(ToString::to_string).collect()
}
