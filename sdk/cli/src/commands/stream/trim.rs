//! `felix stream trim` and `felix stream purge`.
//! Invariants: every shard's new start is fixed before the prompt, so records published afterwards are kept.

use clap::{ArgGroup, Args};
use felix_process::input;
use felix_sdk_client::{Log, ShardStats};
use felix_sdk_tools::failure::{Failure, Kind, Outcome};
use felix_sdk_tools::moment::{self, Point};
use felix_sdk_tools::runtime::each_shard;
use felix_wire::error_code::RetryClass;
use felix_wire::id::Offset;
use serde::Serialize;

use super::with_log;
use crate::commands::loss::confirm_loss;
use crate::commands::{Context, OutputArgs, remark, selected_shards};

#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("limit").required(true)))]
pub struct TrimArgs {
    /// Remove records below this offset, or older than this time: 7d, 2026-03-01 or RFC 3339 (UTC without a zone)
    #[arg(long, group = "limit", value_name = "OFFSET|TIME", value_parser = moment::point)]
    before: Option<Point>,
    /// Keep only this many of the newest records in each shard
    #[arg(long, group = "limit", value_name = "RECORDS", value_parser = input::number)]
    keep: Option<u64>,
    #[command(flatten)]
    target: PurgeArgs,
}

#[derive(Clone, Debug, Args)]
pub struct PurgeArgs {
    /// Stream name
    stream: String,
    /// Only this shard
    #[arg(long)]
    shard: Option<u32>,
    /// Show the new starts without removing anything
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Which records stay.
#[derive(Clone, Copy)]
enum Keep {
    From(Point),
    Last(u64),
    /// Not even the commit state.
    Nothing,
}

#[derive(Serialize)]
struct Row {
    shard: u32,
    previous_start: Offset,
    /// `None` if the trim failed.
    start: Option<Offset>,
    tail: Offset,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl TrimArgs {
    /// # Errors
    /// As [`PurgeArgs::run`].
    pub fn run(self, context: &Context) -> Outcome {
        self.target.trim(context, self.before.map_or(Keep::Last(self.keep.unwrap_or(u64::MAX)), Keep::From))
    }
}

impl PurgeArgs {
    /// # Errors
    /// The first shard's failure. The other shards are still trimmed, unless it failed before the prompt.
    pub fn run(self, context: &Context) -> Outcome {
        self.trim(context, Keep::Nothing)
    }

    fn trim(&self, context: &Context, keep: Keep) -> Outcome {
        with_log(context, &self.stream, async |log| {
            let by_offset = matches!(keep, Keep::From(Point::Offset(_)));
            let shards = selected_shards(log.shard_count().await?, self.shard, by_offset)?;
            let plans = each_shard(shards.clone(), async |shard| {
                let doing = format!("nothing was removed: shard {shard}");
                plan(log, shard, keep).await.map_err(|failure| failure.while_doing(&doing))
            });
            let plans = plans.await.into_iter().collect::<Outcome<Vec<_>>>()?;
            let summary = self.summary(keep, &plans);
            if self.dry_run {
                remark(&format!("dry run: would {summary}"));
            } else {
                confirm_loss(&summary, self.yes)?;
            }
            let starts = each_shard(shards.clone(), async |shard| {
                let (_, start) = plans[(shard - shards.start) as usize];
                match keep {
                    _ if self.dry_run => Ok(start),
                    Keep::Nothing => log.purge_before(shard, start).await,
                    Keep::From(_) | Keep::Last(_) => log.trim(shard, start).await,
                }
            });
            let starts = starts.await;
            let rows = shards.zip(&plans).zip(&starts).map(|((shard, (stats, _)), start)| Row {
                shard,
                previous_start: stats.start,
                start: start.as_ref().ok().copied(),
                tail: stats.tail,
                error: start.as_ref().err().map(ToString::to_string),
            });
            let rows: Vec<Row> = rows.collect();
            context.format.rows(&rows, &["SHARD", "PREVIOUS START", "START", "TAIL"], |row| {
                let start = row.start.map_or_else(|| "failed".to_owned(), |start| start.to_string());
                vec![row.shard.to_string(), row.previous_start.to_string(), start, row.tail.to_string()]
            })?;
            let failed = rows.iter().zip(starts).find_map(|(row, start)| Some((row.shard, start.err()?)));
            failed.map_or(Ok(()), |(shard, error)| {
                Err(Failure::from(error).while_doing(&format!("shard {shard}")))
            })
        })
    }

    fn summary(&self, keep: Keep, plans: &[(ShardStats, Offset)]) -> String {
        let kept = if let Keep::Last(records) = keep { records } else { 0 };
        // A range of offsets can include billions that were skipped.
        let removed = plans
            .iter()
            .map(|(stats, start)| (start.get() - stats.start.get()).min(stats.records.saturating_sub(kept)));
        let records: u64 = removed.sum();
        let shard = self.shard.map(|shard| format!("shard {shard} of ")).unwrap_or_default();
        let detail = match keep {
            Keep::From(Point::Time(at)) => format!(" older than {},", moment::show(at)),
            Keep::Nothing => " and any commit state".to_owned(),
            _ => String::new(),
        };
        format!("permanently remove up to {records} record(s){detail} from {shard}`{}`", self.stream)
    }
}

/// A shard's current offsets and its new start.
async fn plan(log: &Log, shard: u32, keep: Keep) -> Outcome<(ShardStats, Offset)> {
    let stats = log.stats(shard).await.map_err(|error| match error.retry_class() {
        RetryClass::Fatal => Failure::from(error),
        _ => Failure::new(Kind::Unreachable, format!("{error}; --shard selects another shard")),
    })?;
    let start = match keep {
        Keep::From(Point::Offset(offset)) if offset > stats.tail => {
            return Err(Failure::usage(format!(
                "offset {offset} is past the end; the tail is {}",
                stats.tail
            )));
        }
        Keep::From(Point::Offset(offset)) => offset,
        Keep::From(Point::Time(at)) => log.offset_since(shard, at).await?,
        Keep::Last(records) => log.offset_of_last(shard, records).await?,
        Keep::Nothing => stats.tail,
    };
    Ok((stats, start.min(stats.tail).max(stats.start)))
}
