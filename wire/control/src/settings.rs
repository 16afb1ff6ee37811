//! The settings that are set once for a whole cluster, and the definitions of object stores.
//! Not here: parsing their values (`input::cluster`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{NameKind, check_name};

/// A broker with this feature uses the cluster's stores. It needs no enabling.
pub const CLUSTER_STORES_FEATURE: &str = "cluster_stores";
/// The store that `backup_dir` defines. If the cluster has it, backups use it by default.
pub const BACKUP_STORE: &str = "backup";
/// Stores in one `offload_stores`.
pub const STORES_MAX: usize = 64;

/// Body of `PATCH /v1/cluster/settings`. It is applied as a whole or not at all.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingsChange {
    /// Null unsets a setting. `oidc_ca` is PEM text, and `offload_stores` an object with a definition for each store.
    pub settings: BTreeMap<String, Value>,
    /// Allows a default store although existing streams then keep records that their retention would have removed.
    #[serde(default)]
    pub force: bool,
}

/// Response of `/v1/cluster/settings`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterSettings {
    pub items: Vec<ClusterSetting>,
    /// Why running brokers cannot use the cluster's stores.
    pub problems: Vec<String>,
}

/// One cluster-wide setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterSetting {
    pub key: String,
    /// Null if it is not set. Certificates and stores are summarized, and secrets are left out.
    pub value: Option<String>,
    /// The running brokers and instances that have a value of their own.
    pub overridden_by: Vec<String>,
}

/// The stores that the cluster defines, with their credentials. Only brokers get them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterStores {
    /// The time of the last change in milliseconds since 1970, or 0. It rises with every change.
    pub revision: u64,
    /// By name. They are parsed one by one, so that a definition from a newer release costs only that store.
    pub definitions: BTreeMap<String, Value>,
}

impl std::fmt::Debug for ClusterStores {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterStores").field("revision", &self.revision).finish_non_exhaustive()
    }
}

/// One table of `offload_stores`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoreDefinition {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub s3_region: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The contents of `ca_file`, which replace it once the file has been read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_access_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials: Option<StoreCredentials>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bulk_delete: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checksum: Option<bool>,
    /// The Azure storage account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sas_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account_file: Option<PathBuf>,
    /// The contents of `service_account_file`, which replace it once the file has been read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account_key: Option<String>,
}

/// The service behind a store's URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cloud {
    S3,
    Azure,
    Google,
}

/// Where each broker finds the credentials of a store that has no static ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreCredentials {
    Environment,
}

impl StoreDefinition {
    /// A store in this directory.
    pub fn in_directory(directory: impl Into<PathBuf>) -> StoreDefinition {
        StoreDefinition { directory: Some(directory.into()), ..StoreDefinition::default() }
    }

    /// The directory or the URL.
    pub fn location(&self) -> String {
        let directory = |path: &Path| PathBuf::from_iter(path.components()).display().to_string();
        let url = || self.url.as_deref().unwrap_or_default().trim_end_matches('/').to_owned();
        self.directory.as_deref().map_or_else(url, directory)
    }

    /// Whether both reach the same objects, as far as their text shows.
    pub fn is_same_place(&self, other: &StoreDefinition) -> bool {
        let endpoint = |store: &Self| store.endpoint.as_ref().map(|url| url.trim_end_matches('/').to_owned());
        self.location() == other.location()
            && endpoint(self) == endpoint(other)
            && self.account == other.account
    }

    /// `None` for a directory, or a URL that is not valid.
    pub fn cloud(&self) -> Option<Cloud> {
        let url = self.url.as_deref()?;
        let clouds = [("s3", Cloud::S3), ("az", Cloud::Azure), ("gs", Cloud::Google)];
        let is_named = |scheme| authority(url, &[scheme]).is_some_and(|bucket| !bucket.contains(':'));
        clouds.into_iter().find_map(|(scheme, cloud)| is_named(scheme).then_some(cloud))
    }

    /// Whether it has static credentials.
    pub fn has_secret(&self) -> bool {
        let secrets =
            [&self.secret_access_key, &self.account_key, &self.sas_token, &self.service_account_key];
        secrets.into_iter().any(Option::is_some)
    }

    /// Checks the definition of the store `name` without contacting it.
    ///
    /// # Errors
    /// What is wrong. It repeats no value.
    pub fn check(&self, name: &str) -> Result<(), &'static str> {
        check_name(NameKind::Store, name)
            .map_err(|_| "a name has 1 to 128 letters, digits, `-`, `_` or `.`")?;
        match (&self.directory, &self.url) {
            (Some(dir), None) if dir.as_os_str().is_empty() || dir.to_string_lossy().contains("://") => {
                Err("expected a directory; define a bucket with `url` in offload_stores")
            }
            (Some(dir), None) => {
                let plain = Self { region: self.region.clone(), ..Self::in_directory(dir) };
                if *self == plain { Ok(()) } else { Err("a directory takes no key but `region`") }
            }
            (None, Some(_)) => self.check_bucket(),
            _ => Err("set either `directory` or `url`"),
        }
    }

    fn check_bucket(&self) -> Result<(), &'static str> {
        let cloud = self.cloud().ok_or(
            "`url` must look like s3://bucket, az://container or gs://bucket, with an optional /prefix; the server goes in \
             `endpoint`",
        )?;
        if self.endpoint.as_ref().is_some_and(|url| authority(url, &["http", "https"]).is_none()) {
            return Err("`endpoint` must look like https://host or http://host:port");
        }
        let has_s3_key =
            [&self.access_key_id, &self.secret_access_key, &self.s3_region].into_iter().any(Option::is_some)
                || self.bulk_delete.or(self.checksum).is_some();
        let has_azure_key =
            [&self.account, &self.account_key, &self.sas_token].into_iter().any(Option::is_some);
        let has_google_key = self.service_account_file.is_some() || self.service_account_key.is_some();
        match cloud {
            Cloud::Azure | Cloud::Google if has_s3_key => Err(
                "`access_key_id`, `secret_access_key`, `s3_region`, `bulk_delete` and `checksum` need an s3:// URL",
            ),
            Cloud::S3 | Cloud::Google if has_azure_key => {
                Err("`account`, `account_key` and `sas_token` need an az:// URL")
            }
            Cloud::S3 | Cloud::Azure if has_google_key => Err("`service_account_file` needs a gs:// URL"),
            Cloud::S3 => self.check_s3(),
            Cloud::Azure => self.check_azure(),
            Cloud::Google => self.check_google(),
        }
    }

    fn check_s3(&self) -> Result<(), &'static str> {
        match (&self.access_key_id, &self.secret_access_key, &self.credentials) {
            (Some(id), Some(secret), None) if !is_printable(id) || !is_printable(secret) => Err(
                "`access_key_id` or `secret_access_key` is empty, or contains a space or a non-ASCII character",
            ),
            (Some(_), Some(_), None) | (None, None, Some(_)) => Ok(()),
            _ => Err("set either `access_key_id` and `secret_access_key`, or credentials = \"environment\""),
        }?;
        match self.s3_region.as_ref().is_some_and(|region| check_name(NameKind::Store, region).is_err()) {
            true => Err("`s3_region` must look like eu-west-1"),
            false => Ok(()),
        }
    }

    fn check_azure(&self) -> Result<(), &'static str> {
        // The account becomes part of a host name.
        let is_account = |name: &String| {
            (3..=24).contains(&name.len())
                && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'))
        };
        if !self.account.as_ref().is_some_and(is_account) {
            return Err(
                "set `account` to the storage account's name, which has 3 to 24 lowercase letters and digits",
            );
        }
        let is_base64 = |key: &str| {
            let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
            !key.is_empty() && key.len().is_multiple_of(4) && key.trim_end_matches('=').bytes().all(is_digit)
        };
        match (&self.account_key, &self.sas_token, &self.credentials) {
            (Some(key), None, None) if !is_base64(key) => {
                Err("`account_key` must be the key in base64, and not a connection string")
            }
            (None, Some(token), None)
                if !is_printable(token) || !token.contains("sig=") || token.contains("://") =>
            {
                Err("`sas_token` must look like sv=...&sig=..., without the URL")
            }
            (Some(_), None, None) | (None, Some(_), None) | (None, None, Some(_)) => Ok(()),
            _ => Err("set one of `account_key`, `sas_token` and credentials = \"environment\""),
        }
    }

    fn check_google(&self) -> Result<(), &'static str> {
        let is_key = |text: &str| {
            let key: Value = serde_json::from_str(text).unwrap_or_default();
            ["private_key", "private_key_id", "client_email"]
                .iter()
                .all(|field| key.get(field).is_some_and(Value::is_string))
        };
        match (&self.service_account_file, &self.service_account_key, &self.credentials) {
            (None, Some(key), None) if !is_key(key) => {
                Err("`service_account_file` must be the JSON key of a service account")
            }
            (Some(_), None, None) | (None, Some(_), None) | (None, None, Some(_)) => Ok(()),
            _ => Err("set either `service_account_file` or credentials = \"environment\""),
        }
    }
}

fn is_printable(secret: &str) -> bool {
    !secret.is_empty() && secret.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The host and port of a URL that has one of these schemes, and neither credentials nor a query.
fn authority<'a>(url: &'a str, schemes: &[&str]) -> Option<&'a str> {
    let (scheme, rest) = url.trim().split_once("://")?;
    let authority = rest.split('/').next().filter(|host| !host.is_empty() && !host.contains(['@', ' ']))?;
    (schemes.iter().any(|known| known.eq_ignore_ascii_case(scheme)) && !rest.contains('?'))
        .then_some(authority)
}
