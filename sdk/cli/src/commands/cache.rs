//! `felix cache`: the caches of the namespace in use, and their keys.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use felix_control::{CacheCreate, CachePatch, CacheView, ResourceKind};
use felix_sdk_client::{Cache, Condition, Conditional, ErrorCode};
use felix_sdk_tools::output::{Shown, write_value};
use felix_sdk_tools::runtime::on_runtime;
use felix_sdk_tools::served::{patch_and_wait, wait_until_known};
use serde::Serialize;

use super::loss::{self, confirm_loss};
use super::stream::{ConsistencyArg, copies, if_too_old};
use super::{Api, Context, Failure, Format, Kind, Outcome, OutputArgs, Reply, remark, show_created};
use crate::argument;
use crate::keys::KeysArgs;
use crate::named::{Named, absent, absent_in};
use crate::watch::WatchArgs;

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List caches
    Ls(#[command(flatten)] OutputArgs),
    /// Show one cache
    #[command(visible_alias = "show")]
    Info {
        /// Cache name
        cache: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Create a cache
    Create(CreateArgs),
    /// Change a cache
    Set {
        /// Cache name
        cache: String,
        /// Replicas of each shard, including the leader. Several use `quorum`, unless you have chosen `leader`
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        replication_factor: Option<u32>,
        /// Which replicas must store a write before it is acknowledged
        #[arg(long, value_enum)]
        consistency: Option<ConsistencyArg>,
        /// How long deduplication ids are remembered, such as 1h [default: 10m]
        #[arg(long, value_name = "TIME", value_parser = argument::window_seconds)]
        dedup_window: Option<u32>,
        /// Return at once instead of waiting for the brokers to apply the change
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Delete a cache with its values and counters
    Rm {
        /// Cache name
        cache: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// List keys, in no particular order
    #[command(visible_alias = "scan")]
    Keys(KeysArgs),
    /// Print a key's value (exit status 5 if it has none)
    Get {
        /// Cache name
        cache: String,
        /// Key
        key: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Set a key
    Put(PutArgs),
    /// Delete a key (exit status 5 if it has no value)
    #[command(visible_alias = "del")]
    Delete {
        /// Cache name
        cache: String,
        /// Key
        key: String,
        /// Only when the value has this version
        #[arg(long, value_name = "VERSION")]
        if_version: Option<u64>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print changes to keys as they happen
    Watch(WatchArgs),
}

#[derive(Clone, Debug, Args)]
pub struct CreateArgs {
    /// Cache name
    cache: String,
    /// Number of shards, fixed at creation
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    shards: u32,
    /// Keep the cache on brokers of this region, or of regions bridged from it
    #[arg(long)]
    region: Option<String>,
    /// Replicas of each shard, including the leader [default: 3 on three or more brokers, else 1]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Which replicas must store a write before it is acknowledged [default: quorum]
    #[arg(long, value_enum)]
    consistency: Option<ConsistencyArg>,
    /// How long deduplication ids are remembered, such as 1h [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = argument::window_seconds)]
    dedup_window: Option<u32>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
pub struct PutArgs {
    /// Cache name
    cache: String,
    /// Key
    key: String,
    /// Value, exactly as written [default: standard input]
    #[arg(allow_hyphen_values = true)]
    value: Option<String>,
    /// Read the value from this file, or from standard input for -
    #[arg(long, conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Expire the value after this long, such as 90s or 15m [default: never]
    #[arg(long, value_name = "TIME", value_parser = felix_process::input::positive_duration)]
    ttl: Option<Duration>,
    /// Only when the key has no value
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Only when the value has this version
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    #[command(flatten)]
    output: OutputArgs,
}

/// A key of a cache or of a stream's state, in JSON.
#[derive(Serialize)]
pub(super) struct Value<'a> {
    pub key: &'a str,
    #[serde(flatten)]
    pub value: Shown<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub as_of: Option<u64>,
}

impl Verb {
    /// # Errors The error of the control plane or the brokers; `NotFound` for a key without a value; `Conflict` for a
    /// failed condition.
    pub fn run(self, context: &Context) -> Outcome {
        match self {
            Verb::Get { cache, key, .. } => {
                let found = with(context, &cache, async |cache| Ok(cache.get(&key).await?))?;
                let Some(entry) = found else { return Err(no_value(&key)) };
                match context.format {
                    Format::Table => write_value(&entry.value),
                    Format::Json => {
                        let value = Shown::of(Some(&entry.value));
                        context.format.one(&Value { key: &key, value, version: entry.version, as_of: None })
                    }
                }
            }
            Verb::Put(args) => args.run(context),
            Verb::Delete { cache, key, if_version, .. } => delete(context, &cache, &key, if_version),
            Verb::Watch(args) => on_runtime(args.run(&context.settings)),
            Verb::Keys(args) => args.keys(&context.settings),
            managed => managed.manage(context),
        }
    }

    fn manage(self, context: &Context) -> Outcome {
        let api = Api::of(&context.settings)?;
        let tenant = context.settings.tenant()?;
        let namespace = context.settings.namespace();
        let all = ["v1", "tenants", tenant, "namespaces", namespace, "caches"];
        let no_namespace = |failure: Failure| failure.if_not_found(absent("namespace", namespace));
        let no_cache = |name: &str| {
            let absent = absent_in(namespace, "cache", name);
            move |failure: Failure| failure.if_not_found(absent)
        };
        match self {
            Verb::Ls(_) => {
                let headers = ["CACHE", "SHARDS", "COPIES", "CONSISTENCY"];
                let caches = api.list::<CacheView>(&all, "").map_err(no_namespace)?;
                context.format.rows(&caches, &headers, |CacheView { cache, copies: actual, .. }| {
                    vec![
                        cache.cache.clone(),
                        cache.shards.to_string(),
                        copies(*actual, cache.replication_factor),
                        format!("{:?}", cache.consistency),
                    ]
                })
            }
            Verb::Info { cache, .. } => {
                let path = [&all[..], &[&cache]].concat();
                context.format.one(&api.get::<CacheView>(&path).map_err(no_cache(&cache))?)
            }
            Verb::Create(args) => {
                let response = args.create(&api, &all).map_err(no_namespace)?;
                wait_until_known(&context.settings, &args.cache);
                show_created(context.format, &response)
            }
            Verb::Set { cache, replication_factor, consistency, dedup_window, no_wait, .. } => {
                let consistency = consistency.map(Into::into);
                let patch = CachePatch {
                    display_name: None,
                    replication_factor,
                    consistency,
                    dedup_window_seconds: dedup_window,
                };
                if patch == CachePatch::default() {
                    return Err(Failure::usage(
                        "nothing to set: give at least one setting; `felix cache put` sets a key",
                    ));
                }
                let path = [&all[..], &[&cache]].concat();
                context.format.one(
                    &patch_and_wait::<CacheView>(&api, &path, &patch, no_wait).map_err(no_cache(&cache))?,
                )
            }
            Verb::Rm { cache, yes } => {
                let path = [context.settings.tenant()?, context.settings.namespace(), &cache];
                let count = loss::reported(&api, &path, Some(ResourceKind::Cache));
                confirm_loss(
                    &format!("delete the cache `{cache}` with its values and counters ({count})"),
                    yes,
                )?;
                api.delete(&[&all[..], &[&cache]].concat()).map_err(no_cache(&cache))?;
                remark("deleted");
                Ok(())
            }
            // These verbs go to the brokers.
            Verb::Keys(_) | Verb::Get { .. } | Verb::Put(_) | Verb::Delete { .. } | Verb::Watch(_) => Ok(()),
        }
    }
}

impl CreateArgs {
    fn create(&self, api: &Api, route: &[&str]) -> Outcome<Reply<CacheView>> {
        let body = CacheCreate {
            cache: self.cache.clone(),
            display_name: self.cache.clone(),
            shards: self.shards,
            replication_factor: self.replication_factor,
            consistency: self.consistency.map(Into::into),
            region: self.region.clone(),
            dedup_window_seconds: self.dedup_window,
        };
        api.post(route, &body).map_err(if_too_old)
    }
}

impl PutArgs {
    fn run(self, context: &Context) -> Outcome {
        let key = self.key;
        let value = argument::value(self.value.as_deref(), self.file.as_deref())?;
        let condition = match (self.if_absent, self.if_version) {
            (true, _) => Some(Condition::Absent),
            (false, version) => version.map(Condition::Version),
        };
        let version = with(context, &self.cache, async |cache| match condition {
            None => {
                cache.put(&key, value, self.ttl).await?;
                Ok(None)
            }
            Some(condition) => applied(cache.put_if(&key, value, self.ttl, condition).await?),
        })?;
        written(context, &key, None, version)
    }
}

fn delete(context: &Context, cache: &str, key: &str, if_version: Option<u64>) -> Outcome {
    let removed = with(context, cache, async |cache| match if_version {
        None => {
            let value = cache.delete(key).await?.ok_or_else(|| no_value(key))?;
            // A caller who may not read the key gets an empty value in place of the real one.
            let is_withheld = value.is_empty()
                && cache.get(key).await.is_err_and(|error| error.code() == Some(&ErrorCode::Forbidden));
            Ok((!is_withheld).then_some(value))
        }
        Some(version) => applied(cache.delete_if(key, version).await?).map(|_| None),
    })?;
    written(context, key, removed.as_ref(), None)
}

/// Reports a write in JSON, with the value that it removed or the version that it created.
fn written(context: &Context, key: &str, removed: Option<&Bytes>, version: Option<u64>) -> Outcome {
    match context.format {
        Format::Table => Ok(()),
        Format::Json => context.format.one(&Value { key, value: Shown::of(removed), version, as_of: None }),
    }
}

pub(super) fn no_value(key: &str) -> Failure {
    Failure::new(Kind::NotFound, format!("`{key}` has no value"))
}

/// # Errors `Conflict` if the write was not applied.
fn applied(result: Conditional) -> Outcome<Option<u64>> {
    match (result.applied, result.version) {
        (true, version) => Ok(version),
        (false, version) => {
            let found = version
                .map_or("the key has no value".to_owned(), |version| format!("the version is {version}"));
            Err(Failure::conflict(format!("nothing was changed: {found}"), ("version", version)))
        }
    }
}

/// Runs one request against a cache.
fn with<T>(context: &Context, cache: &str, request: impl AsyncFnOnce(&Cache) -> Outcome<T>) -> Outcome<T> {
    Named::cache(cache, &context.settings).run(|client| client.cache(cache), request)
}
