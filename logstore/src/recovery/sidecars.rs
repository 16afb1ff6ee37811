//! Finds the indexes and snapshots of a recovered log. Scope: functions of one recovery.
//! Invariants: no sidecar is read, and none can cause a refusal.
//! Not here: validating them (`engine::jobs`).

use felix_runtime::file::{Entry, OpenFlags, OpenMode};

use super::shard::{Found, Setting};
use crate::names;
use crate::segment::index::entry_bytes_max;
use crate::sidecar::{Kind, Sidecar, file_bytes};

/// Adds the sidecars among `entries`, the listing of the log's directory, to `found`.
pub(super) async fn collect(setting: &Setting, entries: &[Entry], found: &mut Found) {
    let Found { state, leftovers, .. } = found;
    let unfinished = names::unfinished(setting.volume, state.key).into_iter();
    leftovers.extend(unfinished.filter(|path| entries.iter().any(|entry| entry.name == path.name())));
    for sidecar in entries.iter().filter_map(|entry| Sidecar::from_file_name(&entry.name)) {
        let path = names::sidecar(setting.volume, state.key, sidecar);
        let Ok(at) = state.segments.binary_search_by_key(&sidecar.segment, |segment| segment.end.segment)
        else {
            leftovers.push(path);
            continue;
        };
        let mut bytes = 0;
        if sidecar.kind == Kind::Index {
            // An upper bound saves opening one file per segment.
            bytes = file_bytes(entry_bytes_max(state.segments[at].end.byte));
        } else if let Ok((file, len)) = setting.disk_queue.open(path, OpenFlags::plain(OpenMode::Read)).await
        {
            setting.disk_queue.close(file).await;
            bytes = len;
        }
        state.sidecars.insert(sidecar, bytes);
    }
}
