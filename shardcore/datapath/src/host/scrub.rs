//! Finds damage that no reader meets, by verifying every log in the background. Scope: part of [`Hosts`].
//!
//! A pass takes the logs of a volume in the order of their last verification, each up to the end that it had when its turn
//! began. The volume's executor checks the checksums. If that fails, ordinary reads cover the rest of the segment, and
//! start a repair as any reader would.
//! Invariants: one check or read is in flight per volume; a pass is paced to take at most half the period.
//! Not here: which logs cannot wait for a pass (`checks`), repairing the damage (`repair`), storing the marks (the admin
//! thread), rebuilding a replica (the control plane).

mod checks;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use felix_logstore::engine::{Checkpoint, ScrubMark, Verified};
use felix_logstore::id::{SegmentSeq, ShardKey};
use felix_logstore::log::Log;
use felix_logstore::record::Batch;
use felix_replica::Replica;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;
use felix_wire::storage::ScrubProgress;

use self::checks::Checks;
use super::Hosts;
use super::commit::committed_in;
use super::replicas::ReplicaLog;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::ShardId;
use crate::logging::log;
use crate::shard::mail::PageLoss;
use crate::store::{LogAt, PageFor, PageReader, Store};

/// A step takes a quarter of a second's worth, within these bounds.
const STEP_BYTES_MIN: u64 = 256 << 10;
const STEP_BYTES_MAX: u64 = 4 << 20;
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
    /// One per volume.
    passes: Vec<Pass>,
    due: Option<Tick>,
    /// The marks that the admin thread does not have yet.
    changed: BTreeMap<ShardKey, ScrubMark>,
}

/// The scrub of one volume.
#[derive(Default)]
struct Pass {
    /// The logs that wait for their turn, last first.
    queue: Vec<LogAt>,
    turn: Option<Turn>,
    is_enabled: bool,
    has_begun: bool,
    checks: Checks,
    in_flight: Option<Work>,
    /// When the next step may start, or when the step in flight started.
    due: Tick,
    /// What the steps so far have added to the pause before the next pass.
    pause: Duration,
    bytes_per_sec: u64,
    progress: ScrubProgress,
    next_survey: Tick,
}

/// What a step belongs to.
#[derive(Clone, Copy)]
enum Work {
    Pass,
    Check,
}

/// The scrub of one log.
#[derive(Clone, Copy)]
struct Turn {
    at: LogAt,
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

/// The part of a log that can be checked now.
struct Target {
    shard: ShardId,
    start: Offset,
    end: Offset,
}

impl Pass {
    /// When its next step may start.
    fn next_due(&self) -> Option<Tick> {
        let due = [self.checks.due(), self.is_enabled.then_some(self.due)].into_iter().flatten().min();
        due.filter(|_| self.in_flight.is_none())
    }
}

impl Turn {
    fn new(at: LogAt, from: Offset, end: Offset, recheck: Option<Offset>) -> Turn {
        let checkpoint = Checkpoint::at(from);
        Turn { at, checkpoint, end, suspect_end: Offset(0), recheck, damaged: None, is_incomplete: false }
    }

    /// Leaves out what the log has dropped. Returns whether anything is left.
    fn narrow(&mut self, target: &Target) -> bool {
        if self.checkpoint.next < target.start {
            self.checkpoint = Checkpoint::at(target.start);
        }
        self.checkpoint.next < self.end.min(target.end)
    }

    fn start_step(&self, target: &Target, bytes_per_sec: u64, store: &mut Store) {
        let (at, from, end) = (self.at, self.checkpoint.next, self.end.min(target.end));
        if let Some(from) = self.recheck.or((from < self.suspect_end).then_some(from)) {
            let page = PageFor {
                shard: target.shard,
                reader: PageReader::Scrub { volume: at.volume },
                from,
                life: 0,
            };
            store.read(at, page, end, STEP_BYTES_MIN as usize);
        } else {
            let bytes = (bytes_per_sec / 4).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
            store.verify(at, self.checkpoint, end, bytes as usize);
        }
    }
}

impl Scrub {
    pub fn new(store: &Store, now: Tick) -> Scrub {
        let (due, is_enabled) =
            (now + limit_pause(PASS_PAUSE, store), store.settings().scrub_bytes_per_sec > 0);
        let passes = store.engines().map(|_| Pass { due, is_enabled, ..Pass::default() }).collect();
        Scrub { passes, due: is_enabled.then_some(due), changed: BTreeMap::new() }
    }

    pub fn due(&self) -> Option<Tick> {
        self.due
    }

    pub fn take_marks(&mut self) -> BTreeMap<ShardKey, ScrubMark> {
        std::mem::take(&mut self.changed)
    }

    /// Takes the result of an ordinary read.
    pub fn page_read(&mut self, volume: u16, read: Result<&[Batch], &PageLoss>) {
        let batches = read.unwrap_or_default();
        let bytes = batches.iter().map(|batch| batch.bytes().len() as u64).sum();
        let Some(turn) = self.end_step(volume, bytes) else { return };
        if let Err(&PageLoss::Damaged { from, .. }) = read {
            turn.damaged.get_or_insert(from);
        }
        let next = match (batches.last(), read) {
            _ if turn.recheck.take().is_some() => return,
            (Some(last), _) => last.head().end(),
            (_, Err(&PageLoss::TooOld(next) | &PageLoss::Damaged { next, .. })) => next,
            _ => {
                turn.is_incomplete |= read.is_err();
                turn.suspect_end
            }
        };
        turn.checkpoint = Checkpoint::at(next);
    }

    /// Charges the step that was in flight, and schedules the next.
    fn end_step(&mut self, volume: u16, bytes: u64) -> Option<&mut Turn> {
        let pass = self.passes.get_mut(usize::from(volume))?;
        let work = pass.in_flight.take()?;
        match work {
            Work::Pass => {
                let time_for = |bytes: u64| Duration::from_secs_f64(bytes as f64 / pass.bytes_per_sec as f64);
                pass.due += time_for(bytes.max(STEP_COST_MIN));
                pass.pause += time_for(STEP_COST_AVERAGE.saturating_sub(bytes));
            }
            Work::Check => pass.checks.charge(bytes.max(STEP_COST_MIN)),
        }
        self.due = self.due.into_iter().chain(pass.next_due()).min();
        match work {
            Work::Pass => pass.turn.as_mut(),
            Work::Check => pass.checks.turn(),
        }
    }
}

impl Hosts {
    /// Starts the steps that are due.
    #[inline]
    pub(super) fn run_scrub(&mut self, env: &Env) {
        if self.scrub.due.take_if(|due| *due <= env.now).is_some() && !self.replicas.closed {
            self.run_passes(env);
        }
    }

    fn run_passes(&mut self, env: &Env) {
        for volume in 0..self.scrub.passes.len() {
            while let pass = &self.scrub.passes[volume]
                && pass.next_due().is_some_and(|due| due <= env.now)
            {
                match pass.turn {
                    _ if pass.checks.due().is_some_and(|due| due <= env.now) => self.run_check(volume, env),
                    Some(turn) => self.continue_turn(turn, env),
                    None => self.begin_turn(volume, env),
                }
            }
        }
        self.scrub.due = self.scrub.passes.iter().filter_map(Pass::next_due).min();
    }

    /// Takes the next log, or else starts a pass.
    fn begin_turn(&mut self, volume: usize, env: &Env) {
        let Some(at) = self.scrub.passes[volume].queue.pop() else {
            let mut logs = self.survey(volume, env);
            // Interrupted and damaged logs go first.
            let rank =
                |mark: &ScrubMark| (mark.next == Offset(0) && mark.damaged.is_none(), mark.verified_ms);
            logs.sort_by_key(|(_, mark)| std::cmp::Reverse(rank(mark)));
            let pass = &mut self.scrub.passes[volume];
            (pass.queue, pass.has_begun) = (logs.into_iter().map(|(at, _)| at).collect(), true);
            return self.pause_if_done(volume, env);
        };
        let mark = self.store().and_then(|store| store.log(at)?.scrub_mark);
        let turn = mark
            .zip(self.scrub_target(at))
            .map(|(mark, target)| Turn::new(at, mark.next, target.end, mark.damaged));
        self.scrub.passes[volume].turn = turn;
        self.pause_if_done(volume, env);
    }

    fn continue_turn(&mut self, mut turn: Turn, env: &Env) {
        let (at, volume) = (turn.at, usize::from(turn.at.volume));
        let Some(target) = self.scrub_target(at) else {
            self.scrub.passes[volume].turn = None;
            return self.pause_if_done(volume, env);
        };
        let continues = turn.narrow(&target);
        self.update_mark(at, |mark| match continues {
            true => ScrubMark { next: turn.checkpoint.next, damaged: turn.damaged.or(turn.recheck), ..mark },
            false => ScrubMark {
                verified_ms: if turn.is_incomplete { mark.verified_ms } else { env.steady_ms },
                next: Offset(0),
                damaged: turn.damaged,
            },
        });
        let pass = &mut self.scrub.passes[volume];
        pass.turn = continues.then_some(turn);
        let Some(store) = self.shared.store.as_mut().filter(|_| continues) else {
            return self.pause_if_done(volume, env);
        };
        (pass.in_flight, pass.due) = (Some(Work::Pass), env.now);
        turn.start_step(&target, pass.bytes_per_sec, store);
    }

    fn pause_if_done(&mut self, volume: usize, env: &Env) {
        let pass = &mut self.scrub.passes[volume];
        if let Some(store) =
            self.shared.store.as_ref().filter(|_| pass.turn.is_none() && pass.queue.is_empty())
        {
            pass.due = env.now + limit_pause(std::mem::take(&mut pass.pause).max(PASS_PAUSE), store);
        }
    }

    /// Takes the result of a check.
    pub(super) fn log_verified(&mut self, at: LogAt, verified: &Verified, env: &Env) {
        env.counters.add(Counter::LogScrubbedBytes, verified.bytes);
        let offsets_of = |segment| Some((segment, self.store()?.log(at)?.offsets_of(segment)?));
        let bad_header = verified.bad_header.and_then(offsets_of);
        if let Some(turn) = self.scrub.end_step(at.volume, verified.bytes) {
            turn.checkpoint = verified.checkpoint;
            turn.suspect_end = verified.suspect_end.unwrap_or_default();
            turn.damaged = turn.damaged.or(bad_header.as_ref().map(|(_, offsets)| offsets.start));
        }
        if let Some((segment, offsets)) = bad_header {
            self.header_damaged(at, segment, offsets, env);
        }
    }

    /// The batches are still readable, and a repair gives them a new header.
    fn header_damaged(
        &mut self,
        at: LogAt,
        segment: SegmentSeq,
        offsets: Range<Offset>,
        env: &Env,
    ) -> Option<()> {
        log!(ERROR, key = %self.key_of(at), segment = segment.0, "a segment header is damaged; check the drive");
        env.counters.add(Counter::LogReadErrors, 1);
        self.read_failed(at, PageLoss::Damaged { from: offsets.start, next: offsets.end }, env.now);
        if !env.routes.cluster.batch_repair {
            self.replica_damaged(at, env);
            return None;
        }
        self.note_damage(at, segment, offsets, env)
    }

    /// `None` unless the log belongs to a sound replica or to a shard that is being served.
    fn scrub_target(&self, at: LogAt) -> Option<Target> {
        let store = self.store().filter(|store| !store.is_leaving(at))?;
        let log = store.log(at)?;
        let Some(&ReplicaLog { slot, log: index }) = self.replicas.by_log.get(&at) else {
            return Some(Target {
                shard: store.served_by(at)?.0,
                start: log.start(),
                end: committed_in(log).end,
            });
        };
        let replica = &self.replicas.all[slot];
        let protocol = replica.protocol.as_ref().filter(|_| !replica.failed && !replica.damaged)?;
        let start = protocol.history(index).first().end.max(log.start());
        Some(Target { shard: replica.id, start, end: protocol.committed(index) })
    }

    fn update_mark(&mut self, at: LogAt, update: impl FnOnce(ScrubMark) -> ScrubMark) -> Option<()> {
        let engine = self.shared.store.as_mut()?.engine(at)?;
        let log = engine.log(at.log)?;
        let mark = update(log.scrub_mark.unwrap_or_default());
        self.scrub.changed.insert(log.key(), mark);
        engine.set_scrub_mark(at.log, mark);
        Some(())
    }

    /// The progress on a volume, for a measurement.
    pub(super) fn scrub_progress(&mut self, volume: usize, env: &Env) -> Option<ScrubProgress> {
        if self.scrub.passes.get(volume).filter(|pass| pass.is_enabled)?.next_survey <= env.now {
            self.survey(volume, env);
        }
        Some(self.scrub.passes[volume].progress)
    }

    /// Gives new logs a mark, and updates the progress and the rate. Returns the logs that can be checked.
    fn survey(&mut self, volume: usize, env: &Env) -> Vec<(LogAt, ScrubMark)> {
        let Some(store) = self.store() else { return Vec::new() };
        let (settings, pass) = (store.settings(), &self.scrub.passes[volume]);
        let (mut logs, mut unmarked, mut progress, mut cost) =
            (Vec::new(), Vec::new(), ScrubProgress::default(), 0);
        for (id, log) in store.engines().skip(volume).take(1).flat_map(|engine| engine.logs()) {
            let at = LogAt { volume: volume as u16, log: id };
            if self.scrub_target(at).is_none() {
                continue;
            }
            let mark = log.scrub_mark.unwrap_or_else(|| {
                let saved = settings.scrub_marks.get(&log.key()).copied();
                let verified_ms = saved.map_or(env.steady_ms, |saved| saved.verified_ms.min(env.steady_ms));
                unmarked.push(logs.len());
                ScrubMark { verified_ms, ..saved.unwrap_or_default() }
            });
            progress.total_bytes += log.used_bytes();
            progress.remaining_bytes += if pass.has_begun { 0 } else { remaining_bytes(log, mark) };
            progress.age_seconds =
                progress.age_seconds.max(env.steady_ms.saturating_sub(mark.verified_ms) / 1_000);
            cost += STEP_COST_MIN * (log.sealed().count() as u64 + 1);
            logs.push((at, mark));
        }
        let pending = pass.queue.iter().chain(pass.turn.as_ref().map(|turn| &turn.at));
        let pending = pending.filter_map(|at| store.log(*at));
        progress.remaining_bytes +=
            pending.filter_map(|log| Some(remaining_bytes(log, log.scrub_mark?))).sum::<u64>();
        let period = settings.scrub_period.as_secs();
        progress.overdue = period > 0 && progress.age_seconds > period;
        let needed = (2 * (progress.total_bytes + cost)).checked_div(period).unwrap_or(0);
        let needed = if progress.overdue { needed * OVERDUE_SPEEDUP } else { needed };
        let bytes_per_sec =
            (settings.scrub_bytes_per_sec / self.scrub.passes.len() as u64).max(needed).max(1);
        let pass = &mut self.scrub.passes[volume];
        (pass.progress, pass.bytes_per_sec) = (progress, bytes_per_sec);
        pass.next_survey = env.now + SURVEY_PAUSE_PER_LOG * logs.len() as u32;
        for (at, mark) in unmarked.into_iter().map(|index| logs[index]) {
            self.update_mark(at, |_| mark);
            // Health must not pass while damage from before a restart waits for the first pass.
            if let Some(pass) = self.scrub.passes.get_mut(volume).filter(|_| mark.damaged.is_some()) {
                pass.queue.push(at);
                (pass.due, self.scrub.due) = (pass.due.min(env.now), Some(env.now));
            }
        }
        logs
    }

    /// Requests a rebuild, for damage that cannot be repaired. A leader stops at once if it can, so that its readers resume
    /// on a sound replica.
    pub(super) fn replica_damaged(&mut self, at: LogAt, env: &Env) {
        let Some(slot) = self.replicas.by_log.get(&at).map(|log| log.slot) else { return };
        self.update_replica(slot, env, |replica| {
            if !std::mem::replace(&mut replica.damaged, true) {
                log!(
                    WARN,
                    shard = replica.name(),
                    "a replica is damaged, and will be rebuilt from the others"
                );
            }
            if replica.serving && replica.protocol.as_ref().is_some_and(Replica::is_dispensable) {
                replica.fail("its log is damaged");
            }
        });
    }
}

/// Shortens a pause to an eighth of the period.
fn limit_pause(pause: Duration, store: &Store) -> Duration {
    let period = store.settings().scrub_period;
    if period.is_zero() { pause } else { pause.min(period / 8) }
}

/// Estimates the bytes after the mark, as if all records had the same size.
fn remaining_bytes(log: &Log, mark: ScrubMark) -> u64 {
    let (start, end) = (log.start().0, committed_in(log).end.0);
    let left = u128::from(end.saturating_sub(mark.next.0.max(start)));
    (u128::from(log.used_bytes()) * left).checked_div(end.saturating_sub(start).into()).unwrap_or(0) as u64
}
