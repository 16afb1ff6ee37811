//! What brokers request from the control plane for their Kafka clients. Scope: values.

use serde::{Deserialize, Serialize};

use super::catalog::Retention;
use super::{ConfigChanges, is_default};
use felix_wire::compression::Codec;

/// The cache in which each tenant's Kafka consumer groups are stored. Users cannot create namespaces that start with `_`.
pub const KAFKA_NAMESPACE: &str = "__kafka";
/// See [`KAFKA_NAMESPACE`].
pub const KAFKA_GROUPS_CACHE: &str = "groups";
/// The shards of that cache. Each shard's leader coordinates the groups that hash to it.
pub const KAFKA_GROUP_SHARDS: u32 = 8;
/// The topic config whose values `lz4` and `zstd` set a stream's `compression`.
pub const KAFKA_COMPRESSION_TYPE: &str = "compression.type";

/// Body of `POST /v1/nodes/{id}/kafka/groups`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KafkaGroupsRequest {
    pub tenant_id: String,
}

/// Body of `POST /v1/nodes/{id}/kafka/logins`: the service key that a Kafka client gave as its password.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KeyLogin {
    pub tenant_id: String,
    pub key: String,
}

/// A change of a topic, on behalf of a Kafka client.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopicRequest {
    pub tenant_id: String,
    pub namespace: String,
    pub stream: String,
    /// The client's broker token.
    pub token: String,
    /// Checks the change without applying it.
    #[serde(default)]
    pub validate_only: bool,
    /// Set if the client named the topic by its id. Another incarnation then counts as missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<u64>,
    pub change: TopicChange,
    /// For a creation or an alteration: the configs as the client wrote them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub configs: ConfigChanges,
    /// The configs that are not named return to their defaults.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replaces_configs: bool,
}

impl TopicRequest {
    /// The `compression` of the stream after the change, if it was `old` before.
    #[must_use]
    pub fn compression(&self, old: Option<Codec>) -> Option<Codec> {
        match self.configs.get(KAFKA_COMPRESSION_TYPE) {
            Some(value) => Codec::from_name(&value.as_deref()?.to_ascii_lowercase()),
            None => old.filter(|_| !self.replaces_configs),
        }
    }
}

/// See [`TopicRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TopicChange {
    /// Creates a durable quorum stream, by default with 3 replicas if there are 3 brokers, else 1.
    Create {
        shards: u32,
        replication_factor: Option<u32>,
        retention: Retention,
    },
    Delete,
    /// Raises the shard count.
    Grow {
        shards: u32,
    },
    /// Replaces the retention limits that are flagged.
    Alter {
        retention: Retention,
        sets_age: bool,
        sets_size: bool,
    },
}

/// The topic after a change, or before its deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TopicChanged {
    pub shards: u32,
    pub replication_factor: u32,
    pub incarnation: u64,
}

/// The 31-bit id under which Kafka clients know a broker: FNV-1a of its node id.
#[must_use]
pub fn kafka_broker_id(node_id: &str) -> i32 {
    let hash = node_id
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    (hash & 0x7fff_ffff).cast_signed()
}
