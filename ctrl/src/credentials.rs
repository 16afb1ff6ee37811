//! Refresh tokens, service keys and revocations. Scope: decisions over rows; time is an argument, in seconds since 1970.
//! Invariants: only hashes of secrets are stored; a refresh token works once, apart from a retry after a lost response, and
//! any other use ends its chain; a revoked principal has no credential left.
//! Not here: signing (`tokens`), what a principal may do (`rbac`).

use felix_wire::control::{Audience, Permission, ServiceKey};
use serde::{Deserialize, Serialize};

use crate::ledger::Tx;
use crate::rbac::scope::Filter;
use crate::store::{Key, StoreError, Want};
use crate::vault::{fingerprint, new_secret};
use crate::{events, rbac, row};

/// How long the previous refresh token still works while its successor is unused.
const RETRY_WINDOW_S: u64 = 10;
/// Refresh chains of one principal. A new one replaces the oldest.
const CHAINS_MAX: usize = 256;

/// A stored refresh chain or service key. Its id starts with a hash of the principal, so that those sort together.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credential {
    id: String,
    pub principal: String,
    hash: String,
    created_at: u64,
    pub expires_at: Option<u64>,
    pub source: Source,
}

/// Where a credential's permissions come from.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    Key { permissions: Vec<String> },
    Exchange(Box<Exchange>),
}

/// What an exchange established.
#[derive(Clone, Serialize, Deserialize)]
pub struct Exchange {
    pub issuer: String,
    /// The principal and its groups.
    pub subjects: Vec<String>,
    pub audience: Audience,
    pub filter: Filter,
    pub may_act: Option<String>,
    pub previous: Option<Spent>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Spent {
    hash: String,
    at: u64,
}

impl Credential {
    /// Stores a new credential, and returns it with its token.
    pub fn create(
        tx: &mut Tx<'_>,
        tenant: &str,
        principal: &str,
        source: Source,
        lifetime_s: Option<u64>,
        now: u64,
    ) -> Result<(Credential, String), StoreError> {
        let mut chains = of_principal(tx, tenant, principal)?;
        chains.retain(|(_, own)| matches!(own.source, Source::Exchange(_)));
        if let Some((oldest, _)) =
            chains.iter().min_by_key(|(_, own)| own.created_at).filter(|_| chains.len() >= CHAINS_MAX)
        {
            tx.delete(oldest.clone());
        }
        let (id, secret) = (format!("{}{}", id_prefix(principal), &new_secret()[..24]), new_secret());
        let token = format!("{id}.{secret}");
        let expires_at = lifetime_s.map(|seconds| now.saturating_add(seconds));
        let new = Credential {
            id,
            principal: principal.to_owned(),
            hash: fingerprint(secret),
            created_at: now,
            expires_at,
            source,
        };
        tx.put(row::credential(tenant, &new.id), &new);
        Ok((new, token))
    }

    /// The unexpired credential that a token names. The secret is not checked.
    pub fn find(
        tx: &mut Tx<'_>,
        tenant: &str,
        token: &str,
        now: u64,
    ) -> Result<Option<Credential>, StoreError> {
        let found = tx.get::<Credential>(&row::credential(tenant, split(token).0))?;
        Ok(found.filter(|own| !own.is_expired(now)))
    }

    pub fn is_expired(&self, now: u64) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }

    /// Whether `token` has the current secret.
    pub fn matches(&self, token: &str) -> bool {
        self.hash == fingerprint(split(token).1)
    }

    /// What a new token may do now.
    pub fn permissions(&self, tx: &mut Tx<'_>, tenant: &str) -> Result<Vec<Permission>, StoreError> {
        match &self.source {
            Source::Key { permissions } => {
                Ok(permissions.iter().filter_map(|text| Permission::parse(text).ok()).collect())
            }
            Source::Exchange(own) if !tx.exists(&row::issuer(tenant, &own.issuer))? => Ok(Vec::new()),
            Source::Exchange(own) => Ok(own.filter.apply(&rbac::permissions_of(tx, tenant, &own.subjects)?)),
        }
    }

    /// Spends a refresh token and returns its successor, or ends the chain.
    pub fn rotate(
        mut self,
        tx: &mut Tx<'_>,
        tenant: &str,
        token: &str,
        now: u64,
    ) -> Result<Option<String>, StoreError> {
        let (key, presented) = (row::credential(tenant, &self.id), fingerprint(split(token).1));
        let has_permissions = !self.permissions(tx, tenant)?.is_empty();
        let Source::Exchange(chain) = &mut self.source else { return Ok(None) };
        let is_retry = |spent: &Spent| spent.hash == presented && now <= spent.at + RETRY_WINDOW_S;
        if presented == self.hash {
            chain.previous = Some(Spent { hash: presented, at: now });
        } else if !chain.previous.as_ref().is_some_and(is_retry) {
            let message =
                format!("a spent refresh token of {} was presented; its chain has ended", self.principal);
            events::record(tx, now * 1_000, "refresh_token_reused", tenant, message)?;
            tx.delete(key);
            return Ok(None);
        }
        if !has_permissions {
            tx.delete(key);
            return Ok(None);
        }
        let secret = new_secret();
        self.hash = fingerprint(&secret);
        tx.put(key, &self);
        Ok(Some(format!("{}.{secret}", self.id)))
    }

    /// The listing of a service key. The ids of refresh tokens stay secret, because a wrong secret ends the chain.
    pub fn into_key(self) -> Option<ServiceKey> {
        let Credential { id, principal, created_at, expires_at, source: Source::Key { permissions }, .. } =
            self
        else {
            return None;
        };
        Some(ServiceKey { id, principal, permissions, created_at, expires_at, key: None })
    }
}

/// Voids a principal's tokens and deletes its credentials. Returns how many there were.
pub fn revoke(tx: &mut Tx<'_>, tenant: &str, principal: &str, now: u64) -> Result<usize, StoreError> {
    let at = issue_time(tx, tenant, principal, now)?;
    tx.put(row::revocation(tenant, principal), &at);
    let all = of_principal(tx, tenant, principal)?;
    all.iter().for_each(|(key, _)| tx.delete(key.clone()));
    Ok(all.len())
}

/// The `iat` of a new token. It is after any revocation, even one in the same second.
pub fn issue_time(tx: &mut Tx<'_>, tenant: &str, principal: &str, now: u64) -> Result<u64, StoreError> {
    Ok(tx.get::<u64>(&row::revocation(tenant, principal))?.map_or(now, |at| now.max(at + 1)))
}

/// Whether a token that was issued at that time is void.
pub fn is_revoked(
    tx: &mut Tx<'_>,
    tenant: &str,
    principal: &str,
    issued_at: u64,
) -> Result<bool, StoreError> {
    Ok(tx.get::<u64>(&row::revocation(tenant, principal))?.is_some_and(|at| issued_at <= at))
}

/// Deletes expired credentials, and revocations that no token of at most `token_lifetime_s` predates.
pub fn expire(tx: &mut Tx<'_>, token_lifetime_s: u64, now: u64) -> Result<(), StoreError> {
    for (key, _) in
        tx.list::<Credential>(&row::all_credentials())?.into_iter().filter(|(_, own)| own.is_expired(now))
    {
        tx.delete(key);
    }
    let is_over = |at: u64| at.saturating_add(token_lifetime_s).saturating_add(3_600) < now;
    for (key, _) in tx.list::<u64>(&row::all_revocations())?.into_iter().filter(|(_, at)| is_over(*at)) {
        tx.delete(key);
    }
    Ok(())
}

fn of_principal(tx: &Tx<'_>, tenant: &str, principal: &str) -> Result<Vec<(Key, Credential)>, StoreError> {
    let mut all =
        tx.range::<Credential>(Want::under(&row::credential(tenant, &id_prefix(principal)), usize::MAX))?;
    all.retain(|(_, own)| own.principal == principal);
    Ok(all)
}

fn id_prefix(principal: &str) -> String {
    fingerprint(principal)[..8].to_owned()
}

fn split(token: &str) -> (&str, &str) {
    token.split_once('.').unwrap_or_default()
}
