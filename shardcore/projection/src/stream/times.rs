//! The append times of consecutive records. Scope: values.
//! Invariants: changes are in offset order; parts of a batch share its changes, so cutting it copies nothing.

use std::ops::Range;
use std::sync::Arc;

use felix_wire::client::timed::Run;
use felix_wire::id::Offset;

/// The records that were appended at another time than the record before them, each with its time. Only a batch that was
/// joined from several appends has any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeChanges(Option<Arc<[(Offset, u64)]>>);

/// When the records of a batch were appended, in milliseconds since 1970.
#[derive(Clone, Debug, Default)]
pub(super) struct Times {
    pub first_ms: u64,
    pub changes: TimeChanges,
}

/// Collects the changes of a batch.
#[derive(Debug)]
pub struct TimeChangesBuilder {
    last_ms: u64,
    changes: Vec<(Offset, u64)>,
}

impl TimeChanges {
    /// Starts a batch that has the time `first_ms`.
    pub fn after(first_ms: u64) -> TimeChangesBuilder {
        TimeChangesBuilder { last_ms: first_ms, changes: Vec::new() }
    }

    /// The memory that they take.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(self.all())
    }

    fn all(&self) -> &[(Offset, u64)] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl TimeChangesBuilder {
    /// Notes the time of the next record.
    #[inline]
    pub fn note(&mut self, offset: Offset, appended_ms: u64) {
        if std::mem::replace(&mut self.last_ms, appended_ms) != appended_ms {
            self.changes.push((offset, appended_ms));
        }
    }

    pub fn finish(self) -> TimeChanges {
        TimeChanges((!self.changes.is_empty()).then(|| self.changes.into()))
    }
}

impl Times {
    /// Divides `offsets` into runs of one time. `skipped` unused offsets precede them.
    pub(crate) fn runs(&self, offsets: Range<Offset>, mut skipped: u64) -> impl Iterator<Item = Run> {
        let (mut appended_ms, later) = self.split(offsets.start);
        let mut base = offsets.start;
        let ends = later.iter().copied().take_while(move |(offset, _)| *offset < offsets.end);
        ends.chain([(offsets.end, 0)]).map(move |(end, next_ms)| Run {
            count: (end.0 - base.0) as u32,
            base: std::mem::replace(&mut base, end),
            skipped: std::mem::take(&mut skipped),
            appended_ms: std::mem::replace(&mut appended_ms, next_ms),
        })
    }

    /// The time of one record.
    pub(crate) fn at(&self, offset: Offset) -> u64 {
        self.split(offset).0
    }

    /// The time of a record, and the changes after it.
    fn split(&self, offset: Offset) -> (u64, &[(Offset, u64)]) {
        let all = self.changes.all();
        let (earlier, later) = all.split_at(all.partition_point(|(changed, _)| *changed <= offset));
        (earlier.last().map_or(self.first_ms, |(_, ms)| *ms), later)
    }
}
