//! A matrix of runs saved with the context needed to trust their metrics. Scope: one campaign per call.
//! Owns: campaigns (`file`, `built_in`), the machines (`site`, `checks`), their servers (`server`, `running`), the
//! order of trials (`run`) and one trial (`trial`).
//! Invariants: trials of different cells alternate, so drift in the machine affects all cells alike; each trial has a
//! server and a data directory of its own; this machine and remote ones are driven alike, through agents.
//! Not here: one load (`load`), what is saved (`results`), charts (`report`), comparing two runs (`judge`).

pub(crate) mod built_in;
mod checks;
pub(crate) mod file;
pub(crate) mod run;
mod running;
pub(crate) mod server;
pub(crate) mod site;
mod trial;

pub(crate) use checks::check_offline;
pub(crate) use file::{Campaign, Distributed, FileError};
pub(crate) use run::{Saving, run};
pub(crate) use site::{Hosts, Site};

/// Why a campaign or one of its trials failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CampaignError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Shape(#[from] crate::shape::ShapeError),
    #[error(transparent)]
    Preflight(#[from] crate::preflight::PreflightError),
    #[error(transparent)]
    Folder(#[from] crate::results::FolderError),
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
