//! Puts a run next to its reference: the conditions that differ, the figures, and the NATS pairs. Scope: one result.

use std::collections::BTreeSet;

use felix_process::input::show_size;

use super::charts::{Bar, bars, figure};
use super::{heading, shown, table};
use crate::peers::pipeline::jetstream::Mode;
use crate::results::reference::{Comparison, Reference};
use crate::results::{CellResult, HostFacts, RunResult};
use crate::shape::{Kind, Storage, System};

/// What differs wherever the campaign runs.
const METHOD: &str = "As in the published runs, each publisher sends to all shards in turn. It uses the SDK with its \
    defaults, which joins small batches and keeps at most 4 MiB in flight. It sends datagrams of up to 6,500 bytes \
    if the network carries them, as loopback does. It always finds the leader, so forwarded cells send prebuilt \
    frames instead. Cells named best-case tie each connection to one shard, and have no published figure. In every \
    run, the control plane shares the first broker's machine, latency cells last a fixed time instead of 20,000 \
    publishes, a publish may wait 60 s for room instead of 2 s, and the drives are not trimmed between trials. The \
    published cluster spanned three zones, and its quorum acks also waited for the control plane. Its failover \
    percentages are of bytes appended on all brokers, and 1.8 % of its records failed.";
const PAIRS: &str = "Both sides use TLS, the same CPUs and the same number of clients, and their trials alternate. \
    NATS has one stream for each Felix shard and uses the first storage directory. Each of its clients publishes to \
    one stream. felix-bench loads it and counts its acks; the published runs used nats bench. A ratio above 1 \
    favours Felix.";

/// The distinct values, in one line.
fn each(values: impl Iterator<Item = impl ToString>) -> String {
    Vec::from_iter(BTreeSet::from_iter(values.map(|value| value.to_string()))).join(", ")
}

/// Rows of condition, this run's value and the published one, for the cells with one broker or with several.
fn conditions(result: &RunResult, cluster: bool) -> Vec<[String; 3]> {
    let cells = || result.cells.iter().filter(|cell| (cell.cell.topology.nodes > 1) == cluster);
    let Some(nodes) = cells().map(|cell| cell.cell.topology.nodes as usize).max() else { return Vec::new() };
    let (brokers, loads) = (&result.broker_hosts[..result.broker_hosts.len().min(nodes)], &result.load_hosts);
    let of = |value: fn(&HostFacts) -> Option<String>| each(brokers.iter().filter_map(value));
    let cpus = |hosts: &[HostFacts]| {
        format!("{} × {} CPUs", hosts.len(), each(hosts.iter().map(|host| host.cpus.len())))
    };
    let shared = loads.iter().any(|load| brokers.iter().any(|broker| broker.name == load.name));
    let mtu = cells().map(|cell| cell.cell.shape.mtu).max();
    let path = result.agents.iter().filter_map(|agent| agent.largest_datagram()).chain(mtu).min();
    let loaded = || cells().filter(|cell| cell.cell.generators != Some(1) && !cell.cell.is_best_case());
    let window =
        |kind| each(loaded().filter(|cell| cell.cell.kind == kind).map(|cell| cell.cell.shape.duration_s));
    let buffer = each(cells().filter_map(|cell| cell.broker_settings.get("udp_recv_buffer")));
    let granted = result.preflight.host.udp_recv_bytes.filter(|bytes| *bytes < 8 << 20);
    let nats = result.programs.iter().filter_map(|program| program.version.strip_prefix("nats-server: v"));
    let pick = |one, three| if cluster { three } else { one };
    [
        ("Network", if shared { "loopback" } else { "between machines" }.to_owned(), "between machines"),
        ("MTU, as bytes of UDP payload", each(path.iter()), "3872"),
        ("Broker machines", cpus(brokers), pick("1 × 8 CPUs", "3 × 4 CPUs")),
        ("Load machines", cpus(loads), "4 × 4 CPUs"),
        ("Broker CPU", of(|host| Some(host.machine.cpu.clone())), pick("Azure L8as_v4", "Azure L4as_v4")),
        ("Load CPU", each(loads.iter().map(|host| &host.machine.cpu)), "Azure D4as_v5"),
        (
            "Broker memory, GiB",
            of(|host| Some(host.memory_bytes.div_ceil(1 << 30).to_string())),
            pick("64", "32"),
        ),
        ("Synced writes, MB/s", of(|host| host.disk_mb_per_s.map(figure)), pick("1,414 to 1,480", "730")),
        (
            "File system",
            of(|host| Some(host.preflight.as_ref()?.disk.as_ref()?.file_system.kind.clone())),
            "ext4",
        ),
        ("Volumes", result.storage_dirs.len().to_string(), "1"),
        ("Kernel", of(|host| Some(host.machine.kernel.clone())), "7.0.0-1017-azure"),
        ("UDP receive buffer", granted.map_or(buffer, |bytes| show_size(bytes as u64)), "24MiB"),
        ("Window, seconds", window(Kind::Publish), "72"),
        ("Failover window, seconds", window(Kind::Failover), "150"),
        ("Trials", result.trials.to_string(), pick("1 to 3", "1 or 2")),
        ("Build", result.preflight.machine.build.clone(), "release"),
        ("Settings from --set", result.overrides.join(", "), "none"),
        ("NATS", each(nats.filter(|_| !cluster)), "2.15.0"),
    ]
    .into_iter()
    .filter(|(_, ours, published)| !ours.is_empty() && ours != published)
    .map(|(what, ours, published)| [what.to_owned(), ours, published.to_owned()])
    .collect()
}

pub(crate) fn differences(page: &mut String, result: &RunResult) {
    let (one, mut three) = (conditions(result, false), conditions(result, true));
    three.retain(|row| !one.contains(row));
    three.iter_mut().filter(|_| !one.is_empty()).for_each(|row| row[0] += " (cluster)");
    heading(page, true, "Differences from the published conditions", METHOD);
    table(page, "text", &["condition", "this run", "published"], one.into_iter().chain(three));
}

/// A cell that has reference figures.
struct Row<'r> {
    name: &'r str,
    figures: Vec<Comparison>,
}

/// A table and charts for each run of cells that have the same main figure.
pub(crate) fn figures(page: &mut String, result: &RunResult, reference: &Reference) {
    let says = "Each entry is this run's figure, then the published one and their ratio. Figures per core are divided by \
                the CPUs that the servers were given.";
    heading(page, true, "This run and the published figures", &format!("{} {says}", reference.source));
    let rows =
        result.cells.iter().map(|cell| Row { name: &cell.cell.name, figures: reference.compare(cell) });
    let rows = Vec::from_iter(rows.filter(|row| !row.figures.is_empty()));
    let campaign = |row: &Row<'_>| row.name.split_once('.').map(|(name, _)| name.to_owned());
    for group in rows.chunk_by(|a, b| campaign(a) == campaign(b) && a.figures[0].label == b.figures[0].label)
    {
        let mut seen = BTreeSet::new();
        let labels = group.iter().flat_map(|row| &row.figures).map(|comparison| &*comparison.label);
        let columns = Vec::from_iter(["cell"].into_iter().chain(labels.filter(|label| seen.insert(*label))));
        let find = |row: &Row<'_>, label: &str| {
            row.figures.iter().find(|comparison| comparison.label == label).cloned()
        };
        let entry = |Comparison { measured, reference, .. }| {
            let ratio = measured.map_or(String::new(), |value| format!(" ({}×)", figure(value / reference)));
            format!("{} / {}{ratio}", shown(measured), figure(reference))
        };
        let line = |row: &Row<'_>| {
            let entries = columns[1..].iter().map(|label| find(row, label).map_or("-".to_owned(), entry));
            Vec::from_iter([row.name.to_owned()].into_iter().chain(entries))
        };
        let title = campaign(&group[0]).unwrap_or_else(|| result.name.clone());
        *page += &format!("<h3>{}</h3>\n", super::escape(&title));
        table(page, "", &columns, group.iter().map(line));
        for label in columns.iter().filter(|label| label.starts_with(columns[1])) {
            let pair = |row: &Row<'_>| {
                let Comparison { measured, reference, .. } = find(row, label)?;
                let ours = Bar { label: row.name.to_owned(), value: measured?, ..Bar::default() };
                let note = format!("{} published", figure(reference));
                Some([ours, Bar { value: reference, note, colour: 1, ..Bar::default() }])
            };
            let all = Vec::from_iter(group.iter().filter_map(pair).flatten());
            page.extend(
                bars((&title, label), &all, None, false).map(|svg| format!("<figure>{svg}</figure>\n")),
            );
        }
    }
}

pub(crate) fn pairs(page: &mut String, result: &RunResult) {
    let row = |nats: &CellResult| {
        let name = nats.cell.name.strip_suffix("-nats").filter(|_| nats.cell.system == System::Nats)?;
        let (felix, shape) = (result.cells.iter().find(|cell| cell.cell.name == name)?, &nats.cell.shape);
        let lone = felix.cell.shape.inflight == 1;
        let (key, unit) = if lone { ("ack_p50_us", "us") } else { ("mb_per_s", "MB/s") };
        let ours = [felix, nats]
            .map(|cell| cell.median(|trial| Some(if lone { trial.ack.p50_us } else { trial.mb_per_s })));
        let published = [felix, nats]
            .map(|cell| result.reference.as_ref()?.cells.get(&cell.cell.name)?.get(key).copied());
        let ratio =
            |[felix, nats]: [Option<f64>; 2]| Some(if lone { nats? / felix? } else { felix? / nats? });
        let differs = match (Mode::of(shape), shape.storage) {
            (Mode::Core, _) => {
                "Core NATS keeps nothing, and echoes one message of each batch; Felix keeps a replay ring"
            }
            (Mode::Atomic, _) => "NATS has one atomic batch in flight for each client",
            (_, Storage::FsyncOnCommit) => {
                "Both sync before the ack; Felix shares syncs between waiting writes"
            }
            (_, Storage::Memory) => {
                "NATS keeps 64 MiB of each stream, Felix at most 1,024 records of each shard"
            }
            _ => {
                "NATS syncs every 2 minutes and has at most 1,024 messages in flight; Felix syncs every 250 ms"
            }
        };
        let [a, b] =
            ours.map(|value| value.map_or("-".to_owned(), |value| format!("{} {unit}", figure(value))));
        Some([name.to_owned(), a, b, shown(ratio(ours)), shown(ratio(published)), differs.to_owned()])
    };
    let rows =
        Vec::from_iter(result.cells.iter().filter(|cell| !cell.cell.kind.is_application()).filter_map(row));
    if !rows.is_empty() {
        heading(page, true, "Felix and NATS", PAIRS);
        table(page, "text", &["pair", "Felix", "NATS", "ratio", "published ratio", "what differs"], rows);
    }
}
