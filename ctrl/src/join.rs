//! Join tokens, the keys of enrolled brokers, and evictions. Scope: decisions over rows; times are seconds since 1970.
//! Invariants: a join token admits one key or one instance; an evicted name stays unusable until its certificates expire.
//! Not here: the certificates themselves (`ca`).

use felix_wire::control::{Instance, JoinToken, Node};
use serde::{Deserialize, Serialize};

use crate::ca::Authority;
use crate::ledger::Tx;
use crate::registry::{self, RegistryError};
use crate::store::StoreError;
use crate::vault::{fingerprint, new_secret};
use crate::{events, row};

#[derive(Serialize, Deserialize)]
struct Invitation {
    node_id: Option<String>,
    expires_at: u64,
    /// Who used it, and may use it again if the response was lost.
    used_by: Option<String>,
}

/// The key that a broker joined with.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolled {
    pub node_id: String,
    pub key: String,
    /// The CA version of its latest certificates.
    pub ca_version: u64,
}

/// Creates a join token for a broker, or without `node_id` for an instance.
pub fn invite(
    tx: &mut Tx<'_>,
    authority: &Authority,
    node_id: Option<String>,
    expires_at: u64,
) -> Result<String, StoreError> {
    let secret = new_secret();
    tx.put(
        row::invitation(&fingerprint(&secret)),
        &Invitation { node_id: node_id.clone(), expires_at, used_by: None },
    );
    let peer_urls = instances(tx)?.into_iter().map(|instance| instance.peer_url).collect();
    Ok(JoinToken { node_id, secret, peer_urls, ca: authority.public().controlplane }.encode())
}

/// Spends a join token. Returns false if it is unknown, expired, for another name, or was used by another caller.
pub fn redeem(
    tx: &mut Tx<'_>,
    secret: &str,
    node_id: Option<&str>,
    user: &str,
    now: u64,
) -> Result<bool, StoreError> {
    let key = row::invitation(&fingerprint(secret));
    let usable = |own: &Invitation| {
        own.node_id.as_deref() == node_id
            && now < own.expires_at
            && own.used_by.as_ref().is_none_or(|by| by == user)
    };
    let Some(invitation) = tx.get::<Invitation>(&key)?.filter(usable) else { return Ok(false) };
    tx.put(key, &Invitation { used_by: Some(user.to_owned()), ..invitation });
    Ok(true)
}

/// The instances that brokers can reach.
pub fn instances(tx: &mut Tx<'_>) -> Result<Vec<Instance>, StoreError> {
    Ok(tx.get(&row::instances())?.unwrap_or_default())
}

/// Forgets a broker's key and process, so that the control plane and other brokers reject it.
pub fn evict(tx: &mut Tx<'_>, node_id: &str, until: u64, now: u64) -> Result<(), RegistryError> {
    if tx.exists(&row::node(node_id))? {
        let mut node: Node = registry::deregister(tx, node_id)?;
        node.status.process = None;
        tx.put(row::node(node_id), &node);
    } else if !tx.exists(&row::enrolled(node_id))? {
        return Err(RegistryError::NotFound);
    }
    tx.delete(row::enrolled(node_id));
    tx.put(row::eviction(node_id), &until);
    Ok(events::record(tx, now * 1_000, "node_evicted", node_id, "its certificates are rejected".to_owned())?)
}

/// Refuses the name of an evicted broker.
pub fn check_not_evicted(tx: &mut Tx<'_>, node_id: &str, now: u64) -> Result<(), RegistryError> {
    match tx.get::<u64>(&row::eviction(node_id))? {
        Some(until) if now < until => Err(RegistryError::Rejected(
            felix_wire::control::Rejection::Evicted,
            "this node id was evicted and its certificates have not expired; use another id".to_owned(),
        )),
        _ => Ok(()),
    }
}

/// Deletes expired join tokens and evictions.
pub fn expire(tx: &mut Tx<'_>, now: u64) -> Result<(), StoreError> {
    let invitations =
        tx.list::<Invitation>(&row::invitations())?.into_iter().map(|(key, own)| (key, own.expires_at));
    for (key, _) in invitations.chain(tx.list::<u64>(&row::evictions())?).filter(|(_, end)| *end <= now) {
        tx.delete(key);
    }
    Ok(())
}
