//! How Kafka's retention configs map to the two sets of limits of a tiered stream. Scope: values.
//! Invariants: `retention.*` stands for the limits of the whole log, and `local.retention.*` for those of its part on disk.
//! The stream's own fields decide, so a stored config that disagrees with them deletes nothing.

use super::{CleanupPolicy, DEFAULT_STORE, Retention, Stream, Tier};

/// Whether a topic may have a tier.
pub const KAFKA_REMOTE_STORAGE: &str = "remote.storage.enable";
/// Stops the uploads of a topic.
pub const KAFKA_REMOTE_COPY_DISABLE: &str = "remote.log.copy.disable";

/// The limit on age or on size, with its two Kafka configs.
#[derive(Clone, Copy, Debug)]
pub struct TopicLimit {
    pub whole: &'static str,
    pub local: &'static str,
    /// Kafka's units in one of ours.
    pub unit: u64,
    field: fn(&mut Retention) -> &mut Option<u64>,
}

impl TopicLimit {
    pub const AGE: TopicLimit = TopicLimit {
        whole: "retention.ms",
        local: "local.retention.ms",
        unit: 1_000,
        field: |limits| &mut limits.max_age_seconds,
    };
    pub const SIZE: TopicLimit = TopicLimit {
        whole: "retention.bytes",
        local: "local.retention.bytes",
        unit: 1,
        field: |limits| &mut limits.max_size_bytes,
    };
    pub const ALL: [TopicLimit; 2] = [TopicLimit::AGE, TopicLimit::SIZE];

    #[must_use]
    pub fn get(self, mut limits: Retention) -> Option<u64> {
        *(self.field)(&mut limits)
    }

    pub fn set(self, limits: &mut Retention, value: Option<u64>) {
        *(self.field)(limits) = value;
    }

    /// The stream's stored `retention.*`.
    #[must_use]
    pub fn configured(self, stream: &Stream) -> Option<u64> {
        Retention::limit_from_kafka(stream.kafka_configs.get(self.whole)?, self.unit)
    }

    /// The stream's stored `local.retention.*`, unless that is -2, which means the limit of the whole log.
    #[must_use]
    pub fn configured_local(self, stream: &Stream) -> Option<u64> {
        Retention::limit_from_kafka(stream.kafka_configs.get(self.local)?, self.unit)
    }
}

impl Stream {
    /// Its tier, unless it has stopped tiering.
    #[must_use]
    pub fn active_tier(&self) -> Option<&Tier> {
        self.tier.as_ref().filter(|tier| !tier.stopped)
    }

    /// The limits that Kafka's `retention.*` stands for. The policy `compact` ignores them, but not a tier's limits.
    #[must_use]
    pub fn topic_retention(&self) -> Retention {
        let tier = self.active_tier().filter(|_| self.cleanup.policy != CleanupPolicy::Compact);
        tier.map_or(self.retention, |tier| tier.retention)
    }

    /// The value of a stored Kafka config that is `true` or `false`.
    #[must_use]
    pub fn kafka_switch(&self, name: &str) -> Option<bool> {
        self.kafka_configs.get(name).map(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Whether its Kafka configs forbid uploads.
    #[must_use]
    pub fn forbids_uploads(&self) -> bool {
        self.kafka_switch(KAFKA_REMOTE_STORAGE) == Some(false)
            || self.kafka_switch(KAFKA_REMOTE_COPY_DISABLE) == Some(true)
    }

    /// Gives it the tier that a default store gives it.
    pub fn take_default_tier(&mut self) {
        let stopped = self.forbids_uploads();
        self.tier = Some(Tier { store: DEFAULT_STORE.to_owned(), stopped, ..Tier::default() });
        self.split_retention(self.retention);
    }

    /// Follows the start of tiering. The limits that Kafka clients have set, as they were `before`, move to the tier.
    pub fn split_retention(&mut self, before: Retention) {
        for limit in TopicLimit::ALL {
            let whole = limit.configured(self).filter(|value| Some(*value) == limit.get(before));
            let local = limit.configured_local(self);
            let Some(tier) = self.tier.as_mut().filter(|tier| !tier.stopped) else { return };
            let whole = limit.get(tier.retention).or(whole);
            limit.set(&mut tier.retention, whole);
            if local.is_some() && limit.get(self.retention) == limit.get(before) {
                limit.set(&mut self.retention, local);
            }
        }
    }

    /// Prepares the end of tiering, after which `local.retention.*` would otherwise delete records.
    pub fn join_retention(&mut self) {
        for limit in TopicLimit::ALL {
            let (whole, configured) = (limit.get(self.topic_retention()), limit.configured(self));
            let is_topic_limit =
                configured.map_or(limit.configured_local(self).is_some(), |value| Some(value) == whole);
            if let Some(tier) = self.tier.as_mut().filter(|tier| is_topic_limit && !tier.stopped) {
                limit.set(&mut self.retention, whole);
                limit.set(&mut tier.retention, None);
            }
        }
    }

    /// Whether a stored Kafka config describes the stream.
    #[must_use]
    pub fn agrees_with(&self, name: &str, value: &str) -> bool {
        let is_tiered = self.active_tier().is_some();
        match TopicLimit::ALL.into_iter().find(|limit| limit.local == name) {
            Some(limit) if is_tiered => {
                let local = Retention::limit_from_kafka(value, limit.unit);
                local.or(limit.get(self.topic_retention())) == limit.get(self.retention)
            }
            _ if name == KAFKA_REMOTE_STORAGE => value.eq_ignore_ascii_case("true") == is_tiered,
            _ if name == KAFKA_REMOTE_COPY_DISABLE => !is_tiered || value.eq_ignore_ascii_case("false"),
            _ => self.cleanup.agrees_with(self.topic_retention(), name, value),
        }
    }
}
