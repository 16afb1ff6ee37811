//! Merges the configuration layers: flags override the environment, then the file, then the defaults.
//! Scope: per process, once at start. The environment and the file's text are arguments: nothing here reads the process.
//! Invariants: an unknown key in the file is an error; an unknown `FELIX_*` variable is a warning; an empty variable
//! counts as unset.
//! Not here: which values go together (`check`).

use felix_process::input::is_unlimited;
use felix_process::input::settings::{Parser, cores_warning, from_toml, is_typo, nearest};
use felix_wire::text::excerpt;
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};

use super::settings::{SETTINGS, Setting, Settings};
use super::{Config, ConfigError, Origin};

/// The file that was read, if any.
pub(crate) struct FileText<'a> {
    pub path: &'a str,
    pub text: &'a str,
}

/// Where `load` takes values from.
#[derive(Default)]
pub(crate) struct Sources<'a> {
    pub file: Option<FileText<'a>>,
    /// Variables of the process; only `HOME` and `FELIX_*` are used.
    pub environment: Vec<(String, String)>,
    /// (key, value) of each flag given.
    pub flags: Vec<(&'static str, String)>,
}

/// Variables with our prefix that are not settings: they name the configuration file, or set other binaries' log
/// filters.
const KNOWN_OTHERS: &[&str] = &[
    super::CONFIG_ENV,
    "FELIX_AUTH_TENANT",
    "FELIX_AUTH_TOKEN",
    "FELIX_AUTH_TOKEN_FILE",
    "FELIX_BIN_DIR",
    "FELIX_BROKERS",
    "FELIX_CA_FILE",
    "FELIX_CONTEXT",
    "FELIX_CONTEXT_DIR",
    "FELIX_DEV_FILE",
    "FELIX_EXCHANGE_TOKEN_TTL_SECONDS",
    "FELIX_NAMESPACE",
    "FELIX_REGION_BRIDGES",
    "FELIX_SERVER_NAME",
];
/// The prefixes of further such variables: the control plane's settings, and those that others use to reach it.
const FAMILIES_OF_OTHERS: &[&str] =
    &["FELIX_BOOTSTRAP_", "FELIX_CONTROLPLANE_", "FELIX_NODE_EXPIRY_", "FELIX_SHARD_"];

/// Log files are sized in blocks.
const BLOCK_BYTES: u64 = 4_096;
/// Unknown keys listed in one error.
const UNKNOWN_KEYS_MAX: usize = 8;

/// Name of the layer of defaults in `Origin` look-ups.
const DEFAULTS: &str = "default";
const ENVIRONMENT: &str = "environment";
const FLAGS: &str = "flag";

/// Merges the sources.
///
/// # Errors
/// A file that is not TOML, has an unknown key, or any value of the wrong type.
pub(crate) fn load(sources: Sources<'_>) -> Result<Config, ConfigError> {
    let home = sources.environment.iter().find(|(name, _)| name == "HOME");
    let mut parser = Parser { home: home.map(|(_, path)| path.as_str()), warnings: Vec::new() };
    let mut figment = Figment::from(Layer {
        name: DEFAULTS.to_owned(),
        values: Value::serialize(Settings::default()).map_err(|e| ConfigError::invalid(DEFAULTS, &e))?,
    });
    if let Some(file) = &sources.file {
        figment = figment.merge(file_layer(file, &mut parser)?);
    }
    figment = figment.merge(environment_layer(&sources.environment, &mut parser)?);
    figment = figment.merge(flag_layer(&sources.flags, &mut parser)?);
    let mut settings: Settings = figment.extract().map_err(|e| wrong_value(&e))?;
    // Decimal sizes such as 100MB are rarely whole blocks.
    for size in [&mut settings.segment_bytes.0, &mut settings.commit_slot_bytes.0] {
        *size = size.checked_next_multiple_of(BLOCK_BYTES).unwrap_or(*size);
    }
    let is_set = |key| figment.find_metadata(key).is_some_and(|metadata| metadata.name != DEFAULTS);
    if is_set("conn_send_window") && !is_set("send_window_memory") {
        settings.send_window_memory.0 = 0;
    }
    let origins = SETTINGS.iter().map(|s| origin(&figment, s)).collect();
    Ok(Config { settings, origins, warnings: parser.warnings })
}

fn file_layer(file: &FileText<'_>, parser: &mut Parser<'_>) -> Result<Layer, ConfigError> {
    let bad = |reason: String| ConfigError::File { path: file.path.to_owned(), reason };
    let table: toml::Table = from_toml(file.text).map_err(bad)?;
    let name = format!("file {}", file.path);
    let mut values = Dict::new();
    let mut unknown = Vec::new();
    for (key, value) in &table {
        if let Some(setting) = SETTINGS.iter().find(|s| s.key == key) {
            values.insert(key.clone(), value_of(parser, setting, value, &name)?);
        } else if unknown.len() < UNKNOWN_KEYS_MAX {
            let key = excerpt(key);
            unknown.push(match nearest(&key, SETTINGS.iter().map(|s| s.key)) {
                Some(near) => format!("unknown key `{key}`; did you mean `{near}`?"),
                None => format!("unknown key `{key}`"),
            });
        }
    }
    if !unknown.is_empty() {
        return Err(bad(unknown.join("; ")));
    }
    Ok(Layer { name, values: values.into() })
}

/// Whether the variable belongs to another binary, rather than being a typo for a broker setting.
fn is_of_others(name: &str) -> bool {
    FAMILIES_OF_OTHERS.iter().any(|family| name.starts_with(family))
        && !is_typo(name, SETTINGS.iter().map(|s| s.env))
}

/// The variable that an unknown one was probably meant to be. Users guess it from the key, which may differ.
fn intended_variable(name: &str) -> Option<&'static str> {
    let by_key = SETTINGS.iter().find(|s| name.strip_prefix("FELIX_") == Some(&s.key.to_ascii_uppercase()));
    by_key.map(|s| s.env).or_else(|| nearest(name, SETTINGS.iter().map(|s| s.env)))
}

fn environment_layer(variables: &[(String, String)], parser: &mut Parser<'_>) -> Result<Layer, ConfigError> {
    let mut values = Dict::new();
    for (name, text) in variables.iter().filter(|(name, _)| name.starts_with("FELIX_")) {
        match SETTINGS.iter().find(|s| s.env == name) {
            Some(_) if text.is_empty() => {}
            Some(setting) => {
                values
                    .insert(setting.key.to_owned(), value_of(parser, setting, &text.as_str().into(), name)?);
            }
            None if KNOWN_OTHERS.contains(&name.as_str()) => {}
            None if is_of_others(name) => {}
            None => parser.warnings.push(match intended_variable(name) {
                Some(near) => format!("environment variable {name} is not known; did you mean {near}?"),
                None => format!("environment variable {name} is not known"),
            }),
        }
    }
    Ok(Layer { name: ENVIRONMENT.to_owned(), values: values.into() })
}

fn flag_layer(flags: &[(&'static str, String)], parser: &mut Parser<'_>) -> Result<Layer, ConfigError> {
    let mut values = Dict::new();
    for (key, text) in flags {
        let setting = SETTINGS.iter().find(|s| s.key == *key).ok_or_else(|| ConfigError::Value {
            origin: FLAGS.to_owned(),
            reason: format!("`{key}` is not a setting"),
        })?;
        values.insert((*key).to_owned(), value_of(parser, setting, &text.as_str().into(), &setting.flag())?);
    }
    Ok(Layer { name: FLAGS.to_owned(), values: values.into() })
}

fn value_of(
    parser: &mut Parser<'_>,
    setting: &Setting,
    value: &toml::Value,
    origin: &str,
) -> Result<Value, ConfigError> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    match setting.key {
        "retention_bytes" | "retention_seconds" if is_unlimited(&text) => return Ok(Value::from(0_u64)),
        "cores" => parser.warnings.extend(cores_warning(&text)),
        _ => {}
    }
    let origin = format!("{origin}: {}", setting.key);
    let parsed =
        parser.parse(setting.key, setting.kind, value).map_err(|e| ConfigError::invalid(&origin, &e))?;
    Value::serialize(parsed).map_err(|e| ConfigError::invalid(&origin, &e))
}

fn origin(figment: &Figment, setting: &Setting) -> Origin {
    match figment.find_metadata(setting.key).map(|m| m.name.as_ref()) {
        Some(FLAGS) => Origin::Flag,
        Some(ENVIRONMENT) => Origin::Environment,
        Some(name) if name != DEFAULTS => Origin::File(name.trim_start_matches("file ").to_owned()),
        _ => Origin::Default,
    }
}

fn wrong_value(error: &figment::Error) -> ConfigError {
    let key = error.path.join(".");
    let setting = SETTINGS.iter().find(|s| s.key == key);
    let origin = match (error.metadata.as_ref().map(|m| m.name.as_ref()), setting) {
        (Some(FLAGS), Some(s)) => s.flag(),
        (Some(ENVIRONMENT), Some(s)) => s.env.to_owned(),
        (Some(name), _) => format!("{name}: {key}"),
        (None, _) => key,
    };
    ConfigError::Value { origin, reason: error.kind.to_string() }
}

impl Setting {
    /// Its flag, with the dashes.
    pub(crate) fn flag(&self) -> String {
        format!("--{}", self.key.replace('_', "-"))
    }
}

/// One source of values, by the name that `origin` recognises.
struct Layer {
    name: String,
    values: Value,
}

impl Provider for Layer {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.name.clone())
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        let values = self.values.clone().into_dict().unwrap_or_default();
        Ok(Map::from([(Profile::Default, values)]))
    }
}
