//! `felix cache watch`: changes of keys on standard output. Scope: per command.
//! Invariants: only changes go to standard output, one per line, flushed whenever none is waiting; if changes may be
//! missing, that is reported and the current values follow.
//! Not here: the watch itself (`felix_sdk_client`).

use std::io::{self, BufWriter, Write};
use std::time::UNIX_EPOCH;

use clap::{Args, ValueEnum};
use felix_sdk_client::{Change, Watch, WatchError, WatchItem, WatchNotice, WatchStart};
use felix_sdk_tools::connect::connect;
use felix_sdk_tools::failure::{Failure, Outcome, output_failed};
use felix_sdk_tools::interrupt;
use felix_sdk_tools::output::{Shown, output_closed, remark, write_escaped};
use felix_sdk_tools::settings::Settings;
use felix_wire::id::Offset;
use felix_wire::text::escape;
use serde::Serialize;

use super::named::Named;
use super::subscribe::stopped;

/// How a change is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Rendering {
    /// One line per item, with tab-separated fields
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Clone, Debug, Args)]
pub struct WatchArgs {
    /// Cache name
    cache: String,
    /// Key
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<String>,
    /// Watch every key with this prefix; `--prefix ''` watches all keys
    #[arg(long)]
    prefix: Option<String>,
    /// Only keys of this shard
    #[arg(long, conflicts_with = "key")]
    shard: Option<u32>,
    /// Where to start: live, current (existing values, then changes) or an offset
    #[arg(long, default_value = "live", value_parser = start)]
    from: WatchStart,
    /// Stop after this many changes
    #[arg(long, value_name = "LINES")]
    count: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: Rendering,
}

fn start(text: &str) -> Result<WatchStart, String> {
    match text {
        "live" => Ok(WatchStart::Live),
        "current" => Ok(WatchStart::Current),
        offset => match offset.parse() {
            Ok(offset) => Ok(WatchStart::Offset(Offset(offset))),
            Err(_) => Err("expected `live`, `current` or an offset".to_owned()),
        },
    }
}

#[derive(Serialize)]
struct Document<'a> {
    shard: u32,
    offset: u64,
    key: &'a str,
    #[serde(flatten)]
    value: Shown<'a>,
    deleted: bool,
    current: bool,
    /// Milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u128>,
}

impl Rendering {
    fn write(self, out: &mut impl Write, change: &Change) -> io::Result<()> {
        match (self, &change.value) {
            (Rendering::Text, Some(value)) => {
                write!(out, "put\t{}\t", escape(&change.key))?;
                write_escaped(out, value)?;
            }
            (Rendering::Text, None) => write!(out, "delete\t{}", escape(&change.key))?,
            (Rendering::Json, value) => {
                let expires = change.expires_at.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
                let document = Document {
                    shard: change.shard,
                    offset: change.offset.get(),
                    key: &change.key,
                    value: Shown::of(value.as_ref()),
                    deleted: value.is_none(),
                    current: change.current,
                    expires_at_ms: expires.map(|since| since.as_millis()),
                };
                serde_json::to_writer(&mut *out, &document)?;
            }
        }
        out.write_all(b"\n")
    }
}

impl WatchArgs {
    /// # Errors The brokers' error; `Other` when the output cannot be written.
    pub async fn run(self, settings: &Settings) -> Outcome {
        let mut interrupted = interrupt::first()?;
        let opened = async {
            let client = connect(settings).await?;
            let cache = client.cache(self.cache.as_str())?;
            let mut builder = match self.key.clone() {
                Some(key) => cache.watch(key),
                None => cache.watch_prefix(self.prefix.clone().unwrap_or_default()),
            };
            if let Some(shard) = self.shard {
                builder = builder.shard(shard);
            }
            let opening = async { Ok(builder.from(self.from).open().await?) };
            let watch = Named::cache(&self.cache, settings).run_request(&client, opening).await?;
            Ok::<_, Failure>((watch, client))
        };
        let (mut watch, client) = tokio::select! {
            opened = opened => opened?,
            () = interrupted.wait() => return stopped(self.count.is_some()),
        };
        remark(&format!("watching `{}`, {} shard(s)", self.cache, watch.live_shards()));
        let mut out = BufWriter::new(io::stdout());
        let read = tokio::select! {
            read = self.read(&mut watch, &mut out) => read,
            () = interrupted.wait() => stopped(self.count.is_some()),
        };
        let flushed = out.flush().map_err(|error| output_failed(&error));
        drop(watch);
        client.close().await;
        read.and(flushed)
    }

    async fn read(&self, watch: &mut Watch, out: &mut impl Write) -> Outcome {
        let mut left = self.count;
        while left != Some(0) {
            let waiting = tokio::select! {
                biased;
                item = watch.next_item() => Some(item),
                () = std::future::ready(()) => None,
            };
            let item = match waiting {
                Some(item) => item,
                None => {
                    out.flush().map_err(|error| output_failed(&error))?;
                    tokio::select! {
                        item = watch.next_item() => item,
                        () = output_closed() => return Ok(()),
                    }
                }
            };
            match item {
                Some(WatchItem::Change(change)) => {
                    self.output.write(out, &change).map_err(|error| output_failed(&error))?;
                    left = left.map(|left| left - 1);
                }
                Some(WatchItem::Notice(notice)) => note(&notice),
                Some(WatchItem::Error(error @ WatchError::BeginsAnew { .. })) => remark(&error.to_string()),
                Some(WatchItem::Error(error)) => return Err(error.into()),
                None => return Ok(()),
            }
        }
        Ok(())
    }
}

fn note(notice: &WatchNotice) {
    match notice {
        WatchNotice::Current { shard, values } => {
            remark(&format!("shard {shard}: {values} current value(s) first"));
        }
        WatchNotice::Away { shard, error } => {
            remark(&format!("shard {shard}: {}", felix_sdk_tools::retries::interruption(error)));
        }
        WatchNotice::Back { shard, away } => {
            remark(&format!("shard {shard}: the broker is back after {:.1} s", away.as_secs_f64()));
        }
        WatchNotice::Lagged { shard, from } => {
            remark(&format!("shard {shard}: fell behind; resuming from offset {from}"));
        }
        WatchNotice::Moved { shard } => remark(&format!("shard {shard}: moved; following it")),
        _ => {}
    }
}
