//! Measures the data path against its table of performance targets. Scope: one run of the table.
//! Owns: the rows (`rows`), what they are measured on (`arm`), the servers of the run (`servers`), the order of trials
//! (`run`), the judgement (`verdict`), how it is shown (`report`).
//! Invariants: a row is a ratio of two arms measured in the same rounds; every row of the table is in the result, with
//! its value or with the reason why there is none; a run ends within its time limit.
//! Not here: one load (`load`).

mod arm;
mod memory;
mod report;
mod rows;
mod run;
mod servers;
mod trial;
mod verdict;

pub(crate) use run::Gate;
