//! Inspects the volume of a stopped broker and reports its contents and any damage. Scope: one call per volume.
//! Owns: the report and the meaning of a finding.
//! Invariants: nothing is written; a volume in use is refused; anything that recovery would truncate or repair is not
//! damage, and anything that it would refuse is; payloads are neither kept nor shown. Memory holds one batch (16 MiB)
//! at a time, the round headers of all slots (as in recovery), a row per shard and segment, and bounded numbers of
//! batch rows and findings.
//! Not here: repairing (`repair`), printing. Reads block: this is a tool for a stopped broker, never called on a core.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

pub(crate) mod files;
mod finding;
mod rounds;
mod segment;
mod shard;
mod slots;

use std::io;
use std::path::{Path, PathBuf};

use felix_runtime::file::{DiskPath, EntryKind};
use felix_wire::compression::Format;
use felix_wire::id::{CoreId, Generation, Offset, ProducerId, Sequence};

use crate::checksum::Epoch;
use crate::commit::ReplicaState;
use crate::commit::slot::RECOVERY_CORE;
use crate::id::{Fsync, Lineage, Run, SegmentSeq, ShardKey};
use crate::names;
use crate::record::BatchKind;
use crate::recovery::evidence::Evidence;
use crate::recovery::slots::SlotRead;

pub use finding::{Finding, Severity, What};

use files::{Tree, VOLUME};
use finding::Sink;

/// The most findings that a report keeps, since a person has to read them. All findings are counted.
const FINDINGS_MAX: usize = 1_000;
/// The most batch rows per call, which keeps a report below about 20 MiB.
pub const BATCH_ROWS_MAX: usize = 100_000;

/// What to inspect. The default covers everything, without batch rows.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Inspects only shards whose directory name has this prefix; all shards if it is empty.
    pub shard_prefix: String,
    pub batches: Option<BatchRange>,
}

/// Which batches get a row each.
#[derive(Debug, Clone, Copy)]
pub struct BatchRange {
    /// Rows start with the batch that holds this offset.
    pub from: Offset,
    /// Rows over all shards, at most [`BATCH_ROWS_MAX`].
    pub limit: usize,
}

/// Why an inspection failed.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    #[error("a broker is using this directory ({path} is locked)")]
    InUse { path: PathBuf },
    #[error("{path} is not a log directory: it has neither `slots` nor `shards`")]
    NotALog { path: PathBuf },
    #[error("no shard begins with `{prefix}`")]
    NoSuchShard { prefix: String },
    #[error("{path}: unsupported slot version {version}")]
    Version { path: PathBuf, version: u32 },
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

/// What a volume holds.
#[derive(Debug)]
pub struct Report {
    /// The highest run that has a slot; 0 when there is none.
    pub run: u64,
    pub slots: Vec<SlotRow>,
    /// Sorted by key.
    pub shards: Vec<ShardRow>,
    pub batches: Vec<BatchRow>,
    /// Spare files in the pool, and their bytes.
    pub pool_files: u64,
    pub pool_bytes: u64,
    /// The first `FINDINGS_MAX` findings, in order of discovery: slots first, then shard by shard.
    pub findings: Vec<Finding>,
    /// The number of findings that are damage, including those not kept.
    pub damage: u64,
    /// The number of other findings.
    pub notes: u64,
}

impl Report {
    /// Nothing that was durable is missing or unreadable.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.damage == 0
    }
}

/// A slot of the commit file.
#[derive(Debug, Clone)]
pub struct SlotRow {
    /// Its path, relative to the volume.
    pub file: String,
    pub bytes: u64,
    /// `None` if the slot was never used or its header is unreadable.
    pub head: Option<SlotUse>,
    /// Rounds that can be read.
    pub rounds: u64,
    pub first_round: u64,
    pub last_round: u64,
    /// Of these, rounds that are still needed.
    pub live_rounds: u64,
    pub marks: u64,
    pub pieces: u64,
    /// The last readable round is the last round of a graceful shutdown.
    pub clean: bool,
}

/// Identifies one use of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotUse {
    pub run: Run,
    /// `None` for the slot that recovery writes.
    pub core: Option<CoreId>,
    pub number: u64,
    pub epoch: Epoch,
}

/// How a shard would come up at the next start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardState {
    /// Intact.
    Sound,
    /// Intact, apart from a tail that was never durable and will be truncated.
    Torn,
    /// Served, but a part of it cannot be read.
    Damaged,
    /// Not served: recovery refuses it.
    Refused,
    /// Deleted; its files are removed at the next start.
    Deleted,
}

/// A shard.
#[derive(Debug, Clone)]
pub struct ShardRow {
    pub key: ShardKey,
    pub state: ShardState,
    pub policy: Fsync,
    pub lineage: Lineage,
    /// The first offset that can be read.
    pub start: Offset,
    /// One past the last offset.
    pub end: Offset,
    /// Batches and records in the log's live segments, including pieces that are only in slots.
    pub batches: u64,
    pub records: u64,
    /// Bytes of all its files.
    pub bytes: u64,
    /// Every segment file, by number.
    pub segments: Vec<SegmentRow>,
    /// The stored state of a replicated log. The next start may still clear its intact flag.
    pub replica: Option<ReplicaState>,
}

impl ShardRow {
    /// The number of live segments.
    #[must_use]
    pub fn segment_count(&self) -> usize {
        self.segments
            .iter()
            .filter(|segment| matches!(segment.role, SegmentRole::Sealed | SegmentRole::Newest))
            .count()
    }
}

/// The role of a segment file in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentRole {
    /// A live segment whose end is known.
    Sealed,
    /// The last live segment; its end is found by scanning.
    Newest,
    /// All of it is below the start offset.
    Retired,
    /// Removed from the log by a truncation, or prepared and never used.
    LeftOver,
    /// Its header is damaged.
    Headless,
}

/// A segment file.
#[derive(Debug, Clone, Copy)]
pub struct SegmentRow {
    pub seq: SegmentSeq,
    pub role: SegmentRole,
    /// Length of the file.
    pub bytes: u64,
    /// The first offset, and one past the last readable offset; both 0 without a header.
    pub base: Offset,
    pub end: Offset,
    /// One past the last batch that can be read.
    pub end_byte: u64,
    pub lineage: Lineage,
    pub batches: u64,
    pub records: u64,
    /// Milliseconds since 1970; 0 when nothing was read.
    pub newest_ms: u64,
    /// The number of unreadable regions.
    pub damage: u64,
}

/// A batch.
#[derive(Debug, Clone, Copy)]
pub struct BatchRow {
    pub key: ShardKey,
    pub segment: SegmentSeq,
    /// Where it begins in the segment.
    pub byte: u64,
    pub bytes: u64,
    pub version: u8,
    pub compression: Option<Format>,
    pub uncompressed_bytes: u64,
    pub kind: BatchKind,
    pub base: Offset,
    pub count: u32,
    /// Records with a key, and headers in all records.
    pub keys: usize,
    pub headers: usize,
    pub generation: Generation,
    pub lineage: Lineage,
    pub durable_end: Offset,
    pub timestamp_ms: u64,
    pub producer: Option<(ProducerId, Sequence)>,
}

/// Inspects the volume in `root`, whose broker must be stopped. Reads every batch of the selected shards.
///
/// # Errors
/// The directory is not a volume, is in use, or cannot be read. Damage is not an error; it appears in the report.
pub fn inspect(root: &Path, options: &Options) -> Result<Report, InspectError> {
    survey(&Tree::open(root)?, options).map(|survey| survey.report)
}

/// A report, with what a repair needs in addition.
pub(crate) struct Survey {
    pub report: Report,
    pub evidence: Evidence,
    pub slots: Vec<SlotRead>,
    /// The chosen logs whose directory is missing.
    pub missing: Vec<ShardKey>,
}

pub(crate) fn survey(tree: &Tree, options: &Options) -> Result<Survey, InspectError> {
    let mut sink = Sink::new(options);
    name_strangers(tree, &mut sink)?;
    let (reads, slots) = slots::read_all(tree, &mut sink)?;
    let mut evidence = Evidence::gather(&reads);
    let keys = find_shards(tree, &mut sink)?;
    let chosen = |key: &ShardKey| key.to_string().starts_with(&options.shard_prefix);
    let missing: Vec<ShardKey> = evidence.without_directory(&keys).filter(&chosen).collect();
    for &key in &missing {
        let path = names::shard(VOLUME, key);
        sink.damage(Finding::of_shard(key, &path, What::DirectoryMissing));
    }
    let wanted: Vec<ShardKey> = keys.into_iter().filter(|key| chosen(key)).collect();
    if wanted.is_empty() && missing.is_empty() && !options.shard_prefix.is_empty() {
        return Err(InspectError::NoSuchShard { prefix: options.shard_prefix.clone() });
    }
    let paths: Vec<DiskPath> = reads.iter().map(|read| read.path.clone()).collect();
    let mut shards = Vec::with_capacity(wanted.len());
    for key in wanted {
        let known = evidence.logs.entry(key).or_default();
        shards.push(shard::inspect(tree, &paths, key, known, &mut sink)?);
    }
    let (pool_files, pool_bytes) = pool(tree)?;
    let Sink { findings, damage, notes, batches, .. } = sink;
    let report =
        Report { run: evidence.run, slots, shards, batches, pool_files, pool_bytes, findings, damage, notes };
    Ok(Survey { report, evidence, slots: reads, missing })
}

/// Reports foreign files at the top level of the volume, and a missing lock file.
fn name_strangers(tree: &Tree, sink: &mut Sink<'_>) -> Result<(), InspectError> {
    let ours = [names::LOCK, names::LABEL, names::SLOTS, names::POOL, names::SHARDS];
    for entry in tree.list(&DiskPath::root(VOLUME))? {
        if !ours.contains(&entry.name.as_str()) && entry.name != names::SET_ASIDE {
            sink.note(Finding::of_file(entry.name, What::ForeignFile));
        }
    }
    if !tree.is_locked() {
        sink.note(Finding::of_file(names::LOCK.to_owned(), What::NoLock));
    }
    Ok(())
}

/// The shards that have a directory, by key.
fn find_shards(tree: &Tree, sink: &mut Sink<'_>) -> Result<Vec<ShardKey>, InspectError> {
    let mut keys = Vec::new();
    for entry in tree.list(&names::top(VOLUME, names::SHARDS))? {
        if names::is_new_shard(&entry.name) {
            continue;
        }
        let key = names::shard_of(&entry.name).filter(|_| entry.kind == EntryKind::Directory);
        match key.filter(|key| key.to_string() == entry.name) {
            Some(key) => keys.push(key),
            None => {
                sink.note(Finding::of_file(format!("{}/{}", names::SHARDS, entry.name), What::ForeignFile))
            }
        }
    }
    keys.sort();
    Ok(keys)
}

/// The number and total size of the pool's files. Their contents are irrelevant.
fn pool(tree: &Tree) -> Result<(u64, u64), InspectError> {
    let dir = names::top(VOLUME, names::POOL);
    let (mut files, mut bytes) = (0, 0);
    for entry in tree.list(&dir)? {
        if let (EntryKind::File, Ok(path)) = (entry.kind, dir.join(&entry.name)) {
            files += 1;
            bytes += tree.file(&path)?.1;
        }
    }
    Ok((files, bytes))
}

/// The core of a slot, or `None` for the slot that recovery writes.
fn core_of(core: CoreId) -> Option<CoreId> {
    (core != RECOVERY_CORE).then_some(core)
}
