//! The object stores that an operator has defined. Scope: per process, read once at start.
//! Invariants: only `credentials = "environment"` lets the S3 client look for credentials, which may query instance metadata;
//! no error repeats a secret.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use felix_wire::control::{DEFAULT_STORE, NameKind, StoreInfo, check_name};
use felix_wire::input::settings::from_toml;
use felix_wire::input::{excerpt, read_pem, read_text};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};
use reqwest::Url;
use serde::Deserialize;

const STORES_MAX: usize = 64;
/// The client's own retries are few, because readers wait for them and uploads are retried anyway.
const RETRIES: usize = 2;
const RETRY_FOR: Duration = Duration::from_secs(3);

/// One table of the `offload_stores` file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    directory: Option<PathBuf>,
    url: Option<String>,
    region: Option<String>,
    endpoint: Option<String>,
    s3_region: Option<String>,
    ca_file: Option<PathBuf>,
    access_key_id: Option<String>,
    secret_access_key: Option<String>,
    credentials: Option<Credentials>,
    bulk_delete: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Credentials {
    Environment,
}

/// A store, not contacted yet.
pub struct StoreConfig {
    pub info: StoreInfo,
    pub(super) backend: Backend,
}

impl StoreConfig {
    /// `None` for an S3 store.
    pub fn directory(&self) -> Option<&Path> {
        match &self.backend {
            Backend::Directory(directory) => Some(directory),
            Backend::Client(_) => None,
        }
    }
}

pub(super) enum Backend {
    Directory(PathBuf),
    Client(Arc<dyn ObjectStore>),
}

/// The stores of `offload_dir` and `offload_stores`. `region` is the broker's.
///
/// # Errors
/// Names the setting, the store and what is wrong.
pub fn load(dir: Option<&str>, file: Option<&str>, region: &str) -> Result<Vec<StoreConfig>, String> {
    let mut stores = Vec::new();
    if let Some(file) = file {
        let parsed = read_text(file)
            .map_err(|error| error.to_string())
            .and_then(|text| parse(&text, Path::new(file).parent().unwrap_or(Path::new("")), region));
        stores = parsed.map_err(|why| format!("offload_stores {file}: {why}"))?;
    }
    if let Some(dir) = dir {
        if stores.iter().any(|store| store.info.name == DEFAULT_STORE) {
            return Err(format!(
                "offload_dir and offload_stores both define the store `{DEFAULT_STORE}`; keep one"
            ));
        }
        let entry = Entry { directory: Some(dir.into()), ..Entry::default() };
        stores.push(
            entry.open(DEFAULT_STORE, Path::new(""), region).map_err(|why| format!("offload_dir: {why}"))?,
        );
    }
    Ok(stores)
}

fn parse(text: &str, base: &Path, region: &str) -> Result<Vec<StoreConfig>, String> {
    let entries: BTreeMap<String, Entry> =
        from_toml(text).map_err(|why| match why.contains("expected struct") {
            true => "each store needs a heading, such as [archive], above its settings".to_owned(),
            false => why,
        })?;
    if !(1..=STORES_MAX).contains(&entries.len()) {
        return Err(format!("it must define 1 to {STORES_MAX} stores"));
    }
    let open = |(name, entry): (String, Entry)| {
        if entry.directory.as_ref().is_some_and(|dir| dir.starts_with("~")) {
            return Err(format!("store `{}`: `~` is not expanded; use an absolute path", excerpt(&name)));
        }
        entry.open(&name, base, region).map_err(|why| format!("store `{}`: {why}", excerpt(&name)))
    };
    entries.into_iter().map(open).collect()
}

impl Entry {
    /// Relative paths start at `base`.
    fn open(self, name: &str, base: &Path, region: &str) -> Result<StoreConfig, String> {
        check_name(NameKind::Store, name)
            .map_err(|_| "a name has 1 to 128 letters, digits, `-`, `_` or `.`")?;
        let s3_settings = [&self.endpoint, &self.s3_region, &self.access_key_id, &self.secret_access_key];
        let for_s3 = s3_settings.iter().any(|value| value.is_some())
            || self.credentials.is_some()
            || self.bulk_delete.is_some()
            || self.ca_file.is_some();
        let (location, backend) = match (&self.directory, &self.url) {
            (Some(_), None) if for_s3 => return Err("a directory takes no S3 settings".into()),
            (Some(dir), None) if dir.as_os_str().is_empty() || dir.to_string_lossy().contains("://") => {
                return Err("expected a directory; define an S3 store with `url` in offload_stores".into());
            }
            (Some(dir), None) => {
                let dir = std::path::absolute(base.join(dir)).map_err(|error| error.to_string())?;
                let dir: PathBuf = dir.components().collect();
                (dir.display().to_string(), Backend::Directory(dir))
            }
            (None, Some(url)) => (url.trim_end_matches('/').to_owned(), Backend::Client(self.s3(url, base)?)),
            _ => return Err("set either `directory` or `url`".into()),
        };
        let region = self.region.unwrap_or_else(|| region.to_owned());
        Ok(StoreConfig { info: StoreInfo { name: name.to_owned(), region, location }, backend })
    }

    fn s3(&self, url: &str, base: &Path) -> Result<Arc<dyn ObjectStore>, String> {
        let plain =
            |url: &Url| url.username().is_empty() && url.password().is_none() && url.query().is_none();
        let url =
            Url::parse(url).ok().filter(|url| url.scheme() == "s3" && url.port().is_none() && plain(url));
        let (bucket, prefix) = url
            .as_ref()
            .and_then(|url| {
                Some((url.host_str()?, object_store::path::Path::from_url_path(url.path()).ok()?))
            })
            .ok_or("`url` must look like s3://bucket or s3://bucket/prefix; the server goes in `endpoint`")?;
        let printable = |key: &str| !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_graphic());
        let mut builder = match (&self.access_key_id, &self.secret_access_key, &self.credentials) {
            (Some(id), Some(secret), None) if printable(id) && printable(secret) => {
                AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret)
            }
            (Some(_), Some(_), None) => {
                return Err("`access_key_id` or `secret_access_key` is empty, or contains a space or a non-ASCII character".into());
            }
            (None, None, Some(Credentials::Environment)) => AmazonS3Builder::from_env(),
            _ => {
                return Err(
                    "set either `access_key_id` and `secret_access_key`, or credentials = \"environment\""
                        .into(),
                );
            }
        };
        if let Some(file) = &self.ca_file {
            let pem = read_pem(base.join(file))
                .map_err(|error| format!("ca_file {}: {error}", base.join(file).display()))?;
            let roots = Certificate::from_pem_bundle(&pem).map_err(|error| format!("ca_file: {error}"))?;
            if roots.is_empty() {
                return Err(format!("ca_file {} contains no PEM certificate", base.join(file).display()));
            }
            // This replaces the options that came from the environment, such as AWS_ALLOW_HTTP.
            let options = roots.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate);
            builder = builder.with_client_options(options);
        }
        if let Some(endpoint) = &self.endpoint {
            let url = Url::parse(endpoint)
                .ok()
                .filter(|url| matches!(url.scheme(), "http" | "https") && plain(url));
            let url = url.ok_or("`endpoint` must look like https://host or http://host:port")?;
            builder = builder.with_allow_http(url.scheme() == "http");
            builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
        }
        if let Some(region) = &self.s3_region {
            check_name(NameKind::Store, region).map_err(|_| "`s3_region` must look like eu-west-1")?;
            builder = builder.with_region(region);
        }
        if let Some(bulk) = self.bulk_delete {
            builder = builder.with_config(AmazonS3ConfigKey::DisableBulkDelete, (!bulk).to_string());
        }
        let retry = RetryConfig { max_retries: RETRIES, retry_timeout: RETRY_FOR, ..RetryConfig::default() };
        let client = builder.with_bucket_name(bucket).with_retry(retry).build();
        Ok(Arc::new(PrefixStore::new(client.map_err(|error| error.to_string())?, prefix)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S3: &str = "[a]\nurl = 's3://b/p/'\nendpoint = 'http://127.0.0.1:1'\n";
    const KEYS: &str = "access_key_id = 'id'\nsecret_access_key = 'hunter2'\n";

    #[test]
    fn stores_get_a_location_and_the_brokers_region() {
        let text = format!("{S3}{KEYS}region = 'eu'\n[b]\ndirectory = 'old/'\n");
        let stores = parse(&text, Path::new("/etc/felix"), "local").unwrap();
        let found: Vec<_> = stores.iter().map(|store| (&*store.info.location, &*store.info.region)).collect();
        assert_eq!(found, [("s3://b/p", "eu"), ("/etc/felix/old", "local")]);
    }

    #[test]
    fn a_wrong_store_is_rejected_without_showing_its_secret() {
        for (text, expected) in [
            (S3.to_owned(), "set either `access_key_id`"),
            (format!("{S3}{KEYS}credentials = 'environment'"), "set either `access_key_id`"),
            (format!("{S3}{}", KEYS.replace("id'", "id '")), "contains a space"),
            (format!("{S3}{KEYS}bucket = 'b'"), "unknown field `bucket`"),
            (format!("[a]\nurl = 's3://id:hunter2@b'\n{KEYS}"), "must look like s3://bucket"),
            (format!("[a]\nurl = 's3://b'\nendpoint = 'host:9000'\n{KEYS}"), "must look like https://host"),
            (format!("[a]\ndirectory = '/a'\n{KEYS}"), "takes no S3 settings"),
            (format!("{S3}{KEYS}ca_file = '/dev/null'"), "no PEM certificate"),
            ("[a]\ndirectory = '~/a'".to_owned(), "`~` is not expanded"),
            ("[a]\ndirectory = 's3://b'".to_owned(), "expected a directory"),
            ("['../a']\ndirectory = '/a'".to_owned(), "a name has"),
            ("secret_access_key = 'hunter2'".to_owned(), "needs a heading"),
            (String::new(), "must define 1 to"),
        ] {
            let why = parse(&text, Path::new(""), "local").err().unwrap();
            assert!(why.contains(expected) && !why.contains("hunter2"), "{text}: {why}");
        }
    }
}
