//! Every setting of the broker in one table: its key, its environment name, its type, its default, its help.
//! Scope: per process, read once at start.
//! Owns: the names. A key `a_b` is `a_b` in the file, `--a-b` on the command line and the listed name in the environment.
//! Invariants: keys and environment names are unique (test `no_name_is_used_twice`).
//! Not here: where a value came from (`load`), which values go together (`check`).

use std::net::SocketAddr;

use felix_wire::limits::{LIVE_FRAME_BYTES_MAX, LIVE_FRAME_RECORDS_MAX};
use felix_wire::quic::CongestionControl;
use serde::{Deserialize, Serialize};

use super::values::{CoreList, FsyncMode, Kind, LogFormat, QueuePolicy, SettingType, Size};

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setting {
    /// The name in the file. The flag is the same with `-` for `_`.
    pub key: &'static str,
    /// Name in the environment.
    pub env: &'static str,
    /// What it does, for `--help`.
    pub help: &'static str,
    /// How a string becomes a value.
    pub kind: Kind,
}

macro_rules! settings {
    ($( $(#[doc = $doc:literal])+ $key:ident: $type:ty = $default:expr, $env:literal $(, $kind:ident)?; )+) => {
        /// The settings as given, before they are checked against each other.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct Settings {
            $( $(#[doc = $doc])+ pub $key: $type, )+
        }

        impl Default for Settings {
            fn default() -> Settings {
                Settings { $( $key: $default, )+ }
            }
        }

        /// The table, in the order in which `config print` shows it.
        pub(crate) const SETTINGS: &[Setting] = &[
            $( Setting {
                key: stringify!($key),
                env: $env,
                help: concat!($($doc),+),
                // The row's own kind, if it has one.
                kind: [$(Kind::$kind,)? <$type as SettingType>::KIND][0],
            }, )+
        ];
    };
}

const MIB: u64 = 1 << 20;

settings! {
    /// Listen address for clients (QUIC). `[::]` accepts both IPv6 and IPv4.
    quic_bind: SocketAddr = SocketAddr::from(([0u16; 8], 5_000)), "FELIX_QUIC_BIND";
    /// Address of `/metrics`, `/live` and `/ready` (HTTP, no authentication).
    metrics_bind: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 8_080)), "FELIX_BROKER_METRICS_BIND";
    /// CPUs to serve on, such as `0,2-3`; `auto` takes every CPU the process may use, and `physical` one for each physical core.
    cores: CoreList = CoreList::Auto, "FELIX_CORES";
    /// Pin each core's thread to its CPU.
    pin: bool = true, "FELIX_PIN";
    /// How long an idle core polls for work before it sleeps. 0 sleeps at once.
    spin_us: u64 = 50, "FELIX_SPIN_US";
    /// Memory budget, excluding log buffers. 0 uses three quarters of the machine's or cgroup's memory.
    memory: Size = Size(0), "FELIX_MEMORY";
    /// Memory for the records, requests and responses in flight to and from clients. 0 takes what the other shares leave.
    client_memory: Size = Size(0), "FELIX_CLIENT_MEMORY";
    /// Percentage of each core's memory for replay buffers.
    ring_memory_percent: u64 = 25, "FELIX_RING_MEMORY_PERCENT";
    /// Replay buffer memory per core. 0 uses `ring_memory_percent`.
    ring_memory: Size = Size(0), "FELIX_RING_MEMORY";
    /// Percentage of each core's memory for cache values, and for keys and counters under `memory_only`.
    cache_memory_percent: u64 = 15, "FELIX_CACHE_MEMORY_PERCENT";
    /// Percentage of each core's memory for durable cache and counter keys. Commit state gets a quarter as much.
    key_memory_percent: u64 = 20, "FELIX_KEY_MEMORY_PERCENT";
    /// Percentage of each core's memory for the claims, attempts and dead letters of consumer groups.
    group_memory_percent: u64 = 10, "FELIX_GROUP_MEMORY_PERCENT";
    /// Percentage of each core's memory for the keys of a pass over a compacted stream. A pass always gets 50 MiB.
    compaction_memory_percent: u64 = 10, "FELIX_COMPACTION_MEMORY_PERCENT";
    /// Shards to place on a core before trying the next. 0 spreads them evenly.
    shards_per_core: u64 = 0, "FELIX_SHARDS_PER_CORE";
    /// When a shard is full, drop publishes that request no ack instead of applying backpressure.
    shed: bool = false, "FELIX_SHED";
    /// Directory for the broker's data. Required unless `storage_dir` or `memory_only` is set.
    data_dir: Option<String> = None, "FELIX_DATA_DIR", Path;
    /// Run without a disk: caches and counters are lost at every restart, and durable streams are refused.
    memory_only: bool = false, "FELIX_MEMORY_ONLY";
    /// Comma-separated log directories, one per drive. The default is `log` under `data_dir`.
    storage_dir: Option<String> = None, "FELIX_DURABLE_STORAGE_DIR", Paths;
    /// When a publish to a durable stream is acknowledged: synced (`on_commit`) or only written (`periodic`, `none`).
    fsync: FsyncMode = FsyncMode::OnCommit, "FELIX_DURABLE_FSYNC_MODE";
    /// Time between syncs when `fsync` is `periodic`.
    fsync_interval_ms: u64 = 250, "FELIX_DURABLE_FSYNC_INTERVAL_MS";
    /// Maximum size of a log segment.
    segment_bytes: Size = Size(256 * MIB), "FELIX_DURABLE_SEGMENT_BYTES";
    /// Size of each of the four commit files that absorb a core's small writes.
    commit_slot_bytes: Size = Size(64 * MIB), "FELIX_COMMIT_SLOT_BYTES";
    /// Bytes in flight per core and drive before publishes wait. A core's buffers use twice this plus 32MiB.
    log_memory: Size = Size(64 * MIB), "FELIX_LOG_MEMORY";
    /// Refuse to start if durable storage cannot use io_uring, instead of using slower helper threads.
    require_io_uring: bool = false, "FELIX_REQUIRE_IO_URING";
    /// Size limit per shard for streams that set none. 0 is unlimited.
    retention_bytes: Size = Size(0), "FELIX_DURABLE_RETENTION_BYTES";
    /// Age limit for streams that set none. 0 is unlimited.
    retention_seconds: u64 = 0, "FELIX_DURABLE_RETENTION_SECONDS";
    /// How often to apply retention.
    retention_check_ms: u64 = 60_000, "FELIX_DURABLE_RETENTION_CHECK_MS";
    /// Directory that keeps the history of every durable stream without a tier of its own. Brokers must share it.
    offload_dir: Option<String> = None, "FELIX_DURABLE_OFFLOAD_DIR", Path;
    /// File (TOML) that defines named object stores for `--tier` and backups.
    offload_stores: Option<String> = None, "FELIX_OFFLOAD_STORES", Path;
    /// How long a record of a tiered stream waits for its segment to be sealed before it is uploaded anyway.
    offload_after_ms: u64 = 3_600_000, "FELIX_OFFLOAD_AFTER_MS";
    /// Memory for objects that were read from stores, for the whole broker. It is in addition to `memory`.
    offload_cache: Size = Size(256 * MIB), "FELIX_OFFLOAD_CACHE";
    /// Size of the objects that are uploaded. Readers download them whole.
    offload_object_bytes: Size = Size(4 * MIB), "FELIX_OFFLOAD_OBJECT_BYTES";
    /// The most memory for uploads to each store. It is in addition to `memory`.
    offload_memory: Size = Size(256 * MIB), "FELIX_OFFLOAD_MEMORY";
    /// Compaction I/O rate per core, quadrupled when compaction falls far behind. 0 disables compaction.
    compaction_bytes_per_sec: Size = Size(64 * MIB), "FELIX_STORAGE_COMPACTION_BYTES_PER_SEC";
    /// Rate per core at which new and rebuilt replicas are filled, on top of live writes. 0 is unlimited. Without it,
    /// they use idle capacity.
    rebuild_bytes_per_sec: Option<Size> = None, "FELIX_STORAGE_REBUILD_BYTES_PER_SEC";
    /// Rate per core at which logs are read in the background to find damage. 0 disables this scrub.
    scrub_bytes_per_sec: Size = Size(4 * MIB), "FELIX_STORAGE_SCRUB_BYTES_PER_SEC";
    /// The scrub runs faster if that is needed to verify every log within this time. 0 keeps it at its rate.
    scrub_period_seconds: u64 = 604_800, "FELIX_STORAGE_SCRUB_PERIOD_SECONDS";
    /// How long a start waits for the drive of a volume to be mounted.
    storage_wait_seconds: u64 = 90, "FELIX_STORAGE_WAIT_SECONDS";
    /// Reject durable writes when a drive has less free space than this; resume at twice as much.
    disk_low: Size = Size(1_024 * MIB), "FELIX_DISK_LOW";
    /// How long a consumer has to acknowledge a record before it is redelivered.
    group_visibility_timeout_ms: u64 = 30_000, "FELIX_GROUP_VISIBILITY_TIMEOUT_MS";
    /// Longest visibility timeout, extension or nack delay that a consumer may request.
    group_max_visibility_ms: u64 = 43_200_000, "FELIX_GROUP_MAX_VISIBILITY_MS";
    /// Delivery attempts before a record becomes a dead letter.
    group_max_attempts: u64 = 5, "FELIX_GROUP_MAX_ATTEMPTS";
    /// Maximum unacknowledged records per group and shard.
    group_max_in_flight: u64 = 10_000, "FELIX_GROUP_MAX_IN_FLIGHT";
    /// Longest time a poll may wait for its first record.
    group_max_wait_ms: u64 = 30_000, "FELIX_GROUP_MAX_WAIT_MS";
    /// Delete a group from a shard on which it has been unused this long, unless it has its own settings. 0 never does.
    group_expiry_seconds: u64 = 0, "FELIX_GROUP_EXPIRY_SECONDS";
    /// Once ready, write the bound addresses to this JSON file (atomically, mode 0600).
    ready_file: Option<String> = None, "FELIX_READY_FILE", Path;

    /// Certificate chain (PEM). Without one a certificate is generated, on loopback only.
    tls_cert: Option<String> = None, "FELIX_TLS_CERT", Path;
    /// Private key of the certificate (PEM).
    tls_key: Option<String> = None, "FELIX_TLS_KEY", Path;
    /// Refuse to start without `tls_cert` and `tls_key`.
    tls_require_cert: bool = false, "FELIX_TLS_REQUIRE_CERT";
    /// File to write the generated certificate to, so that clients can trust it.
    tls_cert_export: Option<String> = None, "FELIX_TLS_CERT_EXPORT", Path;
    /// Require clients to present a certificate from this CA (PEM).
    tls_client_ca: Option<String> = None, "FELIX_TLS_CLIENT_CA", Path;
    /// Accept a token only with a client certificate that names its principal. A joined broker uses the cluster's CA.
    tls_client_cert_bind_subject: bool = false, "FELIX_TLS_CLIENT_CERT_BIND_SUBJECT";

    /// Listen address for other brokers (QUIC). It is bound only if `peer_cert` is set.
    peer_bind: SocketAddr = SocketAddr::from(([0u16; 8], 5_001)), "FELIX_INTERNAL_BIND";
    /// Certificate chain (PEM) shown to other brokers. Its DNS name must be the node id.
    peer_cert: Option<String> = None, "FELIX_INTERNAL_TLS_CERT", Path;
    /// Private key of the peer certificate (PEM).
    peer_key: Option<String> = None, "FELIX_INTERNAL_TLS_KEY", Path;
    /// Certificate authority (PEM) that issues the peer certificates, and no others.
    peer_ca: Option<String> = None, "FELIX_INTERNAL_TLS_CA", Path;

    /// Listen address for Kafka clients (TCP), such as `[::]:9092`. Unset, there is no Kafka listener.
    kafka_listen: Option<SocketAddr> = None, "FELIX_KAFKA_LISTEN";
    /// Address advertised to Kafka clients (`host:port`). The default is the bound address.
    kafka_advertise_addr: Option<String> = None, "FELIX_KAFKA_ADVERTISE_ADDR";
    /// Encrypt Kafka connections with `tls_cert`.
    kafka_tls: bool = true, "FELIX_KAFKA_TLS";
    /// Let Kafka clients that do not log in read and write every stream of this tenant.
    kafka_anonymous_tenant: Option<String> = None, "FELIX_KAFKA_ANONYMOUS_TENANT";
    /// Namespace of Kafka topic names without a dot.
    kafka_default_namespace: Option<String> = None, "FELIX_KAFKA_DEFAULT_NAMESPACE";
    /// Create a topic when a Kafka client with `stream.manage` first uses it. Needs `kafka_admin` on felix-ctrl.
    kafka_auto_create_topics: bool = false, "FELIX_KAFKA_AUTO_CREATE_TOPICS";
    /// Partitions of a topic that is created on first use, or without a count. Kafka's `num.partitions`.
    kafka_default_partitions: u64 = 1, "FELIX_KAFKA_DEFAULT_PARTITIONS";
    /// How long an empty Kafka group waits for further members before it assigns partitions.
    kafka_initial_rebalance_delay_ms: u64 = 3_000, "FELIX_KAFKA_INITIAL_REBALANCE_DELAY_MS";
    /// Let topics work with fewer replicas than their replication factor and `min.insync.replicas`. For development.
    kafka_allow_fewer_replicas: bool = false, "FELIX_KAFKA_ALLOW_FEWER_REPLICAS";
    /// Maximum Kafka connections to the broker.
    kafka_max_connections: u64 = 1_024, "FELIX_KAFKA_MAX_CONNECTIONS";
    /// Maximum Kafka connections per client address on each core.
    kafka_max_connections_per_ip: u64 = 128, "FELIX_KAFKA_MAX_CONNECTIONS_PER_IP";
    /// How long a new Kafka connection has to log in.
    kafka_auth_timeout_ms: u64 = 10_000, "FELIX_KAFKA_AUTH_TIMEOUT_MS";

    /// File with a token from `felix node invite`. It replaces the node id, control plane, token and certificate settings.
    join_token_file: Option<String> = None, "FELIX_JOIN_TOKEN_FILE", Path;
    /// Comma-separated addresses of the control plane, `http://` or `https://`. Required without a join token.
    controlplane_url: Option<String> = None, "FELIX_CONTROLPLANE_URL";
    /// Certificate authority to trust for the control plane (PEM) instead of the system's.
    controlplane_ca: Option<String> = None, "FELIX_CONTROLPLANE_CA", Path;
    /// How often to poll the control plane for catalog changes.
    controlplane_sync_interval_ms: u64 = 2_000, "FELIX_CONTROLPLANE_SYNC_INTERVAL_MS";

    /// Name of this node: 1 to 253 of `a-z 0-9 - . _`. Required without a join token, and the same at every start.
    node_id: Option<String> = None, "FELIX_NODE_ID";
    /// Id of a cluster that may take over this broker's logs after their catalog was lost.
    adopt_cluster: Option<String> = None, "FELIX_ADOPT_CLUSTER";
    /// Ids of volumes that are lost for good, separated by commas; their shards restart empty.
    accept_lost_volume: Option<String> = None, "FELIX_ACCEPT_LOST_VOLUME", List;
    /// Address advertised to other brokers (`ip:port`). The default is the bound `peer_bind` address.
    node_advertise_addr: Option<String> = None, "FELIX_NODE_ADVERTISE_ADDR";
    /// Address advertised to clients (`host:port`). The default is the bound address that faces the control plane.
    client_advertise_addr: Option<String> = None, "FELIX_CLIENT_ADVERTISE_ADDR";
    /// Failure domain of this node.
    node_zone: Option<String> = None, "FELIX_NODE_ZONE";
    /// Region of this node.
    region_id: String = "local".to_owned(), "FELIX_REGION_ID";
    /// Token for the control plane.
    node_token: Option<String> = None, "FELIX_NODE_TOKEN";
    /// File with the control plane token; reread when it changes.
    node_token_file: Option<String> = None, "FELIX_NODE_TOKEN_FILE", Path;

    /// Largest frame payload accepted.
    max_frame_bytes: Size = Size(16 * MIB), "FELIX_MAX_FRAME_BYTES";
    /// Largest frame payload before a stream has authenticated.
    preauth_max_frame_bytes: Size = Size(64 << 10), "FELIX_PREAUTH_MAX_FRAME_BYTES";
    /// Maximum QUIC streams per connection before it authenticates.
    preauth_max_streams_per_conn: u64 = 16, "FELIX_PREAUTH_MAX_STREAMS_PER_CONN";
    /// Maximum QUIC streams per authenticated connection. The allowance starts at 64 and grows with use.
    max_streams_per_conn: u64 = 1_024, "FELIX_MAX_STREAMS_PER_CONN";
    /// How long a new connection has to authenticate.
    auth_timeout_ms: u64 = 10_000, "FELIX_AUTH_TIMEOUT_MS";
    /// Maximum client connections to the broker. Unless it is set, the broker derives it from its memory at startup.
    max_client_connections: u64 = 8_192, "FELIX_MAX_CLIENT_CONNECTIONS";
    /// Maximum connections per client address on each core.
    max_connections_per_ip: u64 = 512, "FELIX_MAX_CONNECTIONS_PER_IP";

    /// How long a publish waits for room in a full shard before it is rejected.
    publish_queue_wait_ms: u64 = 2_000, "FELIX_PUBLISH_QUEUE_WAIT_MS";
    /// How long a publish waits for a stalled disk before it fails with an unknown outcome.
    publish_confirm_wait_ms: u64 = 60_000, "FELIX_PUBLISH_CONFIRM_WAIT_MS";
    /// Store the subject of the publisher's token with each record that this broker writes.
    record_publishers: bool = false, "FELIX_RECORD_PUBLISHERS";
    /// Maximum unacknowledged publishes per QUIC stream.
    publish_window: u64 = 256, "FELIX_BROKER_PUBLISH_WINDOW";
    /// Receive window per QUIC stream, which also limits the requests it can queue.
    stream_recv_window: Size = Size(4 * MIB), "FELIX_BROKER_PUB_STREAM_RECV_WINDOW";
    /// Receive window of one authenticated connection.
    conn_recv_window: Size = Size(16 * MIB), "FELIX_BROKER_PUB_CONN_RECV_WINDOW";
    /// Unacknowledged bytes sent on a connection, before its window grows. Setting only this fixes the window.
    conn_send_window: Size = Size(MIB), "FELIX_CONN_SEND_WINDOW";
    /// Memory per core by which send windows grow for distant clients. 0 keeps them at `conn_send_window`.
    send_window_memory: Size = Size(32 * MIB), "FELIX_SEND_WINDOW_MEMORY";

    /// Maximum records per frame sent to a live subscriber.
    event_batch_max_events: u64 = LIVE_FRAME_RECORDS_MAX.into(), "FELIX_EVENT_BATCH_MAX_EVENTS";
    /// Maximum bytes per frame sent to a live subscriber. A larger record is sent alone.
    event_batch_max_bytes: Size = Size(LIVE_FRAME_BYTES_MAX as u64), "FELIX_EVENT_BATCH_MAX_BYTES";
    /// Default length of a subscriber's queue, in frames.
    subscriber_queue_capacity: u64 = 512, "FELIX_SUBSCRIBER_QUEUE_CAPACITY";
    /// Largest queue a subscriber may ask for, in frames.
    subscriber_queue_max: u64 = 4_096, "FELIX_SUBSCRIBER_QUEUE_MAX";
    /// What to do when a subscriber's queue is full: `block`, `drop_new` or `drop_old`.
    sub_queue_policy: QueuePolicy = QueuePolicy::DropNew, "FELIX_SUB_QUEUE_POLICY";
    /// Maximum subscriptions and watches per connection.
    max_subscriptions_per_conn: u64 = 4_096, "FELIX_MAX_SUBSCRIPTIONS_PER_CONN";
    /// Maximum subscriptions and watches on the broker, one for each shard. Unless it is set, it follows from memory too.
    max_subscriptions_total: u64 = 16_384, "FELIX_MAX_SUBSCRIPTIONS_TOTAL";
    /// Bytes an in-memory shard keeps for replay.
    replay_ring_max_bytes: Size = Size(64 * MIB), "FELIX_REPLAY_RING_MAX_BYTES";
    /// Records an in-memory shard keeps for replay.
    replay_ring_max_records: u64 = 1_024, "FELIX_REPLAY_RING_MAX_RECORDS";

    /// Maximum tenants with their own metric label; the rest share `_overflow`.
    tenant_metrics_max: u64 = 100, "FELIX_TENANT_METRICS_MAX";
    /// Streams and caches with metrics of their own; the rest share one label.
    stream_metrics_max: u64 = 500, "FELIX_STREAM_METRICS_MAX";
    /// URL of an OTLP/HTTP collector for the spans of sampled records. The default is `OTEL_EXPORTER_OTLP_ENDPOINT`.
    trace_endpoint: Option<String> = None, "FELIX_TRACE_ENDPOINT";
    /// Spans that one client may cause per second on each core; a tenant may cause ten times as many. 0 disables spans.
    trace_client_spans_per_sec: u64 = 1_000, "FELIX_TRACE_CLIENT_SPANS_PER_SEC";

    /// Send buffer to request for each UDP socket; the kernel may cap it.
    udp_send_buffer: Size = Size(8 * MIB), "FELIX_UDP_SEND_BUFFER";
    /// Receive buffer to request for each UDP socket; the kernel may cap it.
    udp_recv_buffer: Size = Size(8 * MIB), "FELIX_UDP_RECV_BUFFER";
    /// Largest datagram that path discovery tries, in bytes.
    mtu_upper_bound: u64 = 8_900, "FELIX_MTU_UPPER_BOUND", Size;
    /// Datagram size before path MTU discovery.
    initial_mtu: u64 = 1_200, "FELIX_INITIAL_MTU", Size;
    /// Largest datagram that clients may send.
    max_udp_payload: u64 = 8_900, "FELIX_MAX_UDP_PAYLOAD", Size;
    /// Congestion controller for what the broker sends: `cubic` or `bbr`.
    congestion_control: CongestionControl = CongestionControl::Cubic, "FELIX_CONGESTION_CONTROL";
    /// Keep-alive interval on idle connections. 0 disables keep-alives.
    keepalive_ms: u64 = 2_000, "FELIX_KEEPALIVE_MS";
    /// Close a connection after this long without a packet.
    max_idle_timeout_ms: u64 = 6_000, "FELIX_MAX_IDLE_TIMEOUT_MS";

    /// How long to keep accepting connections, while reporting not ready, after a shutdown signal.
    shutdown_predrain_ms: u64 = 0, "FELIX_SHUTDOWN_PREDRAIN_MS";
    /// How long to wait for requests in flight at shutdown.
    shutdown_drain_timeout_ms: u64 = 25_000, "FELIX_SHUTDOWN_DRAIN_TIMEOUT_MS";
    /// Format of the log on standard error: `text` or `json`.
    log_format: LogFormat = LogFormat::Text, "FELIX_LOG_FORMAT";
    /// Log level (`off`, `error`, `warn`, `info`, `debug`, `trace`) or a filter such as `info,felix=debug`.
    log_level: String = "info".to_owned(), "FELIX_LOG_LEVEL", LogLevel;
}
