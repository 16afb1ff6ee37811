//! The engine behind every comparison. A command is a preset: it names its arms, and turns their metrics into a report.
//! Scope: one command.
//! Owns: servers and loads (`rig`), alternating rounds (`rounds`), metrics and ratios (`metrics`), bounds (`verdict`),
//! output and exit status (`report`).
//! Invariants: servers share one CPU and loads another. Whatever a comparison starts or creates ends with it.
//! Not here: the presets (`compare`, `gate`).

mod metrics;
mod report;
mod rig;
mod rounds;
mod verdict;

use std::io;
use std::path::{Path, PathBuf};

pub(crate) use metrics::{Metrics, Series, ratio};
pub(crate) use report::{Output, Report};
pub(crate) use rig::{Cpus, EchoMode, Rig, Settings, Timing};
pub(crate) use rounds::{Rounds, Trials, alternate};
pub(crate) use verdict::{Bound, Outcome};

use crate::load::LoadError;

/// Why a trial or a whole comparison failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Cluster(#[from] crate::cluster::ClusterError),
    #[error(transparent)]
    Target(#[from] crate::target::TargetError),
    #[error(transparent)]
    Shape(#[from] crate::shape::ShapeError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("raw disk: {0}")]
    Raw(#[from] crate::raw_disk::RawError),
    #[error("{what}: {error}")]
    Load { what: String, error: LoadError },
    #[error(transparent)]
    Client(#[from] felix_sdk::Error),
    #[error("cannot publish: {0}")]
    Publish(#[from] felix_sdk::PublishError),
    #[error("cannot read the records back: {0}")]
    Subscribe(#[from] felix_sdk::SubscribeError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("{0}")]
    Usage(&'static str),
    #[error("cannot use the directory {dir}: {error}")]
    Folder { dir: PathBuf, error: io::Error },
    #[error("{dir} is on {kind}, which is in memory; pass a directory on a disk with --dir")]
    InMemory { dir: PathBuf, kind: String },
    #[error("cannot find `{name}` {looked}; {how}")]
    NoProgram { name: &'static str, looked: String, how: &'static str },
    #[error("{0} needs the feature `peers`; build felix-bench with `--features felix-bench/peers`")]
    NoFeature(&'static str),
    #[error("this redis-server was built without TLS")]
    NoTls,
    #[error("{name}: {why}")]
    Program { name: String, why: String },
    #[error("unknown {what} {name}; choose from {known}")]
    Unknown { what: &'static str, name: String, known: String },
    #[error("timed out waiting for {0}")]
    TimedOut(&'static str),
    /// The run finished, but its metrics cannot be used.
    #[error("{0}")]
    Unclean(String),
}

impl Error {
    /// Whether a peer is absent from this machine or build, as opposed to broken.
    #[must_use]
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, Error::NoProgram { .. } | Error::NoFeature(_) | Error::NoTls)
    }

    pub(crate) fn in_folder(dir: &Path) -> impl Fn(io::Error) -> Error + Copy {
        move |error| Error::Folder { dir: dir.to_owned(), error }
    }
}
