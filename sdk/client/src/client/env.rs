//! Client settings from the environment variables that the `felix` command reads.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::client::{Client, ClientBuilder};
use crate::error::Error;
use crate::learned::Learned;

/// The variable that names the directory of saved contexts.
pub const CONTEXT_DIR_ENV: &str = "FELIX_CONTEXT_DIR";
/// The context that `felix dev` saves, used when none is named or selected.
pub const DEFAULT_CONTEXT: &str = "dev";

type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Client {
    /// Connects with the settings of [`ClientBuilder::from_env`].
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::Client;
    ///
    /// let client = Client::from_env().await?;
    /// println!("connected as a client of {}", client.tenant());
    /// # Ok(()) }
    /// ```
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
    /// | `FELIX_CREDENTIAL_FILE` | instead, a service key or refresh token; needs the `refresh` feature |
    /// | `FELIX_CONTROLPLANE_URL`, `FELIX_CONTROLPLANE_CA` | where to use that credential |
    /// | `FELIX_CLIENT_CERT_FILE`, `FELIX_CLIENT_KEY_FILE` | see [`ClientBuilder::client_certificate`] |
    /// | `FELIX_CA_FILE` | CA certificates; the system's if unset |
    /// | `FELIX_SERVER_NAME` | see [`ClientBuilder::server_name`] |
    /// | `FELIX_DEV_FILE`, `FELIX_CONTEXT` | a ready file of `felix dev`, or a saved context, for what is not set above |
    ///
    /// If no brokers, ready file or context are named, the one from `felix context use` applies, or else that of a
    /// running `felix dev`.
    ///
    /// ```no_run
    /// # use felix_sdk_client as felix_sdk;
    /// # use std::time::Duration;
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use felix_sdk::ClientBuilder;
    ///
    /// // Waits for a cluster that is still starting.
    /// let client = ClientBuilder::from_env()?.retry_connect(Duration::from_secs(60)).connect().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Config`] if the ready file or context cannot be read.
    pub fn from_env() -> Result<Self, Error> {
        from_variables(&variable)
    }
}

pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The environment variables, over a saved context.
pub(crate) struct Environment<'a> {
    pub variable: Variables<'a>,
    saved: Value,
    /// Of a context other than that of `felix dev`.
    learned: Option<Learned>,
}

impl<'a> Environment<'a> {
    /// The default context does not apply if the variable `server` names a server.
    pub(crate) fn read(variable: Variables<'a>, server: &str) -> Result<Environment<'a>, Error> {
        let path = saved_path(variable, server)?;
        let saved = path.as_deref().map(read_saved).transpose()?.unwrap_or_default();
        let brokers: Vec<String> = serde_json::from_value(saved["brokers"].clone()).unwrap_or_default();
        let path = path.filter(|_| saved.get("pids").is_none());
        let learned =
            path.map(|path| Learned::of_context(&path, saved["controlplane_url"].as_str(), &brokers));
        Ok(Environment { variable, saved, learned })
    }

    pub(crate) fn get(&self, name: &str, field: &str) -> Option<String> {
        (self.variable)(name).or_else(|| self.saved(field))
    }

    pub(crate) fn saved(&self, field: &str) -> Option<String> {
        self.saved[field].as_str().map(str::to_owned)
    }

    pub(crate) fn namespace(&self) -> String {
        self.get("FELIX_NAMESPACE", "namespace").unwrap_or_else(|| "default".to_owned())
    }

    #[cfg(feature = "refresh")]
    pub(crate) fn credential(&self, file: PathBuf) -> Result<crate::Credential, Error> {
        let required =
            |name, field| self.get(name, field).ok_or_else(|| Error::config(format!("{name} is not set")));
        let url = required("FELIX_CONTROLPLANE_URL", "controlplane_url")?;
        let learned = self.learned.clone().filter(|learned| learned.is_from(&url));
        let credential = crate::Credential::new(url, required("FELIX_AUTH_TENANT", "tenant")?, file);
        let ca_file = self.get("FELIX_CONTROLPLANE_CA", "controlplane_ca_file").map(PathBuf::from);
        Ok(crate::Credential { ca_file, learned: learned.unwrap_or(credential.learned), ..credential })
    }

    fn brokers(&self) -> Vec<String> {
        let list = |field: &str| self.saved[field].as_array().into_iter().flatten();
        let others = list("nodes").skip(1).map(|node| &node["broker_addr"]).chain(list("brokers"));
        let saved =
            Vec::from_iter([&self.saved["broker_addr"]].into_iter().chain(others).filter_map(Value::as_str));
        let all = (self.variable)("FELIX_BROKERS").unwrap_or_else(|| saved.join(","));
        all.split(',').map(str::trim).filter(|broker| !broker.is_empty()).map(str::to_owned).collect()
    }

    fn with_token(&self, builder: ClientBuilder) -> Result<ClientBuilder, Error> {
        let credential = self
            .get("FELIX_CREDENTIAL_FILE", "credential_file")
            .filter(|_| (self.variable)("FELIX_AUTH_TOKEN_FILE").is_none());
        match ((self.variable)("FELIX_AUTH_TOKEN"), credential) {
            (Some(token), _) => Ok(builder.token(token.trim())),
            #[cfg(feature = "refresh")]
            (_, Some(file)) => Ok(builder.credential(self.credential(file.into())?)),
            #[cfg(not(feature = "refresh"))]
            (_, Some(_)) => Err(Error::config("a credential file needs the `refresh` feature of felix-sdk")),
            _ => Ok(self
                .get("FELIX_AUTH_TOKEN_FILE", "token_file")
                .into_iter()
                .fold(builder, ClientBuilder::token_file)),
        }
    }
}

fn from_variables(variable: Variables<'_>) -> Result<ClientBuilder, Error> {
    let environment = Environment::read(variable, "FELIX_BROKERS")?;
    let learned = environment.learned.clone().filter(|_| variable("FELIX_BROKERS").is_none());
    let mut builder =
        environment.with_token(Client::builder().learning(learned).namespace(environment.namespace()))?;
    builder = environment.brokers().into_iter().fold(builder, ClientBuilder::broker);
    if let Some(tenant) = environment.get("FELIX_AUTH_TENANT", "tenant") {
        builder = builder.tenant(tenant);
    }
    if let Some(path) = environment.get("FELIX_CA_FILE", "ca_file") {
        builder = builder.ca_file(path);
    }
    if let Some(name) = environment.get("FELIX_SERVER_NAME", "server_name") {
        builder = builder.server_name(name);
    }
    if let Some(chain) = environment.get("FELIX_CLIENT_CERT_FILE", "client_cert_file") {
        builder = builder.client_certificate(
            &chain,
            environment.get("FELIX_CLIENT_KEY_FILE", "client_key_file").unwrap_or(chain.clone()),
        );
    }
    Ok(builder)
}

fn saved_path(variable: Variables<'_>, server: &str) -> Result<Option<PathBuf>, Error> {
    if let Some(path) = variable("FELIX_DEV_FILE") {
        return Ok(Some(path.into()));
    }
    if let Some(name) = variable("FELIX_CONTEXT") {
        let missing = || Error::config("no directory for contexts; set FELIX_CONTEXT_DIR or HOME");
        return context_path(&name, variable).map(Some).ok_or_else(missing);
    }
    // The default context's token and CA must not be applied to other servers implicitly.
    Ok(context_path(&current_context(variable), variable)
        .filter(|path| variable(server).is_none() && path.exists()))
}

fn read_saved(path: &Path) -> Result<Value, Error> {
    let shown = path.display();
    let text = felix_wire::text::read_text(path)
        .map_err(|error| Error::config(format!("{shown}: {error}; is `felix dev` running?")))?;
    serde_json::from_str(&text).map_err(|error| {
        Error::config(format!("{shown} is not a context or a ready file of `felix dev`: {error}"))
    })
}

/// The name that `felix context use` selected.
pub fn current_context(variable: Variables<'_>) -> String {
    let selected = current_context_path(variable).and_then(|path| felix_wire::text::read_token(path).ok());
    selected.unwrap_or_else(|| DEFAULT_CONTEXT.to_owned())
}

pub fn current_context_path(variable: Variables<'_>) -> Option<PathBuf> {
    Some(context_path(DEFAULT_CONTEXT, variable)?.with_file_name("current"))
}

/// The file of the saved context `name`, or `None` if the environment names no directory for contexts.
pub fn context_path(name: &str, variable: Variables<'_>) -> Option<PathBuf> {
    let set = |name: &str| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = set(CONTEXT_DIR_ENV)
        .or_else(|| set("XDG_CONFIG_HOME").map(|directory| directory.join("felix")))
        .or_else(|| set("APPDATA").filter(|_| cfg!(windows)).map(|directory| directory.join("felix")))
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
