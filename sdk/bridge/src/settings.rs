//! Decides a copy's settings from its source's. Sans-io. Scope: values.
//! Invariants: the copy's limits are never stricter than the source's, nor than a more generous limit that an operator gave
//! it. Until its promotion it is not compacted, and has no size limit, because origin headers make it larger than the source.

use std::collections::BTreeMap;

use felix_control::{Cleanup, CleanupPolicy, Delivery, Retention, StreamPatch, StreamView, Tier};
use felix_wire::compression::Codec;
use felix_wire::compression::Compression;
use felix_wire::routing::{Partitioner, Partitioners};
use serde::{Deserialize, Serialize};

pub const UNLIMITED: u64 = Retention::UNLIMITED;
/// The size limit of a new copy until its settings are saved. It is never reached, and no operator would choose it.
pub const NEW_COPY_BYTES: u64 = UNLIMITED - 1;

/// The limits of a shard's whole log, including its tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub age_seconds: u64,
    pub bytes: u64,
}

/// The settings of a stream that a bridge carries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub limits: Limits,
    /// As it was set. With a `store`, it limits only the local records.
    pub retention: Retention,
    pub store: Option<String>,
    pub cleanup: Cleanup,
    kafka_configs: BTreeMap<String, String>,
    delivery: Delivery,
    dedup_window_seconds: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compression: Option<Codec>,
}

/// What the destination stores about a pair's settings, so that a promotion needs no source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    pub destination_id: String,
    pub source: Settings,
    /// The copy as it was last seen. Any change that the bridge did not make is an operator's.
    pub copy: Settings,
    /// The operator's more generous limits, or 0.
    floor: Limits,
    /// The operator's limits for the local records of a tiered copy.
    local: Option<Retention>,
    /// If the source is itself a promoted copy, the settings of its original.
    pub original: Option<Settings>,
    /// A promotion has applied the settings, which belong to the operator from now on.
    pub applied: bool,
}

impl Limits {
    fn of(retention: Retention, defaults: Option<Retention>) -> Limits {
        let Retention { max_age_seconds, max_size_bytes } = retention.effective(defaults.unwrap_or_default());
        Limits {
            age_seconds: max_age_seconds.unwrap_or(UNLIMITED),
            bytes: max_size_bytes.unwrap_or(UNLIMITED),
        }
    }

    /// The source's size limit could take effect before the brokers learn that it is lifted.
    pub fn for_new_copy(self) -> Limits {
        Limits { bytes: self.bytes.max(NEW_COPY_BYTES), ..self }
    }

    /// In a form that no broker's defaults affect.
    pub fn explicit(self) -> Retention {
        Retention { max_age_seconds: Some(self.age_seconds), max_size_bytes: Some(self.bytes) }
    }

    pub fn in_store(self, store: String) -> Tier {
        Tier::limited(store, self.explicit())
    }
}

impl Settings {
    pub fn of(view: &StreamView) -> Settings {
        let stream = &view.stream;
        let tier = stream.tier.as_ref().filter(|tier| !tier.stopped);
        Settings {
            limits: match tier {
                Some(tier) => Limits::of(tier.retention, None),
                None => Limits::of(stream.active_retention(), view.default_retention),
            },
            retention: stream.retention,
            store: tier.filter(|_| !stream.cleanup.policy.compacts()).map(|tier| tier.store.clone()),
            cleanup: stream.cleanup,
            kafka_configs: stream.kafka_configs.clone(),
            delivery: stream.delivery,
            dedup_window_seconds: stream.dedup_window_seconds,
            compression: stream.compression,
        }
    }

    /// A source that lacks the tier of its `original` passes that tier on, so that failing back restores it.
    pub fn of_source(view: &StreamView, original: Option<&Settings>) -> Settings {
        let mut settings = Settings::of(view);
        if let Some(original) = original.filter(|original| original.store.is_some())
            && view.stream.tier.is_none()
            && !settings.cleanup.policy.compacts()
        {
            (settings.store, settings.retention) = (original.store.clone(), original.retention);
        }
        // A restored catalog deletes nothing until it is confirmed.
        if view.stream.revision.unconfirmed {
            settings.limits = Limits { age_seconds: UNLIMITED, bytes: UNLIMITED };
        }
        settings
    }
}

impl Saved {
    /// Takes in the current settings of both streams.
    pub fn next(before: Option<&Saved>, destination_id: String, source: Settings, copy: Settings) -> Saved {
        let Limits { age_seconds, bytes } = copy.limits;
        let if_above =
            |limit, of_source| if limit > of_source && limit != NEW_COPY_BYTES { limit } else { 0 };
        let mut floor = Limits {
            age_seconds: if_above(age_seconds, source.limits.age_seconds),
            bytes: if_above(bytes, source.limits.bytes),
        };
        let as_created = [Retention::default(), source.retention, source.limits.explicit()];
        let mut local =
            Some(copy.retention).filter(|local| copy.store.is_some() && !as_created.contains(local));
        if let Some(before) = before {
            if [before.copy.limits, before.limits()].iter().any(|known| known.age_seconds == age_seconds) {
                floor.age_seconds = before.floor.age_seconds;
            }
            if [before.copy.limits.bytes, UNLIMITED].contains(&bytes) {
                floor.bytes = before.floor.bytes;
            }
            if [before.copy.retention, before.local()].contains(&copy.retention) {
                local = before.local;
            }
        }
        let original = before.and_then(|before| before.original.clone());
        Saved { destination_id, source, copy, floor, local, original, applied: false }
    }

    /// What the copy must keep.
    pub fn limits(&self) -> Limits {
        let (source, floor) = (self.source.limits, self.floor);
        Limits {
            age_seconds: source.age_seconds.max(floor.age_seconds),
            bytes: source.bytes.max(floor.bytes),
        }
    }

    /// The changes that the copy needs now. `store` is the one that it has or should get.
    pub fn standby_patch(&self, store: Option<String>) -> StreamPatch {
        self.patch(Limits { bytes: UNLIMITED, ..self.limits() }, store)
    }

    /// A change of its own, because a refusal must not hold up the others.
    pub fn compression_patch(&self) -> StreamPatch {
        let compression = changed(self.source.compression, &self.copy.compression).map(Compression::of);
        StreamPatch { compression, ..StreamPatch::default() }
    }

    /// The changes at promotion. `defaults` are those of the destination's brokers.
    pub fn final_patch(&self, limits: Limits, defaults: Option<Retention>) -> StreamPatch {
        let Saved { source, copy, .. } = self;
        let mut patch = self.patch(limits, copy.store.clone());
        if copy.store.is_none() {
            let mut cleanup = source.cleanup;
            if cleanup.policy.compacts() && cleanup.partitioners.is_empty() {
                // The source does not check the shards of its keys, so its producers may not agree on them.
                cleanup.partitioners = Partitioners::only(Partitioner::Any);
            }
            patch.cleanup = changed(cleanup, &copy.cleanup);
            let means_the_same = defaults.is_some() && Limits::of(source.retention, defaults) == limits;
            if means_the_same || source.cleanup.policy == CleanupPolicy::Compact {
                patch.retention = changed(source.retention, &copy.retention);
            }
        }
        let kafka_configs =
            copy.kafka_configs.clone().into_iter().chain(source.kafka_configs.clone()).collect();
        patch.kafka_configs = changed(kafka_configs, &copy.kafka_configs);
        patch.delivery = changed(source.delivery, &copy.delivery);
        patch
    }

    fn patch(&self, limits: Limits, store: Option<String>) -> StreamPatch {
        let Saved { source, copy, .. } = self;
        let differs = limits != copy.limits || store != copy.store;
        let retention = match store {
            Some(_) => changed(self.local(), &copy.retention),
            None => differs.then(|| limits.explicit()),
        };
        StreamPatch {
            retention,
            // Without the tier's limits, `retention` would stand for the whole log.
            tier: store.filter(|_| differs || retention.is_some()).map(|store| limits.in_store(store)),
            dedup_window_seconds: changed(source.dedup_window_seconds, &copy.dedup_window_seconds).flatten(),
            ..StreamPatch::default()
        }
    }

    fn local(&self) -> Retention {
        self.local.unwrap_or(self.source.retention)
    }
}

fn changed<T: PartialEq>(wanted: T, current: &T) -> Option<T> {
    (wanted != *current).then_some(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keeping(age_seconds: u64, bytes: u64) -> Settings {
        let limits = Limits { age_seconds, bytes };
        Settings {
            limits,
            retention: limits.explicit(),
            store: None,
            cleanup: Cleanup::default(),
            kafka_configs: BTreeMap::new(),
            delivery: Delivery::AtLeastOnce,
            dedup_window_seconds: None,
            compression: None,
        }
    }

    #[test]
    fn a_copy_follows_its_source_but_keeps_an_operators_more_generous_limit() {
        let mut saved = None;
        for (event, source, copy, expected) in [
            ("an older agent missed a change", keeping(30, 10), keeping(5, 10), keeping(30, 10)),
            ("the source is lowered", keeping(20, 8), keeping(30, UNLIMITED), keeping(20, 8)),
            ("that patch has failed", keeping(15, 8), keeping(30, UNLIMITED), keeping(15, 8)),
            ("an operator raises the copy", keeping(15, 8), keeping(90, 50), keeping(90, 50)),
            ("the source overtakes that", keeping(99, 8), keeping(90, UNLIMITED), keeping(99, 50)),
            ("the source is lowered again", keeping(15, 8), keeping(99, UNLIMITED), keeping(90, 50)),
            ("an operator lowers the copy", keeping(15, 8), keeping(1, 1), keeping(15, 8)),
        ] {
            let next = Saved::next(saved.as_ref(), String::new(), source, copy);
            assert_eq!(saved.insert(next).limits(), expected.limits, "{event}");
        }
    }
}
