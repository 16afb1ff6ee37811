//! Decides when a log needs a pass. Scope: one [`Schedule`] per log.
//! Invariants: a pass that would rewrite more than it can remove starts only for a deadline or for expired tombstones.

use felix_logstore::limits::BLOCK;
use felix_logstore::log::{Log, Sealed};
use felix_runtime::clock::Timeline;
use felix_wire::id::Offset;

use super::Plan;

/// Less new data than this waits for `Rules::segment_ms`, so that a consumer of a small stream sees every update.
const DIRTY_BYTES_MIN: u64 = 16 << 20;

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

    pub fn due(&mut self, log: &Log, rules: &Rules, standing: Standing, timeline: &Timeline) -> Due {
        let Standing { committed, cleaned_everywhere, now_ms } = standing;
        let cleaned = log.cleaned();
        let dirty_start = cleaned.end().max(log.start());
        let lag_ms = rules.min_lag_ms.max(if self.has_ids { rules.id_window_ms } else { 0 });
        let ready_ms = if lag_ms == 0 { u64::MAX } else { timeline.cutoff_ms(lag_ms, now_ms) };
        let is_ready = |sealed: &&Sealed| sealed.end.offset <= committed && sealed.end.newest_ms <= ready_ms;
        let dirty = || log.sealed().filter(|sealed| sealed.end.offset > dirty_start);
        let end = dirty().take_while(is_ready).last().map_or(dirty_start, |last| last.end.offset);
        let clean_bytes =
            bytes(log.sealed().filter(|own| {
                (log.start()..dirty_start).contains(&Offset(own.end.offset.0.saturating_sub(1)))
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
        let is_large =
            ready_bytes >= DIRTY_BYTES_MIN.min(log.config().segment_bytes_max) && is_worthwhile(ready_bytes);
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
