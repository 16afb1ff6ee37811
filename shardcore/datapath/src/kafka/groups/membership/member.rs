//! One member of a group, and the subscription in its metadata. Scope: values.
//! Invariants: a member copies what it keeps, so it never pins a request's frame.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use felix_kafka::ResponseError;
use felix_kafka::messages::JoinGroupRequest;
use felix_kafka::messages::describe_groups_response::DescribedGroupMember;
use felix_runtime::clock::Tick;
use serde::{Deserialize, Serialize};

use super::Joining;
use crate::kafka::groups::{ID_BYTES_MAX, Waiter};
use crate::kafka::{millis, text};

pub(super) const CONSUMER: &str = "consumer";
/// Stands for the unknown topics of any other protocol type. Only a permission on all streams matches it.
const ANY_TOPIC: &str = "*.*";
/// What a member counts as, apart from its metadata.
pub(super) const OVERHEAD_BYTES: usize = 512;
const PROTOCOLS_MAX: usize = 16;
const TOPICS_MAX: usize = 10_000;
/// Characters of a client id that are kept.
const CLIENT_ID_CHARS_MAX: usize = 100;

/// Opaque bytes, stored as Base64.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct Blob(pub Bytes);

/// The serialized fields are the stored format.
#[derive(Serialize, Deserialize)]
pub(super) struct Member {
    pub instance: Option<String>,
    /// The protocol type, unless it is [`CONSUMER`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    client_id: String,
    host: String,
    session_ms: i32,
    rebalance_ms: i32,
    /// Names and metadata, in the member's order of preference.
    pub protocols: Vec<(String, Blob)>,
    pub assignment: Blob,
    #[serde(skip)]
    pub expires_at: Tick,
    /// Its JoinGroup or SyncGroup request, if one waits.
    #[serde(skip)]
    pub waiter: Option<Waiter>,
    /// That request is a JoinGroup.
    #[serde(skip)]
    pub is_joining: bool,
}

impl Member {
    pub(crate) fn new(
        request: &JoinGroupRequest,
        joining: &Joining<'_>,
        now: Tick,
    ) -> Result<Member, ResponseError> {
        let names = request.protocols.iter().map(|protocol| &protocol.name).chain(&request.group_instance_id);
        if names.chain([&request.protocol_type]).map(|name| name.len()).any(|len| len > ID_BYTES_MAX) {
            return Err(ResponseError::InvalidRequest);
        }
        // Version 0 has no rebalance timeout.
        let rebalance_ms =
            if joining.version == 0 { request.session_timeout_ms } else { request.rebalance_timeout_ms };
        Ok(Member {
            kind: Some(request.protocol_type.to_string()).filter(|kind| kind != CONSUMER),
            instance: request.group_instance_id.as_deref().map(str::to_owned),
            client_id: joining.client_id.chars().take(CLIENT_ID_CHARS_MAX).collect(),
            host: format!("/{}", joining.ip),
            session_ms: request.session_timeout_ms,
            rebalance_ms,
            protocols: request
                .protocols
                .iter()
                .map(|protocol| (protocol.name.to_string(), Blob::copy(&protocol.metadata)))
                .collect(),
            assignment: Blob::default(),
            expires_at: now + millis(request.session_timeout_ms),
            waiter: None,
            is_joining: false,
        })
    }

    /// Restarts its session.
    pub(crate) fn touch(&mut self, now: Tick) {
        self.expires_at = now + millis(self.session_ms);
    }

    pub(crate) fn id_prefix(&self) -> &str {
        self.instance.as_deref().unwrap_or(&self.client_id)
    }

    pub(crate) fn rebalance_timeout(&self) -> Duration {
        millis(self.rebalance_ms)
    }

    pub(crate) fn supports(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|(name, _)| name == protocol)
    }

    pub(crate) fn metadata(&self, protocol: &str) -> Bytes {
        self.protocols
            .iter()
            .find(|(name, _)| name == protocol)
            .map(|(_, metadata)| metadata.0.clone())
            .unwrap_or_default()
    }

    pub(crate) fn metadata_bytes(&self) -> usize {
        let protocols: usize =
            self.protocols.iter().map(|(name, metadata)| name.len() + metadata.0.len()).sum();
        OVERHEAD_BYTES + 2 * self.id_prefix().len() + self.kind.as_ref().map_or(0, String::len) + protocols
    }

    /// The topics that it subscribes to, sorted.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &str> {
        let subscriptions = self.protocols.iter().filter(|_| self.kind.is_none());
        let topics = subscriptions
            .filter_map(|(_, metadata)| topics_of(&metadata.0))
            .flatten()
            .chain(self.kind.as_ref().map(|_| ANY_TOPIC));
        topics.collect::<std::collections::BTreeSet<_>>().into_iter()
    }

    /// Metadata and assignment are shown only for the `protocol` of a stable group.
    pub(crate) fn describe(&self, id: &str, protocol: Option<&str>) -> DescribedGroupMember {
        DescribedGroupMember::default()
            .with_member_id(text(id))
            .with_group_instance_id(self.instance.as_deref().map(text))
            .with_client_id(text(&self.client_id))
            .with_client_host(text(&self.host))
            .with_member_metadata(protocol.map(|protocol| self.metadata(protocol)).unwrap_or_default())
            .with_member_assignment(protocol.map(|_| self.assignment.0.clone()).unwrap_or_default())
    }
}

/// The topics in all protocols of a request.
pub(in crate::kafka::groups) fn subscribed_topics(
    request: &JoinGroupRequest,
) -> Result<Vec<&str>, ResponseError> {
    let topics = || match request.protocol_type.as_str() {
        "" => None,
        CONSUMER => request
            .protocols
            .iter()
            .map(|protocol| topics_of(&protocol.metadata))
            .collect::<Option<Vec<_>>>()
            .map(|all| all.concat()),
        _ => Some(vec![ANY_TOPIC]),
    };
    (1..=PROTOCOLS_MAX)
        .contains(&request.protocols.len())
        .then(topics)
        .flatten()
        .ok_or(ResponseError::InconsistentGroupProtocol)
}

/// Every version of a consumer's subscription starts with the version and an array of topics.
fn topics_of(metadata: &[u8]) -> Option<Vec<&str>> {
    let (count, mut rest) = metadata.get(2..)?.split_first_chunk()?;
    let count = Some(u32::from_be_bytes(*count) as usize).filter(|count| *count <= TOPICS_MAX)?;
    let topic = |_| {
        let (len, after) = rest.split_first_chunk()?;
        let (name, after) = after.split_at_checked(u16::from_be_bytes(*len).into())?;
        rest = after;
        str::from_utf8(name).ok()
    };
    (0..count).map(topic).collect()
}

impl Blob {
    pub(crate) fn copy(bytes: &[u8]) -> Blob {
        Blob(Bytes::copy_from_slice(bytes))
    }
}

impl From<Blob> for String {
    fn from(blob: Blob) -> String {
        BASE64_STANDARD.encode(blob.0)
    }
}

impl TryFrom<String> for Blob {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Blob, Self::Error> {
        Ok(Blob(BASE64_STANDARD.decode(text)?.into()))
    }
}
