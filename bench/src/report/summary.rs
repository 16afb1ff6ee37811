//! Describes a cell in words: its workload, its result, and any reason to doubt that result. Scope: one cell.

use felix_wire::input::show_size;

use super::charts::figure;
use super::{counted, median};
use crate::campaign::{Cell, CellResult, Kind, System, Trial};
use crate::shape::Acks;
use crate::target::Route;

pub const COLUMNS: [&str; 4] = ["cell", "workload", "result", "trustworthy"];

const TRIALS_MIN: usize = 3;
const SPREAD_PERCENT_MAX: f64 = 5.0;
const BUSY_PERCENT: f64 = 90.0;
/// The share of the raw disk's rate at which the disk counts as saturated.
const DISK_SHARE: f64 = 0.85;
/// Shown for every cell, in addition to the settings that the cell names.
const MAIN_SETTINGS: [&str; 5] = ["cores", "fsync", "mtu_upper_bound", "shed", "spin_us"];

pub fn row(cell: &CellResult) -> [String; 4] {
    let doubts = doubts(cell);
    let trust = if doubts.is_empty() { "yes".to_owned() } else { format!("no: {}", doubts.join(", ")) };
    let generators = cell.trials.first().map_or(1, |trial| trial.generators.len().max(1));
    [cell.cell.name.clone(), workload(&cell.cell, generators), headline(cell), trust]
}

/// The settings that the server reported, never those that the cell assumed.
pub fn server_settings(CellResult { cell, broker_settings, .. }: &CellResult) -> String {
    if cell.system == System::Sink {
        return format!("sink on CPU {}, spin_us={}", cell.server_cores, cell.spin_us());
    }
    if broker_settings.is_empty() {
        return "not reported".to_owned();
    }
    let shown = broker_settings
        .iter()
        .filter(|(key, _)| MAIN_SETTINGS.contains(&key.as_str()) || cell.broker.contains_key(*key));
    shown.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

fn workload(Cell { kind, shape, topology, .. }: &Cell, generators: usize) -> String {
    let size = show_size(shape.record_bytes.into());
    let size = if size.ends_with('B') { size } else { format!("{size}B") };
    let mut parts = vec![match kind {
        Kind::Publish | Kind::Failover => format!("publish {} × {size}", shape.batch_records),
        Kind::CachePut => format!("cache put of {size}"),
        Kind::CacheGet => format!("cache get of {size}"),
    }];
    parts.push(shape.storage.fsync().map_or("in memory".to_owned(), |mode| format!("fsync {mode}")));
    parts.push(counted(generators * shape.lanes() as usize, "client"));
    parts.push(match (shape.rate, shape.acks) {
        (Some(rate), _) => format!("{} batches/s", figure(rate * generators as f64)),
        (None, Acks::Batch) => format!("{} in flight each", shape.inflight),
        (None, Acks::None) => "no acks".to_owned(),
    });
    if topology.nodes > 1 {
        parts.push(format!("{} brokers, {}", topology.nodes, counted(topology.replicas as usize, "replica")));
    }
    match topology.route {
        Route::Leader => {}
        Route::Forwarded => parts.push("forwarded".to_owned()),
        Route::Any => parts.push("through any broker".to_owned()),
    }
    parts.join(", ")
}

fn headline(cell: &CellResult) -> String {
    let messages = median(cell.spread(|trial| Some(trial.messages_per_s)));
    let mut text = format!("{} MB/s, {messages} messages/s", median(cell.throughput()));
    if let Some(p50) = cell.spread(|trial| (trial.ack.count > 0).then_some(trial.ack.p50_us)) {
        text += &format!(", ack p50 {} us", figure(p50.median));
    }
    if let Some(outage) = cell.spread(|trial| Some(trial.failover_percent()?.0)) {
        let after = median(cell.spread(|trial| Some(trial.failover_percent()?.1)));
        let longest = median(cell.spread(|trial| Some(trial.ack.max_us / 1e6)));
        let during = figure(outage.median);
        text += &format!(
            "; {during} % of the rate during the outage, {after} % after it, slowest ack {longest} s"
        );
    }
    text
}

fn doubts(cell: &CellResult) -> Vec<&'static str> {
    let shape = &cell.cell.shape;
    let typical = |of: fn(&Trial) -> Option<f64>| cell.spread(of).map(|spread| spread.median);
    let generator = typical(|trial| {
        trial.generators.iter().map(|load| 100.0 * load.client_seconds / load.seconds).reduce(f64::max)
    });
    let core = typical(|trial| Some(trial.server.as_ref()?.core_busy_percent));
    let disk = typical(|trial| Some(trial.mb_per_s / trial.disk.as_ref()?.best_mb_per_s()));
    // Latency cells and fixed rates are not meant to saturate anything.
    let seeks_maximum = shape.rate.is_none() && (shape.inflight > 1 || shape.acks == Acks::None);
    let has_headroom =
        core.is_some_and(|busy| busy < BUSY_PERCENT) && disk.is_none_or(|share| share < DISK_SHARE);
    [
        (!cell.is_clean(), "not clean"),
        (cell.trials.len() < TRIALS_MIN, "fewer than 3 trials"),
        (cell.throughput().is_some_and(|spread| spread.percent() > SPREAD_PERCENT_MAX), "spread over 5 %"),
        (generator.is_some_and(|busy| busy > BUSY_PERCENT), "a load generator was saturated"),
        (seeks_maximum && has_headroom, "neither a core nor the disk was saturated"),
    ]
    .into_iter()
    .filter_map(|(applies, doubt)| applies.then_some(doubt))
    .collect()
}
