//! Decides which snapshots a core saves, and writes those of keys one part per turn. Scope: one per core.
//! Owns: the snapshots of keys that are due or being written, for leaders and followers alike.
//! Invariants: a snapshot is completed only by the projection that began it, and only once all that it reflects is
//! committed; a failure leaves the previous snapshot, and costs no client anything.
//! Not here: the parts (`projection::snapshot`), the files (`felix_logstore`), the producers' schedule (`shard::snapshots`).
//!
//! A snapshot of keys is due when the log after the last one has grown to 8 times its size. It is due at its own size
//! once writes pause, and at an eighth of it at shutdown. So loading reads at most about 9 times the size of the keys.

use std::time::Duration;

use felix_logstore::engine::SaveProgress;
use felix_logstore::limits::BLOCK;
use felix_logstore::log::Log;
use felix_logstore::sidecar::{Kind, SNAPSHOT_BYTES_MAX};
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::Shards;
use super::job::{Job, JobCx};
use crate::logs::{LogAt, Logs};
use crate::projection::snapshot::{Keyed, Walk};
use crate::shard::keyed::Savable;
use crate::shard::snapshots::BACKLOG_BYTES_MIN;

/// Snapshots of producers saved per sweep, so that their cost does not grow with the number of shards.
const SNAPSHOTS_PER_SWEEP: usize = 2;
/// How often the snapshots of keys are checked, and how many may begin each time.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const SAVES_PER_CHECK: usize = 16;
/// Checks that a projection skips after a failure.
const PAUSE_CHECKS: u8 = 30;
/// The backlog at which a busy log is due, as a multiple of its snapshot. It bounds the extra writes.
const BACKLOG_PER_SNAPSHOT_BYTE: u64 = 8;
/// The header and the padding of a small snapshot.
const OVERHEAD_BYTES: u64 = 4 * BLOCK;
/// Snapshots that are written at once on one volume during a shutdown. Otherwise it is one.
const CLOSING_SAVES_MAX: usize = 8;
/// A shutdown waits this long for them, which leaves time to close the files.
const CLOSING_WAIT: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(super) struct Snapshots {
    /// The logs that are due, with the largest backlog last.
    waiting: Vec<LogAt>,
    running: Vec<Save>,
    next_check: Tick,
    state: State,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Serving,
    /// The logs are closing, and the next poll sets the deadline.
    ClosingBegun,
    ClosingUntil(Tick),
    Closed,
}

struct Save {
    at: LogAt,
    from: Offset,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Parts(Walk),
    /// It waits until the records below this offset are committed.
    Commit(Offset),
    Finishing,
}

impl Job for Snapshots {
    /// Advances each snapshot by at most one part.
    fn poll(&mut self, cx: &mut JobCx<'_>) {
        let now = cx.env.now;
        if self.state == State::ClosingBegun {
            self.state = State::ClosingUntil(now + CLOSING_WAIT);
        }
        let is_closing = self.state != State::Serving;
        let is_late = self.next_timeout().is_some_and(|deadline| now >= deadline);
        if is_late {
            let left = self.running.len() + std::mem::take(&mut self.waiting).len();
            tracing::warn!(
                left,
                "some snapshots were not saved before shutdown; the next start will replay more"
            );
        }
        self.running.retain_mut(|save| {
            // During a shutdown, a replicated log commits nothing more.
            let is_stuck = |savable: &Savable<'_>| {
                matches!(save.stage, Stage::Commit(reach) if is_closing && reach > savable.committed_end)
                    && cx.logs.log(save.at).is_some_and(Log::is_replicated)
            };
            let savable =
                cx.shards.savable(save.at, cx.logs).filter(|savable| !is_late && !is_stuck(savable));
            let continues = savable.is_some_and(|savable| save.advance(savable, cx.logs));
            if !continues {
                cx.logs.engine_for_work(save.at).end_snapshot(save.at.log);
            }
            continues
        });
        self.begin_saves(cx);
        if matches!(self.state, State::ClosingUntil(_)) && self.running.is_empty() {
            self.state = State::Closed;
            cx.logs.expect_snapshots(false);
        }
    }

    fn next_timeout(&self) -> Option<Tick> {
        match self.state {
            State::ClosingBegun => Some(Tick::ZERO),
            State::ClosingUntil(deadline) => Some(deadline),
            State::Serving | State::Closed => None,
        }
    }

    fn sweep(&mut self, cx: &mut JobCx<'_>) {
        let now = cx.env.now;
        save_producers(Some(now), cx.logs, cx.shards);
        if self.state == State::Serving && now >= self.next_check {
            self.next_check = now + CHECK_EVERY;
            self.queue_saves(SAVES_PER_CHECK, cx.logs, cx.shards);
            self.begin_saves(cx);
        }
    }

    /// Neither the engine's progress with a part nor a commit is an event.
    fn is_polling(&self) -> bool {
        !self.running.is_empty() || !self.waiting.is_empty()
    }

    fn runs_while_closing(&self) -> bool {
        true
    }
}

impl Snapshots {
    /// Saves the snapshots of producers, and makes the logs stay open until those of keys are saved.
    pub(crate) fn handle_closing(&mut self, logs: &mut Logs, shards: &mut dyn Shards) {
        save_producers(None, logs, shards);
        self.state = State::ClosingBegun;
        self.queue_saves(usize::MAX, logs, shards);
        match self.is_polling() {
            true => logs.expect_snapshots(true),
            false => self.state = State::Closed,
        }
    }

    fn queue_saves(&mut self, count_max: usize, logs: &Logs, shards: &mut dyn Shards) {
        let (is_closing, mut due) = (self.state != State::Serving, Vec::new());
        shards.visit_savable(&mut |at, savable| {
            let backlog = logs.log(at).and_then(|log| due_backlog(savable.projection, log, is_closing));
            if let Some(backlog) = backlog.filter(|_| self.running.iter().all(|save| save.at != at)) {
                due.push((backlog, at));
            }
        });
        due.sort_unstable();
        self.waiting = due.iter().skip(due.len().saturating_sub(count_max)).map(|(_, at)| *at).collect();
    }

    fn begin_saves(&mut self, cx: &mut JobCx<'_>) {
        while let Some(at) = self.next_waiting() {
            let Some(savable) = cx.shards.savable(at, cx.logs) else { continue };
            debug_assert!(
                self.running.iter().all(|save| save.at != at),
                "a log saves one snapshot of keys at a time"
            );
            let from = savable.projection.reflected().start;
            savable.projection.saved().is_saving = true;
            cx.logs.engine_for_work(at).begin_snapshot(at.log, from);
            let mut save = Save { at, from, stage: Stage::Parts(Walk::default()) };
            if save.advance(savable, cx.logs) {
                self.running.push(save);
            }
        }
    }

    /// Takes the most urgent log whose volume can write another snapshot.
    fn next_waiting(&mut self) -> Option<LogAt> {
        let max = if self.state == State::Serving { 1 } else { CLOSING_SAVES_MAX };
        let writing = || self.running.iter().filter(|save| matches!(save.stage, Stage::Parts(_)));
        let has_room = |at: &LogAt| writing().filter(|save| save.at.volume == at.volume).count() < max;
        let index = self.waiting.iter().rposition(has_room)?;
        Some(self.waiting.remove(index))
    }
}

impl Save {
    /// Returns false once the snapshot is saved or has failed.
    fn advance(&mut self, Savable { projection, committed_end }: Savable<'_>, logs: &mut Logs) -> bool {
        let (at, saved) = (self.at, projection.saved());
        let progress = logs.engine(at).filter(|_| saved.is_saving).map(|engine| engine.save_progress(at.log));
        match (progress, &mut self.stage) {
            (Some(SaveProgress::Saved), _) => {
                (saved.end, saved.is_saving) = (self.from, false);
                return false;
            }
            (Some(SaveProgress::Failed), _) => {
                (saved.pause, saved.is_saving) = (PAUSE_CHECKS, false);
                return false;
            }
            (None, _) => return false,
            (Some(SaveProgress::Ready), Stage::Parts(walk)) => {
                let mut part = Vec::new();
                if !projection.save_part(walk, &mut part) {
                    self.stage = Stage::Commit(projection.reflected().end);
                }
                logs.engine_for_work(at).save_part(at.log, part.into());
            }
            (Some(SaveProgress::Ready), Stage::Commit(reach)) if *reach <= committed_end => {
                logs.engine_for_work(at).finish_snapshot(at.log, *reach);
                self.stage = Stage::Finishing;
            }
            _ => {}
        }
        true
    }
}

/// Saves the due snapshots of producers with the largest backlogs. `None` for `now` means at shutdown, which saves all of
/// them.
fn save_producers(now: Option<Tick>, logs: &mut Logs, shards: &mut dyn Shards) {
    let mut due = shards.due_producers(now, logs);
    due.sort_unstable();
    let count = if now.is_some() { SNAPSHOTS_PER_SWEEP } else { due.len() };
    due.into_iter().rev().take(count).for_each(|(_, shard)| shards.save_producers(shard, logs));
}

/// The bytes that loading would replay, if a snapshot is due.
fn due_backlog(projection: &mut dyn Keyed, log: &Log, is_closing: bool) -> Option<u64> {
    let (size, end) = (projection.snapshot_bytes() + OVERHEAD_BYTES, projection.reflected().start);
    let (saved, exists) = (projection.saved(), log.has_snapshot(Kind::State));
    let from = if exists { saved.end } else { Offset(0) };
    let backlog = if from < end { log.bytes_from(from) } else { 0 };
    let is_paused = std::mem::replace(&mut saved.checked_end, end) == end;
    let backlog_min = match (is_closing, is_paused) {
        (true, _) => size / BACKLOG_PER_SNAPSHOT_BYTE,
        (false, true) => size,
        (false, false) => size * BACKLOG_PER_SNAPSHOT_BYTE,
    };
    // An object store keeps no snapshot this large, and the local log may be too short for one.
    let is_only_copy = !exists && size > SNAPSHOT_BYTES_MAX as u64 / 2;
    saved.is_outdated = is_only_copy || backlog >= BACKLOG_BYTES_MIN.max(size * BACKLOG_PER_SNAPSHOT_BYTE);
    saved.pause = if is_closing { 0 } else { saved.pause.saturating_sub(1) };
    let is_due = saved.pause == 0 && backlog >= BACKLOG_BYTES_MIN.max(backlog_min);
    (is_due && size <= log.snapshot_bytes_max()).then_some(backlog)
}
