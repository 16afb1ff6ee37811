//! The noun-verb commands: one file per noun, each verb one request. Scope: per command.
//! Verbs about keys, groups and commits go to the brokers, the others to the control plane.
//! Not here: publishing and subscribing (`publish`, `subscribe`), the requests themselves (`api`).

mod advise;
pub mod cache;
pub mod cluster;
pub mod commit;
mod cores;
pub mod counter;
pub mod group;
pub mod idp;
pub mod key;
pub mod live;
mod loss;
pub mod namespace;
pub mod node;
pub mod placement;
mod quota;
pub mod rbac;
pub mod shard;
pub mod signing_key;
pub mod store;
pub mod stream;
pub mod tenant;
pub mod token;
pub mod volume;

use std::ops::Range;

use felix_sdk_tools::api::{Api, Reply};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::{Format, OutputArgs, confirm, or_dash, remark};
use felix_sdk_tools::settings::Settings;

/// What every verb needs.
pub struct Context {
    pub settings: Settings,
    pub format: Format,
}

/// Prints the response to a create, and whether the resource is new.
fn show_created<T: serde::Serialize>(format: Format, response: &Reply<T>) -> Outcome {
    remark(if response.created { "created" } else { "already exists with these settings" });
    format.one(&response.document)
}

/// The shard that `--shard` names, or else all of them. An offset applies to one shard only.
fn selected_shards(shards: u32, named: Option<u32>, by_offset: bool) -> Outcome<Range<u32>> {
    match named {
        Some(shard) if shard >= shards => {
            Err(Failure::usage(format!("there is no shard {shard}; the stream has {shards} shards")))
        }
        Some(shard) => Ok(shard..shard + 1),
        None if shards > 1 && by_offset => {
            Err(Failure::usage(format!("the stream has {shards} shards: name one with --shard")))
        }
        None => Ok(0..shards),
    }
}

/// A table cell with a list of names, or a dash.
fn joined(names: &[String]) -> String {
    if names.is_empty() { "-".to_owned() } else { names.join(",") }
}
