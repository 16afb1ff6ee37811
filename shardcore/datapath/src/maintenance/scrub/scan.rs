//! The scrub of one log, for a pass or a check. Scope: one [`Scan`] per log that is being scrubbed.
//! Invariants: it reads only committed offsets; a log counts as verified only if every read succeeded or showed damage.

use felix_logstore::engine::{Checkpoint, ScrubMark, Verified};
use felix_logstore::record::Batch;
use felix_wire::id::Offset;

use crate::logs::{LogAt, LogView, Logs, PageFor, PageLoss, PageReader};
use crate::maintenance::job::JobCx;

/// A step takes a quarter of a second's worth, within these bounds.
const STEP_BYTES_MIN: u64 = 256 << 10;
const STEP_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Copy)]
pub(super) struct Scan {
    pub at: LogAt,
    checkpoint: Checkpoint,
    end: Offset,
    /// Offsets below it need ordinary reads.
    suspect_end: Offset,
    /// Where the last pass found damage. It is read first, because a restart forgets the damage.
    recheck: Option<Offset>,
    damaged: Option<Offset>,
    /// A read has failed without showing damage, so the log does not count as verified.
    is_incomplete: bool,
}

/// `None` unless the log belongs to a sound replica or to a shard that is being served.
pub(super) fn sound_view(at: LogAt, cx: &JobCx<'_>) -> Option<LogView> {
    cx.view(at).filter(|view| view.replica.is_none_or(|replica| !replica.is_damaged))
}

impl Scan {
    /// Covers what is committed now, from `from` on.
    pub(crate) fn new(at: LogAt, from: Offset, view: &LogView, recheck: Option<Offset>) -> Scan {
        let (checkpoint, end) = (Checkpoint::at(from), view.committed_end);
        Scan { at, checkpoint, end, suspect_end: Offset(0), recheck, damaged: None, is_incomplete: false }
    }

    /// Leaves out what the log has dropped. Returns whether anything is left.
    pub(crate) fn narrow(&mut self, view: &LogView) -> bool {
        if self.checkpoint.next < view.start {
            self.checkpoint = Checkpoint::at(view.start);
        }
        self.checkpoint.next < self.end.min(view.committed_end)
    }

    pub(crate) fn start_step(&self, view: &LogView, bytes_per_sec: u64, logs: &mut Logs) {
        let (at, from, end) = (self.at, self.checkpoint.next, self.end.min(view.committed_end));
        if let Some(from) = self.recheck.or((from < self.suspect_end).then_some(from)) {
            let reader = PageReader::Scrub { volume: at.volume };
            logs.read(
                at,
                PageFor { shard: view.shard, reader, from, instance: 0 },
                end,
                STEP_BYTES_MIN as usize,
            );
        } else {
            let bytes = (bytes_per_sec / 4).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
            logs.verify(at, self.checkpoint, end, bytes as usize);
        }
    }

    pub(crate) fn take_page(&mut self, read: Result<&[Batch], &PageLoss>) {
        if let Err(&PageLoss::Damaged { from, .. }) = read {
            self.damaged.get_or_insert(from);
        }
        let next = match read {
            _ if self.recheck.take().is_some() => return,
            Ok([.., last]) => last.head().end(),
            Err(&PageLoss::TooOld(next) | &PageLoss::Damaged { next, .. }) => next,
            _ => {
                self.is_incomplete |= read.is_err();
                self.suspect_end
            }
        };
        self.checkpoint = Checkpoint::at(next);
    }

    /// `bad_header` is the first offset of a segment whose header is damaged.
    pub(crate) fn take_verified(&mut self, verified: &Verified, bad_header: Option<Offset>) {
        self.checkpoint = verified.checkpoint;
        self.suspect_end = verified.suspect_end.unwrap_or_default();
        self.damaged = self.damaged.or(bad_header);
    }

    /// Whether everything that it has covered is readable.
    pub(crate) fn is_sound(&self) -> bool {
        !self.is_incomplete && self.damaged.is_none()
    }

    /// The mark from which a restart continues.
    pub(crate) fn mark(&self, before: ScrubMark) -> ScrubMark {
        ScrubMark { next: self.checkpoint.next, damaged: self.damaged.or(self.recheck), ..before }
    }

    /// The mark of a scan that has ended.
    pub(crate) fn final_mark(&self, before: ScrubMark, now_ms: u64) -> ScrubMark {
        let verified_ms = if self.is_incomplete { before.verified_ms } else { now_ms };
        ScrubMark { verified_ms, next: Offset(0), damaged: self.damaged }
    }
}
