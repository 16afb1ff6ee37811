//! How a stream's retention limits combine with a broker's defaults.

use serde::{Deserialize, Serialize};

use super::{Retention, StoreFailure, Stream, Tier};

impl Retention {
    /// A limit that is never reached, which overrides the broker's default. It is the largest integer that every JSON
    /// parser keeps exact.
    pub const UNLIMITED: u64 = (1 << 53) - 1;

    /// Reads Kafka's `retention.ms` or `retention.bytes` as a number of `unit`s, rounded up. `None` for a bad value.
    #[must_use]
    pub fn limit_from_kafka(value: &str, unit: u64) -> Option<u64> {
        match value.parse::<i64>().ok()? {
            -1 => Some(Self::UNLIMITED),
            limit => Some(u64::try_from(limit).ok()?.div_ceil(unit).clamp(1, Self::UNLIMITED)),
        }
    }

    /// The limits that a broker with these defaults enforces. In the result, `None` means no limit.
    #[must_use]
    pub fn effective(self, defaults: Retention) -> Retention {
        let limit =
            |value: Option<u64>, default| value.or(default).filter(|n| (1..Self::UNLIMITED).contains(n));
        Retention {
            max_age_seconds: limit(self.max_age_seconds, defaults.max_age_seconds),
            max_size_bytes: limit(self.max_size_bytes, defaults.max_size_bytes),
        }
    }

    /// The same limits, with `None` for "unlimited".
    #[must_use]
    pub fn finite(self) -> Retention {
        Retention::each(self, self, self, |limit, _, _| finite(limit))
    }

    /// Whether it has a limit of its own.
    #[must_use]
    pub fn is_limited(self) -> bool {
        self.finite() != Retention::default()
    }

    /// A tiered stream's local limits, once those of its whole log change from `old` to `new`. A local limit follows unless
    /// it was set apart.
    #[must_use]
    pub fn following(self, old: Retention, new: Retention) -> Retention {
        let follows = |local, old, new| finite(local) == finite(old) && finite(old) != finite(new);
        Retention::each(self, old, new, |local, old, new| if follows(local, old, new) { new } else { local })
    }

    /// What replaces these local limits when a stream stops tiering, so that only `whole` deletes records.
    #[must_use]
    pub fn without_tier(self, whole: Retention) -> Retention {
        Retention::each(self, whole, whole, |local, whole, _| whole.or(local.and(Some(Self::UNLIMITED))))
    }

    /// Applies `choose` to the three ages, and to the three sizes.
    fn each(
        a: Retention,
        b: Retention,
        c: Retention,
        choose: impl Fn(Option<u64>, Option<u64>, Option<u64>) -> Option<u64>,
    ) -> Retention {
        Retention {
            max_age_seconds: choose(a.max_age_seconds, b.max_age_seconds, c.max_age_seconds),
            max_size_bytes: choose(a.max_size_bytes, b.max_size_bytes, c.max_size_bytes),
        }
    }
}

fn finite(limit: Option<u64>) -> Option<u64> {
    limit.filter(|limit| *limit < Retention::UNLIMITED)
}

impl Tier {
    /// A tier with the limits of the whole log. "Unlimited" is explicit, so `retention` then limits only the local records.
    pub fn limited(store: impl Into<String>, whole: Retention) -> Tier {
        let unlimited = Retention { max_age_seconds: Some(Retention::UNLIMITED), max_size_bytes: None };
        let retention = if whole.is_limited() { whole.finite() } else { unlimited };
        Tier { store: store.into(), retention, ..Tier::default() }
    }
}

/// A stream as the REST API returns it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct StreamView {
    #[serde(flatten)]
    pub stream: Stream,
    /// The strictest limits enforced on any shard. Absent for in-memory streams and when a broker's defaults are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effective_retention: Option<Retention>,
    /// The strictest of the brokers' defaults, which apply where the stream sets no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_retention: Option<Retention>,
    /// The replicas that a shard really has. Present if more than one was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u32>,
    /// Whether every live broker routes to it, and its shards are served. After a `PATCH`, whether every live broker
    /// applies the change. Present if the request had `wait_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served: Option<bool>,
    /// The bytes copied so far. Present while the stream is being restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_bytes: Option<u64>,
    /// The bytes that the new store has. Present while the history is moving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_bytes: Option<u64>,
    /// Why the stream's history cannot be written or read at the moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier_problem: Option<StoreFailure>,
}

impl StreamView {
    /// `defaults` has one entry for each broker that serves the stream.
    pub fn new(stream: Stream, defaults: &[Option<Retention>]) -> StreamView {
        let known = stream.durable && !defaults.is_empty() && !defaults.contains(&None);
        let strictest = |retention: Retention| {
            let limits = || defaults.iter().flatten().map(|defaults| retention.effective(*defaults));
            known.then(|| Retention {
                max_age_seconds: limits().filter_map(|limit| limit.max_age_seconds).min(),
                max_size_bytes: limits().filter_map(|limit| limit.max_size_bytes).min(),
            })
        };
        StreamView {
            effective_retention: strictest(stream.active_retention()),
            default_retention: strictest(Retention::default()),
            stream,
            copies: None,
            served: None,
            restored_bytes: None,
            moved_bytes: None,
            tier_problem: None,
        }
    }
}
