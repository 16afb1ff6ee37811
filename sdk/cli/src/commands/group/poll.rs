//! `felix group poll`: records of a group on standard output. Scope: per command.
//! Invariants: only records go to standard output; with `--ack` a record is acknowledged after it is flushed and has
//! left the pipe, if there is one, and any other claimed record is released; a record whose claim was lost is redelivered,
//! and that is reported.
//! Not here: polling itself (`felix_sdk_client`), `--exec` (`exec`).

use std::io::{self, BufWriter, Write};
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args, ValueEnum};
use felix_process::input;
use felix_sdk_client::internal::{KeptSettings, follows_leaders};
use felix_sdk_client::limits::RETRY_IDEMPOTENT;
use felix_sdk_client::{Claim, Deliveries, Delivery, Error, Group, Poll, PollError, Record, RequestError};
use felix_sdk_tools::connect::connect;
use felix_sdk_tools::failure::{Failure, Outcome, output_failed};
use felix_sdk_tools::interrupt::{self, Interrupt};
use felix_sdk_tools::output::{output_closed, remark, warn_of_skipped, write_escaped};
use felix_sdk_tools::record::Fields;
use felix_sdk_tools::settings::Settings;
use felix_wire::error_code::ErrorCode;
use serde::Serialize;

use super::losses::Losses;
use super::pipe::Pipe;
use super::shell::Shell;
use super::{ClaimArg, GroupArgs, exec};
use crate::named::Named;

/// The most records written but not yet acknowledged.
const UNACKED_MAX: usize = 256;
/// Written records are acknowledged after this time even if more are waiting.
const ACK_DELAY_MAX: Duration = Duration::from_millis(100);
/// A consumer that is still blocked this long after an interrupt releases its claims, ahead of the forced exit.
const ABANDON_AFTER: Duration = Duration::from_secs(10);
/// How often `--until-empty` checks whether the shards are drained.
const DRAINED_CHECK: Duration = Duration::from_millis(20);
/// How long `--until-empty` waits for shards that were added to open.
const HELD_BACK_WAIT: Duration = Duration::from_secs(3);

/// How a record is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Rendering {
    /// shard/offset/attempts, a tab, and the value with control characters escaped; only the value with --ack
    #[default]
    Text,
    /// One JSON object per line: shard, offset, attempts, the job's id, payload or payload_base64, any metadata, and
    /// without --ack the claim to settle it by
    Json,
}

#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("consumer").args(["ack", "exec"])))]
pub struct PollArgs {
    #[command(flatten)]
    pub group: GroupArgs,
    /// Only this shard
    #[arg(long)]
    pub shard: Option<u32>,
    /// Run this shell command for each job, with the value on standard input. Exit status 0 acknowledges the job, and
    /// any other fails it. The environment has FELIX_JOB_ID, _STREAM, _GROUP, _SHARD, _OFFSET, _ATTEMPT, _KEY and
    /// _METADATA
    #[arg(long, value_name = "COMMAND", conflicts_with = "output")]
    exec: Option<String>,
    /// Acknowledge each record once it has been printed and read, and continue until --count, --until-empty or Ctrl-C
    #[arg(long)]
    ack: bool,
    /// Maximum records to claim at a time, up to 1000. With --ack, the default grows while the output keeps up. With --exec, this many commands run at once [default: 32, or 4 with --exec]
    #[arg(long, value_name = "RECORDS", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub max: Option<u32>,
    /// How long a poll waits for records, for example 5s or 250ms
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = input::positive_duration)]
    pub wait: Duration,
    /// Stop after this many records
    #[arg(long, value_name = "RECORDS", requires = "consumer")]
    pub count: Option<u64>,
    /// Stop once no shard has delivered a record for the --wait time. --exec also waits for retries and claimed jobs
    #[arg(long, requires = "consumer")]
    pub until_empty: bool,
    /// Member name; takes over the claims of an earlier member with that name. With --ack or --exec the broker
    /// assigns shards among the members, unless --shard or --until-empty is given
    #[arg(long, value_name = "NAME")]
    member: Option<String>,
    /// How long the member keeps its shards without a heartbeat, such as 10s
    #[arg(long, value_name = "TIME", value_parser = input::positive_duration, requires = "member", requires = "consumer")]
    pub term: Option<Duration>,
    /// How long claims last, such as 5m [default: the group's setting]
    #[arg(long, value_name = "TIME", value_parser = input::positive_duration)]
    visibility: Option<Duration>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    output: Rendering,
}

#[derive(Serialize)]
struct Document<'a> {
    shard: u32,
    offset: u64,
    attempts: u32,
    id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    claim: Option<String>,
    #[serde(flatten)]
    record: Fields<'a>,
}

impl Rendering {
    fn write(
        self,
        out: &mut impl Write,
        group: &Group,
        (delivery, record): &(Delivery, Record),
        claims: bool,
    ) -> io::Result<()> {
        let (claim, payload) = (delivery.claim, &delivery.payload);
        warn_of_skipped(claim.shard, claim.offset.get(), delivery.skipped, follows_leaders(group));
        match self {
            Rendering::Text => {
                if claims {
                    write!(out, "{}\t", ClaimArg { claim, token: None })?;
                }
                write_escaped(out, payload)?;
            }
            Rendering::Json => {
                let (shard, offset, attempts) = (claim.shard, claim.offset.get(), claim.attempts);
                let claim = claims.then(|| ClaimArg { claim, token: group.take_token(claim) }.to_string());
                serde_json::to_writer(
                    &mut *out,
                    &Document {
                        shard,
                        offset,
                        attempts,
                        id: delivery.id(group),
                        claim,
                        record: Fields(record),
                    },
                )?;
            }
        }
        out.write_all(b"\n")
    }
}

impl PollArgs {
    /// # Errors The brokers' error; `Other` when the output cannot be written.
    pub async fn run(self, settings: &Settings) -> Outcome {
        let shell = match &self.exec {
            Some(line) => Some(Shell::new(line, self.group.clone()).await?),
            None => None,
        };
        let client = connect(settings).await?;
        let named = Named::stream(&self.group.stream, settings);
        let outcome = async {
            let mut group = client.group(self.group.stream.as_str(), &self.group.group)?;
            if let Some(member) = &self.member {
                group = group.member(member)?;
            }
            if let Some(visibility) = self.visibility {
                group = group.visibility(visibility);
            }
            if !self.ack && shell.is_none() {
                return named.run_request(&client, self.once(&group)).await;
            }
            // Only the first lookup fails fast. A running consumer waits for its stream to be recreated.
            named.run_request(&client, async { Ok(group.shard_count().await?) }).await?;
            let consumed = match shell {
                Some(shell) => exec::run(&self, &group, shell).await,
                None => self.consume(&group).await,
            };
            named.explain(&client, consumed).await
        };
        let outcome = outcome.await;
        client.close().await;
        outcome
    }

    /// `--until-empty` has to look at every shard.
    pub fn is_leased(&self) -> bool {
        self.member.is_some() && !self.until_empty
    }

    /// # Errors The brokers' error.
    pub async fn shards(&self, group: &Group) -> Outcome<Vec<u32>> {
        Ok(match self.shard {
            Some(shard) => vec![shard],
            None => (0..group.shard_count().await?).collect(),
        })
    }

    /// Polls each shard once; the records stay claimed.
    async fn once(&self, group: &Group) -> Outcome {
        let mut out = BufWriter::new(io::stdout());
        let shards = self.shards(group).await?;
        Losses::default().check(group, &shards).await;
        let max = self.max.unwrap_or(Poll::default().max_records);
        let mut left = max;
        for shard in shards {
            if left == 0 {
                break;
            }
            // Waiting for more records would use up the claims that are already held.
            let wait = if left == max { self.wait } else { Duration::ZERO };
            let poll = Poll { max_records: left, wait, reclaim: self.member.is_some() };
            for delivery in group.poll_records(shard, poll).await? {
                left = left.saturating_sub(1);
                self.output.write(&mut out, group, &delivery, true).map_err(|error| output_failed(&error))?;
            }
        }
        out.flush().map_err(|error| output_failed(&error))
    }

    async fn open(&self, group: &Group) -> Outcome<Deliveries> {
        let mut builder = group.deliveries().managed().wait(self.wait);
        if let Some(max) = self.max {
            builder = builder.prefetch(max as usize);
        }
        // Claiming more than --count would keep records from other consumers.
        builder = builder
            .prefetch_at_most(self.count.and_then(|count| count.try_into().ok()).unwrap_or(usize::MAX));
        builder = builder.leased(self.is_leased()).keep_order(self.shard.is_none());
        if let Some(term) = self.term {
            builder = builder.term(term);
        }
        if let Some(shard) = self.shard {
            builder = builder.shards(vec![shard]);
        }
        Ok(builder.open().await?)
    }

    async fn consume(&self, group: &Group) -> Outcome {
        let mut consumer = Consumer {
            group,
            args: self,
            interrupted: interrupt::first()?,
            out: BufWriter::new(io::stdout()),
            pipe: Pipe::of_output(),
            left: self.count,
            written: Vec::new(),
            ack_by: Instant::now(),
            unacked: 0,
            last_ack: Ok(()),
        };
        let settings = KeptSettings::new(group.clone());
        let outcome = loop {
            settings.read().await;
            let outcome = tokio::select! {
                outcome = consumer.consume_incarnation() => outcome,
                never = settings.follow() => match never {},
            };
            if matches!(outcome, Ok(End::Recreated))
                && let Err(error) = settings.restore().await
            {
                break Err(error.into());
            }
            match outcome {
                Ok(End::Recreated) => remark(&format!(
                    "warning: `{}` was deleted and recreated; continuing with the new stream",
                    self.group.stream
                )),
                outcome => break outcome,
            }
        };
        if consumer.unacked > 0 {
            remark(&format!(
                "{} record(s) were printed but not acknowledged and may repeat",
                consumer.unacked
            ));
        }
        outcome.and(consumer.last_ack)
    }
}

/// A poll whose response was lost leaves claims that no consumer knows of, and the queue only seems to be empty.
async fn warn_of_claims(group: &Group, shards: &[u32]) {
    let mut unsettled = 0;
    for shard in shards {
        let Ok(info) = group.describe(*shard).await else { break };
        unsettled += info.in_flight;
    }
    if unsettled > 0 {
        remark(&format!(
            "warning: {unsettled} record(s) are still claimed; unless another consumer settles them, they will be redelivered"
        ));
    }
}

/// Why a consumer stopped reading its deliveries.
enum End {
    Done,
    Recreated,
}

struct Consumer<'a> {
    group: &'a Group,
    args: &'a PollArgs,
    interrupted: Interrupt,
    out: BufWriter<io::Stdout>,
    pipe: Option<Pipe>,
    /// Records still to print for `--count`.
    left: Option<u64>,
    /// Records to acknowledge. Any that went into a pipe have left it.
    written: Vec<Claim>,
    ack_by: Instant,
    /// Records that were printed but whose ack failed, as after a broker restart.
    unacked: u64,
    /// An outage fails the command only if no ack has succeeded since.
    last_ack: Outcome,
}

impl Consumer<'_> {
    async fn consume_incarnation(&mut self) -> Outcome<End> {
        let (group, args) = (self.group, self.args);
        let mut deliveries = args.open(group).await?;
        remark(&format!("consuming `{}` as `{}`", args.group.stream, args.group.group));
        let (mut interrupted, abandon) = (interrupt::first()?, deliveries.abandon_handle());
        let watchdog = tokio::spawn(async move {
            interrupted.wait().await;
            tokio::time::sleep(ABANDON_AFTER).await;
            abandon();
        });
        let (shards, mut losses) = (args.shards(group).await?, Losses::default());
        losses.check(group, &shards).await;
        let outcome = tokio::select! {
            outcome = self.run(&mut deliveries) => outcome,
            never = losses.watch(group, &shards) => never,
        };
        deliveries.request_stop();
        // Written records are acknowledged even after a failure. The rest are released.
        let settled = self.settle(&deliveries).await;
        deliveries.stop().await;
        watchdog.abort();
        if matches!(outcome, Ok(End::Done)) {
            losses.check(group, &shards).await;
            if args.until_empty && self.left != Some(0) && !self.interrupted.happened() {
                warn_of_claims(group, &shards).await;
            }
        }
        outcome.and_then(|end| settled.map(|()| end))
    }

    async fn run(&mut self, deliveries: &mut Deliveries) -> Outcome<End> {
        while self.left != Some(0) && !self.interrupted.happened() {
            if self.written.len() >= UNACKED_MAX || Instant::now() >= self.ack_by {
                self.settle(deliveries).await?;
            }
            let item = tokio::select! {
                biased;
                item = deliveries.next_kept() => item,
                () = std::future::ready(()) => {
                    self.settle(deliveries).await?;
                    self.wait(deliveries).await?
                }
            };
            match item {
                Some(Ok(delivery)) => self.write(&delivery, deliveries).await?,
                Some(Err(failed)) if failed.error.is_stream_recreated() => return Ok(End::Recreated),
                Some(Err(PollError { shard, error })) => {
                    return Err(Failure::from(*error).while_doing(&format!("shard {shard}")));
                }
                None => break,
            }
        }
        Ok(End::Done)
    }

    /// Waits for the next record. `None` means that the command is done.
    async fn wait(
        &mut self,
        deliveries: &mut Deliveries,
    ) -> Outcome<Option<Result<(Delivery, Record), PollError>>> {
        let began = Instant::now();
        // The polls of all shards wait concurrently, and one that has just started gets its full time.
        let quiet = self.args.wait.saturating_mul(2);
        let mut pause = quiet;
        loop {
            tokio::select! {
                item = deliveries.next_kept() => return Ok(item),
                () = self.interrupted.wait() => return Ok(None),
                () = output_closed() => return Ok(None),
                () = tokio::time::sleep(pause), if self.args.until_empty => pause = DRAINED_CHECK,
            }
            // Silence alone may be an outage.
            if deliveries.is_drained() {
                return Ok(None);
            }
            let waited = began.elapsed();
            if let Some(shard) = deliveries.held_back().filter(|_| waited >= quiet + HELD_BACK_WAIT) {
                remark(&format!(
                    "warning: the shards from {shard} on were not read, because records from before they were added \
                     are unfinished; see `felix group describe`"
                ));
                return Ok(None);
            }
            if waited.saturating_sub(quiet) >= RETRY_IDEMPOTENT {
                return Err(RequestError::Unavailable(Error::TimedOut { what: "group_poll", waited }).into());
            }
        }
    }

    async fn write(&mut self, delivery: &(Delivery, Record), deliveries: &Deliveries) -> Outcome {
        if self.written.is_empty() {
            self.ack_by = Instant::now() + ACK_DELAY_MAX;
        }
        if let Err(error) = self.args.output.write(&mut self.out, self.group, delivery, false) {
            if self.pipe.is_none() {
                // The earlier records may not have been flushed, so they are released too.
                self.written.clear();
            }
            return Err(output_failed(&error));
        }
        // A pipe gets one record at a time. Otherwise a reader with a buffer, such as `head`, would take records that
        // it never looks at.
        if let Some(pipe) = self.pipe {
            self.out.flush().map_err(|error| output_failed(&error))?;
            while !pipe.wait_until_empty(self.ack_by).map_err(|error| output_failed(&error))? {
                self.settle(deliveries).await?;
                if self.interrupted.happened() {
                    return Ok(());
                }
                self.ack_by = Instant::now() + ACK_DELAY_MAX;
                tokio::task::yield_now().await;
            }
        }
        self.written.push(delivery.0.claim);
        self.left = self.left.map(|left| left - 1);
        Ok(())
    }

    /// Flushes, then acknowledges the written records.
    async fn settle(&mut self, deliveries: &Deliveries) -> Outcome {
        if self.written.is_empty() {
            return Ok(());
        }
        let claims = std::mem::take(&mut self.written);
        if self.pipe.is_none() {
            self.out.flush().map_err(|error| output_failed(&error))?;
        }
        self.last_ack = Ok(());
        for (claim, acked) in claims.iter().zip(self.group.ack_all(&claims).await) {
            let Err(error) = acked else { continue };
            let code = error.code().cloned();
            let failure = Failure::from(error).while_doing(&format!("{}/{}", claim.shard, claim.offset));
            match code {
                // Polls would still succeed, and print the same records forever.
                Some(ErrorCode::Storage | ErrorCode::Forbidden) => return Err(failure),
                Some(ErrorCode::StaleClaim) => {}
                _ => self.last_ack = Err(failure),
            }
            self.unacked += 1;
        }
        deliveries.forget_kept(claims.len());
        Ok(())
    }
}
