//! Joining a cluster, its certificate authorities, and the instances of its control plane.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

const JOIN_TOKEN_PREFIX: &str = "felix-join-";
/// The URI in a client certificate is this prefix and the principal, in which other than unreserved bytes are `%XX`.
pub const PRINCIPAL_URI: &str = "felix:principal:";
/// An optional second URI, which limits the certificate to one tenant.
pub const TENANT_URI: &str = "felix:tenant:";

/// Where one `felix-ctrl` process listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Instance {
    pub url: String,
    /// The listener for brokers and other instances. Empty if it has none.
    pub peer_url: String,
}

/// An item of `GET /v1/cluster/members`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberView {
    pub id: String,
    #[serde(flatten)]
    pub instance: Instance,
    /// `active`, `standby` or `learner`.
    pub role: String,
    pub reachable: bool,
    /// Log entries that it lacks, under Raft.
    pub lag: Option<u64>,
}

/// Removes a Raft member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberRemoval {
    /// The learner that takes over its vote in the same step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replacement: Option<String>,
}

/// The contents of a join token: how to find and recognize the cluster, and a secret that works once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The invited broker. Absent for a control-plane instance.
    pub node_id: Option<String>,
    pub secret: String,
    pub peer_urls: Vec<String>,
    /// The control plane's CA (PEM).
    pub ca: String,
}

impl JoinToken {
    /// One word of printable ASCII.
    pub fn encode(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        format!("{JOIN_TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(json))
    }

    /// Returns `None` if the text is not a complete join token.
    pub fn decode(text: &str) -> Option<JoinToken> {
        let json = URL_SAFE_NO_PAD.decode(text.strip_prefix(JOIN_TOKEN_PREFIX)?).ok()?;
        serde_json::from_slice(&json).ok()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InviteRequest {
    /// The broker to invite. Without it, the token admits a Raft member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<String>,
    /// One hour by default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<u64>,
    /// The token is for `felix join`, and also admits a Raft member while the control plane has fewer than three.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub machine: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Invite {
    pub join_token: String,
    pub expires_in: u64,
}

/// Asks for a broker's certificates. A key that has joined before needs no secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JoinRequest {
    pub node_id: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// A certificate signing request (PEM) with the names under which clients reach the broker.
    pub csr: String,
}

/// A broker's certificates (PEM) and what it needs to use them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Enrollment {
    pub node_id: String,
    /// Shown to clients.
    pub certificate: String,
    /// Shown to other brokers and to the control plane.
    pub peer_certificate: String,
    /// Seconds since 1970.
    pub renew_at: u64,
    pub expires_at: u64,
    pub authorities: Authorities,
    pub instances: Vec<Instance>,
    /// The `fsync` mode that the cluster was created with, for brokers that set none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fsync: Option<String>,
}

/// The cluster's CA certificates (PEM). Each field holds two during a rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Authorities {
    pub version: u64,
    /// `stable`, `staged` (the new CAs are trusted) or `activated` (they also sign).
    pub state: String,
    pub controlplane: String,
    pub brokers: String,
    pub peers: String,
    pub clients: String,
}

/// Asks for a client certificate that is bound to a principal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientCertificateRequest {
    pub principal: String,
    /// A certificate signing request (PEM). Only its key is used.
    pub csr: String,
    pub ttl_seconds: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientCertificate {
    pub certificate: String,
    pub expires_at: u64,
}

/// What `felix-ctrl init` prints for `felix init`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Initialized {
    pub cluster_id: String,
    pub admin_key: String,
    pub join_token: String,
    pub authorities: Authorities,
}

/// Writes every byte but the unreserved characters of RFC 3986 as `%XX`.
pub fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
