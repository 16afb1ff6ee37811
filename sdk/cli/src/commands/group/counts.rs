//! Which of a group's unclaimed records are ready, delayed or blocked, as listings show it.

use felix_sdk_client::GroupStatus;
use felix_sdk_client::internal::millis;
use felix_sdk_tools::output::show_age;
use serde::Serialize;

use super::or_dash;

/// The records that a poll could take now. Kafka groups report nothing.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Ready {
    ready: Option<u64>,
    oldest_ready_age_ms: Option<u64>,
}

impl Ready {
    pub const HEADERS: [&str; 2] = ["READY", "OLDEST READY"];

    /// The total over some shards.
    pub fn of(statuses: &[GroupStatus]) -> Ready {
        let age = statuses.iter().filter_map(|status| status.oldest_ready_age).max();
        Ready { ready: sum(statuses, |status| status.ready), oldest_ready_age_ms: age.map(millis) }
    }

    pub fn cells(self) -> [String; 2] {
        let age = self.oldest_ready_age_ms.filter(|_| self.ready != Some(0));
        [or_dash(self.ready), or_dash(age.map(show_age))]
    }
}

/// `None` unless every shard reports the metric.
pub fn sum(statuses: &[GroupStatus], metric: fn(&GroupStatus) -> Option<u64>) -> Option<u64> {
    statuses.iter().map(metric).sum::<Option<u64>>().filter(|_| !statuses.is_empty())
}
