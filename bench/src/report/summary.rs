//! Describes a cell in words: its workload, its result, its limit, and any reason to doubt that result. Scope: one cell.

use felix_process::input::show_size;

use super::charts::figure;
use super::{counted, median};
use crate::results::{Cell, CellResult, SharedCpus, Usage};
use crate::shape::{Acks, Keys, Kind, System};
use crate::target::Route;

pub(crate) const COLUMNS: [&str; 5] = ["cell", "workload", "result", "limited by", "trustworthy"];

const TRIALS_MIN: usize = 3;
const SPREAD_PERCENT_MAX: f64 = 5.0;
const BUSY_PERCENT: f64 = 90.0;
/// Lower for the disk and the network, because they also carry framing.
const FULL_PERCENT: f64 = 85.0;
/// With more subscribers, a publisher's lead over them takes several seconds to settle.
const FEW_SUBSCRIBERS: u32 = 10;
const FAN_OUT_WARMUP_S: f64 = 6.0;
/// Shown for every cell, in addition to the settings that the cell names.
const MAIN_SETTINGS: [&str; 5] = ["cores", "fsync", "mtu_upper_bound", "shed", "spin_us"];

#[must_use]
pub(crate) fn row(cell: &CellResult) -> [String; 5] {
    let (doubts, shape) = (doubts(cell), &cell.cell.shape);
    let trust = if doubts.is_empty() { "yes".to_owned() } else { format!("no: {}", doubts.join(", ")) };
    let applied = cell
        .trials
        .first()
        .map(|trial| trial.law.allowed as usize / (shape.inflight * shape.lanes()) as usize);
    let mut workload = workload(&cell.cell, applied.or(cell.cell.generators).unwrap_or(1));
    if let Some(SharedCpus { cores, cpus }) = cell.shared_cpus() {
        workload += &format!(", {cores} cores on {}", counted(cpus, "CPU"));
    }
    [cell.cell.name.clone(), workload, headline(cell), limit(cell), trust]
}

/// The settings that the server reported, never those that the cell assumed.
pub(crate) fn server_settings(CellResult { cell, broker_settings, .. }: &CellResult) -> String {
    if cell.system == System::Sink {
        return format!("sink on CPU {}, spin_us={}", cell.server_cores, cell.spin_us());
    }
    if cell.system == System::Nats && cell.kind.is_application() {
        return "JetStream, one stream for each shard".to_owned();
    }
    if cell.system == System::Nats {
        return format!("NATS, {:?} publishes", crate::peers::pipeline::jetstream::Mode::of(&cell.shape));
    }
    if broker_settings.is_empty() {
        return "not reported".to_owned();
    }
    let shown = broker_settings
        .iter()
        .filter(|(key, _)| MAIN_SETTINGS.contains(&key.as_str()) || cell.broker.contains_key(*key));
    shown.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

fn workload(cell: &Cell, generators: usize) -> String {
    let Cell { kind, shape, topology, .. } = cell;
    let size = show_size(shape.record_bytes.into());
    let size = if size.ends_with('B') { size } else { format!("{size}B") };
    let mut parts = vec![match kind {
        Kind::Publish | Kind::Failover => format!("publish {} × {size}", shape.batch_records),
        Kind::CachePut => format!("cache put of {size}"),
        Kind::CacheGet => format!("cache get of {size}"),
        Kind::Live => {
            format!("keyed records of about {size} to {}", counted(shape.subscribers as usize, "subscriber"))
        }
        Kind::Replay => format!("replay of keyed records of about {size}"),
        Kind::Queue => format!("queue of keyed records of about {size}"),
        Kind::Worker => {
            format!("{} for keyed records of about {size}", counted(shape.inflight as usize, "handler"))
        }
    }];
    parts.push(shape.storage.fsync().map_or("in memory".to_owned(), |mode| format!("fsync {mode}")));
    let client = if shape.client.is_generator() { "client" } else { "SDK client" };
    parts.push(counted(generators * shape.lanes() as usize, client));
    parts.push(match (shape.rate, shape.acks) {
        (Some(rate), _) if kind.is_application() => format!("{} records/s", figure(rate * generators as f64)),
        (None, _) if kind.is_application() => counted(shape.shards as usize, "shard"),
        (Some(rate), _) => format!("{} batches/s", figure(rate * generators as f64)),
        (None, Acks::Batch) => format!("{} in flight each", shape.inflight),
        (None, Acks::None) => "no acks".to_owned(),
    });
    if shape.keys == Keys::Rotate && shape.shards > 1 {
        parts.push("keys over all shards".to_owned());
    }
    if *kind == Kind::Publish && shape.subscribers > 0 {
        parts.push(counted(shape.subscribers as usize, "subscriber"));
    }
    if topology.nodes > 1 {
        parts.push(format!("{} brokers, {}", topology.nodes, counted(topology.replicas as usize, "replica")));
    }
    match topology.route {
        Route::Leader => {}
        Route::Forwarded => parts.push("forwarded".to_owned()),
        Route::Any => parts.push("through any broker".to_owned()),
    }
    if cell.is_best_case() {
        parts.push("best case: prebuilt frames, one shard per connection".to_owned());
    }
    parts.join(", ")
}

fn headline(cell: &CellResult) -> String {
    if cell.trials.is_empty() || cell.error.is_some() {
        return cell.error.as_ref().map_or("not run yet".to_owned(), |error| format!("failed: {error}"));
    }
    format!("{} MB/s, {}", median(cell.throughput()), details(cell))
}

/// A cell's main figures, other than its MB/s.
#[must_use]
pub fn details(cell: &CellResult) -> String {
    let mut text = format!("{} messages/s", median(cell.spread(|trial| Some(trial.messages_per_s))));
    if let Some(each) =
        cell.median(|trial| Some(trial.mb_per_s / trial.usage.cores.filter(|cores| *cores > 1.0)?))
    {
        text += &format!(", {} MB/s per core", figure(each));
    }
    if let Some(deliveries) = cell.median(|trial| trial.deliveries_per_s) {
        text += &format!(", {} deliveries/s", figure(deliveries));
    }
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

/// A resource that can limit a cell.
struct Resource {
    name: &'static str,
    percent: f64,
    saturated: bool,
}

const GENERATOR: &str = "load generator";

fn resources(cell: &CellResult) -> Vec<Resource> {
    let resource = |name, of: fn(Usage) -> Option<f64>, limit| {
        let percent = cell.median(|trial| of(trial.usage))?;
        Some(Resource { name, percent, saturated: percent >= limit })
    };
    let all = [
        resource("core", |usage| usage.core_percent, BUSY_PERCENT),
        resource("disk", |usage| usage.disk_percent, FULL_PERCENT),
        resource("network", |usage| usage.network_percent, FULL_PERCENT),
        resource(GENERATOR, |usage| usage.generator_percent, BUSY_PERCENT),
    ];
    all.into_iter().flatten().collect()
}

/// Latency cells, fixed rates and cache cells are not meant to saturate anything.
fn seeks_maximum(Cell { kind, shape, .. }: &Cell) -> bool {
    *kind == Kind::Publish && shape.rate.is_none() && (shape.inflight > 1 || shape.acks == Acks::None)
}

/// The saturated resources, followed by the use of each.
fn limit(cell: &CellResult) -> String {
    let (resources, shape) = (resources(cell), &cell.cell.shape);
    let saturated =
        Vec::from_iter(resources.iter().filter(|resource| resource.saturated).map(|resource| resource.name))
            .join(" and ");
    let wanted =
        cell.median(|trial| trial.server.as_ref().map(|cpu| cpu.core_busy_percent + cpu.core_waited_percent));
    let limit = match () {
        () if resources.is_empty() => return "-".to_owned(),
        // A core that polls looks busy.
        () if (shape.lanes(), shape.inflight, shape.rate, shape.acks) == (1, 1, None, Acks::Batch) => {
            "round trip"
        }
        () if !saturated.is_empty() => &saturated,
        () if wanted >= Some(BUSY_PERCENT) => "core, shared with other processes",
        () if shape.rate.is_some() => "offered rate",
        () => "requests in flight",
    };
    let uses = resources.iter().map(|resource| format!("{} {:.0} %", resource.name, resource.percent));
    format!("{limit} ({})", Vec::from_iter(uses).join(", "))
}

/// The reasons not to trust a cell's figures.
#[must_use]
pub(crate) fn doubts(cell: &CellResult) -> Vec<&'static str> {
    let (generator, others): (Vec<_>, Vec<_>) =
        resources(cell).into_iter().partition(|resource| resource.name == GENERATOR);
    let has_headroom = others.iter().any(|resource| resource.name == "core")
        && !others.iter().any(|resource| resource.saturated);
    let Cell { kind, shape, .. } = &cell.cell;
    let fans_out = *kind == Kind::Live && shape.rate.is_none() && shape.subscribers > FEW_SUBSCRIBERS;
    [
        (!cell.is_clean() && !cell.trials.is_empty(), "not clean"),
        (cell.trials.len() < TRIALS_MIN, "fewer than 3 trials"),
        (cell.throughput().is_some_and(|spread| spread.percent() > SPREAD_PERCENT_MAX), "spread over 5 %"),
        (generator.iter().any(|resource| resource.saturated), "a load generator was saturated"),
        (seeks_maximum(&cell.cell) && has_headroom, "the server was not saturated"),
        (fans_out && shape.warmup_s < FAN_OUT_WARMUP_S, "fan-out needs 6 s of warm-up"),
        (cell.shared_cpus().is_some(), "more cores than CPUs"),
    ]
    .into_iter()
    .filter_map(|(applies, doubt)| applies.then_some(doubt))
    .collect()
}
