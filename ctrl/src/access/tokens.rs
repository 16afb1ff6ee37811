//! Signing and checking Felix tokens. Scope: pure over keys and time.
//! Owns: what makes a token valid. Invariants: only EdDSA over Ed25519 is accepted, whatever the token's header says;
//! `exp` is always checked and `nbf` if present, both with 5 s of leeway; the audience is one exact string; a caller
//! learns only that a token is invalid, and the reason goes to metrics.
//! Not here: which tenant's keys to take (`api::auth`), key storage (`store`).
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::indexing_slicing))]

use aws_lc_rs::digest;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use felix_control::{Audience, Claims, Grants, Jwk, Jwks, SigningKeyIds, TOKEN_ISSUER};
use felix_wire::unverified::{
    HEADER_BYTES_MAX, PROVIDER_HEADER_BYTES_MAX, is_token_bounded, unverified_claims,
};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use crate::access::vault::{Vault, VaultError};
use crate::limits::SIGNING_KEYS_MAX;

/// How far a verifier's clock may be off.
pub(crate) const LEEWAY_SECONDS: u64 = 5;

/// The signing keys of one tenant, as stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SigningKeys {
    pub current: SigningKey,
    /// Keys that sign nothing and still verify.
    #[serde(default)]
    pub verify_only: Vec<VerifyKey>,
    /// Keys that verify and can be activated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub staged: Vec<StagedKey>,
    /// The latest retired key ids, which brokers need to end open connections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StagedKey {
    pub key: SigningKey,
    /// Seconds since 1970.
    pub staged_at: u64,
}

/// A key pair that signs.
#[derive(Clone, Serialize, Deserialize)]
pub struct SigningKey {
    pub kid: String,
    /// PKCS #8 document, base64; encrypted if there is a store key.
    private: String,
    /// 32 bytes, base64url without padding.
    public: String,
}

/// A key that only verifies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VerifyKey {
    pub kid: String,
    /// 32 bytes, base64url without padding.
    public: String,
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SigningKey").field("kid", &self.kid).finish_non_exhaustive()
    }
}

/// Why key generation or signing failed: the crypto library failed, or the stored key is damaged.
#[derive(Debug, thiserror::Error)]
#[error("signing failed: {0}")]
pub struct SigningError(pub(crate) String);

impl From<VaultError> for SigningError {
    fn from(error: VaultError) -> SigningError {
        SigningError(error.to_string())
    }
}

impl From<rcgen::Error> for SigningError {
    fn from(error: rcgen::Error) -> SigningError {
        SigningError(error.to_string())
    }
}

/// Why a token is not valid. For metrics and tests: clients get one message for all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenError {
    Malformed,
    Algorithm,
    UnknownKey,
    Signature,
    Issuer,
    Audience,
    Tenant,
    Expired,
    NotYetValid,
    Permission,
    Revoked,
}

impl TokenError {
    /// Label of the rejection in metrics.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            TokenError::Malformed => "malformed",
            TokenError::Algorithm => "algorithm",
            TokenError::UnknownKey => "unknown_key",
            TokenError::Signature => "signature",
            TokenError::Issuer => "issuer",
            TokenError::Audience => "audience",
            TokenError::Tenant => "tenant",
            TokenError::Expired => "expired",
            TokenError::NotYetValid => "not_yet_valid",
            TokenError::Permission => "permission",
            TokenError::Revoked => "revoked",
        }
    }
}

impl SigningKeys {
    /// A fresh key pair from the system's random source.
    pub fn generate() -> Result<SigningKeys, SigningError> {
        let pair =
            Ed25519KeyPair::generate().map_err(|_| SigningError("cannot generate a key".to_owned()))?;
        let document = pair.to_pkcs8().map_err(|_| SigningError("cannot encode the key".to_owned()))?;
        let public = pair.public_key().as_ref();
        let fingerprint = digest::digest(&digest::SHA256, public);
        let kid: String = hex::encode(fingerprint.as_ref()).chars().take(32).collect();
        let private = STANDARD.encode(document.as_ref());
        let current = SigningKey { kid, private, public: URL_SAFE_NO_PAD.encode(public) };
        Ok(SigningKeys { current, verify_only: Vec::new(), staged: Vec::new(), retired: Vec::new() })
    }

    /// A fresh key pair in the form in which it is stored.
    pub(crate) fn sealed(vault: &Vault) -> Result<SigningKeys, SigningError> {
        let mut keys = SigningKeys::generate()?;
        keys.seal(vault)?;
        Ok(keys)
    }

    /// Encrypts the private keys. Returns whether any changed.
    pub(crate) fn seal(&mut self, vault: &Vault) -> Result<bool, VaultError> {
        let mut all = self.staged.iter_mut().map(|staged| &mut staged.key).chain([&mut self.current]);
        all.try_fold(false, |changed, key| Ok(vault.seal(&mut key.private)? | changed))
    }

    /// Decrypts the current key, for [`SigningKeys::sign`].
    pub(crate) fn opened(mut self, vault: &Vault) -> Result<SigningKeys, SigningError> {
        self.current.private = vault.open(&self.current.private)?;
        Ok(self)
    }

    /// Signs with a staged key from now on. Returns false if no staged key has that id.
    pub(crate) fn activate(&mut self, kid: &str) -> bool {
        let Some(at) = self.staged.iter().position(|staged| staged.key.kid == kid) else { return false };
        let SigningKey { kid, public, .. } = std::mem::replace(&mut self.current, self.staged.remove(at).key);
        self.verify_only.push(VerifyKey { kid, public });
        true
    }

    /// Stops accepting a key other than the current one.
    pub(crate) fn retire(&mut self, kid: &str) {
        self.staged.retain(|staged| staged.key.kid != kid);
        self.verify_only.retain(|key| key.kid != kid);
        self.retired.insert(0, kid.to_owned());
        self.retired.truncate(4 * SIGNING_KEYS_MAX);
    }

    pub(crate) fn ids(&self) -> SigningKeyIds {
        SigningKeyIds {
            current: self.current.kid.clone(),
            verify_only: self.verifying().skip(1).map(|(kid, _)| kid.to_owned()).collect(),
            staged: self.staged.iter().map(|staged| staged.key.kid.clone()).collect(),
        }
    }

    /// Signs the claims with the current key.
    pub fn sign(&self, claims: &Claims) -> Result<String, SigningError> {
        let document = STANDARD.decode(&self.current.private).map_err(|e| SigningError(e.to_string()))?;
        let header = Header { kid: Some(self.current.kid.clone()), ..Header::new(Algorithm::EdDSA) };
        jsonwebtoken::encode(&header, claims, &EncodingKey::from_ed_der(&document))
            .map_err(|e| SigningError(e.to_string()))
    }

    /// The published key set: the current key and every one that still verifies.
    pub(crate) fn jwks(&self) -> Jwks {
        let keys = self.verifying().map(|(kid, x)| Jwk::ed25519(kid.to_owned(), x.to_owned())).collect();
        Jwks { keys }
    }

    /// The id and public key of every key that verifies.
    pub(crate) fn verifying(&self) -> impl Iterator<Item = (&str, &str)> {
        let current = (self.current.kid.as_str(), self.current.public.as_str());
        let others = self.verify_only.iter().map(|key| (key.kid.as_str(), key.public.as_str()));
        let staged = self.staged.iter().map(|StagedKey { key, .. }| (key.kid.as_str(), key.public.as_str()));
        std::iter::once(current).chain(others).chain(staged)
    }

    /// Checks a token of `tenant` for `audience` at `now` (seconds since the Unix epoch) and compiles what it grants.
    pub(crate) fn verify(
        &self,
        token: &str,
        tenant: &str,
        audience: Audience,
        now: u64,
    ) -> Result<(Claims, Grants), TokenError> {
        let header = header_of(token, HEADER_BYTES_MAX)?;
        if header.alg != Algorithm::EdDSA {
            return Err(TokenError::Algorithm);
        }
        let kid = header.kid.ok_or(TokenError::UnknownKey)?;
        let (_, x) = self.verifying().find(|(k, _)| *k == kid).ok_or(TokenError::UnknownKey)?;
        let key = DecodingKey::from_ed_components(x).map_err(|_| TokenError::UnknownKey)?;
        // Check only the signature. The claims are checked below, with the caller's clock and this module's rules.
        let mut signature_only = Validation::new(Algorithm::EdDSA);
        signature_only.required_spec_claims.clear();
        signature_only.validate_exp = false;
        signature_only.validate_aud = false;
        let claims = jsonwebtoken::decode::<Claims>(token, &key, &signature_only)
            .map_err(|e| match e.kind() {
                jsonwebtoken::errors::ErrorKind::InvalidSignature => TokenError::Signature,
                _ => TokenError::Malformed,
            })?
            .claims;
        check_claims(&claims, tenant, audience, now)?;
        let grants = Grants::from_claims(&claims).map_err(|_| TokenError::Permission)?;
        Ok((claims, grants))
    }
}

/// The tenant that a token claims. It only selects the keys to verify the token with.
pub(crate) fn unverified_tenant(token: &str) -> Result<String, TokenError> {
    unverified_claim(token, "tid")
}

/// A text claim of any JWT.
pub(crate) fn unverified_claim(token: &str, name: &str) -> Result<String, TokenError> {
    header_of(token, PROVIDER_HEADER_BYTES_MAX)?;
    let claims: serde_json::Value = unverified_claims(token).ok_or(TokenError::Malformed)?;
    claims.get(name).and_then(|value| value.as_str()).map(str::to_owned).ok_or(TokenError::Malformed)
}

fn header_of(token: &str, header_bytes_max: usize) -> Result<Header, TokenError> {
    if !is_token_bounded(token, header_bytes_max) {
        return Err(TokenError::Malformed);
    }
    jsonwebtoken::decode_header(token).map_err(|_| TokenError::Malformed)
}

fn check_claims(claims: &Claims, tenant: &str, audience: Audience, now: u64) -> Result<(), TokenError> {
    if claims.iss != TOKEN_ISSUER {
        return Err(TokenError::Issuer);
    }
    if claims.aud != audience.as_str() {
        return Err(TokenError::Audience);
    }
    if claims.tid != tenant {
        return Err(TokenError::Tenant);
    }
    if now >= claims.exp.saturating_add(LEEWAY_SECONDS) {
        return Err(TokenError::Expired);
    }
    if claims.nbf.is_some_and(|nbf| nbf > now.saturating_add(LEEWAY_SECONDS)) {
        return Err(TokenError::NotYetValid);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
