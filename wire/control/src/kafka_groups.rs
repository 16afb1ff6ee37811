//! How a Kafka consumer group is stored in its tenant's groups cache. Scope: values.
//!
//! A group is two JSON values, each with a TTL of 7 days: its offsets, and under `<login namespace>/members/<group id>` its
//! last completed generation, with the protocol, the leader, and each member's subscription and assignment.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A group's committed offsets: the JSON value of the key `<login namespace>/offsets/<group id>`. The login namespace is
/// empty for clients that logged in without one. A coordinator may add the member `leader_epochs`, which other writers drop.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KafkaOffsets {
    /// By `<namespace>/<stream>`.
    pub streams: BTreeMap<String, KafkaStreamOffsets>,
}

/// The offsets in one incarnation of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KafkaStreamOffsets {
    pub incarnation: u64,
    /// The next offset to read, by shard.
    pub offsets: BTreeMap<u32, i64>,
    /// The clients' metadata, where it is not empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<u32, String>,
}

impl KafkaOffsets {
    /// The key of a group's offsets.
    #[must_use]
    pub fn key(login_namespace: &str, group: &str) -> String {
        format!("{login_namespace}/offsets/{group}")
    }

    /// The login namespace and group id, if this is the key of a group's offsets.
    #[must_use]
    pub fn parse_key(key: &str) -> Option<(&str, &str)> {
        let (namespace, rest) = key.split_once('/')?;
        Some((namespace, rest.strip_prefix("offsets/")?))
    }
}
