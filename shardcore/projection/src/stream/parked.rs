//! The unsent end of a frame that a stalled subscriber has given up, to rebuild it from the log later. Scope: values.
//! Invariants: a rebuilt end is used only if its checksum shows that it has the same bytes.

use std::sync::Arc;

use bytes::Bytes;
use felix_runtime::crc;
use felix_wire::id::Offset;

use super::frame::{Frame, FrameLimits, View, cut};
use super::ring::{CompressedSlot, Page, Slot};

/// The page of a second attempt, in case the frame was merged from many small batches.
const RETRY_BYTES: usize = 4 << 20;
const ATTEMPTS_MAX: u8 = 2;

/// Which records a frame holds, and in which form.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Span {
    pub base: Offset,
    count: u32,
    is_compressed: bool,
    cost: usize,
}

/// The last bytes of a frame.
#[derive(Debug)]
pub(super) struct Tail {
    pub span: Span,
    bytes: usize,
    checksum: u32,
    attempts: u8,
}

impl Span {
    #[inline]
    pub(crate) fn of(frame: &Frame) -> Span {
        let is_compressed = frame.compressed_slot().is_some();
        Span { base: frame.base, count: frame.count, is_compressed, cost: frame.cost() }
    }

    /// The same records as one frame, if the page has them all.
    fn frame_in(self, page: &Page) -> Option<Arc<Frame>> {
        let holds =
            |base: Offset, end: Offset| base <= self.base && self.base.0 + u64::from(self.count) <= end.0;
        let plain = page.slots.iter().find(|slot| holds(slot.base, slot.end()));
        let compressed = page.compressed.iter().find(|slot| holds(slot.base, slot.end()));
        if self.is_compressed {
            return Some(Frame::compressed(compressed.cloned().or_else(|| plain?.compressed())?, 0).into());
        }
        let decompress =
            |slot: &CompressedSlot| Some(Slot::new(slot.base, slot.appended_ms, slot.records()?));
        let (slot, mut first) = (plain.cloned().or_else(|| decompress(compressed?))?, None);
        let limits = FrameLimits { records_max: self.count, bytes_max: usize::MAX };
        cut(&slot, self.base, limits, |frame| _ = first.get_or_insert(frame));
        first
    }
}

impl Tail {
    /// `bytes` must not include the frame's header.
    pub(crate) fn new(span: Span, bytes: &[u8]) -> Tail {
        Tail { span, bytes: bytes.len(), checksum: crc::extend(0, bytes), attempts: 0 }
    }

    /// The size of a page that should hold the frame.
    pub(crate) fn page_bytes(&self) -> usize {
        if self.attempts == 0 { self.span.cost + self.span.cost / 4 } else { RETRY_BYTES }
    }

    /// Finds the bytes in a page that starts at the frame.
    pub(crate) fn rebuild(&mut self, page: &Page, view: View, offsets: bool) -> Option<Bytes> {
        self.attempts = self.attempts.saturating_add(1);
        let (head, body) = self.span.frame_in(page)?.chunks(view, offsets);
        let last = if body.is_empty() { head } else { body };
        let tail = last.slice(last.len().checked_sub(self.bytes)?..);
        (crc::extend(0, &tail) == self.checksum).then_some(tail)
    }

    /// Gives up, because the log no longer has the records.
    pub(crate) fn lose(&mut self) {
        self.attempts = ATTEMPTS_MAX;
    }

    /// Whether it cannot be rebuilt, as after retention or compaction.
    pub(crate) fn is_lost(&self) -> bool {
        self.attempts >= ATTEMPTS_MAX
    }
}
