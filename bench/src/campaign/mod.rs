//! A matrix of runs saved with the context needed to trust their metrics. Scope: one campaign per call.
//! Owns: campaigns (`file`, `built_in`, `cell`), the machines (`site`, `checks`), their servers (`server`, `running`), the
//! order of trials (`run`), one trial (`trial`), the result (`result`) and its directory (`folder`).
//! Invariants: trials of different cells alternate, so drift in the machine affects all cells alike; each trial has a
//! server and a data directory of its own; this machine and remote ones are driven alike, through agents.
//! Not here: one load (`load`), charts (`report`), comparing two runs (`judge`).

pub mod built_in;
pub mod cell;
mod checks;
pub mod file;
pub mod folder;
pub mod reference;
pub mod result;
pub mod run;
mod running;
pub(crate) mod server;
pub mod site;
mod trial;

pub use cell::{Cell, CellError, Kind, System, Topology};
pub use checks::check_offline;
pub use file::{Campaign, Distributed, FileError};
pub use folder::{FolderError, RunFolder};
pub use result::{CellResult, CountedAt, Ledger, RunResult, Trial};
pub use run::{Saving, run};
pub use site::{Hosts, Site};

/// Why a campaign or one of its trials failed.
#[derive(Debug, thiserror::Error)]
pub enum CampaignError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Shape(#[from] crate::shape::ShapeError),
    #[error(transparent)]
    Sweep(#[from] crate::sweep::SweepError),
    #[error(transparent)]
    Preflight(#[from] crate::preflight::PreflightError),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error(transparent)]
    Cluster(#[from] crate::cluster::ClusterError),
    #[error(transparent)]
    Target(#[from] crate::target::TargetError),
    #[error(transparent)]
    Agent(#[from] crate::agent::AgentError),
    #[error(transparent)]
    Remote(#[from] crate::agent::remote::RemoteError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("{0}")]
    Other(String),
}

impl From<String> for CampaignError {
    fn from(message: String) -> CampaignError {
        CampaignError::Other(message)
    }
}
