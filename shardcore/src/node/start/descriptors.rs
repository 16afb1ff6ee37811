//! Divides the process's file descriptors between segment files, Kafka connections and everything else.
//! Scope: per process, once at start.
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

/// The descriptors a broker needs, in addition to those of its cores' executors.
pub(crate) fn needed(cores: usize, volumes: usize) -> u64 {
    let storage = if volumes == 0 { 0 } else { PER_CORE + SEGMENTS_MIN + volumes as u64 * PER_ENGINE };
    PER_PROCESS + cores as u64 * storage + volumes as u64 * FILES_PER_EXECUTOR
}

/// The descriptors that each core may use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shares {
    pub segments: usize,
    pub kafka_connections: u32,
}

/// Divides `limit`. Each core gets up to `kafka_wanted` connections, but at most half of what is spare.
pub(crate) fn shares(limit: u64, cores: usize, volumes: usize, kafka_wanted: u32) -> Shares {
    let spare = limit.saturating_sub(needed(cores, volumes) + cores as u64 * FILES_PER_EXECUTOR);
    let spare = spare / cores.max(1) as u64;
    let kafka_connections = kafka_wanted.min(u32::try_from(spare / 2).unwrap_or(u32::MAX).max(1));
    let segments = SEGMENTS_MIN + spare.saturating_sub(kafka_connections.into());
    Shares { segments: usize::try_from(segments).unwrap_or(usize::MAX), kafka_connections }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kafka_connections_leave_the_logs_half_of_a_low_limit() {
        let (without, with) = (shares(1_024, 2, 1, 0), shares(1_024, 2, 1, 512));
        assert_eq!(with.segments + with.kafka_connections as usize, without.segments);
        assert!(with.segments > without.segments / 2 && with.kafka_connections > 100, "{with:?}");
        assert_eq!(shares(65_536, 2, 1, 512).kafka_connections, 512);
    }
}
