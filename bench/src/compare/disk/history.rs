//! Compares replay of a shard's history with raw sequential reads, while a live publisher writes to the shard. Scope:
//! one case.
//! Invariants: the live publisher runs at a fixed rate, both alone and with the reader; reader and publisher share the
//! client's CPU; raw reads have the disk to themselves.
//! Not here: the bound (`verdict`), reading (`load::history`).

use serde_json::json;

use super::{CompareDisk, conclude};
use crate::engine::{Error, Metrics, Report, Trials, alternate, concurrently, ratio};
use crate::measure::MB;
use crate::raw_disk::{RawFile, RawKind, RawPlan};
use crate::shape::Shape;

const STREAM: &str = "disk-history";
/// The size and queue depth of the raw sequential reads.
const RAW_BYTES: usize = 1 << 20;
const RAW_DEPTH: usize = 4;
/// The publisher begins this long before anything is counted, for the reader to get going.
const WARMUP_S: f64 = 1.0;

/// What the replays measured, besides the reader's own metrics.
#[derive(Default)]
struct Replays {
    publisher: Trials,
    /// Payload of the history when the last replay began; the live publisher adds to it.
    history_bytes: u64,
    laps: u64,
}

/// Returns the trials of raw reads, of the publisher alone and of the reader.
fn measure(args: &CompareDisk, live: &Shape) -> Result<([Trials; 3], Replays), Error> {
    let (rig, bytes, folder) = (&args.rig, args.history_mib << 20, args.rig.scratch()?);
    let file = RawFile::make(
        folder.path(),
        "raw-reads",
        bytes.max((RAW_BYTES * RAW_DEPTH) as u64),
        rig.cpus.server,
    )?;
    let server = rig.broker_for(&args.settings(None), STREAM, live)?;
    rig.preload(server.ready(), STREAM, &args.bulk(), bytes)?;
    let raw =
        RawPlan { kind: RawKind::Read, depth: RAW_DEPTH, op_bytes: RAW_BYTES, duration: args.duration() };
    let publish = || rig.publish(server.ready(), STREAM, live);
    let (reader, mut replays) = (Shape { warmup_s: WARMUP_S / 2.0, ..args.bulk() }, Replays::default());
    let trials = alternate(args.rounds, ["raw reads", "live publisher", "replay"], |arm| match arm {
        0 => Ok(file.run(&raw)?.into()),
        1 => publish(),
        _ => {
            let (published, replay) = concurrently(publish, || rig.replay(server.ready(), STREAM, &reader));
            let (rounds, replay) = (&mut replays.publisher.rounds, replay?);
            rounds.insert(rounds.len() as u32 + 1, published?);
            replays.history_bytes = replay.records * u64::from(live.record_bytes);
            replays.laps += replay.laps;
            Ok(Metrics::of_replay(&replay, live.record_bytes))
        }
    })?;
    Ok((trials, replays))
}

pub(super) fn run(args: &CompareDisk, report: &mut Report) -> Result<(), Error> {
    let name = "4 KiB x 64, live".to_owned();
    let live = Shape { name, rate: Some(args.live_rate), warmup_s: WARMUP_S, ..args.bulk() };
    let ([raw, alone, reader], Replays { publisher, history_bytes, laps }) = measure(args, &live)?;
    let [raw_reads, history] = [&raw, &reader].map(|trials| trials.series(|m| m.mb_per_s));
    let [live_alone, live_during] = [&alone, &publisher].map(|trials| trials.series(|m| m.batches_per_s));
    let [p99_alone, p99_during] = [&alone, &publisher].map(|trials| trials.series(|m| m.p99_us));
    let (busy, waited) = (reader.series(|m| m.core_busy_percent), reader.series(|m| m.core_waited_percent));
    // The broker's CPU time for both clients, per GB replayed.
    let cost = reader.series(|m| m.s_per_gb);
    report.line(format!(
        "history: {:.0} MB of one shard from the earliest record, while publishing {:.0} batches/s of {}, MB/s",
        history_bytes as f64 / MB,
        args.live_rate,
        live.name
    ));
    report.line(format!("  raw, {RAW_DEPTH} reads of {RAW_BYTES} B in flight  {raw_reads}"));
    report.line(format!("  history, payload                  {history}"));
    report.line(format!(
        "  core {:.0} % busy and {:.0} % waiting for its CPU, {:.3} s/GB, {laps} full replays",
        busy.median, waited.median, cost.median
    ));
    report
        .line(format!("  live publisher, batches/s         alone {live_alone}, during replay {live_during}"));
    report.line(format!(
        "  its acks, p99                     alone {:.0} us, during replay {:.0} us",
        p99_alone.median, p99_during.median
    ));
    let (of_raw, of_live) =
        (ratio(history.median, raw_reads.median), ratio(live_during.median, live_alone.median));
    let metrics = json!({
        "history_bytes": history_bytes,
        "live_shape": live,
        "raw_reads": raw_reads,
        "history": history,
        "core_busy_percent": busy,
        "core_waited_percent": waited,
        "broker_s_per_gb": cost,
        "laps": laps,
        "live_alone": live_alone,
        "live_beside": live_during,
        "live_ack_p99_us_alone": p99_alone,
        "live_ack_p99_us_beside": p99_during,
        "ratio": of_raw,
        "live_ratio": of_live,
    });
    let clean = [&alone, &publisher, &reader].into_iter().all(Trials::is_clean);
    conclude(report, "history", metrics, &args.bounds.of_history(history.median, of_raw, of_live), clean);
    Ok(())
}
