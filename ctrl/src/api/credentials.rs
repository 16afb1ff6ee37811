//! What a tenant's administrators hand out and take back: tokens, service keys and client certificates.
//! Invariants: no caller grants a permission that it lacks, except that a cluster's operators manage every tenant.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use felix_control::{
    ClientCertificate, ClientCertificateRequest, DevTokenAnswer, DevTokenRequest, KeyRequest, PRINCIPAL_URI,
    Page, Permission, RevokeRequest, Revoked, ServiceKey, TENANT_URI, percent_encode,
};
use rcgen::SanType;

use super::auth::Caller;
use super::error::ApiError;
use super::openapi::Routes;
use super::page::Params;
use super::request::Document;
use super::{JsonResult, Plane};
use super::{join, mint};
use crate::access::ca::{Leaf, Purpose};
use crate::access::credentials::{self, Credential, KEY_SOURCE, Source};
use crate::access::rbac::scope;
use crate::access::tokens::SigningError;
use crate::clock;
use crate::limits::RULES_MAX;
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

const CERTIFICATE_TTL_MAX_S: u64 = 5 * 365 * 86_400;

pub(crate) fn routes(routes: &mut Routes) {
    let tenant = "/v1/tenants/{tenant_id}";
    routes.add(&format!("POST {tenant}/tokens"), "Create a token", create_token);
    routes.add(&format!("GET {tenant}/service-keys?limit&cursor"), "List service keys", list_keys);
    routes.add(&format!("POST {tenant}/service-keys"), "Create a service key", create_key);
    routes.add(&format!("DELETE {tenant}/service-keys/{{id}}"), "Delete a service key", delete_key);
    routes.add(
        &format!("POST {tenant}/refresh-tokens/revoke"),
        "Revoke every credential of a principal",
        revoke,
    );
    routes.add(
        &format!("POST {tenant}/client-certificates"),
        "Issue a client certificate",
        create_certificate,
    );
}

async fn create_token(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
    Document(body): Document<DevTokenRequest>,
) -> JsonResult<DevTokenAnswer> {
    grantable(&plane, &caller, &tenant, &body.principal, &body.permissions)?;
    let (author, shared) =
        (caller.author.about(describe("token", &body.principal, &body.permissions)), Arc::clone(&plane));
    author.write(&plane, move |tx| mint::requested(&shared, tx, &tenant, &body)).await.map(Json)
}

async fn create_key(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
    Document(body): Document<KeyRequest>,
) -> Result<(StatusCode, Json<ServiceKey>), ApiError> {
    let permissions = grantable(&plane, &caller, &tenant, &body.principal, &body.permissions)?;
    if permissions.is_empty() || body.ttl_seconds == Some(0) {
        return Err(ApiError::invalid("permissions must not be empty, and ttl_seconds must be above 0"));
    }
    let author = caller.author.about(describe("service key", &body.principal, &body.permissions));
    let source = Source::Key { permissions: permissions.iter().map(ToString::to_string).collect() };
    let created = author.write(&plane, move |tx| {
        check_room(tx, &tenant, &row::credentials(&tenant), "credentials")?;
        // Here, so that a deletion is never refused.
        check_room(tx, &tenant, &row::source_revocation(&tenant, KEY_SOURCE), "keys deleted in one day")?;
        let now = clock::wall().as_secs();
        Ok::<_, ApiError>(Credential::create(
            tx,
            &tenant,
            &body.principal,
            source.clone(),
            body.ttl_seconds,
            now,
        )?)
    });
    let (credential, key) = created.await?;
    let listed = credential.into_key().ok_or_else(ApiError::internal)?;
    Ok((StatusCode::CREATED, Json(ServiceKey { key: Some(key), ..listed })))
}

async fn list_keys(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
    params: Params,
) -> JsonResult<Page<ServiceKey>> {
    caller.require_tenant(&plane, &tenant)?;
    let is_key = |credential: &Credential| {
        matches!(credential.source, Source::Key { .. }) && !credential.is_expired(clock::wall().as_secs())
    };
    let Page { items, next_cursor } =
        params.page()?.read(&plane.ledger, &row::credentials(&tenant), is_key)?;
    Ok(Json(Page { items: items.into_iter().filter_map(Credential::into_key).collect(), next_cursor }))
}

async fn delete_key(
    State(plane): Plane,
    caller: Caller,
    Path((tenant, id)): Path<(String, String)>,
) -> Result<StatusCode, ApiError> {
    caller.require_trust(&plane, &tenant)?;
    let author = caller.author.about(format!("-service key {id:.64}"));
    let key = row::credential(&tenant, &id);
    let revoke = move |tx: &mut Tx<'_>, credential: Credential, now| credential.delete(tx, &tenant, now);
    author.delete(&plane, key, "a service key with this id", revoke).await
}

async fn revoke(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
    Document(RevokeRequest { principal_id }): Document<RevokeRequest>,
) -> JsonResult<Revoked> {
    caller.require_trust(&plane, &tenant)?;
    mint::check_name("principal_id", &principal_id)?;
    if caller.tenant.as_ref() == Some(&tenant) && caller.subject == principal_id {
        return Err(ApiError::conflict(
            "revoking your own principal could lock you out; do it as another principal",
        ));
    }
    let revoked = caller.author.write(&plane, move |tx| {
        if !tx.exists(&row::revocation(&tenant, &principal_id))? {
            check_room(tx, &tenant, &row::revocations(&tenant), "revocations")?;
        }
        Ok::<_, ApiError>(credentials::revoke(tx, &tenant, &principal_id, clock::wall().as_secs())?)
    });
    Ok(Json(Revoked { revoked: revoked.await? }))
}

async fn create_certificate(
    State(plane): Plane,
    caller: Caller,
    Path(tenant): Path<String>,
    Document(body): Document<ClientCertificateRequest>,
) -> JsonResult<ClientCertificate> {
    caller.require_tenant(&plane, &tenant)?;
    mint::check_name("principal", &body.principal)?;
    if !(1..=CERTIFICATE_TTL_MAX_S).contains(&body.ttl_seconds) {
        return Err(ApiError::invalid("ttl_seconds must be 1 second to 5 years"));
    }
    let (authority, csr) = (plane.ledger.view(join::authority)?, join::parse_csr(&body.csr)?);
    let uris =
        [format!("{PRINCIPAL_URI}{}", percent_encode(&body.principal)), format!("{TENANT_URI}{tenant}")];
    let names = uris.into_iter().map(|uri| uri.try_into().map(SanType::URI)).collect::<Result<_, _>>();
    let (names, issued_at) = (names.map_err(SigningError::from)?, clock::wall().as_secs());
    let expires_at = issued_at + body.ttl_seconds;
    let leaf = Leaf { purpose: Purpose::Client, common_name: "Felix client", names, issued_at, expires_at };
    let certificate = authority.issue(&plane.settings.vault, leaf, &csr.public_key)?;
    caller.author.about(format!("+client certificate of {}", body.principal)).record(&plane).await?;
    Ok(Json(ClientCertificate { certificate, expires_at }))
}

/// The requested permissions and what they imply, if the caller may hand them out.
fn grantable(
    plane: &ControlPlane,
    caller: &Caller,
    tenant: &str,
    principal: &str,
    texts: &[String],
) -> Result<Vec<Permission>, ApiError> {
    caller.require_tenant(plane, tenant)?;
    mint::check_name("principal", principal)?;
    let wanted = mint::permissions(tenant, texts)?;
    let may = |permission: &&Permission| {
        caller.is_operator() && permission.object.tenant().is_some()
            || scope::covers(&caller.permissions, permission)
    };
    match wanted.iter().find(|permission| !may(permission)) {
        Some(lacking) => Err(caller.deny(format_args!("{} on {}", lacking.action, lacking.object))),
        None => Ok(wanted),
    }
}

fn describe(what: &str, principal: &str, permissions: &[String]) -> String {
    format!("+{what} of {principal}: {:.512}", permissions.join(" "))
}

/// Refuses one more row under a prefix if the tenant has too many there, or is gone.
pub(crate) fn check_room(tx: &mut Tx<'_>, tenant: &str, prefix: &[u8], what: &str) -> Result<(), ApiError> {
    if !tx.exists(&row::tenant(tenant))? {
        return Err(ApiError::not_found("the tenant does not exist"));
    }
    match tx.is_full(prefix, RULES_MAX)? {
        true => Err(ApiError::conflict(format!("a tenant can have at most {RULES_MAX} {what}"))),
        false => Ok(()),
    }
}
