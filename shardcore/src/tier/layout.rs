//! Where things are in a store (`docs/reference/log-format.md`). Scope: functions.
//! Invariants: each name is one escaped path component, so no request reaches outside its stream's directories.

use felix_control::{OFFLOAD_BACKUP_PREFIX, StreamKey};
use object_store::path::Path;

use super::error::{Error, Result};

pub(crate) const HISTORIES_DIR: &str = "streams";
/// The stream's catalog entry, in a history's directory.
pub(crate) const STREAM_FILE: &str = "stream.json";
/// The descriptor, in the directory of a complete backup.
pub(crate) const BACKUP_FILE: &str = "backup.json";

/// The parent of the offloaded histories of every stream that has had this name.
pub(crate) fn histories(key: &StreamKey) -> Result<Path> {
    join(Path::from(HISTORIES_DIR), [&key.tenant_id, &key.namespace, &key.stream])
}

pub(crate) fn backups(key: &StreamKey) -> Result<Path> {
    join(Path::from("backups"), [&key.tenant_id, &key.namespace, &key.stream])
}

pub(crate) fn history(key: &StreamKey, id: &str) -> Result<Path> {
    join(histories(key)?, [id])
}

pub(crate) fn backup(key: &StreamKey, name: &str) -> Result<Path> {
    join(backups(key)?, [name])
}

/// The backup or history that is listed as `name`.
pub(crate) fn restore_source(key: &StreamKey, name: &str) -> Result<Path> {
    name.strip_prefix(OFFLOAD_BACKUP_PREFIX).map_or_else(|| backup(key, name), |id| history(key, id))
}

/// A place among the backups of whole clusters.
pub(crate) fn snapshots(names: &[String]) -> Result<Path> {
    names.iter().try_fold(Path::from("clusters"), |dir, name| join(dir, [name]))
}

pub(crate) fn shard(dir: &Path, shard: u32) -> Path {
    dir.clone().join(shard.to_string())
}

/// An empty name would be dropped, and a deletion would then reach the parent.
fn join<const N: usize>(dir: Path, names: [&str; N]) -> Result<Path> {
    names.into_iter().try_fold(dir, |dir, name| match name {
        "" => Err(Error::NotFound("a name in a store cannot be empty".into())),
        name => Ok(dir.join(name)),
    })
}
