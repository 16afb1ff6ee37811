//! `felix stream`: the streams of the namespace in use.

mod abandon;
pub(super) mod backup;
mod compaction;
mod grow;
mod limits;
mod relocate;
pub(super) mod restore;
mod retention;
mod stats;
mod trim;
pub(super) mod verify;

use std::collections::BTreeMap;

use clap::{Args, Subcommand, ValueEnum};
use felix_control::{
    Cleanup, CleanupPolicy, ClusterLoad, Consistency, Delivery, KeyRouting, ResourceKind, Retention, Stream,
    StreamCreate, StreamLoad, StreamPatch, StreamView, Tier,
};
use felix_process::input;
use felix_sdk_client::Log;
use felix_sdk_tools::api::{Reply, encode};
use felix_sdk_tools::output::{or_dash, show_bytes};
use felix_sdk_tools::served::{patch_and_wait, wait_until_served};
use felix_wire::compression::Compression;
use serde_json::{Value, json};

use self::compaction::CompactionArgs;
use self::limits::LimitArgs;
use super::loss::{self, confirm_loss};
use super::{Api, Context, Failure, Format, Outcome, OutputArgs, remark, show_created};
use crate::argument;
use crate::named::{Named, absent, absent_in};

/// The most streams that a listing gets sizes for.
const LISTED_MAX: u32 = 100_000;
/// What `stream create` prints for people; `stream info` has the rest.
const CREATED_FIELDS: [&str; 11] = [
    "stream",
    "shards",
    "durable",
    "copies",
    "consistency",
    "cleanup",
    "compression",
    "effective_retention",
    "local_retention",
    "region",
    "tier",
];

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List streams
    ///
    /// SPACE: the files of one replica, as under ON DISK in `stream stats`, or the memory of an in-memory stream.
    Ls(#[command(flatten)] OutputArgs),
    /// Show one stream
    ///
    /// stored_bytes: the records of one replica, as under SIZE in `stream stats`. uncompressed_bytes: the same without
    /// compression. Both come from the brokers' last reports.
    #[command(visible_alias = "show")]
    Info {
        /// Stream name
        stream: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show each shard's offsets, record count and size
    ///
    /// START: the oldest available offset. TAIL: one past the last record. SIZE: stored bytes, including headers. ON DISK:
    /// the leader's files, including preallocated space. A tiered stream also has REMOTE, the bytes in its store, and
    /// UPLOAD LAG, the local bytes that the store lacks. If records are compressed, UNCOMPRESSED is their size without that.
    Stats(stats::StatsArgs),
    /// Create a stream
    Create(CreateArgs),
    /// Change a stream
    ///
    /// A change that can delete records shows what it will remove, and needs a confirmation or --yes.
    Set(SetArgs),
    /// Remove a stream's oldest records. Commit state stays
    Trim(trim::TrimArgs),
    /// Remove all records and commit state, but keep the stream, its offsets and its groups
    Purge(trim::PurgeArgs),
    /// Copy a stream and its group positions to an object store; or verify, repair or delete such a backup
    ///
    /// The stream stays in use. Running the command again resumes it, and adds only the newer records. Each shard is
    /// consistent by itself.
    Backup(backup::BackupArgs),
    /// List a stream's backups and offloaded histories, even if the stream no longer exists
    Backups(backup::ListArgs),
    /// Create a stream from a backup, with its offsets, record times and group positions
    ///
    /// It never overwrites a stream. The brokers continue if the command is interrupted; run it again to set the group
    /// positions.
    Restore(restore::RestoreArgs),
    /// Give up a stream's offloaded history and keep its local records
    ///
    /// Use it when the history is lost, or another cluster has written to it. The stream then starts at its oldest local
    /// record, and offloads to a new directory. Nothing in the old directory is deleted.
    AbandonHistory(abandon::AbandonArgs),
    /// Move a stream's offloaded history to another store, while the stream is in use
    ///
    /// A broker copies and checks every object, and the stream then switches. Nothing in the old store is deleted.
    MoveHistory(relocate::MoveArgs),
    /// Delete a stream and its records, including those in its tier. Backups stay
    Rm {
        /// Stream name
        stream: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub struct CreateArgs {
    /// Stream name
    stream: String,
    /// Number of shards. `stream set --shards` can raise it later
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    shards: u32,
    /// Keep the stream on brokers of this region, or of regions bridged from it
    #[arg(long)]
    region: Option<String>,
    /// How keys map to shards [default: jump-hash]
    #[arg(long, value_enum)]
    routing: Option<RoutingArg>,
    /// Return at once instead of waiting up to 5 seconds for brokers to serve the stream
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    mutable: MutableArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
pub struct SetArgs {
    /// Stream name
    stream: String,
    /// Add shards up to this count, keeping each key's records in order. This cannot be undone
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// Add shards although the stream has commits or is compacted. A key that moves leaves its state in the old shard
    #[arg(long, requires = "shards")]
    accept_state_loss: bool,
    /// Return at once instead of waiting for the brokers to apply the change, and for new shards to accept records
    #[arg(long)]
    no_wait: bool,
    /// Stop compacting the stream. It then keeps every record, unless you give a retention limit
    #[arg(long, conflicts_with = "compact")]
    no_compact: bool,
    /// Skip the confirmation prompt of a lower retention limit, --compact or --durable
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    mutable: MutableArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// What can be changed later.
#[derive(Clone, Debug, Args)]
struct MutableArgs {
    /// Keep records on disk, which is the default. An in-memory stream restarts empty
    #[arg(long)]
    durable: bool,
    /// Keep only the newest records, in memory, and lose them when the broker restarts
    #[arg(long, conflicts_with_all = ["durable", "compact"])]
    memory: bool,
    #[command(flatten)]
    limits: LimitArgs,
    /// Replicas of each shard, including the leader. A new stream gets 3 if it is durable and the cluster has three
    /// brokers, else 1
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Which replicas must store a record before it is acknowledged. Replicas use `quorum` unless you choose `leader`
    #[arg(long, value_enum)]
    consistency: Option<ConsistencyArg>,
    /// How publishers compress their batches. Stored records stay as they are [default: none]
    #[arg(long, value_name = "CODEC", value_parser = argument::compression())]
    compression: Option<Compression>,
    /// How long deduplication ids are remembered, such as 1h [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = argument::window_seconds)]
    dedup_window: Option<u32>,
    /// Groups always deliver at least once, so no other value is accepted
    #[arg(long, value_enum, hide = true)]
    delivery: Option<DeliveryArg>,
    #[command(flatten)]
    compaction: CompactionArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum ConsistencyArg {
    Leader,
    Quorum,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum DeliveryArg {
    #[value(aliases = ["at_least_once", "AtLeastOnce"])]
    AtLeastOnce,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RoutingArg {
    Modulo,
    #[value(aliases = ["jump_hash", "JumpHash"])]
    JumpHash,
}

impl From<ConsistencyArg> for Consistency {
    fn from(arg: ConsistencyArg) -> Consistency {
        match arg {
            ConsistencyArg::Leader => Consistency::Leader,
            ConsistencyArg::Quorum => Consistency::Quorum,
        }
    }
}

impl From<DeliveryArg> for Delivery {
    fn from(arg: DeliveryArg) -> Delivery {
        match arg {
            DeliveryArg::AtLeastOnce => Delivery::AtLeastOnce,
        }
    }
}

impl From<RoutingArg> for KeyRouting {
    fn from(arg: RoutingArg) -> KeyRouting {
        match arg {
            RoutingArg::Modulo => KeyRouting::Modulo,
            RoutingArg::JumpHash => KeyRouting::JumpHash,
        }
    }
}

impl MutableArgs {
    fn durable(&self) -> Option<bool> {
        (self.durable || self.memory).then_some(self.durable)
    }

    fn cleanup(&self, held: Cleanup, stops: bool) -> Outcome<Cleanup> {
        self.compaction.cleanup(held, self.limits.names_retention(), stops)
    }
}

impl Verb {
    /// # Errors
    /// The error of the control plane or the brokers.
    pub fn run(self, context: &Context) -> Outcome {
        let api = match self {
            Verb::Stats(args) => return args.run(context),
            Verb::Trim(args) => return args.run(context),
            Verb::Purge(args) => return args.run(context),
            Verb::Backup(ref args) => args.check().and_then(|()| Api::of(&context.settings))?,
            _ => Api::of(&context.settings)?,
        };
        let tenant = context.settings.tenant()?;
        let namespace = context.settings.namespace();
        let all = ["v1", "tenants", tenant, "namespaces", namespace, "streams"];
        let no_namespace = |failure: Failure| failure.if_not_found(absent("namespace", namespace));
        let no_stream = |name: &str| {
            let absent = absent_in(namespace, "stream", name);
            move |failure: Failure| failure.if_not_found(absent)
        };
        match self {
            Verb::Ls(_) => list(context, &api, &api.list(&all, "").map_err(no_namespace)?),
            Verb::Info { stream, .. } => {
                let path = [&all[..], &[&stream]].concat();
                show(context, &api, &api.get(&path).map_err(no_stream(&stream))?)
            }
            Verb::Create(args) => {
                let cleanup = args.mutable.cleanup(Cleanup::default(), false)?;
                args.mutable.limits.check(!args.mutable.memory)?;
                let response = api
                    .post::<StreamView>(&all, &args.body(cleanup))
                    .map_err(if_too_old)
                    .map_err(no_namespace)?;
                compaction::check_applied(&response.document.stream, cleanup)?;
                args.mutable.limits.warn_if_only_local(&response.document.stream);
                if !args.no_wait {
                    wait_until_served(&context.settings, &args.stream, args.shards);
                }
                let mut document = details(context.format, &response.document);
                if let Some(fields) = document.as_object_mut().filter(|_| context.format == Format::Table) {
                    fields.retain(|name, _| CREATED_FIELDS.contains(&name.as_str()));
                }
                show_created(context.format, &Reply { created: response.created, document })
            }
            Verb::Set(args) => {
                let path = [&all[..], &[&args.stream]].concat();
                let held = api.get(&path).map_err(no_stream(&args.stream))?;
                args.run(context, &api, &path, &held)
            }
            Verb::Backup(args) => args.run(context, &api),
            Verb::Backups(args) => args.run(context, &api),
            Verb::Restore(args) => args.run(context, &api),
            Verb::AbandonHistory(args) => args.run(context, &api),
            Verb::MoveHistory(args) => args.run(context, &api),
            Verb::Stats(_) | Verb::Trim(_) | Verb::Purge(_) => unreachable!("these need no control plane"),
            Verb::Rm { stream, yes } => {
                let count = loss::in_stream(&context.settings, &api, &stream);
                confirm_loss(&format!("delete the stream `{stream}` and its records ({count})"), yes)?;
                api.delete(&[&all[..], &[&stream]].concat()).map_err(no_stream(&stream))?;
                remark("deleted");
                Ok(())
            }
        }
    }
}

impl SetArgs {
    fn run(&self, context: &Context, api: &Api, path: &[&str], held: &StreamView) -> Outcome {
        self.mutable.limits.check(held.stream.durable || self.mutable.durable)?;
        self.mutable.limits.check_change(&held.stream)?;
        let patch = self.body(&held.stream)?;
        self.review_storage(context, api, &held.stream)?;
        retention::review(context, api, held, &patch, self.yes)?;
        let mut view: StreamView = patch_and_wait(api, path, &patch, self.no_wait)?;
        compaction::check_applied(&view.stream, patch.cleanup.unwrap_or_default())?;
        if let Some(shards) = self.shards {
            view = grow::follow(api, path, view, shards, self.no_wait)?;
            grow::extend_groups(&context.settings, &held.stream, &view.stream);
        }
        context.format.one(&details(context.format, &view))
    }

    /// `--memory` only confirms that a stream is meant to be in memory, and `--durable` discards such a stream's records.
    fn review_storage(&self, context: &Context, api: &Api, held: &Stream) -> Outcome {
        let name = &held.stream;
        match (held.durable, self.mutable.durable()) {
            (true, Some(false)) => Err(Failure::usage(format!(
                "`{name}` is durable, and cannot move to memory; create another stream with --memory"
            ))),
            (false, Some(true)) => {
                let count = loss::in_stream(&context.settings, api, name);
                confirm_loss(
                    &format!("restart `{name}` on disk, without its current records ({count})"),
                    self.yes,
                )
            }
            _ => Ok(()),
        }
    }
}

/// Runs requests against the brokers of a stream.
fn with_log<T>(
    context: &Context,
    stream: &str,
    requests: impl AsyncFnOnce(&Log) -> Outcome<T>,
) -> Outcome<T> {
    Named::stream(stream, &context.settings).run(|client| client.log(stream), requests)
}

/// What the brokers last reported about the namespace.
fn load(context: &Context, api: &Api) -> Outcome<ClusterLoad> {
    let [tenant, namespace] = [context.settings.tenant()?, context.settings.namespace()].map(encode);
    api.query(&["v1", "cluster", "load"], &format!("top={LISTED_MAX}&tenant={tenant}&namespace={namespace}"))
}

/// Prints a stream's settings, and its sizes if the brokers have reported all of its shards.
fn show(context: &Context, api: &Api, view: &StreamView) -> Outcome {
    let (Stream { tenant_id, namespace, stream, .. }, is_table) =
        (&view.stream, context.format == Format::Table);
    let mut document = details(context.format, view);
    if is_table {
        document["compression"] = Compression::of(view.stream.compression).name().into();
    }
    let [tenant, namespace, name] = [tenant_id, namespace, stream].map(|name| encode(name));
    let query = format!("tenant={tenant}&namespace={namespace}&name={name}");
    let loads = api.query::<ClusterLoad>(&["v1", "cluster", "load"], &query).unwrap_or_default().streams;
    let is_own = |load: &StreamLoad| load.kind == ResourceKind::Stream && load.stream == *stream;
    if let Some(load) = loads.into_iter().find(is_own).filter(|load| load.unreachable_shards == 0) {
        for (field, bytes) in
            [("stored_bytes", load.stored_bytes), ("uncompressed_bytes", load.uncompressed_bytes)]
        {
            let Some(bytes) = bytes else { continue };
            document[field] = if is_table { show_bytes(bytes).into() } else { bytes.into() };
        }
    }
    context.format.one(&document)
}

fn list(context: &Context, api: &Api, streams: &[StreamView]) -> Outcome {
    let format = context.format;
    let loads =
        (format == Format::Table).then(|| load(context, api).ok()).flatten().map(|report| report.streams);
    let loads = loads.into_iter().flatten().filter(|load| load.kind == ResourceKind::Stream);
    let sizes = BTreeMap::from_iter(loads.filter_map(|load| Some((load.stream, load.size_bytes?))));
    let mut headers = vec!["STREAM", "SHARDS", "COPIES", "CONSISTENCY", "DELIVERY", "DURABLE", "RETENTION"];
    if streams.iter().any(|view| view.stream.tier.is_some()) {
        headers.extend(["TIER", "TIER RETENTION"]);
    }
    // Last, so that the other columns keep their places.
    let space_column = headers.len();
    headers.push("SPACE");
    let has_codec = streams.iter().any(|view| view.stream.compression.is_some());
    headers.extend(has_codec.then_some("COMPRESSION"));
    format.rows(streams, &headers, |view| {
        let stream = &view.stream;
        let mut cells = vec![
            stream.stream.clone(),
            match stream.growing() {
                Some(growth) => format!("{}->{}", growth.from, stream.shards),
                None => stream.shards.to_string(),
            },
            copies(view.copies, stream.replication_factor),
            format!("{:?}", stream.consistency),
            format!("{:?}", stream.delivery),
            stream.durable.to_string(),
            match stream.cleanup.policy {
                CleanupPolicy::Delete => shown(stream.retention, view.effective_retention),
                CleanupPolicy::Compact => "compact".to_owned(),
                CleanupPolicy::CompactDelete => {
                    format!("compact,{}", shown(stream.retention, view.effective_retention))
                }
            },
        ];
        if let Some(tier) = stream.tier.as_ref().filter(|tier| !tier.stopped) {
            let state = match &tier.moving {
                Some(to) => format!("(moving to {})", to.store),
                None if stream.is_restoring() => "(restoring)".to_owned(),
                None => String::new(),
            };
            cells.extend([format!("{}{state}", tier.store), tier_retention(tier)]);
        }
        cells.resize(space_column, "-".to_owned());
        cells.push(or_dash(sizes.get(&stream.stream).copied().map(show_bytes)));
        cells.extend(has_codec.then(|| Compression::of(stream.compression).to_string()));
        cells
    })
}

fn tier_retention(tier: &Tier) -> String {
    shown(tier.retention, Some(tier.retention.effective(Retention::default())))
}

/// Actual replicas, followed by the requested number where it differs.
pub(super) fn copies(actual: Option<u32>, requested: u32) -> String {
    let actual = actual.unwrap_or(1);
    if actual == requested { actual.to_string() } else { format!("{actual}/{requested}") }
}

/// Explains why a control plane cannot parse a request to create a stream or cache.
pub(super) fn if_too_old(failure: Failure) -> Failure {
    match failure.message.contains("invalid body") {
        true => failure.while_doing("the control plane is older than this felix; upgrade it first"),
        false => failure,
    }
}

/// The enforced limits, marking those that come from the broker. A dash if there are none that we know of.
fn shown(retention: Retention, effective: Option<Retention>) -> String {
    let limits = effective.unwrap_or(retention.effective(Retention::default()));
    let mark = |limit: Option<u64>| if limit.is_none() { "(default)" } else { "" };
    let age = limits.max_age_seconds.map(|age| input::show_seconds(age) + mark(retention.max_age_seconds));
    let size = limits.max_size_bytes.map(|size| input::show_size(size) + mark(retention.max_size_bytes));
    match (age, size) {
        (Some(age), Some(size)) => format!("{age},{size}"),
        (Some(limit), None) | (None, Some(limit)) => limit,
        (None, None) if effective.is_some() => "unlimited".to_owned(),
        (None, None) => "-".to_owned(),
    }
}

/// The stream as returned for JSON output; with its limits in words for a table.
fn details(format: Format, view: &StreamView) -> Value {
    let mut document = json!(view);
    if format == Format::Table {
        document["copies"] = copies(view.copies, view.stream.replication_factor).into();
        document["effective_retention"] = shown(view.stream.retention, view.effective_retention).into();
        if view.stream.cleanup != Cleanup::default() {
            document["cleanup"] = compaction::describe(view.stream.cleanup).into();
        }
        if !view.stream.growth.is_empty() {
            document["growth"] = grow::describe(&view.stream).into();
        }
        if let Some(tier) = &view.stream.tier {
            document["tier"]["retention"] = tier_retention(tier).into();
            if !tier.stopped && !view.stream.cleanup.policy.compacts() {
                let local = shown(view.stream.retention, view.effective_retention);
                document["effective_retention"] = tier_retention(tier).into();
                document["local_retention"] = local.into();
            }
        }
        for name in ["max_age_seconds", "max_size_bytes"] {
            if document["retention"][name] == Retention::UNLIMITED {
                document["retention"][name] = "unlimited".into();
            }
        }
    }
    document
}

impl CreateArgs {
    fn body(&self, cleanup: Cleanup) -> StreamCreate {
        let (retention, tier) = self.mutable.limits.apply(compaction::kept_limits(None, cleanup), None);
        StreamCreate {
            shards: self.shards,
            replication_factor: self.mutable.replication_factor,
            retention,
            cleanup,
            compression: self.mutable.compression.and_then(Compression::codec),
            consistency: self.mutable.consistency.map(Into::into),
            durable: self.mutable.durable(),
            region: self.region.clone(),
            routing: self.routing.map(Into::into),
            tier,
            dedup_window_seconds: self.mutable.dedup_window,
            ..StreamCreate::new(&self.stream)
        }
    }
}

impl SetArgs {
    fn body(&self, held: &Stream) -> Outcome<StreamPatch> {
        let flags = &self.mutable.limits;
        let mut cleanup = self.mutable.cleanup(held.cleanup, self.no_compact)?;
        let (limits, tier) = flags.apply(compaction::kept_limits(Some(held), cleanup), held.tier.as_ref());
        if cleanup.policy == CleanupPolicy::Compact
            && held.cleanup.policy == CleanupPolicy::Delete
            && limits.effective(Retention::default()) != Retention::default()
        {
            // The limits that the stream already has stay in force.
            cleanup.policy = CleanupPolicy::CompactDelete;
        }
        let names_cleanup = cleanup != held.cleanup || self.mutable.compaction.is_given() || self.no_compact;
        let names_limits =
            flags.names_retention() || flags.names_tier() || cleanup.policy != held.cleanup.policy;
        let patch = StreamPatch {
            retention: (names_limits && (tier.is_none() || limits != held.retention)).then_some(limits),
            tier: tier.filter(|_| names_limits),
            cleanup: names_cleanup.then_some(cleanup),
            kafka_configs: None,
            compression: self.mutable.compression,
            consistency: self.mutable.consistency.map(Into::into),
            delivery: self.mutable.delivery.map(Into::into),
            durable: self.mutable.durable(),
            shards: self.shards,
            accept_state_loss: self.accept_state_loss,
            replication_factor: self.mutable.replication_factor,
            dedup_window_seconds: self.mutable.dedup_window,
        };
        if patch == StreamPatch::default() {
            return Err(Failure::usage("nothing to set: give at least one setting"));
        }
        Ok(patch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_shown_as_it_is_typed() {
        let retention = |max_age_seconds, max_size_bytes| Retention { max_age_seconds, max_size_bytes };
        assert_eq!(shown(retention(None, None), None), "-");
        assert_eq!(shown(retention(Some(604_800), None), None), "7d");
        assert_eq!(shown(retention(Some(90), Some(10 << 30)), None), "90s,10GiB");
    }
}
