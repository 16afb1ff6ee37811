//! Decides when a log needs a pass. Scope: one [`Schedule`] per log.
//! Invariants: a pass that would rewrite more than it can remove starts only for a deadline or for expired tombstones.

use felix_logstore::limits::BLOCK;
use felix_logstore::log::{Log, Sealed};
use felix_runtime::clock::Timeline;
use felix_wire::id::Offset;

use super::Plan;

/// Less new data than this waits for `Rules::segment_ms`, so that a consumer of a small stream sees every update.
pub(super) const DIRTY_BYTES_MIN: u64 = 16 << 20;
/// Compaction is behind once a log has needed a pass for this long, and its backlog has grown to this multiple of its lowest
/// in that time. A backlog that is steady varies by a factor of two, because a pass takes it all at once.
const BEHIND_AFTER_MS: u64 = 15 * 60_000;
const BEHIND_GROWTH: u64 = 3;
/// A backlog of fewer segments is harmless. The log may only be waiting for another's pass.
const BEHIND_SEGMENTS: u64 = 4;

/// A stream's compaction settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rules {
    pub tombstone_ms: u64,
    pub min_lag_ms: u64,
    pub max_lag_ms: u64,
    /// After this time, the active segment counts towards `dirty_percent`.
    pub segment_ms: u64,
    /// The share of a log that must be new before a pass is worthwhile.
    pub dirty_percent: u64,
    /// How long deduplication ids are remembered.
    pub id_window_ms: u64,
    pub keys_max: usize,
}

impl Rules {
    /// The records that were compacted away by this time no longer need their tombstones.
    pub fn horizon_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.tombstone_ms)
    }
}

/// What a log's owner knows about it.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    pub committed: Offset,
    /// How far every replica was compacted at the horizon.
    pub cleaned_everywhere: Offset,
    /// The steady time, which steps of the wall clock do not move.
    pub now_ms: u64,
}

/// What a log needs now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    Nothing,
    /// Seal the segments that begin below this offset.
    Seal(Offset),
    Pass(Plan),
}

/// What is known about a log's uncompacted records. A restart only postpones a deadline of the active segment.
#[derive(Debug, Default)]
pub struct Schedule {
    /// Where those records begin, and since when they have been known.
    dirty_start: Offset,
    dirty_since_ms: Option<u64>,
    /// A deadline has passed for the records below it.
    overdue_end: Offset,
    has_ids: bool,
    backlog: Option<Backlog>,
}

/// The uncompacted bytes of a log, while they are enough for a pass.
#[derive(Debug, Clone, Copy)]
struct Backlog {
    bytes: u64,
    lowest_bytes: u64,
    since_ms: u64,
    is_growing: bool,
}

impl Backlog {
    fn after(before: Option<Backlog>, bytes: u64, segment_bytes: u64, now_ms: u64) -> Backlog {
        let since_ms = before.map_or(now_ms, |before| before.since_ms);
        let lowest_bytes = before.map_or(bytes, |before| before.lowest_bytes.min(bytes));
        let is_growing = now_ms >= since_ms + BEHIND_AFTER_MS
            && bytes >= (BEHIND_GROWTH * lowest_bytes).max(BEHIND_SEGMENTS * segment_bytes);
        Backlog { bytes, lowest_bytes, since_ms, is_growing }
    }
}

impl Schedule {
    /// From now on, segments wait for the deduplication window.
    pub fn found_ids(&mut self) {
        self.has_ids = true;
    }

    /// Makes the committed records below `end` overdue.
    pub fn require(&mut self, end: Offset) {
        self.overdue_end = self.overdue_end.max(end);
    }

    /// The bytes that wait for a pass, if there are enough of them to start one.
    pub fn backlog_bytes(&self) -> u64 {
        self.backlog.map_or(0, |backlog| backlog.bytes)
    }

    /// Whether records arrive faster than passes take them.
    pub fn is_behind(&self) -> bool {
        self.backlog.is_some_and(|backlog| backlog.is_growing)
    }

    pub fn due(&mut self, log: &Log, rules: &Rules, standing: Standing, timeline: &Timeline) -> Due {
        let Standing { committed, cleaned_everywhere, now_ms } = standing;
        let cleaned = log.cleaned();
        let dirty_start = cleaned.end().max(log.start());
        let lag_ms = rules.min_lag_ms.max(if self.has_ids { rules.id_window_ms } else { 0 });
        let ready_ms = if lag_ms == 0 { u64::MAX } else { timeline.cutoff_ms(lag_ms, now_ms) };
        let is_ready = |sealed: &&Sealed| sealed.end.offset <= committed && sealed.end.newest_ms <= ready_ms;
        let dirty = || log.sealed().filter(|sealed| sealed.end.offset > dirty_start);
        let end = dirty().take_while(is_ready).last().map_or(dirty_start, |last| last.end.offset);
        let clean_bytes = bytes(log.sealed().filter(|segment| {
            (log.start()..dirty_start).contains(&Offset(segment.end.offset.0.saturating_sub(1)))
        }));
        let is_worthwhile =
            |dirty_bytes: u64| dirty_bytes * 100 >= (dirty_bytes + clean_bytes) * rules.dirty_percent;

        if std::mem::replace(&mut self.dirty_start, dirty_start) != dirty_start {
            self.dirty_since_ms = None;
        }
        let records_end = log.records_end().min(committed);
        if self.overdue_end <= dirty_start && dirty_start < records_end {
            let sealed_ms = dirty().map(|sealed| sealed.end.newest_ms).find(|newest_ms| *newest_ms > 0);
            let known_for_ms = now_ms.saturating_sub(*self.dirty_since_ms.get_or_insert(now_ms));
            let has_waited = |age_ms| {
                known_for_ms >= age_ms
                    || sealed_ms.is_some_and(|at_ms| at_ms <= timeline.cutoff_ms(age_ms, now_ms))
            };
            let active_bytes = log.open_bytes().saturating_sub(BLOCK * log.open().count() as u64);
            if has_waited(rules.max_lag_ms)
                || has_waited(rules.segment_ms) && is_worthwhile(bytes(dirty()) + active_bytes)
            {
                self.overdue_end = records_end;
            }
        }

        let ready_bytes = bytes(dirty().take_while(is_ready));
        let segment_bytes = log.config().segment_bytes_max;
        let is_large = ready_bytes >= DIRTY_BYTES_MIN.min(segment_bytes) && is_worthwhile(ready_bytes);
        self.backlog = is_large.then(|| Backlog::after(self.backlog, ready_bytes, segment_bytes, now_ms));
        let is_overdue = self.overdue_end > dirty_start;
        let horizon_ms = rules.horizon_ms(now_ms);
        let purge_end = cleaned_everywhere.min(cleaned.end_at(horizon_ms));
        let has_expired = log.start() < cleaned.tombstone_end && cleaned.tombstone_end <= purge_end;
        if is_overdue && log.open().next().is_some_and(|active| active.base < self.overdue_end) {
            Due::Seal(self.overdue_end)
        } else if is_large || has_expired || is_overdue && end >= self.overdue_end {
            let ids_from_ms = timeline.cutoff_ms(rules.id_window_ms, now_ms);
            let clean_ms = horizon_ms.saturating_sub_signed(timeline.skew_ms());
            Due::Pass(Plan { end, purge_end, clean_ms, ids_from_ms, keys_max: rules.keys_max })
        } else {
            Due::Nothing
        }
    }
}

fn bytes<'a>(segments: impl Iterator<Item = &'a Sealed>) -> u64 {
    segments.map(|sealed| sealed.end.byte.saturating_sub(BLOCK)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minutes in which a backlog of these sizes, in segments, counts as growing.
    fn growing(size_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut backlog = None;
        let is_growing = |minute: &u64| {
            let now = Backlog::after(backlog, size_at(*minute), 1, minute * 60_000);
            backlog.insert(now).is_growing
        };
        (0..30).filter(is_growing).collect()
    }

    #[test]
    fn only_a_large_backlog_that_keeps_growing_is_behind() {
        assert_eq!(growing(|minute| 14 + minute), [28, 29]);
        assert_eq!(growing(|minute| 1 + 100 * minute)[0], 15, "a burst is given time");
        assert_eq!(growing(|minute| 1_000 - 30 * minute), [0; 0], "it is large, but shrinks");
        assert_eq!(
            growing(|minute| 10 + minute % 10),
            [0; 0],
            "each pass takes what arrived during the last"
        );
        assert_eq!(growing(|minute| 1 + minute / 10), [0; 0], "it is small");
    }
}
