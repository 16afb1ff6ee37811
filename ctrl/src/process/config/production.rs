//! The settings for stores, TLS and several instances: which go together, and what follows from them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use felix_control::Instance;
use felix_process::input::cluster::read_certificates;
use felix_wire::text::excerpt;
use jsonwebtoken::Algorithm;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};

use super::{Config, StorageBackend};
use crate::access::vault::Vault;
use crate::catalog::cluster_settings::{InstanceSettings, comparable};
use crate::process::plane::Settings;
use crate::store::PostgresSettings;

/// Half of the lifetime must leave time to renew and reload.
const CERTIFICATE_TTL_S: std::ops::RangeInclusive<u64> = 10..=365 * 86_400;

/// The settings that must not change when another instance takes over, and that name no file and no secret.
const SHARED: [&str; 18] = [
    "region_id",
    "region_bridges",
    "token_ttl_seconds",
    "refresh_token_ttl_seconds",
    "certificate_ttl_seconds",
    "heartbeat_interval_ms",
    "expiry_timeout_ms",
    "regrant_margin_ms",
    "shard_restore_after_ms",
    "shard_restore_stall_ms",
    "token_requests_per_second",
    "delegate_unbound_tokens",
    "kafka_admin",
    "skip_client_probes",
    "gateway_url",
    "oidc_allowed_algorithms",
    "oidc_allow_private_addresses",
    "tls_names",
];

pub(super) fn check(config: &Config) -> Result<(), String> {
    use StorageBackend::{Memory, Postgres, Raft, Sled};
    let (backend, has_directory) = (config.backend(), config.data_dir.is_some());
    let is_wildcard = |addr: SocketAddr| addr.ip().is_unspecified() && config.advertise_host.is_none();
    let is_url = |text: &str, schemes: &[&str]| {
        reqwest::Url::parse(text).is_ok_and(|url| schemes.contains(&url.scheme()))
    };
    let problems = [
        (backend == Sled && !has_directory, "set data_dir, or set storage_backend = \"memory\""),
        (
            backend == Memory && has_directory,
            "storage_backend = \"memory\" uses no data_dir; set only one of them",
        ),
        (
            backend == Raft && (!has_directory || config.peer_bind.is_none()),
            "a Raft member needs data_dir and peer_bind",
        ),
        (
            backend == Postgres && has_directory,
            "PostgreSQL needs no data_dir; move an existing catalog with a backup, and unset it",
        ),
        (
            (backend == Postgres) != config.postgres_url.is_some(),
            "postgres_url and storage_backend = \"postgres\" go together",
        ),
        (backend != Raft && config.join_token_file.is_some(), "join_token_file is only for Raft members"),
        (config.tls_cert.is_some() != config.tls_key.is_some(), "tls_cert and tls_key must be set together"),
        (config.peer_bind.is_some_and(is_wildcard), "peer_bind is a wildcard address, so set advertise_host"),
        (
            matches!(backend, Raft | Postgres)
                && config.bootstrap_listener().is_some_and(|addr| !addr.ip().is_loopback()),
            "with Raft or PostgreSQL, bootstrap_bind must be a loopback address",
        ),
        (
            !CERTIFICATE_TTL_S.contains(&config.certificate_ttl_seconds),
            "certificate_ttl_seconds must be 10 seconds to 365 days",
        ),
        (
            config
                .gateway_url
                .as_ref()
                .is_some_and(|url| !is_url(url, &["http", "https"]) || url.contains(['@', ';'])),
            "gateway_url must be an http:// or https:// URL",
        ),
        (
            config.oidc_proxy.as_ref().is_some_and(|url| !is_url(url, &["http", "https"])),
            "oidc_proxy must be an http:// or https:// URL",
        ),
        (!is_url(&config.kubernetes_url, &["https"]), "kubernetes_url must be an https:// URL"),
        (
            config.oidc_algorithms().is_none(),
            "oidc_allowed_algorithms: choose from ES256, ES384, RS256, RS384, RS512, PS256, PS384 and PS512",
        ),
    ];
    if let Some((_, problem)) = problems.iter().find(|(applies, _)| *applies) {
        return Err((*problem).to_owned());
    }
    match config.certificate_names().iter().find(|name| ServerName::try_from(name.as_str()).is_err()) {
        Some(name) => Err(format!(
            "advertise_host or tls_names: `{}` is not a DNS name or an IP address",
            excerpt(name)
        )),
        None => Ok(()),
    }
}

impl Config {
    /// The store that is set, or else the one that the other settings imply. A `data_dir` of a Raft member overrides sled.
    pub fn backend(&self) -> StorageBackend {
        self.storage_backend.unwrap_or(match (&self.postgres_url, &self.join_token_file) {
            (Some(_), _) => StorageBackend::Postgres,
            (_, Some(_)) => StorageBackend::Raft,
            _ => StorageBackend::Sled,
        })
    }

    /// Whether the settings suit a Raft member.
    pub(super) fn takes_members(&self) -> bool {
        self.store_folder().is_some()
            && self.peer_bind.is_some()
            && self.bootstrap_listener().is_none_or(|addr| addr.ip().is_loopback())
    }

    pub(super) fn shared_settings(&self) -> BTreeMap<String, Value> {
        let (values, defaults) = (json!(self), json!(Config::default()));
        SHARED
            .iter()
            .filter(|key| values[key] != defaults[key] || self.overrides.contains(**key))
            .map(|key| ((*key).to_owned(), values[key].clone()))
            .collect()
    }

    /// What the instances compare. Their `tls_names` may differ, and so may the paths of their files.
    pub(super) fn instance_settings(&self) -> InstanceSettings {
        let mut values = json!(self);
        values["oidc_ca"] =
            json!(self.oidc_ca.as_ref().map(|path| read_certificates(path).unwrap_or_else(|why| why)));
        let keys = SHARED.into_iter().filter(|key| *key != "tls_names").chain(["oidc_ca", "oidc_proxy"]);
        let text = |key: &str| match &values[key] {
            Value::Null => String::new(),
            Value::String(text) => comparable(key, text),
            other => other.to_string(),
        };
        InstanceSettings {
            values: keys.map(|key| (key.to_owned(), text(key))).collect(),
            overrides: self.overrides.clone(),
        }
    }

    pub(crate) fn postgres(&self) -> Option<PostgresSettings> {
        self.postgres_url.clone().map(|url| PostgresSettings { url, ca_file: self.postgres_ca.clone() })
    }

    /// [`Config::settings`] with the store key.
    pub(crate) fn settings_with_key(&self) -> Result<Settings, String> {
        Ok(Settings { vault: Vault::read(self.store_key_file.as_deref())?, ..self.settings() })
    }

    pub(crate) fn serves_tls(&self) -> bool {
        self.tls_auto || self.tls_cert.is_some() || self.join_token_file.is_some()
    }

    /// The URLs of an instance with these bound addresses.
    pub fn instance(&self, api: SocketAddr, peers: Option<SocketAddr>) -> Instance {
        let host = |addr: SocketAddr| match self
            .advertise_host
            .as_deref()
            .map(|host| (host, host.parse::<IpAddr>()))
        {
            Some((_, Ok(ip))) => SocketAddr::new(ip, addr.port()).to_string(),
            Some((name, _)) => format!("{name}:{}", addr.port()),
            None => addr.to_string(),
        };
        let api = match peers {
            Some(peers) if api.ip().is_unspecified() => SocketAddr::new(peers.ip(), api.port()),
            _ => api,
        };
        Instance {
            url: format!("{}://{}", if self.serves_tls() { "https" } else { "http" }, host(api)),
            peer_url: peers.map(|addr| format!("https://{}", host(addr))).unwrap_or_default(),
        }
    }

    /// The names in the instance's own certificate.
    pub(crate) fn certificate_names(&self) -> Vec<String> {
        let bound =
            self.peer_bind.iter().chain([&self.bind]).map(SocketAddr::ip).filter(|ip| !ip.is_unspecified());
        let listed = self
            .tls_names
            .iter()
            .flat_map(|names| names.split(','))
            .map(str::trim)
            .filter(|name| !name.is_empty());
        let named = listed.chain(self.advertise_host.as_deref()).chain(["localhost", "127.0.0.1", "::1"]);
        let mut names = Vec::from_iter(named.map(str::to_owned).chain(bound.map(|ip| ip.to_string())));
        names.sort();
        names.dedup();
        names
    }

    /// `None` if one of them is unknown or symmetric.
    pub(super) fn oidc_algorithms(&self) -> Option<Vec<Algorithm>> {
        let parse = |name: &str| name.parse().ok().filter(|_| !name.starts_with("HS") && name != "EdDSA");
        self.oidc_allowed_algorithms.split(',').map(|name| parse(name.trim())).collect()
    }
}
