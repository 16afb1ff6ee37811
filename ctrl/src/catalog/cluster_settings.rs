//! The cluster-wide settings in the catalog, and how they combine with this instance's own.
//! Invariants: secrets are stored only encrypted, and leave only for brokers; an instance's own value overrides the cluster's.
//! Not here: the syntax of values (`felix_process::input::cluster`), which changes are safe (`guard`).

pub(crate) mod guard;

use std::collections::{BTreeMap, BTreeSet};

use felix_control::{BACKUP_STORE, ClusterStores, DEFAULT_STORE, RegionBridges, StoreDefinition};
use felix_process::input::cluster::{STORE_KEYS, canonical, check_key};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::access::idp::IdpSettings;
use crate::access::vault::fingerprint;
use crate::process::plane::Settings;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// The settings that may hold a secret.
const SEALED: [&str; 2] = ["offload_stores", "oidc_proxy"];
/// The settings that define one store each, with its name.
const DIRECTORIES: [(&str, &str); 2] = [("offload_dir", DEFAULT_STORE), ("backup_dir", BACKUP_STORE)];

/// The settings' row.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Values {
    values: BTreeMap<String, String>,
    /// See [`ClusterStores::revision`].
    pub stores_revision: u64,
}

/// The cluster's settings as they apply on this instance.
pub struct Resolved {
    /// Decrypted.
    pub values: Values,
    pub stores: BTreeMap<String, StoreDefinition>,
    pub bridges: RegionBridges,
    pub idp: IdpSettings,
}

/// What an instance reports to the active one about its configuration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct InstanceSettings {
    /// The settings that must not change when another instance takes over. Secrets and files are fingerprints.
    pub values: BTreeMap<String, String>,
    /// The cluster-wide settings that it overrides.
    pub overrides: BTreeSet<String>,
}

impl Values {
    /// Reads and decrypts the row.
    pub fn read(tx: &mut Tx<'_>, settings: &Settings) -> Result<Values, StoreError> {
        let mut stored: Values = tx.get(&row::settings())?.unwrap_or_default();
        for (_, value) in stored.values.iter_mut().filter(|(key, _)| SEALED.contains(&key.as_str())) {
            *value = settings.vault.open(value).map_err(|error| StoreError::Open(error.to_string()))?;
        }
        Ok(stored)
    }

    pub fn write(&self, tx: &mut Tx<'_>, settings: &Settings) -> Result<(), StoreError> {
        let mut stored = self.clone();
        for (_, value) in stored.values.iter_mut().filter(|(key, _)| SEALED.contains(&key.as_str())) {
            settings.vault.seal(value).map_err(|error| StoreError::Open(error.to_string()))?;
        }
        tx.put(row::settings(), &stored);
        Ok(())
    }

    /// The settings after `changes`, or why those are invalid.
    pub(crate) fn changed(
        &self,
        changes: &BTreeMap<String, Value>,
        settings: &Settings,
        now_millis: u64,
    ) -> Result<Values, String> {
        let mut new = self.clone();
        for (key, value) in changes {
            match value {
                Value::Null => check_key(key).map(|()| new.values.remove(key))?,
                value => new.values.insert(key.clone(), canonical(key, value)?),
            };
        }
        new.check(settings)?;
        if new.definitions() != self.definitions() {
            new.renew_stores(now_millis);
        }
        Ok(new)
    }

    /// Makes the brokers apply the stores' definitions again, and check those that fail.
    pub(crate) fn renew_stores(&mut self, now_millis: u64) {
        self.stores_revision = now_millis.max(self.stores_revision + 1);
    }

    fn check(&self, settings: &Settings) -> Result<(), String> {
        let (named, stores) = (self.named_stores(), self.stores());
        let is_twice = |(key, name): &&(&str, &str)| self.get(key).is_some() && named.contains_key(*name);
        if let Some((key, name)) = DIRECTORIES.iter().find(is_twice) {
            return Err(format!("{key} and offload_stores both define the store `{name}`; keep one"));
        }
        let mut bundles = stores.values().filter_map(|store| store.ca.as_deref()).chain(self.get("oidc_ca"));
        if bundles.any(|pem| {
            !reqwest::Certificate::from_pem_bundle(pem.as_bytes()).is_ok_and(|all| !all.is_empty())
        }) {
            return Err("oidc_ca or the CA of a store is not a valid PEM certificate".to_owned());
        }
        let proxy = self.get("oidc_proxy").map(reqwest::Url::parse).transpose();
        let proxy = proxy.map_err(|error| format!("oidc_proxy: {error}"))?;
        let has_secret = stores.values().any(StoreDefinition::has_secret)
            || proxy.is_some_and(|url| url.password().is_some());
        match has_secret && settings.vault.export().is_none() {
            true => Err("without store_key_file, the catalog would hold this secret in plain text; give felix-ctrl a \
                         store key, or use credentials = \"environment\" for the store"
                .to_owned()),
            false => Ok(()),
        }
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str)
    }

    /// A value for people, without secrets.
    pub fn show(&self, key: &str) -> Option<String> {
        let value = self.get(key)?;
        Some(match key {
            "offload_stores" => {
                let stores = self.stores().into_iter().filter(|(name, _)| self.key_of_store(name) == key);
                Vec::from_iter(stores.map(|(name, store)| format!("{name}={}", store.location()))).join(",")
            }
            "oidc_ca" => format!("sha256:{:.16}", fingerprint(value)),
            "oidc_proxy" => {
                value.rsplit_once('@').map_or(value.to_owned(), |(_, host)| format!("***@{host}"))
            }
            _ => value.to_owned(),
        })
    }

    /// What a cluster backup holds. It is in a store, which must reveal nothing about how to reach the others.
    pub(crate) fn for_backup(&self) -> BTreeMap<String, Option<String>> {
        let is_public = |key: &str| !SEALED.contains(&key) && !STORE_KEYS.contains(&key);
        self.values.iter().map(|(key, value)| (key.clone(), is_public(key).then(|| value.clone()))).collect()
    }

    pub(crate) fn for_brokers(&self) -> ClusterStores {
        ClusterStores { revision: self.stores_revision, definitions: self.definitions() }
    }

    /// The setting that defines a store.
    pub(crate) fn key_of_store(&self, name: &str) -> &'static str {
        let directory = DIRECTORIES.iter().find(|(key, store)| *store == name && self.get(key).is_some());
        directory.map_or("offload_stores", |(key, _)| key)
    }

    /// The stores by name, without any that only a newer release can read.
    pub(crate) fn stores(&self) -> BTreeMap<String, StoreDefinition> {
        let parse = |(name, store)| Some((name, serde_json::from_value(store).ok()?));
        self.definitions().into_iter().filter_map(parse).collect()
    }

    fn definitions(&self) -> BTreeMap<String, Value> {
        let directories = DIRECTORIES.iter().filter_map(|(key, name)| {
            Some(((*name).to_owned(), json!(StoreDefinition::in_directory(self.get(key)?))))
        });
        self.named_stores().into_iter().chain(directories).collect()
    }

    fn named_stores(&self) -> BTreeMap<String, Value> {
        self.get("offload_stores").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}

impl Resolved {
    pub fn new(values: Values, settings: &Settings) -> Resolved {
        let inherited = |key| values.get(key).filter(|_| !settings.instance.overrides.contains(key));
        let local = &settings.idp;
        let algorithms = |text: &str| text.split(',').filter_map(|name| name.parse().ok()).collect();
        let idp = IdpSettings {
            algorithms: inherited("oidc_allowed_algorithms")
                .map_or_else(|| local.algorithms.clone(), algorithms),
            allow_private_addresses: inherited("oidc_allow_private_addresses")
                .map_or(local.allow_private_addresses, |text| text == "true"),
            ca_file: local.ca_file.clone(),
            ca: inherited("oidc_ca").map(str::to_owned),
            proxy: inherited("oidc_proxy").map(str::to_owned).or_else(|| local.proxy.clone()),
        };
        let bridges = inherited("region_bridges").and_then(|text| text.parse().ok());
        Resolved {
            stores: values.stores(),
            bridges: bridges.unwrap_or_else(|| settings.moves.bridges.clone()),
            idp,
            values,
        }
    }

    /// The store that backups use by default, if the cluster has one for them.
    pub(crate) fn backup_store(&self) -> Option<&'static str> {
        self.stores.contains_key(BACKUP_STORE).then_some(BACKUP_STORE)
    }
}

impl InstanceSettings {
    /// The values that apply on the instance, in a form that can be compared with another's.
    pub(crate) fn effective(&self, cluster: &Values) -> BTreeMap<String, String> {
        let effective = |(key, local): (&String, &String)| {
            let inherited = cluster.get(key).filter(|_| !self.overrides.contains(key));
            (key.clone(), inherited.map_or_else(|| local.clone(), |text| comparable(key, text)))
        };
        self.values.iter().map(effective).collect()
    }
}

/// A value without its secrets, and without the order of its list.
pub(crate) fn comparable(key: &str, text: &str) -> String {
    match key {
        "oidc_ca" | "oidc_proxy" if !text.is_empty() => format!("sha256:{:.16}", fingerprint(text)),
        "oidc_allowed_algorithms" | "region_bridges" => {
            let text = canonical(key, &text.into()).unwrap_or_default();
            Vec::from_iter(BTreeSet::from_iter(text.split(','))).join(",")
        }
        _ => text.to_owned(),
    }
}
