//! Reads a range of a log page by page. Sans-io. Scope: one per reader. Owns: the reader's position.
//! Invariants: a page never moves the position back; damage is reported only once every record before it has been read;
//! no batch that begins at or after the end of the range is returned.
//! Not here: starting reads ([`super::Logs::read`]), what a removed or damaged range means to the reader.

use std::ops::Range;

use felix_logstore::record::Batch;
use felix_wire::id::Offset;

/// Why a page could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageLoss {
    /// Retention has removed the page; this is the oldest available offset.
    TooOld(Offset),
    /// Offsets `from..next` are corrupt; the log is readable from `next` on.
    Damaged { from: Offset, next: Offset },
    /// The disk read failed.
    Unreadable,
    /// The offsets are in an object store that cannot be read now.
    Offline,
    /// The offsets are damaged here, and no other replica has supplied them yet.
    Repairing,
}

/// What a read has brought.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Page<'a> {
    /// The cursor has moved past these batches. The first may begin before the position. There are none if the offsets
    /// that were read have no records.
    Batches(&'a [Batch]),
    /// The read met damage further on. Read again, for the records before it.
    Retry,
    /// The log now begins at `start`, and the cursor has moved there.
    Removed { start: Offset },
    /// The position was within the damaged offsets `from..next`, and the cursor has moved past them.
    Damaged { from: Offset, next: Offset },
    /// The cursor has not moved, and a later read may succeed.
    Failed(PageLoss),
}

/// A position in a range of a log. Read [`Cursor::next_read`] and pass the result to [`Cursor::take`], until it is done.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cursor {
    position: Offset,
    end: Offset,
    /// Where the last known damage begins. It limits reads while it lies ahead.
    damage_start: Offset,
}

impl Cursor {
    pub(crate) fn new(range: Range<Offset>) -> Cursor {
        Cursor { position: range.start, end: range.end, damage_start: Offset(0) }
    }

    /// Continues with another range of the same log, and remembers the known damage.
    pub(crate) fn seek(&mut self, range: Range<Offset>) {
        (self.position, self.end) = (range.start, range.end);
    }

    /// The first offset that has not been read. It is past the end if the last batch reached further.
    pub(crate) fn position(&self) -> Offset {
        self.position
    }

    /// The end of the range.
    pub(crate) fn end(&self) -> Offset {
        self.end
    }

    pub(crate) fn is_done(&self) -> bool {
        self.position >= self.end
    }

    /// Whether damage is known to lie ahead.
    pub(crate) fn is_before_damage(&self) -> bool {
        self.position < self.damage_start
    }

    /// The offsets to read next: the rest of the range, up to any known damage.
    pub(crate) fn next_read(&self) -> Range<Offset> {
        self.position..if self.is_before_damage() { self.end.min(self.damage_start) } else { self.end }
    }

    /// Takes the result of reading [`Cursor::next_read`].
    pub(crate) fn take<'a>(&mut self, read: Result<&'a [Batch], PageLoss>) -> Page<'a> {
        let until = self.next_read().end;
        let (page, next) = match read {
            Ok(batches) => {
                let batches = &batches[..batches.partition_point(|batch| batch.head().base < until)];
                (Page::Batches(batches), batches.last().map_or(until, |batch| batch.head().end()))
            }
            Err(PageLoss::TooOld(start)) => (Page::Removed { start }, start),
            Err(PageLoss::Damaged { from, next }) if from <= self.position => {
                (Page::Damaged { from, next }, next)
            }
            // Each retry must read less than the one before, or it could repeat forever.
            Err(PageLoss::Damaged { from, .. }) if !self.is_before_damage() || from < self.damage_start => {
                self.damage_start = from;
                return Page::Retry;
            }
            Err(loss) => return Page::Failed(loss),
        };
        self.position = self.position.max(next);
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::projection::test_log::TestLog;

    /// Five batches of two records.
    fn batches() -> Vec<Batch> {
        let mut log = TestLog::default();
        (0..5).for_each(|_| _ = log.append(&[vec![1], vec![2]], 0));
        log.batches
    }

    fn offsets(start: u64, end: u64) -> Range<Offset> {
        Offset(start)..Offset(end)
    }

    fn damage(from: u64, next: u64) -> PageLoss {
        PageLoss::Damaged { from: Offset(from), next: Offset(next) }
    }

    #[test]
    fn pages_follow_each_other_and_stop_at_the_end_of_the_range() {
        let (batches, mut cursor) = (batches(), Cursor::new(offsets(1, 7)));
        assert!(matches!(cursor.take(Ok(&batches[..2])), Page::Batches([_, _])));
        assert_eq!(cursor.next_read(), offsets(4, 7));
        assert!(matches!(cursor.take(Ok(&batches[2..])), Page::Batches([_, _])), "the last begins at 8");
        assert!(cursor.is_done());
        assert_eq!(cursor.position(), Offset(8), "no batch is returned twice if the range grows");
    }

    #[test]
    fn an_empty_page_passes_only_the_offsets_that_were_read() {
        let mut cursor = Cursor::new(offsets(0, 10));
        assert!(matches!(cursor.take(Err(damage(4, 6))), Page::Retry));
        assert!(matches!(cursor.take(Ok(&[])), Page::Batches([])));
        assert_eq!(cursor.next_read(), offsets(4, 10));
        cursor.take(Ok(&[]));
        assert!(cursor.is_done());
    }

    #[test]
    fn the_records_before_damage_are_read_before_it_is_reported() {
        let (batches, mut cursor) = (batches(), Cursor::new(offsets(0, 10)));
        assert!(matches!(cursor.take(Err(damage(4, 6))), Page::Retry));
        for (index, left) in [offsets(0, 4), offsets(2, 4)].into_iter().enumerate() {
            assert_eq!(cursor.next_read(), left);
            cursor.take(Ok(&batches[index..=index]));
        }
        assert_eq!(cursor.next_read(), offsets(4, 10));
        assert!(matches!(cursor.take(Err(damage(4, 6))), Page::Damaged { from: Offset(4), next: Offset(6) }));
        assert_eq!(cursor.next_read(), offsets(6, 10));
        cursor.seek(offsets(1, 9));
        assert_eq!(cursor.next_read(), offsets(1, 4), "the damage is remembered");
    }

    #[test]
    fn a_read_is_retried_only_if_it_gets_shorter() {
        let mut cursor = Cursor::new(offsets(0, 10));
        assert!(matches!(cursor.take(Err(damage(6, 8))), Page::Retry));
        assert!(matches!(cursor.take(Err(damage(4, 6))), Page::Retry));
        assert!(matches!(cursor.take(Err(damage(4, 6))), Page::Failed(loss) if loss == damage(4, 6)));
        assert_eq!(cursor.next_read(), offsets(0, 4));
    }

    #[test]
    fn removed_offsets_are_passed_and_a_failure_passes_none() {
        let mut cursor = Cursor::new(offsets(2, 10));
        for loss in [PageLoss::Unreadable, PageLoss::Offline, PageLoss::Repairing] {
            assert!(matches!(cursor.take(Err(loss)), Page::Failed(reported) if reported == loss));
        }
        assert_eq!(cursor.position(), Offset(2));
        assert!(matches!(cursor.take(Err(PageLoss::TooOld(Offset(5)))), Page::Removed { start: Offset(5) }));
        cursor.take(Err(PageLoss::TooOld(Offset(3))));
        assert_eq!(cursor.next_read(), offsets(5, 10));
    }
}
