//! `felix cluster settings`, `set` and `unset`: the settings that reach every machine.

use std::collections::BTreeMap;

use clap::Args;
use felix_control::{ClusterSetting, ClusterSettings, SettingsChange};
use felix_process::input::cluster::{STORE_KEYS, check_key, from_argument};
use felix_sdk_tools::api::Api;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, remark};
use serde_json::Value;

use crate::commands::joined;

const PATH: [&str; 3] = ["v1", "cluster", "settings"];
const KEYS: &str = "\
Settings:
  backup_dir=PATH                    Shared directory for backups; it tiers no stream
  offload_dir=PATH                   Shared directory that keeps the history of every durable stream
  offload_stores=FILE                Named stores, such as cloud buckets; the file is read once, here
  oidc_allow_private_addresses=BOOL  Allow identity providers at private addresses
  oidc_allowed_algorithms=LIST       Signature algorithms accepted from identity providers
  oidc_ca=FILE                       Another CA to trust for identity providers; the file is read once, here
  oidc_proxy=URL                     HTTP proxy through which to reach identity providers
  region_bridges=LIST                Where a region's data may go, such as 'eu>us,eu>uk'

A machine's own configuration overrides these. Exit status 1 means that the change is saved, but a broker cannot use a store.";

#[derive(Clone, Debug, Args)]
#[command(after_help = KEYS)]
pub struct SetArgs {
    /// The settings to change together
    #[arg(required = true, value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Set a default store even though existing streams then keep records beyond their retention limits
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl SetArgs {
    pub fn run(self, format: Format, api: &Api) -> Outcome {
        let parse = |text: &String| {
            let (key, value) =
                text.split_once('=').ok_or("expected KEY=VALUE; see `felix cluster set --help`")?;
            let key = normalize(key);
            from_argument(&key, value).map(|value| (key, value))
        };
        let settings =
            self.settings.iter().map(parse).collect::<Result<_, String>>().map_err(Failure::usage)?;
        change(format, api, &SettingsChange { settings, force: self.force })
    }
}

pub fn unset(format: Format, api: &Api, keys: &[String]) -> Outcome {
    let settings = BTreeMap::from_iter(keys.iter().map(|key| (normalize(key), Value::Null)));
    settings.keys().try_for_each(|key| check_key(key)).map_err(Failure::usage)?;
    change(format, api, &SettingsChange { settings, force: false })
}

pub fn list(format: Format, api: &Api) -> Outcome {
    let view: ClusterSettings = api.get(&PATH)?;
    view.problems.iter().for_each(|problem| remark(&format!("warning: {problem}")));
    print(format, &view.items)
}

/// Gives the cluster those settings of a backup that it has not set. Returns warnings about those that the backup left out.
pub(super) fn restore(api: &Api, saved: &BTreeMap<String, Option<String>>) -> Outcome<Vec<String>> {
    if saved.is_empty() {
        return Ok(Vec::new());
    }
    let current: ClusterSettings = api.get(&PATH)?;
    let (mut change, mut warnings) = (SettingsChange::default(), Vec::new());
    for (key, value) in saved {
        let listed = current.items.iter().find(|item| item.key == *key);
        match (listed.map(|item| &item.value), value) {
            (Some(Some(_)), _) => {}
            (Some(None), Some(value)) => _ = change.settings.insert(key.clone(), value.as_str().into()),
            _ => warnings.push(format!(
                "the original cluster had the setting {key}, which is not restored; see `felix cluster set`"
            )),
        }
    }
    if !change.settings.is_empty() {
        api.patch::<ClusterSettings>(&PATH, &change)?;
    }
    Ok(warnings)
}

fn normalize(key: &str) -> String {
    key.trim().replace('-', "_")
}

fn change(format: Format, api: &Api, change: &SettingsChange) -> Outcome {
    let ClusterSettings { mut items, problems } = api.patch(&PATH, change)?;
    items.retain(|item| change.settings.contains_key(&item.key));
    for ClusterSetting { key, overridden_by, .. } in
        items.iter().filter(|item| !item.overridden_by.is_empty())
    {
        remark(&format!("warning: {key} is overridden in the configuration of {}", overridden_by.join(", ")));
    }
    print(format, &items)?;
    match problems.is_empty() || !STORE_KEYS.iter().any(|key| change.settings.contains_key(*key)) {
        true => Ok(()),
        false => Err(Failure::other(format!(
            "the change is saved, but a store does not work; fix it, or set another value. {}",
            problems.join(". ")
        ))),
    }
}

fn print(format: Format, items: &[ClusterSetting]) -> Outcome {
    format.rows(items, &["SETTING", "VALUE", "OVERRIDDEN_BY"], |item| {
        vec![item.key.clone(), joined(item.value.as_slice()), joined(&item.overridden_by)]
    })
}
