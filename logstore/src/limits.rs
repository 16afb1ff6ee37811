//! The limits of the log, with their reasons. Scope: constants.
//! Not here: configurable sizes (`engine::EngineConfig`, `log::LogConfig`).

use felix_runtime::file::BLOCK_BYTES;

/// The block size, as a file length.
pub const BLOCK: u64 = BLOCK_BYTES as u64;

/// The most records in one batch, low enough that arithmetic on the count cannot overflow.
pub const BATCH_RECORDS_MAX: u32 = 65_536;

/// The most bytes in one batch, including its header. A reader must be able to hold this much at once.
pub const BATCH_BYTES_MAX: u32 = 16 << 20;

/// The size up to which singly appended records share a batch. Reading one record means reading its whole batch.
pub const GROWN_BYTES_MAX: usize = 4 << 10;

/// The alignment of batches, so that a search after damage need not try every byte.
pub(crate) const BATCH_ALIGN: usize = 8;

/// The smallest segment; sizes double from here.
pub const SEGMENT_BYTES_MIN: u64 = 64 << 10;

/// The largest segment.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 256 << 20;

/// Slots an engine needs: one open, one being spilled, one waiting, one ready.
pub(crate) const SLOTS_MIN: usize = 4;

/// The smallest slot.
pub(crate) const SLOT_BYTES_MIN: u64 = 1 << 20;

/// Bytes of slots per log that are worth a sync of each log's segment. Until slots hold this much, their syncs wait for
/// as long as the commit file has room. A higher value saves syncs, and makes recovery replay more.
pub(crate) const SYNC_BYTES_PER_LOG: u64 = 256 << 10;

/// The pieces at which a slot closes, once it holds its share of memory. Recovery keeps every piece's header in memory.
pub(crate) const SLOT_PIECES_MAX: usize = 65_536;

/// The marks of all shards in a slot's first round may take this fraction (1/n) of the slot.
pub(crate) const MARKS_SHARE: u64 = 4;

/// Offsets from one ceiling to the next (streams that acknowledge before they sync).
pub(crate) const CEILING_STEP: u64 = 65_536;

/// A piece of at least this size is written directly to its segment instead of to the commit file.
pub const DIRECT_BYTES: usize = 64 << 10;

/// The same threshold while spilling lags.
pub(crate) const DIRECT_BYTES_BEHIND: usize = 16 << 10;

/// A piece of at least this size is exempt from the limit of two small writes in flight per log.
pub const DEEP_BYTES: usize = 128 << 10;

/// The size limit of a piece, unless a single batch is larger.
pub(crate) const PIECE_BYTES_MAX: usize = 1 << 20;

/// How far past an unreadable batch recovery searches for proof that it was durable. Exceeds the largest batch.
pub(crate) const EVIDENCE_SEARCH_BYTES: u64 = 20 << 20;

/// Bytes per entry of a sparse index.
pub(crate) const INDEX_SPACING: u64 = 64 << 10;

/// A smaller segment gets no index file: one or two reads find any offset in it.
pub(crate) const INDEXED_BYTES_MIN: u64 = 1 << 20;

const _: () =
    assert!(BATCH_BYTES_MAX as u64 + BLOCK <= SEGMENT_BYTES_MAX, "a segment is never smaller than a batch");
const _: () = assert!(DIRECT_BYTES_BEHIND as u64 >= BLOCK, "a direct write is at least a block");
