//! The object stores that an operator has defined, for this broker or for the cluster.
//! Invariants: only `credentials = "environment"` lets the S3 client look for credentials, which may query instance metadata;
//! no error repeats a secret.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use felix_wire::control::{DEFAULT_STORE, StoreDefinition, StoreInfo};
use felix_wire::input::cluster::read_stores;
use felix_wire::input::excerpt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};
use reqwest::Url;

/// The client's own retries are few, because readers wait for them and uploads are retried anyway.
const RETRIES: usize = 2;
const RETRY_FOR: Duration = Duration::from_secs(3);

/// A store, not contacted yet.
pub struct StoreConfig {
    pub info: StoreInfo,
    pub(super) definition: StoreDefinition,
    /// `None` for a directory.
    pub(super) client: Option<Arc<dyn ObjectStore>>,
}

impl StoreConfig {
    /// `region` is the broker's.
    pub(super) fn new(name: &str, definition: StoreDefinition, region: &str) -> Result<StoreConfig, String> {
        definition.check(name)?;
        let region = definition.region.clone().unwrap_or_else(|| region.to_owned());
        Ok(StoreConfig {
            info: StoreInfo { name: name.to_owned(), region, location: definition.location() },
            client: definition.url.as_ref().map(|url| s3(url, &definition)).transpose()?,
            definition,
        })
    }

    /// `None` for an S3 store.
    pub fn directory(&self) -> Option<&Path> {
        self.definition.directory.as_deref()
    }
}

/// The stores of `offload_dir` and `offload_stores`. `region` is the broker's.
///
/// # Errors
/// Names the setting, the store and what is wrong.
pub fn load(dir: Option<&str>, file: Option<&str>, region: &str) -> Result<Vec<StoreConfig>, String> {
    let mut stores = Vec::new();
    if let Some(file) = file {
        stores = open_all(read_stores(Path::new(file))?, region)
            .map_err(|why| format!("offload_stores {file}: {why}"))?;
    }
    if let Some(dir) = dir {
        if stores.iter().any(|store| store.info.name == DEFAULT_STORE) {
            return Err(format!(
                "offload_dir and offload_stores both define the store `{DEFAULT_STORE}`; keep one"
            ));
        }
        let open = || {
            StoreDefinition::in_directory(dir).check(DEFAULT_STORE)?;
            let dir = std::path::absolute(dir).map_err(|error| error.to_string())?;
            StoreConfig::new(DEFAULT_STORE, StoreDefinition::in_directory(dir), region)
        };
        stores.push(open().map_err(|why| format!("offload_dir: {why}"))?);
    }
    Ok(stores)
}

fn open_all(stores: BTreeMap<String, StoreDefinition>, region: &str) -> Result<Vec<StoreConfig>, String> {
    let open = |(name, store): (String, StoreDefinition)| {
        StoreConfig::new(&name, store, region).map_err(|why| format!("store `{}`: {why}", excerpt(&name)))
    };
    stores.into_iter().map(open).collect()
}

fn s3(url: &str, store: &StoreDefinition) -> Result<Arc<dyn ObjectStore>, String> {
    let url = Url::parse(url).map_err(|error| format!("`url`: {error}"))?;
    let prefix = object_store::path::Path::from_url_path(url.path())
        .map_err(|_| "`url` must look like s3://bucket or s3://bucket/prefix")?;
    let mut builder = match (&store.access_key_id, &store.secret_access_key, store.credentials) {
        (Some(id), Some(secret), None) => {
            AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret)
        }
        (None, None, Some(_)) => AmazonS3Builder::from_env(),
        _ => return Err("the store has no credentials".to_owned()),
    };
    if let Some(pem) = &store.ca {
        let roots =
            Certificate::from_pem_bundle(pem.as_bytes()).map_err(|error| format!("ca_file: {error}"))?;
        // This replaces the options that came from the environment, such as AWS_ALLOW_HTTP.
        let options = roots.into_iter().fold(ClientOptions::new(), ClientOptions::with_root_certificate);
        builder = builder.with_client_options(options);
    }
    if let Some(endpoint) = &store.endpoint {
        let url = Url::parse(endpoint).map_err(|error| format!("`endpoint`: {error}"))?;
        builder = builder.with_allow_http(url.scheme() == "http");
        builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
    }
    if let Some(region) = &store.s3_region {
        builder = builder.with_region(region);
    }
    if let Some(bulk) = store.bulk_delete {
        builder = builder.with_config(AmazonS3ConfigKey::DisableBulkDelete, (!bulk).to_string());
    }
    let retry = RetryConfig { max_retries: RETRIES, retry_timeout: RETRY_FOR, ..RetryConfig::default() };
    let client = builder.with_bucket_name(url.host_str().unwrap_or_default()).with_retry(retry).build();
    Ok(Arc::new(PrefixStore::new(client.map_err(|error| error.to_string())?, prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const S3: &str = "[a]\nurl = 's3://b/p/'\nendpoint = 'http://127.0.0.1:1'\n";
    const KEYS: &str = "access_key_id = 'id'\nsecret_access_key = 'hunter2'\n";

    fn parse(text: &str, base: &Path, region: &str) -> Result<Vec<StoreConfig>, String> {
        open_all(felix_wire::input::cluster::parse_stores(text, base)?, region)
    }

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
