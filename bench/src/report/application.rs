//! The tables of application cells, of deliveries and counts, and of cells that have a baseline. Scope: functions.

use super::{figure, heading, table};
use crate::results::{CellResult, RunResult, Trial};

const COSTS: &str = "Medians of the trials. CPU time and memory are those of all servers together, and the client's CPU \
    time includes generating and checking records. Stored bytes are those of one replica, and peer bytes all that the \
    brokers sent each other. Read amplification is the bytes read from disk for each byte sent to subscribers. If a cell \
    syncs before each ack, JetStream syncs each record, and Felix shares syncs. Only cells that name a codec in brackets \
    are compressed.";
const LATENCY: &str = "From publishing a record to its delivery. A pause is a time in which the load could not run, as \
    when the host stops the VM. It adds to the latency, whatever the server does.";
const DELIVERIES: &str = "A delivery is one record that reached one subscriber in the window. CPU time is all that \
    the servers used, including for the publishes. Skew is the busiest core's share of the delivered bytes, times \
    the number of cores.";
const COUNTS: &str = "From the brokers' metrics, added up over all brokers. Syncs include writes that are durable by \
    themselves.";
const BASELINE: &str =
    "This build divided by the baseline. Only the brokers differ; both loads use this build's SDK.";

struct Column(&'static str, fn(&Trial) -> Option<f64>);

const RATE: Column = Column("records/s", |trial| Some(trial.messages_per_s));
const CPU: Column = Column("CPU us per record", |trial| trial.server_s_per_million);
const CLIENT_CPU: Column = Column("client CPU us per record", |trial| {
    let records: u64 = trial.generators.iter().map(|outcome| outcome.batches).sum();
    let seconds: f64 = trial.generators.iter().map(|outcome| outcome.client_seconds).sum();
    (records > 0).then(|| 1e6 * seconds / records as f64)
});
const STORED: Column = Column("stored B per record", |trial| trial.counts.stored_bytes_per_record);
const PEER: Column = Column("peer B per record", |trial| trial.counts.peer_bytes_per_record);
const DELIVERY_CPU: Column = Column("CPU us per delivery", |trial| trial.server_us_per_delivery);
const MEMORY: Column = Column("peak MiB", |trial| Some(trial.counts.peak_bytes? as f64 / f64::from(1 << 20)));
const DELIVERY_COLUMNS: [Column; 4] = [
    Column("deliveries/s", |trial| trial.deliveries_per_s),
    DELIVERY_CPU,
    Column("datagrams in per delivery", |trial| trial.counts.datagrams_in_per_delivery),
    Column("skew", |trial| trial.counts.delivery_skew),
];
const COUNT_COLUMNS: [Column; 5] = [
    Column("client connections", |trial| trial.counts.client_connections),
    Column("frames per record", |trial| trial.counts.frames_per_record),
    Column("datagrams in per record", |trial| trial.counts.datagrams_in_per_record),
    Column("syncs per 1,000 records", |trial| trial.counts.syncs_per_1000_records),
    PEER,
];

pub(crate) fn tables(page: &mut String, result: &RunResult) {
    let mut section =
        |title: &str, text: &str, columns: &[Column], value: &dyn Fn(&CellResult, &Column) -> Option<f64>| {
            let row = |cell: &CellResult| {
                let values = Vec::from_iter(columns.iter().map(|column| value(cell, column)));
                let shown = values.iter().map(|value| value.map_or("-".to_owned(), figure));
                values[0].map(|_| Vec::from_iter([label(cell, result)].into_iter().chain(shown)))
            };
            let rows = Vec::from_iter(result.cells.iter().filter_map(row));
            if !rows.is_empty() {
                heading(page, true, title, text);
                table(
                    page,
                    "text",
                    &Vec::from_iter(["cell"].into_iter().chain(columns.iter().map(|column| column.0))),
                    rows,
                );
            }
        };
    let median = |cell: &CellResult, column: &Column| {
        cell.median(column.1).filter(|_| cell.cell.kind.is_application())
    };
    let costs = [
        RATE,
        CPU,
        CLIENT_CPU,
        MEMORY,
        STORED,
        PEER,
        Column("records per request", |trial| trial.counts.records_per_request),
        Column("QUIC chunks per MB", |trial| trial.counts.chunks_per_mb),
        Column("read amplification", |trial| trial.counts.read_amplification),
    ];
    let payloads = result.payload_file.as_deref().unwrap_or("generated JSON");
    section("Applications", &format!("Payloads: {payloads}. {COSTS}"), &costs, &median);
    let latency = [
        Column("pauses", |trial| Some(trial.generators.first()?.pauses?.count.into())),
        Column("longest pause, ms", |trial| Some(trial.generators.first()?.pauses?.longest_ms)),
        Column("p50, us", |trial| Some(trial.delivery.p50_us)),
        Column("p99, us", |trial| Some(trial.delivery.p99_us)),
    ];
    section("Latency at a fixed rate", LATENCY, &latency, &median);
    let any = |cell: &CellResult, column: &Column| cell.median(column.1);
    section("Deliveries", DELIVERIES, &DELIVERY_COLUMNS, &any);
    section("Counts", COUNTS, &COUNT_COLUMNS, &any);
    let ratios = [
        Column("rate", RATE.1),
        Column("CPU per record", CPU.1),
        Column("CPU per delivery", DELIVERY_CPU.1),
        Column("client CPU per record", CLIENT_CPU.1),
        Column("peak memory", MEMORY.1),
        Column("stored bytes", STORED.1),
        Column("peer bytes", PEER.1),
    ];
    section("Compared with the baseline", BASELINE, &ratios, &|cell, column| {
        Some(cell.median(column.1)? / baseline_of(cell, result)?.median(column.1)?)
    });
}

fn baseline_of<'r>(cell: &CellResult, result: &'r RunResult) -> Option<&'r CellResult> {
    let name = format!("{}-baseline", cell.cell.name);
    result.cells.iter().find(|other| other.cell.is_baseline && other.cell.name == name)
}

/// The cell's name, and the compression with which it and its baseline ran.
fn label(cell: &CellResult, result: &RunResult) -> String {
    let codec = |cell: &CellResult| cell.trials.first()?.compression.codec();
    let name = &cell.cell.name;
    match codec(cell) {
        Some(used) if baseline_of(cell, result).is_some_and(|baseline| codec(baseline).is_none()) => {
            format!("{name} ({used}; baseline uncompressed)")
        }
        Some(used) => format!("{name} ({used})"),
        None if cell.cell.application.compression.codec().is_some() => format!("{name} (uncompressed)"),
        None => name.clone(),
    }
}
