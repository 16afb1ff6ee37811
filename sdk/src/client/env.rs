//! Client settings from the environment variables that the `felix` command reads.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::client::{Client, ClientBuilder};
use crate::error::Error;

/// The variable that names the directory of saved contexts.
pub(crate) const CONTEXT_DIR_ENV: &str = "FELIX_CONTEXT_DIR";
/// The context that `felix dev` saves, used when none is named.
pub(crate) const DEFAULT_CONTEXT: &str = "dev";

type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Client {
    /// Connects with the settings of [`ClientBuilder::from_env`].
    ///
    /// # Errors
    /// As [`ClientBuilder::from_env`] and [`ClientBuilder::connect`].
    pub async fn from_env() -> Result<Self, Error> {
        ClientBuilder::from_env()?.connect().await
    }
}

impl ClientBuilder {
    /// A builder with settings from the environment, which its methods can complete or override.
    ///
    /// | variable | setting |
    /// |---|---|
    /// | `FELIX_BROKERS` | broker addresses, separated by commas |
    /// | `FELIX_AUTH_TENANT` | tenant |
    /// | `FELIX_NAMESPACE` | namespace; `default` if unset |
    /// | `FELIX_AUTH_TOKEN`, `FELIX_AUTH_TOKEN_FILE` | the token, or a file that holds it |
    /// | `FELIX_CA_FILE` | CA certificates; the system's if unset |
    /// | `FELIX_SERVER_NAME` | see [`ClientBuilder::server_name`] |
    /// | `FELIX_DEV_FILE`, `FELIX_CONTEXT` | a ready file of `felix dev`, or a saved context, for what is not set above |
    ///
    /// If no brokers, ready file or context are named, the context saved by a running `felix dev` is used.
    ///
    /// # Errors
    /// [`Error::Config`] if the ready file or context cannot be read.
    pub fn from_env() -> Result<Self, Error> {
        from_variables(&|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    }
}

fn from_variables(variable: Variables<'_>) -> Result<ClientBuilder, Error> {
    let saved = saved_path(variable)?.as_deref().map(read_saved).transpose()?.unwrap_or_default();
    let setting = |name, field: &str| variable(name).or_else(|| saved[field].as_str().map(str::to_owned));
    let namespace = setting("FELIX_NAMESPACE", "namespace");
    let mut builder = Client::builder().namespace(namespace.as_deref().unwrap_or("default"));
    let brokers = setting("FELIX_BROKERS", "broker_addr").unwrap_or_default();
    for broker in brokers.split(',').map(str::trim).filter(|broker| !broker.is_empty()) {
        builder = builder.broker(broker);
    }
    let nodes = saved["nodes"].as_array().filter(|_| variable("FELIX_BROKERS").is_none());
    for broker in nodes.into_iter().flatten().skip(1).filter_map(|node| node["broker_addr"].as_str()) {
        builder = builder.broker(broker);
    }
    if let Some(tenant) = setting("FELIX_AUTH_TENANT", "tenant") {
        builder = builder.tenant(tenant);
    }
    if let Some(token) = variable("FELIX_AUTH_TOKEN") {
        builder = builder.token(token.trim());
    } else if let Some(path) = setting("FELIX_AUTH_TOKEN_FILE", "token_file") {
        builder = builder.token_file(path);
    }
    if let Some(path) = setting("FELIX_CA_FILE", "ca_file") {
        builder = builder.ca_file(path);
    }
    if let Some(name) = variable("FELIX_SERVER_NAME") {
        builder = builder.server_name(name);
    }
    Ok(builder)
}

fn saved_path(variable: Variables<'_>) -> Result<Option<PathBuf>, Error> {
    if let Some(path) = variable("FELIX_DEV_FILE") {
        return Ok(Some(path.into()));
    }
    if let Some(name) = variable("FELIX_CONTEXT") {
        let missing = || Error::config("no directory for contexts; set FELIX_CONTEXT_DIR or HOME");
        return context_path(&name, variable).map(Some).ok_or_else(missing);
    }
    // The token and CA of a local `felix dev` must not be applied to other brokers unasked.
    let local = variable("FELIX_BROKERS").is_none();
    Ok(context_path(DEFAULT_CONTEXT, variable).filter(|path| local && path.exists()))
}

fn read_saved(path: &Path) -> Result<Value, Error> {
    let shown = path.display();
    let text = felix_wire::input::read_text(path)
        .map_err(|error| Error::config(format!("{shown}: {error}; is `felix dev` running?")))?;
    serde_json::from_str(&text)
        .map_err(|error| Error::config(format!("{shown} is not a ready file of `felix dev`: {error}")))
}

/// The file of the saved context `name`, or `None` if the environment names no directory for contexts.
pub(crate) fn context_path(name: &str, variable: Variables<'_>) -> Option<PathBuf> {
    let set = |name: &str| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = set(CONTEXT_DIR_ENV)
        .or_else(|| set("XDG_CONFIG_HOME").map(|directory| directory.join("felix")))
        .or_else(|| set("HOME").map(|home| home.join(".config/felix")))?;
    Some(directory.join(format!("{name}.json")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(variables: &[(&str, &str)]) -> String {
        let find = |name: &str| variables.iter().find(|pair| pair.0 == name).map(|pair| pair.1.to_owned());
        format!("{:?}", from_variables(&find))
    }

    #[test]
    fn variables_override_the_saved_file_and_other_brokers_do_not_inherit_the_dev_context() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("dev.json");
        std::fs::write(&file, r#"{"broker_addr": "127.0.0.1:1", "tenant": "demo", "namespace": "saved"}"#)
            .unwrap();
        let contexts = (CONTEXT_DIR_ENV, directory.path().to_str().unwrap());
        assert!(shown(&[contexts]).contains("127.0.0.1:1"));

        let mixed = shown(&[("FELIX_DEV_FILE", file.to_str().unwrap()), ("FELIX_NAMESPACE", "mine")]);
        assert!(mixed.contains("demo") && mixed.contains("mine"), "{mixed}");

        let other = shown(&[contexts, ("FELIX_BROKERS", "a:1, b:2,"), ("FELIX_AUTH_TOKEN", "secret")]);
        assert!(other.contains(r#"["a:1", "b:2"]"#) && other.contains("default"), "{other}");
        assert!(!other.contains("demo") && !other.contains("secret"), "{other}");

        assert!(shown(&[contexts, ("FELIX_CONTEXT", "absent")]).contains("absent.json"));
    }
}
