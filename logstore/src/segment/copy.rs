//! Copies a sealed segment into a new file that replaces it. Sans-io. Scope: one [`SegmentCopy`] per repair.
//! Invariants: the copy covers exactly the original's offsets, and skips only those below the start of the log.
//! Not here: finding sound batches for the damaged ones (`shardcore`), writing the file (`engine::rewrite`).
//!
//! The copy has the format of a compacted segment, whose header records its own end. The sound batches therefore need
//! not have the size or the boundaries of the damaged ones.

use std::ops::Range;

use felix_wire::id::Offset;

use super::compacted::{Original, Rewriter};
use crate::checksum::Epoch;
use crate::engine::RewriteStep;
use crate::log::{Log, Sealed};
use crate::record::{Batch, BatchHead, BatchKind, Encoder};

/// Bytes that are written at once.
const WRITE_BYTES: usize = 512 << 10;

/// What a copy needs next.
#[derive(Debug)]
pub enum CopyStep {
    /// Read a page of these offsets, and give it to [`SegmentCopy::take_page`].
    Read(Range<Offset>),
    /// The copy ends with `Install` or `Discard`.
    Rewrite(RewriteStep),
}

/// A copy in progress.
#[derive(Debug)]
pub struct SegmentCopy {
    original: Original,
    /// The offsets that are left to read.
    unread: Range<Offset>,
    /// `None` once the copy has ended.
    rewriter: Option<Rewriter>,
}

impl SegmentCopy {
    /// Starts a copy. `epoch` must be unused.
    #[must_use]
    pub fn new(segment: &Sealed, epoch: Epoch) -> SegmentCopy {
        SegmentCopy {
            original: segment.original(),
            unread: segment.base..segment.end.offset,
            rewriter: Some(Rewriter::new(segment, epoch)),
        }
    }

    /// Makes `Discard` the next step.
    pub fn abandon(&mut self) {
        self.rewriter = None;
    }

    /// The next step.
    pub fn step(&mut self, log: &Log) -> CopyStep {
        let is_unchanged =
            |sealed: &&Sealed| sealed.original() == self.original && sealed.end.offset == self.unread.end;
        let segment = log.sealed().find(is_unchanged).filter(|_| log.start() < self.unread.end);
        let Some((mut rewriter, segment)) = self.rewriter.take().zip(segment) else {
            return CopyStep::Rewrite(RewriteStep::Discard);
        };
        self.unread.start = self.unread.start.max(log.start());
        if self.unread.is_empty() {
            return CopyStep::Rewrite(RewriteStep::Install(Box::new(
                rewriter.finish(segment, log.cleaned()),
            )));
        }
        let blocks = rewriter.take_blocks(WRITE_BYTES);
        self.rewriter = Some(rewriter);
        match blocks {
            Some(blocks) => CopyStep::Rewrite(RewriteStep::Write(blocks)),
            None => CopyStep::Read(self.unread.clone()),
        }
    }

    /// Takes the page that [`CopyStep::Read`] requested. A page without the next offset abandons the copy.
    pub fn take_page(&mut self, batches: &[Batch]) {
        let Some(rewriter) = &mut self.rewriter else { return };
        let requested = self.unread.start;
        for batch in batches {
            let head = batch.head();
            if self.unread.is_empty() || !(head.base..head.end()).contains(&self.unread.start) {
                break;
            }
            while rewriter.end().offset < head.base {
                rewriter.copy(&skip_before(head, rewriter.end().offset));
            }
            rewriter.copy(&batch.slice(rewriter.end().offset..self.unread.end));
            self.unread.start = rewriter.end().offset;
        }
        if self.unread.start == requested {
            self.abandon();
        }
    }
}

/// Stands in for the offsets from `base` up to the batch `next`, or for as many of them as one batch can cover.
fn skip_before(next: &BatchHead, base: Offset) -> Batch {
    let head = BatchHead {
        kind: BatchKind::Skip,
        base,
        count: u32::try_from(next.base.0 - base.0).unwrap_or(u32::MAX),
        durable_end: base,
        timestamp_ms: 0,
        producer: None,
        annotated: false,
        kept: None,
        ..*next
    };
    Encoder::new(head, Epoch(0), 0).finish()
}
