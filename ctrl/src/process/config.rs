//! The process's settings and their origins. Precedence: flag, environment, file, the cluster's value, default.
//! Owns: names, defaults, validation. Invariants: an unknown key in the file is an error that names the nearest one; an
//! unknown `FELIX_*` variable is a warning, since brokers read theirs from the same environment.
//! Not here: what the settings do.

mod flags;
mod production;
mod settings;
mod validate;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use felix_process::input::cluster::INSTANCE_KEYS;
use felix_process::input::settings::{Parser, from_toml, nearest};
use felix_wire::text::{excerpt, read_text};
use figment::Figment;
use figment::providers::Serialized;
use serde::{Deserialize, Serialize};

pub use flags::Flags;
pub use settings::Config;
use settings::{SETTINGS, Setting};
pub use validate::ConfigError;

/// Where rows are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    Text,
    Json,
}

/// Names the configuration file when `--config` is absent.
const CONFIG_ENV: &str = "FELIX_CONTROLPLANE_CONFIG";
/// Keys whose values are never printed.
const SECRETS: [&str; 4] = ["bootstrap_token", "bootstrap_token_previous", "postgres_url", "oidc_proxy"];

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
    let mut parser = Parser {
        home: environment.get("HOME").map(String::as_str),
        warnings: unknown_variables(&environment),
    };
    let mut figment = Figment::from(Serialized::defaults(Config::default()));
    let mut origins = BTreeMap::new();
    for &Setting { key, variable, kind, .. } in SETTINGS {
        let (value, origin) = if let Some(value) = flags.values.get(key) {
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
    SETTINGS.iter().map(|setting| setting.key)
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
    let known = || SETTINGS.iter().map(|setting| setting.variable).chain([CONFIG_ENV]);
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
