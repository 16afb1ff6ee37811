//! Reads a log, from its start or after a snapshot, to rebuild a machine. Scope: part of [`ShardLog`].
//! Invariants: a failed read is retried with backoff; damage ends the replay, and the machine is not served.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use felix_logstore::record::Batch;
use felix_runtime::clock::Tick;
use felix_wire::id::Offset;

use super::ShardLog;
use crate::id::LogRole;
use crate::logging::log;
use crate::shard::ShardCx;
use crate::shard::mail::PageLoss;
use crate::store::{PageReader, REPAIR_HINT};

const PAGE_BYTES: usize = 4 << 20;
/// The first and the longest pause before a failed read is retried.
const PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Replay {
    left: Range<Offset>,
    /// Consecutive failed reads.
    failures: u32,
    retry_at: Option<Tick>,
}

impl Replay {
    pub(super) fn new(left: Range<Offset>) -> Option<Replay> {
        (!left.is_empty()).then_some(Replay { left, failures: 0, retry_at: None })
    }
}

impl ShardLog {
    /// Whether part of the log is still to be read.
    pub fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Ends the replay before it starts, because a standby has applied the whole log.
    pub fn skip_replay(&mut self) {
        self.replay = None;
    }

    /// Starts the replay at `from`, because a snapshot covers the records before it.
    pub fn replay_from(&mut self, from: Offset) {
        self.replay = self.replay.take().and_then(|replay| Replay::new(from..replay.left.end));
    }

    /// Why the machine cannot be served until the log is repaired.
    pub fn broken(&self) -> Option<&Arc<str>> {
        self.broken.as_ref()
    }

    /// Whether the log is broken or its replay is failing.
    pub fn is_unread(&self) -> bool {
        self.broken.is_some() || self.replay.as_ref().is_some_and(|replay| replay.failures > 0)
    }

    /// Takes the machine out of service.
    pub fn break_down(&mut self, why: String) {
        match self.role {
            LogRole::Groups => log!(ERROR, why, "cannot serve a shard's consumer groups"),
            _ => log!(ERROR, why, "cannot serve a cache shard"),
        }
        self.broken.get_or_insert(why.into());
    }

    /// Requests the next page, unless the replay has ended or is backing off.
    pub fn read_on(&self, cx: &mut ShardCx<'_>) {
        if let (Some(Replay { left, retry_at: None, .. }), None) = (&self.replay, &self.broken) {
            self.read(PageReader::Replay(self.role), left.clone(), PAGE_BYTES, cx);
        }
    }

    /// Records the result of [`Self::read_on`].
    pub fn page_read(&mut self, read: Result<&[Batch], &PageLoss>, now: Tick) {
        let Some(replay) = &mut self.replay else { return };
        let next = match read {
            Ok(batches) => batches.last().map_or(replay.left.end, |batch| batch.head().end()),
            Err(PageLoss::TooOld(start)) => replay.left.start.max(*start),
            Err(PageLoss::Damaged { from, next }) => {
                let log = if self.role == LogRole::Groups { "the groups' log" } else { "its log" };
                return self
                    .break_down(format!("offsets {from} to {next} of {log} are damaged; {REPAIR_HINT}"));
            }
            Err(PageLoss::Unreadable | PageLoss::Offline | PageLoss::Repairing) => {
                let pause = PAUSE.saturating_mul(1 << replay.failures.min(16)).min(PAUSE_MAX);
                replay.failures += 1;
                replay.retry_at = Some(now + pause);
                return log!(ERROR, ?pause, log = self.role.word(), "cannot read a shard's log; retrying");
            }
        };
        self.replay = Replay::new(next..replay.left.end);
    }

    pub(super) fn retry_read(&mut self, cx: &mut ShardCx<'_>) {
        if self.replay.as_mut().is_some_and(|replay| replay.retry_at.take_if(|at| *at <= cx.now).is_some()) {
            self.read_on(cx);
        }
    }
}
