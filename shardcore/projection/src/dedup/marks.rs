//! What an [`IdWindow`] knows about the ids that it lacks. Scope: part of [`IdWindow`].
//! Invariants: a mark is stored with the ids, and lasts until the newest missing id would have expired.

use felix_wire::id::Offset;

use super::{Fingerprint, IdWindow, Seen, StoredId};

const EVICTED: Fingerprint = Fingerprint([0, 1]);
const LOST: Fingerprint = Fingerprint([0, 2]);
const GAP: Fingerprint = Fingerprint([0, 3]);
/// The time of a gap that no record follows yet.
const UNDATED: u64 = u64::MAX;

/// The oldest records of a stream, whose ids a window does not have. The group log may have them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    pub end: Offset,
    /// None of those ids is newer.
    pub newest_ms: u64,
}

/// Each time is that of the newest missing id.
#[derive(Debug, Default)]
pub(super) struct Marks {
    pub evicted_ms: Option<u64>,
    lost_ms: Option<u64>,
    gap: Option<Gap>,
}

impl Marks {
    pub(crate) fn expire(&mut self, oldest_ms: u64) {
        self.evicted_ms.take_if(|at_ms| *at_ms < oldest_ms);
        self.lost_ms.take_if(|at_ms| *at_ms < oldest_ms);
        self.gap.take_if(|gap| gap.newest_ms < oldest_ms);
    }

    /// Takes the time of a batch after the gap. Batches without records may have none.
    #[inline]
    pub(crate) fn date_gap(&mut self, at_ms: u64) {
        if let Some(gap) = self.gap.as_mut().filter(|gap| gap.newest_ms == UNDATED && at_ms > 0) {
            gap.newest_ms = at_ms;
        }
    }

    pub(crate) fn widen_gap(&mut self, gap: Gap) {
        let known = self.gap.unwrap_or(gap);
        self.gap = Some(Gap { end: known.end.max(gap.end), newest_ms: known.newest_ms.max(gap.newest_ms) });
    }

    /// Takes a stored id if it is a mark, and returns whether it is.
    pub(crate) fn restore(&mut self, stored: &Seen) -> bool {
        match stored.id {
            EVICTED => self.evicted_ms = self.evicted_ms.max(Some(stored.at_ms)),
            LOST => self.lost_ms = self.lost_ms.max(Some(stored.at_ms)),
            GAP => self.widen_gap(Gap { end: Offset(stored.result), newest_ms: stored.at_ms }),
            _ => return false,
        }
        true
    }

    /// The marks of ids that no log has.
    pub(crate) fn losses(&self) -> impl Iterator<Item = Seen> {
        let marks = [(EVICTED, self.evicted_ms), (LOST, self.lost_ms)].into_iter();
        marks.filter_map(|(id, at_ms)| Some(Seen { id, result: 0, at_ms: at_ms?, previous: 0 }))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Seen> {
        let gap = self.gap.map(|gap| Seen { id: GAP, result: gap.end.0, at_ms: gap.newest_ms, previous: 0 });
        self.losses().chain(gap)
    }
}

impl IdWindow {
    /// An empty window for a stream's log that starts at `start`.
    pub fn starting_at(start: Offset) -> IdWindow {
        let mut window = IdWindow::default();
        window.skip_to(start);
        window
    }

    /// Notes that a replay has missed records below `end`.
    pub fn skip_to(&mut self, end: Offset) {
        if end > Offset(0) {
            self.marks.widen_gap(Gap { end, newest_ms: UNDATED });
        }
    }

    /// The records whose ids it has not seen, if they may be within the window.
    pub fn gap(&self) -> Option<Gap> {
        self.marks.gap
    }

    /// Limits the time of a gap that no record follows.
    pub fn date_gap(&mut self, now_ms: u64) {
        self.marks.date_gap(now_ms);
    }

    /// Notes that ids from up to `newest_ms` cannot be recovered.
    pub fn mark_lost(&mut self, newest_ms: u64) {
        self.marks.lost_ms = self.marks.lost_ms.max(Some(newest_ms));
    }

    /// Whether an id that is still within the window may have been removed with its record.
    pub fn has_lost(&self) -> bool {
        self.marks.lost_ms.is_some()
    }

    /// Whether it has neither ids nor marks.
    pub fn is_blank(&self) -> bool {
        self.is_empty() && self.marks.all().next().is_none()
    }

    /// Encodes its marks. Store them with the ids.
    pub fn marks(&self) -> impl Iterator<Item = StoredId> {
        self.marks.all().map(|mark| mark.encode())
    }
}
