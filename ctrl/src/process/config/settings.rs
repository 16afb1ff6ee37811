//! Every setting, declared once: its help, key, type, default, environment variable and syntax.
//! The flag is the key with dashes. Durations are milliseconds or seconds, as the key says.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use felix_process::input::settings::Kind;
use serde::{Deserialize, Serialize};

use super::{LogFormat, StorageBackend};

/// One row of the table.
pub(super) struct Setting {
    pub key: &'static str,
    pub variable: &'static str,
    pub help: &'static str,
    pub kind: Kind,
    /// The placeholder in `--help`, if it is not that of `kind`.
    pub value_name: Option<&'static str>,
}

macro_rules! settings {
    ($(
        #[doc = $help:literal]
        $key:ident: $type:ty = $default:expr, $variable:literal, $kind:ident $(($choices:expr))? $(, $name:literal)?;
    )+) => {
        /// The value of every setting.
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct Config {
            $( #[doc = $help] pub $key: $type, )+
            /// The cluster-wide settings that a flag, a variable or the file sets, even if to the default.
            #[serde(skip)]
            pub overrides: BTreeSet<String>,
        }

        impl Default for Config {
            fn default() -> Config {
                Config { $( $key: $default, )+ overrides: BTreeSet::new() }
            }
        }

        /// The table, in the order in which `--help` and `config print` show it.
        pub(super) const SETTINGS: &[Setting] = &[$(
            Setting {
                key: stringify!($key),
                variable: $variable,
                help: $help,
                kind: Kind::$kind $(($choices))?,
                value_name: [$(Some($name),)? None][0],
            },
        )+];
    };
}

settings! {
    /// Listen address of the REST API. The default is loopback, or every address with TLS or --plaintext
    bind: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 8443)), "FELIX_CONTROLPLANE_BIND", Address;
    /// Listen address for metrics and health probes (HTTP, no authentication)
    metrics_bind: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 8080)), "FELIX_CONTROLPLANE_METRICS_BIND", Address;
    /// Directory that stores the catalog
    data_dir: Option<PathBuf> = None, "FELIX_CONTROLPLANE_DATA_DIR", Path, "DIR";
    /// Where to store the catalog: in memory, under --data-dir (sled, or raft to replicate it) or at --postgres-url
    storage_backend: Option<StorageBackend> = None, "FELIX_CONTROLPLANE_STORAGE_BACKEND", Choice(&["memory", "sled", "raft", "postgres"]), "BACKEND";
    /// Write the bound addresses to this file once listening
    ready_file: Option<PathBuf> = None, "FELIX_CONTROLPLANE_READY_FILE", Path, "FILE";
    /// Development mode: bind only to loopback and shut down without delay
    dev: bool = false, "FELIX_CONTROLPLANE_DEV", Switch;
    /// Region of this control plane
    region_id: String = "local".to_owned(), "FELIX_REGION_ID", Text, "NAME";
    /// Log format
    log_format: LogFormat = LogFormat::Text, "FELIX_LOG_FORMAT", Choice(&["text", "json"]), "FORMAT";
    /// Log level (off, error, warn, info, debug, trace) or a filter such as `info,felix_ctrl=debug`
    log_level: String = "info".to_owned(), "FELIX_LOG_LEVEL", LogLevel;
    /// Serve the bootstrap API, which initializes tenants
    bootstrap_enabled: bool = false, "FELIX_BOOTSTRAP_ENABLED", Switch;
    /// Listen address of the bootstrap API
    bootstrap_bind: SocketAddr = SocketAddr::from(([127, 0, 0, 1], 9095)), "FELIX_BOOTSTRAP_BIND_ADDR", Address;
    /// Secret for the bootstrap API. Other users can see flags, so prefer `FELIX_BOOTSTRAP_TOKEN`
    bootstrap_token: Option<String> = None, "FELIX_BOOTSTRAP_TOKEN", Text, "SECRET";
    /// Previous bootstrap secret, still accepted during a rotation
    bootstrap_token_previous: Option<String> = None, "FELIX_BOOTSTRAP_TOKEN_PREVIOUS", Text, "SECRET";
    /// Let the bootstrap API issue development tokens (loopback only)
    bootstrap_dev_tokens: bool = false, "FELIX_BOOTSTRAP_DEV_TOKENS", Switch;
    /// Default lifetime of issued tokens
    token_ttl_seconds: u64 = 900, "FELIX_EXCHANGE_TOKEN_TTL_SECONDS", Number;
    /// How often brokers send a heartbeat
    heartbeat_interval_ms: u64 = 5_000, "FELIX_NODE_HEARTBEAT_INTERVAL_MS", Number;
    /// Mark a broker down after this long without a heartbeat
    expiry_timeout_ms: u64 = 15_000, "FELIX_NODE_EXPIRY_TIMEOUT_MS", Number;
    /// Extra wait before reassigning a down broker's shards
    regrant_margin_ms: Option<u64> = None, "FELIX_NODE_REGRANT_MARGIN_MS", Number;
    /// How often to check for missed heartbeats
    expiry_sweep_interval_ms: u64 = 2_000, "FELIX_NODE_EXPIRY_SWEEP_INTERVAL_MS", Number;
    /// How often to assign shards that have no broker
    reconcile_interval_ms: u64 = 5_000, "FELIX_SHARD_RECONCILE_INTERVAL_MS", Number;
    /// Replace a replica whose broker has been down for this long
    shard_restore_after_ms: u64 = 300_000, "FELIX_SHARD_RESTORE_AFTER_MS", Number;
    /// Give up on a copy that makes no progress for this long
    shard_restore_stall_ms: u64 = 120_000, "FELIX_SHARD_RESTORE_STALL_MS", Number;
    /// Move no leaders or replicas to a broker for this long after it starts, except to replace another
    balance_delay_ms: u64 = 5_000, "FELIX_BALANCE_DELAY_MS", Number;
    /// Regions that may hold another region's data, such as `eu>uk,eu>ch`
    region_bridges: Option<String> = None, "FELIX_REGION_BRIDGES", List, "PAIRS";
    /// Maximum entries in one change feed response
    changes_limit: u64 = 1_000, "FELIX_CONTROLPLANE_CHANGES_LIMIT", Number;
    /// Entries kept in each change feed
    change_retention_rows: u64 = 10_000, "FELIX_CONTROLPLANE_CHANGE_RETENTION_MAX_ROWS", Number;
    /// How long to keep serving, while reporting not ready, after a shutdown signal
    shutdown_predrain_ms: Option<u64> = None, "FELIX_SHUTDOWN_PREDRAIN_MS", Number;
    /// How long to wait for requests in flight at shutdown
    shutdown_drain_timeout_ms: u64 = 25_000, "FELIX_SHUTDOWN_DRAIN_TIMEOUT_MS", Number;
    /// Listen address for joined brokers and other instances (mutual TLS)
    peer_bind: Option<SocketAddr> = None, "FELIX_CONTROLPLANE_PEER_BIND", Address;
    /// Name or address at which others reach this instance; the bound address by default
    advertise_host: Option<String> = None, "FELIX_CONTROLPLANE_ADVERTISE_HOST", Text, "HOST";
    /// Certificate chain of the API (PEM); reloaded when it changes
    tls_cert: Option<PathBuf> = None, "FELIX_CONTROLPLANE_TLS_CERT", Path, "FILE";
    /// Private key of that certificate (PEM)
    tls_key: Option<PathBuf> = None, "FELIX_CONTROLPLANE_TLS_KEY", Path, "FILE";
    /// Refuse to start on an empty store instead of creating a new cluster
    require_catalog: bool = false, "FELIX_CONTROLPLANE_REQUIRE_CATALOG", Switch;
    /// Serve the API with a certificate from the cluster's own CA
    tls_auto: bool = false, "FELIX_CONTROLPLANE_TLS_AUTO", Switch;
    /// Allow plain HTTP on other addresses than loopback, as behind a proxy that terminates TLS
    plaintext: bool = false, "FELIX_CONTROLPLANE_PLAINTEXT", Switch;
    /// More names for that certificate, such as a load balancer's
    tls_names: Option<String> = None, "FELIX_CONTROLPLANE_TLS_NAMES", List;
    /// Lifetime of the certificates of brokers and instances, which are renewed halfway
    certificate_ttl_seconds: u64 = 604_800, "FELIX_CERTIFICATE_TTL_SECONDS", Number;
    /// File with a random secret that encrypts the private keys in the catalog
    store_key_file: Option<PathBuf> = None, "FELIX_CONTROLPLANE_STORE_KEY_FILE", Path, "FILE";
    /// File with a token from `felix cluster invite`, to join a Raft group
    join_token_file: Option<PathBuf> = None, "FELIX_CONTROLPLANE_JOIN_TOKEN_FILE", Path, "FILE";
    /// Store the catalog in this PostgreSQL database
    postgres_url: Option<String> = None, "FELIX_CONTROLPLANE_POSTGRES_URL", Text, "URL";
    /// CA to trust for PostgreSQL (PEM) instead of the system's
    postgres_ca: Option<PathBuf> = None, "FELIX_CONTROLPLANE_POSTGRES_CA", Path, "FILE";
    /// How long after an exchange its token can be refreshed
    refresh_token_ttl_seconds: u64 = 86_400, "FELIX_REFRESH_TOKEN_TTL_SECONDS", Number;
    /// Exchanges, refreshes and joins allowed from one address, in bursts of five seconds' worth
    token_requests_per_second: u64 = 20, "FELIX_CONTROLPLANE_TOKEN_REQUESTS_PER_SECOND", Number;
    /// Let gateways delegate tokens that do not name them in `may_act`
    delegate_unbound_tokens: bool = false, "FELIX_CONTROLPLANE_DELEGATE_UNBOUND_TOKENS", Switch;
    /// Do not check the brokers' client addresses, for networks in which the control plane cannot reach all of them
    skip_client_probes: bool = false, "FELIX_CONTROLPLANE_SKIP_CLIENT_PROBES", Switch;
    /// Let Kafka clients create, alter and delete topics. Brokers can then do so with their clients' tokens
    kafka_admin: bool = false, "FELIX_CONTROLPLANE_KAFKA_ADMIN", Switch;
    /// The gateway through which the console reads records, as browsers reach it
    gateway_url: Option<String> = None, "FELIX_CONTROLPLANE_GATEWAY_URL", Text, "URL";
    /// Signature algorithms accepted from identity providers
    oidc_allowed_algorithms: String = "ES256,RS256".to_owned(), "FELIX_CONTROLPLANE_OIDC_ALLOWED_ALGORITHMS", List;
    /// Allow identity providers at private and loopback addresses
    oidc_allow_private_addresses: bool = false, "FELIX_CONTROLPLANE_OIDC_ALLOW_PRIVATE_ADDRESSES", Switch;
    /// Another CA to trust for identity providers (PEM)
    oidc_ca: Option<PathBuf> = None, "FELIX_CONTROLPLANE_OIDC_CA", Path, "FILE";
    /// HTTP proxy through which to reach identity providers
    oidc_proxy: Option<String> = None, "FELIX_CONTROLPLANE_OIDC_PROXY", Text, "URL";
    /// Name of the Helm release. Its pods may join, and tenants may trust service accounts
    kubernetes_release: Option<String> = None, "FELIX_CONTROLPLANE_KUBERNETES_RELEASE", Text, "NAME";
    /// Address of the Kubernetes API server
    kubernetes_url: String = "https://kubernetes.default.svc".to_owned(), "FELIX_CONTROLPLANE_KUBERNETES_URL", Text, "URL";
    /// Directory with this pod's service account: token, ca.crt and namespace
    kubernetes_account_dir: PathBuf = "/var/run/secrets/kubernetes.io/serviceaccount".into(), "FELIX_CONTROLPLANE_KUBERNETES_ACCOUNT_DIR", Path, "DIR";
}
