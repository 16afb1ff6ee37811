//! How a stream removes records: by retention, by compaction, or both. Scope: values.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Retention, Stream, TopicRequest};
use felix_wire::routing::Partitioners;

/// Kafka's `cleanup.policy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum CleanupPolicy {
    /// Only retention removes records.
    #[default]
    Delete,
    /// The latest record of each key stays, whatever the retention limits are.
    Compact,
    /// Compaction and retention both apply.
    CompactDelete,
}

/// A stream's cleanup policy. The times matter only if it compacts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Cleanup {
    pub policy: CleanupPolicy,
    /// How long a tombstone outlives the older records of its key. The default is a day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tombstone_retention_ms: Option<u64>,
    /// How long every record is kept. The default is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_lag_ms: Option<u64>,
    /// How long a record may wait for compaction. The default is a day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_lag_ms: Option<u64>,
    /// The partitioners that fit every key published so far. Brokers refuse a key that none of them puts in its shard. The
    /// first publishes narrow the list down; name one member to choose it yourself. Absent, nothing is checked, and in a
    /// change the list stays as it is.
    #[serde(skip_serializing_if = "Partitioners::is_empty")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<felix_wire::routing::Partitioner>"))]
    pub partitioners: Partitioners,
}

/// A change of a topic's Kafka configs. `None` resets a config.
pub type ConfigChanges = BTreeMap<String, Option<String>>;

impl CleanupPolicy {
    #[must_use]
    pub fn compacts(self) -> bool {
        self != CleanupPolicy::Delete
    }

    /// Reads Kafka's list.
    #[must_use]
    pub fn from_kafka(list: &str) -> Option<CleanupPolicy> {
        let words = || list.split(',').map(str::trim);
        let has = |word| words().any(|listed| listed == word);
        words().all(|word| matches!(word, "compact" | "delete")).then(|| {
            match (has("compact"), has("delete")) {
                (true, true) => CleanupPolicy::CompactDelete,
                (true, false) => CleanupPolicy::Compact,
                (false, _) => CleanupPolicy::Delete,
            }
        })
    }

    #[must_use]
    pub fn as_kafka(self) -> &'static str {
        match self {
            CleanupPolicy::Delete => "delete",
            CleanupPolicy::Compact => "compact",
            CleanupPolicy::CompactDelete => "compact,delete",
        }
    }
}

impl Cleanup {
    /// The default of `tombstone_retention_ms` and `max_lag_ms`.
    pub const DAY_MS: u64 = 86_400_000;

    /// Whether a stored Kafka config still describes a stream with this cleanup and `retention`. The stream's own fields
    /// decide, because the REST API changes them without the text that a Kafka client gave.
    #[must_use]
    pub fn agrees_with(&self, retention: Retention, name: &str, value: &str) -> bool {
        let is = |field: Option<u64>, parsed| field.is_some() && field == parsed;
        match name {
            "cleanup.policy" => CleanupPolicy::from_kafka(value) == Some(self.policy),
            "delete.retention.ms" => is(self.tombstone_retention_ms, time_from_kafka(value)),
            "min.compaction.lag.ms" => is(self.min_lag_ms, time_from_kafka(value)),
            "max.compaction.lag.ms" => is(self.max_lag_ms, time_from_kafka(value)),
            "retention.ms" => is(retention.max_age_seconds, Retention::limit_from_kafka(value, 1_000)),
            "retention.bytes" => is(retention.max_size_bytes, Retention::limit_from_kafka(value, 1)),
            _ => true,
        }
    }

    /// The limits that apply under this policy.
    #[must_use]
    pub fn active(&self, retention: Retention) -> Retention {
        let unlimited = Some(Retention::UNLIMITED);
        match self.policy {
            CleanupPolicy::Compact => Retention { max_age_seconds: unlimited, max_size_bytes: unlimited },
            CleanupPolicy::Delete | CleanupPolicy::CompactDelete => retention,
        }
    }
}

impl TopicRequest {
    /// Stores every config in `texts`, and applies those about cleanup to `cleanup`. Returns false for a bad value.
    pub fn apply_configs(&self, cleanup: &mut Cleanup, texts: &mut BTreeMap<String, String>) -> bool {
        if self.replaces_configs {
            (*cleanup, *texts) = Default::default();
        }
        self.configs.iter().all(|(name, value)| {
            texts.remove(name);
            texts.extend(value.clone().map(|value| (name.clone(), value)));
            let time = match (name.as_str(), value) {
                ("delete.retention.ms", _) => &mut cleanup.tombstone_retention_ms,
                ("min.compaction.lag.ms", _) => &mut cleanup.min_lag_ms,
                ("max.compaction.lag.ms", _) => &mut cleanup.max_lag_ms,
                ("cleanup.policy", _) => {
                    let policy = CleanupPolicy::from_kafka(value.as_deref().unwrap_or("delete"));
                    return policy.map(|policy| cleanup.policy = policy).is_some();
                }
                _ => return true,
            };
            *time = value.as_deref().and_then(time_from_kafka);
            time.is_some() == value.is_some()
        })
    }
}

impl Stream {
    /// Its retention limits, or no limits if it only compacts.
    #[must_use]
    pub fn active_retention(&self) -> Retention {
        self.cleanup.active(self.retention)
    }

    /// The tier of a compacted stream. It holds the restored records; later ones stay on disk, where they are compacted.
    #[must_use]
    pub fn compacted_tier(&self) -> Option<&super::Tier> {
        self.tier.as_ref().filter(|tier| !tier.stopped && self.cleanup.policy.compacts())
    }
}

fn time_from_kafka(ms: &str) -> Option<u64> {
    ms.parse().ok().map(|ms| Retention::UNLIMITED.min(ms))
}
