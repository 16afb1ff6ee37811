//! The process's settings and their origins. Precedence: flag, environment, file, the cluster's value, default.
//! Owns: names, defaults, validation. Invariants: an unknown key in the file is an error that names the nearest one; an
//! unknown `FELIX_*` variable is a warning, since brokers read theirs from the same environment.
//! Not here: what the settings do.

mod flags;
mod production;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use felix_wire::input::cluster::INSTANCE_KEYS;
use felix_wire::input::settings::{Kind, Parser, from_toml, nearest};
use felix_wire::input::{excerpt, read_text};
use figment::Figment;
use figment::providers::Serialized;
use serde::{Deserialize, Serialize};

pub use flags::Flags;
pub use validate::ConfigError;

/// Where rows are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum StorageBackend {
    /// In memory; lost when the process exits.
    Memory,
    /// On disk, under `data_dir`.
    Sled,
    /// Under `data_dir`, replicated among the instances.
    Raft,
    /// In the database at `postgres_url`.
    Postgres,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    Text,
    Json,
}

/// Every setting. Durations are milliseconds or seconds as the name says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The default is loopback, or every address with TLS or `plaintext`.
    pub bind: SocketAddr,
    pub metrics_bind: SocketAddr,
    /// The directory of the sled store; required unless the backend is memory.
    pub data_dir: Option<PathBuf>,
    /// Absent: see [`Config::backend`].
    pub storage_backend: Option<StorageBackend>,
    /// Written with the bound addresses once every listener is up.
    pub ready_file: Option<PathBuf>,
    /// Development: only loopback binds are allowed.
    pub dev: bool,
    pub region_id: String,
    pub log_format: LogFormat,
    /// A tracing filter: `info`, `felix_ctrl=debug`, ...
    pub log_level: String,
    pub bootstrap_enabled: bool,
    pub bootstrap_bind: SocketAddr,
    pub bootstrap_token: Option<String>,
    pub bootstrap_token_previous: Option<String>,
    /// Development tokens; loopback bind only.
    pub bootstrap_dev_tokens: bool,
    pub token_ttl_seconds: u64,
    pub heartbeat_interval_ms: u64,
    pub expiry_timeout_ms: u64,
    /// The default and the minimum are a quarter of the expiry.
    pub regrant_margin_ms: Option<u64>,
    pub expiry_sweep_interval_ms: u64,
    pub reconcile_interval_ms: u64,
    pub shard_restore_after_ms: u64,
    pub shard_restore_stall_ms: u64,
    pub balance_delay_ms: u64,
    /// `source>destination` pairs, separated by commas.
    pub region_bridges: Option<String>,
    pub changes_limit: u64,
    pub change_retention_rows: u64,
    /// How long to keep serving after a signal while reporting not ready. The default is 5000, or 0 in development.
    pub shutdown_predrain_ms: Option<u64>,
    /// How long requests in flight then have to finish.
    pub shutdown_drain_timeout_ms: u64,
    pub peer_bind: Option<SocketAddr>,
    pub advertise_host: Option<String>,
    pub tls_cert: Option<PathBuf>,
    pub tls_key: Option<PathBuf>,
    pub tls_auto: bool,
    /// The API without TLS, and the bootstrap API, may listen on other addresses than loopback.
    pub plaintext: bool,
    pub require_catalog: bool,
    pub tls_names: Option<String>,
    pub certificate_ttl_seconds: u64,
    pub store_key_file: Option<PathBuf>,
    pub join_token_file: Option<PathBuf>,
    pub postgres_url: Option<String>,
    pub postgres_ca: Option<PathBuf>,
    pub refresh_token_ttl_seconds: u64,
    pub token_requests_per_second: u64,
    pub delegate_unbound_tokens: bool,
    pub skip_client_probes: bool,
    pub kafka_admin: bool,
    pub gateway_url: Option<String>,
    pub oidc_allowed_algorithms: String,
    pub oidc_allow_private_addresses: bool,
    pub oidc_ca: Option<PathBuf>,
    pub oidc_proxy: Option<String>,
    pub kubernetes_release: Option<String>,
    pub kubernetes_url: String,
    pub kubernetes_account_dir: PathBuf,
    /// The cluster-wide settings that a flag, a variable or the file sets, even if to the default.
    #[serde(skip)]
    pub overrides: BTreeSet<String>,
}

/// Names the configuration file when `--config` is absent.
const CONFIG_ENV: &str = "FELIX_CONTROLPLANE_CONFIG";
/// Each setting's key, environment variable and syntax. The flag is the key with dashes.
const SETTINGS: &[(&str, &str, Kind)] = &[
    ("bind", "FELIX_CONTROLPLANE_BIND", Kind::Address),
    ("metrics_bind", "FELIX_CONTROLPLANE_METRICS_BIND", Kind::Address),
    ("data_dir", "FELIX_CONTROLPLANE_DATA_DIR", Kind::Path),
    (
        "storage_backend",
        "FELIX_CONTROLPLANE_STORAGE_BACKEND",
        Kind::Choice(&["memory", "sled", "raft", "postgres"]),
    ),
    ("ready_file", "FELIX_CONTROLPLANE_READY_FILE", Kind::Path),
    ("dev", "FELIX_CONTROLPLANE_DEV", Kind::Switch),
    ("region_id", "FELIX_REGION_ID", Kind::Text),
    ("log_format", "FELIX_LOG_FORMAT", Kind::Choice(&["text", "json"])),
    ("log_level", "FELIX_LOG_LEVEL", Kind::LogLevel),
    ("bootstrap_enabled", "FELIX_BOOTSTRAP_ENABLED", Kind::Switch),
    ("bootstrap_bind", "FELIX_BOOTSTRAP_BIND_ADDR", Kind::Address),
    ("bootstrap_token", "FELIX_BOOTSTRAP_TOKEN", Kind::Text),
    ("bootstrap_token_previous", "FELIX_BOOTSTRAP_TOKEN_PREVIOUS", Kind::Text),
    ("bootstrap_dev_tokens", "FELIX_BOOTSTRAP_DEV_TOKENS", Kind::Switch),
    ("token_ttl_seconds", "FELIX_EXCHANGE_TOKEN_TTL_SECONDS", Kind::Number),
    ("heartbeat_interval_ms", "FELIX_NODE_HEARTBEAT_INTERVAL_MS", Kind::Number),
    ("expiry_timeout_ms", "FELIX_NODE_EXPIRY_TIMEOUT_MS", Kind::Number),
    ("regrant_margin_ms", "FELIX_NODE_REGRANT_MARGIN_MS", Kind::Number),
    ("expiry_sweep_interval_ms", "FELIX_NODE_EXPIRY_SWEEP_INTERVAL_MS", Kind::Number),
    ("reconcile_interval_ms", "FELIX_SHARD_RECONCILE_INTERVAL_MS", Kind::Number),
    ("shard_restore_after_ms", "FELIX_SHARD_RESTORE_AFTER_MS", Kind::Number),
    ("shard_restore_stall_ms", "FELIX_SHARD_RESTORE_STALL_MS", Kind::Number),
    ("balance_delay_ms", "FELIX_BALANCE_DELAY_MS", Kind::Number),
    ("region_bridges", "FELIX_REGION_BRIDGES", Kind::List),
    ("changes_limit", "FELIX_CONTROLPLANE_CHANGES_LIMIT", Kind::Number),
    ("change_retention_rows", "FELIX_CONTROLPLANE_CHANGE_RETENTION_MAX_ROWS", Kind::Number),
    ("shutdown_predrain_ms", "FELIX_SHUTDOWN_PREDRAIN_MS", Kind::Number),
    ("shutdown_drain_timeout_ms", "FELIX_SHUTDOWN_DRAIN_TIMEOUT_MS", Kind::Number),
    ("peer_bind", "FELIX_CONTROLPLANE_PEER_BIND", Kind::Address),
    ("advertise_host", "FELIX_CONTROLPLANE_ADVERTISE_HOST", Kind::Text),
    ("tls_cert", "FELIX_CONTROLPLANE_TLS_CERT", Kind::Path),
    ("tls_key", "FELIX_CONTROLPLANE_TLS_KEY", Kind::Path),
    ("require_catalog", "FELIX_CONTROLPLANE_REQUIRE_CATALOG", Kind::Switch),
    ("tls_auto", "FELIX_CONTROLPLANE_TLS_AUTO", Kind::Switch),
    ("plaintext", "FELIX_CONTROLPLANE_PLAINTEXT", Kind::Switch),
    ("tls_names", "FELIX_CONTROLPLANE_TLS_NAMES", Kind::List),
    ("certificate_ttl_seconds", "FELIX_CERTIFICATE_TTL_SECONDS", Kind::Number),
    ("store_key_file", "FELIX_CONTROLPLANE_STORE_KEY_FILE", Kind::Path),
    ("join_token_file", "FELIX_CONTROLPLANE_JOIN_TOKEN_FILE", Kind::Path),
    ("postgres_url", "FELIX_CONTROLPLANE_POSTGRES_URL", Kind::Text),
    ("postgres_ca", "FELIX_CONTROLPLANE_POSTGRES_CA", Kind::Path),
    ("refresh_token_ttl_seconds", "FELIX_REFRESH_TOKEN_TTL_SECONDS", Kind::Number),
    ("token_requests_per_second", "FELIX_CONTROLPLANE_TOKEN_REQUESTS_PER_SECOND", Kind::Number),
    ("delegate_unbound_tokens", "FELIX_CONTROLPLANE_DELEGATE_UNBOUND_TOKENS", Kind::Switch),
    ("skip_client_probes", "FELIX_CONTROLPLANE_SKIP_CLIENT_PROBES", Kind::Switch),
    ("kafka_admin", "FELIX_CONTROLPLANE_KAFKA_ADMIN", Kind::Switch),
    ("gateway_url", "FELIX_CONTROLPLANE_GATEWAY_URL", Kind::Text),
    ("oidc_allowed_algorithms", "FELIX_CONTROLPLANE_OIDC_ALLOWED_ALGORITHMS", Kind::List),
    ("oidc_allow_private_addresses", "FELIX_CONTROLPLANE_OIDC_ALLOW_PRIVATE_ADDRESSES", Kind::Switch),
    ("oidc_ca", "FELIX_CONTROLPLANE_OIDC_CA", Kind::Path),
    ("oidc_proxy", "FELIX_CONTROLPLANE_OIDC_PROXY", Kind::Text),
    ("kubernetes_release", "FELIX_CONTROLPLANE_KUBERNETES_RELEASE", Kind::Text),
    ("kubernetes_url", "FELIX_CONTROLPLANE_KUBERNETES_URL", Kind::Text),
    ("kubernetes_account_dir", "FELIX_CONTROLPLANE_KUBERNETES_ACCOUNT_DIR", Kind::Path),
];
/// Keys whose values are never printed.
const SECRETS: [&str; 4] = ["bootstrap_token", "bootstrap_token_previous", "postgres_url", "oidc_proxy"];

impl Default for Config {
    fn default() -> Config {
        Config {
            bind: SocketAddr::from(([127, 0, 0, 1], 8443)),
            metrics_bind: SocketAddr::from(([127, 0, 0, 1], 8080)),
            data_dir: None,
            storage_backend: None,
            ready_file: None,
            dev: false,
            region_id: "local".to_owned(),
            log_format: LogFormat::Text,
            log_level: "info".to_owned(),
            bootstrap_enabled: false,
            bootstrap_bind: SocketAddr::from(([127, 0, 0, 1], 9095)),
            bootstrap_token: None,
            bootstrap_token_previous: None,
            bootstrap_dev_tokens: false,
            token_ttl_seconds: 900,
            heartbeat_interval_ms: 5_000,
            expiry_timeout_ms: 15_000,
            regrant_margin_ms: None,
            expiry_sweep_interval_ms: 2_000,
            reconcile_interval_ms: 5_000,
            shard_restore_after_ms: 300_000,
            shard_restore_stall_ms: 120_000,
            balance_delay_ms: 5_000,
            region_bridges: None,
            changes_limit: 1_000,
            change_retention_rows: 10_000,
            shutdown_predrain_ms: None,
            shutdown_drain_timeout_ms: 25_000,
            peer_bind: None,
            advertise_host: None,
            tls_cert: None,
            tls_key: None,
            tls_auto: false,
            plaintext: false,
            require_catalog: false,
            tls_names: None,
            certificate_ttl_seconds: 604_800,
            store_key_file: None,
            join_token_file: None,
            postgres_url: None,
            postgres_ca: None,
            refresh_token_ttl_seconds: 86_400,
            token_requests_per_second: 20,
            delegate_unbound_tokens: false,
            skip_client_probes: false,
            kafka_admin: false,
            gateway_url: None,
            oidc_allowed_algorithms: "ES256,RS256".to_owned(),
            oidc_allow_private_addresses: false,
            oidc_ca: None,
            oidc_proxy: None,
            kubernetes_release: None,
            kubernetes_url: "https://kubernetes.default.svc".to_owned(),
            kubernetes_account_dir: "/var/run/secrets/kubernetes.io/serviceaccount".into(),
            overrides: BTreeSet::new(),
        }
    }
}

/// The settings, and where each came from.
#[derive(Debug)]
pub struct Loaded {
    pub config: Config,
    /// Warnings, one line each.
    pub warnings: Vec<String>,
    origins: BTreeMap<&'static str, String>,
}

/// Reads all sources. `environment` is what `std::env::vars` gives.
pub fn load(
    flags: &Flags,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Loaded, ConfigError> {
    let environment: BTreeMap<String, String> =
        environment.into_iter().filter(|(_, value)| !value.is_empty()).collect();
    let path = flags.config.clone().or_else(|| environment.get(CONFIG_ENV).map(PathBuf::from));
    let file = path.as_deref().map(read_file).transpose()?.unwrap_or_default();
    let path = path.unwrap_or_default();
    let flags = toml::Table::try_from(flags)
        .map_err(|error| ConfigError::Setting { origin: "flag".to_owned(), reason: error.to_string() })?;
    let mut parser = Parser {
        home: environment.get("HOME").map(String::as_str),
        warnings: unknown_variables(&environment),
    };
    let mut figment = Figment::from(Serialized::defaults(Config::default()));
    let mut origins = BTreeMap::new();
    for &(key, variable, kind) in SETTINGS {
        let (value, origin) = if let Some(value) = flags.get(key) {
            if SECRETS.contains(&key) {
                parser
                    .warnings
                    .push(format!("other users can see {key} in the process list; prefer {variable}"));
            }
            (value.clone(), format!("flag --{}", key.replace('_', "-")))
        } else if let Some(text) = environment.get(variable) {
            (text.as_str().into(), format!("environment {variable}"))
        } else if let Some(value) = file.get(key) {
            (value.clone(), format!("file {}", path.display()))
        } else {
            origins.insert(key, "default".to_owned());
            continue;
        };
        let value = parser
            .parse(key, kind, &value)
            .map_err(|reason| ConfigError::Setting { origin: format!("{origin}: {key}"), reason })?;
        figment = figment.merge((key, value));
        origins.insert(key, origin);
    }
    let mut config: Config = figment.extract().map_err(|e| ConfigError::Value(Box::new(e)))?;
    config
        .overrides
        .extend(INSTANCE_KEYS.into_iter().filter(|key| origins[key] != "default").map(str::to_owned));
    if origins["bind"] == "default" && !config.dev && (config.serves_tls() || config.plaintext) {
        config.bind.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    validate::check(&config)?;
    Ok(Loaded { config, warnings: parser.warnings, origins })
}

impl Loaded {
    /// One `key = value` line per setting, optionally with its origin. Secrets are shown as `"***"`.
    pub fn print(&self, with_origin: bool) -> String {
        let values = serde_json::json!(self.config);
        let mut text = String::new();
        for key in keys() {
            let value = match values.get(key).filter(|value| !value.is_null()) {
                Some(_) if SECRETS.contains(&key) => "\"***\"".to_owned(),
                Some(serde_json::Value::String(text)) => toml::Value::from(text.as_str()).to_string(),
                Some(value) => value.to_string(),
                None => "# unset".to_owned(),
            };
            let line = match (value.starts_with('#'), with_origin) {
                (true, _) => format!("# {key} is unset"),
                (false, false) => format!("{key} = {value}"),
                (false, true) => format!("{key} = {value}  # {}", self.origins[key]),
            };
            text.push_str(&line);
            text.push('\n');
        }
        text
    }
}

fn keys() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|(key, ..)| *key)
}

/// Reads the configuration file and rejects unknown keys.
fn read_file(path: &Path) -> Result<toml::Table, ConfigError> {
    let invalid = |error: String| ConfigError::File { path: path.to_owned(), error };
    let text = read_text(path).map_err(|error| invalid(error.to_string()))?;
    let table: toml::Table = from_toml(&text).map_err(invalid)?;
    for key in table.keys() {
        if !keys().any(|known| known == key) {
            let nearest = nearest(key, keys());
            return Err(ConfigError::UnknownKey { path: path.to_owned(), key: excerpt(key), nearest });
        }
    }
    Ok(table)
}

/// Other binaries' variables that share our prefix.
const OF_OTHERS: [&str; 5] = [
    "FELIX_CONTROLPLANE_URL",
    "FELIX_CONTROLPLANE_CA",
    "FELIX_CONTROLPLANE_SYNC_INTERVAL_MS",
    "FELIX_CONTROLPLANE_TOKEN",
    "FELIX_CONTROLPLANE_TOKEN_FILE",
];

/// Warns about variables that have a control-plane prefix but name no setting.
fn unknown_variables(environment: &BTreeMap<String, String>) -> Vec<String> {
    let known = || SETTINGS.iter().map(|(_, variable, _)| *variable).chain([CONFIG_ENV]);
    let ours = ["FELIX_CONTROLPLANE_", "FELIX_BOOTSTRAP_"];
    environment
        .keys()
        .filter(|name| ours.iter().any(|family| name.starts_with(family)) && !known().any(|k| k == *name))
        // How brokers and the command line reach the control plane.
        .filter(|name| !OF_OTHERS.contains(&name.as_str()))
        .map(|name| match nearest(name, known()) {
            Some(nearest) => format!("{name} is not a setting; did you mean {nearest}?"),
            None => format!("{name} is not a setting"),
        })
        .collect()
}

#[cfg(test)]
mod tests;
