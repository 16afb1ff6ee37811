//! The broker's configuration: one typed value, and where each part of it came from.
//! Scope: per process, built once at start and then read-only.
//! Owns: the merged settings, their origins, and what `config print` shows.
//! Invariants: a value comes from the first of flag, environment, file and default that names it; `check` has passed
//! before anything is bound.
//! Not here: reading arguments and files (`args`).

mod check;
mod load;
mod memory;
mod print;
mod settings;
#[cfg(test)]
mod tests;
mod values;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use felix_control::Enrollment;
use felix_logstore::limits::SEGMENT_BYTES_MIN;
use felix_logstore::retention::Retention;
use felix_runtime::file::FilesSettings;

pub(crate) use self::load::{FileText, Sources, load};
use self::settings::Setting;
pub(crate) use self::settings::{SETTINGS, Settings};
pub(crate) use self::values::{CORES_MAX, CoreList, Kind, LogFormat};
use self::values::{FsyncMode, Size};

use self::memory::ClientShares;
use crate::tier::config::StoreConfig;
use felix_datapath::admin_messages::{CoreLimits, KafkaLimits};
use felix_datapath::logs::{OPS_PER_VOLUME, RebuildRate, StoreSettings};
use felix_datapath::projection::compact::keys_in;
use felix_datapath::projection::group::GroupSettings;

/// Names the configuration file when no flag does.
pub(crate) const CONFIG_ENV: &str = "FELIX_BROKER_CONFIG";

/// Why there is no usable configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read, is not TOML, or has unknown keys.
    #[error("configuration file {path}: {reason}")]
    File { path: String, reason: String },
    /// A value has the wrong type or does not parse; `origin` is the flag, variable or file that holds it.
    #[error("{origin}: {reason}")]
    Value { origin: String, reason: String },
    /// Conflicting values or missing required values, one line each.
    #[error("the configuration cannot be used:\n  {}", .0.join("\n  "))]
    Refused(Vec<String>),
}

impl ConfigError {
    fn invalid(origin: &str, reason: &dyn std::fmt::Display) -> ConfigError {
        ConfigError::Value { origin: origin.to_owned(), reason: reason.to_string() }
    }
}

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    /// Path of the file.
    File(String),
    Environment,
    Flag,
    /// The control plane sent it with the broker's certificates.
    Cluster,
}

/// The merged settings.
#[derive(Clone, Debug)]
pub struct Config {
    pub settings: Settings,
    /// One per row of `SETTINGS`, in its order.
    pub origins: Vec<Origin>,
    /// Warnings about unknown variables, to log once logging is set up.
    pub warnings: Vec<String>,
}

impl Config {
    /// Uses the cluster's `fsync` mode unless the operator has set one. A mode from a newer release counts as the safest.
    pub(crate) fn inherit(&mut self, enrollment: &Enrollment) {
        let origin = SETTINGS.iter().zip(&mut self.origins).find(|(setting, _)| setting.key == "fsync");
        if let (Some(mode), Some((_, origin @ Origin::Default))) = (&enrollment.fsync, origin) {
            self.settings.fsync = serde_json::from_value(mode.as_str().into()).unwrap_or(FsyncMode::OnCommit);
            *origin = Origin::Cluster;
        }
    }
}

/// Share of a core's memory that one other core's unanswered requests may hold, divided by the cores, in percent.
const PAIR_MEMORY_PERCENT: u64 = 10;
/// The minimum and maximum byte credit between two cores. The largest frame must fit.
const PAIR_BYTES: (u64, u64) = (16 << 20, 64 << 20);
/// Share of a core's memory for the indexes of segments, in percent.
const INDEX_MEMORY_PERCENT: u64 = 2;
/// Indexes are locked in memory, and this much covers 8 GiB of segments.
const INDEX_BYTES_PER_VOLUME_MAX: u64 = 4 << 20;

/// Buffers for rounds, headers and reads, in addition to the writes in flight.
const POOL_EXTRA_BYTES: usize = 32 << 20;

impl Settings {
    /// Time to spin before parking.
    pub(crate) fn spin(&self) -> Duration {
        Duration::from_micros(self.spin_us)
    }

    /// Budget for the whole drain.
    pub(crate) fn drain_timeout(&self) -> Duration {
        Duration::from_millis(self.shutdown_drain_timeout_ms)
    }

    /// Whether only this machine can reach the client address.
    pub(crate) fn is_loopback(&self) -> bool {
        is_loopback(self.quic_bind)
    }

    /// Whether this broker listens for other brokers.
    pub(crate) fn has_peers(&self) -> bool {
        self.peer_cert.is_some()
    }

    /// The volume directories. Empty if there is no data directory.
    pub(crate) fn storage_dirs(&self) -> Vec<PathBuf> {
        match (&self.storage_dir, &self.data_dir) {
            (Some(dirs), _) => dirs.split(',').map(|dir| PathBuf::from(dir.trim())).collect(),
            (None, Some(data)) => vec![PathBuf::from(data).join("log")],
            (None, None) => Vec::new(),
        }
    }

    /// The object stores. None of them is contacted.
    pub(crate) fn stores(&self) -> Result<Vec<StoreConfig>, String> {
        crate::tier::config::load(
            self.offload_dir.as_deref(),
            self.offload_stores.as_deref(),
            &self.region_id,
        )
    }

    /// The retention defaults, as reported to the control plane.
    pub(crate) fn default_retention(&self) -> felix_control::Retention {
        felix_control::Retention {
            max_age_seconds: Some(self.retention_seconds),
            max_size_bytes: Some(self.retention_bytes.0),
        }
    }

    /// The settings of the logs of a core that has `core_bytes` of the memory budget.
    pub(crate) fn store_settings(&self, core_bytes: u64) -> StoreSettings {
        let volumes = self.storage_dirs().len() as u64;
        StoreSettings {
            policy: self.fsync.into(),
            flush_every: Duration::from_millis(self.fsync_interval_ms),
            segment_bytes_first: SEGMENT_BYTES_MIN.min(self.segment_bytes.0),
            segment_bytes_max: self.segment_bytes.0,
            slot_bytes: self.commit_slot_bytes.0,
            memory_bytes_max: self.log_memory.get(),
            index_bytes_max: (core_bytes / 100 * INDEX_MEMORY_PERCENT)
                .min(INDEX_BYTES_PER_VOLUME_MAX * volumes),
            space_low_bytes: self.disk_low.0,
            space_high_bytes: self.disk_low.0.saturating_mul(2),
            retention: Retention {
                bytes: Some(self.retention_bytes.0).filter(|bytes| *bytes > 0),
                age_ms: Some(self.retention_seconds.saturating_mul(1_000)).filter(|ms| *ms > 0),
            },
            retain_every: Duration::from_millis(self.retention_check_ms),
            compact_bytes_per_sec: self.compaction_bytes_per_sec.0,
            compact_keys_max: keys_in(core_bytes / 100 * self.compaction_memory_percent),
            rebuild: RebuildRate::new(self.rebuild_bytes_per_sec.map(|rate| rate.0)),
            scrub_bytes_per_sec: self.scrub_bytes_per_sec.0,
            scrub_period: Duration::from_secs(self.scrub_period_seconds),
            scrub_marks: Default::default(),
            offload_after: Duration::from_millis(self.offload_after_ms),
        }
    }

    /// How long a stopping broker reports that it is not ready before it drains.
    pub(crate) fn predrain(&self) -> Duration {
        Duration::from_millis(self.shutdown_predrain_ms)
    }

    /// The limits on a core's concurrent disk operations. Each volume adds its own, so one that hangs cannot use them up.
    pub(crate) fn files_settings(&self) -> FilesSettings {
        let volumes = self.storage_dirs().len().max(1);
        FilesSettings {
            ops_max: OPS_PER_VOLUME * volumes,
            pool_bytes: self.log_memory.get().saturating_add(POOL_EXTRA_BYTES).saturating_mul(volumes),
        }
    }

    /// The limits of one of `cores` cores, given a total budget of `memory_bytes`. Broker-wide limits are divided among
    /// the cores and rounded up, so that each core gets at least one. A core may borrow beyond that (`budgets`).
    pub(crate) fn core_limits(&self, cores: u16, memory_bytes: u64) -> CoreLimits {
        let cores = u64::from(cores.max(1));
        let share = self.memory_budget(memory_bytes) / cores;
        let rings =
            if self.ring_memory.0 == 0 { share / 100 * self.ring_memory_percent } else { self.ring_memory.0 };
        let pair = (share / 100 * PAIR_MEMORY_PERCENT / cores).clamp(PAIR_BYTES.0, PAIR_BYTES.1);
        let clients = self.client_shares(cores, memory_bytes);
        CoreLimits {
            frame_bytes_max: count(self.max_frame_bytes.0),
            preauth_frame_bytes_max: count(self.preauth_max_frame_bytes.0),
            preauth_streams_max: count(self.preauth_max_streams_per_conn),
            streams_max: count(self.max_streams_per_conn),
            bind_subject: self.tls_client_cert_bind_subject,
            auth_timeout: Duration::from_millis(self.auth_timeout_ms),
            connections_max: count(self.max_client_connections.div_ceil(cores)),
            connections_per_ip_max: count(self.max_connections_per_ip),
            parked_bytes_per_stream: self.stream_recv_window.get(),
            publish_window: count(self.publish_window),
            publish_queue_wait: Duration::from_millis(self.publish_queue_wait_ms),
            publish_confirm_wait: Duration::from_millis(self.publish_confirm_wait_ms),
            live_frame_records: count(self.event_batch_max_events),
            live_frame_bytes: self.event_batch_max_bytes.get(),
            subscriber_queue_frames: count(self.subscriber_queue_capacity),
            subscriber_queue_frames_max: count(self.subscriber_queue_max),
            subscriber_queues_bytes_max: Size(clients.queues).get(),
            slow_subscriber: self.sub_queue_policy.into(),
            subscriptions_per_connection: count(self.max_subscriptions_per_conn),
            subscriptions_max: count(self.max_subscriptions_total.div_ceil(cores)),
            ring_records_max: count(self.replay_ring_max_records),
            ring_bytes_max: self.replay_ring_max_bytes.get(),
            rings_bytes_max: Size(rings).get(),
            pair_credit_bytes: Size(pair).get(),
            stream_window: count(self.stream_recv_window.0),
            conn_window: count(self.conn_recv_window.0),
            windows_bytes_max: Size(clients.windows).get(),
            read_bytes_max: Size(clients.reads).get(),
            write_bytes_max: Size(clients.writes).get(),
            requests_bytes_max: Size(clients.requests).get(),
            cache_bytes_max: Size(share / 100 * self.cache_memory_percent).get(),
            keys_bytes_max: Size(share / 100 * self.key_memory_percent).get(),
            groups_bytes_max: Size(share / 100 * self.group_memory_percent).get(),
            state_bytes_max: Size(share / 100 * self.key_memory_percent / 4).get(),
            groups: GroupSettings {
                visibility: Duration::from_millis(self.group_visibility_timeout_ms),
                visibility_max: Duration::from_millis(self.group_max_visibility_ms),
                attempts_max: count(self.group_max_attempts),
                in_flight_max: count(self.group_max_in_flight) as usize,
                expiry: Some(Duration::from_secs(self.group_expiry_seconds))
                    .filter(|expiry| !expiry.is_zero()),
            },
            group_wait_max: Duration::from_millis(self.group_max_wait_ms),
            has_logs: !self.storage_dirs().is_empty(),
            shed: self.shed,
            tenant_labels_max: count(self.tenant_metrics_max),
            drain_timeout: self.drain_timeout(),
            kafka: self.kafka_limits(cores, share, &clients),
            ..CoreLimits::default()
        }
    }

    fn kafka_limits(&self, cores: u64, core_bytes: u64, clients: &ClientShares) -> KafkaLimits {
        KafkaLimits {
            connections_max: count(self.kafka_max_connections.div_ceil(cores)),
            connections_per_ip_max: count(self.kafka_max_connections_per_ip),
            auth_timeout: Duration::from_millis(self.kafka_auth_timeout_ms),
            auto_create_topics: self.kafka_auto_create_topics,
            default_partitions: count(self.kafka_default_partitions),
            initial_rebalance_delay: Duration::from_millis(self.kafka_initial_rebalance_delay_ms),
            allow_fewer_replicas: self.kafka_allow_fewer_replicas,
            anonymous_tenant: self.kafka_anonymous_tenant.as_deref().map(Arc::from),
            default_namespace: self.kafka_default_namespace.as_deref().map(Arc::from),
            retention: self.store_settings(core_bytes).retention,
            buffer_bytes_max: Size(clients.kafka).get(),
        }
    }

    /// Memory to divide among the cores when the host or cgroup provides `memory_bytes`.
    pub(crate) fn memory_budget(&self, memory_bytes: u64) -> u64 {
        if self.memory.0 == 0 { memory_bytes / 4 * 3 } else { self.memory.0 }
    }
}

/// Whether only this machine can reach `addr`.
pub(crate) fn is_loopback(addr: SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}

/// `check` keeps every such setting below `u32::MAX`.
fn count(value: u64) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}
