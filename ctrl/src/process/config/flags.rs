//! The command-line flags: one for each setting.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use felix_wire::input::socket_addr;
use serde::Serialize;

use super::{LogFormat, StorageBackend};

/// Flags as given. `load` parses the text ones, as it does environment variables.
#[derive(Clone, Debug, Default, Args, Serialize)]
pub struct Flags {
    /// Configuration file (TOML)
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// Listen address of the REST API. The default is loopback, or every address with TLS or --plaintext
    #[arg(long, global = true, value_name = "HOST:PORT", value_parser = socket_addr)]
    pub bind: Option<SocketAddr>,
    /// Listen address for metrics and health probes (HTTP, no authentication)
    #[arg(long, global = true, value_name = "HOST:PORT", value_parser = socket_addr)]
    pub metrics_bind: Option<SocketAddr>,
    /// Directory that stores the catalog
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Where to store the catalog
    #[arg(long, global = true, value_enum)]
    pub storage_backend: Option<StorageBackend>,
    /// Write the bound addresses to this file once listening
    #[arg(long, global = true, value_name = "FILE")]
    pub ready_file: Option<PathBuf>,
    /// Development mode: bind only to loopback and shut down without delay
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dev: bool,
    /// Region of this control plane
    #[arg(long, global = true, value_name = "NAME")]
    pub region_id: Option<String>,
    /// Log format
    #[arg(long, global = true, value_enum)]
    pub log_format: Option<LogFormat>,
    /// Log level (off, error, warn, info, debug, trace) or a filter such as `info,felix_ctrl=debug`
    #[arg(long, global = true, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Serve the bootstrap API, which initializes tenants
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bootstrap_enabled: bool,
    /// Listen address of the bootstrap API
    #[arg(long, global = true, value_name = "HOST:PORT", value_parser = socket_addr)]
    pub bootstrap_bind: Option<SocketAddr>,
    /// Secret for the bootstrap API. Other users can see flags, so prefer `FELIX_BOOTSTRAP_TOKEN`
    #[arg(long, global = true, value_name = "SECRET")]
    pub bootstrap_token: Option<String>,
    /// Previous bootstrap secret, still accepted during a rotation
    #[arg(long, global = true, value_name = "SECRET")]
    pub bootstrap_token_previous: Option<String>,
    /// Let the bootstrap API issue development tokens (loopback only)
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bootstrap_dev_tokens: bool,
    /// Default lifetime of issued tokens
    #[arg(long, global = true, value_name = "TIME")]
    pub token_ttl_seconds: Option<String>,
    /// How often brokers send a heartbeat
    #[arg(long, global = true, value_name = "TIME")]
    pub heartbeat_interval_ms: Option<String>,
    /// Mark a broker down after this long without a heartbeat
    #[arg(long, global = true, value_name = "TIME")]
    pub expiry_timeout_ms: Option<String>,
    /// Extra wait before reassigning a down broker's shards
    #[arg(long, global = true, value_name = "TIME")]
    pub regrant_margin_ms: Option<String>,
    /// How often to check for missed heartbeats
    #[arg(long, global = true, value_name = "TIME")]
    pub expiry_sweep_interval_ms: Option<String>,
    /// How often to assign shards that have no broker
    #[arg(long, global = true, value_name = "TIME")]
    pub reconcile_interval_ms: Option<String>,
    /// Replace a replica whose broker has been down for this long
    #[arg(long, global = true, value_name = "TIME")]
    pub shard_restore_after_ms: Option<String>,
    /// Give up on a copy that makes no progress for this long
    #[arg(long, global = true, value_name = "TIME")]
    pub shard_restore_stall_ms: Option<String>,
    /// Move no leaders or replicas to a broker for this long after it starts, except to replace another
    #[arg(long, global = true, value_name = "TIME")]
    pub balance_delay_ms: Option<String>,
    /// Regions that may hold another region's data, such as `eu>uk,eu>ch`
    #[arg(long, global = true, value_name = "PAIRS")]
    pub region_bridges: Option<String>,
    /// Maximum entries in one change feed response
    #[arg(long, global = true, value_name = "NUMBER")]
    pub changes_limit: Option<String>,
    /// Entries kept in each change feed
    #[arg(long, global = true, value_name = "NUMBER")]
    pub change_retention_rows: Option<String>,
    /// How long to keep serving, while reporting not ready, after a shutdown signal
    #[arg(long, global = true, value_name = "TIME")]
    pub shutdown_predrain_ms: Option<String>,
    /// How long to wait for requests in flight at shutdown
    #[arg(long, global = true, value_name = "TIME")]
    pub shutdown_drain_timeout_ms: Option<String>,
    /// Listen address for joined brokers and other instances (mutual TLS)
    #[arg(long, global = true, value_name = "HOST:PORT", value_parser = socket_addr)]
    pub peer_bind: Option<SocketAddr>,
    /// Name or address at which others reach this instance; the bound address by default
    #[arg(long, global = true, value_name = "HOST")]
    pub advertise_host: Option<String>,
    /// Certificate chain of the API (PEM); reloaded when it changes
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of that certificate (PEM)
    #[arg(long, global = true, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Refuse to start on an empty store instead of creating a new cluster
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub require_catalog: bool,
    /// Serve the API with a certificate from the cluster's own CA
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tls_auto: bool,
    /// Allow plain HTTP on other addresses than loopback, as behind a proxy that terminates TLS
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub plaintext: bool,
    /// More names for that certificate, such as a load balancer's
    #[arg(long, global = true, value_name = "LIST")]
    pub tls_names: Option<String>,
    /// Lifetime of the certificates of brokers and instances, which are renewed halfway
    #[arg(long, global = true, value_name = "TIME")]
    pub certificate_ttl_seconds: Option<String>,
    /// File with a random secret that encrypts the private keys in the catalog
    #[arg(long, global = true, value_name = "FILE")]
    pub store_key_file: Option<PathBuf>,
    /// File with a token from `felix cluster invite`, to join a Raft group
    #[arg(long, global = true, value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// Store the catalog in this PostgreSQL database
    #[arg(long, global = true, value_name = "URL")]
    pub postgres_url: Option<String>,
    /// CA to trust for PostgreSQL (PEM) instead of the system's
    #[arg(long, global = true, value_name = "FILE")]
    pub postgres_ca: Option<PathBuf>,
    /// How long after an exchange its token can be refreshed
    #[arg(long, global = true, value_name = "TIME")]
    pub refresh_token_ttl_seconds: Option<String>,
    /// Exchanges, refreshes and joins allowed from one address, in bursts of five seconds' worth
    #[arg(long, global = true, value_name = "NUMBER")]
    pub token_requests_per_second: Option<String>,
    /// Let gateways delegate tokens that do not name them in `may_act`
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub delegate_unbound_tokens: bool,
    /// Do not check the brokers' client addresses, for networks in which the control plane cannot reach all of them
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skip_client_probes: bool,
    /// Let Kafka clients create, alter and delete topics. Brokers can then do so with their clients' tokens
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub kafka_admin: bool,
    /// The gateway through which the console reads records, as browsers reach it
    #[arg(long, global = true, value_name = "URL")]
    pub gateway_url: Option<String>,
    /// Signature algorithms accepted from identity providers
    #[arg(long, global = true, value_name = "LIST")]
    pub oidc_allowed_algorithms: Option<String>,
    /// Allow identity providers at private and loopback addresses
    #[arg(long, global = true)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub oidc_allow_private_addresses: bool,
    /// Another CA to trust for identity providers (PEM)
    #[arg(long, global = true, value_name = "FILE")]
    pub oidc_ca: Option<PathBuf>,
    /// HTTP proxy through which to reach identity providers
    #[arg(long, global = true, value_name = "URL")]
    pub oidc_proxy: Option<String>,
    /// Name of the Helm release. Its pods may join, and tenants may trust service accounts
    #[arg(long, global = true, value_name = "NAME")]
    pub kubernetes_release: Option<String>,
    /// Address of the Kubernetes API server
    #[arg(long, global = true, value_name = "URL")]
    pub kubernetes_url: Option<String>,
    /// Directory with this pod's service account: token, ca.crt and namespace
    #[arg(long, global = true, value_name = "DIR")]
    pub kubernetes_account_dir: Option<PathBuf>,
}
