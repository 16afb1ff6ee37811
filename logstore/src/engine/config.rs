//! The configuration of an engine. Scope: values.
//! Invariants: [`EngineConfig::check`] has passed before an engine uses it.
//! Not here: the configuration of a log (`log::LogConfig`).

use std::time::Duration;

use felix_runtime::file::VolumeId;
use felix_wire::id::CoreId;

use super::reserve::Reservations;
use crate::commit::mark::MARK_BYTES;
use crate::id::Run;
use crate::limits::{BATCH_BYTES_MAX, MARKS_SHARE, SEGMENT_BYTES_MIN, SLOT_BYTES_MIN, SLOTS_MIN};

/// Settings of one engine.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    pub volume: VolumeId,
    pub core: CoreId,
    /// Chosen by recovery; higher than any earlier run on the volume.
    pub run: Run,
    /// The volume's boot id.
    pub boot: [u8; 16],
    /// A random seed that differs at every start.
    pub entropy: u64,
    /// The engine uses tokens from this value upwards.
    pub first_token: u64,
    /// The number of slot files in the commit file.
    pub slots: usize,
    pub slot_bytes: u64,
    /// Writes the commit file through the page cache. Logs that settle before a sync then do not wait for the drive,
    /// while synced rounds get slower.
    pub buffered: bool,
    /// The limit on bytes that all logs together hold in memory until they reach their segments.
    pub memory_bytes_max: usize,
    /// Direct writes in flight per segment. Small writes are limited to two, so that later batches are merged.
    pub direct_depth: usize,
    /// The flush interval of logs with `Fsync::Periodic`.
    pub flush_every: Duration,
    /// After settling nothing for this long, the engine records the durable end of every log.
    pub idle_after: Duration,
    /// Writes are refused when the volume has less space than this.
    pub space_low_bytes: u64,
    /// Writes resume when the volume has this much space.
    pub space_high_bytes: u64,
    pub space_every: Duration,
    /// Shared by all engines of the volume.
    pub reservations: Reservations,
    /// The limit on segment files kept for reuse. It rises to one per log if there are more logs.
    pub pool_files_max: usize,
    /// Of these, this many are zero-filled in the background while a large log is being written and the volume has room.
    /// They match that log's segments, up to `pool_fill_bytes`.
    pub pool_fill: usize,
    pub pool_fill_bytes: u64,
    /// The limit on sealed segments that are open for reading.
    pub read_files_max: usize,
    /// The limit on cached indexes. 1 MiB covers 2 GiB of segments.
    pub index_bytes_max: u64,
    /// The limit on concurrent reads.
    pub reads_max: usize,
}

impl EngineConfig {
    /// A broker's default settings for one core and volume.
    #[must_use]
    pub fn new(volume: VolumeId, core: CoreId, run: Run, boot: [u8; 16], entropy: u64) -> EngineConfig {
        EngineConfig {
            volume,
            core,
            run,
            boot,
            entropy,
            first_token: 0,
            slots: SLOTS_MIN,
            slot_bytes: 64 << 20,
            buffered: false,
            memory_bytes_max: 64 << 20,
            direct_depth: 8,
            flush_every: Duration::from_millis(250),
            idle_after: Duration::from_millis(100),
            space_low_bytes: 1 << 30,
            space_high_bytes: 2 << 30,
            space_every: Duration::from_secs(1),
            reservations: Reservations::default(),
            pool_files_max: 16,
            pool_fill: 2,
            pool_fill_bytes: 64 << 20,
            read_files_max: 256,
            index_bytes_max: 4 << 20,
            reads_max: 1_024,
        }
    }

    /// The most logs that one engine can hold. Their marks must fit in a fixed share of a slot.
    #[must_use]
    pub(crate) fn logs_max(&self) -> usize {
        usize::try_from(self.slot_bytes / MARKS_SHARE).unwrap_or(usize::MAX) / MARK_BYTES
    }

    /// The bytes of a slot with few logs, whose data stays in memory until the slot is closed.
    pub(super) fn slot_memory_bytes(&self) -> u64 {
        (self.memory_bytes_max / 4) as u64
    }

    /// Validates the limits.
    ///
    /// # Errors
    /// Describes the invalid limit.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.slots < SLOTS_MIN || self.slot_bytes < SLOT_BYTES_MIN {
            return Err("an engine needs at least 4 slots of 1 MiB");
        }
        if self.slot_bytes > u64::from(u32::MAX) || !self.slot_bytes.is_multiple_of(crate::limits::BLOCK) {
            return Err("the slot size must be a whole number of blocks below 4 GiB");
        }
        if self.memory_bytes_max < 2 * BATCH_BYTES_MAX as usize {
            return Err("log memory must hold two of the largest batches");
        }
        if self.pool_fill_bytes < SEGMENT_BYTES_MIN
            || !self.pool_fill_bytes.is_multiple_of(crate::limits::BLOCK)
        {
            return Err("a prefilled file must be a whole number of blocks and at least 64 KiB");
        }
        if self.space_high_bytes < self.space_low_bytes || self.direct_depth == 0 || self.reads_max == 0 {
            return Err("a limit is zero, or a minimum exceeds its maximum");
        }
        Ok(())
    }
}
