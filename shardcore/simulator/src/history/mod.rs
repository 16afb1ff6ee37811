//! The histories of cache, counter and group requests, with their call and return times, and their consistency checks.
//! Scope: one per simulation. Owns: the history of every key, counter, group and watch.
//! Invariants: an operation is recorded before it is sent, and has at most one outcome.
//! Not here: the clients (`requests`), records of streams (`check`).

pub(crate) mod commit;
mod linear;
pub(crate) mod queue;
pub mod register;
pub(crate) mod watch;

use std::collections::BTreeMap;

use felix_runtime::clock::Tick;

use self::commit::CommitHistory;
use self::queue::{QueueHistory, Rules};
use self::register::{Entry, KeyHistory, KeyOp, KeyOpReply, Outcome, SumHistory, SumOp, SumOpReply};
use self::watch::{Change, WatchHistory};
use super::check::{Model, Reader, ShardKey};
use super::request_plan::shard_of;

/// A key of a cache, or the counter with the same name.
pub(crate) type KeyOf = (usize, u32);
/// A group of a shard.
pub(crate) type GroupOf = (ShardKey, u32);

/// All request histories of a simulation.
#[derive(Debug, Default)]
pub struct Histories {
    keys: BTreeMap<KeyOf, KeyHistory>,
    sums: BTreeMap<KeyOf, SumHistory>,
    queues: BTreeMap<GroupOf, QueueHistory>,
    pub watches: WatchHistory,
    pub commits: CommitHistory,
    pub rules: Rules,
    /// Width of each cache, and how many keys it has.
    caches: Vec<u32>,
    keys_max: u32,
    /// Cache deletions that have not reached every core yet.
    wiping: Vec<(usize, Tick)>,
    wiped: BTreeMap<usize, u64>,
}

impl Histories {
    /// Empty histories for caches with these shard counts and `keys_max` keys each.
    pub fn new(caches: &[u32], keys_max: u32) -> Histories {
        Histories { caches: caches.to_vec(), keys_max, ..Histories::default() }
    }

    /// Notes that a cache is being deleted. All of its keys and counters are gone once every core knows.
    pub(crate) fn cache_deleted(&mut self, cache: usize, now: Tick) {
        self.wiping.push((cache, now));
        *self.wiped.entry(cache).or_default() += 1;
    }

    /// Notes that every core has the current catalog.
    pub(crate) fn agreed(&mut self, now: Tick) {
        for (cache, call) in std::mem::take(&mut self.wiping) {
            for key in (0..self.keys_max).map(|key| (cache, key)) {
                let op = self.call_key(key, call, KeyOp::Wipe);
                self.key_done(key, op, Outcome::Replied(now, KeyOpReply::Written));
                let op = self.call_sum(key, call, SumOp::Wipe);
                self.sum_done(key, op, Outcome::Replied(now, SumOpReply::Sum(None)));
            }
        }
    }

    /// Records a request for a key, and returns its number.
    pub(crate) fn call_key(&mut self, key: KeyOf, call: Tick, what: KeyOp) -> usize {
        let history = self.keys.entry(key).or_default();
        history.push(Entry { call, what, outcome: Outcome::Open });
        history.len() - 1
    }

    /// Records the outcome of a key request.
    pub(crate) fn key_done(&mut self, key: KeyOf, op: usize, outcome: Outcome<KeyOpReply>) {
        self.keys.entry(key).or_default()[op].outcome = outcome;
    }

    /// Records a request for a counter, and returns its number.
    pub(crate) fn call_sum(&mut self, key: KeyOf, call: Tick, what: SumOp) -> usize {
        let history = self.sums.entry(key).or_default();
        history.push(Entry { call, what, outcome: Outcome::Open });
        history.len() - 1
    }

    /// Records the outcome of a counter request.
    pub(crate) fn sum_done(&mut self, key: KeyOf, op: usize, outcome: Outcome<SumOpReply>) {
        self.sums.entry(key).or_default()[op].outcome = outcome;
    }

    /// A group's history.
    pub(crate) fn queue(&mut self, group: GroupOf) -> &mut QueueHistory {
        self.queues.entry(group).or_default()
    }

    /// Voids all claims up to `now`.
    pub(crate) fn void_claims(&mut self, now: Tick) {
        self.rules.void_until = now;
    }

    /// Checks every history. Call it after the streams' logs have been read.
    ///
    /// # Errors
    /// The first inconsistent history.
    pub fn check(&mut self, model: &Model) -> Result<(), String> {
        self.check_caches()?;
        let kept = |shard: ShardKey| {
            let of = |reader: &&Reader| reader.shard == shard && reader.kept.is_some();
            model.readers().map(|(_, reader)| reader).find(of).and_then(|reader| reader.kept.as_ref())
        };
        self.commits.check(|shard| kept(shard).map(|kept| &kept.records))?;
        for (group, queue) in &self.queues {
            let kept = kept(group.0).ok_or_else(|| format!("the log of {group:?} was not read"))?;
            queue.check(&kept.records, &self.rules).map_err(|why| format!("group {group:?}: {why}"))?;
        }
        Ok(())
    }

    /// Checks the histories of keys, counters and watches, which need no final read of a log.
    ///
    /// # Errors
    /// The first inconsistent history.
    pub(crate) fn check_caches(&mut self) -> Result<(), String> {
        self.check_watches()?;
        for (key, history) in &self.keys {
            register::check_key(history).map_err(|why| format!("key {key:?}: {why}"))?;
        }
        for (key, history) in &self.sums {
            register::check_sums(history).map_err(|why| format!("counter {key:?}: {why}"))?;
        }
        Ok(())
    }

    /// Checks the watches. In a cache that was never deleted, the versions in responses also count as known changes.
    fn check_watches(&mut self) -> Result<(), String> {
        for ((cache, key), history) in
            self.keys.iter().filter(|((cache, _), _)| !self.wiped.contains_key(cache))
        {
            let of = (*cache, 1, shard_of(*key, self.caches[*cache]));
            for (put, version) in register::reported_versions(history) {
                self.watches.learn(of, version, Change { key: *key, put: Some(put) })?;
            }
        }
        let ends = |key: KeyOf, put: usize| {
            let entry = self.keys.get(&key).and_then(|history| history.get(put));
            entry.is_some_and(|entry| entry.what.ends())
        };
        self.watches.check(ends).map_err(|why| format!("watches: {why}"))
    }

    /// Named counts of what the histories contain.
    pub(crate) fn met(&self) -> Vec<(&'static str, u64)> {
        let count_replies = |history: &KeyHistory| {
            history.iter().filter(|entry| matches!(entry.outcome, Outcome::Replied(..))).count() as u64
        };
        let open = |history: &KeyHistory| {
            history.iter().filter(|entry| entry.outcome == Outcome::Open && entry.what != KeyOp::Get).count()
        };
        let conditions = |applied: bool| {
            let of = |entry: &Entry<KeyOp, KeyOpReply>| match entry.outcome {
                Outcome::Replied(_, KeyOpReply::Condition { applied: was, .. }) => was == applied,
                _ => false,
            };
            self.keys.values().flatten().filter(|entry| of(entry)).count() as u64
        };
        let sums = |pick: fn(&Entry<SumOp, SumOpReply>) -> bool| {
            self.sums.values().flatten().filter(|entry| pick(entry)).count() as u64
        };
        let queues = self.queues.values().map(QueueHistory::counts);
        let (handed, acked) = queues.fold((0, 0), |sum, of| (sum.0 + of.0, sum.1 + of.1));
        let dead = |queue: &QueueHistory| queue.dead.as_ref().map_or(0, |dead| dead.len() as u64);
        let (watches, changes, values) = self.watches.counts();
        let (commits, states, state_values) = self.commits.counts();
        let moves = self.queues.values().map(QueueHistory::moves);
        let (moved, reclaimed) = moves.fold((0, 0), |sum, of| (sum.0 + of.0, sum.1 + of.1));
        vec![
            ("histories of keys", self.keys.len() as u64),
            ("histories of counters", self.sums.len() as u64),
            ("histories of groups", self.queues.len() as u64),
            ("answers about keys", self.keys.values().map(count_replies).sum()),
            ("unknown writes of keys", self.keys.values().map(|history| open(history) as u64).sum()),
            ("conditions that held", conditions(true)),
            ("conditions that did not", conditions(false)),
            ("adds", sums(|entry| matches!(entry.outcome, Outcome::Replied(_, SumOpReply::Sum(Some(_)))))),
            ("unknown adds", sums(|entry| entry.outcome == Outcome::Open && entry.what != SumOp::Get)),
            (
                "sums that do not fit",
                sums(|e| matches!(e.outcome, Outcome::Replied(_, SumOpReply::Overflow))),
            ),
            ("records handed out", handed),
            ("records acknowledged", acked),
            ("dead letters", self.queues.values().map(dead).sum()),
            ("commits", commits),
            ("answers about state", states),
            ("values of state", state_values),
            ("groups moved", moved),
            ("members that took back", reclaimed),
            ("watches", watches),
            ("changes told", changes),
            ("current values told", values),
            ("watches went on", self.watches.went_on),
            ("watches lagged", self.watches.lagged),
            ("deleted caches", self.wiped.values().sum()),
        ]
    }
}
