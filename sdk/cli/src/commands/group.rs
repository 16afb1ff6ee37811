//! `felix group`: consumer groups of a stream. All requests go to the brokers.

mod dead;
mod list;
mod losses;
mod poll;
mod settings;
mod values;

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use felix_sdk_client::{Claim, Group, GroupMember, GroupPosition, SeekTo};
use felix_sdk_tools::connect::connect;
use felix_sdk_tools::moment::{self, Point};
use felix_sdk_tools::output::print_line;
use felix_sdk_tools::runtime::on_runtime;
use felix_wire::id::Offset;
use felix_wire::input;
use serde::Serialize;

use self::losses::{Losses, Lost};
use self::poll::PollArgs;
use self::settings::{Backlog, SettingsArgs};
use super::{Context, Failure, Format, Outcome, OutputArgs, confirm, remark, selected_shards};
use crate::named::Named;

#[derive(Clone, Debug, Subcommand)]
pub enum Verb {
    /// List a stream's groups
    ///
    /// Counts are summed over shards. LAG: unsettled records. IN FLIGHT: currently claimed. OWED: waiting for
    /// redelivery. DEAD: dead letters.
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
    /// Claim and print records; with --ack, keep consuming and acknowledge each one
    ///
    /// A record is redelivered when its claim expires (30 seconds by default). After 5 attempts it becomes a dead
    /// letter; see `felix group dead`.
    Poll(PollArgs),
    /// Acknowledge records
    Ack {
        #[command(flatten)]
        group: GroupArgs,
        /// Records as `felix group poll` shows them: shard/offset or shard/offset/attempts
        #[arg(required = true)]
        claims: Vec<ClaimArg>,
    },
    /// Return records for redelivery
    Nack {
        #[command(flatten)]
        group: GroupArgs,
        /// Records as `felix group poll` shows them: shard/offset or shard/offset/attempts
        #[arg(required = true)]
        claims: Vec<ClaimArg>,
        /// Delay before redelivery, such as 30s
        #[arg(long, value_name = "TIME", value_parser = input::duration)]
        delay: Option<Duration>,
        /// Delay redelivery by this time after the first attempt, doubling with each further attempt
        #[arg(long, value_name = "TIME", value_parser = input::positive_duration, conflicts_with = "delay")]
        backoff: Option<Duration>,
        /// Longest delay of --backoff
        #[arg(long, value_name = "TIME", value_parser = input::positive_duration, requires = "backoff", default_value = "12h")]
        backoff_max: Duration,
    },
    /// Extend a record's claim
    Extend {
        #[command(flatten)]
        group: GroupArgs,
        /// The record as `felix group poll` shows it: shard/offset/attempts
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
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show the group's progress and lease holder on each shard
    ///
    /// COMMITTED: every record below it is settled. LAG: unsettled records up to the TAIL. IN FLIGHT: currently
    /// claimed. OWED: waiting for redelivery, or DELAYED. DEAD: dead letters. BLOCKED: waiting for an earlier record with
    /// the same key. Delayed and blocked records count once a poll has reached them.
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

/// `shard/offset`, optionally followed by `/attempts` to name one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimArg(Claim);

impl FromStr for ClaimArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is not shard/offset or shard/offset/attempts");
        let mut parts = text.split('/');
        let mut number = |most: u64| {
            let number: u64 = parts.next()?.parse().ok()?;
            (number <= most).then_some(number)
        };
        let shard = number(u64::from(u32::MAX)).ok_or_else(wrong)?;
        let offset = number(u64::MAX).ok_or_else(wrong)?;
        let rest = text.split('/').count();
        let attempts = match rest {
            2 => 0,
            3 => number(u64::from(u32::MAX)).filter(|attempts| *attempts > 0).ok_or_else(wrong)?,
            _ => return Err(wrong()),
        };
        // Both were checked to fit.
        let (shard, attempts) = (shard as u32, attempts as u32);
        Ok(Self(Claim { shard, offset: Offset(offset), attempts, lease: None }))
    }
}

impl fmt::Display for ClaimArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.0.shard, self.0.offset, self.0.attempts)
    }
}

#[derive(Serialize)]
struct Position {
    shard: u32,
    offset: u64,
    moved: bool,
}

#[derive(Serialize)]
struct Info {
    shard: u32,
    committed: Option<u64>,
    tail: u64,
    /// Records from the position to the tail, including those settled out of order.
    lag: Option<u64>,
    in_flight: u64,
    owed: u64,
    dead_letters: u64,
    #[serde(flatten)]
    lost: Option<Lost>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rewound_to: Option<u64>,
    /// The member that holds the shard's lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    #[serde(flatten)]
    backlog: Option<Backlog>,
}

impl Verb {
    pub fn output(&self) -> OutputArgs {
        match self {
            Verb::Ls { output, .. }
            | Verb::Create { output, .. }
            | Verb::Set { output, .. }
            | Verb::Seek { output, .. }
            | Verb::Describe { output, .. } => *output,
            Verb::Dead(verb) => verb.output(),
            Verb::Poll(args) if args.is_json() => OutputArgs { output: Format::Json },
            Verb::Poll(_)
            | Verb::Ack { .. }
            | Verb::Nack { .. }
            | Verb::Extend { .. }
            | Verb::Delete { .. } => OutputArgs::default(),
        }
    }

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
                    group.with(context, async |own| settings.change(own, &group.group, reset).await)?;
                match context.format {
                    Format::Json => context.format.one(&options),
                    _ => print_line(&settings::show(options)),
                }
            }
            Verb::Poll(args) => on_runtime(args.run(&context.settings)),
            Verb::Ack { group, claims } => group
                .with(context, async |group| each(&claims, async |claim| Ok(group.ack(claim).await?)).await),
            Verb::Nack { group, claims, delay, backoff, backoff_max } => {
                if backoff.is_some() && claims.iter().any(|ClaimArg(claim)| claim.attempts == 0) {
                    return Err(Failure::usage("--backoff needs each record as shard/offset/attempts"));
                }
                group.with(context, async |group| {
                    let group = group.clone().nack_backoff(backoff.unwrap_or_default(), backoff_max);
                    warn_of_long_delay(&group, claims[0].0.shard, delay).await;
                    each(&claims, async |claim| Ok(group.nack(claim, delay).await?)).await
                })
            }
            Verb::Extend { group, claim, by } => group.extend(context, claim, by),
            Verb::Seek { group, to, shard, .. } => {
                let positions = group.with(context, async |group| seek(group, to, shard).await)?;
                list::point_out_kafka_group(context, &group.stream, &group.group);
                show_positions(context.format, &positions)
            }
            Verb::Describe { group, .. } => describe(context, &group),
            Verb::Delete { group, yes } => {
                confirm(&format!("delete the group `{}` of `{}`", group.group, group.stream), yes)?;
                let existed = group.with(context, async |group| Ok(group.delete().await?))?;
                remark(if existed { "deleted" } else { "there was no such group" });
                if !existed {
                    list::point_out_kafka_group(context, &group.stream, &group.group);
                }
                Ok(())
            }
            Verb::Dead(verb) => verb.run(context),
        }
    }
}

impl GroupArgs {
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
        on_runtime(async {
            let client = connect(&context.settings).await?;
            let outcome = match client.group(self.stream.as_str(), &self.group) {
                Ok(group) => {
                    let stream = Named::stream(&self.stream, &context.settings);
                    stream.run_request(&client, request(&group)).await
                }
                Err(error) => Err(error.into()),
            };
            client.close().await;
            outcome
        })
    }
}

/// Runs `request` for each claim in turn. Stops at the first failure, and names its record.
async fn each(claims: &[ClaimArg], request: impl AsyncFn(Claim) -> Outcome) -> Outcome {
    for ClaimArg(claim) in claims {
        request(*claim)
            .await
            .map_err(|failure| failure.while_doing(&format!("{}/{}", claim.shard, claim.offset)))?;
    }
    Ok(())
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

async fn seek(group: &Group, to: Destination, shard: Option<u32>) -> Outcome<Vec<GroupPosition>> {
    let by_offset = matches!(to, Destination::Position(SeekTo::Offset(_)));
    let mut positions = Vec::new();
    for shard in selected_shards(group.shard_count().await?, shard, by_offset)? {
        positions.push(match to {
            Destination::Position(to) => group.seek(shard, to).await?,
            Destination::Time(at) => group.seek_since(shard, at).await?,
        });
    }
    Ok(positions)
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

/// Which member holds each shard. Also prints a summary of the members.
async fn holders(group: &Group) -> Outcome<HashMap<u32, String>> {
    if !group.is_leased_by_brokers().await? {
        return Ok(HashMap::new());
    }
    let members = group.members().await?;
    if !members.is_empty() {
        let shown = |member: &GroupMember| format!("{} ({})", member.name, member.leases.len());
        let members: Vec<String> = members.iter().map(shown).collect();
        remark(&format!("members, and how many shards each holds: {}", members.join(", ")));
    }
    let held =
        |member: GroupMember| member.leases.into_iter().map(move |lease| (lease.shard, member.name.clone()));
    Ok(members.into_iter().flat_map(held).collect())
}

fn describe(context: &Context, group: &GroupArgs) -> Outcome {
    let infos = group.with(context, async |group| {
        let mut holders = holders(group).await?;
        let (mut infos, mut backlogs) = (Vec::new(), Vec::new());
        let shards: Vec<u32> = (0..group.shard_count().await?).collect();
        let statuses = losses::statuses(group, &shards).await?;
        Losses::default().report(&statuses);
        for shard in shards {
            let (info, status) = (group.describe(shard).await?, statuses.get(&shard));
            // A group without a position has every available record ahead of it.
            let position = info.committed.or(status.map(|status| status.start));
            let offsets = position.map(|position| info.tail.get().saturating_sub(position.get()));
            let committed = info.committed.map(|offset| offset.get());
            infos.push(Info {
                shard,
                committed,
                tail: info.tail.get(),
                lag: status.and_then(|status| status.lag).or(offsets),
                in_flight: info.in_flight,
                owed: info.owed,
                dead_letters: info.dead_letters,
                lost: Lost::of(status),
                rewound_to: status.and_then(|status| status.rewound_to).map(|offset| offset.get()),
                member: holders.remove(&shard),
                backlog: None,
            });
            backlogs.push(Backlog::of(group.details(shard).await?));
        }
        if backlogs.iter().any(|backlog| *backlog != Backlog::default()) {
            Backlog::remark(group, &backlogs).await?;
            infos.iter_mut().zip(backlogs).for_each(|(info, backlog)| info.backlog = Some(backlog));
        }
        Ok(infos)
    })?;
    let has_records = |info: &Info| info.in_flight > 0 || info.owed > 0 || info.dead_letters > 0;
    if infos.iter().all(|info| info.committed.is_none() && !has_records(info) && info.backlog.is_none()) {
        remark(&format!("nobody has used a group `{}` of `{}` yet", group.group, group.stream));
        list::point_out_kafka_group(context, &group.stream, &group.group);
    }
    let mut headers = vec!["SHARD", "COMMITTED", "TAIL", "LAG", "IN FLIGHT", "OWED", "DEAD", "MEMBER"];
    let any_lost = infos.iter().any(|row| row.lost.is_some());
    if any_lost {
        headers.extend(Lost::HEADERS);
    }
    if infos.iter().any(|row| row.backlog.is_some()) {
        headers.extend(Backlog::HEADERS);
    }
    context.format.rows(&infos, &headers, |info| {
        let mut cells = vec![
            info.shard.to_string(),
            or_dash(info.committed),
            info.tail.to_string(),
            or_dash(info.lag),
            info.in_flight.to_string(),
            info.owed.to_string(),
            info.dead_letters.to_string(),
            info.member.clone().unwrap_or_else(|| "-".to_owned()),
        ];
        if any_lost {
            cells.extend(info.lost.unwrap_or_default().cells());
        }
        cells.extend(info.backlog.iter().flat_map(Backlog::cells));
        cells
    })
}

fn or_dash(number: Option<u64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_are_read_as_they_are_shown() {
        let claim = |shard, offset, attempts| {
            Ok(ClaimArg(Claim { shard, offset: Offset(offset), attempts, lease: None }))
        };
        assert_eq!("3/41".parse(), claim(3, 41, 0));
        assert_eq!("3/41/2".parse(), claim(3, 41, 2));
        let most = format!("{}/{}/{}", u32::MAX, u64::MAX, u32::MAX);
        assert_eq!(most.parse(), claim(u32::MAX, u64::MAX, u32::MAX));
        assert_eq!(most.parse::<ClaimArg>().unwrap().to_string(), most);
        for text in
            ["", "3", "3/", "/41", "3/41/0", "3/41/2/1", "3/-1", "4294967296/1", "3/41/4294967296", "a/b"]
        {
            assert!(text.parse::<ClaimArg>().is_err(), "{text}");
        }
    }
}
