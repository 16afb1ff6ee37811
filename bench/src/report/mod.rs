//! Renders a run as one self-contained page of charts and tables. Scope: one result.
//! Owns: what is shown, in which order.
//! Invariants: the page is well-formed whatever the names contain; it loads nothing; a figure is shown with its spread,
//! and a run that is not clean says so at the top.
//! Not here: drawing (`charts`), what is in a result (`campaign::result`).

mod application;
pub(crate) mod charts;
mod figures;
mod published;
pub(crate) mod summary;
#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use crate::measure::{Histograms, Spread};
use crate::results::folder::stamp;
use crate::results::{CellResult, FolderError, RunFolder, RunResult};
use crate::shape::{Shape, System};
use charts::figure;

/// A cell's latency curves over all trials, as quantiles and microseconds.
#[derive(Debug, Clone, Default)]
pub(crate) struct CellCurves {
    pub ack: Vec<(f64, f64)>,
    pub delivery: Vec<(f64, f64)>,
}

impl CellCurves {
    #[must_use]
    pub(crate) fn of(histograms: &Histograms) -> CellCurves {
        CellCurves { ack: histograms.ack.curve(), delivery: histograms.delivery.curve() }
    }
}

/// The page of a run whose trials are in `folder`. Histograms are held for one cell at a time.
///
/// # Errors
/// A histogram of the directory cannot be read.
pub(crate) fn page(folder: &RunFolder, result: &RunResult) -> Result<String, FolderError> {
    let read = |cell: &CellResult| {
        folder
            .histograms(&cell.cell.name, cell.trials.len() as u32)
            .map(|histograms| CellCurves::of(&histograms))
    };
    let curves: Result<Vec<CellCurves>, FolderError> = result.cells.iter().map(read).collect();
    Ok(draw(result, &curves?))
}

/// The page of a result with the curves of its cells, in their order.
#[must_use]
pub(crate) fn draw(result: &RunResult, curves: &[CellCurves]) -> String {
    let mut page = String::new();
    let title = format!("{} {}", result.name, stamp(result.started_unix_s));
    let _ = write!(
        page,
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/><title>{}</title>\
         <style>{STYLE}</style></head><body>\n<details open=\"\"><summary><h1>{}</h1></summary>\n",
        escape(&title),
        escape(&title)
    );
    head(&mut page, result);
    if result.reference.as_ref().is_some_and(|reference| reference.published) {
        published::differences(&mut page, result);
    }
    let warnings = Vec::from_iter(result.warnings().iter().map(|warning| escape(warning)));
    if !warnings.is_empty() {
        let _ = writeln!(page, "<p class=\"warn\">{}</p>", warnings.join("<br/>"));
    }
    heading(&mut page, true, "Summary", SUMMARY);
    table(&mut page, "text", &summary::COLUMNS, result.cells.iter().map(summary::row));
    application::tables(&mut page, result);
    published::pairs(&mut page, result);
    if let Some(reference) = &result.reference {
        published::figures(&mut page, result, reference);
    }
    section(&mut page, "Throughput", THROUGHPUT, &figures::throughput(result));
    section(&mut page, "Server CPU", CPU, &figures::cpu(result));
    section(&mut page, "Latency", LATENCY, &figures::latency(result, curves));
    section(&mut page, "Latency against load", AGAINST, &figures::against_load(result));
    section(&mut page, "In flight", LAW, &figures::law(result));
    section(&mut page, "Cores", CORES, &figures::cores(result));
    section(&mut page, "Disk", DISK, &figures::disk(result));
    heading(&mut page, false, "All cells", "");
    table(&mut page, "", &CELL_COLUMNS, result.cells.iter().map(|cell| cell_row(result, cell)));
    heading(&mut page, false, "Records", "");
    table(&mut page, "", &LEDGER_COLUMNS, result.cells.iter().flat_map(ledger_rows));
    settings(&mut page, result);
    page.push_str("</details></body></html>\n");
    page
}

const SUMMARY: &str = "A cell is limited by a core or a load generator that was at least 90 % busy, or by the disk or the \
 network if its payload reached 85 % of the rate that was measured before the campaign.";
const SHARED_CPUS: &str = "These cells ran more broker cores than they had CPUs. Their counts and CPU time show what \
    the cores cost, but their rates and latencies are not those of a larger machine";
const THROUGHPUT: &str = "Payload that the broker appended per second: the median of the steady window, then of the trials. Whiskers \
 show the range of the trials. Cells marked * were counted by the clients.";
const CPU: &str =
    "User and system time of the whole server process, per gigabyte of payload and per million records.";
const LATENCY: &str = "Time from when a batch was sent (closed loop) or due (open loop) to its ack, over all trials. A closed loop \
 shows the latency of a full pipeline.";
const AGAINST: &str = "In an open loop, batches are due at a fixed rate. Solid lines measure from the due time, which is what a user \
 waits; dashed lines from the send. The gap is queueing in the generator.";
const LAW: &str = "Little's law: the rate times the mean service time. The red mark is the shape's limit. A bar well below its \
 mark was limited by something other than the server.";
const CORES: &str =
    "CPU use of each server thread during the steady window, in the trial with the median throughput.";
const DISK: &str = "Durable cells compared with the raw disk, as measured in preflight. The dashed line is the disk's fastest \
 synced result.";

const CELL_COLUMNS: [&str; 14] = [
    "cell",
    "MB/s",
    "spread",
    "messages/s",
    "server s/GB",
    "of the sink",
    "server s/M",
    "client s/GB",
    "core busy",
    "ack p50 us",
    "ack p99 us",
    "service p50 / p99 us",
    "queueing p50 / p99 us",
    "delivery p50 / p99 us",
];
const LEDGER_COLUMNS: [&str; 11] = [
    "cell, trial",
    "sent",
    "accepted by the broker",
    "refused",
    "shed",
    "unanswered",
    "to be delivered",
    "delivered",
    "missing",
    "repeated",
    "verdict",
];

fn head(page: &mut String, result: &RunResult) {
    let machine = &result.preflight.machine;
    let _ = writeln!(
        page,
        "<p>{}, {} each. {} CPUs of {}, kernel {}, {}, {} build; load average {:.1} before.</p>",
        counted(result.cells.len(), "cell"),
        counted(result.trials as usize, "trial"),
        machine.cpus,
        escape(&machine.cpu),
        escape(&machine.kernel),
        escape(&machine.code()),
        escape(&machine.build),
        result.preflight.host.load_average
    );
    let unclean: Vec<String> = result
        .cells
        .iter()
        .filter(|cell| !cell.is_clean() && !cell.trials.is_empty())
        .map(|cell| escape(&cell.cell.name))
        .collect();
    if !unclean.is_empty() {
        let _ = writeln!(
            page,
            "<p class=\"bad\">Not clean, so the results are invalid: {}. See the table of records.</p>",
            unclean.join(", ")
        );
    }
    let shared = result.cells.iter().filter(|cell| cell.shared_cpus().is_some());
    let shared = Vec::from_iter(shared.map(|cell| escape(&cell.cell.name)));
    if !shared.is_empty() {
        let _ = writeln!(page, "<p class=\"warn\">{SHARED_CPUS}: {}.</p>", shared.join(", "));
    }
    let (done, planned) = (result.trials_done(), result.trials_planned());
    if done < planned {
        let _ = writeln!(
            page,
            "<p class=\"bad\">Partial run: {done} of {planned} trials. Add --resume to continue it.</p>"
        );
    }
}

/// `1 cell`, `2 cells`.
pub(crate) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// `± 2.0 %`, if there is more than one trial.
fn plus_minus(spread: Spread) -> Option<String> {
    (spread.trials > 1).then(|| format!("± {:.1} %", spread.percent()))
}

fn section(page: &mut String, title: &str, says: &str, pictures: &[String]) {
    if pictures.is_empty() {
        return;
    }
    heading(page, title == "Throughput", title, says);
    for picture in pictures {
        let _ = writeln!(page, "<figure>{picture}</figure>");
    }
}

/// Ends a section, and starts one that the reader can fold.
fn heading(page: &mut String, open: bool, title: &str, says: &str) {
    let open = if open { " open=\"\"" } else { "" };
    let _ = write!(
        page,
        "</details><details{open}><summary><h2>{}</h2></summary>\n<p>{}</p>\n",
        escape(title),
        escape(says)
    );
}

/// Entries are aligned right, or left with the class `text`.
fn table(
    page: &mut String,
    class: &str,
    columns: &[&str],
    rows: impl IntoIterator<Item: IntoIterator<Item = String>>,
) {
    let _ = write!(page, "<table class=\"{class}\"><tr>");
    for column in columns {
        let _ = write!(page, "<th>{}</th>", escape(column));
    }
    page.push_str("</tr>\n");
    for row in rows {
        page.push_str("<tr>");
        for field in row {
            let _ = write!(page, "<td>{}</td>", escape(&field));
        }
        page.push_str("</tr>\n");
    }
    page.push_str("</table>\n");
}

fn median(spread: Option<Spread>) -> String {
    shown(spread.map(|spread| spread.median))
}

fn shown(value: Option<f64>) -> String {
    value.map_or("-".to_owned(), figure)
}

/// CPU per byte over that of the sink with the same load in this run; none without such a sink.
fn beside_sink(result: &RunResult, cell: &CellResult) -> Option<f64> {
    let load = |cell: &CellResult| Shape { name: String::new(), ..cell.cell.shape.clone() };
    let same = |other: &&CellResult| {
        other.cell.system == System::Sink
            && load(other) == load(cell)
            && other.cell.server_cores == cell.cell.server_cores
    };
    let sink = result.cells.iter().find(same).filter(|_| cell.cell.system == System::Broker)?;
    let cost = |cell: &CellResult| cell.spread(|trial| trial.server_s_per_gb).map(|spread| spread.median);
    let (broker, least) = (cost(cell)?, cost(sink).filter(|cost| *cost > 0.0)?);
    Some(broker / least)
}

fn cell_row(result: &RunResult, cell: &CellResult) -> [String; 14] {
    let busy = cell.spread(|trial| trial.server.as_ref().map(|server| server.core_busy_percent));
    let some = |count: u64, value: f64| (count > 0).then_some(value);
    let pair = |p50: Option<Spread>, p99: Option<Spread>| {
        if p50.is_none() { "-".to_owned() } else { format!("{} / {}", median(p50), median(p99)) }
    };
    let throughput = cell.throughput();
    [
        cell.cell.name.clone(),
        median(throughput),
        throughput.and_then(plus_minus).unwrap_or_else(|| "-".to_owned()),
        median(cell.spread(|trial| Some(trial.messages_per_s))),
        median(cell.spread(|trial| trial.server_s_per_gb)),
        beside_sink(result, cell).map_or("-".to_owned(), |ratio| format!("{ratio:.2}")),
        median(cell.spread(|trial| trial.server_s_per_million)),
        median(cell.spread(|trial| trial.client_s_per_gb)),
        busy.map_or("-".to_owned(), |busy| format!("{:.0} %", busy.median)),
        median(cell.spread(|trial| some(trial.ack.count, trial.ack.p50_us))),
        median(cell.spread(|trial| some(trial.ack.count, trial.ack.p99_us))),
        pair(
            cell.spread(|trial| some(trial.service.count, trial.service.p50_us)),
            cell.spread(|trial| some(trial.service.count, trial.service.p99_us)),
        ),
        pair(
            cell.spread(|trial| some(trial.queueing.count, trial.queueing.p50_us)),
            cell.spread(|trial| some(trial.queueing.count, trial.queueing.p99_us)),
        ),
        pair(
            cell.spread(|trial| some(trial.delivery.count, trial.delivery.p50_us)),
            cell.spread(|trial| some(trial.delivery.count, trial.delivery.p99_us)),
        ),
    ]
}

fn ledger_rows(cell: &CellResult) -> Vec<[String; 11]> {
    let known = |value: Option<u64>| value.map_or("not counted".to_owned(), |value| value.to_string());
    let row = |trial: &crate::results::Trial| {
        let ledger = &trial.ledger;
        let verdict = match (ledger.is_clean(), ledger.is_balanced()) {
            (true, _) => "clean",
            (false, true) => "balanced, not clean",
            (false, false) => "DOES NOT BALANCE",
        };
        [
            format!("{}, {}", cell.cell.name, trial.number),
            ledger.sent.to_string(),
            known(ledger.accepted),
            ledger.refused.to_string(),
            ledger.shed.to_string(),
            ledger.unanswered.to_string(),
            ledger.expected.to_string(),
            ledger.delivered.to_string(),
            ledger.missing.to_string(),
            ledger.repeated.to_string(),
            verdict.to_owned(),
        ]
    };
    cell.trials.iter().map(row).collect()
}

fn settings(page: &mut String, result: &RunResult) {
    for host in &result.broker_hosts {
        let Some(preflight) = &host.preflight else { continue };
        let network =
            |rate| format!("The load hosts sent {} MB/s to the first broker host over TCP.", figure(rate));
        heading(
            page,
            false,
            &format!("Preflight: {}", host.name),
            &host.network_mb_per_s.map(network).unwrap_or_default(),
        );
        let _ = writeln!(page, "<pre>{}</pre>", escape(&preflight.to_string()));
    }
    let programs = result.programs.iter().map(|program| {
        [
            program.name.clone(),
            program.version.clone(),
            program.commit.clone().unwrap_or_else(|| "not known".to_owned()),
            program.bytes.to_string(),
            program.sha256.clone(),
        ]
    });
    heading(page, false, "Programs", "");
    table(page, "text", &["program", "version", "commit", "bytes", "SHA-256"], programs);
    if !result.agents.is_empty() {
        let agents = result.agents.iter().map(|agent| {
            [
                agent.address.clone(),
                format!("{:.3} ms", agent.clock_offset_s * 1e3),
                format!("{:.3} ms", agent.round_trip_s * 1e3),
                format!("{:.2} %", agent.noise.lost_percent),
                agent.largest_datagram().map_or("none".to_owned(), |bytes| bytes.to_string()),
            ]
        });
        let columns = ["host", "clock ahead", "round trip", "CPU used by others", "largest datagram"];
        heading(page, false, "Load hosts", "");
        table(page, "", &columns, agents);
    }
    let cells = result.cells.iter().map(|cell| {
        let shape = toml::to_string(&cell.cell.shape).unwrap_or_default().replace([' ', '"'], "");
        let shape = Vec::from_iter(shape.lines().skip(1)).join(" ");
        [cell.cell.name.clone(), summary::server_settings(cell), shape]
    });
    heading(page, false, "Settings", "");
    table(page, "text", &["cell", "server", "shape"], cells);
}

/// Escapes text for an element or an attribute. Characters that XML forbids become a question mark.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            '\n' | '\t' => out.push(c),
            c if c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}') => out.push('?'),
            c => out.push(c),
        }
    }
    out
}

const STYLE: &str = "body{font-family:system-ui,sans-serif;color:#1f2933;max-width:1200px;margin:24px auto;padding:0 16px;\
line-height:1.45}h1{font-size:24px}h2{font-size:18px}h1,h2{display:inline}\
summary{cursor:pointer;margin-top:24px;border-bottom:1px solid #e4e7eb}\
figure{margin:12px 0}table{border-collapse:collapse;font-size:12px;display:block;overflow-x:auto}\
th,td{border:1px solid #e4e7eb;padding:3px 8px;text-align:right}th:first-child,td:first-child{text-align:left;white-space:nowrap}\
.text td,.text th{text-align:left}svg{max-width:100%;height:auto}\
th{background:#f5f7fa}pre{background:#f5f7fa;padding:12px;overflow-x:auto;font-size:12px}\
.bad{background:#ffe3e3;padding:8px;font-weight:600}.warn{font-size:13px;background:#fff3c4;padding:8px}";
