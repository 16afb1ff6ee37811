//! The size of a shard together with its history in an object store.
//! Invariants: a history that the leader has not read yet has an unknown size, never a size of zero.

use std::time::Duration;

use felix_sdk_client::{Log, ShardStats};
use tokio::time::{Instant, sleep, timeout_at};

/// A new leader serves a shard before it has read the store, which usually takes it a few milliseconds.
const POLL_PAUSE: Duration = Duration::from_millis(50);

/// The shard's size in bytes, including its history. `None` until the leader has read the store.
pub fn total_bytes(stats: &ShardStats) -> Option<u64> {
    match (stats.remote_bytes, stats.upload_lag_bytes) {
        (None, Some(_)) => None,
        (remote, lag) => Some(stats.bytes.max(remote.unwrap_or(0) + lag.unwrap_or(0))),
    }
}

/// Refreshes `stats` until they include the history. At `deadline` it returns the latest response.
pub async fn wait_for_history(log: &Log, shard: u32, mut stats: ShardStats, deadline: Instant) -> ShardStats {
    let poll = async {
        while total_bytes(&stats).is_none() {
            sleep(POLL_PAUSE).await;
            stats = log.stats(shard).await.unwrap_or(stats);
        }
    };
    _ = timeout_at(deadline, poll).await;
    stats
}
