//! The best value of one setting for one workload. Scope: one sweep.
//! Owns: the values that are tried, which of them is best.
//! Invariants: the trials of all values alternate in one campaign; a value wins only by more than the noise; among
//! values indistinguishable from the best, the smallest is chosen, and only if its cell is trustworthy.
//! Not here: running them (`campaign`).

use felix_wire::text::shell_quote;

use crate::campaign::CampaignError;
use crate::campaign::server::list;
use crate::measure::Spread;
use crate::report::charts::{Bar, bars, figure};
use crate::report::summary::doubts;
use crate::results::{Cell, CellResult};
use crate::shape::Keys;

/// Values whose medians differ by less are equal, percent.
const EQUAL_PERCENT: f64 = 3.0;
/// Typical MTUs: the internet's, sizes below jumbo frames, and jumbo frames.
const MTUS: [u16; 4] = [1_452, 2_400, 3_872, 8_900];
const BATCHES: [u32; 6] = [1, 4, 16, 64, 256, 1_024];
const SHARDS: [u32; 6] = [1, 2, 4, 8, 16, 48];
const SHARDS_PER_CORE: [u32; 3] = [1, 2, 4];

/// What is varied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Knob {
    /// Shards against cores.
    Layout,
    Shards,
    Cores,
    Mtu,
    Batch,
}

impl From<SweepError> for CampaignError {
    fn from(error: SweepError) -> CampaignError {
        error.to_string().into()
    }
}

/// Why a sweep has no result.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SweepError {
    #[error("no value of this parameter gives a valid workload")]
    NothingToTry,
    #[error("no trial of the sweep was clean")]
    NothingClean,
    #[error("no recommendation, because the fastest cell, {cell}, is not trustworthy: {}", .doubts.join(", "))]
    Untrustworthy { cell: String, doubts: Vec<&'static str> },
}

impl Knob {
    /// The name of the setting or flag.
    fn name(self) -> &'static str {
        match self {
            Knob::Layout | Knob::Shards => "shards",
            Knob::Cores => "cores",
            Knob::Mtu => "mtu_upper_bound",
            Knob::Batch => "batch",
        }
    }
}

/// One value, and the cell that measures it.
#[derive(Debug, Clone)]
pub struct Try {
    pub cell: Cell,
    knob: Knob,
    value: String,
}

impl Try {
    /// A shell command that uses this value. `shape` is the name or file that the sweep was given.
    #[must_use]
    pub fn command(&self, shape: &str) -> String {
        let value = &self.value;
        match self.knob {
            Knob::Layout | Knob::Shards => {
                let memory = if self.cell.shape.storage.is_durable() { "" } else { " --memory" };
                format!("felix stream create my-stream --shards {value}{memory}")
            }
            Knob::Cores => format!("felix dev --cores {value}"),
            Knob::Mtu => format!("felix dev --set mtu_upper_bound={value}"),
            Knob::Batch => format!("felix-bench load --shape={} --batch {value}", shell_quote(shape)),
        }
    }

    /// Where this value goes in production.
    #[must_use]
    pub fn advice(&self) -> String {
        let value = &self.value;
        match self.knob {
            Knob::Layout => {
                format!(
                    "set `cores = \"{}\"`, and create streams with {value} shards",
                    self.cell.server_cores
                )
            }
            Knob::Shards => format!("create streams with {value} shards"),
            Knob::Cores => format!("set `cores = \"{value}\"` in the broker's configuration"),
            Knob::Mtu => format!("set `mtu_upper_bound = {value}` in the broker's configuration"),
            Knob::Batch => format!("publish batches of {value} records, as with `felix pub --batch {value}`"),
        }
    }
}

/// The cells of a sweep from `first` on, the smallest value first. `cpus` are those a server may use, in order.
///
/// # Errors
/// No value gives a valid cell.
pub fn tries(knob: Knob, first: &Cell, cpus: &[usize]) -> Result<Vec<Try>, SweepError> {
    let with = |label: String, value: String, change: &dyn Fn(&mut Cell)| {
        let mut cell = Cell { generators: Some(1), ..first.clone() };
        change(&mut cell);
        cell.name = format!("{}-{label}", first.name);
        cell.shape.name.clone_from(&cell.name);
        Try { cell, knob, value }
    };
    // Every value gets the same load. Unless its keys reach all shards, it needs a connection for each.
    let rotates = first.shape.keys == Keys::Rotate;
    let spread = |cell: &mut Cell, shards: u32, connections: u32| {
        cell.shape.shards = shards;
        if !rotates {
            (cell.shape.streams, cell.shape.connections) = (1, first.shape.lanes().max(connections));
        }
    };
    let most = first.broker_cores.map_or(cpus.len(), |cores| cores as usize);
    let is_step = |count: &usize| count.is_power_of_two() || [cpus.len(), most].contains(count);
    let use_cores = |cell: &mut Cell, count: usize| {
        cell.server_cores = list(cpus.iter().take(count));
        cell.broker_cores = (count > cpus.len()).then_some(count as u32);
    };
    let all: Vec<Try> = match knob {
        Knob::Layout => (1..=most)
            .filter(is_step)
            .flat_map(|count| SHARDS_PER_CORE.map(|each| (count, each * count as u32)))
            .map(|(count, shards)| {
                with(format!("cores{count}-shards{shards}"), shards.to_string(), &|cell| {
                    use_cores(cell, count);
                    spread(cell, shards, SHARDS_PER_CORE[2] * most.max(4) as u32);
                })
            })
            .collect(),
        Knob::Shards => SHARDS
            .map(|shards| {
                with(format!("shards{shards}"), shards.to_string(), &|cell| spread(cell, shards, SHARDS[5]))
            })
            .to_vec(),
        Knob::Cores => (1..=most)
            .filter(|count| *count <= cpus.len() || is_step(count))
            .map(|count| {
                let value = cpus.get(..count).map_or_else(|| format!("0-{}", count - 1), list);
                with(format!("cores{count}"), value, &|cell| {
                    use_cores(cell, count);
                    let shards = cell.shape.shards.max(if rotates { 1 } else { 2 * most as u32 });
                    spread(cell, shards, shards);
                })
            })
            .collect(),
        Knob::Mtu => MTUS
            .iter()
            .map(|mtu| with(format!("mtu{mtu}"), mtu.to_string(), &|cell| cell.shape.mtu = *mtu))
            .collect(),
        Knob::Batch => BATCHES
            .iter()
            .map(|batch| {
                with(format!("batch{batch}"), batch.to_string(), &|cell| {
                    cell.shape.batch_records = *batch;
                })
            })
            .collect(),
    };
    let possible: Vec<Try> = all.into_iter().filter(|each| each.cell.check().is_ok()).collect();
    if possible.is_empty() { Err(SweepError::NothingToTry) } else { Ok(possible) }
}

/// The index of the first trustworthy cell whose throughput is indistinguishable from the highest.
///
/// # Errors
/// There is no such cell.
pub(crate) fn best(cells: &[CellResult]) -> Result<usize, SweepError> {
    let rated = cells.iter().filter_map(|cell| Some((cell, throughput(cell)?)));
    let (fastest, highest) =
        rated.max_by(|a, b| a.1.median.total_cmp(&b.1.median)).ok_or(SweepError::NothingClean)?;
    let wins =
        |cell| throughput(cell).is_some_and(|spread| is_equal(&spread, &highest)) && doubts(cell).is_empty();
    let untrustworthy =
        SweepError::Untrustworthy { cell: fastest.cell.name.clone(), doubts: doubts(fastest) };
    cells.iter().position(wins).ok_or(untrustworthy)
}

/// The throughput in MB/s, if every trial was clean.
fn throughput(cell: &CellResult) -> Option<Spread> {
    cell.throughput().filter(|_| cell.is_clean())
}

/// An SVG chart of each value's throughput, with the best highlighted.
#[must_use]
pub(crate) fn plot(tries: &[Try], cells: &[CellResult]) -> Option<String> {
    let (knob, best) = (tries.first()?.knob, best(cells).ok());
    let bar = |(index, (each, cell)): (usize, (&Try, &CellResult))| {
        let (spread, is_best) = (throughput(cell), Some(index) == best);
        let doubt = if doubts(cell).is_empty() { "" } else { ", not trustworthy" };
        let note = |spread: Spread| figure(spread.median) + if is_best { ", recommended" } else { doubt };
        let cores = each.cell.broker_cores.map_or(each.cell.cores().len(), |cores| cores as usize);
        let cores = (knob == Knob::Layout).then(|| format!("cores {cores}, "));
        Bar {
            label: format!("{}{} {}", cores.unwrap_or_default(), knob.name(), each.value),
            value: spread.map_or(0.0, |spread| spread.median),
            range: spread.map(|spread| (spread.min, spread.max)),
            mark: None,
            note: spread.map_or_else(|| "not clean".to_owned(), note),
            colour: usize::from(is_best),
        }
    };
    let all = Vec::from_iter(tries.iter().zip(cells).enumerate().map(bar));
    bars((&format!("Throughput by {}", knob.name()), "MB/s of payload"), &all, None, false)
}

/// Within the noise of either, or their trials overlap and they are close.
fn is_equal(value: &Spread, highest: &Spread) -> bool {
    value.median >= highest.median * (1.0 - EQUAL_PERCENT / 100.0)
        || (value.max >= highest.min && value.median >= highest.median * (1.0 - 2.0 * EQUAL_PERCENT / 100.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shape::Shape;

    fn cell() -> Cell {
        Cell::new(Shape::canonical())
    }

    #[test]
    fn every_value_is_a_cell_that_can_run() {
        for knob in [Knob::Layout, Knob::Shards, Knob::Cores, Knob::Mtu, Knob::Batch] {
            let tries = tries(knob, &cell(), &[0, 1, 2]).unwrap();
            assert!(tries.len() >= 3, "{knob:?}");
            tries.iter().for_each(|each| each.cell.check().unwrap());
        }
        let large =
            Cell { shape: Shape { record_bytes: 1 << 20, batch_records: 1, ..Shape::canonical() }, ..cell() };
        let batches = tries(Knob::Batch, &large, &[0]).unwrap();
        assert_eq!(batches.last().unwrap().value, "4", "larger ones do not fit a frame");
        assert_eq!(tries(Knob::Cores, &cell(), &[]).unwrap_err(), SweepError::NothingToTry);
        let cores = tries(Knob::Cores, &cell(), &[0, 2]).unwrap();
        assert_eq!(cores[1].value, "0,2");
        assert_eq!(
            cores[0].cell.shape,
            Shape { name: "canonical-cores1".into(), ..cores[1].cell.shape.clone() }
        );
    }

    #[test]
    fn a_sweep_keeps_a_shapes_clients_and_may_try_more_cores_than_cpus() {
        for (name, load) in [("clients", (64, 0, 48)), ("subscribers", (1, 100, 1))] {
            let first = Cell { broker_cores: Some(8), ..Cell::new(Shape::named(name).unwrap()) };
            let cells = Vec::from_iter(
                tries(Knob::Cores, &first, &[2, 3]).unwrap().into_iter().map(|attempt| attempt.cell),
            );
            let cores = Vec::from_iter(cells.iter().map(|cell| (&*cell.server_cores, cell.broker_cores)));
            assert_eq!(cores, [("2", None), ("2,3", None), ("2,3", Some(4)), ("2,3", Some(8))]);
            for Cell { shape, .. } in &cells {
                assert_eq!((shape.connections, shape.subscribers, shape.shards), load);
            }
        }
    }

    #[test]
    fn only_a_trustworthy_cell_that_equals_the_fastest_is_recommended() {
        let cell = |mb_per_s, trials| {
            let trials = vec![crate::results::Trial { mb_per_s, ..Default::default() }; trials];
            CellResult { trials, ..CellResult::new(cell()) }
        };
        assert_eq!(best(&[cell(50.0, 3), cell(99.0, 1), cell(99.0, 3), cell(100.0, 3)]), Ok(2));
        assert!(matches!(best(&[cell(50.0, 3), cell(100.0, 1)]), Err(SweepError::Untrustworthy { .. })));
    }

    #[test]
    fn equal_values_are_those_within_the_noise() {
        let spread = |values: &[f64]| Spread::of(values.iter().copied()).unwrap();
        let highest = spread(&[100.0, 101.0, 102.0]);
        assert!(is_equal(&spread(&[99.0, 99.5, 99.8]), &highest));
        assert!(is_equal(&spread(&[90.0, 96.0, 100.5]), &highest), "trials overlap");
        assert!(!is_equal(&spread(&[90.0, 96.0, 97.0]), &highest));
        assert!(!is_equal(&spread(&[80.0, 85.0, 101.0]), &highest));
    }
}
