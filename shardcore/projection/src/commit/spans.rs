//! The spans of a stream's log that are known to have no commit, so that loading its state can skip them. Sans-io.
//! Scope: one per stream shard and per follower; saved with the producers, as the start (8) and end (8) of each span.
//! Invariants: a span never holds a commit or a state batch; a span that is forgotten or was never known only costs a read.

use std::ops::Range;

use felix_logstore::record::Batch;
use felix_wire::id::Offset;

/// The most spans. The one that is forgotten is the shortest in proportion to its age.
const SPANS_MAX: usize = 16;

/// Offsets without commits.
#[derive(Debug, Clone)]
pub struct PlainSpans {
    /// Sorted, not touching, and below `open_from`.
    closed: Vec<Range<Offset>>,
    /// No commit has been appended from here on.
    open_from: Offset,
}

impl Default for PlainSpans {
    fn default() -> PlainSpans {
        PlainSpans::from(Offset(u64::MAX))
    }
}

impl From<Offset> for PlainSpans {
    /// For a log whose commits from `end` on will all be passed to [`PlainSpans::appended`].
    fn from(end: Offset) -> PlainSpans {
        PlainSpans { closed: Vec::new(), open_from: end }
    }
}

impl PlainSpans {
    /// Records a commit at the end of the log.
    pub fn appended(&mut self, commit: Range<Offset>) {
        let span = self.open_from..commit.start;
        self.open_from = self.open_from.max(commit.end);
        self.insert(span);
    }

    /// Learns from a page that was read at `from`.
    pub fn replayed(&mut self, mut from: Offset, batches: &[Batch]) {
        for head in batches.iter().map(Batch::head).filter(|head| head.kind.has_state()) {
            self.insert(from..head.base);
            from = head.end();
        }
        self.insert(from..batches.last().map_or(from, |batch| batch.head().end()));
    }

    /// The first offsets in `offsets` that may hold commits. The result is empty, at their end, if there are none.
    pub fn next_unknown(&self, offsets: Range<Offset>) -> Range<Offset> {
        let mut left = offsets;
        for span in self.all() {
            if span.start > left.start {
                return left.start..left.end.min(span.start);
            }
            left.start = left.start.max(span.end.min(left.end));
        }
        left
    }

    /// What is known about the offsets below `end`.
    pub fn encode(&self, end: Offset) -> Vec<u8> {
        let spans =
            self.all().map(|span| [span.start.0, span.end.min(end).0]).filter(|[start, end]| start < end);
        spans.flatten().flat_map(u64::to_le_bytes).collect()
    }

    /// Adds the result of [`PlainSpans::encode`].
    pub fn restore(&mut self, bytes: &[u8]) {
        for [start, end] in bytes.as_chunks::<8>().0.as_chunks::<2>().0 {
            self.insert(Offset(u64::from_le_bytes(*start))..Offset(u64::from_le_bytes(*end)));
        }
    }

    fn all(&self) -> impl Iterator<Item = Range<Offset>> {
        self.closed.iter().cloned().chain(std::iter::once(self.open_from..Offset(u64::MAX)))
    }

    fn insert(&mut self, span: Range<Offset>) {
        let mut span = span.start..span.end.min(self.open_from);
        if span.is_empty() {
            return;
        }
        let first = self.closed.partition_point(|known| known.end < span.start);
        let last = self.closed.partition_point(|known| known.start <= span.end);
        for known in self.closed.drain(first..last) {
            span = span.start.min(known.start)..span.end.max(known.end);
        }
        self.closed.insert(first, span);
        if self.closed.len() > SPANS_MAX {
            let end = self.closed[SPANS_MAX].end.0;
            let worth =
                |span: &Range<Offset>| (span.end.0 - span.start.0) as f64 / (end - span.start.0) as f64;
            let least =
                (0..SPANS_MAX).min_by(|a, b| worth(&self.closed[*a]).total_cmp(&worth(&self.closed[*b])));
            self.closed.remove(least.unwrap_or(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use felix_runtime::sim::SimRng;

    use super::*;

    #[test]
    fn no_commit_is_skipped_and_a_long_span_is_not_forgotten() {
        let (mut rng, mut spans, mut commits, mut end) =
            (SimRng::new(1), PlainSpans::from(Offset(0)), Vec::new(), 0);
        for number in 0..2_000 {
            end += if number == 500 { 1_000_000 } else { rng.below(5) };
            spans.appended(Offset(end)..Offset(end + 1));
            commits.push(Offset(end));
            end += 1;
        }
        let mut restored = PlainSpans::default();
        restored.restore(&spans.encode(Offset(end + 50_000)));
        let (mut left, mut read) = (Offset(0)..Offset(end + 50_000), 0);
        while !left.is_empty() {
            let next = restored.next_unknown(left.clone());
            commits.retain(|commit| !next.contains(commit));
            (left.start, read) = (next.end, read + next.end.0 - next.start.0);
        }
        assert_eq!(commits, []);
        assert!(read < 10_000, "{read} offsets were read");
        assert_eq!(restored.next_unknown(left.end..Offset(u64::MAX)), left.end..Offset(u64::MAX));
    }
}
