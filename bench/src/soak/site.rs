//! The broker of a soak, as its clients see it. Scope: one per run.
//! Owns: the broker's settings, the names of its streams and caches, and creating clients.
//! Invariants: retention is bounded, so a run of hours takes no more disk than a short one.
//! Not here: what the clients do.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use felix_sdk::{Client, Deadlines, Error};

use crate::cluster::{Cluster, ClusterError};
use crate::target::{Ready, Target, TargetError};

/// Streams, caches and their shards.
pub(crate) const DURABLE: &str = "soak-durable";
pub(crate) const MEMORY: &str = "soak-memory";
pub(crate) const JOBS: &str = "soak-jobs";
pub(crate) const CACHE: &str = "soak-cache";
/// For readers that do not read.
pub(crate) const SLOW_DURABLE: &str = "soak-slow-durable";
pub(crate) const SLOW_MEMORY: &str = "soak-slow-memory";
pub(crate) const SLOW_JOBS: &str = "soak-slow-jobs";
pub(crate) const SLOW_CACHE: &str = "soak-slow-cache";
/// For the overload phase.
pub(crate) const FLOOD_DURABLE: &str = "soak-flood-durable";
pub(crate) const FLOOD_MEMORY: &str = "soak-flood-memory";
/// An in-memory stream whose subscriber never reads.
pub(crate) const BLOCKED: &str = "soak-blocked";
/// The stream for latency probes.
pub(crate) const PROBE: &str = "soak-probe";

/// Shards of the streams and the cache of the steady load.
pub(crate) const SHARDS: u32 = 2;
/// Delivery attempts before a record becomes a dead letter.
pub(crate) const ATTEMPTS_MAX: u32 = 3;
/// How long the broker holds an acked publish of a full shard.
pub(crate) const QUEUE_WAIT: Duration = Duration::from_millis(500);
/// The connection idle timeout. Live clients send far more often.
pub(crate) const IDLE: Duration = Duration::from_secs(4);
/// Bytes that each shard of a durable stream keeps.
const KEPT: &str = "16MiB";

const SETTINGS: &[&str] = &[
    "pin=false",
    "spin_us=0",
    "memory=512MiB",
    "segment_bytes=4MiB",
    "retention_check_ms=200",
    "log_memory=32MiB",
    "disk_low=64MiB",
    "replay_ring_max_bytes=4MiB",
    "group_max_attempts=3",
    "publish_queue_wait_ms=500",
    "max_idle_timeout_ms=4000",
    "keepalive_ms=1000",
    "auth_timeout_ms=2000",
];

/// The soak's broker, and a factory for its clients.
#[derive(Debug, Clone)]
pub(crate) struct Site {
    ready: Ready,
    pub metrics: SocketAddr,
}

/// Starts the broker with its files in `dir`.
///
/// # Errors
/// It could not be started; nothing is left running then.
pub(crate) fn start(dir: &Path, cores: &str) -> Result<(Cluster, Site), ClusterError> {
    let mut args: Vec<&str> = SETTINGS.iter().flat_map(|setting| ["--set", setting]).collect();
    // Its clients renew their tokens.
    args.extend(["--token-ttl", "15m"]);
    let broker = Cluster::start(dir, cores, &args)?;
    let shards = SHARDS.to_string();
    for name in [DURABLE, JOBS, SLOW_DURABLE, SLOW_JOBS, FLOOD_DURABLE] {
        let args = ["stream", "create", name, "--shards", &shards, "--durable", "--retention-bytes", KEPT];
        broker.felix(&args)?;
        // A shard opens its group log at its first retention, to save its producers. That would look like a leak.
        broker.felix(&["group", "create", name, "opener"])?;
        broker.felix(&["group", "delete", name, "opener", "--yes"])?;
    }
    for name in [MEMORY, FLOOD_MEMORY] {
        broker.create_stream(name, SHARDS)?;
    }
    for name in [SLOW_MEMORY, BLOCKED, PROBE] {
        broker.create_stream(name, 1)?;
    }
    for name in [CACHE, SLOW_CACHE] {
        broker.create_cache(name, SHARDS)?;
    }
    let metrics = broker
        .ready()
        .metrics_addr()
        .map_err(|error| ClusterError::Io { what: "the metrics of the broker".to_owned(), error })?;
    let site = Site { ready: broker.ready().clone(), metrics };
    Ok((broker, site))
}

impl Site {
    /// Process id of the broker.
    #[must_use]
    pub(crate) fn pid(&self) -> u32 {
        self.ready.pids.broker
    }

    /// A client with connections of its own.
    ///
    /// # Errors
    /// The broker cannot be reached.
    pub(crate) async fn client(&self) -> Result<Client, Error> {
        self.builder().token_file(&self.ready.token_file).connect().await
    }

    /// A client with an invalid token.
    ///
    /// # Errors
    /// Always, if the broker works correctly.
    pub(crate) async fn stranger(&self) -> Result<Client, Error> {
        self.builder().token("no token of anybody").connect().await
    }

    fn builder(&self) -> felix_sdk::ClientBuilder {
        let deadlines = Deadlines { request: Duration::from_secs(30), ..Deadlines::default() };
        self.ready.client().deadlines(deadlines)
    }

    /// The target for clients that send raw frames.
    ///
    /// # Errors
    /// Certificate or token cannot be read.
    pub(crate) fn target(&self, stream: &str) -> Result<Target, TargetError> {
        Target::from_ready(&self.ready, stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_those_that_the_load_counts_on() {
        let is = |setting: String| assert!(SETTINGS.contains(&setting.as_str()), "{setting}");
        is(format!("group_max_attempts={ATTEMPTS_MAX}"));
        is(format!("publish_queue_wait_ms={}", QUEUE_WAIT.as_millis()));
        is(format!("max_idle_timeout_ms={}", IDLE.as_millis()));
    }
}
