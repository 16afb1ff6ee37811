//! Server addresses and credentials. For each setting, a flag overrides the environment, which overrides the saved
//! context.
//! Scope: per process, once at start.
//! Owns: the names of the flags and variables, and the precedence.
//! Invariants: `--dev F` counts as flags; a token and a token file are one setting, so the one with higher precedence
//! wins; a user who supplies a token for brokers or for the control plane never gets another identity at the other.
//! Not here: using the settings (`api`, `connect`).

use std::path::{Path, PathBuf};

use clap::Args;
use felix_control::Audience;
use felix_sdk_client::Credential;
use felix_sdk_client::internal::{CredentialError, Learned, current_context, one_token};
use felix_wire::text::host_port;
use serde::{Deserialize, Deserializer};

use crate::dev_file::{DEFAULT_CONTEXT, DevFile, context_path, find_context};
use crate::failure::{Failure, Kind, NO_CLUSTER, Outcome};
use crate::saved::Saved;

/// Namespace when none is named.
pub const DEFAULT_NAMESPACE: &str = "default";
const DEFAULT_BROKER_PORT: u16 = 5_000;
/// `felix init` and `felix join` write this file on a machine with the package. Ordinary users cannot enter its directory.
const PACKAGE_CA_FILE: &str = "/etc/felix/ca.pem";

/// Flags that every command takes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[command(next_help_heading = "Connection")]
pub struct TargetArgs {
    /// Connect to the `felix dev` cluster that wrote this ready file [env: FELIX_DEV_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    pub dev: Option<PathBuf>,
    /// Saved context to use, instead of the one from `felix context use` [env: FELIX_CONTEXT]
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Comma-separated brokers, each `host` or `host:port`; the default port is 5000 [env: FELIX_BROKERS]
    #[arg(long, global = true, value_name = "LIST", value_delimiter = ',')]
    #[serde(deserialize_with = "text_or_list")]
    pub brokers: Option<Vec<String>>,
    /// URL of the control plane, or of each instance separated by commas [env: FELIX_CONTROLPLANE_URL]
    #[arg(long, global = true, value_name = "URL")]
    #[serde(alias = "controlplane-url")]
    pub controlplane_url: Option<String>,
    /// Tenant to authenticate as [env: FELIX_AUTH_TENANT]
    #[arg(long, global = true)]
    pub tenant: Option<String>,
    /// Namespace, `default` by default [env: FELIX_NAMESPACE]
    #[arg(short, long, global = true)]
    pub namespace: Option<String>,
    /// Token for brokers [env: FELIX_AUTH_TOKEN]
    #[arg(long, global = true, conflicts_with = "token_file")]
    pub token: Option<String>,
    /// File with the broker token; reread when the token is renewed [env: FELIX_AUTH_TOKEN_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(alias = "token-file")]
    pub token_file: Option<PathBuf>,
    /// Token for the control plane [env: FELIX_CONTROLPLANE_TOKEN]
    #[arg(long, global = true, value_name = "TOKEN", conflicts_with = "controlplane_token_file")]
    #[serde(alias = "controlplane-token")]
    pub controlplane_token: Option<String>,
    /// File with the control plane token [env: FELIX_CONTROLPLANE_TOKEN_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(alias = "controlplane-token-file")]
    pub controlplane_token_file: Option<PathBuf>,
    /// Certificates to trust for brokers (PEM) instead of the system's [env: FELIX_CA_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(alias = "ca-file")]
    pub ca_file: Option<PathBuf>,
    /// Name the broker's certificate must have [env: FELIX_SERVER_NAME]
    #[arg(long, global = true, value_name = "NAME")]
    #[serde(alias = "server-name")]
    pub server_name: Option<String>,
    /// Certificates to trust for the control plane (PEM) instead of the system's [env: FELIX_CONTROLPLANE_CA]
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(alias = "controlplane-ca-file")]
    pub controlplane_ca_file: Option<PathBuf>,
    /// File with a service key or refresh token, to get tokens with [env: FELIX_CREDENTIAL_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(alias = "credential-file")]
    pub credential_file: Option<PathBuf>,
    /// Certificate to present to brokers (PEM) [env: FELIX_CLIENT_CERT_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(alias = "client-cert-file")]
    pub client_cert_file: Option<PathBuf>,
    /// Its private key, if that is in another file [env: FELIX_CLIENT_KEY_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    #[serde(alias = "client-key-file")]
    pub client_key_file: Option<PathBuf>,
}

impl TargetArgs {
    /// Resolves relative paths against the directory of the file that these options are from.
    pub fn relative_to(mut self, directory: &Path) -> TargetArgs {
        let paths = [
            &mut self.dev,
            &mut self.token_file,
            &mut self.controlplane_token_file,
            &mut self.ca_file,
            &mut self.controlplane_ca_file,
            &mut self.credential_file,
            &mut self.client_cert_file,
            &mut self.client_key_file,
        ];
        paths.into_iter().flatten().for_each(|path| *path = directory.join(&path));
        self
    }
}

fn text_or_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum Given {
        Text(String),
        List(Vec<String>),
    }
    Ok(Some(match Given::deserialize(deserializer)? {
        Given::Text(text) => vec![text],
        Given::List(list) => list,
    }))
}

/// Splits a comma-separated list and adds the default port where it is missing.
pub fn broker_list(list: &str) -> Vec<String> {
    let with_port =
        |broker: &str| match (host_port(broker, None), host_port(broker, Some(DEFAULT_BROKER_PORT))) {
            (Err(_), Ok((_, port))) => format!("{broker}:{port}"),
            _ => broker.to_owned(),
        };
    list.split(',').map(str::trim).filter(|broker| !broker.is_empty()).map(with_port).collect()
}

/// A secret given as text or as a file, or a credential that gets tokens for an audience.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Secret {
    Text(String),
    File(PathBuf),
    Credential(Credential, Audience),
}

impl Secret {
    fn of(text: Option<String>, file: Option<PathBuf>) -> Option<Secret> {
        text.map(Secret::Text).or(file.map(Secret::File))
    }

    /// A credential whose control plane and tenant are still to be filled in.
    fn credential(file: Option<&PathBuf>, audience: Audience) -> Option<Secret> {
        file.map(|file| Secret::Credential(Credential::new("", "", file), audience))
    }

    /// Reads the current secret.
    ///
    /// # Errors `Usage` if the file cannot be read or the token is malformed.
    pub fn read(&self) -> Outcome<String> {
        self.replace(None)
    }

    /// The same, but a credential gets a token other than `spent`.
    ///
    /// # Errors As `read`, or the control plane's error.
    pub fn replace(&self, spent: Option<&str>) -> Outcome<String> {
        match self {
            Secret::Text(text) => one_token(text).map(str::to_owned).map_err(Failure::usage),
            Secret::File(path) => {
                let text = felix_wire::text::read_text(path).map_err(|error| error.to_string());
                let token = text.and_then(|text| Ok(one_token(&text)?.to_owned()));
                token.map_err(|why| Failure::usage(format!("{}: {why}", path.display())))
            }
            Secret::Credential(credential, _)
                if credential.controlplane_url.is_empty() || credential.tenant.is_empty() =>
            {
                Err(Failure::usage("a credential file needs --controlplane-url and --tenant"))
            }
            Secret::Credential(credential, audience) => {
                credential.token(*audience, spent).map_err(|error| match error {
                    CredentialError::Unusable(why) => Failure::usage(why),
                    CredentialError::Unreachable(why) => Failure::new(Kind::Unreachable, why),
                    CredentialError::Refused(why) => Failure::new(Kind::Refused, why),
                })
            }
        }
    }
}

/// The settings in use. `None` means that no source set the value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    brokers: Option<Vec<String>>,
    controlplane_url: Option<String>,
    tenant: Option<String>,
    namespace: Option<String>,
    token: Option<Secret>,
    controlplane_token: Option<Secret>,
    ca_file: Option<PathBuf>,
    server_name: Option<String>,
    controlplane_ca_file: Option<PathBuf>,
    client_cert_file: Option<PathBuf>,
    client_key_file: Option<PathBuf>,
    /// It includes a saved context, which is complete: no other context fills its gaps.
    has_context: bool,
    bootstrap_url: Option<String>,
    bootstrap_token: Option<Secret>,
    /// The data directory of a named or last-saved `felix dev` that is no longer running. Its addresses are stale.
    ended: Option<PathBuf>,
    /// What a context or a credential knows about the cluster.
    learned: Option<Learned>,
    /// A flag or a variable names the brokers, so that no others are tried.
    names_brokers: bool,
}

impl Settings {
    /// Reads the environment through `variable`, and the files that are named.
    ///
    /// # Errors `Usage` if a named file cannot be read. A default context may be absent.
    pub fn resolve(flags: TargetArgs, variable: &dyn Fn(&str) -> Option<String>) -> Outcome<Settings> {
        Settings::merge(flags, variable).map(Settings::with_credentials_completed)
    }

    /// Like `resolve`, but ignores the selected context, and uses the environment only to find a named one.
    ///
    /// # Errors As `resolve`.
    pub fn isolated(flags: TargetArgs, variable: &dyn Fn(&str) -> Option<String>) -> Outcome<Settings> {
        Settings::named(flags, variable).map(Settings::with_credentials_completed)
    }

    /// The flags, over the context or ready file that they name.
    fn named(flags: TargetArgs, variable: &dyn Fn(&str) -> Option<String>) -> Outcome<Settings> {
        let named_by_flag = flags.dev.as_deref().map(DevFile::read).transpose()?;
        let named_context = flags.context.clone();
        let mut settings = Settings::from_flags(flags);
        if let Some(file) = named_by_flag {
            settings = settings.over(Settings::from_dev_file(file));
        } else if let Some(name) = named_context {
            settings = settings.over(Settings::from_context(&name, variable)?);
        }
        Ok(settings)
    }

    fn merge(flags: TargetArgs, variable: &dyn Fn(&str) -> Option<String>) -> Outcome<Settings> {
        let set = |name: &str| variable(name).filter(|value| !value.is_empty());
        let settings = Settings::named(flags, variable)?.over(Settings::from_environment(&set));
        if settings.has_context {
            return Ok(settings);
        }
        if let Some(path) = set("FELIX_DEV_FILE") {
            return Ok(settings.over(Settings::from_dev_file(DevFile::read(path.as_ref())?)));
        }
        // A `felix dev` that was named must not inherit anything from the selected context.
        let selected = Some(current_context(variable))
            .filter(|name| name != DEFAULT_CONTEXT && settings.bootstrap_token.is_none());
        let saved = match set("FELIX_CONTEXT").or(selected) {
            Some(name) => Settings::from_context(&name, variable)?,
            None => {
                let path = context_path(DEFAULT_CONTEXT, variable);
                let found = path.map(|path| find_context(&path)).transpose()?.flatten();
                found.map(Settings::from_dev_file).unwrap_or_default()
            }
        };
        Ok(settings.over(saved))
    }

    fn from_flags(flags: TargetArgs) -> Settings {
        let credential = flags.credential_file.as_ref();
        Settings {
            names_brokers: flags.brokers.is_some(),
            brokers: flags.brokers.map(|list| broker_list(&list.join(","))),
            controlplane_url: flags.controlplane_url,
            tenant: flags.tenant,
            namespace: flags.namespace,
            token: Secret::of(flags.token, flags.token_file)
                .or(Secret::credential(credential, Audience::Broker)),
            controlplane_token: Secret::of(flags.controlplane_token, flags.controlplane_token_file)
                .or(Secret::credential(credential, Audience::ControlPlane)),
            controlplane_ca_file: flags.controlplane_ca_file,
            client_cert_file: flags.client_cert_file,
            client_key_file: flags.client_key_file,
            ca_file: flags.ca_file,
            server_name: flags.server_name,
            ..Settings::default()
        }
    }

    fn from_environment(set: &dyn Fn(&str) -> Option<String>) -> Settings {
        let file = |name: &str| set(name).map(PathBuf::from);
        Settings::from_flags(TargetArgs {
            brokers: set("FELIX_BROKERS").map(|list| vec![list]),
            controlplane_url: set("FELIX_CONTROLPLANE_URL"),
            tenant: set("FELIX_AUTH_TENANT"),
            namespace: set("FELIX_NAMESPACE"),
            token: set("FELIX_AUTH_TOKEN"),
            token_file: file("FELIX_AUTH_TOKEN_FILE"),
            controlplane_token: set("FELIX_CONTROLPLANE_TOKEN"),
            controlplane_token_file: file("FELIX_CONTROLPLANE_TOKEN_FILE"),
            ca_file: file("FELIX_CA_FILE"),
            server_name: set("FELIX_SERVER_NAME"),
            controlplane_ca_file: file("FELIX_CONTROLPLANE_CA"),
            credential_file: file("FELIX_CREDENTIAL_FILE"),
            client_cert_file: file("FELIX_CLIENT_CERT_FILE"),
            client_key_file: file("FELIX_CLIENT_KEY_FILE"),
            ..TargetArgs::default()
        })
    }

    /// A context's credentials go only to its own control plane, whatever the flags say.
    pub fn from_saved(saved: Saved, path: &Path) -> Settings {
        let settings = Settings {
            learned: Some(saved.learned(path)),
            brokers: saved.brokers,
            controlplane_url: saved.controlplane_url,
            tenant: saved.tenant,
            namespace: saved.namespace,
            token: Secret::of(None, saved.token_file)
                .or(Secret::credential(saved.credential_file.as_ref(), Audience::Broker)),
            controlplane_token: Secret::of(None, saved.controlplane_token_file)
                .or(Secret::credential(saved.controlplane_credential_file.as_ref(), Audience::ControlPlane)),
            ca_file: saved.ca_file,
            server_name: saved.server_name,
            controlplane_ca_file: saved.controlplane_ca_file,
            client_cert_file: saved.client_cert_file,
            client_key_file: saved.client_key_file,
            has_context: true,
            ..Settings::default()
        };
        settings.with_credentials_completed()
    }

    fn with_credentials_completed(mut self) -> Settings {
        for secret in self.token.iter_mut().chain(&mut self.controlplane_token) {
            if let Secret::Credential(credential, _) = secret {
                if credential.controlplane_url.is_empty() {
                    credential.controlplane_url = self.controlplane_url.clone().unwrap_or_default();
                    credential.ca_file.clone_from(&self.controlplane_ca_file);
                    self.learned.take_if(|learned| !learned.is_from(&credential.controlplane_url));
                    let learned = || Learned::of(&credential.file, &credential.controlplane_url);
                    credential.learned = self.learned.get_or_insert_with(learned).clone();
                }
                if credential.tenant.is_empty() {
                    credential.tenant = self.tenant.clone().unwrap_or_default();
                }
            }
        }
        self
    }

    fn from_context(name: &str, variable: &dyn Fn(&str) -> Option<String>) -> Outcome<Settings> {
        let path = context_path(name, variable)
            .ok_or_else(|| Failure::usage("no directory for contexts; set FELIX_CONTEXT_DIR or HOME"))?;
        if name != DEFAULT_CONTEXT {
            if let Some(saved) = Saved::read(&path)? {
                return Ok(Settings::from_saved(saved, &path));
            } else if !path.exists() {
                return Err(no_context(&format!(
                    "there is no context `{name}`; see `felix context ls`, or start `felix dev`"
                )));
            }
        }
        let found = if name == DEFAULT_CONTEXT { find_context(&path)? } else { None };
        found.map_or_else(|| DevFile::read(&path), Ok).map(Settings::from_dev_file)
    }

    fn from_dev_file(file: DevFile) -> Settings {
        let ended = file.has_ended().then(|| file.data_dir.clone());
        let runs = ended.is_none();
        Settings {
            ended,
            brokers: runs.then(|| file.brokers()),
            controlplane_url: runs.then_some(file.controlplane_url),
            tenant: Some(file.tenant),
            namespace: Some(file.namespace),
            token: Some(Secret::File(file.token_file)),
            controlplane_token: Some(Secret::File(file.controlplane_token_file)),
            ca_file: Some(file.ca_file),
            bootstrap_url: runs.then_some(file.bootstrap_url),
            bootstrap_token: Some(Secret::File(file.bootstrap_token_file)),
            ..Settings::default()
        }
    }

    /// Each setting from here, or else from `below`.
    fn over(self, below: Settings) -> Settings {
        // A named cluster that has stopped must not be replaced by another that is running.
        let below = match &self.ended {
            Some(_) => Settings { brokers: None, controlplane_url: None, bootstrap_url: None, ..below },
            None => below,
        };
        let is_somebody = self.token.is_some() || self.controlplane_token.is_some();
        let below = match is_somebody {
            true => Settings { token: None, controlplane_token: None, ..below },
            false => below,
        };
        let is_elsewhere = is_somebody
            && self.controlplane_url.as_ref().is_some_and(|url| below.controlplane_url.as_ref() != Some(url));
        Settings {
            learned: self
                .learned
                .or(below.learned.filter(|_| !self.has_context && self.bootstrap_token.is_none())),
            names_brokers: self.names_brokers || below.names_brokers && self.brokers.is_none(),
            controlplane_ca_file: self.controlplane_ca_file.or(below.controlplane_ca_file),
            client_key_file: self
                .client_key_file
                .or(below.client_key_file.filter(|_| self.client_cert_file.is_none())),
            client_cert_file: self.client_cert_file.or(below.client_cert_file),
            has_context: self.has_context || below.has_context,
            brokers: self.brokers.or(below.brokers),
            controlplane_url: self.controlplane_url.or(below.controlplane_url),
            tenant: self.tenant.or(below.tenant),
            namespace: self.namespace.or(below.namespace),
            token: self.token.or(below.token),
            controlplane_token: self.controlplane_token.or(below.controlplane_token),
            ca_file: self.ca_file.or(below.ca_file),
            server_name: self.server_name.or(below.server_name),
            bootstrap_url: self.bootstrap_url.or(below.bootstrap_url.filter(|_| !is_elsewhere)),
            bootstrap_token: self.bootstrap_token.or(below.bootstrap_token),
            ended: self.ended.or(below.ended),
        }
    }

    /// Brokers to try, at least one.
    ///
    /// # Errors `Usage` if no broker is set. Here and in the getters below, `Unreachable` if nothing at all is set,
    /// since no cluster is running.
    pub fn brokers(&self) -> Outcome<Vec<String>> {
        let mut brokers = self.brokers.clone().unwrap_or_default();
        if let Some(learned) = self.learned_brokers() {
            // The control plane names the brokers along with a token.
            if let Some(credential @ Secret::Credential(..)) =
                self.token.as_ref().filter(|_| brokers.is_empty())
            {
                let token = credential.read()?;
                if learned.read().brokers.is_empty() {
                    credential.replace(Some(&token))?;
                }
            }
            learned.add_brokers_to(&mut brokers);
        }
        if brokers.is_empty() { Err(self.missing("broker", "--brokers")) } else { Ok(brokers) }
    }

    /// Whether no flag, variable, context or `felix dev` leads to a broker.
    pub fn lacks_brokers(&self) -> bool {
        self.brokers.as_ref().is_none_or(Vec::is_empty) && self.ended.is_none() && self.learned.is_none()
    }

    pub fn learned(&self) -> Option<&Learned> {
        self.learned.as_ref()
    }

    /// The same, unless the brokers were named.
    pub(crate) fn learned_brokers(&self) -> Option<&Learned> {
        self.learned().filter(|_| !self.names_brokers)
    }

    /// The same cluster as another tenant, with its tokens.
    pub fn as_tenant(&self, tenant: &str, token: String, controlplane_token: String) -> Settings {
        let [token, controlplane_token] = [token, controlplane_token].map(|text| Some(Secret::Text(text)));
        Settings { tenant: Some(tenant.to_owned()), token, controlplane_token, ..self.clone() }
    }

    pub fn in_namespace(self, namespace: &str) -> Settings {
        Settings { namespace: Some(namespace.to_owned()), ..self }
    }

    /// # Errors
    /// `Usage` when none was given.
    pub fn controlplane_url(&self) -> Outcome<&str> {
        self.controlplane_url.as_deref().ok_or_else(|| self.missing("control plane", "--controlplane-url"))
    }

    /// # Errors
    /// `Usage` when none was given.
    pub fn tenant(&self) -> Outcome<&str> {
        self.tenant.as_deref().ok_or_else(|| self.missing("tenant", "--tenant"))
    }

    pub fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE)
    }

    /// The token for brokers.
    ///
    /// # Errors
    /// `Usage` when none was given.
    pub fn token(&self) -> Outcome<&Secret> {
        self.token.as_ref().ok_or_else(|| self.missing("token", "--token-file"))
    }

    /// The token for the control plane. Without it, requests are unauthenticated.
    pub fn controlplane_token(&self) -> Option<&Secret> {
        self.controlplane_token.as_ref()
    }

    pub fn ca_file(&self) -> Option<&PathBuf> {
        self.ca_file.as_ref()
    }

    pub fn controlplane_ca_file(&self) -> Option<&Path> {
        self.controlplane_ca_file.as_deref()
    }

    /// The files of the client certificate and its key.
    pub fn client_certificate(&self) -> Option<[&PathBuf; 2]> {
        self.client_cert_file.as_ref().map(|chain| [chain, self.client_key_file.as_ref().unwrap_or(chain)])
    }

    pub fn server_name(&self) -> Option<&str> {
        self.server_name.as_deref()
    }

    /// Where a running `felix dev` mints tokens, and the secret for it.
    ///
    /// # Errors
    /// `Usage` if there is no control plane either.
    pub fn bootstrap(&self) -> Outcome<Option<(&str, &Secret)>> {
        if self.controlplane_url.is_none() && self.ended.is_none() {
            return Err(Failure::usage(
                "this command needs a cluster; start `felix dev`, or pass --context or --controlplane-url",
            ));
        }
        Ok(self.bootstrap_url.as_deref().zip(self.bootstrap_token.as_ref()))
    }

    fn missing(&self, what: &str, flag: &str) -> Failure {
        match &self.ended {
            Some(data_dir) => has_ended(data_dir),
            None if self.brokers.is_none() && self.controlplane_url.is_none() => {
                no_context(&format!("start one with `felix dev`, or pass {flag} to use another"))
            }
            None => Failure::usage(format!("no {what} is configured; pass {flag}")),
        }
    }
}

fn no_context(advice: &str) -> Failure {
    let message = match Path::new(PACKAGE_CA_FILE).try_exists() {
        Ok(false) => format!("{NO_CLUSTER}: {advice}"),
        _ => "this user has no context for the cluster; run the command with sudo on a machine that has \
              /etc/felix/admin.key. Otherwise see `felix context ls` and `felix context add`, or start `felix dev`"
            .to_owned(),
    };
    Failure::new(Kind::Unreachable, message)
}

fn has_ended(data_dir: &Path) -> Failure {
    let folder = data_dir.display();
    let message = format!(
        "{NO_CLUSTER}: the one in {folder} has stopped; restart it with `felix dev --data-dir {folder}`"
    );
    Failure::new(Kind::Unreachable, message)
}

/// Fails if the token comes from a pipe, so that an optional request neither uses it up nor waits for it.
pub fn spare_pipe(token: Option<&Secret>) -> Outcome {
    match token {
        Some(Secret::File(path)) if path.exists() && !path.is_file() => {
            Err(Failure::other("a token from a pipe can be read only once"))
        }
        _ => Ok(()),
    }
}

/// An environment variable of this process.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

#[cfg(test)]
mod tests;
