//! `/internal/bootstrap`: tenant initialization and development tokens, with a separate listener and token.
//! Invariants: a tenant is bootstrapped once, in one write; development tokens exist only where they were switched on,
//! which the configuration allows on a loopback bind only.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use axum::Json;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::HeaderName;
use axum::http::request::Parts;
use felix_control::{
    Action, BootstrapAnswer, BootstrapRequest, DevTokenAnswer, DevTokenRequest, GroupingRule, ObjectPattern,
    PolicyRule, Tenant,
};

use super::author::Author;
use super::error::ApiError;
use super::mint;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::access::rbac;
use crate::access::tokens::SigningKeys;
use crate::catalog::{self, CatalogError};
use crate::limits::{BOOTSTRAP_ITEMS_MAX, TEXT_BYTES_MAX};
use crate::process::metrics::OutcomeLabels;
use crate::process::plane::{BootstrapSettings, ControlPlane};
use crate::store::ledger::Tx;
use crate::store::row;

const TOKEN_HEADER: HeaderName = HeaderName::from_static("x-felix-bootstrap-token");
/// The role of a tenant's initial principals.
const ADMIN_ROLE: &str = "role:tenant-admin";

/// A caller that holds the bootstrap token.
pub(crate) struct Operator {
    settings: BootstrapSettings,
    author: Author,
}

/// A caller that may be given development tokens.
pub(crate) struct Developer;

impl FromRequestParts<Arc<ControlPlane>> for Developer {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, plane: &Arc<ControlPlane>) -> Result<Developer, ApiError> {
        match Operator::from_request_parts(parts, plane).await?.settings.dev_tokens {
            true => Ok(Developer),
            false => Err(ApiError::not_enabled("development tokens are not enabled")),
        }
    }
}

impl FromRequestParts<Arc<ControlPlane>> for Operator {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, plane: &Arc<ControlPlane>) -> Result<Operator, ApiError> {
        let Some(settings) = plane.settings.bootstrap.clone() else {
            return Err(ApiError::not_enabled("bootstrap is not enabled"));
        };
        let given = parts.headers.get(TOKEN_HEADER).map(|value| value.as_bytes()).unwrap_or_default();
        let accepted = [Some(&settings.token), settings.token_previous.as_ref()];
        // Both tokens are compared, in constant time.
        let matches =
            accepted.into_iter().flatten().filter(|token| same_secret(given, token.as_bytes())).count();
        if matches == 0 {
            count(plane, "refused", "token");
            return Err(ApiError::unauthorized());
        }
        Ok(Operator { settings, author: Author::new(parts, "bootstrap".to_owned()) })
    }
}

/// Anything under `/internal/bootstrap` on the public listener.
pub(crate) async fn not_here() -> ApiError {
    ApiError::not_enabled("bootstrap is not enabled on this listener")
}

pub(crate) async fn initialize(
    State(plane): Plane,
    operator: Operator,
    Path(tenant): Path<String>,
    Document(body): Document<BootstrapRequest>,
) -> JsonResult<BootstrapAnswer> {
    check_bootstrap(&tenant, &body).inspect_err(|_| count(&plane, "refused", "invalid"))?;
    let fresh = SigningKeys::sealed(&plane.settings.vault)?;
    let id = tenant.clone();
    let written = operator.author.write(&plane, move |tx| seed(tx, &id, &body, &fresh)).await?;
    let Some(kid) = written else {
        count(&plane, "refused", "already_initialized");
        return Err(ApiError::already_initialized());
    };
    count(&plane, "done", "none");
    tracing::info!(tenant, kid, "initialized a tenant");
    Ok(Json(BootstrapAnswer {
        jwks_url: format!("/v1/tenants/{tenant}/.well-known/jwks.json"),
        tenant_id: tenant,
        kid,
        status: "initialized".to_owned(),
    }))
}

pub(crate) async fn dev_token(
    State(plane): Plane,
    _developer: Developer,
    Path(tenant): Path<String>,
    Document(body): Document<DevTokenRequest>,
) -> JsonResult<DevTokenAnswer> {
    Ok(Json(plane.ledger.view(|tx| mint::requested(&plane, tx, &tenant, &body))?))
}

fn check_tenant(tenant: &str, object: &ObjectPattern) -> Result<(), ApiError> {
    match object.tenant() {
        Some(other) if other != tenant => Err(ApiError::invalid("a permission refers to another tenant")),
        _ => Ok(()),
    }
}

/// Writes the tenant, its keys and its rules. Returns `None` if it was already bootstrapped.
fn seed(
    tx: &mut Tx<'_>,
    tenant: &str,
    body: &BootstrapRequest,
    fresh: &SigningKeys,
) -> Result<Option<String>, CatalogError> {
    if tx.get::<BootstrapRequest>(&row::bootstrap(tenant))?.is_some() {
        return Ok(None);
    }
    let kid = match tx.get::<SigningKeys>(&row::signing_keys(tenant))? {
        Some(keys) => keys.current.kid,
        None => {
            let created = Tenant { tenant_id: tenant.to_owned(), display_name: body.display_name.clone() };
            catalog::create_tenant(tx, &created, fresh)?;
            fresh.current.kid.clone()
        }
    };
    let mut seeded = body.clone();
    let tenant_object = format!("tenant:{tenant}");
    let rule = |action: Action, object: &str| PolicyRule {
        subject: ADMIN_ROLE.to_owned(),
        object: object.to_owned(),
        action: action.as_str().to_owned(),
    };
    for action in
        [Action::TenantManage, Action::RbacView, Action::RbacPolicyManage, Action::RbacAssignmentManage]
    {
        seeded.policies.push(rule(action, &tenant_object));
    }
    seeded.policies.push(rule(Action::NsManage, &format!("namespace:{tenant}/*")));
    for principal in &body.initial_admin_principals {
        seeded.groupings.push(GroupingRule { user: principal.clone(), role: ADMIN_ROLE.to_owned() });
    }
    seeded.policies.sort();
    seeded.policies.dedup();
    seeded.groupings.sort();
    seeded.groupings.dedup();
    tx.put(row::bootstrap(tenant), &seeded);
    rbac::import(tx, tenant, &seeded)?;
    Ok(Some(kid))
}

fn check_bootstrap(tenant: &str, body: &BootstrapRequest) -> Result<(), ApiError> {
    let counts = [
        body.idp_issuers.len(),
        body.initial_admin_principals.len(),
        body.policies.len(),
        body.groupings.len(),
    ];
    if counts.into_iter().any(|n| n > BOOTSTRAP_ITEMS_MAX) {
        return Err(ApiError::invalid("a list can have at most 1024 entries"));
    }
    let named = |text: &String| !text.is_empty() && text.len() <= TEXT_BYTES_MAX;
    let issuers = body.idp_issuers.iter().map(|idp| &idp.issuer);
    if !issuers.clone().all(named) || issuers.clone().any(|issuer| issuer.contains('#')) {
        return Err(ApiError::invalid("an issuer must be 1 to 512 bytes without '#'"));
    }
    let groupings = body.groupings.iter().flat_map(|rule| [&rule.user, &rule.role]);
    if !body.initial_admin_principals.iter().chain(groupings).all(named) {
        return Err(ApiError::invalid("a principal or role must be 1 to 512 bytes"));
    }
    for rule in &body.policies {
        let permission = rbac::permission_of(rule).map_err(|e| ApiError::invalid(e.to_string()))?;
        check_tenant(tenant, &permission.object)?;
        if !named(&rule.subject) {
            return Err(ApiError::invalid("the subject of a policy must be 1 to 512 bytes"));
        }
    }
    Ok(())
}

/// Compares hashes, so that timing reveals neither where the secrets differ nor how long they are.
fn same_secret(given: &[u8], expected: &[u8]) -> bool {
    let (given, expected) = (digest(&SHA256, given), digest(&SHA256, expected));
    aws_lc_rs::constant_time::verify_slices_are_equal(given.as_ref(), expected.as_ref()).is_ok()
}

fn count(plane: &ControlPlane, outcome: &'static str, reason: &'static str) {
    plane.metrics.bootstrap_attempts.get_or_create(&OutcomeLabels { outcome, reason }).inc();
}
