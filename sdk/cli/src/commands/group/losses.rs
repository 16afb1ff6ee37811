//! Reports records that a group has lost, and rewinds, on standard error. Scope: per command.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_sdk_client::{Group, GroupStatus, RequestError};
use felix_sdk_tools::output::remark;
use serde::Serialize;
use tokio::task::JoinSet;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// A check is advisory and must not hold up the command when a broker is down.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const REQUESTS_AT_ONCE: usize = 64;

/// The status of each shard.
///
/// # Errors
/// The first request that fails.
pub async fn statuses(group: &Group, shards: &[u32]) -> Result<BTreeMap<u32, GroupStatus>, RequestError> {
    let mut statuses = BTreeMap::new();
    for shards in shards.chunks(REQUESTS_AT_ONCE) {
        let request = |&shard: &u32| {
            let group = group.clone();
            async move { group.status(shard).await }
        };
        for response in shards.iter().map(request).collect::<JoinSet<_>>().join_all().await {
            let status = response?;
            statuses.insert(status.shard, status);
        }
    }
    Ok(statuses)
}

/// What retention has removed from a group. Listings show the counts only when they are not zero.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Lost {
    lost_records: u64,
    lost_dead_letters: u64,
}

impl Lost {
    pub const HEADERS: [&str; 2] = ["LOST", "LOST DEAD"];

    /// The sum over some shards, if anything was lost.
    pub fn of<'a>(statuses: impl IntoIterator<Item = &'a GroupStatus>) -> Option<Lost> {
        let mut sum = Lost::default();
        for status in statuses {
            sum.lost_records += status.lost_records;
            sum.lost_dead_letters += status.lost_dead_letters;
        }
        (sum != Lost::default()).then_some(sum)
    }

    pub fn cells(self) -> [String; 2] {
        [self.lost_records.to_string(), self.lost_dead_letters.to_string()]
    }
}

/// What has been reported so far.
#[derive(Default)]
pub struct Losses {
    lost: Option<Lost>,
    rewound: BTreeSet<u32>,
}

impl Losses {
    /// Checks periodically and never returns.
    pub async fn watch<T>(&mut self, group: &Group, shards: &[u32]) -> T {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.check(group, shards).await;
        }
    }

    /// Asks the brokers and reports any news. A failed check is skipped: the polls report the cause.
    pub async fn check(&mut self, group: &Group, shards: &[u32]) {
        if let Ok(Ok(statuses)) = tokio::time::timeout(CHECK_TIMEOUT, statuses(group, shards)).await {
            self.report(&statuses);
        }
    }

    /// Reports what has changed since the last call.
    pub fn report(&mut self, statuses: &BTreeMap<u32, GroupStatus>) {
        let lost = Lost::of(statuses.values());
        if std::mem::replace(&mut self.lost, lost) != lost
            && let Some(Lost { lost_records: records, lost_dead_letters: dead_letters }) = lost
        {
            remark(&format!(
                "warning: this group has lost {records} unfinished record(s) and {dead_letters} dead letter(s) to \
                 retention or trims so far; if it was retention, raise the limit with `felix stream set`"
            ));
        }
        for (shard, status) in statuses {
            if let Some(offset) = status.rewound_to
                && self.rewound.insert(*shard)
            {
                remark(&format!(
                    "warning: shard {shard}: the group was past the end of the log and was moved back to offset {offset}"
                ));
            }
        }
    }
}
