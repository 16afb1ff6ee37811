//! The best value of one setting for one workload. Scope: one sweep.
//! Owns: the values that are tried, which of them is best.
//! Invariants: the trials of all values alternate in one campaign; a value wins only by more than the noise; among
//! values indistinguishable from the best, the smallest is chosen.
//! Not here: running them (`campaign`).

use felix_wire::input::shell_quote;

use crate::campaign::{Cell, CellResult, RunResult};
use crate::measure::Spread;
use crate::report::charts::{Bar, bars, figure};

/// Values whose medians differ by less are equal, percent.
const EQUAL_PERCENT: f64 = 3.0;
/// Typical MTUs: the internet's, sizes below jumbo frames, and jumbo frames.
const MTUS: [u16; 4] = [1_452, 2_400, 3_872, 8_900];
const BATCHES: [u32; 6] = [1, 4, 16, 64, 256, 1_024];
const SHARDS: [u32; 6] = [1, 2, 4, 8, 16, 48];

/// What is varied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knob {
    Shards,
    Cores,
    Mtu,
    Batch,
}

/// Why there is nothing to try.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SweepError {
    #[error("no value of this parameter gives a valid workload")]
    NothingToTry,
    #[error("no trial of the sweep was clean")]
    NothingClean,
}

impl Knob {
    /// The name of the setting or flag.
    fn name(self) -> &'static str {
        match self {
            Knob::Shards => "shards",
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
            Knob::Shards => {
                let durable = if self.cell.shape.storage.is_durable() { " --durable" } else { "" };
                format!("felix stream create my-stream --shards {value}{durable}")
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
            Knob::Shards => format!("create streams with {value} shards; the number cannot be changed later"),
            Knob::Cores => format!("set `cores = \"{value}\"` in the broker's configuration"),
            Knob::Mtu => format!("set `mtu_upper_bound = {value}` in the broker's configuration"),
            Knob::Batch => format!("publish batches of {value} records, as with `felix pub --batch {value}`"),
        }
    }

    /// The throughput in MB/s, if every trial was clean.
    fn throughput(&self, result: &RunResult) -> Option<Spread> {
        let cell = result.cells.iter().find(|cell| cell.cell.name == self.cell.name)?;
        cell.is_clean().then(|| CellResult::throughput(cell)).flatten()
    }
}

/// The cells of a sweep from `first` on, the smallest value first. `cpus` are those a server may use, in order.
///
/// # Errors
/// No value gives a valid cell.
pub fn tries(knob: Knob, first: &Cell, cpus: &[usize]) -> Result<Vec<Try>, SweepError> {
    let with = |label: String, value: String, change: &dyn Fn(&mut Cell)| {
        let mut cell = first.clone();
        change(&mut cell);
        cell.name = format!("{}-{label}", first.name);
        cell.shape.name.clone_from(&cell.name);
        Try { cell, knob, value }
    };
    let all: Vec<Try> = match knob {
        Knob::Shards => SHARDS
            .iter()
            .map(|shards| {
                let lanes = first.shape.lanes().max(SHARDS[SHARDS.len() - 1]);
                with(format!("shards{shards}"), shards.to_string(), &|cell| {
                    // Keep the number of streams constant, or more shards would mean more load.
                    (cell.shape.shards, cell.shape.streams) = (*shards, lanes);
                    cell.shape.connections = 1;
                })
            })
            .collect(),
        Knob::Cores => (1..=cpus.len())
            .map(|count| {
                let list: Vec<String> = cpus[..count].iter().map(usize::to_string).collect();
                let list = list.join(",");
                with(format!("cores{count}"), list.clone(), &|cell| {
                    cell.server_cores.clone_from(&list);
                    // A connection uses one core, so with fewer connections than cores some cores would idle.
                    cell.shape.connections = cell.shape.connections.max(2 * cpus.len() as u32);
                    cell.shape.shards = cell.shape.shards.max(2 * cpus.len() as u32);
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

/// The first value whose throughput is indistinguishable from the highest.
///
/// # Errors
/// No value has clean trials.
pub fn best<'t>(tries: &'t [Try], result: &RunResult) -> Result<&'t Try, SweepError> {
    let rated: Vec<(&Try, Spread)> =
        tries.iter().filter_map(|each| each.throughput(result).map(|spread| (each, spread))).collect();
    let highest = rated
        .iter()
        .map(|(_, spread)| *spread)
        .max_by(|a, b| a.median.total_cmp(&b.median))
        .ok_or(SweepError::NothingClean)?;
    let first = rated.into_iter().find(|(_, spread)| is_equal(spread, &highest));
    first.map(|(each, _)| each).ok_or(SweepError::NothingClean)
}

/// An SVG chart of each value's throughput, with `best` highlighted.
#[must_use]
pub fn plot(tries: &[Try], result: &RunResult, best: &Try) -> Option<String> {
    let bar = |each: &Try| {
        let (spread, is_best) = (each.throughput(result), each.value == best.value);
        let note = |spread: Spread| figure(spread.median) + if is_best { ", recommended" } else { "" };
        Bar {
            label: format!("{} {}", each.knob.name(), each.value),
            value: spread.map_or(0.0, |spread| spread.median),
            range: spread.map(|spread| (spread.min, spread.max)),
            mark: None,
            note: spread.map_or_else(|| "not clean".to_owned(), note),
            colour: usize::from(is_best),
        }
    };
    let title = format!("Throughput by {}", best.knob.name());
    bars((&title, "MB/s of payload"), &tries.iter().map(bar).collect::<Vec<_>>(), None, false)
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
        for knob in [Knob::Shards, Knob::Cores, Knob::Mtu, Knob::Batch] {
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
    fn equal_values_are_those_within_the_noise() {
        let spread = |values: &[f64]| Spread::of(values.iter().copied()).unwrap();
        let highest = spread(&[100.0, 101.0, 102.0]);
        assert!(is_equal(&spread(&[99.0, 99.5, 99.8]), &highest));
        assert!(is_equal(&spread(&[90.0, 96.0, 100.5]), &highest), "trials overlap");
        assert!(!is_equal(&spread(&[90.0, 96.0, 97.0]), &highest));
        assert!(!is_equal(&spread(&[80.0, 85.0, 101.0]), &highest));
    }
}
