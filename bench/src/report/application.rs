//! The tables of application cells, and of cells that have a baseline. Scope: functions.

use super::{figure, heading, table};
use crate::campaign::{CellResult, RunResult, Trial};

const COSTS: &str = "Medians of the trials. CPU time and memory are those of all servers together. Read amplification is \
    the bytes read from disk for each byte sent to subscribers. JetStream syncs each record, and Felix shares syncs.";
const LATENCY: &str = "From publishing a record to its delivery. A pause is a time in which the load could not run, as \
    when the host stops the VM. It adds to the latency, whatever the server does.";
const BASELINE: &str =
    "This build divided by the baseline. Only the brokers differ; both loads use this build's SDK.";

struct Column(&'static str, fn(&Trial) -> Option<f64>);

const RATE: Column = Column("records/s", |trial| Some(trial.messages_per_s));
const CPU: Column = Column("CPU us per record", |trial| trial.server_s_per_million);
const MEMORY: Column = Column("peak MiB", |trial| Some(trial.counts.peak_bytes? as f64 / f64::from(1 << 20)));

pub fn tables(page: &mut String, result: &RunResult) {
    let mut section =
        |title: &str, text: &str, columns: &[Column], value: &dyn Fn(&CellResult, &Column) -> Option<f64>| {
            let row = |cell: &CellResult| {
                let values = Vec::from_iter(columns.iter().map(|column| value(cell, column)));
                let shown = values.iter().map(|value| value.map_or("-".to_owned(), figure));
                values[0].map(|_| Vec::from_iter([cell.cell.name.clone()].into_iter().chain(shown)))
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
        MEMORY,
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
    let ratios = [Column("rate", RATE.1), Column("CPU per record", CPU.1), Column("peak memory", MEMORY.1)];
    section("Compared with the baseline", BASELINE, &ratios, &|cell, column| {
        let name = format!("{}-baseline", cell.cell.name);
        let baseline = result.cells.iter().find(|other| other.cell.is_baseline && other.cell.name == name)?;
        Some(cell.median(column.1)? / baseline.median(column.1)?)
    });
}
