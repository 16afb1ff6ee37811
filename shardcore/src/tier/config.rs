//! The object stores that an operator has defined, for this broker or for the cluster.
//! Invariants: no error repeats a secret.
//! Not here: the clients of buckets (`clouds`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use felix_control::{DEFAULT_STORE, StoreDefinition, StoreInfo};
use felix_process::input::cluster::read_stores;
use felix_wire::text::excerpt;
use object_store::ObjectStore;

use super::clouds;

/// A store, not contacted yet.
pub(crate) struct StoreConfig {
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
            client: definition.cloud().map(|cloud| clouds::client(cloud, &definition)).transpose()?,
            definition,
        })
    }

    /// `None` for a bucket.
    pub(crate) fn directory(&self) -> Option<&Path> {
        self.definition.directory.as_deref()
    }
}

/// The stores of `offload_dir` and `offload_stores`. `region` is the broker's.
///
/// # Errors
/// Names the setting, the store and what is wrong.
pub(crate) fn load(dir: Option<&str>, file: Option<&str>, region: &str) -> Result<Vec<StoreConfig>, String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    const S3: &str = "[a]\nurl = 's3://b/p/'\nendpoint = 'http://127.0.0.1:1'\n";
    const KEYS: &str = "access_key_id = 'id'\nsecret_access_key = 'hunter2'\n";
    const AZURE: &str = "[a]\nurl = 'az://c/p'\nendpoint = 'http://127.0.0.1:1'\naccount = 'acme'\n";
    const GOOGLE: &str = "[a]\nurl = 'gs://b'\nendpoint = 'http://127.0.0.1:1'\n";
    const GOOGLE_KEY: &str = r#"{"private_key": "hunter2", "private_key_id": "1", "client_email": "a@b"}"#;

    fn parse(text: &str, base: &Path, region: &str) -> Result<Vec<StoreConfig>, String> {
        open_all(felix_process::input::cluster::parse_stores(text, base)?, region)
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
            (format!("[a]\ndirectory = '/a'\n{KEYS}"), "takes no key but"),
            (format!("{S3}{KEYS}ca_file = '/dev/null'"), "no PEM certificate"),
            (AZURE.to_owned(), "set one of `account_key`"),
            (format!("{AZURE}{KEYS}"), "need an s3:// URL"),
            (format!("{AZURE}account_key = 'AccountName=a;AccountKey=hunter2'"), "not a connection string"),
            (format!("{AZURE}account_key = 'hunter2='"), "`account_key` is not valid"),
            (format!("{AZURE}sas_token = 'https://a/c?sig=hunter2'"), "without the URL"),
            (format!("{AZURE}sas_token = 'sig=hunter2&x'"), "`sas_token` is not valid"),
            (AZURE.replace("acme", "a.example/") + "sas_token = 'sig=hunter2'", "set `account`"),
            (format!("{S3}{KEYS}account = 'acme'"), "need an az:// URL"),
            (GOOGLE.to_owned(), "set either `service_account_file`"),
            (format!("{GOOGLE}service_account_file = '/dev/null'"), "the JSON key of a service account"),
            (format!("{GOOGLE}service_account_file = '{GOOGLE_KEY}'"), "cannot read `service_account_file`"),
            (format!("{GOOGLE}service_account_key = '{GOOGLE_KEY}'"), "`service_account_file` is not valid"),
            (format!("{S3}{KEYS}service_account_file = 'a'"), "needs a gs:// URL"),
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
