//! Small batches over many shards against one shard. Scope: one case.
//! Invariants: the same streams with the same number of batches in flight write to one shard and to all of them; the
//! log of every shard reuses its blocks before anything is counted.
//! Not here: the bound (`verdict`).

use serde_json::{Value, json};

use super::syncs::SyncCounter;
use super::{CompareDisk, KEPT_PART, busy, conclude};
use crate::engine::{Error, Report, Trials, alternate, ratio};
use crate::shape::Shape;

const SHARDS: u32 = 48;
const STREAMS: [&str; 2] = ["disk-one", "disk-many"];

pub(super) fn run(args: &CompareDisk, report: &mut Report) -> Result<(), Error> {
    let (rig, kept, inflight) = (&args.rig, args.kept_bytes() / KEPT_PART, args.inflight);
    let shapes = [1, SHARDS].map(|shards| Shape {
        name: format!("256 B x 64 over {shards}"),
        record_bytes: 256,
        streams: SHARDS,
        shards,
        ..args.bulk()
    });
    let server = rig.broker(&args.settings(Some(kept)), &[])?;
    for (stream, shape) in STREAMS.iter().zip(&shapes) {
        server.create_stream_for(stream, shape)?;
        rig.recycle(server.ready(), stream, shape, kept)?;
    }
    let mut counters: [SyncCounter; 2] = Default::default();
    let [one, many] = alternate(args.rounds, [&shapes[0].name, &shapes[1].name], |arm| {
        counters[arm].publish(rig, server.ready(), STREAMS[arm], &shapes[arm])
    })?;
    report.line(format!(
        "shards: 256 B x 64 acked after the sync, {SHARDS} streams with {inflight} in flight each, batches/s"
    ));
    let ratio = ratio(many.series(|m| m.batches_per_s).median, one.series(|m| m.batches_per_s).median);
    let metrics = json!({
        "shape": shapes[1],
        "one": side(1, &one, &counters[0], report),
        "many": side(SHARDS, &many, &counters[1], report),
        "ratio": ratio,
    });
    conclude(report, "shards", metrics, &args.bounds.of_shards(ratio), one.is_clean() && many.is_clean());
    Ok(())
}

fn side(shards: u32, trials: &Trials, counter: &SyncCounter, report: &mut Report) -> Value {
    let (batches, mb) = (trials.series(|m| m.batches_per_s), trials.series(|m| m.mb_per_s));
    let (p50, p99, (busy_text, busy)) =
        (trials.series(|m| m.p50_us), trials.series(|m| m.p99_us), busy(trials));
    report.line(format!(
        "  over {shards:<3} {batches}, {:.0} MB/s, {busy_text}, ack p50 {:.0} us, p99 {:.0} us",
        mb.median, p50.median, p99.median
    ));
    if let Some(syncs) = counter.syncs() {
        report.line(format!("           {syncs}"));
    }
    json!({
        "shards": shards,
        "batches_per_s": batches,
        "mb_per_s": mb,
        "busy": busy,
        "ack_p50_us": p50,
        "ack_p99_us": p99,
        "syncs": counter.syncs(),
    })
}
