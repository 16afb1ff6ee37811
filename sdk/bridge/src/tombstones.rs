//! Stops a pair whose copy may have missed tombstones of a compacted source. Scope: part of a pair's [`State`].
//! Invariants: a tombstone stays for its retention after it is appended, and after compaction has removed its key's older
//! records. So a copy lacks no deletion as long as it never falls that far behind.

use felix_control::{Cleanup, Stream};
use serde::{Deserialize, Serialize};

use super::link::End;
use super::state::{Lag, State};
use super::{Outcome, now_ms, stopped};

pub const MAY_HAVE_MISSED: &str =
    "the copy may keep deleted keys, because the source may have removed tombstones that it lacks";
/// An agent needs a few heartbeats to confirm that it has caught up.
const RETENTION_MIN_MS: u64 = 10_000;

/// The latest state of the source that the copy has caught up with in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaughtUp {
    at_ms: u64,
    source_ends: Vec<u64>,
    /// The tombstone retention at that time, because raising it brings no tombstone back.
    retention_ms: Option<u64>,
}

impl CaughtUp {
    /// For a copy that is still empty.
    pub fn start(source: &Stream) -> CaughtUp {
        CaughtUp { at_ms: now_ms(), source_ends: Vec::new(), retention_ms: retention_ms(source) }
    }

    /// For a copy of unknown age, such as one that was restored from a backup.
    pub fn unknown(source: &Stream) -> CaughtUp {
        CaughtUp { at_ms: 0, ..CaughtUp::start(source) }
    }

    fn with(seen: Lag, source: &Stream) -> CaughtUp {
        CaughtUp { at_ms: seen.seen_ms, source_ends: seen.source_ends, retention_ms: retention_ms(source) }
    }

    pub fn has_expired(&self, source: &Stream) -> bool {
        self.is_older_than([self.retention_ms, retention_ms(source)], now_ms())
    }

    fn is_older_than(&self, limits_ms: impl IntoIterator<Item = Option<u64>>, at_ms: u64) -> bool {
        limits_ms.into_iter().flatten().any(|limit_ms| at_ms.saturating_sub(self.at_ms) > limit_ms)
    }
}

impl State {
    /// Records that the copy has reached `target`, if it has, and makes the latest measurement the next target.
    pub fn catch_up(&mut self, target: &mut Lag, source: &Stream) {
        if (0..).zip(&target.source_ends).all(|(shard, end)| self.checkpoint(shard).source >= *end) {
            self.caught_up = Some(CaughtUp::with(std::mem::replace(target, self.lag.clone()), source));
        }
    }

    /// Whether the copy last caught up too long before its promotion. This needs no source, and so cannot tell whether
    /// the source has had records since.
    pub fn may_lack_tombstones(&self) -> bool {
        let at_ms = self.promotion.as_ref().map_or_else(now_ms, |promotion| promotion.at_ms);
        self.caught_up.as_ref().is_some_and(|last| last.is_older_than([last.retention_ms], at_ms))
    }

    /// Fails if the copy last caught up too long ago, unless the source has had no records since.
    pub async fn check_tombstones(&mut self, source: &End) -> Outcome {
        let Some(last) = &self.caught_up else { return Ok(()) };
        if !last.has_expired(&source.stream)
            && !last.is_older_than([source.tombstones_kept_for_ms().await?], now_ms())
        {
            return Ok(());
        }
        let seen = self.measure(source).await?;
        let earlier_ends = last.source_ends.iter().chain(std::iter::repeat(&0));
        if seen.source_ends.iter().zip(earlier_ends).any(|(end, earlier)| end > earlier) {
            return Err(stopped(format!(
                "{MAY_HAVE_MISSED}; delete the destination and run `felix bridge resume`, or only resume to accept that"
            )));
        }
        self.caught_up = Some(CaughtUp::with(seen, &source.stream));
        Ok(())
    }
}

pub fn check_retention(source: &Stream) -> Outcome {
    if retention_ms(source).is_some_and(|limit_ms| limit_ms < RETENTION_MIN_MS) {
        let least_s = RETENTION_MIN_MS / 1_000;
        return Err(stopped(format!(
            "the source could remove tombstones before they are copied; raise its --tombstone-retention to {least_s}s or more"
        )));
    }
    Ok(())
}

fn retention_ms(Stream { cleanup, .. }: &Stream) -> Option<u64> {
    cleanup.policy.compacts().then(|| cleanup.tombstone_retention_ms.unwrap_or(Cleanup::DAY_MS))
}
