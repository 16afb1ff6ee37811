//! Validates combinations of settings, and converts them to their runtime form.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use felix_control::RegionBridges;
use felix_wire::text::excerpt;

use super::{Config, StorageBackend};
use crate::access::idp::IdpSettings;
use crate::access::vault::Vault;
use crate::brokers::lease::LeaseRules;
use crate::placement::supervisor::Policy;
use crate::process::kubernetes::Kubernetes;
use crate::process::plane::{BootstrapSettings, Settings};

/// Brokers report once a second, so a shorter time would mistake a working replica for a lost one.
const RESTORE_MS_MIN: u64 = 3_000;
/// The shortest bootstrap token. A shorter one could be brute-forced.
const BOOTSTRAP_TOKEN_BYTES_MIN: usize = 16;
/// Pause between a signal and draining, for load balancers to notice.
const PREDRAIN_MS: u64 = 5_000;

/// Why the process does not start.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read {}: {error}", path.display())]
    File { path: PathBuf, error: String },
    #[error("{}: unknown key `{key}`{}", path.display(), suggestion(*nearest))]
    UnknownKey { path: PathBuf, key: String, nearest: Option<&'static str> },
    #[error("invalid setting: {0}")]
    Value(Box<figment::Error>),
    #[error("{0}")]
    Pair(String),
    #[error("{origin}: {reason}")]
    Setting { origin: String, reason: String },
}

fn suggestion(nearest: Option<&str>) -> String {
    nearest.map(|name| format!(" (did you mean `{name}`?)")).unwrap_or_default()
}

/// Rejects invalid combinations of settings.
pub(super) fn check(config: &Config) -> Result<(), ConfigError> {
    let refuse = |why: String| Err(ConfigError::Pair(why));
    if let Err(error) = tracing_subscriber::EnvFilter::try_new(&config.log_level) {
        return refuse(format!(
            "log_level `{}`: {}",
            excerpt(&config.log_level),
            excerpt(&error.to_string())
        ));
    }
    if let Some(Err(why)) = config.region_bridges.as_deref().map(str::parse::<RegionBridges>) {
        return refuse(format!("region_bridges: {why:.200}"));
    }
    if config.shard_restore_after_ms.min(config.shard_restore_stall_ms) < RESTORE_MS_MIN {
        return refuse(format!(
            "shard_restore_after_ms and shard_restore_stall_ms must be at least {RESTORE_MS_MIN}"
        ));
    }
    if config.dev {
        let binds = [("bind", config.bind), ("metrics_bind", config.metrics_bind)];
        let peers = config.peer_bind.map(|addr| ("peer_bind", addr));
        for (name, addr) in binds.into_iter().chain([("bootstrap_bind", config.bootstrap_bind)]).chain(peers)
        {
            if !addr.ip().is_loopback() {
                return refuse(format!("dev allows loopback addresses only, and {name} is {addr}"));
            }
        }
    }
    if config.bootstrap_enabled {
        let tokens = [&config.bootstrap_token, &config.bootstrap_token_previous];
        if config.bootstrap_token.is_none() {
            return refuse("bootstrap_enabled needs a bootstrap_token (FELIX_BOOTSTRAP_TOKEN)".to_owned());
        }
        if tokens.into_iter().flatten().any(|token| token.len() < BOOTSTRAP_TOKEN_BYTES_MIN) {
            return refuse(format!(
                "a bootstrap token needs at least {BOOTSTRAP_TOKEN_BYTES_MIN} characters"
            ));
        }
    }
    if config.bootstrap_dev_tokens && !config.bootstrap_bind.ip().is_loopback() {
        return refuse("bootstrap_dev_tokens needs a loopback bootstrap_bind".to_owned());
    }
    super::production::check(config).map_err(ConfigError::Pair)?;
    check_plain_http(config)?;
    check_numbers(config)
}

/// Requests carry keys and tokens, so they cross a network unencrypted only with `plaintext`.
fn check_plain_http(config: &Config) -> Result<(), ConfigError> {
    let is_open = |addr: SocketAddr| !config.plaintext && !addr.ip().to_canonical().is_loopback();
    let (key, remedy) = if !config.serves_tls() && is_open(config.bind) {
        ("bind", "set tls_auto, or tls_cert and tls_key")
    } else if config.bootstrap_listener().is_some_and(is_open) {
        ("bootstrap_bind", "use a loopback address")
    } else {
        return Ok(());
    };
    Err(ConfigError::Pair(format!(
        "{key} is not a loopback address, so secrets would cross the network unencrypted: {remedy}; \
         behind a proxy that has TLS, set plaintext"
    )))
}

fn check_numbers(config: &Config) -> Result<(), ConfigError> {
    let refuse = |why: String| Err(ConfigError::Pair(why));
    let positive = [
        ("token_ttl_seconds", config.token_ttl_seconds),
        ("heartbeat_interval_ms", config.heartbeat_interval_ms),
        ("expiry_timeout_ms", config.expiry_timeout_ms),
        ("expiry_sweep_interval_ms", config.expiry_sweep_interval_ms),
        ("reconcile_interval_ms", config.reconcile_interval_ms),
        ("changes_limit", config.changes_limit),
        ("refresh_token_ttl_seconds", config.refresh_token_ttl_seconds),
        ("token_requests_per_second", config.token_requests_per_second),
        ("change_retention_rows", config.change_retention_rows),
    ];
    if let Some((name, _)) = positive.into_iter().find(|(_, value)| *value == 0) {
        return refuse(format!("{name} must be above 0"));
    }
    // The broker stops serving a quarter of the lease before its end.
    if config.heartbeat_interval_ms.saturating_mul(2) > config.expiry_timeout_ms {
        return refuse("expiry_timeout_ms must be at least twice heartbeat_interval_ms".to_owned());
    }
    if config.regrant_margin_ms.is_some_and(|margin| margin < config.expiry_timeout_ms.div_ceil(4)) {
        return refuse("regrant_margin_ms must be at least a quarter of expiry_timeout_ms".to_owned());
    }
    if config.region_id.is_empty() {
        return refuse("region_id must not be empty".to_owned());
    }
    Ok(())
}

impl Config {
    /// The directory of the durable store, or `None` for memory and PostgreSQL.
    pub(crate) fn store_folder(&self) -> Option<PathBuf> {
        self.data_dir
            .clone()
            .filter(|_| matches!(self.backend(), StorageBackend::Sled | StorageBackend::Raft))
    }

    /// The pause between the signal and draining.
    pub(crate) fn predrain(&self) -> Duration {
        let default = if self.dev { 0 } else { PREDRAIN_MS };
        Duration::from_millis(self.shutdown_predrain_ms.unwrap_or(default))
    }

    /// How long requests in flight have to finish once draining begins.
    pub(crate) fn drain_timeout(&self) -> Duration {
        Duration::from_millis(self.shutdown_drain_timeout_ms)
    }

    /// Address of the bootstrap listener, if there is one.
    pub(crate) fn bootstrap_listener(&self) -> Option<SocketAddr> {
        self.bootstrap_enabled.then_some(self.bootstrap_bind)
    }

    /// The settings for routes and loops, without the store key.
    pub fn settings(&self) -> Settings {
        let margin = self.regrant_margin_ms.unwrap_or(self.expiry_timeout_ms.div_ceil(4));
        let bootstrap = self.bootstrap_token.clone().filter(|_| self.bootstrap_enabled);
        Settings {
            region_id: self.region_id.clone(),
            durable_storage: self.backend() != StorageBackend::Memory,
            heartbeat_interval: Duration::from_millis(self.heartbeat_interval_ms),
            lease: LeaseRules {
                expiry: Duration::from_millis(self.expiry_timeout_ms),
                margin: Duration::from_millis(margin),
            },
            sweep_interval: Duration::from_millis(self.expiry_sweep_interval_ms),
            reconcile_interval: Duration::from_millis(self.reconcile_interval_ms),
            changes_limit: usize::try_from(self.changes_limit).unwrap_or(usize::MAX),
            change_retention_rows: self.change_retention_rows,
            token_ttl: Duration::from_secs(self.token_ttl_seconds),
            moves: Policy {
                bridges: self
                    .region_bridges
                    .as_deref()
                    .and_then(|text| text.parse().ok())
                    .unwrap_or_default(),
                restore_after: Duration::from_millis(self.shard_restore_after_ms),
                stall_after: Duration::from_millis(self.shard_restore_stall_ms),
                balance_delay: Duration::from_millis(self.balance_delay_ms),
                ..Policy::default()
            },
            bootstrap: bootstrap.map(|token| BootstrapSettings {
                token,
                token_previous: self.bootstrap_token_previous.clone(),
                dev_tokens: self.bootstrap_dev_tokens,
            }),
            vault: Vault::default(),
            needs_authority: self.peer_bind.is_some() || self.serves_tls() && self.tls_cert.is_none(),
            certificate_ttl: Duration::from_secs(self.certificate_ttl_seconds),
            refresh_ttl: Duration::from_secs(self.refresh_token_ttl_seconds),
            token_requests_per_second: NonZeroU32::new(self.token_requests_per_second.min(1_000_000) as u32)
                .unwrap_or(NonZeroU32::MIN),
            kafka_admin: self.kafka_admin,
            skip_client_probes: self.skip_client_probes,
            gateway_url: self.gateway_url.as_ref().and_then(|url| url.parse().ok()),
            delegate_unbound_tokens: self.delegate_unbound_tokens,
            idp: IdpSettings {
                algorithms: self.oidc_algorithms().unwrap_or_default(),
                allow_private_addresses: self.oidc_allow_private_addresses,
                ca_file: self.oidc_ca.clone(),
                ca: None,
                proxy: self.oidc_proxy.clone(),
            },
            dev: self.dev,
            takes_members: self.takes_members(),
            shared: self.shared_settings(),
            metrics_ip: Some(self.metrics_bind.ip()).filter(|ip| !ip.is_loopback()),
            instance: self.instance_settings(),
            kubernetes: self.kubernetes_release.clone().map(|release| Kubernetes {
                release,
                url: self.kubernetes_url.trim_end_matches('/').to_owned(),
                account_dir: self.kubernetes_account_dir.clone(),
            }),
        }
    }
}
