//! Compacts the part of a log that an object store has, which a restore gives to a compacted stream. Sans-io.
//! Scope: one [`HistorySurvey`], and then one [`HistoryFilter`], per pass.
//! Invariants: a local record supersedes a stored one only after the local log was compacted past it, so it is committed
//! and old enough. A local tombstone must not expire before [`History::cleaned`] has passed it.
//! Not here: the objects (`tier::archive`).

use std::ops::Range;

use felix_logstore::checksum::Epoch;
use felix_logstore::record::Batch;
use felix_logstore::segment::compacted::{Checkpoint, Cleaned, Rewriter};
use felix_runtime::clock::Timeline;
use felix_wire::id::Offset;

use super::filter::Filter;
use super::schedule::DIRTY_BYTES_MIN;
use super::survey::{Survey, Surveyed};
use super::{Plan, Rules};

/// How far a history is compacted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryCleaned {
    /// Its offsets may lie beyond the history, in the local log.
    pub cleaned: Cleaned,
    /// Where the last pass would have ended with memory for more keys.
    pub overdue_end: Offset,
}

/// What a store has of a shard.
#[derive(Debug, Clone, Copy, Default)]
pub struct History {
    pub start: Offset,
    pub end: Offset,
    pub records: u64,
    pub bytes: u64,
    pub newest_ms: u64,
    pub cleaned: HistoryCleaned,
}

/// A pass that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryPlan {
    plan: Plan,
    pub rules: Rules,
    /// The state that it was planned for.
    pub before: HistoryCleaned,
    /// The steady time.
    now_ms: u64,
}

impl History {
    /// The pass that is due, if the local log is compacted up to `local_end`. Each pass downloads the whole history, so new
    /// local records wait for a deadline, or until they are numerous and `Rules::segment_ms` has passed.
    pub fn due(
        &self,
        local_end: Offset,
        rules: Rules,
        timeline: &Timeline,
        now_ms: u64,
    ) -> Option<HistoryPlan> {
        let HistoryCleaned { cleaned, overdue_end } = self.cleaned;
        let is_older = |age_ms| age_ms == 0 || self.newest_ms <= timeline.cutoff_ms(age_ms, now_ms);
        let has_waited = |age_ms| match cleaned.checkpoints[2] {
            Checkpoint { end: Offset(0), .. } => is_older(age_ms),
            Checkpoint { at_ms, .. } => now_ms.saturating_sub(at_ms) >= age_ms,
        };
        let (dirty_start, end) = (cleaned.end().max(self.start), self.end.max(local_end));
        let is_new = dirty_start < self.end;
        let (dirty, clean) = (end.0.saturating_sub(dirty_start.0), if is_new { 0 } else { self.records });
        let is_worthwhile = u128::from(dirty) * 100
            >= (u128::from(dirty) + u128::from(clean)) * u128::from(rules.dirty_percent)
            && (has_waited(rules.segment_ms) || is_new && self.bytes >= DIRTY_BYTES_MIN);
        let is_due = cleaned.end() < end
            && is_older(rules.min_lag_ms)
            && (is_worthwhile || has_waited(rules.max_lag_ms) || cleaned.end() < overdue_end);
        let horizon_ms = rules.horizon_ms(now_ms);
        let purge_end = cleaned.end_at(horizon_ms);
        let has_expired = self.start < cleaned.tombstone_end && cleaned.tombstone_end <= purge_end;
        let plan = Plan {
            end: if is_due { end } else { cleaned.end() },
            purge_end,
            clean_ms: horizon_ms.saturating_sub_signed(timeline.skew_ms()),
            ids_from_ms: timeline.cutoff_ms(rules.id_window_ms, now_ms),
            keys_max: rules.keys_max,
        };
        (is_due || has_expired).then_some(HistoryPlan { plan, rules, before: self.cleaned, now_ms })
    }
}

/// Collects the keys of the records that no pass has seen, in the history and then in the local log.
#[derive(Debug)]
pub struct HistorySurvey {
    plan: HistoryPlan,
    survey: Survey,
    at: Offset,
}

impl HistorySurvey {
    /// `seed` must be unpredictable, so that no client can choose keys that collide.
    pub fn new(plan: HistoryPlan, seed: Epoch) -> HistorySurvey {
        let at = plan.before.cleaned.end();
        HistorySurvey { plan, survey: Survey::new(at, plan.plan, seed, Surveyed::default()), at }
    }

    /// The offsets that are left. It is empty when the survey is complete.
    pub fn unread(&self) -> Range<Offset> {
        self.at.min(self.survey.end)..self.survey.end
    }

    /// Passes over offsets that have no records.
    pub fn skip_to(&mut self, end: Offset) {
        self.at = self.at.max(end);
    }

    /// Takes the first batches of [`HistorySurvey::unread`]. Returns false if the pass must wait for the deduplication window.
    #[must_use]
    pub fn take(&mut self, batches: &[Batch]) -> bool {
        batches.iter().all(|batch| {
            let is_ready = !self.survey.has_young_id(batch);
            self.survey.take(batch);
            self.at = self.at.max(batch.head().end());
            is_ready
        })
    }

    /// `last_record` is the offset of the shard's last record, which stays even if it is a tombstone.
    pub fn finish(mut self, last_record: Option<Offset>) -> HistoryFilter {
        // A shard remembers producers only from its local batches.
        (self.survey.last_record, self.survey.producers) = (last_record, Default::default());
        HistoryFilter { plan: self.plan, filter: Filter::new(self.survey, self.plan.plan) }
    }
}

/// Rewrites the batches of a history. It must see all of them below [`HistoryFilter::end`], in order.
#[derive(Debug)]
pub struct HistoryFilter {
    plan: HistoryPlan,
    filter: Filter,
}

impl HistoryFilter {
    /// The batches from here on stay as they are.
    pub fn end(&self) -> Offset {
        self.filter.surveyed.end
    }

    /// Whether [`HistoryFilter::take`] would remove one of the batch's records.
    pub fn removes_from(&mut self, batch: &Batch) -> bool {
        self.filter.removes_from(batch)
    }

    pub fn take(&mut self, batch: &Batch, out: &mut Rewriter) {
        self.filter.take(batch, out);
    }

    /// Ends an object.
    pub fn flush(&mut self, out: &mut Rewriter) {
        self.filter.flush(out);
    }

    /// The state after a pass that has taken this long.
    pub fn cleaned(&self, took_ms: u64) -> HistoryCleaned {
        let HistoryPlan { plan, rules, before: HistoryCleaned { mut cleaned, overdue_end }, now_ms } =
            self.plan;
        let at_ms = now_ms + took_ms;
        cleaned.add(Checkpoint { end: self.end(), at_ms }, rules.horizon_ms(at_ms));
        cleaned.tombstone_end = self.filter.tombstone_end;
        HistoryCleaned { cleaned, overdue_end: overdue_end.max(plan.end) }
    }
}
