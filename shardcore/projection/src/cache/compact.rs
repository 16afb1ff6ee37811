//! Cache log compaction: copies the live values of the oldest segments to the end, then removes those segments.
//! Sans-io.
//! Scope: one [`Compaction`] per cache shard with a log. Owns: the progress of copying.
//! Invariants: a segment is removed only after all its live values are durable elsewhere; a value is copied only if no
//! claimed write overwrites or deletes it, so a copy never follows the write that ended its value; a copy keeps the
//! version; segments are removed oldest first, so a delete outlasts every older value of its key.
//! Not here: pacing (`maintenance::state_compaction`); reading, appending and removing (`shard`); the list of segments
//! (`felix_logstore`).

use felix_logstore::record::{Batch, BatchKind};
use felix_wire::id::Offset;

use super::record::CacheRecord;
use super::{CacheCore, Change, Draft};
use crate::record::BadRecord;

/// The log may grow to this multiple of its live bytes.
const LOG_PER_LIVE: u64 = 2;
/// A log that is N times its allowed size is compacted N times as fast, up to this limit, which leaves the core time
/// for clients.
const HASTE_MAX: u64 = 4;
/// A full pass must shrink the log by at least one part in this many, or the log is left alone until it has grown by
/// half.
const GAIN_PART: u64 = 8;
/// Bytes per read; small enough that no write waits long behind one page's copies.
const PAGE_BYTES: usize = 256 << 10;

/// How long a segment is kept for a watch that makes no progress through the current values in it.
const WATCH_WAIT_MS: u64 = 10_000;

/// A log's current offsets and size.
#[derive(Debug, Clone, Copy)]
pub struct LogShape {
    pub start: Offset,
    /// The end of the sealed segments to remove together; `None` if only the open segment is left.
    pub sealed_end: Option<Offset>,
    pub bytes: u64,
    /// Everything below this offset is durable.
    pub durable_end: Offset,
}

impl LogShape {
    /// The factor by which to speed up compaction of a log with `live_bytes` in use: 1 if it is barely over its allowed
    /// size.
    pub fn haste(&self, live_bytes: u64, log_bytes_min: u64) -> u64 {
        (self.bytes / may_have(live_bytes, log_bytes_min).max(1)).clamp(1, HASTE_MAX)
    }
}

/// The size in bytes up to which a log is not compacted.
pub fn may_have(live_bytes: u64, log_bytes_min: u64) -> u64 {
    log_bytes_min.max(live_bytes.saturating_mul(LOG_PER_LIVE))
}

/// The next step of a cache log's compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactStep {
    /// Nothing to do until the log grows.
    Idle,
    /// Wait until the log's durable end reaches this offset.
    WaitDurable(Offset),
    /// Read a page and pass it to [`CacheCore::compact_page`].
    Read { from: Offset, until: Offset, bytes_max: usize },
    /// A page is being read.
    Reading,
    /// Trim the log to this offset, then call [`CacheCore::log_starts`].
    Trim { start: Offset },
}

/// Decides whether a log is too long. Scope: one per compacted log.
#[derive(Debug, Default)]
pub(crate) struct Threshold {
    pass: Option<Pass>,
    /// No pass starts below this log size. Set when a pass gained almost nothing, because the data is live or small
    /// batches take more space than estimated.
    quiet_below: u64,
}

/// One pass over everything that the log held when the pass began.
#[derive(Debug, Clone, Copy)]
struct Pass {
    end: Offset,
    /// The log's size when the pass began.
    bytes: u64,
    copied_bytes: u64,
}

impl Threshold {
    /// Whether to remove sealed segments from a log with `live_bytes` in use. A log shorter than `log_bytes_min` is
    /// left alone.
    pub(crate) fn exceeded(&mut self, shape: LogShape, live_bytes: u64, log_bytes_min: u64) -> bool {
        if shape.bytes <= may_have(live_bytes, log_bytes_min) {
            *self = Threshold::default();
            return false;
        }
        match self.pass {
            _ if shape.bytes < self.quiet_below => false,
            Some(pass) if shape.start < pass.end => true,
            Some(pass) if pass.copied_bytes > pass.bytes - pass.bytes / GAIN_PART => {
                *self = Threshold { pass: None, quiet_below: shape.bytes + shape.bytes / 2 };
                false
            }
            _ => {
                self.pass = Some(Pass { end: shape.durable_end, bytes: shape.bytes, copied_bytes: 0 });
                true
            }
        }
    }

    /// Records that `bytes` of existing data were copied to the end of the log.
    pub(crate) fn copied(&mut self, bytes: u64) {
        if let Some(pass) = &mut self.pass {
            pass.copied_bytes += bytes;
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Run {
    next: Offset,
    end: Offset,
    reading: bool,
    /// The log must be durable up to here before the segment is removed.
    durable: Offset,
}

/// The compaction state of one cache log.
#[derive(Debug, Default)]
pub struct Compaction {
    run: Option<Run>,
    threshold: Threshold,
    /// A read failed, so no more segments are removed.
    stopped: bool,
    /// The value that a watch had yet to read when a trim was last due, and since when.
    watched: Option<(Offset, u64)>,
}

impl CacheCore {
    /// Returns the next compaction step.
    pub fn compact(&mut self, shape: LogShape, log_bytes_min: u64) -> CompactStep {
        let live_bytes = self.live_bytes();
        let compaction = &mut self.compaction;
        if compaction.stopped {
            return CompactStep::Idle;
        }
        let run = match &mut compaction.run {
            Some(run) => run,
            None => match shape.sealed_end {
                Some(end) if compaction.threshold.exceeded(shape, live_bytes, log_bytes_min) => {
                    compaction.run.insert(Run { next: shape.start, end, reading: false, durable: Offset(0) })
                }
                _ => return CompactStep::Idle,
            },
        };
        if run.reading {
            return CompactStep::Reading;
        }
        if run.next >= run.end {
            return match run.durable {
                durable if durable > shape.durable_end => CompactStep::WaitDurable(durable),
                _ => CompactStep::Trim { start: run.end },
            };
        }
        run.reading = true;
        CompactStep::Read { from: run.next, until: run.end, bytes_max: PAGE_BYTES }
    }

    /// Takes the requested page, read up to `end`, and returns the copies to append. Either claim them all and call
    /// [`Self::copies_claimed`], or claim none and call [`Self::copies_put_off`].
    ///
    /// # Errors
    /// A record cannot be decoded. Compaction of this log then stops for good.
    pub fn compact_page(
        &mut self,
        batches: &[Batch],
        end: Offset,
        now_ms: u64,
    ) -> Result<Vec<Draft>, BadRecord> {
        let Some(run) = self.compaction.run else { return Ok(Vec::new()) };
        let now_ms = self.advance(now_ms);
        let mut copies = Vec::new();
        let mut receipts = self.receipts.within(run.next..run.end.min(end)).into_iter().peekable();
        for batch in batches.iter().filter(|batch| batch.head().kind == BatchKind::Data) {
            for record in batch.records().filter(|record| (run.next..run.end).contains(&record.offset)) {
                match CacheRecord::decode(&record.payload) {
                    Ok(found) => {
                        copies.extend(self.copy_of(found, &record, now_ms));
                        while let Some(receipt) = receipts.next_if(|receipt| receipt.at <= record.offset) {
                            let value = found.value().filter(|_| receipt.has_removed()).unwrap_or_default();
                            copies.push(Draft::receipt(receipt, record.payload.slice_ref(value)));
                        }
                    }
                    Err(fault) => {
                        self.compaction.stopped = true;
                        return Err(BadRecord { offset: record.offset, fault });
                    }
                }
            }
        }
        if let Some(run) = &mut self.compaction.run {
            run.next = run.next.max(end);
        }
        Ok(copies)
    }

    /// Whether a trim to `start` should wait for a watch that is reading current values below it, and would otherwise
    /// have to start again.
    pub fn is_watched_below(&mut self, start: Offset, now_ms: u64) -> bool {
        let Some(oldest) = self.watches.oldest_value().filter(|oldest| *oldest < start) else { return false };
        self.compaction.watched.take_if(|(before, _)| *before != oldest);
        now_ms.abs_diff(self.compaction.watched.get_or_insert((oldest, now_ms)).1) < WATCH_WAIT_MS
    }

    /// The offset of a record that holds the key's newest value, and that compaction has not passed.
    pub fn value_at(&mut self, key: &[u8], now_ms: u64) -> Offset {
        let at = self.newest(key, now_ms).at;
        let passed = self.compaction.run.is_some_and(|run| at < run.next);
        if passed { self.claimed.last_of(key).unwrap_or(at) } else { at }
    }

    /// Drafts a copy of the record's value, if it is the live value and no claimed write replaces it.
    fn copy_of(
        &mut self,
        found: CacheRecord<'_>,
        record: &felix_logstore::record::Record,
        now_ms: u64,
    ) -> Option<Draft> {
        let (CacheRecord::Put { key, value, .. } | CacheRecord::Copy { key, value, .. }) = found else {
            return None;
        };
        let slot = self.table.find(key)?;
        let entry = *self.table.value(slot);
        if entry.at != record.offset || self.claimed.has(key) {
            return None;
        }
        if entry.expiry.is_past(now_ms) {
            // The record is about to be removed, so the key must go too.
            self.forget(slot);
            return None;
        }
        let value = record.payload.slice_ref(value);
        let change = Change::Copy { value, expiry: entry.expiry, version: entry.version };
        Some(Draft { key: key.into(), change })
    }

    /// Records that all of the page's copies have offsets and take `bytes` of the log.
    pub fn copies_claimed(&mut self, bytes: u64) {
        let end = self.claimed.end();
        self.compaction.threshold.copied(bytes);
        if let Some(run) = &mut self.compaction.run {
            // A claimed write that made a copy unnecessary must be durable too.
            run.durable = end;
            run.reading = false;
        }
    }

    /// Postpones a page whose copies did not all fit: it is read again later, from `from`. Copies already claimed may
    /// be repeated.
    pub fn copies_put_off(&mut self, from: Offset) {
        if let Some(run) = &mut self.compaction.run {
            (run.next, run.reading) = (from, false);
        }
    }

    /// Stops compaction for good after a failed read: the unread page may hold the only copy of some values.
    pub fn compaction_failed(&mut self) {
        self.compaction = Compaction { stopped: true, ..Compaction::default() };
    }

    /// Records that the log now starts at `start`.
    pub fn log_starts(&mut self, start: Offset) {
        self.log_start = self.log_start.max(start);
        if self.compaction.run.is_some_and(|run| run.end <= start) {
            self.compaction.run = None;
        }
    }
}
