//! Finds damage that no reader meets, by verifying every log in the background. Scope: one [`Scrub`] per core.
//!
//! A pass takes the logs of a volume in the order of their last verification, each up to the end that it had when its scan
//! began. The volume's executor checks the checksums. If that fails, ordinary reads cover the rest of the segment, and
//! start a repair as any reader would.
//! Invariants: one step is in flight per volume; a pass is paced to take at most half the period.
//! Not here: which logs cannot wait for a pass (`checks`), repairing the damage (`segment_repair`), storing the marks (the
//! admin thread), rebuilding a replica (the control plane).

mod checks;
mod scan;

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::storage::ScrubProgress;
use felix_logstore::engine::{ScrubMark, Verified};
use felix_logstore::id::ShardKey;
use felix_logstore::log::Log;
use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::job::{Job, JobCx};
use super::pace::time_for;
use super::{Damage, Output};
use crate::count::counters::Counter;
use crate::logs::commit::committed_in;
use crate::logs::{LogAt, Logs, PageLoss};
use checks::Checks;
use scan::{Scan, sound_view};

/// Each step counts as at least this much, for its opens and seeks.
const STEP_COST_MIN: u64 = 64 << 10;
/// The pause after a pass makes its steps average this much, so that many small logs cost an idle core little.
const STEP_COST_AVERAGE: u64 = 1 << 20;
/// The least pause before a pass.
const PASS_PAUSE: Duration = Duration::from_secs(10);
/// A survey visits every log, so it is repeated less often when there are many.
const SURVEY_PAUSE_PER_LOG: Duration = Duration::from_millis(2);
/// How much faster an overdue pass runs.
const OVERDUE_SPEEDUP: u64 = 4;

/// The scrub of one core.
#[derive(Default)]
pub(super) struct Scrub {
    volumes: Vec<Volume>,
}

/// The scrub of one volume.
struct Volume {
    /// `None` if the periodic scrub is off.
    pass: Option<Pass>,
    checks: Checks,
    state: State,
}

/// The step that is in flight on a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Passing,
    Checking,
}

/// The periodic scrub of one volume.
#[derive(Default)]
struct Pass {
    volume: u16,
    /// The logs that wait for their scan, last first.
    queue: Vec<LogAt>,
    scan: Option<Scan>,
    has_begun: bool,
    /// When the next step may start, or when the step in flight started.
    due: Tick,
    /// What the steps so far have added to the pause before the next pass.
    pause: Duration,
    bytes_per_sec: u64,
    progress: ScrubProgress,
    next_survey: Tick,
    /// The marks that the admin thread does not have yet.
    changed: BTreeMap<ShardKey, ScrubMark>,
}

impl Job for Scrub {
    fn poll(&mut self, cx: &mut JobCx<'_>) {
        let now = cx.env.now;
        for volume in &mut self.volumes {
            while volume.next_timeout().is_some_and(|due| due <= now) {
                volume.state = match &mut volume.pass {
                    Some(pass) if volume.checks.due().is_none_or(|due| due > now) => pass.advance(cx),
                    _ => volume.checks.advance(cx),
                };
            }
        }
    }

    fn next_timeout(&self) -> Option<Tick> {
        self.volumes.iter().filter_map(Volume::next_timeout).min()
    }
}

impl Scrub {
    pub(crate) fn new(logs: &Logs, now: Tick) -> Scrub {
        let (due, is_enabled) =
            (now + limit_pause(PASS_PAUSE, logs), logs.settings().scrub_bytes_per_sec > 0);
        let new_volume = |volume| Volume {
            pass: is_enabled.then(|| Pass { volume, due, ..Pass::default() }),
            checks: Checks::default(),
            state: State::Idle,
        };
        Scrub { volumes: logs.volumes().map(new_volume).collect() }
    }

    /// Searches the rest of a log in which damage has just been found.
    pub(crate) fn handle_suspect(&mut self, at: LogAt, cx: &mut JobCx<'_>) {
        self.volumes[usize::from(at.volume)].checks.suspect(at, cx);
    }

    /// Queues a replica's log that the control plane's order to verify it has not covered yet.
    pub(crate) fn handle_order(&mut self, at: LogAt, cx: &JobCx<'_>) {
        self.volumes[usize::from(at.volume)].checks.order(at, cx);
    }

    /// Takes the result of an ordinary read.
    pub(crate) fn handle_page(&mut self, volume: u16, read: Result<&[Batch], &PageLoss>) {
        let bytes = read.unwrap_or_default().iter().map(|batch| batch.bytes().len() as u64).sum();
        if let Some(scan) = self.volumes[usize::from(volume)].end_step(bytes) {
            scan.take_page(read);
        }
    }

    /// Takes the executor's result.
    pub(crate) fn handle_verified(&mut self, at: LogAt, verified: &Verified, cx: &mut JobCx<'_>) {
        cx.env.counters.add(Counter::LogScrubbedBytes, verified.bytes);
        let damage_of =
            |segment| Some(Damage { at, segment, offsets: cx.logs.log(at)?.offsets_of(segment)? });
        let bad_header = verified.bad_header.and_then(damage_of);
        if let Some(scan) = self.volumes[usize::from(at.volume)].end_step(verified.bytes) {
            scan.take_verified(verified, bad_header.as_ref().map(|damage| damage.offsets.start));
        }
        if let Some(damage) = bad_header {
            tracing::error!(
                key = %cx.logs.name_of(at), segment = damage.segment.0,
                "a segment header is damaged; check the drive"
            );
            cx.env.counters.add(Counter::LogReadErrors, 1);
            cx.emit(Output::HeaderDamaged(damage));
        }
    }

    /// Updates the progress, unless that is recent.
    pub(crate) fn handle_measure(&mut self, cx: &mut JobCx<'_>) {
        let now = cx.env.now;
        self.passes().filter(|pass| pass.next_survey <= now).for_each(|pass| _ = pass.survey(cx));
    }

    pub(crate) fn progress(&self, volume: usize) -> Option<ScrubProgress> {
        Some(self.volumes.get(volume)?.pass.as_ref()?.progress)
    }

    pub(crate) fn take_marks(&mut self) -> BTreeMap<ShardKey, ScrubMark> {
        self.passes().flat_map(|pass| std::mem::take(&mut pass.changed)).collect()
    }

    fn passes(&mut self) -> impl Iterator<Item = &mut Pass> {
        self.volumes.iter_mut().filter_map(|volume| volume.pass.as_mut())
    }
}

impl Volume {
    fn next_timeout(&self) -> Option<Tick> {
        let due = self.checks.due().into_iter().chain(self.pass.as_ref().map(|pass| pass.due)).min();
        due.filter(|_| self.state == State::Idle)
    }

    /// Charges the step that was in flight, and returns its scan.
    fn end_step(&mut self, bytes: u64) -> Option<&mut Scan> {
        debug_assert!(self.state != State::Idle, "a step completes once");
        match std::mem::replace(&mut self.state, State::Idle) {
            State::Idle => None,
            State::Passing => self.pass.as_mut()?.end_step(bytes),
            State::Checking => self.checks.end_step(bytes.max(STEP_COST_MIN)),
        }
    }
}

impl Pass {
    /// Starts a step, a scan or a pass, or ends one.
    fn advance(&mut self, cx: &mut JobCx<'_>) -> State {
        if let Some(scan) = self.scan.take() {
            self.scan = self.continue_scan(scan, cx);
            if self.scan.is_some() {
                self.due = cx.env.now;
                return State::Passing;
            }
        } else if let Some(at) = self.queue.pop() {
            let mark = cx.logs.log(at).and_then(|log| log.scrub_mark);
            let new_scan = |(mark, view): (ScrubMark, _)| Scan::new(at, mark.next, &view, mark.damaged);
            self.scan = mark.zip(sound_view(at, cx)).map(new_scan);
        } else {
            let mut logs = self.survey(cx);
            // Interrupted and damaged logs go first.
            let rank =
                |mark: &ScrubMark| (mark.next == Offset(0) && mark.damaged.is_none(), mark.verified_ms);
            logs.sort_by_key(|(_, mark)| std::cmp::Reverse(rank(mark)));
            (self.queue, self.has_begun) = (logs.into_iter().map(|(at, _)| at).collect(), true);
        }
        if self.scan.is_none() && self.queue.is_empty() {
            self.due = cx.env.now + limit_pause(std::mem::take(&mut self.pause).max(PASS_PAUSE), cx.logs);
        }
        State::Idle
    }

    /// Saves a scan's progress. Returns the scan if it has started another step.
    fn continue_scan(&mut self, mut scan: Scan, cx: &mut JobCx<'_>) -> Option<Scan> {
        let view = sound_view(scan.at, cx)?;
        let before = cx.logs.log(scan.at)?.scrub_mark.unwrap_or_default();
        if !scan.narrow(&view) {
            self.set_mark(scan.at, scan.final_mark(before, cx.env.steady_ms), cx.logs);
            return None;
        }
        self.set_mark(scan.at, scan.mark(before), cx.logs);
        scan.start_step(&view, self.bytes_per_sec, cx.logs);
        Some(scan)
    }

    fn end_step(&mut self, bytes: u64) -> Option<&mut Scan> {
        self.due += time_for(bytes.max(STEP_COST_MIN), self.bytes_per_sec);
        if bytes < STEP_COST_AVERAGE {
            self.pause += time_for(STEP_COST_AVERAGE - bytes, self.bytes_per_sec);
        }
        self.scan.as_mut()
    }

    fn set_mark(&mut self, at: LogAt, mark: ScrubMark, logs: &mut Logs) {
        let Some(engine) = logs.engine(at) else { return };
        self.changed.extend(engine.log(at.log).map(|log| (log.key(), mark)));
        engine.set_scrub_mark(at.log, mark);
    }

    /// Gives new logs a mark, and updates the progress and the rate. Returns the logs that can be checked.
    fn survey(&mut self, cx: &mut JobCx<'_>) -> Vec<(LogAt, ScrubMark)> {
        let (settings, now_ms) = (cx.logs.settings(), cx.env.steady_ms);
        let (mut logs, mut unmarked, mut progress, mut cost) =
            (Vec::new(), Vec::new(), ScrubProgress::default(), 0);
        for at in cx.logs.on_volume(self.volume) {
            let Some(log) = sound_view(at, cx).and(cx.logs.log(at)) else { continue };
            let mark = log.scrub_mark.unwrap_or_else(|| {
                let saved = settings.scrub_marks.get(&log.key()).copied();
                let verified_ms = saved.map_or(now_ms, |saved| saved.verified_ms.min(now_ms));
                unmarked.push(logs.len());
                ScrubMark { verified_ms, ..saved.unwrap_or_default() }
            });
            progress.total_bytes += log.used_bytes();
            progress.remaining_bytes += if self.has_begun { 0 } else { remaining_bytes(log, mark) };
            progress.age_seconds = progress.age_seconds.max(now_ms.saturating_sub(mark.verified_ms) / 1_000);
            cost += STEP_COST_MIN * (log.sealed().count() as u64 + 1);
            logs.push((at, mark));
        }
        let pending = self.queue.iter().chain(self.scan.as_ref().map(|scan| &scan.at));
        let pending = pending.filter_map(|at| cx.logs.log(*at));
        progress.remaining_bytes +=
            pending.filter_map(|log| Some(remaining_bytes(log, log.scrub_mark?))).sum::<u64>();
        let period = settings.scrub_period.as_secs();
        progress.overdue = period > 0 && progress.age_seconds > period;
        let needed = (2 * (progress.total_bytes + cost)).checked_div(period).unwrap_or(0);
        let needed = if progress.overdue { needed * OVERDUE_SPEEDUP } else { needed };
        let share = settings.scrub_bytes_per_sec / cx.logs.volumes().len() as u64;
        (self.progress, self.bytes_per_sec) = (progress, share.max(needed).max(1));
        self.next_survey = cx.env.now + SURVEY_PAUSE_PER_LOG * logs.len() as u32;
        for (at, mark) in unmarked.into_iter().map(|index| logs[index]) {
            self.set_mark(at, mark, cx.logs);
            // Health must not pass while damage from before a restart waits for the first pass.
            if mark.damaged.is_some() {
                self.queue.push(at);
                self.due = self.due.min(cx.env.now);
            }
        }
        logs
    }
}

/// Limits a pause to an eighth of the period.
fn limit_pause(pause: Duration, logs: &Logs) -> Duration {
    let period = logs.settings().scrub_period;
    if period.is_zero() { pause } else { pause.min(period / 8) }
}

/// Estimates the bytes after the mark, as if all records had the same size.
fn remaining_bytes(log: &Log, mark: ScrubMark) -> u64 {
    let (start, end) = (log.start().0, committed_in(log).end.0);
    let left = u128::from(end.saturating_sub(mark.next.0.max(start)));
    (u128::from(log.used_bytes()) * left).checked_div(end.saturating_sub(start).into()).unwrap_or(0) as u64
}
