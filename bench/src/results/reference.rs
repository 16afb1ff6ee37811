//! Figures that were measured elsewhere, which a report shows next to its own. Scope: plain values.
//! Invariants: a reference never affects a verdict or an exit status.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Cell, CellResult, Trial};
use crate::measure::LatencySummary;

/// The `[reference]` table of a campaign file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reference {
    /// The system and the hardware that produced the figures.
    pub source: String,
    /// They are the figures of Felix v0.6.0, whose conditions the report knows.
    #[serde(default)]
    pub published: bool,
    /// By cell name, then by figure.
    pub cells: BTreeMap<String, BTreeMap<String, f64>>,
}

/// One reference figure, with the median of this run if it was measured.
#[derive(Debug, Clone)]
pub struct Comparison {
    pub label: String,
    pub measured: Option<f64>,
    pub reference: f64,
}

type Measure = fn(&Trial) -> Option<f64>;

const FIGURES: [(&str, Measure); 12] = [
    ("mb_per_s", |trial| Some(trial.mb_per_s)),
    ("messages_per_s", |trial| Some(trial.messages_per_s)),
    ("server_cpus", Trial::server_cpus),
    ("ack_p50_us", |trial| Some(sampled(&trial.ack)?.p50_us)),
    ("ack_p99_us", |trial| Some(sampled(&trial.ack)?.p99_us)),
    ("ack_p999_us", |trial| Some(sampled(&trial.ack)?.p999_us)),
    ("ack_max_us", |trial| Some(sampled(&trial.ack)?.max_us)),
    ("delivery_p50_us", |trial| Some(sampled(&trial.delivery)?.p50_us)),
    ("delivery_p99_us", |trial| Some(sampled(&trial.delivery)?.p99_us)),
    ("delivery_p999_us", |trial| Some(sampled(&trial.delivery)?.p999_us)),
    ("outage_percent", |trial| Some(trial.failover_percent()?.0)),
    ("recovered_percent", |trial| Some(trial.failover_percent()?.1)),
];

fn sampled(latency: &LatencySummary) -> Option<&LatencySummary> {
    (latency.count > 0).then_some(latency)
}

impl Reference {
    pub(crate) fn check(&self, cells: &[Cell]) -> Result<(), String> {
        let known = FIGURES.map(|(name, _)| name);
        for (name, figures) in &self.cells {
            if !cells.iter().any(|cell| cell.name == *name) {
                return Err(format!("no cell is named {name}"));
            }
            for (figure, value) in figures {
                if !known.contains(&figure.as_str()) {
                    return Err(format!("unknown figure {figure}; choose from {}", known.join(", ")));
                }
                if !(value.is_finite() && *value > 0.0) {
                    return Err(format!("{figure} of {name} is {value}; it must be above 0"));
                }
            }
        }
        Ok(())
    }

    /// The cell's figures. Each published rate is followed by the same rate per core.
    #[must_use]
    pub fn compare(&self, cell: &CellResult) -> Vec<Comparison> {
        let (mut all, cores) = (Vec::new(), if cell.cell.topology.nodes > 1 { 12.0 } else { 8.0 });
        for (figure, measure) in FIGURES {
            let Some(&reference) = self.cells.get(&cell.cell.name).and_then(|figures| figures.get(figure))
            else {
                continue;
            };
            let words =
                [("mb_", "MB_"), ("_per_s", "/s"), ("p999", "p99.9"), ("cpus", "CPUs busy"), ("_", " ")];
            let label = words.iter().fold(figure.to_owned(), |label, (from, to)| label.replace(from, to));
            all.push(Comparison { label: label.clone(), measured: cell.median(measure), reference });
            if self.published && figure.ends_with("_per_s") {
                let measured = cell.median(|trial| Some(measure(trial)? / trial.usage.cores?));
                all.push(Comparison { label: label + " per core", measured, reference: reference / cores });
            }
        }
        all
    }
}
