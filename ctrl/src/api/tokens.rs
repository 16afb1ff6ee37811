//! `/v1/tenants/{t}/token/*`: exchanging an identity provider's token, refreshing, and delegating.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use felix_control::{
    Action, Audience, DelegateRequest, DelegatedToken, ExchangeRequest, IdpIssuer, IssuedToken,
    KUBERNETES_ISSUER, Object, ObjectPattern, Permission, RefreshRequest, TOKEN_EXCHANGE_GRANT,
};

use super::auth::{self, Anonymous, TenantCaller};
use super::error::ApiError;
use super::mint::{self, Mint};
use super::openapi::Routes;
use super::page::Params;
use super::request::{Deferred, Document};
use super::{JsonResult, Plane};
use crate::access::credentials::{self, Credential, Exchange, Source};
use crate::access::idp::Identity;
use crate::access::rbac::scope::Filter;
use crate::access::tokens;
use crate::clock;
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

const ACCESS_TOKEN_TYPE: &str = "urn:ietf:params:oauth:token-type:access_token";

pub(crate) fn routes(routes: &mut Routes) {
    let token = "POST /v1/tenants/{tenant_id}/token";
    routes.add(&format!("{token}/exchange"), "Exchange the OIDC token in the Authorization header", exchange);
    routes.add(
        &format!("{token}/refresh?keys_only"),
        "Trade a refresh token or service key for a token",
        refresh,
    );
    routes.add(&format!("{token}/delegate"), "Get a token for acting on behalf of a user", delegate);
}

async fn exchange(
    State(plane): Plane,
    Anonymous(author): Anonymous,
    Path(tenant): Path<String>,
    headers: HeaderMap,
    body: Deferred<ExchangeRequest>,
) -> JsonResult<IssuedToken> {
    let token = auth::bearer(&headers).ok_or_else(ApiError::unauthorized)?;
    let (issuer, identity) = identify(&plane, &tenant, token).await?;
    // A pod always has a current token, and its access should end with it.
    let lifetime =
        if issuer == KUBERNETES_ISSUER { plane.settings.token_ttl } else { plane.settings.refresh_ttl };
    let body = body.read_or_default().await?;
    let actor = |token: &String| {
        auth::verify(&plane, token, &tenant, Audience::ControlPlane).map(|claims| claims.sub)
    };
    let chain = Exchange {
        issuer,
        subjects: [identity.principal.clone()].into_iter().chain(identity.groups).collect(),
        audience: body.audience,
        may_act: body.actor_token.as_ref().map(actor).transpose()?,
        filter: filter(body)?,
        previous: None,
    };
    let (principal, shared) = (identity.principal, Arc::clone(&plane));
    let author =
        author.acting_as(format!("{tenant}/{principal}")).about(format!("+refresh token of {principal}"));
    let issued = author.write(&plane, move |tx| {
        if credentials::is_revoked(tx, &tenant, &principal, identity.issued_at)? {
            return Err(ApiError {
                message: "the principal was revoked; sign in again".to_owned(),
                ..ApiError::unauthorized()
            });
        }
        let (source, lifetime_s) = (Source::Exchange(Box::new(chain.clone())), lifetime.as_secs());
        let (new, secret) =
            Credential::create(tx, &tenant, &principal, source, Some(lifetime_s), clock::wall().as_secs())?;
        issue(&shared, tx, &tenant, &new, chain.audience, secret)
    });
    issued.await.map(Json).map_err(|error| match identity.missing_groups {
        Some(why) if error.code == "forbidden" => ApiError::denied(format!("{}; {why}", error.message)),
        _ => error,
    })
}

/// The name under which the tenant trusts the token's issuer, and who the token belongs to.
async fn identify(plane: &ControlPlane, tenant: &str, token: &str) -> Result<(String, Identity), ApiError> {
    let issuer = tokens::unverified_claim(token, "iss").map_err(|_| ApiError::unauthorized())?;
    let trusted = |issuer: &str| plane.ledger.get::<IdpIssuer>(row::issuer(tenant, issuer));
    if let Some(idp) = trusted(&issuer)?.filter(|_| issuer != KUBERNETES_ISSUER) {
        let cluster = plane.cluster_settings()?;
        return Ok((issuer, plane.providers.verify(&cluster.idp, &idp, token).await?));
    }
    match plane.settings.kubernetes.as_ref().zip(trusted(KUBERNETES_ISSUER)?) {
        Some((kubernetes, idp)) => Ok((idp.issuer, kubernetes.identify(token, &idp.audiences).await?)),
        None => Err(ApiError::denied("the tenant does not trust this token's issuer")),
    }
}

fn filter(body: ExchangeRequest) -> Result<Filter, ApiError> {
    let ExchangeRequest { requested, resources, permissions, .. } = body;
    mint::parse_all("requested", requested.as_deref().unwrap_or_default(), Action::parse)?;
    mint::parse_all("resources", resources.as_deref().unwrap_or_default(), ObjectPattern::parse)?;
    mint::parse_all("permissions", permissions.as_deref().unwrap_or_default(), Permission::parse)?;
    // Clients send an empty `requested` with `permissions`, so that a server without the latter grants nothing.
    let actions = requested.filter(|actions| !actions.is_empty() || permissions.is_none());
    Ok(Filter { actions, resources, permissions })
}

async fn refresh(
    State(plane): Plane,
    Anonymous(author): Anonymous,
    Path(tenant): Path<String>,
    params: Params,
    Document(RefreshRequest { refresh_token: token, audience }): Document<RefreshRequest>,
) -> JsonResult<IssuedToken> {
    let now = clock::wall().as_secs();
    let refused = || {
        author.log_denial("refresh");
        ApiError::denied(
            "the refresh token or service key is unknown to this tenant, expired, spent or revoked",
        )
    };
    let found = plane.ledger.view(|tx| Credential::find(tx, &tenant, &token, now))?.ok_or_else(refused)?;
    let audience = match &found.source {
        Source::Key { .. } => {
            return trade_key(&plane, &tenant, &token, audience.unwrap_or_default())?
                .map(Json)
                .ok_or_else(refused);
        }
        // A client that cannot store the successor must not spend a refresh token.
        Source::Exchange(_) if params.switch("keys_only")? => return Err(refused()),
        Source::Exchange(chain) if audience.is_some_and(|wanted| wanted != chain.audience) => {
            return Err(ApiError::invalid("audience: it must be the audience of the exchange"));
        }
        Source::Exchange(chain) => chain.audience,
    };
    let shared = Arc::clone(&plane);
    let rotated = plane.ledger.write(move |tx| {
        let Some(current) = Credential::find(tx, &tenant, &token, now)? else { return Ok(None) };
        let next = current.clone().rotate(tx, &tenant, &token, now)?;
        next.map(|next| issue(&shared, tx, &tenant, &current, audience, next)).transpose()
    });
    rotated.await?.map(Json).ok_or_else(refused)
}

/// Returns a token, if `key` is a valid service key of the tenant.
pub(crate) fn trade_key(
    plane: &ControlPlane,
    tenant: &str,
    key: &str,
    audience: Audience,
) -> Result<Option<IssuedToken>, ApiError> {
    let find = || plane.ledger.view(|tx| Credential::find(tx, tenant, key, clock::wall().as_secs()));
    let Some(found) = find()?
        .filter(|credential| matches!(credential.source, Source::Key { .. }) && credential.matches(key))
    else {
        return Ok(None);
    };
    let issued = plane.ledger.view(|tx| issue(plane, tx, tenant, &found, audience, key.to_owned()))?;
    // The key is read again after the time of issue is fixed, so a concurrent revocation is never missed.
    Ok(find()?.map(|_| issued))
}

fn issue(
    plane: &ControlPlane,
    tx: &mut Tx<'_>,
    tenant: &str,
    credential: &Credential,
    audience: Audience,
    refresh_token: String,
) -> Result<IssuedToken, ApiError> {
    let permissions = credential.permissions(tx, tenant)?;
    if permissions.is_empty() {
        let principal = &credential.principal;
        return Err(ApiError::denied(format!(
            "no policy gives principal {principal} or its groups a requested permission"
        )));
    }
    let refresh_expires_in = credential.expires_at.map(|end| end.saturating_sub(clock::wall().as_secs()));
    let expires_in = plane.settings.token_ttl.as_secs().min(refresh_expires_in.unwrap_or(u64::MAX));
    let may_act = match &credential.source {
        Source::Exchange(chain) => chain.may_act.as_deref(),
        Source::Key { .. } => None,
    };
    let mint = Mint {
        subject: &credential.principal,
        permissions: &permissions,
        audience,
        expires_in,
        act: None,
        may_act,
        sources: vec![credential.source_name()],
    };
    let felix_token = mint.sign(plane, tx, tenant)?;
    Ok(IssuedToken {
        felix_token,
        expires_in,
        token_type: "Bearer".to_owned(),
        refresh_token,
        refresh_expires_in,
    })
}

async fn delegate(
    State(plane): Plane,
    TenantCaller(caller): TenantCaller,
    Path(tenant): Path<String>,
    Document(body): Document<DelegateRequest>,
) -> JsonResult<DelegatedToken> {
    caller.require(Action::TokenDelegate, Object::Tenant { tenant: &tenant })?;
    if body.grant_type != TOKEN_EXCHANGE_GRANT {
        return Err(ApiError::invalid(format!("grant_type: expected {TOKEN_EXCHANGE_GRANT}")));
    }
    let verify = || {
        let verified = auth::verify(&plane, &body.subject_token, &tenant, Audience::Broker);
        verified.map_err(|_| ApiError::denied("subject_token is not a valid broker token of this tenant"))
    };
    let user = verify()?;
    let unbound = plane.settings.delegate_unbound_tokens;
    if user.act.is_some() || user.may_act.as_ref().map_or(!unbound, |gateway| gateway.sub != caller.subject) {
        return Err(ApiError::denied(
            "subject_token is delegated already, or does not name the caller in may_act",
        ));
    }
    let held = mint::parse_all("subject_token", &user.perms, Permission::parse)?;
    let permissions =
        filter(ExchangeRequest { permissions: body.permissions.clone(), ..Default::default() })?.apply(&held);
    if permissions.is_empty() {
        return Err(ApiError::denied("subject_token has none of the requested permissions"));
    }
    let expires_in = user.exp.saturating_sub(clock::wall().as_secs()).min(plane.settings.token_ttl.as_secs());
    let (audience, act) = (Audience::Broker, Some(caller.subject.as_str()));
    let sources = [&user.src[..], caller.author.sources()].concat();
    let mint = Mint {
        subject: &user.sub,
        permissions: &permissions,
        audience,
        expires_in,
        act,
        may_act: None,
        sources,
    };
    let access_token = plane.ledger.view(|tx| mint.sign(&plane, tx, &tenant))?;
    verify()?;
    plane.ledger.view(|tx| caller.author.check(tx))?;
    tracing::info!(target: "audit", tenant, gateway = caller.subject, user = user.sub, "delegated");
    let (issued_token_type, token_type) = (ACCESS_TOKEN_TYPE.to_owned(), "Bearer".to_owned());
    Ok(Json(DelegatedToken { access_token, issued_token_type, token_type, expires_in }))
}
