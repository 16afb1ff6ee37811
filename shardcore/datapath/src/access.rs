//! Authentication and authorization. Sans-io: time and keys are arguments.
//! Scope: one per core. Owns: the cache of verified tokens, bounded by size and expiry.
//! Invariants: only this module creates a `Granted`; a token yields a principal only after its signature, issuer,
//! audience, tenant and times are checked; every refused token gets the same message.
//! Not here: where a granted request goes (`route`), when an identity ends (`session`).

pub(crate) mod certificate;
mod reads;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use felix_control::{Action, Audience, Claims, Grants, KAFKA_NAMESPACE, Object, Permission, TOKEN_ISSUER};
use felix_wire::unverified::{HEADER_BYTES_MAX, is_token_bounded};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};

use crate::admin_messages::Keys;

/// Verified tokens remembered per core; one entry is a few hundred bytes.
const CACHE_ENTRIES_MAX: usize = 16_384;
/// Longer tokens are refused unread. A reasonable token's permissions take a few KiB.
const TOKEN_BYTES_MAX: usize = 60 << 10;

/// Proof that the caller is authorized for the wrapped value.
#[derive(Clone, Copy, Debug)]
pub struct Granted<T>(T);

impl Granted<()> {
    /// For a request that another broker makes on its own behalf. Its link has checked that broker's certificate.
    pub(crate) fn to_broker() -> Granted<()> {
        Granted(())
    }
}

impl<T> Granted<T> {
    /// What was granted.
    pub fn get(&self) -> &T {
        &self.0
    }

    /// Carries the grant over to the result of `f`.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Granted<U> {
        Granted(f(self.0))
    }

    /// Like `map`, for a lookup that can fail.
    pub(crate) fn try_map<'t, U, E>(
        &'t self,
        f: impl FnOnce(&'t T) -> Result<U, E>,
    ) -> Result<Granted<U>, E> {
        f(&self.0).map(Granted)
    }
}

/// The identity and permissions of a verified token.
#[derive(Debug, PartialEq, Eq)]
pub struct Principal {
    pub tenant: Arc<str>,
    pub subject: Arc<str>,
    pub grants: Grants,
    /// Seconds since 1970.
    pub expires_s: u64,
    /// Kept so that the owner of a forwarded request can check it too.
    pub token: Arc<str>,
    pub issue: Issue,
}

/// When and how a token was issued, which decides whether a revocation applies to it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Issue {
    at_s: u64,
    key_id: String,
    /// The gateway that presents a delegated token.
    actor: Option<Arc<str>>,
    sources: Vec<String>,
}

impl Principal {
    /// A client without a token, which may publish to and consume every stream of the tenant.
    pub(crate) fn anonymous(tenant: &Arc<str>) -> Principal {
        let permission = |action| Permission::parse(&format!("{action}:stream:{tenant}/*/*")).ok();
        Principal {
            tenant: Arc::clone(tenant),
            subject: "anonymous".into(),
            grants: Grants::from_permissions(
                [Action::StreamPublish, Action::StreamSubscribe].into_iter().filter_map(permission),
            ),
            expires_s: u64::MAX,
            token: "".into(),
            issue: Issue::default(),
        }
    }

    /// Whether the token's signing key is gone, or its subject, gateway or source was revoked after it was issued.
    pub(crate) fn is_revoked(&self, keys: &Keys) -> bool {
        let Issue { at_s, key_id, actor, sources } = &self.issue;
        let covers = |revoked_at: Option<&u64>| revoked_at.is_some_and(|at| at_s <= at);
        self.has_lost_key(keys)
            || keys.auth.tenants.get(&*self.tenant).is_some_and(|tenant| {
                tenant.retired.contains(key_id)
                    || actor.iter().chain([&self.subject]).any(|name| covers(tenant.revoked.get(&**name)))
                    || sources.iter().any(|source| covers(tenant.revoked_sources.get(source)))
            })
    }

    /// Whether it may open every subscription and watch that `earlier` could.
    pub(crate) fn reads_as_much_as(&self, earlier: &Principal) -> bool {
        [Action::StreamSubscribe, Action::StreamRead, Action::CacheRead]
            .into_iter()
            .all(|action| self.grants.keeps(action, &earlier.grants))
    }

    /// A deleted tenant's keys go with it, and a new tenant of the same name has different ones.
    fn has_lost_key(&self, keys: &Keys) -> bool {
        let key_id = self.issue.key_id.as_str();
        // Anonymous clients have no key. Without the auth feed, a missing key set may only be reloading.
        if self.token.is_empty() || keys.auth.version == 0 {
            return false;
        }
        // A fetched key set follows the feed, but may know of a new tenant first.
        match keys.tenants.get(&self.tenant).filter(|known| known.fetched_at.is_some()) {
            Some(known) => known.keys.iter().all(|(id, _)| **id != *key_id),
            None => {
                let tenant = keys.auth.tenants.get(&*self.tenant);
                tenant.is_none_or(|tenant| tenant.jwks.keys.iter().all(|key| key.kid != key_id))
            }
        }
    }
}

/// The result of verifying a token.
#[derive(Debug)]
pub enum Verdict {
    Accepted(Arc<Principal>),
    /// The signature cannot be checked without a newer key set.
    NeedKeys {
        kid: Arc<str>,
    },
    /// The reason is for logs and metrics only.
    Refused {
        why: &'static str,
    },
}

/// A missing permission. The client named the object itself, so this reveals nothing about what exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forbidden<'n> {
    /// `None` if any permission on the object would do. Listing them would suggest that one is enough for the client's
    /// actual goal.
    action: Option<Action>,
    object: Object<'n>,
}

impl fmt::Display for Forbidden<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.action {
            Some(Action::StreamRead) if matches!(self.object, Object::Stream { .. }) => {
                write!(f, "stream.read or stream.subscribe on {}", self.object)
            }
            Some(action) => write!(f, "{action} on {}", self.object),
            None => write!(f, "any permission on {}", self.object),
        }
    }
}

/// Verifies tokens and caches the results.
#[derive(Default)]
pub struct Access {
    cache: HashMap<[u8; 32], Arc<Principal>, foldhash::fast::RandomState>,
}

impl Access {
    /// Checks `token` for `tenant`. With `final_try`, an unknown key is refused instead of requesting keys again.
    pub fn verify(
        &mut self,
        tenant: &str,
        token: &str,
        clock: TokenClock,
        keys: &Keys,
        final_try: bool,
    ) -> Verdict {
        let id = cache_key(tenant, token);
        if let Some(principal) = self.cache.get(&id) {
            if principal.expires_s.saturating_add(clock.leeway_s) > clock.now_s {
                return Verdict::Accepted(Arc::clone(principal));
            }
            self.cache.remove(&id);
            return Verdict::Refused { why: "expired" };
        }
        let verdict = verify(tenant, token, clock, keys, final_try);
        if let Verdict::Accepted(principal) = &verdict {
            self.remember(id, principal, clock.now_s);
        }
        verdict
    }

    /// Forgets every token: the keys or revocations changed.
    pub(crate) fn forget_all(&mut self) {
        self.cache.clear();
    }

    fn remember(&mut self, id: [u8; 32], principal: &Arc<Principal>, now_s: u64) {
        if self.cache.len() >= CACHE_ENTRIES_MAX {
            self.cache.retain(|_, p| p.expires_s > now_s);
        }
        if self.cache.len() >= CACHE_ENTRIES_MAX {
            self.cache.clear();
        }
        self.cache.insert(id, Arc::clone(principal));
    }
}

/// Wall clock of a check and its tolerance, in seconds.
#[derive(Clone, Copy, Debug)]
pub struct TokenClock {
    pub now_s: u64,
    pub leeway_s: u64,
}

impl Principal {
    /// Authorizes `action` on a stream. Another tenant's stream is always forbidden.
    pub fn stream<'n, T>(
        &self,
        action: Action,
        name: (&'n str, &'n str, &'n str),
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        let (tenant, namespace, stream) = name;
        let allowed = self.grants.allows_stream(action, tenant, namespace, stream);
        let object = Object::Stream { tenant, namespace, stream };
        self.granted(allowed, tenant, (Some(action), object), what)
    }

    /// Authorizes `action` on one key of a cache. Another tenant's cache is always forbidden.
    pub(crate) fn cache_key<'n, T>(
        &self,
        action: Action,
        name: (&'n str, &'n str, &'n str),
        key: &'n [u8],
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        let (tenant, namespace, cache) = name;
        let action = needed(action, namespace);
        let allowed = self.grants.allows_cache_key(action, tenant, namespace, cache, key);
        let object = Object::CacheKey { tenant, namespace, cache, key };
        self.granted(allowed, tenant, (Some(action), object), what)
    }

    /// Authorizes `action` on every cache key that starts with `prefix`. Another tenant's cache is always forbidden.
    pub(crate) fn cache_prefix<'n, T>(
        &self,
        action: Action,
        name: (&'n str, &'n str, &'n str),
        prefix: &'n [u8],
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        let (tenant, namespace, cache) = name;
        let action = needed(action, namespace);
        let allowed = self.grants.allows_cache_prefix(action, tenant, namespace, cache, prefix);
        let object = Object::Keys { tenant, namespace, cache, prefix };
        self.granted(allowed, tenant, (Some(action), object), what)
    }

    /// Authorizes `action` on a group. Another tenant's group is always forbidden.
    pub fn group<'n, T>(
        &self,
        action: Action,
        name: (&'n str, &'n str, &'n str),
        group: &'n str,
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        let (tenant, namespace, stream) = name;
        let allowed = self.grants.allows_group(action, tenant, namespace, stream, group);
        let object = Object::Group { tenant, namespace, stream, group };
        self.granted(allowed, tenant, (Some(action), object), what)
    }

    /// The stream's groups that the principal manages. Forbidden if it can manage none, or in another tenant.
    pub fn managed_groups<'n>(
        self: &Arc<Self>,
        name: (&'n str, &'n str, &'n str),
    ) -> Result<Granted<ManagedGroups>, Forbidden<'n>> {
        let (tenant, namespace, stream) = name;
        let allowed = self.grants.manages_a_group_of(tenant, namespace, stream);
        let object = Object::Stream { tenant, namespace, stream };
        let managed = || ManagedGroups {
            principal: Arc::clone(self),
            namespace: namespace.into(),
            stream: stream.into(),
        };
        let granted = self.granted(allowed, tenant, (Some(Action::GroupManage), object), ())?;
        Ok(granted.map(|()| managed()))
    }

    /// Authorizes inspecting the shards of a stream or cache in the principal's own tenant. Requires permission to
    /// manage it or to view the cluster.
    pub(crate) fn inspects<'n, T>(
        &self,
        name: (&'n str, &'n str, &'n str),
        is_cache: bool,
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        let (tenant, namespace, name) = name;
        let (action, object) = match is_cache {
            true => (Action::CacheManage, Object::Cache { tenant, namespace, cache: name }),
            false => (Action::StreamManage, Object::Stream { tenant, namespace, stream: name }),
        };
        let seen =
            self.grants.allows(action, object) || self.grants.allows(Action::NodeView, Object::Cluster);
        self.granted(seen, tenant, (Some(action), object), what)
    }

    /// Authorizes seeing a cache's shard count. Any permission on the cache or on some of its keys will do.
    pub(crate) fn sees_cache<'n, T>(
        &self,
        name: (&'n str, &'n str, &'n str),
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        let any = [Action::CacheRead, Action::CacheWrite, Action::CacheManage];
        let (tenant, namespace, cache) = name;
        let seen = any.iter().any(|action| self.grants.allows_a_key_of(*action, tenant, namespace, cache));
        self.granted(seen, tenant, (None, Object::Cache { tenant, namespace, cache }), what)
    }

    /// Authorizes seeing that a stream exists (stream_shards, shard_owners). Any permission on it, on some of
    /// its keys or on one of its groups will do.
    pub(crate) fn sees_stream<'n, T>(
        &self,
        name: (&'n str, &'n str, &'n str),
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        let any = [Action::StreamPublish, Action::StreamRead, Action::StreamManage];
        let (tenant, namespace, stream) = name;
        let seen = any.iter().any(|a| self.grants.allows_stream(*a, tenant, namespace, stream))
            || self.grants.names_a_group_of(tenant, namespace, stream)
            || self.grants.readable_keys(tenant, namespace, stream).next().is_some();
        self.granted(seen, tenant, (None, Object::Stream { tenant, namespace, stream }), what)
    }

    /// Nothing is granted in another tenant.
    fn granted<'n, T>(
        &self,
        allowed: bool,
        tenant: &str,
        (action, object): (Option<Action>, Object<'n>),
        what: T,
    ) -> Result<Granted<T>, Forbidden<'n>> {
        if allowed && tenant == &*self.tenant { Ok(Granted(what)) } else { Err(Forbidden { action, object }) }
    }
}

/// The groups of one stream that a principal manages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedGroups {
    principal: Arc<Principal>,
    namespace: Box<str>,
    stream: Box<str>,
}

impl ManagedGroups {
    /// Whether the group is one of them.
    pub fn has(&self, group: &str) -> bool {
        let name = (&*self.principal.tenant, &*self.namespace, &*self.stream);
        self.principal.group(Action::GroupManage, name, group, ()).is_ok()
    }
}

/// Writing to the cache of Kafka groups would bypass their permissions, so it takes more than `cache.write`.
fn needed(action: Action, namespace: &str) -> Action {
    if action == Action::CacheWrite && namespace == KAFKA_NAMESPACE { Action::CacheManage } else { action }
}

fn cache_key(tenant: &str, token: &str) -> [u8; 32] {
    let mut bytes = Vec::with_capacity(tenant.len() + 1 + token.len());
    bytes.extend_from_slice(tenant.as_bytes());
    bytes.push(0);
    bytes.extend_from_slice(token.as_bytes());
    let mut id = [0; 32];
    id.copy_from_slice(digest(&SHA256, &bytes).as_ref());
    id
}

fn verify(tenant: &str, token: &str, clock: TokenClock, keys: &Keys, final_try: bool) -> Verdict {
    let refused = |why| Verdict::Refused { why };
    if token.len() > TOKEN_BYTES_MAX {
        return refused("too long");
    }
    if !is_token_bounded(token, HEADER_BYTES_MAX) {
        return refused("malformed");
    }
    let Ok(header) = jsonwebtoken::decode_header(token.as_bytes()) else { return refused("malformed") };
    if header.alg != Algorithm::EdDSA {
        return refused("algorithm");
    }
    let Some(kid) = header.kid else { return refused("no key id") };
    let known = keys.tenants.get(tenant);
    let key = known.and_then(|t| t.keys.iter().find(|(id, _)| **id == *kid)).map(|(_, key)| key);
    let Some(key) = key else {
        return if final_try { refused("unknown key") } else { Verdict::NeedKeys { kid: kid.into() } };
    };
    match check_claims(tenant, token, clock, key, kid) {
        Ok(principal) if principal.is_revoked(keys) => refused("revoked"),
        Ok(principal) => Verdict::Accepted(Arc::new(principal)),
        Err(why) => refused(why),
    }
}

fn check_claims(
    tenant: &str,
    token: &str,
    clock: TokenClock,
    key: &DecodingKey,
    key_id: String,
) -> Result<Principal, &'static str> {
    // Times are checked below against our own clock; the library would read the system's.
    let mut validation = Validation::new(Algorithm::EdDSA);
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.required_spec_claims.clear();
    validation.set_audience(&[Audience::Broker.as_str()]);
    validation.set_issuer(&[TOKEN_ISSUER]);
    let data = jsonwebtoken::decode::<Claims>(token.as_bytes(), key, &validation)
        .map_err(|_| "signature or claims")?;
    let claims = data.claims;
    if claims.iss != TOKEN_ISSUER || claims.aud != Audience::Broker.as_str() {
        return Err("issuer or audience");
    }
    if claims.tid != tenant {
        return Err("other tenant");
    }
    if claims.exp.saturating_add(clock.leeway_s) <= clock.now_s {
        return Err("expired");
    }
    if claims.nbf.is_some_and(|nbf| nbf > clock.now_s.saturating_add(clock.leeway_s)) {
        return Err("not yet valid");
    }
    let grants = Grants::from_claims(&claims).map_err(|_| "unknown permission")?;
    Ok(Principal {
        tenant: tenant.into(),
        subject: claims.sub.as_str().into(),
        grants,
        expires_s: claims.exp,
        token: token.into(),
        issue: Issue {
            at_s: claims.iat,
            key_id,
            actor: claims.act.map(|act| act.sub.into()),
            sources: claims.src,
        },
    })
}
