//! Makes the damaged or restored logs of a stopped broker servable again. Scope: one call per volume; it blocks.
//! Owns: which logs are repaired, and the report.
//! Invariants: readable records keep their offsets, and offsets known to be lost are skipped, never reused. Replaced files
//! are set aside, not deleted. After an interruption the log stays refused until the repair is run again.
//! Not here: finding damage (`inspect`), deciding what to keep (`plan`), changing files (`apply`).

mod apply;
mod plan;
mod salvage;

use std::ops::Range;
use std::path::{Path, PathBuf};

use felix_runtime::file::DiskPath;
use felix_wire::id::Offset;

use crate::commit::ReplicaState;
use crate::id::ShardKey;
use crate::inspect::files::Tree;
use crate::inspect::{self, InspectError, ShardState};
use apply::Volume;
use plan::Plan;
use salvage::Reader;

/// What to repair.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Only logs whose directory name starts with this; all logs if it is empty.
    pub shard_prefix: String,
    /// Report what would be done, and change nothing.
    pub dry_run: bool,
    /// A random number, for the epochs of new files.
    pub entropy: u64,
}

/// Why a repair failed.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// Nothing was changed.
    #[error(transparent)]
    Inspect(#[from] InspectError),
    /// Nothing was changed.
    #[error("{path} has format version {version}; use the newer felix-broker that wrote it")]
    Version { path: PathBuf, version: u32 },
    #[error("the repair is incomplete: {0}; fix the cause and run it again")]
    Incomplete(InspectError),
}

/// What a repair did, or would do.
#[derive(Debug)]
pub struct Report {
    pub logs: Vec<Repaired>,
    /// The directory that holds the replaced files; `None` if nothing was changed.
    pub set_aside: Option<PathBuf>,
}

/// One repaired log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repaired {
    pub key: ShardKey,
    /// The offsets it spans, including gaps.
    pub held: Range<Offset>,
    /// The offset of the next record.
    pub next: Offset,
    /// Offsets that were written and cannot be read.
    pub lost: Vec<Range<Offset>>,
    /// Its files that are set aside.
    pub files: Vec<DiskPath>,
    /// The new state of a replicated log. It is marked damaged, because its batches no longer match any other replica's.
    pub replica: Option<ReplicaState>,
}

/// Repairs the logs in `root` that recovery would refuse, or that contain damage.
///
/// # Errors
/// The directory is in use or cannot be read or written, or a newer version wrote one of the logs.
pub fn repair(root: &Path, options: &Options) -> Result<Report, RepairError> {
    repair_with(root, options, |_| {})
}

/// Like [`repair`], but passes each log's planned outcome to `announce` before any file changes.
///
/// # Errors
/// As [`repair`].
pub fn repair_with(
    root: &Path,
    options: &Options,
    announce: impl FnMut(&Repaired),
) -> Result<Report, RepairError> {
    let mut tree = Tree::open(root)?;
    if !options.dry_run {
        apply::lock(&mut tree)?;
    }
    let chosen = inspect::Options { shard_prefix: options.shard_prefix.clone(), batches: None };
    let survey = inspect::survey(&tree, &chosen)?;
    let reader = Reader { tree: &tree, slots: survey.slots.iter().map(|slot| slot.path.clone()).collect() };
    let damaged = survey
        .report
        .shards
        .iter()
        .filter(|row| matches!(row.state, ShardState::Refused | ShardState::Damaged));
    let keys = damaged.map(|row| &row.key).chain(&survey.missing);
    let logs = keys.filter_map(|key| survey.evidence.logs.get_key_value(key));
    let plans = logs.map(|(key, known)| Plan::new(&reader, *key, known)).collect::<Result<Vec<_>, _>>()?;
    plans.iter().map(|plan| &plan.outcome).for_each(announce);
    let mut set_aside = None;
    if !options.dry_run && !plans.is_empty() {
        let applied = Volume::new(&reader, options.entropy).apply(&survey, &plans);
        set_aside = Some(applied.map_err(RepairError::Incomplete)?);
    }
    Ok(Report { logs: plans.into_iter().map(|plan| plan.outcome).collect(), set_aside })
}
