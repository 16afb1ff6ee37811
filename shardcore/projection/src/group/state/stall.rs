//! Why a group cannot deliver records that are neither delayed nor behind their own keys. Sans-io.
//! Scope: part of [`Group`].
//! Invariants: a stall ends with its cause, even if nobody polls.

use std::time::Duration;

use felix_control::StallCause;
use felix_runtime::clock::Tick;

use super::{Extent, Group};

/// A wait for another shard or for a disk counts as a stall once it has lasted this long.
pub const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Why a group cannot advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    pub cause: StallCause,
    pub awaited_shard: Option<u32>,
}

impl From<StallCause> for Stall {
    fn from(cause: StallCause) -> Stall {
        Stall { cause, awaited_shard: None }
    }
}

impl Group {
    /// Why it cannot advance, if it cannot. `is_full`: the tenant has used up its memory.
    pub(crate) fn stall(&self, now: Tick, extent: Extent, is_full: bool) -> Option<Stall> {
        let has_records = || self.first_unreached(extent) < extent.end || self.backlog.blocked() > 0;
        if let Some(stall) = self.backlog.older.stall(now).filter(|_| has_records()) {
            Some(stall)
        } else if self.claims.first_exhausted().is_some() {
            Some(StallCause::DeadLetters.into())
        } else if !self.has_stopped_reading() {
            None
        } else if self.is_backlog_at_limit(self.next) {
            Some(StallCause::Backlog.into())
        } else {
            is_full.then(|| StallCause::Memory.into())
        }
    }

    /// The most records that polls can get before anything is settled or an older shard responds.
    pub(super) fn deliverable_max(&self, now_ms: u64) -> u64 {
        if self.backlog.older.awaited_shard().is_some() {
            0
        } else if self.has_stopped_reading() {
            (self.claims.counts().owed + self.backlog.delayed() - self.backlog.not_due(now_ms)) as u64
        } else {
            u64::MAX
        }
    }

    /// Whether the last poll found no room to read on, and there is still none.
    fn has_stopped_reading(&self) -> bool {
        self.backlog.stalled && self.is_backlog_full(self.next)
    }
}
