//! Join tokens, the keys of enrolled brokers, and evictions. Scope: decisions over rows; times are seconds since 1970.
//! Invariants: a join token admits one key or one instance; an evicted name stays unusable until its certificates expire.
//! Not here: the certificates themselves (`ca`).

use felix_control::{Instance, JoinToken, Lifecycle, Node};
use felix_wire::addresses::{ADDRESSES_MAX, Addresses};
use serde::{Deserialize, Serialize};

use crate::access::ca::Authority;
use crate::access::vault::{fingerprint, new_secret};
use crate::brokers::registry::{self, RegistryError};
use crate::catalog::{events, recovery};
use crate::store::ledger::Tx;
use crate::store::{Key, StoreError, row};

/// Long enough to finish setting up a machine.
const START_WITHIN_S: u64 = 24 * 3_600;
/// An expired invitation of a machine is kept for this long, so that it is not mistaken for a wrong one.
const EXPIRED_KEPT_S: u64 = 7 * 86_400;

/// What a join token admits.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Invitation {
    /// `None` for an instance.
    pub node_id: Option<String>,
    pub expires_at: u64,
    /// Who used it, and may use it again if the response was lost.
    pub used_by: Option<String>,
    /// The inviter's tenant, if it admits a whole machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The machine for whose instance it reserves a place in the group.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "seat_for")]
    pub reserved_for: Option<String>,
}

impl Invitation {
    /// For a server whose configuration has just been written.
    pub(crate) fn for_start(node_id: Option<String>, now: u64) -> Invitation {
        Invitation { node_id, expires_at: now + START_WITHIN_S, ..Invitation::default() }
    }

    pub(crate) fn find(tx: &mut Tx<'_>, secret: &str) -> Result<Option<Invitation>, StoreError> {
        tx.get(&row::invitation(&fingerprint(secret)))
    }
}

/// The key that a broker joined with.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Enrolled {
    pub node_id: String,
    pub key: String,
    /// The CA version of its latest certificates.
    pub ca_version: u64,
}

/// Stores an invitation, and returns its token.
pub(crate) fn invite(
    tx: &mut Tx<'_>,
    authority: &Authority,
    invitation: Invitation,
) -> Result<String, StoreError> {
    let secret = new_secret();
    tx.put(row::invitation(&fingerprint(&secret)), &invitation);
    let peer_urls = instances(tx)?.into_iter().map(|instance| instance.peer_url).collect();
    Ok(JoinToken { node_id: invitation.node_id, secret, peer_urls, ca: authority.public().controlplane }
        .encode())
}

/// Spends a join token. Returns false if it is unknown, expired, for another name, or was used by another caller.
pub(crate) fn redeem(
    tx: &mut Tx<'_>,
    secret: &str,
    node_id: Option<&str>,
    user: &str,
    now: u64,
) -> Result<bool, StoreError> {
    let key = row::invitation(&fingerprint(secret));
    let usable = |invitation: &Invitation| {
        invitation.node_id.as_deref() == node_id
            && now < invitation.expires_at
            && invitation.used_by.as_ref().is_none_or(|by| by == user)
    };
    let Some(invitation) = tx.get::<Invitation>(&key)?.filter(usable) else { return Ok(false) };
    tx.put(key, &Invitation { used_by: Some(user.to_owned()), ..invitation });
    Ok(true)
}

/// The places that are reserved for instances which have not started yet, with their rows.
pub(crate) fn reserved_instances(tx: &mut Tx<'_>, now: u64) -> Result<Vec<(Key, String)>, StoreError> {
    let all = tx.entries::<Invitation>(&row::invitations())?.into_iter();
    let open = all.filter(|(_, invitation)| invitation.used_by.is_none() && now < invitation.expires_at);
    Ok(open.filter_map(|(key, invitation)| Some((key, invitation.reserved_for?))).collect())
}

/// Where clients reach the cluster. Live brokers come first.
pub(crate) fn addresses(tx: &mut Tx<'_>) -> Result<Addresses, StoreError> {
    let mut nodes = tx.list::<Node>(&row::nodes())?;
    nodes.retain(|node| node.status.lifecycle != Lifecycle::Left && recovery::has_registered(node));
    nodes.sort_by_key(|node| !node.is_serving());
    Ok(Addresses {
        instances: instances(tx)?.into_iter().map(|instance| instance.url).take(ADDRESSES_MAX).collect(),
        brokers: nodes.into_iter().filter_map(|node| node.spec.client_addr).take(ADDRESSES_MAX).collect(),
    })
}

/// The instances that brokers can reach.
pub(crate) fn instances(tx: &mut Tx<'_>) -> Result<Vec<Instance>, StoreError> {
    Ok(tx.get(&row::instances())?.unwrap_or_default())
}

/// Forgets a broker's key and process, so that the control plane and other brokers reject it.
pub(crate) fn evict(tx: &mut Tx<'_>, node_id: &str, until: u64, now: u64) -> Result<(), RegistryError> {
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
pub(crate) fn check_not_evicted(tx: &mut Tx<'_>, node_id: &str, now: u64) -> Result<(), RegistryError> {
    match tx.get::<u64>(&row::eviction(node_id))? {
        Some(until) if now < until => Err(RegistryError::Rejected(
            felix_control::Rejection::Evicted,
            "this node id was evicted and its certificates have not expired; use another id".to_owned(),
        )),
        _ => Ok(()),
    }
}

/// Deletes expired join tokens and evictions.
pub(crate) fn expire(tx: &mut Tx<'_>, now: u64) -> Result<(), StoreError> {
    let end =
        |invitation: Invitation| invitation.expires_at + invitation.tenant.map_or(0, |_| EXPIRED_KEPT_S);
    let invitations = tx
        .entries::<Invitation>(&row::invitations())?
        .into_iter()
        .map(|(key, invitation)| (key, end(invitation)));
    for (key, _) in invitations.chain(tx.entries::<u64>(&row::evictions())?).filter(|(_, end)| *end <= now) {
        tx.delete(key);
    }
    Ok(())
}
