//! The tables of `felix top`, as text. Pure.
//! Invariants: an unknown metric is a dash, never zero. Columns are in order of importance, because a narrow terminal
//! drops the last ones. Cells are not escaped yet.

use felix_control::storage::VolumeView;
use felix_control::{BrokerLoad, CoreLoad, Finding, GroupLoad, ResourceKind, ShardLoad, StreamLoad, Traffic};
use felix_sdk_tools::output::{scaled, show_age, show_bytes as bytes, show_roughly};

use super::Snapshot;

/// A core this busy has little room for bursts.
const HOT_PERCENT: f64 = 80.0;
const UNREACHABLE: &str = "unreachable";

/// How much attention a line needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Normal,
    Warning,
    Critical,
}

pub struct Table {
    pub title: &'static str,
    pub headers: &'static [&'static str],
    pub rows: Vec<Row>,
    /// Includes the rows that `--limit` left out.
    pub total: usize,
}

#[derive(serde::Serialize)]
#[serde(transparent)]
pub struct Row {
    pub cells: Vec<String>,
    #[serde(skip)]
    pub level: Level,
}

/// The state of the cluster in one line.
pub fn summary(Snapshot { load, health, .. }: &Snapshot) -> (String, Level) {
    let counts = format!("{} shard(s), {} group(s)", load.shard_count, load.group_count);
    let (Some(health), Some(brokers)) = (health, &load.brokers) else {
        return (format!("{counts}; brokers and health need the permission node.view"), Level::Normal);
    };
    let reachable = brokers.iter().filter(|broker| broker.reachable).count();
    let (state, level) = if health.findings.iter().any(|finding| finding.severity == "critical") {
        ("critical", Level::Critical)
    } else if !health.healthy || reachable < brokers.len() {
        ("degraded", Level::Warning)
    } else {
        ("healthy", Level::Normal)
    };
    (format!("{state}: {reachable} of {} broker(s) reachable, {counts}", brokers.len()), level)
}

pub fn all(Snapshot { load, health, .. }: &Snapshot) -> Vec<Table> {
    let brokers = load.brokers.as_deref().unwrap_or_default();
    let mut cores: Vec<_> =
        brokers.iter().flat_map(|broker| broker.cores.iter().map(move |core| (broker, core))).collect();
    cores.sort_by(|a, b| b.1.busy_percent.total_cmp(&a.1.busy_percent));
    let mut volumes: Vec<_> = brokers.iter().flat_map(|broker| &broker.volumes).collect();
    volumes.sort_by_key(|volume| (volume.state == "ok", volume.free_bytes));
    let findings = health.iter().flat_map(|health| &health.findings);
    let table = |title, headers, total: usize, rows: Vec<Row>| Table {
        title,
        headers,
        total: total.max(rows.len()),
        rows,
    };
    let mut tables = vec![
        table("brokers", BROKER, 0, brokers.iter().map(broker).collect()),
        table("cores", CORE, 0, cores.into_iter().map(core).collect()),
        table("shards", SHARD, load.shard_count, load.shards.iter().map(shard).collect()),
        table("streams", STREAM, load.stream_count, load.streams.iter().map(stream).collect()),
        table("groups", GROUP, load.group_count, load.groups.iter().map(group).collect()),
        table("findings", FINDING, 0, findings.map(finding).collect()),
        table("volumes", VOLUME, 0, volumes.into_iter().map(volume).collect()),
    ];
    // A short screen must not hide an unreachable broker.
    tables[0].rows.sort_by_key(|row| row.level != Level::Critical);
    tables
}

const BROKER: &[&str] =
    &["BROKER", "STATE", "BUSY", "REPLICA_LAG", "FSYNC_P99", "UDP_DROPS", "RECORDS/S", "IN/S", "OUT/S"];

fn broker(broker: &BrokerLoad) -> Row {
    let cores = &broker.cores;
    if !broker.reachable {
        let mut cells = vec![broker.node_id.clone(), UNREACHABLE.to_owned()];
        cells.resize(BROKER.len(), "-".to_owned());
        return Row { cells, level: Level::Critical };
    }
    let mut rate = Traffic::default();
    cores.iter().for_each(|core| rate += core.per_second);
    let mut cells = vec![
        broker.node_id.clone(),
        "up".to_owned(),
        percent(cores.iter().map(|core| core.busy_percent).sum::<f64>() / cores.len().max(1) as f64),
        known(broker.replica_lag, count),
        known(cores.iter().filter_map(|core| core.fsync_p99_us).max(), latency),
        drops(cores),
    ];
    cells.extend(traffic(Some(rate)));
    Row { cells, level: warn_if(cores.iter().any(|core| core.udp_drops_per_second > 0)) }
}

const CORE: &[&str] =
    &["CORE", "BUSY", "SHARDS", "FSYNC_P99", "UDP_DROPS", "RECORDS/S", "IN/S", "OUT/S", "CONNECTIONS"];

fn core((broker, core): (&BrokerLoad, &CoreLoad)) -> Row {
    let mut cells = vec![
        format!("{}/{}", broker.node_id, core.core),
        percent(core.busy_percent),
        core.shards.to_string(),
        known(core.fsync_p99_us, latency),
        drops(std::slice::from_ref(core)),
    ];
    cells.extend(traffic(Some(core.per_second)));
    cells.push(count(core.connections));
    Row { cells, level: warn_if(core.busy_percent >= HOT_PERCENT || core.udp_drops_per_second > 0) }
}

const VOLUME: &[&str] = &["VOLUME", "STATE", "FREE", "FULL_IN", "SIZE", "LEADERS", "REPLICAS"];

fn volume(volume: &VolumeView) -> Row {
    let cells = vec![
        format!("{}:{}", volume.node_id, volume.path),
        volume.state.clone(),
        known(volume.free_bytes, bytes),
        known(volume.full_in_seconds, show_roughly),
        bytes(volume.total_bytes),
        volume.leaders.to_string(),
        volume.replicas.to_string(),
    ];
    let level = match &*volume.state {
        "ok" => Level::Normal,
        "filling" | "low" | "unknown" => Level::Warning,
        _ => Level::Critical,
    };
    Row { cells, level }
}

const SHARD: &[&str] = &["SHARD", "CORE", "BUSY", "REPLICA_LAG", "RECORDS/S", "IN/S", "OUT/S", "SPACE"];

fn shard(shard: &ShardLoad) -> Row {
    let key = &shard.key;
    let mut cells = vec![
        format!("{}/{}", name(key.kind, &key.tenant_id, &key.namespace, &key.stream), key.shard),
        shard.core.map_or(UNREACHABLE.to_owned(), |core| format!("{}/{core}", shard.node_id)),
        known(shard.busy_percent, percent),
        known(shard.replica_lag, count),
    ];
    cells.extend(traffic(shard.per_second));
    cells.push(known(shard.size_bytes, bytes));
    Row { cells, level: critical_if(shard.core.is_none()) }
}

const STREAM: &[&str] = &["STREAM", "SHARDS", "SPACE", "RECORDS/S", "IN/S", "OUT/S"];

fn stream(stream: &StreamLoad) -> Row {
    let shards = match stream.unreachable_shards {
        0 => stream.shards.to_string(),
        lost => format!("{lost} of {} {UNREACHABLE}", stream.shards),
    };
    let name = name(stream.kind, &stream.tenant_id, &stream.namespace, &stream.stream);
    let mut cells = vec![name, shards, known(stream.size_bytes, bytes)];
    cells.extend(traffic(stream.per_second));
    if stream.unreachable_shards > 0 {
        // The sums are lower bounds, and a lower bound of zero is unknown.
        for sum in &mut cells[2..] {
            *sum = if sum.starts_with(['0', '-']) { "-".to_owned() } else { format!(">={sum}") };
        }
    }
    Row { cells, level: critical_if(stream.unreachable_shards > 0) }
}

const GROUP: &[&str] =
    &["GROUP", "LAG", "IN_FLIGHT", "DEAD_LETTERS", "READY", "OLDEST_READY", "DELAYED", "BLOCKED"];

fn group(group: &GroupLoad) -> Row {
    let cells = vec![
        format!("{}/{}/{}/{}", group.tenant_id, group.namespace, group.stream, group.group),
        group.lag.map_or(UNREACHABLE.to_owned(), count),
        known(group.in_flight, count),
        known(group.dead_letters, count),
        known(group.ready, count),
        known(group.oldest_ready_age_ms, show_age),
        known(group.delayed, count),
        known(group.blocked, count),
    ];
    Row { cells, level: critical_if(group.lag.is_none()) }
}

const FINDING: &[&str] = &["FINDING", "SEVERITY"];

fn finding(finding: &Finding) -> Row {
    let level = match finding.severity.as_str() {
        "critical" => Level::Critical,
        other => warn_if(other == "warning"),
    };
    Row { cells: vec![format!("{}: {}", finding.subject, finding.problem), finding.severity.clone()], level }
}

fn warn_if(condition: bool) -> Level {
    if condition { Level::Warning } else { Level::Normal }
}

fn critical_if(condition: bool) -> Level {
    if condition { Level::Critical } else { Level::Normal }
}

fn name(kind: ResourceKind, tenant: &str, namespace: &str, name: &str) -> String {
    format!("{}{tenant}/{namespace}/{name}", if kind == ResourceKind::Cache { "cache:" } else { "" })
}

fn known<T>(metric: Option<T>, show: fn(T) -> String) -> String {
    metric.map_or("-".to_owned(), show)
}

fn traffic(rate: Option<Traffic>) -> [String; 3] {
    [
        known(rate.map(|rate| rate.records), count),
        known(rate.map(|rate| rate.bytes_in), bytes),
        known(rate.map(|rate| rate.bytes_out), bytes),
    ]
}

/// The total since the broker started, and the increase during the last second.
fn drops(cores: &[CoreLoad]) -> String {
    let sum = |metric: fn(&CoreLoad) -> u64| cores.iter().map(metric).fold(0, u64::saturating_add);
    let total = count(sum(|core| core.udp_drops));
    match sum(|core| core.udp_drops_per_second) {
        0 => total,
        recent => format!("{total} +{}", count(recent)),
    }
}

fn percent(value: f64) -> String {
    format!("{value:.1}%")
}

fn latency(us: u64) -> String {
    scaled(us, &["us", "ms", "s"])
}

fn count(value: u64) -> String {
    scaled(value, &["", "k", "M", "G", "T"])
}
