//! Validates the settings, singly and in combination. Scope: functions of the settings.
//! Owns: the forbidden combinations and the range of each value.
//! Invariants: every problem is reported, not only the first, and each names the settings by their keys.
//! Not here: whether files exist or addresses can be bound; startup checks that.

use felix_control::{NameKind, check_name, check_node_id};
use felix_wire::text::excerpt;

use super::{ConfigError, Settings, Size, is_loopback};

/// Largest frame payload the protocol has.
const FRAME_BYTES_MAX: u64 = felix_wire::limits::FRAME_PAYLOAD_MAX as u64;
/// Sizes of the first datagrams that the transport can start with.
const INITIAL_MTU: std::ops::RangeInclusive<u64> = 1_200..=1_452;
/// Sizes a datagram can have over UDP and IPv4.
const DATAGRAM_BYTES: std::ops::RangeInclusive<u64> = 1_200..=65_507;
/// Every client may send datagrams of this size.
const ANNOUNCED_PAYLOAD_MIN: u64 = 4_096;
/// The transport keeps an entry for each stream.
const STREAMS_PER_CONN_MAX: u64 = 65_536;
/// A shorter interval would only load the control plane.
const SYNC_INTERVAL_MS_MIN: u64 = 50;
/// A busy consumer may leave a shard unpolled for minutes.
const GROUP_EXPIRY_SECONDS_MIN: u64 = 3_600;
/// Every label costs each core a row that is copied once a second.
const TENANT_METRICS_MAX: u64 = 10_000;
/// The most drives that one broker can have.
const VOLUMES_MAX: usize = 64;
/// The range of a log's maximum segment size.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=256 << 20;
/// Sizes of a commit slot.
const SLOT_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=1 << 30;
/// From two of the largest batches up to the most that a core can use.
const LOG_MEMORY: std::ops::RangeInclusive<u64> = 32 << 20..=4 << 30;
const OFFLOAD_OBJECT_BYTES: std::ops::RangeInclusive<u64> = 1 << 20..=64 << 20;
const OFFLOAD_MEMORY_MAX: u64 = 64 << 30;
/// Longest time any setting may name, in milliseconds: one day.
const TIME_MS_MAX: u64 = 86_400_000;

impl Settings {
    /// Rejects settings that cannot work.
    ///
    /// # Errors
    /// `ConfigError::Refused` with one line for each problem.
    pub fn check(&self) -> Result<(), ConfigError> {
        let mut problems = Vec::new();
        self.check_frames(&mut problems);
        self.check_transport(&mut problems);
        self.check_counts(&mut problems);
        self.check_times(&mut problems);
        self.check_storage(&mut problems);
        problems.extend(self.stores().err());
        self.check_tls(&mut problems);
        self.check_peers(&mut problems);
        self.check_kafka(&mut problems);
        self.check_node(&mut problems);
        if let Some(Err(why)) = self.trace_endpoint.as_deref().map(crate::node::spans::traces_url) {
            problems.push(format!("trace_endpoint: {why}"));
        }
        if let Err(error) = crate::node::logs::filter(&self.log_level) {
            problems.push(error.to_string());
        }
        if problems.is_empty() { Ok(()) } else { Err(ConfigError::Refused(problems)) }
    }

    /// Whether the broker gets its identity from the control plane.
    fn joins(&self) -> bool {
        self.join_token_file.is_some() || crate::node::enrollment::directory(self).is_some()
    }

    fn check_frames(&self, problems: &mut Vec<String>) {
        let mut refuse = |wrong: bool, text: String| {
            if wrong {
                problems.push(text)
            }
        };
        let frame = self.max_frame_bytes;
        refuse(
            frame.0 > FRAME_BYTES_MAX,
            format!("max_frame_bytes is {frame}; the protocol allows {}", Size(FRAME_BYTES_MAX)),
        );
        refuse(
            self.preauth_max_frame_bytes > frame,
            format!(
                "preauth_max_frame_bytes ({}) exceeds max_frame_bytes ({frame})",
                self.preauth_max_frame_bytes
            ),
        );
        refuse(
            self.preauth_max_frame_bytes.0 < 1_024,
            "preauth_max_frame_bytes is less than 1KiB".to_owned(),
        );
        refuse(
            self.event_batch_max_bytes > frame,
            format!(
                "event_batch_max_bytes ({}) exceeds max_frame_bytes ({frame})",
                self.event_batch_max_bytes
            ),
        );
        refuse(
            self.stream_recv_window > self.conn_recv_window,
            format!(
                "stream_recv_window ({}) exceeds conn_recv_window ({})",
                self.stream_recv_window, self.conn_recv_window
            ),
        );
        refuse(
            self.stream_recv_window < self.preauth_max_frame_bytes,
            format!(
                "stream_recv_window ({}) is less than preauth_max_frame_bytes ({})",
                self.stream_recv_window, self.preauth_max_frame_bytes
            ),
        );
        refuse(
            !(64 << 10..=1 << 32).contains(&self.conn_send_window.0),
            format!("conn_send_window is {}; it must be 64KiB to 4GiB", self.conn_send_window),
        );
        refuse(
            (1..1 << 20).contains(&self.memory.0),
            format!("memory is {} bytes; add a unit, as in 512MiB, or use 0 for the default", self.memory.0),
        );
        refuse(
            (1..32 << 20).contains(&self.client_memory.0),
            format!(
                "client_memory is {}; it must be at least 32MiB, or 0 for the default",
                self.client_memory
            ),
        );
        refuse(
            self.send_window_memory.0 > 1 << 32,
            format!("send_window_memory is {}; it must be at most 4GiB", self.send_window_memory),
        );
        refuse(
            self.conn_recv_window.0 > u64::from(u32::MAX),
            format!("conn_recv_window ({}) is 4GiB or more", self.conn_recv_window),
        );
    }

    fn check_transport(&self, problems: &mut Vec<String>) {
        let mut refuse = |wrong: bool, text: String| {
            if wrong {
                problems.push(text)
            }
        };
        refuse(
            !INITIAL_MTU.contains(&self.initial_mtu),
            format!(
                "initial_mtu is {}; it must be {} to {}",
                self.initial_mtu,
                INITIAL_MTU.start(),
                INITIAL_MTU.end()
            ),
        );
        for (name, value) in
            [("mtu_upper_bound", self.mtu_upper_bound), ("max_udp_payload", self.max_udp_payload)]
        {
            refuse(
                !DATAGRAM_BYTES.contains(&value),
                format!(
                    "{name} is {value}; it must be {} to {}",
                    DATAGRAM_BYTES.start(),
                    DATAGRAM_BYTES.end()
                ),
            );
        }
        refuse(
            self.mtu_upper_bound < self.initial_mtu,
            format!(
                "mtu_upper_bound ({}) is less than initial_mtu ({})",
                self.mtu_upper_bound, self.initial_mtu
            ),
        );
        refuse(
            self.max_udp_payload < ANNOUNCED_PAYLOAD_MIN,
            format!("max_udp_payload ({}) is less than {ANNOUNCED_PAYLOAD_MIN}", self.max_udp_payload),
        );
        refuse(
            self.keepalive_ms >= self.max_idle_timeout_ms,
            format!(
                "keepalive_ms ({}) must be less than max_idle_timeout_ms ({})",
                self.keepalive_ms, self.max_idle_timeout_ms
            ),
        );
    }

    fn check_storage(&self, problems: &mut Vec<String>) {
        let mut refuse = |wrong: bool, text: String| {
            if wrong {
                problems.push(text)
            }
        };
        let dirs = self.storage_dirs();
        refuse(
            dirs.is_empty() && !self.memory_only,
            "data_dir is required; to run without a disk and lose everything at a restart, set memory_only"
                .to_owned(),
        );
        refuse(
            !dirs.is_empty() && self.memory_only,
            "memory_only uses no data_dir or storage_dir; set only one of them".to_owned(),
        );
        refuse(
            dirs.iter().any(|dir| dir.as_os_str().is_empty()),
            "storage_dir contains an empty path".to_owned(),
        );
        refuse(
            dirs.len() > VOLUMES_MAX,
            format!("storage_dir has {} directories; the maximum is {VOLUMES_MAX}", dirs.len()),
        );
        let twice = (0..dirs.len()).any(|at| dirs[..at].contains(&dirs[at]));
        refuse(twice, "storage_dir lists a directory twice".to_owned());
        let object_bytes = self.offload_object_bytes.0.min(*OFFLOAD_OBJECT_BYTES.end());
        let two_objects = 2 * object_bytes..=OFFLOAD_MEMORY_MAX;
        for (name, value, range) in [
            ("segment_bytes", self.segment_bytes, SEGMENT_BYTES),
            ("commit_slot_bytes", self.commit_slot_bytes, SLOT_BYTES),
            ("log_memory", self.log_memory, LOG_MEMORY),
            ("offload_cache", self.offload_cache, two_objects.clone()),
            ("offload_memory", self.offload_memory, two_objects),
            ("offload_object_bytes", self.offload_object_bytes, OFFLOAD_OBJECT_BYTES),
        ] {
            refuse(
                !range.contains(&value.0),
                format!("{name} is {value}; it must be {} to {}", Size(*range.start()), Size(*range.end())),
            );
        }
        refuse(
            !self.commit_slot_bytes.0.is_multiple_of(4_096) || !self.segment_bytes.0.is_multiple_of(4_096),
            "commit_slot_bytes and segment_bytes must be multiples of 4KiB".to_owned(),
        );
        for (name, ms) in [
            ("fsync_interval_ms", self.fsync_interval_ms),
            ("retention_check_ms", self.retention_check_ms),
            ("offload_after_ms", self.offload_after_ms),
        ] {
            refuse(
                !(1..=TIME_MS_MAX).contains(&ms),
                format!("{name} is {ms}; it must be 1 to {TIME_MS_MAX}"),
            );
        }
        refuse(
            self.disk_low.0 == 0,
            "disk_low must be above 0, or the drive could fill up during a write".to_owned(),
        );
    }

    fn check_counts(&self, problems: &mut Vec<String>) {
        let mut refuse = |wrong: bool, text: String| {
            if wrong {
                problems.push(text)
            }
        };
        for (name, value) in [
            ("preauth_max_streams_per_conn", self.preauth_max_streams_per_conn),
            ("max_client_connections", self.max_client_connections),
            ("max_connections_per_ip", self.max_connections_per_ip),
            ("publish_window", self.publish_window),
            ("event_batch_max_events", self.event_batch_max_events),
            ("subscriber_queue_capacity", self.subscriber_queue_capacity),
            ("max_subscriptions_per_conn", self.max_subscriptions_per_conn),
            ("max_subscriptions_total", self.max_subscriptions_total),
            ("replay_ring_max_records", self.replay_ring_max_records),
            ("group_max_attempts", self.group_max_attempts),
            ("group_max_in_flight", self.group_max_in_flight),
        ] {
            refuse(value == 0 || value > 1 << 24, format!("{name} is {value}; it must be 1 to {}", 1 << 24));
        }
        refuse(
            self.max_streams_per_conn < self.preauth_max_streams_per_conn
                || self.max_streams_per_conn > STREAMS_PER_CONN_MAX,
            format!(
                "max_streams_per_conn is {}; it must be {} (preauth_max_streams_per_conn) to {STREAMS_PER_CONN_MAX}",
                self.max_streams_per_conn, self.preauth_max_streams_per_conn
            ),
        );
        refuse(
            self.subscriber_queue_capacity > self.subscriber_queue_max,
            format!(
                "subscriber_queue_capacity ({}) exceeds subscriber_queue_max ({})",
                self.subscriber_queue_capacity, self.subscriber_queue_max
            ),
        );
        for (name, percent) in [
            ("ring_memory_percent", self.ring_memory_percent),
            ("cache_memory_percent", self.cache_memory_percent),
            ("key_memory_percent", self.key_memory_percent),
            ("group_memory_percent", self.group_memory_percent),
            ("compaction_memory_percent", self.compaction_memory_percent),
        ] {
            refuse(!(1..=60).contains(&percent), format!("{name} is {percent}; it must be 1 to 60"));
        }
        refuse(
            self.memory.0 > 0 && self.client_memory.0 > self.memory.0,
            format!("client_memory ({}) exceeds memory ({})", self.client_memory, self.memory),
        );
        refuse(
            self.tenant_metrics_max > TENANT_METRICS_MAX,
            format!("tenant_metrics_max is {}; the maximum is {TENANT_METRICS_MAX}", self.tenant_metrics_max),
        );
    }

    fn check_times(&self, problems: &mut Vec<String>) {
        let mut refuse = |wrong: bool, text: String| {
            if wrong {
                problems.push(text)
            }
        };
        for (name, value, least) in [
            ("auth_timeout_ms", self.auth_timeout_ms, 1),
            ("publish_queue_wait_ms", self.publish_queue_wait_ms, 0),
            ("publish_confirm_wait_ms", self.publish_confirm_wait_ms, 1_000),
            ("max_idle_timeout_ms", self.max_idle_timeout_ms, 100),
            ("shutdown_drain_timeout_ms", self.shutdown_drain_timeout_ms, 1),
            ("shutdown_predrain_ms", self.shutdown_predrain_ms, 0),
            ("group_visibility_timeout_ms", self.group_visibility_timeout_ms, 1),
            ("group_max_visibility_ms", self.group_max_visibility_ms, self.group_visibility_timeout_ms),
            ("group_max_wait_ms", self.group_max_wait_ms, 0),
            ("controlplane_sync_interval_ms", self.controlplane_sync_interval_ms, SYNC_INTERVAL_MS_MIN),
        ] {
            refuse(
                value < least || value > TIME_MS_MAX,
                format!("{name} is {value}; it must be {least} to {TIME_MS_MAX}"),
            );
        }
        refuse(
            (1..GROUP_EXPIRY_SECONDS_MIN).contains(&self.group_expiry_seconds),
            format!(
                "group_expiry_seconds is {}; it must be 0 or at least {GROUP_EXPIRY_SECONDS_MIN}",
                self.group_expiry_seconds
            ),
        );
        refuse(self.spin_us > 1_000_000, format!("spin_us is {}; the maximum is 1s", self.spin_us));
    }

    fn check_tls(&self, problems: &mut Vec<String>) {
        let mut refuse = |wrong: bool, text: &str| {
            if wrong {
                problems.push(text.to_owned())
            }
        };
        let has_certificate = self.tls_cert.is_some() && self.tls_key.is_some() || self.joins();
        refuse(self.tls_client_ca.is_some() && !has_certificate, "tls_client_ca needs tls_cert and tls_key");
        refuse(
            self.tls_client_cert_bind_subject && self.tls_client_ca.is_none() && !self.joins(),
            "tls_client_cert_bind_subject needs tls_client_ca",
        );
        refuse(
            self.tls_cert.is_some() != self.tls_key.is_some(),
            "tls_cert and tls_key must be set together",
        );
        refuse(
            self.tls_require_cert && !has_certificate,
            "tls_require_cert is on and tls_cert, tls_key are not set",
        );
        refuse(
            self.tls_cert.is_none() && !self.is_loopback() && !self.joins(),
            "quic_bind is not a loopback address: set tls_cert and tls_key (a certificate is generated on loopback only)",
        );
        refuse(
            self.tls_cert_export.is_some() && has_certificate,
            "tls_cert_export exports only a generated certificate; unset it or tls_cert",
        );
    }

    fn check_peers(&self, problems: &mut Vec<String>) {
        if self.peer_key.is_some() != self.has_peers() || self.peer_ca.is_some() != self.has_peers() {
            problems.push("peer_cert, peer_key and peer_ca must be set together".to_owned());
        }
        let (peer, client) = (self.peer_bind, self.quic_bind);
        let overlap = peer.ip() == client.ip() || peer.ip().is_unspecified() || client.ip().is_unspecified();
        if self.has_peers() && overlap && peer.port() != 0 && peer.port() == client.port() {
            problems.push(format!("peer_bind ({peer}) and quic_bind ({client}) need different ports"));
        }
    }

    fn check_kafka(&self, problems: &mut Vec<String>) {
        for (name, value, min, max) in [
            ("kafka_max_connections", self.kafka_max_connections, 1, 1 << 24),
            ("kafka_max_connections_per_ip", self.kafka_max_connections_per_ip, 1, 1 << 24),
            ("kafka_auth_timeout_ms", self.kafka_auth_timeout_ms, 1, TIME_MS_MAX),
            // The control plane's limit on the shards of a stream.
            ("kafka_default_partitions", self.kafka_default_partitions, 1, 16_384),
            ("kafka_initial_rebalance_delay_ms", self.kafka_initial_rebalance_delay_ms, 0, TIME_MS_MAX),
        ] {
            if !(min..=max).contains(&value) {
                problems.push(format!("{name} is {value}; it must be {min} to {max}"));
            }
        }
        let Some(listen) = self.kafka_listen else { return };
        if self.storage_dirs().is_empty() {
            problems.push(
                "kafka_listen needs data_dir or storage_dir, because topics are durable streams".into(),
            );
        }
        if self.kafka_tls && self.tls_cert.is_none() && !self.joins() && !is_loopback(listen) {
            problems.push("kafka_listen is not a loopback address: set tls_cert and tls_key".into());
        }
        if !self.kafka_tls && (self.tls_client_ca.is_some() || self.tls_client_cert_bind_subject) {
            problems
                .push("kafka_tls is off, so Kafka clients would bypass the client certificate check".into());
        }
        if let Some(addr) = self.kafka_advertise_addr.as_deref().filter(|addr| !is_dialable(addr)) {
            problems.push(format!(
                "kafka_advertise_addr is `{}`; expected a host:port that clients can connect to",
                excerpt(addr)
            ));
        }
        for (key, kind, name) in [
            ("kafka_anonymous_tenant", NameKind::Tenant, &self.kafka_anonymous_tenant),
            ("kafka_default_namespace", NameKind::Namespace, &self.kafka_default_namespace),
        ] {
            if let Some(Err(error)) = name.as_deref().map(|name| check_name(kind, name)) {
                problems.push(format!("{key}: {error}"));
            }
        }
    }

    fn check_node(&self, problems: &mut Vec<String>) {
        let mut refuse = |wrong: bool, text: String| {
            if wrong {
                problems.push(text)
            }
        };
        match &self.node_id {
            None => refuse(!self.joins(), "node_id is required, for example --node-id broker-0; or run `felix join`, and pass the --config that it writes".to_owned()),
            Some(id) => {
                if let Err(error) = check_node_id(id) {
                    refuse(true, format!("node_id: {error}"));
                }
            }
        }
        let has_token = self.node_token.is_some() || self.node_token_file.is_some();
        refuse(
            self.join_token_file.is_some() && self.data_dir.is_none(),
            "join_token_file needs data_dir".to_owned(),
        );
        refuse(
            self.joins() && has_token,
            "a broker with a join token uses no node token; unset node_token and node_token_file".to_owned(),
        );
        refuse(self.controlplane_url.is_none() && !self.joins(), "controlplane_url is required".to_owned());
        for url in self.controlplane_url.iter().flat_map(|urls| urls.split(',')).map(str::trim) {
            refuse(
                !(url.starts_with("http://") || url.starts_with("https://")),
                format!("controlplane_url is `{}`; it must start with http:// or https://", excerpt(url)),
            );
        }
        refuse(
            self.node_token.is_some() && self.node_token_file.is_some(),
            "node_token and node_token_file are both set; keep one".to_owned(),
        );
        refuse(
            !has_token && !self.joins(),
            "node_token_file (or node_token) is required to authenticate with the control plane, unless join_token_file is set".to_owned(),
        );
        if let Some(addr) = &self.node_advertise_addr {
            refuse(
                addr.parse::<std::net::SocketAddr>().map_or(true, |a| a.port() == 0),
                format!("node_advertise_addr is `{}`; expected ip:port with a port above 0", excerpt(addr)),
            );
        }
        refuse(self.region_id.is_empty(), "region_id is empty".to_owned());
    }

    /// Startup warnings about settings that work but are questionable.
    pub fn doubts(&self) -> Vec<String> {
        let mut doubts = Vec::new();
        if let Some(host) = self.controlplane_url.as_deref().and_then(|url| url.strip_prefix("http://")) {
            let host = host.split('/').next().unwrap_or(host);
            let local = host.starts_with("localhost") || host.parse().is_ok_and(is_loopback);
            if !local {
                doubts.push(
                    "controlplane_url is plain http: the node's token crosses the network unencrypted"
                        .to_owned(),
                );
            }
        }
        if !self.has_peers() && !self.joins() && self.peer_bind != Settings::default().peer_bind {
            doubts.push("peer_bind has no effect without peer_cert, peer_key and peer_ca".to_owned());
        }
        if self.kafka_listen.is_some_and(|listen| !self.kafka_tls && !is_loopback(listen)) {
            doubts.push("kafka_tls is off: tokens and records cross the network unencrypted".to_owned());
        }
        if let (Some(listen), Some(tenant)) = (self.kafka_listen, &self.kafka_anonymous_tenant) {
            doubts.push(format!(
                "kafka_anonymous_tenant is set: anyone who can reach {listen} can read and write the streams of `{tenant}`"
            ));
        }
        if self.kafka_listen.is_none() && self.kafka_advertise_addr.is_some() {
            doubts.push("kafka_advertise_addr has no effect without kafka_listen".to_owned());
        }
        let is_wildcard = |addr: &str| addr.parse().is_ok_and(|addr: std::net::SocketAddr| addr.port() != 0);
        if let Some(addr) =
            self.client_advertise_addr.as_deref().filter(|addr| !is_dialable(addr) && !is_wildcard(addr))
        {
            doubts.push(format!(
                "client_advertise_addr is `{}`; expected a host:port that clients can connect to",
                excerpt(addr)
            ));
        }
        if self.shed {
            doubts.push("shed is on: unacknowledged publishes of a full shard are dropped".to_owned());
        }
        doubts
    }
}

/// Whether `addr` is `host:port` with a specific host and port.
fn is_dialable(addr: &str) -> bool {
    if let Ok(addr) = addr.parse::<std::net::SocketAddr>() {
        return addr.port() != 0 && !addr.ip().is_unspecified();
    }
    addr.split_once(':').is_some_and(|(host, port)| {
        let is_name =
            !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
        is_name && matches!(port.parse::<u16>(), Ok(1..))
    })
}
