//! Signs tokens for the routes that issue them, and checks what those routes have in common.

use felix_control::{
    ActClaim, Audience, Claims, DevTokenAnswer, DevTokenRequest, Permission, PermissionError, TOKEN_ISSUER,
    expand_implied,
};

use super::error::ApiError;
use crate::access::credentials;
use crate::access::tokens::SigningKeys;
use crate::clock;
use crate::limits::{TEXT_BYTES_MAX, TOKEN_BYTES_MAX, TOKEN_PERMISSIONS_MAX, TOKEN_TTL_MAX};
use crate::process::plane::ControlPlane;
use crate::store::ledger::Tx;
use crate::store::row;

/// The longest action, object or permission: names of the greatest length and a short cache key.
const PERMISSION_BYTES_MAX: usize = 1_024;

/// The contents of a new token.
pub(crate) struct Mint<'a> {
    pub subject: &'a str,
    pub permissions: &'a [Permission],
    pub audience: Audience,
    pub expires_in: u64,
    pub act: Option<&'a str>,
    pub may_act: Option<&'a str>,
    pub sources: Vec<String>,
}

impl Mint<'_> {
    pub(crate) fn sign(
        &self,
        plane: &ControlPlane,
        tx: &mut Tx<'_>,
        tenant: &str,
    ) -> Result<String, ApiError> {
        let keys: Option<SigningKeys> = tx.get(&row::signing_keys(tenant))?;
        let keys = keys.ok_or_else(|| ApiError::not_found("the tenant does not exist"))?;
        let now = clock::wall().as_secs();
        let claim = |sub: &str| ActClaim { sub: sub.to_owned() };
        let mut claims = Claims {
            iss: TOKEN_ISSUER.to_owned(),
            aud: self.audience.as_str().to_owned(),
            sub: self.subject.to_owned(),
            tid: tenant.to_owned(),
            iat: now,
            exp: now.saturating_add(self.expires_in),
            nbf: None,
            perms: self.permissions.iter().map(ToString::to_string).collect(),
            jti: Some(hex::encode(rand::random::<[u8; 16]>())),
            act: self.act.map(claim),
            may_act: self.may_act.map(claim),
            src: self.sources.clone(),
        };
        // After any revocation, even one in the same second.
        claims.iat = credentials::revoked_until(tx, &claims)?.map_or(now, |at| now.max(at + 1));
        let token = keys.opened(&plane.settings.vault)?.sign(&claims)?;
        if self.permissions.len() > TOKEN_PERMISSIONS_MAX || token.len() > TOKEN_BYTES_MAX {
            return Err(ApiError::invalid(
                "permissions: a token holds at most 256, in 64 KiB; request fewer",
            ));
        }
        Ok(token)
    }
}

/// Signs a token with exactly the requested permissions and what they imply.
pub(crate) fn requested(
    plane: &ControlPlane,
    tx: &mut Tx<'_>,
    tenant: &str,
    body: &DevTokenRequest,
) -> Result<DevTokenAnswer, ApiError> {
    let permissions = &permissions(tenant, &body.permissions)?;
    let expires_in = body.ttl_seconds.unwrap_or(plane.settings.token_ttl.as_secs());
    if !(1..=TOKEN_TTL_MAX.as_secs()).contains(&expires_in) {
        return Err(ApiError::invalid("ttl_seconds must be 1 second to 30 days"));
    }
    if body.principal.is_empty() || body.principal.len() > TEXT_BYTES_MAX {
        return Err(ApiError::invalid("principal must be 1 to 512 bytes"));
    }
    let mint = Mint {
        subject: &body.principal,
        permissions,
        audience: body.audience,
        expires_in,
        act: None,
        may_act: None,
        sources: Vec::new(),
    };
    Ok(DevTokenAnswer {
        felix_token: mint.sign(plane, tx, tenant)?,
        expires_in,
        token_type: "Bearer".to_owned(),
    })
}

/// Parses the permissions of a request, and adds what they imply.
pub(crate) fn permissions(tenant: &str, texts: &[String]) -> Result<Vec<Permission>, ApiError> {
    let parse = |text: &str| {
        let permission = Permission::parse(text)?;
        let is_ours = permission.object.tenant().is_none_or(|owner| owner == tenant);
        is_ours.then_some(permission).ok_or(PermissionError::OtherTenant)
    };
    let all = expand_implied(&parse_all("permissions", texts, parse)?);
    match all.len() <= TOKEN_PERMISSIONS_MAX {
        true => Ok(all),
        false => Err(ApiError::invalid("a token can have at most 256 permissions")),
    }
}

/// Parses the entries of a list field.
pub(crate) fn parse_all<T>(
    field: &str,
    texts: &[String],
    parse: impl Fn(&str) -> Result<T, PermissionError>,
) -> Result<Vec<T>, ApiError> {
    if texts.len() > TOKEN_PERMISSIONS_MAX || texts.iter().any(|text| text.len() > PERMISSION_BYTES_MAX) {
        return Err(ApiError::invalid(format!(
            "{field}: at most 256 entries of at most 1024 bytes are allowed"
        )));
    }
    let parse = |(at, text): (usize, &String)| {
        parse(text).map_err(|error| ApiError::invalid(format!("{field}[{at}]: {error}")))
    };
    texts.iter().enumerate().map(parse).collect()
}

/// Checks a principal, role or issuer.
pub(crate) fn check_name(field: &str, text: &str) -> Result<(), ApiError> {
    match (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control) {
        true => Ok(()),
        false => {
            Err(ApiError::invalid(format!("{field}: expected 1 to 512 bytes without control characters")))
        }
    }
}
