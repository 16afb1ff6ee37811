//! Compacts a stream's log to the latest record of each key. Sans-io. Scope: one [`Pass`] at a time per log.
//! A pass surveys the log for each key's latest offset, then rewrites the segments that lose a record, oldest first.
//! Invariants: a record is removed only for a later one that is committed and durable here; a tombstone only after every
//! replica has been free of its key's older records for the retention; no offset changes, and the last record stays.
//! Not here: the files (`felix_logstore::engine`), pacing and agreeing with other replicas (`maintenance`).
//!
//! A pass holds its keys as keyed 128-bit hashes; see [`keys_in`]. It reads a segment until it finds a record to remove, and
//! only then starts to rewrite it. A replica that was rolled back to before a removed tombstone is rebuilt.

mod filter;
mod history;
mod schedule;
mod survey;

use std::ops::Range;

use felix_logstore::checksum::Epoch;
use felix_logstore::engine::RewriteStep;
use felix_logstore::log::{Log, Sealed};
use felix_logstore::record::Batch;
use felix_logstore::segment::compacted::{Checkpoint, Rewriter};
use felix_wire::id::Offset;

use filter::Filter;
pub use history::{History, HistoryCleaned, HistoryFilter, HistoryPlan, HistorySurvey};
pub use schedule::{Due, Rules, Schedule, Standing};
use survey::Survey;
pub use survey::{Surveyed, keys_in};

/// Bytes of a new segment that are written at once.
const WRITE_BYTES: usize = 512 << 10;
/// Under an age limit, a compacted segment spans at most this fraction of it, because retention removes it whole.
const AGE_SHARE: u64 = 8;
/// An unchanged segment is rewritten to absorb the next one only if it is less than this many times as large.
const MERGE_RATIO: u64 = 4;

/// What a pass may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plan {
    /// The records below it may supersede others.
    pub end: Offset,
    /// The tombstones below it have expired.
    pub purge_end: Offset,
    /// The wall-clock time since which no replica has had an older record of those tombstones' keys.
    pub clean_ms: u64,
    /// Deduplication ids from this time on must stay in the log.
    pub ids_from_ms: u64,
    /// With this many keys the pass stops short of `end`.
    pub keys_max: usize,
}

/// What a pass needs next.
#[derive(Debug)]
pub enum Step {
    /// Read a page of these offsets, and give it to [`Pass::take_page`].
    Read(Range<Offset>),
    /// Any failure ends the pass.
    Rewrite(RewriteStep),
    /// A record's id is still needed. Call [`Schedule::found_ids`].
    Postponed,
    /// Give [`Pass::finish`] to the log's next pass.
    Done,
}

#[derive(Debug)]
enum Phase {
    Survey(Box<Survey>),
    Filter(Box<Filter>),
    Postponed,
}

/// A segment that is being written.
#[derive(Debug)]
struct Output {
    rewriter: Rewriter,
    /// The end of the original that is being read.
    until: Offset,
    age_group: u64,
}

/// One pass over a log.
#[derive(Debug)]
pub struct Pass {
    plan: Plan,
    phase: Phase,
    /// The next offset to read.
    at: Offset,
    output: Option<Output>,
    /// The segment at `at` has a record to remove.
    must_rewrite: bool,
}

impl Pass {
    /// `seed` must be unpredictable, so that no client can choose keys that collide.
    pub fn new(log: &Log, plan: Plan, seed: Epoch, earlier: Option<Surveyed>) -> Pass {
        let dirty_start = log.cleaned().end();
        let earlier = earlier.filter(|earlier| earlier.end == dirty_start).unwrap_or_default();
        let at = earlier.end.max(log.start());
        let phase = Phase::Survey(Box::new(Survey::new(dirty_start, plan, seed, earlier)));
        Pass { plan, phase, at, output: None, must_rewrite: false }
    }

    /// What saves the next pass from surveying the same offsets again.
    pub fn finish(self) -> Option<Surveyed> {
        match self.phase {
            Phase::Filter(filter) => Some(filter.surveyed),
            _ => None,
        }
    }

    /// The next step. `epoch` must be unused, and `now_ms` is the steady time.
    pub fn step(&mut self, log: &Log, rules: &Rules, epoch: Epoch, now_ms: u64) -> Step {
        if self.at < log.start() {
            // Retention has overtaken the pass.
            (self.at, self.output) = (log.start(), None);
        }
        match std::mem::replace(&mut self.phase, Phase::Postponed) {
            Phase::Postponed => return Step::Postponed,
            Phase::Survey(survey) if self.at < survey.end => {
                let offsets = self.at..survey.end;
                self.phase = Phase::Survey(survey);
                return Step::Read(offsets);
            }
            Phase::Survey(survey) => {
                (self.phase, self.at) =
                    (Phase::Filter(Box::new(Filter::new(*survey, self.plan))), log.start());
            }
            filter => self.phase = filter,
        }
        self.rewrite(log, rules, epoch, now_ms)
    }

    /// Takes the page that [`Step::Read`] requested.
    pub fn take_page(&mut self, batches: &[Batch]) {
        for batch in batches {
            match (&mut self.phase, &mut self.output) {
                (Phase::Survey(survey), _) if survey.has_young_id(batch) => self.phase = Phase::Postponed,
                (Phase::Survey(survey), _) => survey.take(batch),
                (Phase::Filter(filter), Some(output)) => filter.take(batch, &mut output.rewriter),
                (Phase::Filter(filter), None) => self.must_rewrite = filter.removes_from(batch),
                (Phase::Postponed, _) => {}
            }
            if self.must_rewrite {
                return;
            }
            self.at = batch.head().end();
        }
    }

    fn rewrite(&mut self, log: &Log, rules: &Rules, epoch: Epoch, now_ms: u64) -> Step {
        let Phase::Filter(filter) = &mut self.phase else { return Step::Done };
        let (at, end) = (self.at, filter.surveyed.end);
        let next = log.sealed().find(|sealed| sealed.end.offset > at).filter(|next| next.base < end);
        let Some(output) = &mut self.output else {
            let Some(first) = next else { return Step::Done };
            if !std::mem::take(&mut self.must_rewrite) && may_stay(log, first, end) {
                return Step::Read(at..first.end.offset);
            }
            filter.restart();
            self.at = first.base.max(log.start());
            let (rewriter, until) = (Rewriter::new(first, epoch), first.end.offset);
            self.output = Some(Output { rewriter, until, age_group: age_group(log, first) });
            return Step::Read(self.at..until);
        };
        if let Some(blocks) = output.rewriter.take_blocks(WRITE_BYTES) {
            return Step::Rewrite(RewriteStep::Write(blocks));
        }
        let fits = |next: &&Sealed| {
            output.rewriter.end().byte + next.end.byte <= log.compacted_bytes_max()
                && age_group(log, next) == output.age_group
        };
        if let Some(next) = next.filter(|_| at >= output.until).filter(fits) {
            output.until = next.end.offset;
        }
        if at < output.until {
            return Step::Read(at..output.until);
        }
        let last = log.sealed().find(|sealed| sealed.end.offset == at);
        let Some((mut output, last)) = self.output.take().zip(last) else { return Step::Done };
        filter.flush(&mut output.rewriter);
        let mut cleaned = log.cleaned();
        if next.is_none() {
            cleaned.add(Checkpoint { end, at_ms: now_ms }, rules.horizon_ms(now_ms));
            cleaned.tombstone_end = filter.tombstone_end;
        }
        Step::Rewrite(RewriteStep::Install(Box::new(output.rewriter.finish(last, cleaned))))
    }
}

/// Whether a segment that loses no record can be left alone. The last one of a pass must take its checkpoint, and small ones
/// are merged.
fn may_stay(log: &Log, segment: &Sealed, end: Offset) -> bool {
    let absorbs = |next: &Sealed| {
        segment.end.byte < MERGE_RATIO * next.end.byte
            && segment.end.byte + next.end.byte <= log.compacted_bytes_max()
            && age_group(log, next) == age_group(log, segment)
    };
    segment.end.offset < end
        && !log.sealed().find(|next| next.end.offset > segment.end.offset).is_some_and(absorbs)
}

fn age_group(log: &Log, sealed: &Sealed) -> u64 {
    log.config().retention.age_ms.map_or(0, |age_ms| sealed.end.newest_ms / (age_ms / AGE_SHARE).max(1))
}
