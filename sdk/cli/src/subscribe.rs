//! `felix sub`: records of a stream on standard output. Scope: per command.
//! Invariants: only records go to standard output; it is flushed whenever no record is waiting; records known to be
//! missing make the exit status 1; losing and regaining a broker are both reported.
//! Not here: the subscription itself (`felix_sdk_client`), formatting records (`subscribe/render`), status messages
//! (`subscribe/remarks`).

mod remarks;
mod render;

use std::io::{self, BufWriter, Write};
use std::time::SystemTime;

use bytes::Bytes;
use clap::Args;
use felix_process::input;
use felix_sdk_client::internal::watches_brokers;
use felix_sdk_client::{Event, Filter, Item, ShardProgress, Shards, Start, SubscribeError, Subscription};
use felix_sdk_tools::connect::connect;
use felix_sdk_tools::failure::{Failure, Kind, Outcome, output_failed};
use felix_sdk_tools::output::{output_closed, remark, warn_of_skipped};
use felix_sdk_tools::settings::Settings;
use felix_sdk_tools::{interrupt, moment};
use felix_wire::id::Offset;

use self::remarks::Remarks;
use self::render::Rendering;
use super::named::Named;
use super::publish::metadata::header;

/// Bytes collected before they are written.
const WRITE_BYTES: usize = 256 << 10;

#[derive(Clone, Debug, Args)]
pub struct SubArgs {
    /// Stream to read
    stream: String,
    /// Where to start: latest, earliest or an offset. With --until-end, the default is earliest
    #[arg(long, default_value = "latest", default_value_if("until_end", "true", "earliest"), value_parser = start)]
    from: Start,
    /// Start at a time: 10m (ago), 2026-03-01 or RFC 3339 (UTC without a zone). Needs a durable stream
    #[arg(long, value_name = "TIME", value_parser = moment::past, conflicts_with_all = ["from", "last"])]
    since: Option<SystemTime>,
    /// Start with this many of the newest records of each shard, counted before any filter
    #[arg(long, value_name = "RECORDS", value_parser = input::number, conflicts_with = "from")]
    last: Option<u64>,
    /// Only this shard
    #[arg(long)]
    shard: Option<u32>,
    /// Only records with this key. Repeat it to allow several keys
    #[arg(long)]
    key: Vec<String>,
    /// Only records whose key starts with this. Repeat it to allow several prefixes
    #[arg(long, value_name = "PREFIX")]
    key_prefix: Vec<String>,
    /// Only records with this header. Every name must be present, with one of the values given for it
    #[arg(long, value_name = "NAME=VALUE", value_parser = header)]
    header: Vec<(Bytes, Option<Bytes>)>,
    /// Look for --key in every shard, in case publishers chose the shards themselves
    #[arg(long, requires = "key", conflicts_with = "shard")]
    all_shards: bool,
    /// Stop after this many records
    #[arg(long, value_name = "RECORDS")]
    count: Option<u64>,
    /// Stop after the last record that existed when the command started
    #[arg(long)]
    until_end: bool,
    /// Prefix each record with shard/offset and a tab
    #[arg(long)]
    show_offsets: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: Rendering,
}

fn start(text: &str) -> Result<Start, String> {
    match text {
        "latest" => Ok(Start::Latest),
        "earliest" => Ok(Start::Earliest),
        offset => match offset.parse() {
            Ok(offset) => Ok(Start::Offset(Offset(offset))),
            Err(_) => Err("expected `latest`, `earliest` or an offset".to_owned()),
        },
    }
}

impl SubArgs {
    fn filter(&self) -> Filter {
        let filter = self.key.iter().cloned().fold(Filter::new(), Filter::key).all_shards(self.all_shards);
        let filter = self.key_prefix.iter().cloned().fold(filter, Filter::key_prefix);
        self.header
            .iter()
            .cloned()
            .fold(filter, |filter, (name, value)| filter.header(name, value.unwrap_or_default()))
    }

    /// # Errors The brokers' error; `Other` when records were missing or the output cannot be written.
    pub async fn run(self, settings: &Settings) -> Outcome {
        if self.show_offsets && self.output != Rendering::Text {
            return Err(Failure::usage(
                "--show-offsets applies only to text output; json always includes offsets",
            ));
        }
        if self.until_end && matches!(self.from, Start::Latest) {
            return Err(Failure::usage(
                "--from latest with --until-end would read nothing; leave one of them out",
            ));
        }
        let has_end = self.until_end || self.count.is_some();
        self.filter().check().map_err(|error| Failure::usage(error.to_string()))?;
        if self.last.is_some() && !self.filter().is_empty() {
            remark("--last also counts the records that the filter leaves out, so fewer may be shown");
        }
        let mut interrupted = interrupt::first()?;
        let opened = async {
            let client = connect(settings).await?;
            let shards = self.shard.map_or(Shards::All, Shards::One);
            let builder = client.subscribe(self.stream.as_str()).shards(shards).filter(self.filter());
            let builder = match (self.since, self.last) {
                (Some(at), _) => builder.since(at),
                (_, Some(records)) => builder.last(records),
                _ => builder.from(self.from.clone()),
            };
            let opening = async { Ok(builder.open().await?) };
            let subscription = Named::stream(&self.stream, settings).run_request(&client, opening).await?;
            Ok::<_, Failure>((subscription, client))
        };
        let (mut subscription, client) = tokio::select! {
            opened = opened => opened?,
            () = interrupted.wait() => return stopped(has_end),
        };
        let since = self.since.map(|at| format!(", since {}", moment::show(at))).unwrap_or_default();
        remark(&format!("reading `{}`, {} shard(s){since}", self.stream, subscription.live_shards()));
        remarks::warn_of_removed(subscription.removed());
        let mut out = Output::new(&self, watches_brokers(&client));
        let read = tokio::select! {
            read = out.read(&mut subscription) => read,
            () = interrupted.wait() => stopped(has_end),
        };
        let flushed = out.writer.flush().map_err(|error| output_failed(&error));
        drop(subscription);
        client.close().await;
        read.and(flushed)?;
        if out.remarks.missing { Err(Failure::new(Kind::Other, "records were missing")) } else { Ok(()) }
    }
}

/// The outcome of a reader that got a signal. That is the normal way to stop one that has no end.
pub fn stopped(has_end: bool) -> Outcome {
    if has_end { Err(Failure::other("interrupted before the end")) } else { Ok(()) }
}

/// Standard output, and how much is still to be printed.
struct Output {
    writer: BufWriter<io::Stdout>,
    rendering: Rendering,
    offsets: bool,
    left: Option<u64>,
    until_end: bool,
    /// The shard that was last found short of its end.
    unfinished_shard: Option<u32>,
    clustered: bool,
    remarks: Remarks,
}

impl Output {
    fn new(args: &SubArgs, clustered: bool) -> Output {
        Output {
            writer: BufWriter::with_capacity(WRITE_BYTES, io::stdout()),
            rendering: args.output,
            offsets: args.show_offsets,
            left: args.count,
            until_end: args.until_end,
            unfinished_shard: None,
            clustered,
            remarks: Remarks::default(),
        }
    }

    /// Prints until the subscription ends or enough was written. Runs on the thread that called into the runtime, so a
    /// slow reader of our output blocks nothing else.
    async fn read(&mut self, subscription: &mut Subscription) -> Outcome {
        while self.left != Some(0) && !self.has_everything(subscription)? {
            let waiting = tokio::select! {
                biased;
                item = subscription.next_item() => Some(item),
                () = std::future::ready(()) => None,
            };
            let item = match waiting {
                Some(item) => item,
                None => {
                    self.writer.flush().map_err(|error| output_failed(&error))?;
                    tokio::select! {
                        item = subscription.next_item() => item,
                        // Like a failed write, but detected without waiting for a record.
                        () = output_closed() => return Ok(()),
                    }
                }
            };
            match item {
                Some(Item::Event(event)) => self.write(&event, subscription)?,
                Some(Item::Notice(notice)) => self.remarks.note(&notice),
                // A gap is reported and counted; any other error ends the command.
                Some(Item::Error(SubscribeError::Gap(gap))) => self.remarks.gap(&gap),
                Some(Item::Error(error)) => return Err(error.into()),
                None => return Ok(()),
            }
        }
        Ok(())
    }

    /// Whether `until_end` is set and every shard has reached the end that it had at the start.
    fn has_everything(&mut self, subscription: &Subscription) -> Outcome<bool> {
        let is_unfinished = |shard: &ShardProgress| shard.is_caught_up() == Some(false);
        if !self.until_end
            || self
                .unfinished_shard
                .and_then(|shard| subscription.shard_progress(shard))
                .is_some_and(is_unfinished)
        {
            return Ok(false);
        }
        if subscription.progress().any(|shard| shard.live_offset.is_none()) {
            return Err(Failure::new(
                Kind::Refused,
                "--until-end: the broker does not report where this stream ends",
            ));
        }
        self.unfinished_shard =
            subscription.progress().find(|shard| is_unfinished(shard)).map(|shard| shard.shard);
        Ok(self.unfinished_shard.is_none())
    }

    fn write(&mut self, event: &Event, subscription: &Subscription) -> Outcome {
        let ends = |offset| {
            let shard = subscription.shard_progress(event.shard);
            shard.and_then(|shard| shard.live_offset).is_some_and(|live| offset >= live)
        };
        if self.until_end && event.offset.is_some_and(ends) {
            return Ok(());
        }
        if let Some(offset) = event.offset {
            warn_of_skipped(event.shard, offset.get(), event.skipped, self.clustered);
        }
        let metadata = || (subscription.record_of(event), subscription.appended_at());
        let written = self.rendering.write(&mut self.writer, event, metadata, self.offsets);
        written.map_err(|error| output_failed(&error))?;
        self.left = self.left.map(|left| left - 1);
        Ok(())
    }
}
