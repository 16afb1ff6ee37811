//! The names of a volume's files. Scope: functions.
//! Invariants: a name fully identifies the file's owner; names contain no client-supplied text.
//! Not here: the contents of the files.
//!
//! A log's name is a hash of its tenant, namespace, stream, shard and purpose. A replica that was added or rebuilt XORs a
//! *salt* from its assignment into the lower 64 bits. Numbers are zero-padded hexadecimal: 32 digits for a name, 4 for a
//! core, 8 for a slot and 16 otherwise.

use felix_runtime::file::{BadPath, DiskPath, VolumeId};
use felix_wire::id::{CoreId, Incarnation};

use crate::id::{Run, SegmentSeq, ShardKey};
use crate::sidecar::{Kind, Sidecar};

/// The file that a process locks while it uses the volume.
pub const LOCK: &str = "felix.lock";
/// The file in which the broker keeps the ids of the volume and its cluster.
pub const LABEL: &str = "volume.json";
/// Directory of commit slots.
pub const SLOTS: &str = "slots";
/// Directory of spare segment files.
pub(crate) const POOL: &str = "pool";
/// Directory with a directory per log.
pub const SHARDS: &str = "shards";
/// Directory where a repair keeps the files it replaced.
pub(crate) const SET_ASIDE: &str = "set-aside";
/// An empty file that tells recovery that unsynced writes may be lost: in a log's directory for that log, and among
/// the slots for all logs. It needs no sync, and so no working drive, because it only has to last as long as the mount.
pub(crate) const SYNC_FAILED: &str = "sync-failed";
/// The suffix of a log's directory while it is being recreated.
const NEW: &str = ".new";
/// The suffix of a log's copy while it arrives from another volume, or after it has left.
const MOVING: &str = ".moving";

/// Generated names use only safe characters, so they are always valid paths.
fn path(volume: VolumeId, text: &str) -> DiskPath {
    let parsed: Result<DiskPath, BadPath> = DiskPath::new(volume, text);
    parsed.expect("a name made of letters and digits")
}

/// A file or directory right below the root.
#[must_use]
pub(crate) fn top(volume: VolumeId, name: &'static str) -> DiskPath {
    path(volume, name)
}

/// A slot of a core; `index` distinguishes the core's slots.
#[must_use]
pub fn slot(volume: VolumeId, run: Run, core: CoreId, index: u32) -> DiskPath {
    path(volume, &format!("{SLOTS}/r{:016x}-c{:04x}-{index:08x}.slot", run.0, core.0))
}

/// The name of a slot that can be neither freed nor reused.
#[must_use]
pub(crate) fn slot_aside(volume: VolumeId, run: Run, core: CoreId, index: u32) -> DiskPath {
    path(volume, &format!("{SLOTS}/r{:016x}-c{:04x}-{index:08x}.aside", run.0, core.0))
}

/// The slot that recovery writes.
#[must_use]
pub(crate) fn recovered(volume: VolumeId, run: Run) -> DiskPath {
    path(volume, &format!("{SLOTS}/r{:016x}-recovered.slot", run.0))
}

/// The run in the name of a slot.
#[must_use]
pub(crate) fn run_of_slot(name: &str) -> Option<Run> {
    let digits = name.strip_prefix('r')?.get(..16)?;
    u64::from_str_radix(digits, 16).ok().map(Run)
}

/// A file of the pool.
#[must_use]
pub(crate) fn pooled(volume: VolumeId, run: Run, core: CoreId, number: u64) -> DiskPath {
    path(volume, &format!("{POOL}/r{:016x}-c{:04x}-{number:016x}.seg", run.0, core.0))
}

/// Directory of one log.
#[must_use]
pub fn shard(volume: VolumeId, key: ShardKey) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}"))
}

/// A temporary directory that will replace a log's directory.
#[must_use]
pub(crate) fn new_shard(volume: VolumeId, key: ShardKey) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}{NEW}"))
}

/// A temporary directory for a log that moves between volumes.
#[must_use]
pub(crate) fn moving_shard(volume: VolumeId, key: ShardKey) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}{MOVING}"))
}

/// Whether `name` is a temporary directory of either kind.
#[must_use]
pub(crate) fn is_new_shard(name: &str) -> bool {
    [NEW, MOVING].iter().any(|suffix| name.strip_suffix(suffix).and_then(shard_of).is_some())
}

/// The log a directory belongs to.
#[must_use]
pub fn shard_of(name: &str) -> Option<ShardKey> {
    let (hash, incarnation) = name.split_once('-')?;
    if hash.len() != 32 || incarnation.len() != 16 {
        return None;
    }
    let name = u128::from_str_radix(hash, 16).ok()?;
    Some(ShardKey { name, incarnation: Incarnation(u64::from_str_radix(incarnation, 16).ok()?) })
}

/// A segment of a log.
#[must_use]
pub fn segment(volume: VolumeId, key: ShardKey, seq: SegmentSeq) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}/{}", segment_name(seq)))
}

pub(crate) fn segment_name(seq: SegmentSeq) -> String {
    format!("{:016x}.seg", seq.0)
}

/// An index or a snapshot of a log.
#[must_use]
pub fn sidecar(volume: VolumeId, key: ShardKey, sidecar: Sidecar) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}/{}", sidecar.file_name()))
}

/// The file in a log's directory that is being written and will be renamed. Recovery removes it.
#[must_use]
pub(crate) fn partial(volume: VolumeId, key: ShardKey) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}/partial.tmp"))
}

/// The snapshot in parts that is being written. No segment has its number, so the recovery of every release removes it.
#[must_use]
pub(crate) fn partial_state(volume: VolumeId, key: ShardKey) -> DiskPath {
    sidecar(volume, key, Sidecar { kind: Kind::State, segment: SegmentSeq(0) })
}

/// The compacted segment that is being written.
#[must_use]
pub(crate) fn compacting(volume: VolumeId, key: ShardKey) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}/compacting.tmp"))
}

/// The [`SYNC_FAILED`] file for all logs.
pub(crate) fn slot_sync_failed(volume: VolumeId) -> DiskPath {
    path(volume, &format!("{SLOTS}/{SYNC_FAILED}"))
}

/// A log's [`SYNC_FAILED`] file.
pub(crate) fn sync_failed(volume: VolumeId, key: ShardKey) -> DiskPath {
    path(volume, &format!("{SHARDS}/{key}/{SYNC_FAILED}"))
}

/// The files that unfinished work leaves in a log's directory. Recovery removes them once it has recorded the log's state.
pub(crate) fn unfinished(volume: VolumeId, key: ShardKey) -> [DiskPath; 3] {
    [partial(volume, key), compacting(volume, key), sync_failed(volume, key)]
}

/// The number of a segment, from its file name.
#[must_use]
pub fn segment_of(name: &str) -> Option<SegmentSeq> {
    let digits = name.strip_suffix(".seg").filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok().map(SegmentSeq)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_whose_files_they_are() {
        let volume = VolumeId(0);
        let key = ShardKey { name: u128::MAX - 3, incarnation: Incarnation(7) };
        assert_eq!(shard_of(shard(volume, key).name()), Some(key));
        assert_eq!(shard_of(new_shard(volume, key).name()), None);
        assert!(is_new_shard(new_shard(volume, key).name()) && !is_new_shard(shard(volume, key).name()));
        assert_eq!(segment_of(segment(volume, key, SegmentSeq(19)).name()), Some(SegmentSeq(19)));
        assert_eq!(run_of_slot(slot(volume, Run(5), CoreId(1), 2).name()), Some(Run(5)));
        assert_eq!(run_of_slot(recovered(volume, Run(6)).name()), Some(Run(6)));
        assert_eq!((shard_of("x"), segment_of("7.seg"), run_of_slot("rx")), (None, None, None));
    }
}
