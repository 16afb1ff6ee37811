//! Getting, renewing and revoking tokens, and what brokers must know about that.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Audience, Instance, Jwks, is_default};

/// `grant_type` of a delegation (RFC 8693).
pub const TOKEN_EXCHANGE_GRANT: &str = "urn:ietf:params:oauth:grant-type:token-exchange";

/// Exchanges an identity provider's token. The filters only ever remove permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ExchangeRequest {
    /// Keep only these actions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requested: Option<Vec<String>>,
    /// Keep only what these objects cover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Vec<String>>,
    /// Keep only these `action:object` pairs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permissions: Option<Vec<String>>,
    pub audience: Audience,
    /// The control-plane token of the gateway that may delegate the new token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actor_token: Option<String>,
}

/// Trades a refresh token or a service key for a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RefreshRequest {
    pub refresh_token: String,
    /// A refresh token has only the audience of its exchange. A service key has both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audience: Option<Audience>,
}

/// A token, and the credential for getting the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct IssuedToken {
    pub felix_token: String,
    /// Seconds from now.
    pub expires_in: u64,
    /// Always `Bearer`.
    pub token_type: String,
    /// Replaces the refresh token that was presented. A service key stays the same.
    pub refresh_token: String,
    /// Absent for a service key that never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh_expires_in: Option<u64>,
}

/// Asks for a copy of a user's broker token that names the calling gateway as its presenter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DelegateRequest {
    pub grant_type: String,
    pub subject_token: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject_token_type: Option<String>,
    /// Keep only these `action:object` pairs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<Vec<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DelegatedToken {
    pub access_token: String,
    pub issued_token_type: String,
    pub token_type: String,
    pub expires_in: u64,
}

/// Creates a service key: a secret that any number of processes can trade for short-lived tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KeyRequest {
    pub principal: String,
    pub permissions: Vec<String>,
    /// Without it, the key works until it is deleted or its principal is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceKey {
    pub id: String,
    pub principal: String,
    pub permissions: Vec<String>,
    pub created_at: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// The secret, returned only when the key is created.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RevokeRequest {
    pub principal_id: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Revoked {
    /// How many refresh tokens and service keys were deleted.
    pub revoked: usize,
}

/// The ids of a tenant's signing keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SigningKeyIds {
    pub current: String,
    /// Staged keys and earlier keys.
    pub verify_only: Vec<String>,
    /// The keys that can be activated.
    pub staged: Vec<String>,
}

/// The limits of one tenant. An absent limit is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Quota {
    /// Streams and caches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub streams: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<u64>,
    /// The size limits of all durable streams, over all their shards and replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish_bytes_per_sec: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuotaView {
    pub limits: Quota,
    /// Connections and the publish rate are measured only while one of them is limited.
    pub used: Quota,
}

/// What a tenant used on one core during the last second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Usage {
    pub connections: u64,
    pub bytes_per_sec: u64,
    /// Its publishers were slowed down.
    pub throttled: bool,
    /// The live bytes of the caches, counters and groups that the core leads, on all their replicas.
    #[serde(default)]
    pub state_bytes: u64,
}

/// A core's share of a tenant's quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Allowance {
    pub connections: Option<u64>,
    pub bytes_per_sec: Option<u64>,
    #[serde(default)]
    pub state_bytes: Option<u64>,
}

/// One value for each tenant and core of a broker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PerCore<T> {
    pub tenants: BTreeMap<String, Vec<T>>,
}

/// Everything that decides whether a broker accepts a credential.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuthSnapshot {
    pub version: u64,
    pub tenants: BTreeMap<String, TenantAuth>,
    /// Changes with each step of a CA rotation.
    pub ca_version: u64,
    pub instances: Vec<Instance>,
    /// Present if the caller manages the broker that the request names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stores: Option<super::ClusterStores>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TenantAuth {
    pub jwks: Jwks,
    /// The ids of recently retired signing keys.
    #[serde(skip_serializing_if = "is_default")]
    pub retired: Vec<String>,
    /// For each revoked principal, the time up to which its tokens are void, in seconds since 1970.
    #[serde(skip_serializing_if = "is_default")]
    pub revoked: BTreeMap<String, u64>,
    /// The same for each revoked entry of the `src` claim.
    #[serde(skip_serializing_if = "is_default")]
    pub revoked_sources: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub quota: Quota,
}

/// One change made through the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AuditEntry {
    pub at_millis: u64,
    /// `TENANT/PRINCIPAL`, `node:ID`, `bootstrap` or `anonymous`.
    pub actor: String,
    /// The request's method and path.
    pub action: String,
    /// What was written (`+`) or deleted (`-`).
    pub object: String,
    /// The tenant that the path names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant_id: Option<String>,
    pub address: String,
    pub request_id: String,
}
