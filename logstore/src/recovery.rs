//! Recovers the files of a volume into writable logs. Scope: one per volume and start, before any engine.
//! Owns: the order of the steps (locks, slots, pieces, validation, then writing), and every refusal.
//! Invariants: nothing is judged before every copy has been read; missing data that is known to have been durable
//! causes a refusal that names the log, the file and the byte; later data may be truncated; a crash at any point
//! preserves what the next recovery needs; a second recovery gets the same result; data that is readable but may not be
//! durable is never relied on; one failed or corrupted read changes nothing.
//! Not here: writing to logs (`engine`). Recovery never appends to or reuses a file of an earlier process.

mod doubt;
pub(crate) mod evidence;
pub(crate) mod finish;
pub(crate) mod headers;
mod holes;
pub(crate) mod layout;
mod look;
mod merge;
mod reclaim;
mod replay;
mod shard;
mod sidecars;
pub(crate) mod slots;

use std::time::Duration;

use felix_runtime::file::{BufPool, DiskError, DiskPath, Done, FileId, Op, Token, VolumeId};
use felix_wire::id::Offset;

use crate::engine::Reservations;
use crate::id::{Run, ShardKey};
use crate::log::LogState;
use crate::script::{DiskQueue, Scripts};

/// How long recovery waits for the locks of a dead process.
pub const LOCK_WAIT: Duration = Duration::from_secs(5);

/// Settings of one recovery.
#[derive(Debug, Clone, Copy)]
pub struct RecoveryConfig {
    pub volume: VolumeId,
    /// The volume's boot id. It must differ from the last run's whenever unsynced writes may have been lost since: after
    /// a reboot or a remount, and in a copy of the files.
    pub boot: [u8; 16],
    /// A random seed that differs at every start.
    pub entropy: u64,
    /// The recovery uses tokens from this value upwards.
    pub first_token: u64,
    /// Usually [`LOCK_WAIT`].
    pub lock_wait: Duration,
}

/// A volume that is ready to be written.
#[derive(Debug)]
pub struct Recovered {
    /// The number of this process's use of the volume.
    pub run: Run,
    /// As in [`RecoveryConfig`], for the engines.
    pub boot: [u8; 16],
    /// The volume's lock, held while this file is open. Close it last.
    pub lock: FileId,
    /// Sorted by key.
    pub logs: Vec<LogState>,
    /// Logs that cannot be served. Their files are left as they are.
    pub refused: Vec<Refused>,
    /// Logs whose tail was truncated because it was never durable, each with its new end.
    pub torn: Vec<(ShardKey, Offset)>,
    /// Segments whose damaged header was corrected by its checksum, or rebuilt from the batches.
    pub corrected: Vec<DiskPath>,
    /// The logs whose move between volumes was interrupted. If another volume has such a log too, one copy is spare.
    pub moving: Vec<ShardKey>,
    /// Logs that are on another volume, but that the slots kept for refused logs still describe. A new log with such a
    /// key must not be created here.
    pub moved_away: Vec<ShardKey>,
}

/// A log that cannot be served.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("log {key}: {path} at byte {byte}: {why}")]
pub struct Refused {
    pub key: ShardKey,
    pub path: DiskPath,
    pub byte: u64,
    pub why: Refusal,
}

/// Why a log is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// Offsets up to `durable` were acknowledged, but the readable data ends at `found`.
    #[error("damaged: durable up to {durable}, readable up to {found}")]
    Damaged { found: Offset, durable: Offset },
    #[error("the segment is missing")]
    SegmentMissing,
    #[error("the segment header is damaged")]
    HeadDamaged,
    #[error("the directory of the log is missing")]
    DirectoryMissing,
    /// Written by a later version of this program.
    #[error("unknown format version {0}; a newer felix-broker may have written it")]
    Version(u32),
    #[error("{0}")]
    Disk(DiskError),
}

/// Why a volume cannot be used at all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// Another process is using the volume, or a dead process still has writes in flight.
    #[error("{path} is locked by another process")]
    Locked { path: DiskPath },
    #[error("{path}: unsupported slot version {version}")]
    Version { path: DiskPath, version: u32 },
    #[error("{path}: {error}")]
    Disk { path: DiskPath, error: DiskError },
}

/// A recovery in progress: a state machine that emits disk operations and ends with the recovered logs.
pub struct Recovery {
    disk_queue: DiskQueue,
    scripts: Scripts<Result<Recovered, RecoveryError>>,
}

impl Recovery {
    /// Starts a recovery. `pool` must hold 8 MiB.
    #[must_use]
    pub fn new(config: RecoveryConfig, pool: BufPool) -> Recovery {
        let disk_queue = DiskQueue::new(config.first_token, pool, Reservations::default());
        let mut scripts = Scripts::new(disk_queue.clone());
        let for_script = disk_queue.clone();
        scripts.start(async move { finish::recover(&for_script, config).await });
        Recovery { disk_queue, scripts }
    }

    /// The next disk operation to execute.
    pub fn poll_op(&mut self) -> Option<(Token, Op)> {
        self.scripts.retry_starved();
        self.disk_queue.poll_op()
    }

    /// Handles a completed operation. Returns false if the token belongs to another component.
    pub fn complete(&mut self, done: Done) -> bool {
        self.scripts.complete(done)
    }

    /// Returns the result, exactly once, when the recovery has finished.
    pub(crate) fn poll_result(&mut self) -> Option<Result<Recovered, RecoveryError>> {
        self.scripts.poll_ended()
    }
}
