//! `felix pub`: standard input or files become records of a stream. Scope: per command.
//! Owns: the options, and the count of what was acknowledged.
//! Invariants: records are sent in input order; reading stops at the first failure; the exit status is "outcome
//! unknown" if that is true of any record; every sent record is in exactly one count.
//! Not here: splitting records (`publish/framing`), the publisher itself (`felix_sdk_client`).

mod framing;
mod key;
mod layout;
pub(crate) mod metadata;
mod pace;
mod receipts;
mod source;
mod table;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use felix_process::input;
use felix_sdk_client::{
    AckMode, BatchLimits, Client, Compression, CongestionControl, Idempotence, PublishError, Publisher,
    Receipt, Record, Unkeyed,
};
use felix_sdk_tools::connect::connect_with;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::interrupt::{self, Interrupt};
use felix_sdk_tools::output::{Format, OutputArgs, remark};
use felix_sdk_tools::settings::Settings;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::sync::watch;

use self::framing::Framing;
use self::layout::{Layout, LayoutArgs, Syntax};
use self::metadata::MetadataArgs;
use self::pace::Pace;
use self::receipts::{Receipts, Settled, abandoned};
use super::named::Named;

/// From this many unkeyed records on, the summary mentions `--spread`.
const SPREAD_HINT_RECORDS: u64 = 100;
/// Waits shorter than this are not worth a timer.
const SHORTEST_WAIT: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum AckArg {
    /// Do not wait for acknowledgements
    None,
    /// Request per-message acks; the broker still sends one for each batch
    Message,
    /// Wait for an ack of each batch
    #[default]
    Batch,
}

#[derive(Clone, Debug, Args)]
pub struct PubArgs {
    /// Stream to publish to
    stream: String,
    /// Files to publish, in order. Reads standard input for `-` or when there are none
    files: Vec<PathBuf>,
    #[command(flatten)]
    layout: LayoutArgs,
    #[command(flatten)]
    metadata: MetadataArgs,
    /// Spread records without a key over all shards, a batch at a time. They then have no order
    #[arg(long, conflicts_with_all = ["shard", "key", "key_column", "key_field"])]
    spread: bool,
    /// The shard for records without a key [default: 0]
    #[arg(long, conflicts_with_all = ["key", "key_column", "key_field"])]
    shard: Option<u32>,
    /// Maximum records per batch
    #[arg(long, value_name = "RECORDS", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    batch: Option<u32>,
    /// How long a partial batch waits for more records, such as 5ms; 0 sends it at once
    #[arg(long, value_name = "TIME", value_parser = input::duration)]
    linger: Option<Duration>,
    /// How to compress batches [default: the stream's setting]
    #[arg(long, value_name = "CODEC", value_parser = crate::argument::compression())]
    compression: Option<Compression>,
    /// Acknowledgement mode
    #[arg(long, value_enum, default_value_t)]
    ack: AckArg,
    /// Turn off idempotent publishing. A record whose ack is lost is then not retried
    #[arg(long)]
    no_idempotent: bool,
    /// How long to retry a record, for example during a broker restart. Retries never create duplicates. The first connection is not retried
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = input::positive_duration)]
    retry_for: Duration,
    /// Maximum unacknowledged batches per shard
    #[arg(long, value_name = "BATCHES", value_parser = clap::value_parser!(u32).range(1..))]
    inflight: Option<u32>,
    /// Maximum records per second, such as 500 or 20k
    #[arg(long, value_name = "RECORDS", value_parser = pace::parse_rate)]
    rate: Option<f64>,
    /// Congestion controller: cubic, or bbr for a distant or lossy network
    #[arg(long, value_name = "NAME", default_value = "cubic", value_parser = congestion_control)]
    congestion_control: CongestionControl,
    #[command(flatten)]
    output: OutputArgs,
}

/// How to read the input, where to show progress through it, and when to stop early.
struct Input {
    layout: Layout,
    progress: ProgressBar,
    interrupted: Interrupt,
}

/// What was published, as far as it is known.
#[derive(Debug, Default, serde::Serialize)]
struct Summary {
    /// Records that were handed to the publisher.
    sent: u64,
    /// Records that were answered; without acknowledgements, those that arrived.
    acknowledged: u64,
    /// Acknowledged records that were not stored because they repeat an id.
    duplicates: u64,
    /// Records that may or may not have been written.
    unknown: u64,
    /// Records that were certainly not written.
    failed: u64,
    /// Position of the first record that was not acknowledged, from 1. Records queued after it may still have been.
    #[serde(skip_serializing_if = "Option::is_none")]
    first_unacknowledged: Option<u64>,
    /// Publishes were idempotent, so a resent record is stored once.
    idempotent: bool,
    bytes: u64,
    seconds: f64,
    #[serde(skip)]
    has_keys: bool,
}

impl PubArgs {
    /// # Errors The failure that kept records from being acknowledged.
    pub async fn run(self, settings: &Settings) -> Outcome {
        if matches!(self.ack, AckArg::None) && self.inflight.is_some() {
            return Err(Failure::usage("--inflight has no effect with --ack none"));
        }
        let layout = self.layout.clone().layout(&self.metadata)?;
        let client =
            connect_with(Client::builder().congestion_control(self.congestion_control), settings).await?;
        let publisher =
            Named::stream(&self.stream, settings).run_request(&client, self.open(&client)).await?;
        let started = Instant::now();
        let progress = self.progress();
        let (failing, failed) = watch::channel(false);
        let interrupt = interrupt::first()?;
        let (receipts, settling) = Receipts::start(failing, interrupt.clone());
        let mut summary = Summary::default();
        let input = Input { layout, progress: progress.clone(), interrupted: interrupt.clone() };
        let sent = self.send_all(&publisher, receipts, failed, input, &mut summary).await;
        summary.idempotent = publisher.is_idempotent();
        let shards = publisher.shard_count();
        let finish = async {
            let flushed = publisher.flush().await;
            // Known for certain once everything was answered.
            summary.idempotent = publisher.is_idempotent();
            flushed.and(publisher.close().await)
        };
        let flushed = tokio::select! {
            flushed = finish => Some(flushed),
            () = interrupt.overdue() => None,
        };
        let settled = settling.await.map_err(|error| Failure::other(error.to_string()))?;
        progress.finish_and_clear();
        let unconfirmed = match &flushed {
            Some(flushed) => matches!(flushed, Err(PublishError::MayBeLost { .. })),
            None => matches!(self.ack, AckArg::None),
        };
        summary.count(&settled, unconfirmed);
        summary.seconds = started.elapsed().as_secs_f64();
        self.show(&summary, shards)?;
        let Some(flushed) = flushed else {
            return Err(if summary.unknown > 0 { abandoned() } else { Failure::other("interrupted") });
        };
        client.close().await;
        settled.worst.map_or(Ok(()), Err)?;
        flushed?;
        sent
    }

    async fn open(&self, client: &Client) -> Outcome<Publisher> {
        let mut batch = BatchLimits::default();
        match self.batch {
            Some(1) => batch = BatchLimits::one_send_per_frame(),
            Some(records) => batch.max_records = records as usize,
            None => {}
        }
        batch.linger = self.linger.unwrap_or(batch.linger);
        let idempotence = if self.no_idempotent { Idempotence::Off } else { Idempotence::Auto };
        let builder = client.publisher(self.stream.as_str()).batch(batch).idempotent(idempotence);
        let builder = builder.unkeyed(if self.spread {
            Unkeyed::Spread
        } else {
            Unkeyed::Shard(self.shard.unwrap_or(0))
        });
        let builder = builder.retry_idempotent(self.retry_for).retry_refused(self.retry_for);
        let mut builder = builder.ack(match self.ack {
            AckArg::None => AckMode::None,
            AckArg::Message => AckMode::PerMessage,
            AckArg::Batch => AckMode::PerBatch,
        });
        if let Some(frames) = self.inflight {
            builder = builder.max_in_flight(frames as usize);
        }
        if let Some(compression) = self.compression {
            builder = builder.compression(compression);
        }
        Ok(builder.open().await?)
    }

    async fn send_all(
        &self,
        publisher: &Publisher,
        receipts: Receipts,
        mut failed: watch::Receiver<bool>,
        Input { layout, progress, mut interrupted }: Input,
        summary: &mut Summary,
    ) -> Outcome {
        let framing_bytes = match layout.syntax {
            Syntax::Framed { framing: Framing::Whole, .. } => 0,
            Syntax::Framed { framing: Framing::Length, .. } => 4,
            _ => 1,
        };
        let started = Instant::now();
        let mut template = self.metadata.template();
        let mut pace = self.rate.map(Pace::new);
        // One send for many records saves a receipt and a thread wakeup for each.
        let joins = self.metadata.is_empty() && pace.is_none() && self.batch.is_none() && !self.spread;
        let mut records = source::read(self.files.clone(), layout);
        loop {
            let chunk = tokio::select! {
                chunk = records.recv() => chunk,
                _ = failed.wait_for(|failed| *failed) => return Ok(()),
                () = interrupted.wait() => None,
            };
            let Some(chunk) = chunk else { break };
            let mut chunk = chunk?;
            if let Some(flag) = self.metadata.fixed_id_flag()
                && summary.sent + chunk.len() as u64 > 1
            {
                return Err(Failure::usage(format!(
                    "{flag} is for one record; use --id-field, --id-column or --framing whole"
                )));
            }
            let mut rest = &mut chunk[..];
            while let Some(run) = rest.split_off_mut(..if joins { source::joinable(rest) } else { 1 }) {
                if *failed.borrow() {
                    return Ok(());
                }
                if interrupted.happened() {
                    break;
                }
                let wait = pace.as_mut().map_or(Duration::ZERO, |pace| pace.wait(started.elapsed()));
                if wait >= SHORTEST_WAIT {
                    tokio::time::sleep(wait).await;
                }
                self.metadata.set_id(&mut template, &run[0], summary.sent + 1)?;
                summary.has_keys |= run[0].key.is_some() || self.metadata.has_ids();
                let (count, bytes) =
                    (run.len() as u64, run.iter().map(|record| record.payload.len() as u64).sum::<u64>());
                let receipt = self.send(publisher, run, &mut template, &mut failed).await?;
                summary.sent += count;
                summary.bytes += if self.metadata.null { 0 } else { bytes };
                progress.inc(bytes + count * framing_bytes);
                match receipt {
                    Some(receipt) => receipts.push(publisher, receipt, count as u32).await,
                    None => return Ok(()),
                }
            }
        }
        if interrupted.happened() { Err(Failure::other("interrupted")) } else { Ok(()) }
    }

    /// Sends one record, or several without keys or metadata. Returns `None` if an earlier record failed while they waited for room.
    async fn send(
        &self,
        publisher: &Publisher,
        run: &mut [source::Record],
        template: &mut Record,
        failed: &mut watch::Receiver<bool>,
    ) -> Outcome<Option<Receipt>> {
        let send = async {
            let (key, take) =
                (run[0].key.take(), |record: &mut source::Record| std::mem::take(&mut record.payload));
            let payload = match run {
                [record] => take(record),
                _ => return publisher.send_batch(run.iter_mut().map(take).collect(), key).await,
            };
            (template.value, template.key) = ((!self.metadata.null).then_some(payload), key);
            publisher.send_record(template).await
        };
        tokio::select! {
            biased;
            receipt = send => Ok(Some(receipt?)),
            _ = failed.wait_for(|failed| *failed) => Ok(None),
        }
    }

    /// On standard error, and only when that is a terminal.
    fn progress(&self) -> ProgressBar {
        if !std::io::IsTerminal::is_terminal(&std::io::stderr()) {
            return ProgressBar::hidden();
        }
        let (bar, template) = match source::total_bytes(&self.files) {
            Some(total) => {
                (ProgressBar::new(total), "{wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}")
            }
            None => (ProgressBar::new_spinner(), "{spinner} {bytes} {bytes_per_sec} {elapsed}"),
        };
        match ProgressStyle::with_template(template) {
            Ok(style) => bar.with_style(style),
            Err(_) => bar,
        }
    }

    fn show(&self, summary: &Summary, shards: u32) -> Outcome {
        if self.output.output == Format::Json {
            return Format::Json.one(summary);
        }
        let seconds = summary.seconds.max(1e-9);
        let mut lost = String::new();
        if summary.duplicates > 0 {
            lost += &format!(" ({} skipped as duplicates)", summary.duplicates);
        }
        if summary.unknown > 0 {
            lost += &format!(" ({} may or may not have been written)", summary.unknown);
        }
        if summary.failed > 0 {
            lost += &format!(" ({} not written)", summary.failed);
        }
        remark(&format!(
            "{} of {} records{lost}, {} bytes in {seconds:.2} s: {:.0} records/s, {:.1} MiB/s",
            summary.acknowledged,
            summary.sent,
            summary.bytes,
            summary.acknowledged as f64 / seconds,
            summary.bytes as f64 / seconds / f64::from(1 << 20),
        ));
        let has_chosen = summary.has_keys || self.spread || self.shard.is_some();
        if shards > 1 && !has_chosen && summary.acknowledged >= SPREAD_HINT_RECORDS {
            remark(&format!(
                "every record went to shard 0 of {shards}; use keys, or --spread if order does not matter"
            ));
        }
        if let Some(first) = summary.first_unacknowledged.filter(|first| *first <= summary.acknowledged) {
            remark(&format!(
                "record {first} is the first without an ack, but some later records were stored"
            ));
        }
        Ok(())
    }
}

impl Summary {
    /// `unconfirmed`: records were sent without acks and some may be lost, so none of them is certain.
    fn count(&mut self, settled: &Settled, unconfirmed: bool) {
        self.acknowledged = settled.acknowledged;
        self.duplicates = settled.duplicates;
        self.unknown = settled.unknown;
        self.first_unacknowledged = settled.first_unacknowledged;
        if unconfirmed {
            self.first_unacknowledged = Some(1);
            self.unknown += std::mem::take(&mut self.acknowledged);
        }
        self.failed = settled.failed;
    }
}

/// Ignores case, as the broker's setting does.
fn congestion_control(name: &str) -> Result<CongestionControl, &'static str> {
    name.to_lowercase().parse()
}
