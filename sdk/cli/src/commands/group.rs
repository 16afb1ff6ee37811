//! `felix group`: consumer groups of a stream. All requests go to the brokers.

mod claim;
mod counts;
mod dead;
mod describe;
mod exec;
mod list;
mod losses;
mod pipe;
mod poll;
mod seek;
mod settings;
mod shell;
mod values;

use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use felix_process::input;
use felix_sdk_client::{CancelOutcome, Claim, Group, GroupPosition, RequestError, SeekTo};
use felix_sdk_tools::failure::Kind;
use felix_sdk_tools::moment::{self, Point};
use felix_sdk_tools::output::print_line;
use felix_sdk_tools::runtime::on_runtime;
use serde::Serialize;

use self::claim::{ClaimArg, each};
use self::poll::PollArgs;
use self::settings::SettingsArgs;
use super::{Context, Failure, Format, Outcome, OutputArgs, confirm, or_dash, remark, selected_shards};
use crate::named::Named;

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List a stream's groups
    ///
    /// Counts are summed over shards. LAG: unsettled records. IN FLIGHT: currently claimed. OWED: waiting for
    /// redelivery. DEAD: dead letters. READY: a poll could claim them now. OLDEST READY: how long the first has waited.
    /// DELAYED: not due yet. BLOCKED: waiting for an earlier record with the same key.
    Ls {
        /// Stream name [default: every durable stream of the namespace]
        stream: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Create a group at a starting position; an existing group keeps its positions and takes the given settings
    Create {
        #[command(flatten)]
        group: GroupArgs,
        /// Where to start: earliest, latest, an offset, or a time such as 10m or 2026-03-01T14:30 (UTC without a zone)
        #[arg(long, default_value = "earliest", value_parser = position)]
        at: Destination,
        #[command(flatten)]
        settings: SettingsArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Change a group's settings, for all of its consumers
    Set {
        #[command(flatten)]
        group: GroupArgs,
        #[command(flatten)]
        settings: SettingsArgs,
        /// Return the settings that are not given to the broker's defaults
        #[arg(long)]
        reset: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Claim and print records; with --exec, run a command for each job; with --ack, print and acknowledge each
    ///
    /// A record is redelivered when its claim expires (30 seconds by default). After 5 attempts it becomes a dead
    /// letter; see `felix group dead`.
    Poll(PollArgs),
    /// Acknowledge records
    ///
    /// A claim as `felix group poll` prints it is refused once it has expired or the record was redelivered. A bare
    /// shard/offset settles the record even if another consumer holds it.
    Ack {
        #[command(flatten)]
        group: GroupArgs,
        /// Claims as `felix group poll` prints them, or shard/offset
        #[arg(required = true)]
        claims: Vec<ClaimArg>,
    },
    /// Report failed attempts; the records are redelivered after a backoff
    Nack {
        #[command(flatten)]
        group: GroupArgs,
        /// Claims as `felix group poll` prints them, or shard/offset
        #[arg(required = true)]
        claims: Vec<ClaimArg>,
        /// Delay before redelivery, such as 30s or 0s [default: the group's backoff, or 1s doubling up to 5m]
        #[arg(long, value_name = "TIME", value_parser = input::duration)]
        delay: Option<Duration>,
        /// Delay redelivery by this time after the first attempt, doubling with each further attempt
        #[arg(long, value_name = "TIME", value_parser = input::positive_duration, conflicts_with = "delay")]
        backoff: Option<Duration>,
        /// Longest delay of --backoff
        #[arg(long, value_name = "TIME", value_parser = input::positive_duration, requires = "backoff", default_value = "12h")]
        backoff_max: Duration,
        /// Why the attempt failed; `felix group dead ls` shows it if that was the last one
        #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
        reason: Option<String>,
    },
    /// Return unprocessed records for immediate redelivery, without using an attempt
    Release {
        #[command(flatten)]
        group: GroupArgs,
        /// Claims as `felix group poll` prints them, or shard/offset
        #[arg(required = true)]
        claims: Vec<ClaimArg>,
    },
    /// Skip records that no consumer holds, such as delayed ones; other groups still get them
    Cancel {
        #[command(flatten)]
        group: GroupArgs,
        /// Records, each as shard/offset
        #[arg(required = true)]
        records: Vec<ClaimArg>,
    },
    /// Extend a record's claim
    Extend {
        #[command(flatten)]
        group: GroupArgs,
        /// The claim as `felix group poll` prints it
        claim: ClaimArg,
        /// New duration of the claim, counted from now, such as 5m
        #[arg(long, value_name = "TIME", value_parser = input::positive_duration)]
        by: Duration,
    },
    /// Move the group's position and cancel its current claims
    Seek {
        #[command(flatten)]
        group: GroupArgs,
        /// New position: earliest, latest, an offset, or a time such as 10m or 2026-03-01T14:30 (UTC without a zone)
        #[arg(long, value_parser = position)]
        to: Destination,
        /// Only this shard; required with an offset if the stream has several
        #[arg(long)]
        shard: Option<u32>,
        /// Skip the confirmation prompt, which appears if the seek would skip jobs
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show the group's progress and lease holder on each shard
    ///
    /// COMMITTED: every record below it is settled. LAG: unsettled records up to the TAIL. IN FLIGHT: currently
    /// claimed. OWED: waiting for redelivery, or DELAYED. DEAD: dead letters. READY: a poll could claim them now.
    /// BLOCKED: waiting for an earlier record with the same key. Records after the first ready one count as ready until
    /// a poll has reached them.
    #[command(visible_alias = "info")]
    Describe {
        #[command(flatten)]
        group: GroupArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove the group with its position and dead letters
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        group: GroupArgs,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// List, add, redrive or discard dead letters
    #[command(subcommand)]
    Dead(dead::Verb),
}

/// The group that is meant.
#[derive(Clone, Debug, Args)]
pub struct GroupArgs {
    /// Stream name
    stream: String,
    /// Consumer group name
    group: String,
}

/// Where a group starts or seeks to.
#[derive(Clone, Copy, Debug)]
pub enum Destination {
    Position(SeekTo),
    Time(SystemTime),
}

fn position(text: &str) -> Result<Destination, String> {
    Ok(match text {
        "earliest" => Destination::Position(SeekTo::Earliest),
        "latest" => Destination::Position(SeekTo::Latest),
        _ => match moment::point(text) {
            Ok(Point::Offset(offset)) => Destination::Position(SeekTo::Offset(offset)),
            Ok(Point::Time(at)) => Destination::Time(at),
            Err(why) => {
                return Err(format!("expected `earliest`, `latest`, an offset or a past time: {why}"));
            }
        },
    })
}

#[derive(Serialize)]
struct Position {
    shard: u32,
    offset: u64,
    moved: bool,
}

impl Verb {
    /// # Errors The brokers' error.
    pub fn run(self, context: &Context) -> Outcome {
        match self {
            Verb::Ls { stream, .. } => list::run(context, stream),
            Verb::Create { group, at, settings, .. } => {
                let positions = group.with(context, async |group| {
                    // First, so that invalid settings create nothing.
                    settings.apply(group).await?;
                    match at {
                        Destination::Position(at) => Ok(group.create(at).await?),
                        Destination::Time(at) => Ok(group.create_since(at).await?),
                    }
                })?;
                show_positions(context.format, &positions)
            }
            Verb::Set { group, settings, reset, .. } => {
                let options =
                    group.with(context, async |handle| settings.change(handle, &group.group, reset).await)?;
                match context.format {
                    Format::Json => context.format.one(&options),
                    _ => print_line(&settings::show(options)),
                }
            }
            Verb::Poll(args) => on_runtime(args.run(&context.settings)),
            Verb::Ack { group, claims } => {
                group.settle(context, &claims, async |group, claim| group.ack(claim).await)
            }
            Verb::Release { group, claims } => {
                group.settle(context, &claims, async |group, claim| group.release(claim).await)
            }
            Verb::Cancel { group, records } => {
                group.with(context, async |group| cancel(group, &records).await)
            }
            Verb::Nack { group, claims, delay, backoff, backoff_max, reason } => {
                if backoff.is_some() && claims.iter().any(|arg| arg.claim.attempts == 0) {
                    return Err(Failure::usage("--backoff needs each record as shard/offset/attempts"));
                }
                let reason = reason.unwrap_or_default();
                group.with(context, async |group| {
                    let group = backoff
                        .into_iter()
                        .fold(group.clone(), |group, first| group.nack_backoff(first, backoff_max));
                    warn_of_long_delay(&group, claims[0].claim.shard, delay).await;
                    each(&group, &claims, async |group, claim| {
                        Ok(group.nack_with_reason(claim, delay, &reason).await?)
                    })
                    .await
                })
            }
            Verb::Extend { group, claim, by } => group.extend(context, claim, by),
            Verb::Seek { group, to, shard, yes, .. } => group.seek(context, to, shard, yes),
            Verb::Describe { group, .. } => describe::run(context, &group),
            Verb::Delete { group, yes } => group.delete(context, yes),
            Verb::Dead(verb) => verb.run(context),
        }
    }
}

impl GroupArgs {
    fn seek(&self, context: &Context, to: Destination, shard: Option<u32>, yes: bool) -> Outcome {
        let by_offset = matches!(to, Destination::Position(SeekTo::Offset(_)));
        let positions = self.create_with(context, async |group| {
            seek::run((group, self), to, selected_shards(group.shard_count().await?, shard, by_offset)?, yes)
                .await
        })?;
        list::point_out_kafka_group(context, &self.stream, &self.group);
        show_positions(context.format, &positions)
    }

    fn delete(&self, context: &Context, yes: bool) -> Outcome {
        let GroupArgs { stream, group: name } = self;
        confirm(&format!("delete the group `{name}` of `{stream}`"), yes)?;
        // A group that has only been polled has nothing to delete, but its name is right.
        let existed = self.with(context, async |group| Ok(group.exists().await? | group.delete().await?))?;
        if !existed {
            list::point_out_kafka_group(context, stream, name);
            let message =
                format!("`{stream}` has no group `{name}`; list them with `felix group ls {stream}`");
            return Err(Failure::new(Kind::NotFound, message));
        }
        remark("deleted");
        Ok(())
    }

    fn extend(&self, context: &Context, ClaimArg { claim, token }: ClaimArg, by: Duration) -> Outcome {
        if claim.attempts == 0 {
            return Err(Failure::usage("the claim needs its attempts: shard/offset/attempts"));
        }
        let held = self.with(context, async |group| Ok(group.with_token(token).extend(claim, by).await?))?;
        remark(&format!("held for {} ms", held.as_millis()));
        Ok(())
    }

    /// Runs requests against the group.
    fn with<T>(&self, context: &Context, request: impl AsyncFnOnce(&Group) -> Outcome<T>) -> Outcome<T> {
        Named::stream(&self.stream, &context.settings)
            .run(|client| client.group(self.stream.as_str(), &self.group), request)
    }

    /// Runs a request that creates the group if necessary. Warns if it did, because the name may be mistyped.
    fn create_with<T>(
        &self,
        context: &Context,
        request: impl AsyncFnOnce(&Group) -> Outcome<T>,
    ) -> Outcome<T> {
        self.with(context, async |group| {
            let is_new = matches!(group.exists().await, Ok(false));
            let done = request(group).await?;
            if is_new {
                let GroupArgs { stream, group } = self;
                remark(&format!("warning: `{stream}` had no group `{group}`, so this applies to a new one"));
            }
            Ok(done)
        })
    }

    /// Runs `request` for each claim in turn.
    fn settle(
        &self,
        context: &Context,
        claims: &[ClaimArg],
        request: impl AsyncFn(&Group, Claim) -> Result<(), RequestError>,
    ) -> Outcome {
        self.with(context, async |group| {
            each(group, claims, async |group, claim| Ok(request(group, claim).await?)).await
        })
    }
}

async fn cancel(group: &Group, records: &[ClaimArg]) -> Outcome {
    each(group, records, async |group, claim| {
        let at = format!("{}/{}", claim.shard, claim.offset);
        match group.cancel(claim.shard, claim.offset).await? {
            CancelOutcome::Cancelled => remark(&format!("{at}: cancelled")),
            CancelOutcome::Claimed => {
                return Err(Failure::new(
                    Kind::Conflict,
                    "a consumer has claimed it, so it was not cancelled",
                ));
            }
            _ => remark(&format!("{at}: already acknowledged, dead-lettered, cancelled or removed")),
        }
        Ok(())
    })
    .await
}

async fn warn_of_long_delay(group: &Group, shard: u32, delay: Option<Duration>) {
    let Some(delay) = delay else { return };
    let max_ms = group.details(shard).await.map_or(0, |details| details.nack_delay_max_ms);
    if max_ms > 0 && delay > Duration::from_millis(max_ms) {
        remark(&format!(
            "warning: the broker shortens the delay to its limit of {}",
            input::show_seconds(max_ms / 1_000)
        ));
    }
}

fn show_positions(format: Format, positions: &[GroupPosition]) -> Outcome {
    let shown = |position: &GroupPosition| Position {
        shard: position.shard,
        offset: position.offset.get(),
        moved: position.moved,
    };
    let positions: Vec<Position> = positions.iter().map(shown).collect();
    format.rows(&positions, &["SHARD", "OFFSET", "MOVED"], |position| {
        vec![position.shard.to_string(), position.offset.to_string(), position.moved.to_string()]
    })
}
