//! `compare-sink` and `compare-sinks`: CPU per byte of the broker against our sink, and of our sink against one on quinn.
//! Invariants: each trial starts its own server, so only one runs at a time. A broker given with `--dev` idles meanwhile.

use std::path::PathBuf;

use serde_json::json;

use crate::engine::{Cpus, Error, Metrics, Output, Report, Rig, alternate};
use crate::shape::{Shape, ShapeArgs};
use crate::sink::Framing;
use crate::target::Ready;

#[derive(Debug, Clone, clap::Args)]
pub struct CompareSink {
    #[command(flatten)]
    costs: Costs,
    /// Ready file of a running broker; without one, `felix dev` is started for each round.
    #[arg(long, value_name = "FILE")]
    dev: Option<PathBuf>,
    /// Stream to publish to.
    #[arg(long, default_value = "bench")]
    stream: String,
    /// Framing of the sink.
    #[arg(long, value_enum, default_value_t)]
    framing: Framing,
    /// Exit with 4 if the broker's CPU cost exceeds this multiple of the sink's.
    #[arg(long, value_name = "RATIO")]
    max_ratio: Option<f64>,
}

impl CompareSink {
    pub fn run(&self) -> Result<Report, Error> {
        let (shape, stream, framing) = (self.costs.shape()?, &self.stream, self.framing.name());
        let rig = Rig::temporary(self.costs.cpus);
        let mut report =
            self.costs.compare("compare-sink", ["sink", "broker"], 1, self.max_ratio, |arm| {
                match (arm, &self.dev) {
                    (0, _) => {
                        rig.publish(rig.sink(shape.mtu, &["--framing", framing])?.ready(), stream, &shape)
                    }
                    (_, Some(file)) => rig.publish(&Ready::read(file)?, stream, &shape),
                    (_, None) => rig.publish_fresh(stream, &shape).map(Metrics::from),
                }
            })?;
        report.add(json!({
            "load": shape.rate.map_or("closed loop".to_owned(), |rate| format!("{rate} batches/s")),
            "settings": {
                "mtu": shape.mtu,
                "spin_us": 0,
                "server_cpu": rig.cpus.server,
                "client_cpu": rig.cpus.client,
                "sink_framing": framing,
            },
        }));
        Ok(report)
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompareSinks {
    #[command(flatten)]
    costs: Costs,
    /// Exit with 4 if our sink's CPU cost exceeds this multiple of the quinn sink's.
    #[arg(long, value_name = "RATIO")]
    max_ratio: Option<f64>,
}

impl CompareSinks {
    pub fn run(&self) -> Result<Report, Error> {
        crate::peers::require_feature("the quinn sink")?;
        let (shape, rig) = (self.costs.shape()?, Rig::temporary(self.costs.cpus));
        self.costs.compare("compare-sinks", ["ours", "quinn"], 0, self.max_ratio, |arm| {
            rig.publish(
                rig.sink(shape.mtu, &["--driver", ["felix", "quinn"][arm]])?.ready(),
                "discard",
                &shape,
            )
        })
    }
}

#[derive(Debug, Clone, clap::Args)]
struct Costs {
    #[command(flatten)]
    workload: ShapeArgs,
    /// Number of alternating rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    cpus: Cpus,
}

impl Costs {
    fn shape(&self) -> Result<Shape, Error> {
        let shape = self.workload.shape()?;
        shape.check()?;
        Ok(shape)
    }

    /// Divides the median cost of arm `subject` by that of the other arm.
    fn compare(
        &self,
        kind: &str,
        names: [&str; 2],
        subject: usize,
        max_ratio: Option<f64>,
        trial: impl FnMut(usize) -> Result<Metrics, Error>,
    ) -> Result<Report, Error> {
        let (mut report, mut medians) = (Report::new(kind, self.cpus, Output::Both), Vec::new());
        for (name, trials) in names.into_iter().zip(alternate(self.rounds, names, trial)?) {
            let (cost, clean) = (trials.series(|m| m.s_per_gb), trials.is_clean());
            if cost.min() == 0.0 {
                return Err(Error::Unclean(format!(
                    "{name}: nothing was published, or its CPU time cannot be read"
                )));
            }
            let (rate, busy) =
                (trials.series(|m| m.mb_per_s).median, trials.series(|m| m.core_busy_percent).min());
            let rounds: Vec<String> = cost.rounds.iter().map(|cost| format!("{cost:.3}")).collect();
            report.line(format!(
                "{name:<7} {:.3} s/GB (rounds {}), {rate:.0} MB/s, core at least {busy:.0} % busy{}",
                cost.median,
                rounds.join(", "),
                if clean { "" } else { ", NOT CLEAN" },
            ));
            report.add(json!({ name: {
                "rounds": cost.rounds,
                "median": cost.median,
                "median_mb_per_s": rate,
                "core_busy_percent_min": busy,
                "clean": clean,
            }}));
            report.clean &= clean;
            medians.push(cost.median);
        }
        let ratio = medians[subject] / medians[1 - subject];
        report.line(format!("ratio   {ratio:.2}"));
        report.add(json!({ "shape": self.shape()?, "ratio": ratio, "max_ratio": max_ratio }));
        report.passed = !max_ratio.is_some_and(|max| ratio > max);
        Ok(report)
    }
}
