//! Parses the cluster-wide settings. The CLI reads the files that they name, and the control plane gets the contents.
//! Invariants: no error repeats a secret.

use std::collections::BTreeMap;
use std::path::{Path, absolute};

use serde_json::{Value, json};

use super::settings::{from_toml, nearest};
use super::{boolean, choice};
use felix_control::{RegionBridges, STORES_MAX, StoreDefinition};
use felix_wire::text::{excerpt, read_pem, read_text};

/// The settings that define stores, which brokers use.
pub const STORE_KEYS: [&str; 3] = ["backup_dir", "offload_dir", "offload_stores"];
/// The settings that the control plane's instances use.
pub const INSTANCE_KEYS: [&str; 5] =
    ["oidc_allow_private_addresses", "oidc_allowed_algorithms", "oidc_ca", "oidc_proxy", "region_bridges"];
/// Every broker reads the stores again with each revocation.
const VALUE_BYTES_MAX: usize = 256 << 10;
const ALGORITHMS: [&str; 8] = ["ES256", "ES384", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512"];

/// The names of all cluster-wide settings.
pub fn keys() -> impl Iterator<Item = &'static str> {
    STORE_KEYS.into_iter().chain(INSTANCE_KEYS)
}

/// # Errors
/// `key` is not a cluster-wide setting.
pub fn check_key(key: &str) -> Result<(), String> {
    if keys().any(|known| known == key) {
        return Ok(());
    }
    let advice = match nearest(key, keys()) {
        Some(near) => format!("did you mean `{near}`?"),
        None => format!("these are: {}", Vec::from_iter(keys()).join(", ")),
    };
    Err(format!("`{}` is not a cluster-wide setting; {advice}", excerpt(key)))
}

/// Converts a value from a command line to the one that the control plane takes.
///
/// # Errors
/// As [`canonical`], or a file cannot be read.
pub fn from_argument(key: &str, text: &str) -> Result<Value, String> {
    let value = match key {
        "offload_stores" => json!(read_stores(Path::new(text))?),
        "oidc_ca" => read_certificates(Path::new(text))
            .map_err(|why| format!("{key} {}: {why}", excerpt(text)))?
            .into(),
        _ => text.into(),
    };
    canonical(key, &value).map(|_| value)
}

/// Checks a value, and returns the text to store.
///
/// # Errors
/// Names the setting and what is wrong.
pub fn canonical(key: &str, value: &Value) -> Result<String, String> {
    check_key(key)?;
    let text = match (key, value) {
        ("offload_stores", _) => canonical_stores(value),
        (_, Value::String(text)) => canonical_text(key, text.trim()),
        (_, Value::Bool(_)) => canonical_text(key, &value.to_string()),
        _ => Err("expected a string".to_owned()),
    };
    match text.map_err(|why| format!("{key}: {why}"))? {
        text if text.len() > VALUE_BYTES_MAX => Err(format!("{key}: the value is larger than 256 KiB")),
        text => Ok(text),
    }
}

fn canonical_text(key: &str, text: &str) -> Result<String, String> {
    match key {
        _ if text.is_empty() => Err("the value is empty; remove a setting with `felix cluster unset`".into()),
        "backup_dir" | "offload_dir" => {
            let store = StoreDefinition::in_directory(text);
            check_shared(key, &store).map(|()| store.location()).map_err(str::to_owned)
        }
        "oidc_allow_private_addresses" => Ok(boolean(text)?.to_string()),
        "oidc_allowed_algorithms" => {
            let names = text.split(',').map(|name| choice(name.trim(), &ALGORITHMS));
            Ok(names.collect::<Result<Vec<_>, _>>()?.join(","))
        }
        "oidc_ca" => certificates_in(text),
        "oidc_proxy" if text.starts_with("http://") || text.starts_with("https://") => Ok(text.to_owned()),
        "oidc_proxy" => Err("expected an http:// or https:// URL".to_owned()),
        _ => {
            text.parse::<RegionBridges>().map_err(|why| format!("{why:.200}"))?;
            let bridges = text.split(',').filter(|bridge| !bridge.trim().is_empty());
            let bridges = bridges.map(|bridge| Vec::from_iter(bridge.split('>').map(str::trim)).join(">"));
            Ok(Vec::from_iter(bridges).join(","))
        }
    }
}

fn canonical_stores(value: &Value) -> Result<String, String> {
    let stores = value.as_object().filter(|stores| (1..=STORES_MAX).contains(&stores.len()));
    for (name, store) in stores.ok_or_else(|| format!("expected an object with 1 to {STORES_MAX} stores"))? {
        let invalid = |why: &str| format!("store `{}`: {why:.400}", excerpt(name));
        let store =
            Some(store).filter(|store| store.is_object()).ok_or_else(|| invalid("expected an object"))?;
        let store = serde_json::from_value(store.clone()).map_err(|error| invalid(&error.to_string()))?;
        check_shared(name, &store).map_err(invalid)?;
    }
    Ok(value.to_string())
}

/// Checks a definition that must mean the same on every machine.
fn check_shared(name: &str, store: &StoreDefinition) -> Result<(), &'static str> {
    store.check(name)?;
    // Brokers run on Linux, even if this program does not.
    match store.directory.as_ref().map(|dir| dir.to_string_lossy()) {
        Some(dir) if !dir.starts_with('/') || dir.contains(char::is_control) => {
            Err("expected an absolute path, which all brokers share")
        }
        _ if store.ca_file.is_some() => Err("pass the contents of `ca_file` as `ca`"),
        _ if store.service_account_file.is_some() => {
            Err("pass the contents of `service_account_file` as `service_account_key`")
        }
        _ => Ok(()),
    }
}

/// Reads an `offload_stores` file and the files that it names. Relative paths start at its directory.
///
/// # Errors
/// Names the file, the store and what is wrong.
pub fn read_stores(file: &Path) -> Result<BTreeMap<String, StoreDefinition>, String> {
    let text = read_text(file).map_err(|error| error.to_string());
    text.and_then(|text| parse_stores(&text, file.parent().unwrap_or(Path::new(""))))
        .map_err(|why| format!("offload_stores {}: {why}", file.display()))
}

/// [`read_stores`] for the text of a file in the directory `base`.
///
/// # Errors
/// Names the store and what is wrong.
pub fn parse_stores(text: &str, base: &Path) -> Result<BTreeMap<String, StoreDefinition>, String> {
    let mut stores: BTreeMap<String, StoreDefinition> =
        from_toml(text).map_err(|why| match why.contains("expected struct") {
            true => "each store needs a heading, such as [archive], above its settings".to_owned(),
            false => why,
        })?;
    if !(1..=STORES_MAX).contains(&stores.len()) {
        return Err(format!("it must define 1 to {STORES_MAX} stores"));
    }
    for (name, store) in &mut stores {
        resolve(name, store, base).map_err(|why| format!("store `{}`: {why}", excerpt(name)))?;
    }
    Ok(stores)
}

fn resolve(name: &str, store: &mut StoreDefinition, base: &Path) -> Result<(), String> {
    if store.directory.as_ref().is_some_and(|dir| dir.starts_with("~")) {
        return Err("`~` is not expanded; use an absolute path".to_owned());
    }
    store.check(name)?;
    if let Some(dir) = store.directory.as_mut().filter(|dir| !dir.has_root()) {
        *dir = absolute(base.join(&dir)).map_err(|error| error.to_string())?;
    }
    if let Some(file) = store.ca_file.take().map(|file| base.join(file)) {
        store.ca =
            Some(read_certificates(&file).map_err(|why| format!("ca_file {}: {why}", file.display()))?);
    }
    if let Some(file) = store.service_account_file.take() {
        // The value is not repeated, because it may be the key itself.
        let key = read_text(base.join(file))
            .map_err(|error| format!("cannot read `service_account_file`: {error}"))?;
        store.service_account_key = Some(key);
    }
    Ok(store.check(name)?)
}

/// The certificates in a PEM file.
///
/// # Errors
/// The file is unreadable, or has no certificate.
pub fn read_certificates(path: &Path) -> Result<String, String> {
    certificates_in(&String::from_utf8_lossy(&read_pem(path).map_err(|error| error.to_string())?))
}

/// Leaves out everything else, because a bundle may also hold a private key.
fn certificates_in(pem: &str) -> Result<String, String> {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = pem.split_inclusive(END).filter(|block| block.ends_with(END));
    let blocks = blocks.filter_map(|block| block.get(block.find("-----BEGIN CERTIFICATE-----")?..));
    match Vec::from_iter(blocks).join("\n") {
        text if text.is_empty() => Err("it contains no PEM certificate".to_owned()),
        text => Ok(text + "\n"),
    }
}
