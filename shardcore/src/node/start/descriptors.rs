//! Divides the process's file descriptors between segment files and everything else. Scope: per process, once at start.
//! Not here: closing and reopening segment files to stay within the share (`felix_runtime::file`).

use felix_runtime::probe::FILES_PER_EXECUTOR;

/// HTTP connections, the control-plane client, certificates and state files.
const PER_PROCESS: u64 = 256;
/// The commit slots of one core on one volume, including extra ones, and a pool file: two descriptors each.
const PER_ENGINE: u64 = 18;
/// Held briefly by a core's file threads.
const PER_CORE: u64 = 8;
/// With fewer segment files open, a core would reopen one for nearly every operation.
const SEGMENTS_MIN: u64 = 8;

/// The descriptors a broker needs, in addition to those of its executors.
pub fn needed(cores: usize, volumes: usize) -> u64 {
    let storage = if volumes == 0 { 0 } else { PER_CORE + SEGMENTS_MIN + volumes as u64 * PER_ENGINE };
    PER_PROCESS + cores as u64 * storage
}

/// The descriptors each core may use for segment files when the process has `limit`.
pub fn for_segments(limit: u64, cores: usize, volumes: usize) -> usize {
    let spare = limit.saturating_sub(needed(cores, volumes) + cores as u64 * FILES_PER_EXECUTOR);
    usize::try_from(SEGMENTS_MIN + spare / cores.max(1) as u64).unwrap_or(usize::MAX)
}
