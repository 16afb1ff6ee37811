//! `peers`: the broker against NATS, Redis and the sink.
//! Invariants: each trial starts its own server. A peer is compared with the broker whose ack promises at least as much.
//! A system that is missing, failed or was not clean has a reason instead of metrics.
//!
//! Before a peer's trial the benchmark writes to up to 1 GiB of memory and frees it, because a hypervisor may have taken idle
//! pages back, which would slow a peer that writes to the page cache.

use serde_json::{Value, json};

use crate::engine::{Error, Metrics, Output, Report, Rig, Rounds, Trials};
use crate::peers::system::{System, select};
use crate::shape::{Acks, Shape, ShapeArgs};

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Peers {
    #[command(flatten)]
    workload: ShapeArgs,
    /// Compare only with these systems or families, such as nats and redis, and fail if one is missing. By default,
    /// missing systems are reported and skipped.
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    only: Vec<String>,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    rig: Rig,
}

impl Peers {
    pub(crate) fn run(&self) -> Result<Report, Error> {
        let (systems, shape, rig) = (select(&self.only)?, self.workload.shape()?, &self.rig);
        check(&shape)?;
        let (disk, all_must_run) = (rig.disk()?, !self.only.is_empty());
        if all_must_run {
            systems.iter().try_for_each(|system| system.find())?;
        }
        let (mut report, mut rounds) = (Report::new("peers", rig.cpus, Output::Both), Rounds::new(systems));
        let is_fatal = |error: &Error| all_must_run && !matches!(error, Error::NoTls | Error::Unclean(_));
        rounds.run_all(self.rounds, is_fatal, |system| {
            usable(system.run(rig, &shape)?.require_clean()?.into())
        })?;
        let Shape { batch_records, record_bytes, inflight, connections, .. } = shape;
        report.line(format!(
            "{batch_records} x {record_bytes} B, {inflight} in flight, {connections} connections; {}, files on {} ({}), {}",
            report.machine.summary(),
            disk.kind,
            disk.source,
            report.load(),
        ));
        report.add(json!({ "shape": shape, "file_system": disk }));
        tabulate(&rounds, &mut report);
        Ok(report)
    }
}

fn check(shape: &Shape) -> Result<(), Error> {
    shape.check()?;
    if shape.acks != Acks::Batch {
        return Err(shape.breaks("peer comparisons measure acks, so every batch must be acked").into());
    }
    if shape.subscribers > 0 || shape.shards > 1 || shape.rate.is_some() {
        return Err(shape
            .breaks("peers are compared in a closed loop on one shard without subscribers")
            .into());
    }
    Ok(())
}

fn usable(metrics: Metrics) -> Result<Metrics, Error> {
    match metrics.s_per_million {
        Some(_) => Ok(metrics),
        None if metrics.batches_per_s == 0.0 => Err(Error::Unclean("a round received no acks".to_owned())),
        None => Err(Error::Unclean("cannot read the server's CPU time".to_owned())),
    }
}

/// A JSON field, its metric, and its width, precision and suffix in the table.
type Column = (&'static str, fn(&Metrics) -> f64, usize, usize, &'static str);

const COLUMNS: [Column; 8] = [
    ("records_per_s", |m| m.records_per_s, 10, 0, ""),
    ("mb_per_s", |m| m.mb_per_s, 8, 1, ""),
    ("server_s_per_million", |m| m.s_per_million.unwrap_or(0.0), 8, 3, ""),
    ("server_s_per_gb", |m| m.s_per_gb.unwrap_or(0.0), 7, 3, ""),
    ("server_busy_percent", |m| m.server_busy_percent, 4, 0, " %"),
    ("client_busy_percent", |m| m.load_busy_percent, 4, 0, " %"),
    ("p50_us", |m| m.p50_us, 9, 0, ""),
    ("p99_us", |m| m.p99_us, 9, 0, ""),
];

/// The report is clean if something ran and nothing failed; a missing system does not count against it.
fn tabulate(rounds: &Rounds<System>, report: &mut Report) {
    let headings = "promise   records/s     MB/s  s/M rec    s/GB server client    p50 us    p99 us";
    report.line(format!("{:<30} {headings}  broker: rate, cost, p50", ""));
    let rows: Vec<Value> =
        rounds.0.iter().map(|(system, trials)| row(*system, trials, rounds, report)).collect();
    report.add(json!({ "rows": rows }));
    report.clean &= rounds.0.iter().any(|(_, trials)| trials.error.is_none());
    report.line("an ack means:");
    for (system, _) in &rounds.0 {
        report.line(format!(
            "  {:<30} {}; differs: {}",
            system.to_string(),
            system.about.says,
            system.differs()
        ));
    }
}

fn row(system: System, trials: &Trials, rounds: &Rounds<System>, report: &mut Report) -> Value {
    let (name, promise) = (system.to_string(), system.about.promise.name());
    let mut line = format!("{name:<30} {promise:<8}");
    let (mut metrics, mut beside, mut refused) = (Value::Null, Value::Null, Value::Null);
    if let Some(error) = &trials.error {
        let (field, word) = if error.is_missing() { ("missing", "missing") } else { ("failed", "refused") };
        report.clean &= error.is_missing();
        line += &format!(" {word}: {error}");
        refused = json!({ field: error.to_string() });
    } else {
        for (field, metric, width, digits, suffix) in COLUMNS {
            let series = trials.series(metric);
            line += &format!(" {:>width$.digits$}{suffix}", series.median);
            metrics[field] = json!(series);
        }
        if let Some(broker) = system.counterpart()
            && let Some(ours) = rounds.trials(&broker).filter(|ours| ours.error.is_none())
        {
            let ratio =
                |metric: fn(&Metrics) -> Option<f64>| ours.series(metric).over(&trials.series(metric));
            let (rate, cost, p50) =
                (ratio(|m| Some(m.records_per_s)), ratio(|m| m.s_per_million), ratio(|m| Some(m.p50_us)));
            line += &format!("  {broker} {:.2}x, {:.2}x, {:.2}x", rate.median, cost.median, p50.median);
            beside = json!({ "broker": broker.to_string(), "rate_ratio": rate, "cost_ratio": cost, "p50_ratio": p50 });
        }
    }
    report.line(line);
    json!({
        "name": name,
        "promise": promise,
        "says": system.about.says,
        "differs": system.differs(),
        "figures": metrics,
        "beside": beside,
        "refused": refused,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Cpus;

    fn metrics(records_per_s: f64) -> Metrics {
        Metrics {
            records_per_s,
            s_per_million: Some(1e6 / records_per_s),
            p50_us: 10.0,
            ..Metrics::default()
        }
    }

    /// One round in which `nats-core` ends with `error`.
    fn report(error: fn() -> Error) -> Report {
        let names = ["felix-memory", "felix-on-commit", "redis-xadd", "nats-always-tls", "nats-core"];
        let (mut rounds, mut rates) =
            (Rounds::new(names.map(System::named)), [4e3, 1e3, 2e3, 10.0].into_iter());
        rounds.run_all(1, |_| false, |_| rates.next().map(metrics).ok_or_else(error)).unwrap();
        let mut report = Report::new("peers", Cpus { client: 1, server: 0 }, Output::Both);
        tabulate(&rounds, &mut report);
        report
    }

    #[test]
    fn a_peer_is_compared_with_the_broker_that_promises_as_much() {
        let report = report(|| Error::NoTls);
        let rows = &report.json["rows"];
        assert!(rows[0]["beside"].is_null() && rows[0]["figures"]["records_per_s"]["median"] == 4e3);
        assert!(report.text.contains("felix-memory 2.00x, 0.50x, 1.00x"), "{}", report.text);
        assert!(
            rows[3]["beside"]["broker"] == "felix-on-commit"
                && rows[3]["beside"]["rate_ratio"]["median"] == 100.0
        );
        assert!(rows[4]["promise"] == "read" && report.text.contains(rows[4]["says"].as_str().unwrap()));
        assert!(
            report.clean
                && rows[4]["refused"]["missing"].is_string()
                && report.text.contains("missing: this")
        );
    }

    #[test]
    fn a_run_without_acks_or_cpu_time_has_no_figures_and_is_not_clean() {
        assert!(
            usable(Metrics { batches_per_s: 1.0, ..Metrics::default() }).is_err()
                && usable(metrics(1.0)).is_ok()
        );
        let report = report(|| usable(Metrics::default()).unwrap_err());
        let row = &report.json["rows"][4];
        assert!(!report.clean && row["figures"].is_null() && row["beside"].is_null());
        assert_eq!(row["refused"]["failed"], "a round received no acks");
    }

    #[test]
    fn a_shape_that_peers_cannot_answer_is_refused_before_anything_runs() {
        let changes: [fn(&mut Shape); 5] = [
            |shape| shape.acks = Acks::None,
            |shape| shape.subscribers = 1,
            |shape| shape.shards = 2,
            |shape| shape.rate = Some(10.0),
            |shape| shape.inflight = 0,
        ];
        for change in changes {
            let mut shape = Shape::canonical();
            change(&mut shape);
            assert!(matches!(check(&shape), Err(Error::Shape(_))));
        }
    }
}
