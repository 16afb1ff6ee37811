//! A matrix of runs saved with the context needed to trust their figures. Scope: one campaign per call.
//! Owns: the campaign file (`file`), cell validation (`cell`), the order of trials (`run`), one trial (`trial`), the
//! generators on other machines (`crew`), the result (`result`) and its directory (`folder`).
//! Invariants: trials of different cells alternate, so drift in the machine affects all cells alike; each trial has a
//! server and a data directory of its own; a result is written with its preflight or not at all.
//! Not here: one load (`load`), charts (`report`), comparing two runs (`judge`).

mod brokers;
pub mod cell;
pub mod crew;
pub mod file;
pub mod folder;
mod outage;
pub mod reference;
pub mod result;
pub mod run;
mod server;
mod trial;

use std::path::PathBuf;

use crate::cluster::ClusterError;
use crate::load::LoadError;
use crate::preflight::PreflightError;
use crate::target::TargetError;

pub use cell::{Cell, CellError, Kind, System, Topology};
pub use crew::{Crew, CrewError};
pub use file::{Campaign, Distributed, FileError};
pub use folder::{FolderError, RunFolder};
pub use result::{CellResult, CountedAt, Ledger, RunResult, Trial};
pub use run::{Plan, run};

/// Why a campaign failed.
#[derive(Debug, thiserror::Error)]
pub enum CampaignError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Crew(#[from] CrewError),
    #[error("cell {cell}, trial {trial}: {error}")]
    Load { cell: String, trial: u32, error: LoadError },
    #[error("{path}: {error}")]
    Io { path: PathBuf, error: std::io::Error },
    #[error("cannot run cell {cell}: {why}")]
    Mismatch { cell: String, why: String },
    #[error("failover: {0}")]
    Outage(String),
    #[error("cell {cell}, trial {trial}: the generators overlapped for less than a second; raise duration_s")]
    NoCommonWindow { cell: String, trial: u32 },
}
