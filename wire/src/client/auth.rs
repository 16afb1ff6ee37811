//! The first frame of a stream and its success response.
//! Owns: the rule that decides whether a client's private bits count.

use std::borrow::Cow;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use super::bundle::BundleWindow;
use super::{Message, finish_frame};
use crate::features::{Features, PRIVATE_VERSION};
use crate::flags::Flags;
use crate::id::CoreId;

/// `auth`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Auth<'a> {
    /// Tenant the token is for.
    #[serde(borrow)]
    pub tenant_id: Cow<'a, str>,
    /// Opaque credential. Not shown by `Debug`.
    #[serde(borrow)]
    pub token: Cow<'a, str>,
    /// Flag bits the client understands; absent for a peer older than negotiation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_flags: Option<Flags>,
    /// First feature word.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_features: Option<u32>,
    /// Second feature word; counts only with the marker in the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_features_hi: Option<u32>,
    /// Private: the newest version of the extensions that the client speaks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_version: Option<u32>,
}

impl<'a> Auth<'a> {
    /// The message of a client that offers `flags` and `features`. It has the private version if they include a private bit.
    pub fn new(
        tenant_id: impl Into<Cow<'a, str>>,
        token: impl Into<Cow<'a, str>>,
        flags: Flags,
        features: Features,
    ) -> Self {
        let (lo, hi) = features.words(true);
        Self {
            tenant_id: tenant_id.into(),
            token: token.into(),
            client_flags: Some(flags),
            client_features: Some(lo),
            client_features_hi: hi,
            private_version: (!Features::KNOWN.contains(features)).then_some(PRIVATE_VERSION),
        }
    }

    /// Flag bits the client understands. A client that announced none gets those of an old peer.
    #[must_use]
    pub fn flags(&self) -> Flags {
        self.client_flags.unwrap_or(Flags::UNANNOUNCED)
    }

    /// Features the client offered, without the marker. Later versions of the published protocol give other meanings to
    /// the private bits, so those count only with a private version.
    #[must_use]
    pub fn features(&self) -> Features {
        let offered = Features::announced(self.client_features, self.client_features_hi);
        if self.common_version().is_some() { offered } else { offered.intersection(Features::KNOWN) }
    }

    /// The newest private version that both the client and this build speak, if there is one. The 0.1.3 SDK speaks version 1
    /// without sending the field, and is recognized by its exact second word.
    #[must_use]
    pub fn common_version(&self) -> Option<u32> {
        let optional = Features::LZ4 | Features::ZSTD | Features::SHARED_CONNECTIONS;
        let word = Features::announced(self.client_features, self.client_features_hi).without(optional).hi;
        let version = self.private_version.unwrap_or(u32::from(word == (Features::KNOWN | Features::SDK).hi));
        (version > 0).then(|| version.min(PRIVATE_VERSION))
    }

    /// True when the client reads the second feature word.
    #[must_use]
    pub fn reads_features_hi(&self) -> bool {
        self.client_features.is_some_and(|lo| lo & Features::EXTENDED.lo != 0)
    }
}

/// The `identity` member of `SHARED_CONNECTIONS`: the client's number for one caller of a connection. It is kept outside
/// the struct so that another client's member of that name is ignored, whatever its type.
impl Auth<'_> {
    /// Encodes the message as a frame, with the member if there is one.
    pub fn encode_frame_for(self, identity: Option<u64>, out: &mut BytesMut) {
        let start = out.len();
        Message::Auth(self).encode_frame(out);
        if let Some(identity) = identity {
            // Replaces the closing brace.
            out.truncate(out.len() - 1);
            out.extend_from_slice(format!(r#","identity":{identity}}}"#).as_bytes());
            finish_frame(out, start, Flags::JSON);
        }
    }

    /// The member in the payload of an `auth` frame.
    #[must_use]
    pub fn identity(payload: &[u8]) -> Option<u64> {
        #[derive(Deserialize)]
        struct Member {
            identity: u64,
        }
        serde_json::from_slice::<Member>(payload).ok().map(|member| member.identity)
    }
}

impl std::fmt::Debug for Auth<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Auth")
            .field("tenant_id", &self.tenant_id)
            .field("token", &"<hidden>")
            .field("client_flags", &self.client_flags)
            .field("client_features", &self.client_features)
            .field("client_features_hi", &self.client_features_hi)
            .field("private_version", &self.private_version)
            .finish()
    }
}

/// `auth_ok`.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthOk {
    /// Flag bits the broker understands.
    pub server_flags: Flags,
    /// First feature word; absent means 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_features: Option<u32>,
    /// Second feature word; see `Features::words`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_features_hi: Option<u32>,
    /// More client ports of this broker on the same host; only ports that are being served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener_ports: Option<Vec<u16>>,
    /// The limit on acked publishes in flight; only with `PUBLISH_PIPELINE` on both sides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub publish_window: Option<u32>,
    /// Private, `CORE_HINTS`: cores of this broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cores: Option<u32>,
    /// Private, `CORE_HINTS`: the core this connection is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub core: Option<CoreId>,
    /// Private, `PUBLISH_BUNDLES`: the limit on bundled batches in flight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle_window: Option<BundleWindow>,
    /// Private: the version of the extensions that this stream uses. A 0.1.3 broker speaks version 1 without sending it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_version: Option<u32>,
}

impl AuthOk {
    /// Features the broker announced, without the marker.
    #[must_use]
    pub fn features(&self) -> Features {
        Features::announced(self.server_features, self.server_features_hi)
    }
}
