//! Paces the compaction of cache, counter and group logs. Scope: one [`Compaction`] per core.
//! Invariants: together the logs copy at most the configured rate, or four times that when one is far too long; a turn
//! takes one copying step, after client work.
//! Not here: what a step does (`shard`).
//!
//! If a pass copied more than seven eighths of a log, the next waits until it has grown by half. On a nearly full volume,
//! compaction may use half of the `disk_low` reserve.

use std::collections::BTreeSet;
use std::time::Duration;

use felix_runtime::clock::Tick;

use super::Hosts;
use crate::count::counters::Counter;
use crate::env::Env;
use crate::id::{LogRole, ShardId};
use crate::shard::cache::CacheShard;
use crate::shard::group::GroupShard;
use crate::shard::log::compact::{ShortenFigures, Shortened};

/// How often the logs are checked.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// How long compaction pauses when no log can proceed.
const WAIT: Duration = Duration::from_millis(5);
/// The most logs tried in one turn to find one that can proceed.
const TRIES_MAX: usize = 16;
/// The minimum cost of a step in bytes: scanning takes time even when nothing is copied.
const STEP_BYTES_MIN: u64 = 16 << 10;

/// A log that may be too long.
type LogOf = (ShardId, LogRole);

/// The schedule for compacting a core's logs in turn.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    too_long: BTreeSet<LogOf>,
    /// The log that was tried last.
    last: Option<LogOf>,
    next_look: Tick,
    due: Option<Tick>,
    /// No log could proceed.
    waits: bool,
    /// The logs are being closed.
    ended: bool,
}

impl Compaction {
    /// When the next step is due.
    pub fn due(&self) -> Option<Tick> {
        self.due
    }

    /// Counts a page that was copied, and resumes if all logs were waiting.
    pub fn page_copied(&mut self, figures: ShortenFigures, env: &Env) {
        count(figures, env);
        if std::mem::take(&mut self.waits) {
            self.due = Some(env.now);
        }
    }

    fn add(&mut self, log: LogOf, now: Tick) {
        self.too_long.insert(log);
        self.due.get_or_insert(now);
    }

    /// The log after the one that was tried last.
    fn next_log(&mut self) -> Option<LogOf> {
        let behind = self.last.and_then(|last| {
            let behind = (std::ops::Bound::Excluded(last), std::ops::Bound::Unbounded);
            self.too_long.range(behind).next().copied()
        });
        self.last = behind.or_else(|| self.too_long.first().copied());
        self.last
    }
}

/// The time allowed for moving `bytes`.
pub(super) fn time_for(bytes: u64, bytes_per_sec: u64) -> Duration {
    let nanos = u128::from(bytes.max(STEP_BYTES_MIN)) * 1_000_000_000 / u128::from(bytes_per_sec.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

fn count(figures: ShortenFigures, env: &Env) {
    env.counters.add(Counter::LogCompactedBytes, figures.copied_bytes);
    env.counters.add(Counter::LogCompactedSegments, figures.segments);
}

impl Hosts {
    /// Ends compaction for good.
    pub fn stop_compaction(&mut self) {
        self.compaction = Compaction { ended: true, ..Compaction::default() };
    }

    pub(super) fn find_logs_to_compact(&mut self, env: &Env) {
        if !self.may_compact() || env.now < self.compaction.next_look {
            return;
        }
        self.compaction.next_look = env.now + LOOK_EVERY;
        for (id, host) in &mut self.all {
            if let Some(cache) = host.cache() {
                let roles = self.shared.cache(cache, env, CacheShard::look_at_logs);
                roles.into_iter().flatten().for_each(|role| self.compaction.add((*id, role), env.now));
            } else if host
                .groups()
                .is_some_and(|groups| self.shared.groups(groups, env, GroupShard::look_at_log))
            {
                self.compaction.add((*id, LogRole::Groups), env.now);
            }
        }
        env.counters
            .set(Counter::LogsCompacting, (self.compaction.too_long.len() + self.cleaner.backlog()) as u64);
    }

    /// Takes one step in one log, if a step is due.
    pub(super) fn run_compaction(&mut self, env: &Env) {
        if self.compaction.due.take_if(|due| *due <= env.now).is_none() {
            return;
        }
        self.compaction.waits = false;
        for _ in 0..self.compaction.too_long.len().min(TRIES_MAX) {
            let Some((id, role)) = self.compaction.next_log() else { break };
            match self.compact(id, role, env) {
                None | Some(Shortened::Done) => {
                    self.compaction.too_long.remove(&(id, role));
                }
                Some(Shortened::Waits) => {}
                Some(Shortened::Moved { bytes }) => {
                    self.compaction.due = Some(env.now + time_for(bytes, self.compact_bytes_per_sec()));
                    return;
                }
            }
        }
        if !self.compaction.too_long.is_empty() {
            self.compaction.due = Some(env.now + WAIT);
            self.compaction.waits = true;
        }
    }

    fn compact(&mut self, id: ShardId, role: LogRole, env: &Env) -> Option<Shortened> {
        let host = self.all.get_mut(&id).filter(|_| !self.frozen.contains(&id))?;
        let (step, figures) = match role {
            LogRole::Groups => self
                .shared
                .groups(host.groups()?, env, |groups, cx| (groups.shorten(cx), groups.take_shortened())),
            _ => self
                .shared
                .cache(host.cache()?, env, |cache, cx| (cache.shorten(role, cx), cache.take_shortened(role))),
        };
        count(figures, env);
        Some(step)
    }

    pub(super) fn may_compact(&self) -> bool {
        !self.compaction.ended && self.compact_bytes_per_sec() > 0
    }

    fn compact_bytes_per_sec(&self) -> u64 {
        self.store().map_or(0, |store| store.settings().compact_bytes_per_sec)
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::id::ShardIndex;

    use super::*;
    use crate::snapshot::StreamUid;

    #[test]
    fn logs_take_turns_and_a_step_takes_its_time() {
        let log = |uid| (ShardId { stream: StreamUid(uid), shard: ShardIndex(0) }, LogRole::Cache);
        let mut compacting = Compaction::default();
        assert_eq!((compacting.next_log(), compacting.due()), (None, None));
        for uid in 1..=3 {
            compacting.add(log(uid), Tick::ZERO);
        }
        assert_eq!(compacting.due(), Some(Tick::ZERO));
        let tried: Vec<_> = (0..4).filter_map(|_| compacting.next_log()).collect();
        assert_eq!(tried, [log(1), log(2), log(3), log(1)]);
        compacting.too_long.remove(&log(2));
        assert_eq!(compacting.next_log(), Some(log(3)));
        assert_eq!(time_for(1 << 20, 64 << 20), Duration::from_micros(15_625));
        assert!(time_for(0, 1 << 20) > Duration::from_millis(10), "no step is for nothing");
        assert!(time_for(1, 0) > Duration::ZERO);
    }
}
