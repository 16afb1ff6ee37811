//! `felix stream stats`: offsets and sizes from the shards' leaders.
//! Invariants: a shard that does not respond has no metrics, and neither has the total.

use std::time::Duration;

use clap::Args;
use felix_sdk_client::{Log, ShardStats};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::output::show_bytes;
use felix_sdk_tools::runtime::each_shard;
use felix_sdk_tools::shard_size::{total_bytes, wait_for_history};
use felix_wire::error_code::RetryClass;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use super::with_log;
use crate::commands::{Context, Format, OutputArgs, remark};

/// A stream up to this size is counted without `--count`.
pub(super) const COUNTED_BYTES_MAX: u64 = 64 << 20;
/// How long a shard may take to respond. This outlasts a failover.
const RESPONSE_WAIT: Duration = Duration::from_secs(5);
/// How long a new leader may take to read the store. During an outage of the store, this delays the command.
pub(super) const HISTORY_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Args)]
pub struct StatsArgs {
    /// Stream name
    stream: String,
    /// Count the records even if the stream exceeds 64 MiB. The brokers read all of it
    #[arg(long)]
    count: bool,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Clone, Copy, Serialize)]
struct Size {
    records: u64,
    /// Otherwise `records` is an upper bound.
    records_exact: bool,
    bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    uncompressed_bytes: Option<u64>,
    disk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    upload_lag_bytes: Option<u64>,
}

#[derive(Serialize)]
struct Row {
    shard: u32,
    #[serde(flatten)]
    metrics: Option<Metrics>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unreachable: Option<String>,
}

#[derive(Clone, Copy, Serialize)]
struct Metrics {
    start: u64,
    tail: u64,
    #[serde(flatten)]
    size: Size,
}

impl StatsArgs {
    /// # Errors
    /// `Unreachable`, after the output, if a shard did not respond; `Other` if `--count` could not count one.
    pub fn run(self, context: &Context) -> Outcome {
        let rows = with_log(context, &self.stream, async |log| self.collect(log).await)?;
        let sizes: Option<Vec<Size>> = rows.iter().map(|row| Some(row.metrics?.size)).collect();
        let total = sizes.and_then(|sizes| sizes.into_iter().reduce(Size::plus));
        let lacks_history =
            rows.iter().filter_map(|row| row.metrics).any(|metrics| metrics.size.lacks_history());
        if lacks_history {
            remark(
                "warning: a leader has not been able to read the store, so its start may be too low and its count too \
                 high; see `felix cluster health`",
            );
        }
        if context.format == Format::Json {
            context.format.one(&json!({ "stream": self.stream, "shards": rows, "total": total }))?;
        } else {
            let mut headers = vec!["SHARD", "START", "TAIL", "RECORDS", "SIZE", "ON DISK"];
            if rows.iter().filter_map(|row| row.metrics).any(|metrics| metrics.size.is_tiered()) {
                headers.extend(["REMOTE", "UPLOAD LAG"]);
            }
            let is_compressed =
                rows.iter().filter_map(|row| row.metrics).any(|metrics| metrics.size.is_compressed());
            headers.extend(is_compressed.then_some("UNCOMPRESSED"));
            let mut lines: Vec<_> = rows.iter().map(|row| row.cells(is_compressed)).collect();
            let sums = total.map_or_else(|| vec!["unknown".to_owned()], |total| total.cells(is_compressed));
            lines.push([vec!["total".to_owned(), String::new(), String::new()], sums].concat());
            context.format.rows(&lines, &headers, Vec::clone)?;
            if !lacks_history && !self.count && total.is_some_and(|total| !total.records_exact) {
                remark(
                    "~ is an upper bound from the brokers' indexes; pass --count to read the log for exact numbers",
                );
            }
        }
        let failed: Vec<_> =
            rows.iter().filter_map(|row| Some((row.shard, row.unreachable.as_ref()?))).collect();
        let Some((shard, why)) = failed.first() else {
            return match self.count && total.is_some_and(|total| !total.records_exact) {
                true => Err(Failure::other(
                    "--count: some shards could not be read, so their counts are upper bounds",
                )),
                false => Ok(()),
            };
        };
        let message =
            format!("{} of {} shard(s) are unreachable; shard {shard}: {why}", failed.len(), rows.len());
        Err(Failure::new(Kind::Unreachable, message))
    }

    async fn collect(&self, log: &Log) -> Outcome<Vec<Row>> {
        let shards = 0..log.shard_count().await?;
        let all = each_shard(shards.clone(), async |shard| {
            match tokio::time::timeout(RESPONSE_WAIT, log.stats(shard)).await {
                Ok(Err(error)) if error.retry_class() == RetryClass::Fatal => Err(Failure::from(error)),
                Ok(response) => Ok(response.map_err(|error| error.to_string())),
                Err(_) => Ok(Err(format!("no leader responded within {} s", RESPONSE_WAIT.as_secs()))),
            }
        });
        let all = all.await.into_iter().collect::<Outcome<Vec<_>>>()?;
        let deadline = Instant::now() + HISTORY_WAIT;
        let all = each_shard(shards.clone(), async |shard| match &all[shard as usize] {
            Ok(stats) => Ok(wait_for_history(log, shard, *stats, deadline).await),
            Err(why) => Err(why.clone()),
        });
        let all = all.await;
        let size = |stats: &ShardStats| total_bytes(stats).unwrap_or(u64::MAX);
        let count =
            self.count || all.iter().flatten().map(size).fold(0, u64::saturating_add) <= COUNTED_BYTES_MAX;
        let rows = each_shard(shards, async |shard| match &all[shard as usize] {
            Ok(stats) => {
                Row { shard, metrics: Some(metrics(log, shard, *stats, count).await), unreachable: None }
            }
            Err(why) => Row { shard, metrics: None, unreachable: Some(why.clone()) },
        });
        Ok(rows.await)
    }
}

async fn metrics(log: &Log, shard: u32, stats: ShardStats, count: bool) -> Metrics {
    let ShardStats { start, tail, records, bytes, disk_bytes, remote_bytes, upload_lag_bytes, .. } = stats;
    let counted = match disk_bytes {
        Some(_) if records > 0 && !count => None,
        Some(_) => {
            let warn = |error: &_| remark(&format!("warning: cannot count shard {shard}: {error}"));
            log.count(shard, start..tail).await.inspect_err(warn).ok()
        }
        None => Some(records),
    };
    let size = Size {
        records: counted.unwrap_or(records),
        records_exact: counted.is_some(),
        bytes,
        uncompressed_bytes: stats.uncompressed_bytes,
        disk_bytes,
        remote_bytes,
        upload_lag_bytes,
    };
    Metrics { start: start.get(), tail: tail.get(), size }
}

impl Size {
    fn is_tiered(self) -> bool {
        self.remote_bytes.or(self.upload_lag_bytes).is_some()
    }

    fn lacks_history(self) -> bool {
        self.is_tiered() && self.remote_bytes.is_none()
    }

    fn is_compressed(self) -> bool {
        self.uncompressed_bytes > Some(self.bytes)
    }

    fn plus(self, other: Size) -> Size {
        let sum = |first: Option<u64>, other: Option<u64>| Some(first? + other?);
        Size {
            records: self.records + other.records,
            records_exact: self.records_exact && other.records_exact,
            bytes: self.bytes + other.bytes,
            uncompressed_bytes: sum(self.uncompressed_bytes, other.uncompressed_bytes),
            disk_bytes: sum(self.disk_bytes, other.disk_bytes),
            remote_bytes: sum(self.remote_bytes, other.remote_bytes),
            upload_lag_bytes: sum(self.upload_lag_bytes, other.upload_lag_bytes),
        }
    }

    fn cells(self, with_uncompressed: bool) -> Vec<String> {
        let size = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), show_bytes);
        let mut cells = vec![
            format!("{}{}", if self.records_exact { "" } else { "~" }, self.records),
            show_bytes(self.bytes),
            size(self.disk_bytes),
        ];
        if self.is_tiered() {
            cells.extend([self.remote_bytes, self.upload_lag_bytes].map(size));
        }
        cells.extend(with_uncompressed.then(|| size(self.uncompressed_bytes)));
        cells
    }
}

impl Row {
    fn cells(&self, with_uncompressed: bool) -> Vec<String> {
        let metrics = match self.metrics {
            Some(Metrics { start, tail, size }) => {
                [vec![start.to_string(), tail.to_string()], size.cells(with_uncompressed)].concat()
            }
            None => vec!["unreachable".to_owned()],
        };
        [vec![self.shard.to_string()], metrics].concat()
    }
}
