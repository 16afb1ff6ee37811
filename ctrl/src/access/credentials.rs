//! Refresh tokens, service keys and revocations. Scope: decisions over rows; time is an argument, in seconds since 1970.
//! Invariants: only hashes of secrets are stored; a refresh token works once, apart from a retry after a lost response, and
//! any other use ends its chain; a revoked principal has no credential left; a token does not outlive the service key,
//! identity provider or policy that it was issued for.
//! Not here: signing (`tokens`), what a principal may do (`rbac`).

use std::collections::BTreeSet;

use felix_control::{Audience, Claims, Permission, ServiceKey, expand_implied};
use felix_wire::unverified::{HEADER_BYTES_MAX, is_token_bounded};
use serde::{Deserialize, Serialize};

use crate::access::rbac;
use crate::access::rbac::scope::Filter;
use crate::access::tokens::SigningKeys;
use crate::access::vault::{fingerprint, new_secret};
use crate::catalog::events;
use crate::limits::TOKEN_TTL_MAX;
use crate::store::ledger::Tx;
use crate::store::{Key, StoreError, Want, row};

/// How long the previous refresh token still works while its successor is unused.
const RETRY_WINDOW_S: u64 = 10;
/// Refresh chains of one principal. A new one replaces the oldest.
const CHAINS_MAX: usize = 256;
/// Starts the `src` claim of a service key's tokens.
pub(crate) const KEY_SOURCE: &str = "key:";
/// A deleted key's revocation also covers the tokens issued while the deletion commits.
const COMMIT_MARGIN_S: u64 = 60;

/// A stored refresh chain or service key. Its id starts with a hash of the principal, so that those sort together.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Credential {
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
pub(crate) enum Source {
    Key { permissions: Vec<String> },
    Exchange(Box<Exchange>),
}

/// What an exchange established.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Exchange {
    pub issuer: String,
    /// The principal and its groups.
    pub subjects: Vec<String>,
    pub audience: Audience,
    pub filter: Filter,
    pub may_act: Option<String>,
    pub previous: Option<Spent>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Spent {
    hash: String,
    at: u64,
}

impl Credential {
    /// Stores a new credential, and returns it with its token.
    pub(crate) fn create(
        tx: &mut Tx<'_>,
        tenant: &str,
        principal: &str,
        source: Source,
        lifetime_s: Option<u64>,
        now: u64,
    ) -> Result<(Credential, String), StoreError> {
        let mut chains = of_principal(tx, tenant, principal)?;
        chains.retain(|(_, credential)| matches!(credential.source, Source::Exchange(_)));
        if let Some((oldest, _)) = chains
            .iter()
            .min_by_key(|(_, credential)| credential.created_at)
            .filter(|_| chains.len() >= CHAINS_MAX)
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
    pub(crate) fn find(
        tx: &mut Tx<'_>,
        tenant: &str,
        token: &str,
        now: u64,
    ) -> Result<Option<Credential>, StoreError> {
        let found = tx.get::<Credential>(&row::credential(tenant, split(token).0))?;
        Ok(found.filter(|credential| !credential.is_expired(now)))
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    pub(crate) fn is_expired(&self, now: u64) -> bool {
        self.expires_at.is_some_and(|end| end <= now)
    }

    /// The `src` claim of its tokens. A user's chains share one, because their ids are secret.
    pub(crate) fn source_name(&self) -> String {
        match self.source {
            Source::Key { .. } => format!("{KEY_SOURCE}{}", self.id),
            Source::Exchange(_) => format!("user:{:.32}", fingerprint(&self.principal)),
        }
    }

    /// Deletes it and voids its tokens.
    pub(crate) fn delete(&self, tx: &mut Tx<'_>, tenant: &str, now: u64) -> Result<(), StoreError> {
        tx.delete(row::credential(tenant, &self.id));
        let margin = if matches!(self.source, Source::Key { .. }) { COMMIT_MARGIN_S } else { 0 };
        self.void_tokens(tx, tenant, now + margin)
    }

    fn void_tokens(&self, tx: &mut Tx<'_>, tenant: &str, now: u64) -> Result<(), StoreError> {
        let key = row::source_revocation(tenant, &self.source_name());
        // Only the committed time counts, or each of a user's chains would push it further ahead.
        let earlier = tx.range::<u64>(Want::one(key.clone()))?.pop().map_or(0, |(_, at)| at + 1);
        let at = issue_time(tx, tenant, &self.principal, now.max(earlier))?;
        tx.put(key, &at);
        Ok(())
    }

    /// Whether `token` has the current secret.
    pub(crate) fn matches(&self, token: &str) -> bool {
        self.hash == fingerprint(split(token).1)
    }

    /// What a new token may do now.
    pub(crate) fn permissions(&self, tx: &mut Tx<'_>, tenant: &str) -> Result<Vec<Permission>, StoreError> {
        match &self.source {
            Source::Key { permissions } => {
                Ok(permissions.iter().filter_map(|text| Permission::parse(text).ok()).collect())
            }
            Source::Exchange(chain) if !tx.exists(&row::issuer(tenant, &chain.issuer))? => Ok(Vec::new()),
            Source::Exchange(chain) => {
                Ok(chain.filter.apply(&rbac::permissions_of(tx, tenant, &chain.subjects)?))
            }
        }
    }

    /// Spends a refresh token and returns its successor, or ends the chain.
    pub(crate) fn rotate(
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
            // The thief may hold a token too, and no later revocation would find this chain.
            self.delete(tx, tenant, now)?;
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
    pub(crate) fn into_key(self) -> Option<ServiceKey> {
        let Credential { id, principal, created_at, expires_at, source: Source::Key { permissions }, .. } =
            self
        else {
            return None;
        };
        Some(ServiceKey { id, principal, permissions, created_at, expires_at, key: None })
    }
}

/// Voids a principal's tokens and deletes its credentials. Returns how many there were.
pub(crate) fn revoke(tx: &mut Tx<'_>, tenant: &str, principal: &str, now: u64) -> Result<usize, StoreError> {
    let all = of_principal(tx, tenant, principal)?;
    let mut at = issue_time(tx, tenant, principal, now)?;
    // A revoked source moves the `iat` of its next tokens ahead too.
    for (_, credential) in &all {
        let revoked = tx.get::<u64>(&row::source_revocation(tenant, &credential.source_name()))?;
        at = revoked.map_or(at, |revoked| at.max(revoked + 1));
    }
    tx.put(row::revocation(tenant, principal), &at);
    all.iter().for_each(|(key, _)| tx.delete(key.clone()));
    Ok(all.len())
}

/// Deletes the refresh tokens that came from an identity provider, and voids their tokens.
pub(crate) fn revoke_issuer(tx: &mut Tx<'_>, tenant: &str, issuer: &str, now: u64) -> Result<(), StoreError> {
    for credential in tx.list::<Credential>(&row::credentials(tenant))? {
        if matches!(&credential.source, Source::Exchange(chain) if chain.issuer == issuer) {
            credential.delete(tx, tenant, now)?;
        }
    }
    Ok(())
}

/// Voids the tokens of the users who got any of `lost` through `holders`. A refresh applies the remaining policies.
pub(crate) fn revoke_permissions(
    tx: &mut Tx<'_>,
    tenant: &str,
    holders: &BTreeSet<String>,
    lost: &[Permission],
    now: u64,
) -> Result<(), StoreError> {
    let lost = expand_implied(lost);
    for credential in tx.list::<Credential>(&row::credentials(tenant))? {
        if let Source::Exchange(chain) = &credential.source
            && chain.subjects.iter().any(|subject| holders.contains(subject))
            && !chain.filter.apply(&lost).is_empty()
        {
            credential.void_tokens(tx, tenant, now)?;
        }
    }
    Ok(())
}

/// A token that was valid when its request arrived.
pub(crate) struct Presented {
    pub key_id: String,
    pub claims: Claims,
}

impl Presented {
    /// Does not check the signature.
    pub(crate) fn read(token: &str) -> Option<Presented> {
        let token = Some(token).filter(|token| is_token_bounded(token, HEADER_BYTES_MAX))?;
        let token = jsonwebtoken::dangerous::insecure_decode::<Claims>(token).ok()?;
        Some(Presented { key_id: token.header.kid?, claims: token.claims })
    }

    /// Whether its signing key is gone, or its subject, gateway or source has been revoked.
    pub(crate) fn is_void(&self, tx: &mut Tx<'_>) -> Result<bool, StoreError> {
        let keys = tx.get::<SigningKeys>(&row::signing_keys(&self.claims.tid))?;
        let has_key = keys.is_some_and(|keys| keys.verifying().any(|(id, _)| id == self.key_id));
        Ok(!has_key || revoked_until(tx, &self.claims)? >= Some(self.claims.iat))
    }
}

/// The latest revocation of a token's subject, gateway or sources.
pub(crate) fn revoked_until(tx: &mut Tx<'_>, claims: &Claims) -> Result<Option<u64>, StoreError> {
    let principals = claims.act.iter().map(|act| &act.sub).chain([&claims.sub]);
    let sources = claims.src.iter().map(|source| row::source_revocation(&claims.tid, source));
    let mut keys = principals.map(|name| row::revocation(&claims.tid, name)).chain(sources);
    keys.try_fold(None, |latest, key| Ok(tx.get::<u64>(&key)?.max(latest)))
}

/// The latest `iat` that a principal's tokens can have: `now`, or the second after its last revocation.
fn issue_time(tx: &mut Tx<'_>, tenant: &str, principal: &str, now: u64) -> Result<u64, StoreError> {
    Ok(tx.get::<u64>(&row::revocation(tenant, principal))?.map_or(now, |at| now.max(at + 1)))
}

/// Whether a token that was issued at that time is void.
pub(crate) fn is_revoked(
    tx: &mut Tx<'_>,
    tenant: &str,
    principal: &str,
    issued_at: u64,
) -> Result<bool, StoreError> {
    Ok(tx.get::<u64>(&row::revocation(tenant, principal))?.is_some_and(|at| issued_at <= at))
}

/// Deletes expired credentials, and revocations that no valid token predates. A refresh issues tokens for `token_ttl_s`.
pub(crate) fn expire(tx: &mut Tx<'_>, token_ttl_s: u64, now: u64) -> Result<(), StoreError> {
    for (key, _) in tx
        .entries::<Credential>(&row::all_credentials())?
        .into_iter()
        .filter(|(_, credential)| credential.is_expired(now))
    {
        tx.delete(key);
    }
    // Only a refresh issues tokens with a source. The day allows for a setting that was lowered since.
    for (prefix, kept_s) in
        [(row::all_revocations(), TOKEN_TTL_MAX.as_secs()), (row::all_source_revocations(), 86_400)]
    {
        let is_over = |at: u64| at.saturating_add(token_ttl_s.max(kept_s)).saturating_add(3_600) < now;
        for (key, _) in tx.entries::<u64>(&prefix)?.into_iter().filter(|(_, at)| is_over(*at)) {
            tx.delete(key);
        }
    }
    Ok(())
}

/// The refresh chains and service keys of a principal.
pub(crate) fn of_principal(
    tx: &Tx<'_>,
    tenant: &str,
    principal: &str,
) -> Result<Vec<(Key, Credential)>, StoreError> {
    let mut all =
        tx.range::<Credential>(Want::under(&row::credential(tenant, &id_prefix(principal)), usize::MAX))?;
    all.retain(|(_, credential)| credential.principal == principal);
    Ok(all)
}

fn id_prefix(principal: &str) -> String {
    fingerprint(principal)[..8].to_owned()
}

fn split(token: &str) -> (&str, &str) {
    token.split_once('.').unwrap_or_default()
}
