//! Whose signatures a tenant accepts: its identity providers and its own signing keys.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{Action, IdpIssuer, Jwks, KUBERNETES_ISSUER, Object, Page, SigningKeyIds};

use super::auth::Caller;
use super::error::ApiError;
use super::mint::check_name;
use super::openapi::Routes;
use super::request::Document;
use super::{JsonResult, Plane};
use crate::access::tokens::{SigningKeys, StagedKey};
use crate::access::{auth_feed, credentials, idp};
use crate::clock;
use crate::limits::{ISSUERS_MAX, SIGNING_KEYS_MAX};
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

/// A broker without the auth feed has fetched a staged key after this long.
const KEY_CACHE_S: u64 = 3_600;

pub(crate) fn routes(routes: &mut Routes) {
    let (issuers, keys) = ("/v1/tenants/{tenant_id}/idp-issuers", "/v1/tenants/{tenant_id}/signing-keys");
    routes.add(&format!("GET {issuers}"), "List identity providers", list_issuers);
    routes.add(&format!("POST {issuers}"), "Add or replace an identity provider", put_issuer);
    routes.add(&format!("DELETE {issuers}/{{issuer}}"), "Remove an identity provider", delete_issuer);
    routes.add(
        "GET /v1/tenants/{tenant_id}/.well-known/jwks.json",
        "Get the keys that verify tokens",
        key_set,
    );
    routes.add(&format!("GET {keys}"), "List signing keys", list_keys);
    routes.add(&format!("POST {keys}"), "Stage a new signing key", stage);
    routes.add(&format!("POST {keys}/{{kid}}/activate"), "Sign with a staged key", activate);
    routes.add(&format!("DELETE {keys}/{{kid}}"), "Retire a signing key and void its tokens", retire);
}

async fn list_issuers(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
) -> JsonResult<Page<IdpIssuer>> {
    caller.require_tenant(&plane, &tenant)?;
    Ok(Json(Page { items: plane.ledger.list(&row::issuers(&tenant))?, next_cursor: None }))
}

async fn put_issuer(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
    Document(body): Document<IdpIssuer>,
) -> Result<StatusCode, ApiError> {
    caller.require_trust(&plane, &tenant)?;
    check_issuer(&plane, &body)?;
    let author = caller.author.clone();
    let written = author.write(&plane, move |tx| {
        keys_of(tx, &tenant)?;
        let key = row::issuer(&tenant, &body.issuer);
        match tx.get::<IdpIssuer>(&key)? {
            // Other keys for the same issuer could impersonate its users.
            Some(old) if old != body => caller.require(Action::TenantManage, Object::Cluster)?,
            None if tx.is_full(&row::issuers(&tenant), ISSUERS_MAX)? => {
                return Err(ApiError::conflict(format!("a tenant can have at most {ISSUERS_MAX} issuers")));
            }
            _ => {}
        }
        tx.put(key, &body);
        Ok(StatusCode::NO_CONTENT)
    });
    written.await
}

fn check_issuer(plane: &ControlPlane, idp: &IdpIssuer) -> Result<(), ApiError> {
    check_name("issuer", &idp.issuer)?;
    // These separate the issuer from a group and from a subject, so they would let it name another issuer's users.
    if idp.issuer.contains(['#', '|']) {
        return Err(ApiError::invalid("issuer: it must not contain '#' or '|'"));
    }
    if !(1..=ISSUERS_MAX).contains(&idp.audiences.len()) {
        return Err(ApiError::invalid("audiences: expected 1 to 64 entries, such as the client id"));
    }
    idp.audiences.iter().try_for_each(|audience| check_name("audiences", audience))?;
    let claims = &idp.claim_mappings;
    claims
        .groups_claim
        .iter()
        .chain([&claims.subject_claim])
        .try_for_each(|name| check_name("claim_mappings", name))?;
    if idp.issuer == KUBERNETES_ISSUER {
        let why = "issuer: `kubernetes` needs a control plane that runs with kubernetes_release";
        return plane.settings.kubernetes.as_ref().map(drop).ok_or_else(|| ApiError::invalid(why));
    }
    let issuer = Some(&idp.issuer).filter(|_| idp.jwks_url.is_none() && idp.discovery_url.is_none());
    for (field, url) in [
        ("issuer", issuer),
        ("discovery_url", idp.discovery_url.as_ref()),
        ("jwks_url", idp.jwks_url.as_ref()),
    ] {
        let Some(url) = url else { continue };
        check_name(field, url)?;
        idp::check_url(&plane.cluster_settings()?.idp, url)
            .map_err(|why| ApiError::invalid(format!("{field}: {why}")))?;
    }
    Ok(())
}

async fn delete_issuer(
    State(plane): Plane,
    caller: Caller,
    Path((tenant, issuer)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    caller.require(Action::TenantManage, Object::Cluster)?;
    let key = row::issuer(&tenant, &issuer);
    let revoke =
        move |tx: &mut Tx<'_>, _: IdpIssuer, now| credentials::revoke_issuer(tx, &tenant, &issuer, now);
    caller.author.delete(&plane, key, "the issuer", revoke).await
}

async fn key_set(State(plane): Plane, Path(tenant): Path<String>) -> JsonResult<Jwks> {
    Ok(Json(plane.ledger.view(|tx| keys_of(tx, &tenant))?.jwks()))
}

async fn list_keys(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
) -> JsonResult<SigningKeyIds> {
    caller.require_tenant(&plane, &tenant)?;
    Ok(Json(plane.ledger.view(|tx| keys_of(tx, &tenant))?.ids()))
}

async fn stage(State(plane): Plane, caller: Caller, Path(tenant): Path<String>) -> JsonResult<SigningKeyIds> {
    caller.require_trust(&plane, &tenant)?;
    let staged = StagedKey {
        key: SigningKeys::sealed(&plane.settings.vault)?.current,
        staged_at: clock::wall().as_secs(),
    };
    change_keys(&plane, &caller, tenant, move |keys| {
        if keys.jwks().keys.len() >= SIGNING_KEYS_MAX {
            return Err(ApiError::conflict(format!(
                "a tenant can have at most {SIGNING_KEYS_MAX} signing keys; retire one"
            )));
        }
        keys.staged.push(staged.clone());
        Ok(())
    })
    .await
}

async fn activate(
    State(plane): Plane,
    caller: Caller,
    Path((tenant, kid)): Path<(String, String)>,
) -> JsonResult<SigningKeyIds> {
    caller.require_trust(&plane, &tenant)?;
    let keys = plane.ledger.view(|tx| keys_of(tx, &tenant))?;
    let is_recent = |staged: &StagedKey| {
        staged.key.kid == kid && clock::wall().as_secs() < staged.staged_at + KEY_CACHE_S
    };
    if keys.staged.iter().any(is_recent)
        && let lagging @ [_, ..] = &auth_feed::lagging(&plane.ledger, &plane.auth_confirmed).await?[..]
    {
        let names = lagging.join(", ");
        return Err(ApiError::conflict(format!(
            "{names} may not have the key yet; retry, at the latest an hour after staging it"
        )));
    }
    change_keys(&plane, &caller, tenant, move |keys| match keys.current.kid == kid || keys.activate(&kid) {
        true => Ok(()),
        false => Err(ApiError::not_found("no staged key has this id")),
    })
    .await
}

async fn retire(
    State(plane): Plane,
    caller: Caller,
    Path((tenant, kid)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    caller.require_trust(&plane, &tenant)?;
    let changed = change_keys(&plane, &caller, tenant, move |keys| {
        if keys.current.kid == kid {
            return Err(ApiError::conflict("this key signs tokens; activate another one first"));
        }
        keys.ids()
            .verify_only
            .contains(&kid)
            .then(|| keys.retire(&kid))
            .ok_or_else(|| ApiError::not_found("the key does not exist"))
    });
    changed.await.map(|_| StatusCode::NO_CONTENT)
}

async fn change_keys(
    plane: &ControlPlane,
    caller: &Caller,
    tenant: String,
    change: impl Fn(&mut SigningKeys) -> Result<(), ApiError> + Send + 'static,
) -> JsonResult<SigningKeyIds> {
    let written = caller.author.write(plane, move |tx| {
        let mut keys = keys_of(tx, &tenant)?;
        change(&mut keys)?;
        tx.put(row::signing_keys(&tenant), &keys);
        Ok::<_, ApiError>(Json(keys.ids()))
    });
    written.await
}

fn keys_of(tx: &mut Tx<'_>, tenant: &str) -> Result<SigningKeys, ApiError> {
    tx.get(&row::signing_keys(tenant))?.ok_or_else(|| ApiError::not_found("the tenant does not exist"))
}
