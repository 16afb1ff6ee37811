//! Counter log compaction: appends a checkpoint for each counter whose newest record is in a sealed segment, then
//! removes those segments. Sans-io. Scope: one [`Checkpointing`] per counter shard with a log.
//! Invariants: no segment is removed until all counters, producers, replies and ids are durable elsewhere.
//! Not here: pacing (`maintenance::state_compaction`), removing segments (`shard`).

use std::ops::Range;

use felix_wire::id::Offset;

use super::{Change, CounterCore, Draft, RECORD_OVERHEAD_BYTES, REPLY_BYTES, add_len};
use crate::cache::compact::{LogShape, Threshold};
use crate::dedup::STORED_ID_BYTES;

/// The most counters checked, and checkpoints drafted, in one step.
const STEP_SLOTS: u32 = 16_384;
const STEP_DRAFTS: usize = 4_096;
/// A step ends after this many bytes of checkpoints, so that no add waits long behind them.
const STEP_BYTES: u64 = 256 << 10;
const STEP_REPLIES: usize = STEP_BYTES as usize / REPLY_BYTES;
const STEP_IDS: u64 = STEP_BYTES / STORED_ID_BYTES as u64;

/// The next step of a counter log's compaction.
#[derive(Debug, PartialEq, Eq)]
pub enum CounterStep {
    /// Nothing to do until the log grows.
    Idle,
    /// Call again: the counters checked so far need no checkpoint.
    Again,
    /// Wait until the log's durable end reaches this offset.
    WaitDurable(Offset),
    /// Claim all of these before any other write, or none of them; then call again.
    Append(Vec<Draft>),
    /// Trim the log to this offset, then call [`CounterCore::log_starts`].
    Trim { start: Offset },
}

/// A run's progress: counters first, then producers, replies and ids.
#[derive(Debug, Clone, Copy, Default)]
struct Place {
    slot: u32,
    producers_done: bool,
    reply: Offset,
    id: u64,
}

#[derive(Debug, Clone, Copy)]
struct Run {
    end: Offset,
    /// Ids from this position on were written after the run began.
    ids_end: u64,
    /// Where the last step began; `next` is where the next step begins.
    step: Place,
    next: Place,
    /// The size of the last step's checkpoints.
    step_bytes: u64,
    /// The claimed end after the last checkpoint was claimed; `None` until then.
    durable: Option<Offset>,
}

impl Run {
    fn new(end: Offset, ids: Range<u64>) -> Run {
        let start = Place { id: ids.start, ..Place::default() };
        Run { end, ids_end: ids.end, step: start, next: start, step_bytes: 0, durable: None }
    }
}

/// The compaction state of one counter log.
#[derive(Debug, Default)]
pub(crate) struct Checkpointing {
    run: Option<Run>,
    threshold: Threshold,
}

impl CounterCore {
    /// Returns the next compaction step. `shape` gives the end of the newest sealed segment, so the producer state is
    /// written once for all removed segments. To postpone a step, claim nothing and call [`Self::checkpoints_put_off`].
    pub fn checkpoint(&mut self, shape: LogShape, log_bytes_min: u64) -> CounterStep {
        let live_bytes = self.live_bytes();
        let mut run = match (self.checkpointing.run, shape.sealed_end) {
            (Some(run), _) => run,
            (None, Some(end)) if self.checkpointing.threshold.exceeded(shape, live_bytes, log_bytes_min) => {
                Run::new(end, self.ids.positions())
            }
            _ => return CounterStep::Idle,
        };
        // The last step's drafts were claimed; a postponed step has reset `step_bytes`.
        self.checkpointing.threshold.copied(std::mem::take(&mut run.step_bytes));
        let drafts = self.next_checkpoints(&mut run);
        let step = match run.durable {
            _ if !drafts.is_empty() => CounterStep::Append(drafts),
            None => CounterStep::Again,
            Some(end) if end > shape.durable_end => CounterStep::WaitDurable(end),
            Some(_) => CounterStep::Trim { start: run.end },
        };
        self.checkpointing.run = Some(run);
        step
    }

    fn next_checkpoints(&self, run: &mut Run) -> Vec<Draft> {
        let mut drafts = Vec::new();
        run.step = run.next;
        let last = self.table.slots().min(run.next.slot.saturating_add(STEP_SLOTS));
        while run.next.slot < last && drafts.len() < STEP_DRAFTS && run.step_bytes < STEP_BYTES {
            if let Some((key, sum)) = self.table.at(run.next.slot).filter(|(_, sum)| sum.record < run.end) {
                run.step_bytes += add_len(key.len()) as u64 + RECORD_OVERHEAD_BYTES;
                let change = Change::Checkpoint { key: key.into(), sum: sum.claimed };
                drafts.push(Draft { change, number: None });
            }
            run.next.slot += 1;
        }
        if !drafts.is_empty() || run.next.slot < self.table.slots() {
            return drafts;
        }
        if !run.next.producers_done {
            run.next.producers_done = true;
            if self.producers.producers() > 0 {
                let mut snapshot = Vec::new();
                self.producers.encode(self.claimed_end, &mut snapshot);
                run.step_bytes = snapshot.len() as u64;
                drafts.push(Draft { change: Change::Producers { snapshot }, number: None });
                return drafts;
            }
        }
        // Replies follow the producers, which decide which replies are kept. A later add's record holds its own.
        let (replies, next) = self.replies.page(run.next.reply, run.end, STEP_REPLIES);
        run.next.reply = next;
        if !replies.is_empty() {
            run.step_bytes = (replies.len() * REPLY_BYTES) as u64;
            drafts.push(Draft { change: Change::Replies { replies }, number: None });
            return drafts;
        }
        while run.next.id < run.ids_end {
            let page = run.next.id..run.ids_end.min(run.next.id + STEP_IDS);
            run.next.id = page.end;
            let ids: Vec<_> = self.ids.stored(page).chain(self.ids.marks()).collect();
            if !ids.is_empty() {
                run.step_bytes = (ids.len() * STORED_ID_BYTES) as u64;
                return vec![Draft { change: Change::Ids { ids }, number: None }];
            }
        }
        run.durable.get_or_insert(self.claimed_end);
        drafts
    }

    /// Postpones the last step, because there was no room for its drafts.
    pub fn checkpoints_put_off(&mut self) {
        if let Some(run) = &mut self.checkpointing.run {
            (run.next, run.step_bytes) = (run.step, 0);
        }
    }

    /// Records that the log now starts at `start`.
    pub fn log_starts(&mut self, start: Offset) {
        if self.checkpointing.run.is_some_and(|run| run.end <= start) {
            self.checkpointing.run = None;
        }
    }
}
