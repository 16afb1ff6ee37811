//! A synthetic run as a page: every element closed, every name escaped, nothing loaded.

use std::collections::BTreeMap;
use std::time::Duration;

use super::*;
use crate::measure::cpu::ThreadUse;
use crate::measure::{CpuUse, Latency, LatencySummary};
use crate::preflight::{Preflight, PreflightPlan};
use crate::results::{Cell, Law, Ledger, RESULT_VERSION, SharedCpus, Trial, Usage};
use crate::shape::{Kind, Shape, Storage, System};

fn cell(name: &str, change: impl FnOnce(&mut Cell)) -> Cell {
    let mut cell = Cell { name: name.to_owned(), ..Cell::new(Shape::canonical()) };
    change(&mut cell);
    cell
}

fn trial(number: u32, mb_per_s: f64) -> Trial {
    let summary = LatencySummary {
        count: 9,
        mean_us: 300.0,
        p50_us: 280.0,
        p99_us: 900.0,
        ..LatencySummary::default()
    };
    let thread = |name: &str, seconds| ThreadUse { name: name.to_owned(), seconds };
    Trial {
        number,
        batches_per_s: mb_per_s * 4.0,
        messages_per_s: mb_per_s * 256.0,
        mb_per_s,
        server: Some(CpuUse {
            seconds: 4.0,
            core_busy_percent: 90.0,
            core_waited_percent: 0.0,
            threads: vec![thread("felix-core-0", 3.6), thread("<admin>", 0.2)],
        }),
        server_s_per_gb: Some(0.3),
        server_s_per_million: Some(1.2),
        client_s_per_gb: Some(0.3),
        appended_by_core: BTreeMap::from([(0, 75.0), (1, 25.0)]),
        ack: summary,
        service: summary,
        law: Law { in_flight: 7.5, allowed: 8.0, in_system: 7.5 },
        ledger: Ledger { sent: 10, accepted: Some(10), ..Ledger::default() },
        usage: Usage { core_percent: Some(90.0), ..Usage::default() },
        ..Trial::default()
    }
}

fn preflight() -> Preflight {
    let plan = PreflightPlan {
        cpus: vec![0],
        server_cores: 1,
        mtu: 1_452,
        address: [127, 0, 0, 1].into(),
        disk: None,
        spin: Duration::from_millis(1),
        disk_row: Duration::from_millis(1),
    };
    Preflight::take(&plan).unwrap()
}

fn result(cells: Vec<Cell>) -> (RunResult, Vec<CellCurves>) {
    let mut ack = Latency::default();
    (1..5_000).for_each(|micros| ack.record(Duration::from_micros(micros)));
    let curves = CellCurves::of(&Histograms { ack, ..Histograms::default() });
    let curves = vec![curves; cells.len()];
    let cells = cells.into_iter().map(|cell| CellResult {
        trials: vec![trial(1, 900.0), trial(2, 1_000.0), trial(3, 1_100.0)],
        ..CellResult::new(cell)
    });
    let result = RunResult {
        payload_file: None,
        version: RESULT_VERSION,
        name: "made-up <&\"'>".to_owned(),
        started_unix_s: 0.0,
        ended_unix_s: 9.0,
        preflight: preflight(),
        programs: Vec::new(),
        trials: 3,
        client_cpu: 1,
        agents: Vec::new(),
        broker_hosts: Vec::new(),
        load_hosts: Vec::new(),
        storage_dirs: Vec::new(),
        overrides: Vec::new(),
        cells: cells.collect(),
        reference: None,
    };
    (result, curves)
}

/// Fails at the first element that is not closed in order, or the first stray `<` or `&`.
fn assert_well_formed(page: &str) {
    let mut open: Vec<&str> = Vec::new();
    let page = page.strip_prefix("<!DOCTYPE html>").expect("a page");
    let mut rest = page;
    while let Some(at) = rest.find('<') {
        assert_text(&rest[..at]);
        let end = at + rest[at..].find('>').expect("an element ends");
        let inside = &rest[at + 1..end];
        assert!(!inside.contains('<'), "a `<` within {inside}");
        assert!(inside.matches('"').count().is_multiple_of(2), "quotes of {inside}");
        let name = inside.trim_matches('/').split([' ', '/']).next().unwrap_or_default();
        if inside.starts_with('/') {
            assert_eq!(open.pop(), Some(name), "closed in order");
        } else if !inside.ends_with('/') {
            open.push(name);
        }
        rest = &rest[end + 1..];
    }
    assert_text(rest);
    assert!(open.is_empty(), "left open: {open:?}");
}

fn assert_text(text: &str) {
    assert!(!text.contains('>'), "a stray `>` in {text}");
    for (at, _) in text.match_indices('&') {
        let entity = text[at..].split(';').next().unwrap_or_default();
        assert!(["&amp", "&lt", "&gt", "&quot", "&#39", "&apos"].contains(&entity), "{entity} in {text}");
    }
}

#[test]
fn a_page_is_well_formed_and_needs_nothing_else() {
    let rate = |rate: f64| move |cell: &mut Cell| cell.shape.rate = Some(rate);
    let (mut result, curves) = result(vec![
        cell("plain", |_| {}),
        cell("<script>alert(\"&'\")</script>\u{1}", |_| {}),
        cell("sink", |cell| cell.system = System::Sink),
        cell("durable", |cell| cell.shape.storage = Storage::FsyncOnCommit),
        cell("open-1000", rate(1_000.0)),
        cell("open-4000", rate(4_000.0)),
    ]);
    result.cells[0].trials[1].ledger.accepted = Some(9);
    let page = draw(&result, &curves);
    assert_well_formed(&page);
    assert!(!page.contains("<script") && page.contains("&lt;script&gt;"), "names are escaped");
    for loads in ["src=", "href=", "url(", "@import", "<link", "<img", "<iframe"] {
        assert!(!page.contains(loads), "the page loads something: {loads}");
    }
    for part in [
        "Throughput",
        "CPU per byte",
        "Ack latency",
        "Latency against load: open-1000",
        "Batches in flight",
        "Server threads",
    ] {
        assert!(page.contains(part), "no {part}");
    }
    let ratio = |name: usize| beside_sink(&result, &result.cells[name]);
    assert_eq!(
        (ratio(0), ratio(2), ratio(3)),
        (Some(1.0), None, None),
        "a sink of the same load, or no ratio"
    );
    assert!(
        page.contains("DOES NOT BALANCE") && page.contains("Not clean, so the results are invalid: plain")
    );
}

#[test]
fn a_report_names_the_sdk_deliveries_shared_cpus_and_a_short_warm_up() {
    let (mut result, curves) = result(vec![
        cell("sdk", |cell| cell.shape = Shape::named("clients").unwrap()),
        cell("fan-out", |cell| (cell.kind, cell.shape.subscribers) = (Kind::Live, 100)),
    ]);
    result.cells[0].trials.iter_mut().for_each(|trial| trial.law.allowed = 64.0 * 64.0);
    assert!(!draw(&result, &curves).contains("than they had CPUs"));
    for trial in &mut result.cells[1].trials {
        (trial.deliveries_per_s, trial.server_us_per_delivery) = (Some(50_000.0), Some(1.5));
        trial.usage.shared_cpus = Some(SharedCpus { cores: 8, cpus: 1 });
    }
    let page = draw(&result, &curves);
    for part in [
        "64 SDK clients, 64 in flight each, keys over all shards</td>",
        "those of a larger machine: fan-out.",
        "8 cores on 1 CPU",
        "fan-out needs 6 s of warm-up, more cores than CPUs",
        "<td>fan-out</td><td>50,000</td><td>1.50</td>",
    ] {
        assert!(page.contains(part), "no {part}");
    }
}

#[test]
fn a_clean_run_says_nothing_else() {
    let (result, curves) = result(vec![cell("plain", |_| {})]);
    let page = draw(&result, &curves);
    assert!(!page.contains("Not clean") && !page.contains("DOES NOT BALANCE"));
    assert!(page.contains("1,000") && page.contains("± 10.0 %"), "the median of the trials and their spread");
    assert!(!page.contains("Latency against load"), "nothing was offered at a rate");
}

#[test]
fn a_report_opens_with_the_workload_the_result_and_its_doubts() {
    let (mut result, curves) = result(vec![cell("plain", |_| {})]);
    let [_, workload, headline, _, trust] = summary::row(&result.cells[0]);
    assert_eq!(
        workload,
        "publish 64 × 4KiB, in memory, 1 client, 8 in flight each, best case: prebuilt frames, one shard per connection"
    );
    assert_eq!(
        (&*headline, &*trust),
        ("1,000 MB/s, 256,000 messages/s, ack p50 280 us", "no: spread over 5 %")
    );
    result.cells[0].trials = vec![trial(1, 1_000.0); 3];
    assert_eq!(summary::row(&result.cells[0])[3..], ["core (core 90 %)", "yes"]);
    let usage = Usage { core_percent: Some(50.0), network_percent: Some(93.0), ..Usage::default() };
    result.cells[0].trials = vec![Trial { usage, ..trial(1, 1_000.0) }; 3];
    assert_eq!(summary::row(&result.cells[0])[3..], ["network (core 50 %, network 93 %)", "yes"]);

    result.trials = 1;
    result.cells[0].trials.truncate(1);
    result.cells[0].trials[0].usage = Usage { network_percent: None, cores: Some(4.0), ..usage };
    result.preflight.machine.commit = "unknown".to_owned();
    result.reference =
        toml::from_str("source = 'A bigger machine'\npublished = true\ncells.plain.mb_per_s = 4000").ok();
    let page = draw(&result, &curves);
    for part in [
        "1 cell, 1 trial each",
        "no: fewer than 3 trials, the server was not saturated",
        "<td>1,000 / 4,000 (0.250×)</td><td>250 / 500 (0.500×)</td>",
        "A bigger machine",
    ] {
        assert!(page.contains(part), "no {part}");
    }
    assert!(!page.contains('±') && !page.contains("commit unknown"));
}
