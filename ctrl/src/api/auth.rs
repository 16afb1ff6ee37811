//! Who is calling, and what they may do.
//! Invariants: a token is verified with the keys of the tenant in the path, or of its own tenant on other routes; an
//! unknown tenant gets the same response as a bad token; a broker's certificate counts only with the key that it joined
//! with.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use axum::extract::{FromRequestParts, Path, RawPathParams};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use felix_control::{Action, Audience, Claims, Grants, Object, ObjectKind, Permission, PolicyRule};

use super::author::{Author, Origin, Peer};
use super::error::ApiError;
use crate::access::audit::TenantDeletion;
use crate::access::credentials::{Credential, Presented, Source};
use crate::access::join::{self, Enrolled};
use crate::access::tokens::{self, SigningKeys, TokenError};
use crate::clock;
use crate::process::metrics::ReasonLabel;
use crate::process::plane::ControlPlane;
use crate::store::row;

/// A caller with a valid token of the tenant in the path.
pub(crate) struct TenantCaller(pub Caller);

/// A caller with a valid token of any tenant, or a broker with its certificate.
pub(crate) struct Caller {
    grants: Grants,
    pub permissions: Vec<Permission>,
    /// `None` for a broker's certificate.
    pub tenant: Option<String>,
    pub subject: String,
    pub author: Author,
}

/// A caller that may manage the node in the path. The check precedes reading the body, which may be large.
pub(crate) struct NodeCaller {
    pub node_id: String,
    pub author: Author,
}

/// A caller whose credential the handler checks. Its address is within the rate limit.
pub(crate) struct Anonymous(pub Author);

impl Caller {
    /// Refuses unless the token grants the action on the object.
    pub(crate) fn require(&self, action: Action, object: Object<'_>) -> Result<(), ApiError> {
        self.allows(action, object)
            .then_some(())
            .ok_or_else(|| self.deny(format_args!("{action} on {object}")))
    }

    /// Refuses unless the token grants the action on some object of this kind, as a filtered listing requires.
    pub(crate) fn require_any(&self, action: Action, kind: ObjectKind) -> Result<(), ApiError> {
        self.allows_any(action, kind)
            .then_some(())
            .ok_or_else(|| self.deny(format_args!("{action} on anything")))
    }

    pub(crate) fn allows_any(&self, action: Action, kind: ObjectKind) -> bool {
        self.grants.holds_any(action, kind)
    }

    pub(crate) fn allows(&self, action: Action, object: Object<'_>) -> bool {
        self.grants.allows(action, object)
    }

    pub(crate) fn manages_node(&self, node_id: &str) -> bool {
        self.allows(Action::NodeManage, Object::Node { node_id })
            || self.allows(Action::NodeManage, Object::Cluster)
    }

    /// Refuses unless the token grants managing this node, or all of them.
    pub(crate) fn require_node(&self, node_id: &str) -> Result<(), ApiError> {
        if self.manages_node(node_id) { Ok(()) } else { self.require(Action::NodeManage, Object::Cluster) }
    }

    /// Whether the caller manages every tenant.
    pub(crate) fn is_operator(&self) -> bool {
        self.allows(Action::TenantManage, Object::Cluster)
    }

    /// The deletion that hides the earlier tenants of this name from the caller. Operators see them.
    pub(crate) fn horizon(
        &self,
        plane: &ControlPlane,
        tenant: &str,
    ) -> Result<Option<TenantDeletion>, ApiError> {
        Ok(plane.ledger.get(row::tenant_deletion(tenant))?.filter(|_| !self.is_operator()))
    }

    /// Guards operations that expose private keys, and therefore everything.
    pub(crate) fn require_root(&self) -> Result<(), ApiError> {
        self.require(Action::TenantManage, Object::Cluster)?;
        self.require(Action::NodeManage, Object::Cluster)
    }

    /// Refuses unless the caller manages this tenant or all of them, and the tenant exists.
    pub(crate) fn require_tenant(&self, plane: &ControlPlane, tenant: &str) -> Result<(), ApiError> {
        if !self.is_operator() {
            self.require(Action::TenantManage, Object::Tenant { tenant })?;
        }
        let exists = plane.ledger.view(|tx| tx.exists(&row::tenant(tenant)))?;
        exists.then_some(()).ok_or_else(|| ApiError::not_found("the tenant does not exist"))
    }

    /// The same for changing who can sign in. In a tenant with cluster-wide permissions, only an operator may do that.
    pub(crate) fn require_trust(&self, plane: &ControlPlane, tenant: &str) -> Result<(), ApiError> {
        self.require_tenant(plane, tenant)?;
        if self.is_operator() {
            return Ok(());
        }
        let policies = plane.ledger.list::<PolicyRule>(&row::policies(tenant))?.into_iter();
        let keys =
            plane.ledger.list::<Credential>(&row::credentials(tenant))?.into_iter().flat_map(|credential| {
                match credential.source {
                    Source::Key { permissions } => permissions,
                    Source::Exchange(_) => Vec::new(),
                }
            });
        let mut all = policies.map(|rule| format!("{}:{}", rule.action, rule.object)).chain(keys);
        match all
            .any(|text| Permission::parse(&text).is_ok_and(|permission| permission.object.tenant().is_none()))
        {
            true => self.require(Action::TenantManage, Object::Cluster),
            false => Ok(()),
        }
    }

    /// Logs and returns the refusal for a missing permission.
    pub(crate) fn deny(&self, permission: std::fmt::Arguments<'_>) -> ApiError {
        let error = ApiError::forbidden(permission);
        self.author.log_denial(&error.message);
        error
    }

    fn new(parts: &Parts, tenant: Option<String>, subject: String, permissions: &[String]) -> Caller {
        let permissions: Vec<Permission> =
            permissions.iter().filter_map(|text| Permission::parse(text).ok()).collect();
        let actor =
            tenant.as_ref().map_or_else(|| format!("node:{subject}"), |tenant| format!("{tenant}/{subject}"));
        Caller {
            grants: Grants::from_permissions(permissions.clone()),
            permissions,
            tenant,
            subject,
            author: Author::new(parts, actor),
        }
    }
}

impl FromRequestParts<Arc<ControlPlane>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, plane: &Arc<ControlPlane>) -> Result<Caller, ApiError> {
        let Some(Origin { peer: Peer::Broker { node_id, key, expires_at }, .. }) = parts.extensions.get()
        else {
            return authenticate(plane, parts, None);
        };
        let enrolled: Option<Enrolled> = plane.ledger.get(row::enrolled(node_id))?;
        if enrolled.is_none_or(|enrolled| enrolled.key != *key) || *expires_at < clock::wall().as_secs() {
            plane.ledger.view(|tx| join::check_not_evicted(tx, node_id, clock::wall().as_secs()))?;
            let message = "the broker's certificate has expired, or the broker was replaced".to_owned();
            return Err(ApiError { message, ..refuse(plane, "certificate") });
        }
        let permissions = [format!("node.manage:node:{node_id}"), "node.view:cluster:*".to_owned()];
        Ok(Caller::new(parts, None, node_id.clone(), &permissions))
    }
}

impl FromRequestParts<Arc<ControlPlane>> for TenantCaller {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        plane: &Arc<ControlPlane>,
    ) -> Result<TenantCaller, ApiError> {
        let params = RawPathParams::from_request_parts(parts, plane).await;
        let params = params.map_err(|_| ApiError::unauthorized())?;
        let tenant = params.iter().find(|(name, _)| *name == "tenant_id").map(|(_, value)| value.to_owned());
        let tenant = tenant.ok_or_else(ApiError::unauthorized)?;
        authenticate(plane, parts, Some(tenant)).map(TenantCaller)
    }
}

impl FromRequestParts<Arc<ControlPlane>> for NodeCaller {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        plane: &Arc<ControlPlane>,
    ) -> Result<NodeCaller, ApiError> {
        let caller = Caller::from_request_parts(parts, plane).await?;
        let Path(node_id) = Path::<String>::from_request_parts(parts, plane).await?;
        caller.require_node(&node_id)?;
        Ok(NodeCaller { node_id, author: caller.author })
    }
}

impl FromRequestParts<Arc<ControlPlane>> for Anonymous {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, plane: &Arc<ControlPlane>) -> Result<Anonymous, ApiError> {
        // One IPv6 host can use a whole /64.
        let host = |address: IpAddr| match address.to_canonical() {
            IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
            v4 => v4,
        };
        match parts.extensions.get::<Origin>().and_then(|origin| origin.address) {
            Some(address) if plane.token_requests.check_key(&host(address)).is_err() => {
                Err(ApiError::rate_limited())
            }
            _ => Ok(Anonymous(Author::new(parts, "anonymous".to_owned()))),
        }
    }
}

fn authenticate(plane: &ControlPlane, parts: &Parts, tenant: Option<String>) -> Result<Caller, ApiError> {
    let token = bearer(&parts.headers).ok_or_else(|| refuse(plane, "missing"))?;
    let tenant =
        tenant.map_or_else(|| tokens::unverified_tenant(token), Ok).map_err(|e| refuse(plane, e.as_str()))?;
    let token = present(plane, token, &tenant, Audience::ControlPlane)?;
    let caller = Caller::new(parts, Some(tenant), token.claims.sub.clone(), &token.claims.perms);
    Ok(Caller { author: caller.author.presenting(token), ..caller })
}

/// Refuses the response to a request whose token was revoked while it waited.
pub(crate) fn check_again(plane: &ControlPlane, token: &str) -> Result<(), ApiError> {
    Presented::read(token).map_or(Ok(()), |token| check_not_void(plane, &token))
}

/// Checks a Felix token, and that it has not been revoked.
pub(crate) fn verify(
    plane: &ControlPlane,
    token: &str,
    tenant: &str,
    audience: Audience,
) -> Result<Claims, ApiError> {
    present(plane, token, tenant, audience).map(|token| token.claims)
}

fn present(
    plane: &ControlPlane,
    token: &str,
    tenant: &str,
    audience: Audience,
) -> Result<Presented, ApiError> {
    let keys: Option<SigningKeys> = plane.ledger.get(row::signing_keys(tenant))?;
    let verified = keys
        .ok_or(TokenError::UnknownKey)
        .and_then(|keys| keys.verify(token, tenant, audience, clock::wall().as_secs()));
    let token = verified.and_then(|_| Presented::read(token).ok_or(TokenError::Malformed));
    let token = token.map_err(|e| refuse(plane, e.as_str()))?;
    check_not_void(plane, &token).map(|()| token)
}

fn check_not_void(plane: &ControlPlane, token: &Presented) -> Result<(), ApiError> {
    match plane.ledger.view(|tx| token.is_void(tx))? {
        true => Err(refuse(plane, TokenError::Revoked.as_str())),
        false => Ok(()),
    }
}

fn refuse(plane: &ControlPlane, reason: &'static str) -> ApiError {
    plane.metrics.auth_rejected.get_or_create(&ReasonLabel { reason }).inc();
    ApiError::unauthorized()
}

pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then(|| token.trim_start())
}
