//! Bulk writes to one shard against the raw disk. Scope: one case.
//! Invariants: both use blocks that were written before, with the same number of operations or batches in flight.
//! Not here: the bound (`verdict`).

use std::time::Duration;

use serde_json::json;

use super::syncs::SyncCounter;
use super::{CompareDisk, busy, conclude};
use crate::engine::{Error, Report, alternate, ratio};
use crate::raw_disk::{RawFile, RawKind, RawPlan};
use crate::shape::Shape;

const STREAM: &str = "disk-write";
/// The most that a log adds to a batch: a batch header, and a header for each record.
const HEAD_BYTES: u64 = 128;
const RECORD_HEAD_BYTES: u64 = 16;
const BLOCK_BYTES: u64 = felix_runtime::file::BLOCK_BYTES as u64;

/// The bytes that a batch of this shape occupies in a log, rounded up to whole blocks.
pub(crate) fn logged_bytes(shape: &Shape) -> u64 {
    let records = u64::from(shape.batch_records) * RECORD_HEAD_BYTES;
    (shape.batch_bytes() + records + HEAD_BYTES).next_multiple_of(BLOCK_BYTES)
}

/// Rates are MB/s of payload for the broker, and of everything written for the disk.
pub(super) fn run(args: &CompareDisk, report: &mut Report) -> Result<(), Error> {
    let (rig, shape, depth, kept) = (&args.rig, args.bulk(), args.inflight as usize, args.kept_bytes());
    let (raw_bytes, folder) = (logged_bytes(&shape), rig.scratch()?);
    let file =
        RawFile::make(folder.path(), "raw-writes", kept.max(2 * raw_bytes * depth as u64), rig.cpus.server)?;
    let server = rig.broker_for(&args.settings(Some(kept)), STREAM, &shape)?;
    rig.recycle(server.ready(), STREAM, &shape, kept)?;
    let raw = |kind, depth, duration| {
        Ok(file.run(&RawPlan { kind, depth, op_bytes: raw_bytes as usize, duration })?.into())
    };
    let mut counter = SyncCounter::default();
    let names = ["raw, one sync per group", "raw, each synced", "raw, one at a time", "broker"];
    let trials = alternate(args.rounds, names, |arm| match arm {
        0 => raw(RawKind::GroupSynced, depth, args.duration()),
        1 => raw(RawKind::EachSynced, depth, args.duration()),
        2 => raw(RawKind::EachSynced, 1, args.duration().min(Duration::from_secs(1))),
        _ => counter.publish(rig, server.ready(), STREAM, &shape),
    })?;
    let [group, each, single, broker] = trials.each_ref().map(|trials| trials.series(|m| m.mb_per_s));
    let (loads, syncs) = (&trials[3], counter.syncs());
    let (cost, p50, p99) =
        (loads.series(|m| m.s_per_gb), loads.series(|m| m.p50_us), loads.series(|m| m.p99_us));
    let (busy_text, busy) = busy(loads);
    report.line(format!("write: {} acked after the sync, {depth} in flight, MB/s", shape.name));
    report.line(format!("  raw, {depth} writes of {raw_bytes} B and one sync  {group}"));
    report.line(format!("  raw, {depth} in flight, each synced        {each}"));
    report.line(format!("  raw, one synced write at a time     {single}"));
    report.line(format!("  broker, payload                     {broker}"));
    report.line(format!(
        "  {busy_text}, {:.3} s/GB, ack p50 {:.0} us, p99 {:.0} us",
        cost.median, p50.median, p99.median
    ));
    if let Some(syncs) = syncs {
        report.line(format!("  {syncs}"));
    }
    let (to_group, to_each) = (ratio(broker.median, group.median), ratio(broker.median, each.median));
    let to_faster = to_group.min(to_each);
    let metrics = json!({
        "shape": shape,
        "raw_bytes": raw_bytes,
        "raw_group": group,
        "raw_each": each,
        "raw_single": single,
        "broker": broker,
        "busy": busy,
        "broker_s_per_gb": cost,
        "ack_p50_us": p50,
        "ack_p99_us": p99,
        "syncs": syncs,
        "ratio_to_group": to_group,
        "ratio_to_each": to_each,
        "ratio": to_faster,
    });
    let verdict = args.bounds.of_write(to_faster, loads.series(|m| m.core_busy_percent).median);
    conclude(report, "write", metrics, &verdict, loads.is_clean());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_takes_whole_blocks_with_its_heads() {
        // 262,144 B of payload and 1,152 B of headers: one block more than the payload.
        assert_eq!(logged_bytes(&Shape::canonical()), 65 * 4_096);
    }
}
