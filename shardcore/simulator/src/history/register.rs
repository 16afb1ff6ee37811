//! The history of requests and responses for cache keys and counters. Scope: one per key. Checked: the operations on a
//! key are linearizable; a refused operation had no effect; an operation with an unknown outcome took effect once or
//! not at all. A value expires at the end of its TTL, within clock precision, and never reappears. Every key and
//! counter is read at the end of the run, so every confirmed write must be present: a sum includes all confirmed adds
//! and any subset of the unconfirmed ones. Until a cache's deletion has reached every core, an operation may run on
//! either the deleted cache or its successor.
//! Not here: the search for the order (`linear`).

use std::collections::BTreeMap;

use felix_runtime::clock::Tick;

use super::linear::{Span, Verdict, search};

/// Clocks of cores are whole milliseconds.
const CLOCK_MS: u64 = 1;

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome<T> {
    /// It is in flight, or its outcome will never be known.
    Open,
    /// Nothing happened.
    Refused,
    Replied(Tick, T),
}

/// One operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<W, T> {
    pub call: Tick,
    pub what: W,
    pub outcome: Outcome<T>,
}

/// A request for a key. A value is identified by the number of the put that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOp {
    Get,
    Put {
        ttl_ms: Option<u64>,
    },
    PutIfAbsent {
        ttl_ms: Option<u64>,
    },
    PutIf {
        version: u64,
        ttl_ms: Option<u64>,
    },
    Delete,
    DeleteIf {
        version: u64,
    },
    /// Not a client request: the cache is deleted.
    Wipe,
}

/// The response to a key request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOpReply {
    /// The key's value, or its value before a delete, and the version if the response had one.
    Value(Option<usize>, Option<u64>),
    Written,
    Condition {
        applied: bool,
        version: Option<u64>,
    },
}

/// A request for a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SumOp {
    Get,
    Add(i64),
    /// Not a client request: the cache is deleted.
    Wipe,
}

/// The response to a counter request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SumOpReply {
    Sum(Option<i64>),
    /// The sum would not fit: nothing was added.
    Overflow,
}

pub type KeyHistory = Vec<Entry<KeyOp, KeyOpReply>>;
pub type SumHistory = Vec<Entry<SumOp, SumOpReply>>;

impl KeyOp {
    /// Whether it writes a value with a TTL.
    pub fn ends(self) -> bool {
        self.ttl().is_some_and(|ttl| ttl.is_some())
    }

    /// The TTL of the value that it writes, or `None` if it writes no value.
    fn ttl(self) -> Option<Option<u64>> {
        match self {
            KeyOp::Put { ttl_ms } | KeyOp::PutIfAbsent { ttl_ms } | KeyOp::PutIf { ttl_ms, .. } => {
                Some(ttl_ms)
            }
            KeyOp::Get | KeyOp::Delete | KeyOp::DeleteIf { .. } | KeyOp::Wipe => None,
        }
    }
}

/// The history indexes and spans of the operations that may have had an effect or returned a result.
fn placed<W: Copy, T: Copy>(
    history: &[Entry<W, T>],
    reads: impl Fn(&Entry<W, T>) -> bool,
) -> (Vec<usize>, Vec<Span>) {
    let counts = |entry: &Entry<W, T>| match entry.outcome {
        Outcome::Open => !reads(entry),
        Outcome::Refused => false,
        Outcome::Replied(..) => true,
    };
    let kept: Vec<usize> = (0..history.len()).filter(|at| counts(&history[*at])).collect();
    let span = |at: &usize| match history[*at].outcome {
        Outcome::Replied(ret, _) => {
            Span { call: history[*at].call, ret: Some(ret), read_only: reads(&history[*at]) }
        }
        _ => Span { call: history[*at].call, ret: None, read_only: false },
    };
    let spans = kept.iter().map(span).collect();
    (kept, spans)
}

/// The state of one key or counter in each incarnation of its cache that a request can still reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Incarnations<S> {
    current: S,
    /// By the time at which their deletion had reached every core.
    deleted: Vec<(Tick, S)>,
}

impl<S: Copy + Default> Incarnations<S> {
    /// The states after the operation in `span`. `step` applies it to one incarnation, unless it `wipes` the cache.
    fn after(&self, span: Span, wipes: bool, step: impl Fn(S) -> Vec<S>) -> Vec<Self> {
        let mut kept = self.clone();
        if wipes {
            kept.deleted.push((span.ret.unwrap_or(Tick::MAX), std::mem::take(&mut kept.current)));
            return vec![kept];
        }
        let mut after = Vec::new();
        for (index, (_, state)) in self.deleted.iter().enumerate().filter(|(_, (end, _))| span.call <= *end) {
            for state in step(*state) {
                let mut changed = self.clone();
                changed.deleted[index].1 = state;
                after.push(changed);
            }
        }
        // Forgetting them keeps the search small. Any operation on them can be placed before this one.
        if !span.read_only {
            kept.deleted.retain(|(end, _)| span.call <= *end);
        }
        let with = |current| Incarnations { current, deleted: kept.deleted.clone() };
        after.extend(step(self.current).into_iter().map(with));
        after
    }

    fn states(&self) -> impl Iterator<Item = S> {
        self.deleted.iter().map(|(_, state)| *state).chain([self.current])
    }
}

fn verdict_of<W: std::fmt::Debug, T: std::fmt::Debug>(
    verdict: Verdict,
    kept: &[usize],
    history: &[Entry<W, T>],
) -> Result<(), String> {
    match verdict {
        Verdict::Orderly => Ok(()),
        Verdict::Undecided => Err(format!("no order was found among {} in time", kept.len())),
        Verdict::Disorderly { stuck } => {
            let named = |at: usize| format!("{}: {:?}", kept[at], history[kept[at]]);
            let stuck: Vec<String> = stuck.into_iter().map(named).collect();
            let all: Vec<String> =
                history.iter().enumerate().map(|(at, entry)| format!("  {at}: {entry:?}")).collect();
            Err(format!("no order explains [{}] of\n{}", stuck.join(", "), all.join("\n")))
        }
    }
}

/// Checks that the operations on a counter are linearizable.
///
/// # Errors
/// No valid order exists, or none was found in time.
pub fn check_sums(history: &[Entry<SumOp, SumOpReply>]) -> Result<(), String> {
    let (kept, spans) = placed(history, |entry| entry.what == SumOp::Get);
    let is_wiped = history.iter().any(|entry| entry.what == SumOp::Wipe);
    let is_dead_end = |sums: &Incarnations<Option<i64>>, placed: &dyn Fn(usize) -> bool| {
        let left = (0..kept.len()).filter(|at| !placed(*at)).map(|at| &history[kept[at]]);
        !is_wiped && misses_next_sum(sums.current.unwrap_or(0), left)
    };
    let verdict = search(&spans, Incarnations::default(), is_dead_end, |sums, at| {
        let entry = &history[kept[at]];
        sums.after(spans[at], entry.what == SumOp::Wipe, |sum| step_sum(entry, sum))
    });
    verdict_of(verdict, &kept, history)
}

/// Whether the operations that are `left` cannot take a counter from `sum` to the next sum that one of them returned.
fn misses_next_sum<'h>(sum: i64, left: impl Iterator<Item = &'h Entry<SumOp, SumOpReply>> + Clone) -> bool {
    let next = left.clone().find_map(|entry| match entry.outcome {
        Outcome::Replied(ret, SumOpReply::Sum(Some(sum))) => Some((ret, i128::from(sum))),
        _ => None,
    });
    let Some((ret, target)) = next else { return false };
    let deltas = left.filter_map(|entry| match entry.what {
        SumOp::Add(delta) if entry.call <= ret => Some(i128::from(delta)),
        _ => None,
    });
    let highest = i128::from(sum) + deltas.clone().filter(|delta| *delta > 0).sum::<i128>();
    // An add that would overflow even the highest sum never applies.
    let applies = |delta: &i128| *delta < 0 && highest + delta >= i128::from(i64::MIN);
    !(i128::from(sum) + deltas.filter(applies).sum::<i128>()..=highest).contains(&target)
}

/// The result of applying an operation to a counter. Empty if its response is impossible in that state.
fn step_sum(entry: &Entry<SumOp, SumOpReply>, state: Option<i64>) -> Vec<Option<i64>> {
    let reply = if let Outcome::Replied(_, reply) = entry.outcome { Some(reply) } else { None };
    let after = match entry.what {
        SumOp::Get => Some(state),
        SumOp::Wipe => Some(None),
        SumOp::Add(delta) => state.unwrap_or(0).checked_add(delta).map(Some),
    };
    match (after, reply) {
        (Some(after), None) => vec![after],
        (Some(after), Some(SumOpReply::Sum(sum))) if after == sum => vec![after],
        (None, None | Some(SumOpReply::Overflow)) => vec![state],
        _ => Vec::new(),
    }
}

/// The versions in the responses about a key, each after the number of the put that it belongs to.
pub(super) fn reported_versions(history: &[Entry<KeyOp, KeyOpReply>]) -> impl Iterator<Item = (usize, u64)> {
    history.iter().enumerate().filter_map(|(at, entry)| match entry.outcome {
        Outcome::Replied(_, KeyOpReply::Value(put, version)) => put.zip(version),
        Outcome::Replied(_, KeyOpReply::Condition { applied: true, version }) => Some((at, version?)),
        _ => None,
    })
}

/// What is known about versions. Each write has a unique version.
#[derive(Default)]
struct Versions {
    of: BTreeMap<usize, u64>,
    owner: BTreeMap<u64, usize>,
    /// The cache has had several incarnations, each with its own versions.
    again: bool,
}

impl Versions {
    fn learn(&mut self, put: usize, version: u64) -> Result<(), String> {
        let (of, owner) = (*self.of.entry(put).or_insert(version), *self.owner.entry(version).or_insert(put));
        if of == version && (owner == put || self.again) {
            return Ok(());
        }
        Err(format!("the value of put {put} has version {of} and {version}, which put {owner} has"))
    }

    fn gather(history: &[Entry<KeyOp, KeyOpReply>]) -> Result<Versions, String> {
        let again = history.iter().any(|entry| entry.what == KeyOp::Wipe);
        let mut versions = Versions { again, ..Versions::default() };
        for (put, version) in reported_versions(history) {
            versions.learn(put, version)?;
        }
        Ok(versions)
    }

    /// Whether the value of `put` may have that version.
    fn may_be(&self, put: usize, version: u64) -> bool {
        match self.of.get(&put) {
            Some(of) => *of == version,
            None => self.again || !self.owner.contains_key(&version),
        }
    }

    /// Whether the value of `put` may have a different version.
    fn may_differ(&self, put: usize, version: u64) -> bool {
        self.of.get(&put) != Some(&version)
    }
}

fn floor_ms(at: Tick) -> u64 {
    at.as_micros() / 1_000
}

/// The states that a key may be in when an operation runs: its value may still be present, or may have expired.
fn states(
    history: &[Entry<KeyOp, KeyOpReply>],
    held: Option<usize>,
    entry: &Entry<KeyOp, KeyOpReply>,
) -> Vec<Option<usize>> {
    let Some(put) = held else { return vec![None] };
    let wrote = &history[put];
    let Some(Some(ttl_ms)) = wrote.what.ttl() else { return vec![held] };
    let ret = |entry: &Entry<KeyOp, KeyOpReply>| match entry.outcome {
        Outcome::Replied(at, _) => floor_ms(at),
        _ => u64::MAX / 2,
    };
    let over_earliest = floor_ms(wrote.call).saturating_sub(CLOCK_MS) + ttl_ms;
    let over_latest = ret(wrote) + ttl_ms;
    let mut states = Vec::new();
    if floor_ms(entry.call).saturating_sub(CLOCK_MS) < over_latest {
        states.push(held);
    }
    if ret(entry) >= over_earliest {
        states.push(None);
    }
    states
}

/// The result of applying an operation to a key that holds the value of put `held`. None if its response is impossible
/// in that state.
fn step(
    versions: &Versions,
    (number, entry): (usize, &Entry<KeyOp, KeyOpReply>),
    held: Option<usize>,
) -> Vec<Option<usize>> {
    let reply = if let Outcome::Replied(_, reply) = entry.outcome { Some(reply) } else { None };
    // Whether the condition can hold, and can fail, in that state.
    let (holds, fails) = match entry.what {
        KeyOp::Get | KeyOp::Put { .. } | KeyOp::Delete | KeyOp::Wipe => (true, false),
        KeyOp::PutIfAbsent { .. } => (held.is_none(), held.is_some()),
        KeyOp::PutIf { version, .. } | KeyOp::DeleteIf { version } => match held {
            Some(put) => (versions.may_be(put, version), versions.may_differ(put, version)),
            None => (false, true),
        },
    };
    let after = match entry.what {
        KeyOp::Get => held,
        KeyOp::Put { .. } | KeyOp::PutIfAbsent { .. } | KeyOp::PutIf { .. } => Some(number),
        KeyOp::Delete | KeyOp::DeleteIf { .. } | KeyOp::Wipe => None,
    };
    let now_is = |version: Option<u64>| match (held, version) {
        (Some(put), Some(version)) => versions.may_be(put, version),
        (held, version) => held.is_none() && version.is_none(),
    };
    match reply {
        None if holds => vec![after],
        Some(KeyOpReply::Value(value, _)) if value == held => vec![after],
        Some(KeyOpReply::Written) => vec![after],
        Some(KeyOpReply::Condition { applied: true, .. }) if holds => vec![after],
        Some(KeyOpReply::Condition { applied: false, version }) if fails && now_is(version) => vec![held],
        _ => Vec::new(),
    }
}

/// Pairs of equal writes with an unknown outcome, whose values nobody saw. Swapping them keeps an order valid, so the search
/// takes the earlier one first instead of trying every subset. TTLs and a cache's deletion would tell them apart.
fn twins(
    history: &[Entry<KeyOp, KeyOpReply>],
    kept: &[usize],
    observations: &[(usize, usize)],
) -> Vec<(usize, usize)> {
    if history.iter().any(|entry| entry.what == KeyOp::Wipe) {
        return Vec::new();
    }
    let entry = |at: usize| &history[kept[at]];
    let is_unseen = |at: &usize| observations.iter().all(|(_, put)| put != at);
    let open = (0..kept.len()).filter(|at| entry(*at).outcome == Outcome::Open && !entry(*at).what.ends());
    let unseen: Vec<usize> = open.filter(is_unseen).collect();
    let pair = |(index, &later): (usize, &usize)| {
        let is_twin =
            |at: &&usize| entry(**at).what == entry(later).what && entry(**at).call <= entry(later).call;
        Some((*unseen[..index].iter().rfind(is_twin)?, later))
    };
    unseen.iter().enumerate().filter_map(pair).collect()
}

/// Checks that the operations on a key are linearizable.
///
/// # Errors
/// No valid order exists, none was found in time, or the versions are inconsistent.
pub fn check_key(history: &[Entry<KeyOp, KeyOpReply>]) -> Result<(), String> {
    let versions = Versions::gather(history)?;
    let (kept, spans) = placed(history, |entry| {
        entry.what == KeyOp::Get
            || matches!(
                entry.outcome,
                Outcome::Replied(
                    _,
                    KeyOpReply::Value(None, _) | KeyOpReply::Condition { applied: false, .. }
                )
            )
    });
    let observed = |(reader, at): (usize, &usize)| match history[*at].outcome {
        Outcome::Replied(_, KeyOpReply::Value(Some(put), _)) => {
            Some((reader, kept.binary_search(&put).ok()?))
        }
        _ => None,
    };
    let observations: Vec<(usize, usize)> = kept.iter().enumerate().filter_map(observed).collect();
    let twins = twins(history, &kept, &observations);
    // A value never returns once it is replaced, so whatever saw it must be placed by then.
    let is_dead_end = |values: &Incarnations<Option<usize>>, placed: &dyn Fn(usize) -> bool| {
        let replaced = |put: usize| values.states().all(|held| held != Some(kept[put]));
        observations.iter().any(|&(reader, put)| placed(put) && !placed(reader) && replaced(put))
            || twins.iter().any(|&(earlier, later)| placed(later) && !placed(earlier))
    };
    let verdict = search(&spans, Incarnations::default(), is_dead_end, |values, at| {
        let entry = &history[kept[at]];
        values.after(spans[at], entry.what == KeyOp::Wipe, |held| {
            let found = states(history, held, entry).into_iter();
            found.flat_map(|held| step(&versions, (kept[at], entry), held)).collect()
        })
    });
    verdict_of(verdict, &kept, history)
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000_000;

    fn key(ops: &[(u64, u64, KeyOp, Option<KeyOpReply>)]) -> Result<(), String> {
        let entry = |(call, ret, what, reply): &(u64, u64, KeyOp, Option<KeyOpReply>)| {
            let outcome = reply.map_or(Outcome::Open, |reply| Outcome::Replied(Tick(*ret), reply));
            Entry { call: Tick(*call), what: *what, outcome }
        };
        check_key(&ops.iter().map(entry).collect::<Vec<_>>())
    }

    const PUT: KeyOp = KeyOp::Put { ttl_ms: None };
    const GOT_NONE: Option<KeyOpReply> = Some(KeyOpReply::Value(None, None));

    fn got(put: usize) -> Option<KeyOpReply> {
        Some(KeyOpReply::Value(Some(put), Some(put as u64 + 100)))
    }

    #[test]
    fn a_deleted_value_that_comes_back_has_no_order() {
        let deleted = Some(KeyOpReply::Value(Some(0), None));
        let ops = [
            (0, 1, PUT, Some(KeyOpReply::Written)),
            (2, 3, KeyOp::Delete, deleted),
            (4, 5, KeyOp::Get, GOT_NONE),
        ];
        assert_eq!(key(&ops), Ok(()));
        let mut back = ops.to_vec();
        back.push((6, 7, KeyOp::Get, got(0)));
        assert!(key(&back).is_err());
    }

    #[test]
    fn a_deleted_cache_can_be_read_beside_its_successor_until_every_core_has_the_deletion() {
        let written = Some(KeyOpReply::Written);
        let with = |ops: &[(u64, u64, KeyOp, Option<KeyOpReply>)]| {
            let begin = [(0, 1, PUT, written), (2, 10, KeyOp::Wipe, written), (3, 4, KeyOp::Get, GOT_NONE)];
            key(&[&begin, ops].concat())
        };
        assert_eq!(with(&[(5, 6, KeyOp::Get, got(0)), (11, 12, KeyOp::Get, GOT_NONE)]), Ok(()));
        assert_eq!(
            with(&[(5, 6, PUT, written), (7, 20, KeyOp::Get, got(0)), (11, 12, PUT, written)]),
            Ok(())
        );
        assert!(with(&[(11, 12, KeyOp::Get, got(0))]).is_err(), "every core had the deletion");
        assert!(with(&[(11, 12, PUT, written), (13, 14, KeyOp::Get, GOT_NONE)]).is_err(), "a lost put");
    }

    #[test]
    fn a_lost_put_is_linearizable_only_if_it_was_never_acked() {
        let ops = |reply| [(0, 1, PUT, reply), (2, 3, KeyOp::Get, GOT_NONE)];
        assert!(key(&ops(Some(KeyOpReply::Written))).is_err());
        assert_eq!(key(&ops(None)), Ok(()));
    }

    #[test]
    fn a_value_expires_with_its_ttl_and_never_returns() {
        let put = KeyOp::Put { ttl_ms: Some(5_000) };
        let ops =
            |at: u64, reply| key(&[(0, 1, put, Some(KeyOpReply::Written)), (at, at + 1, KeyOp::Get, reply)]);
        assert!(ops(S, GOT_NONE).is_err(), "before its time");
        assert_eq!((ops(S, got(0)), ops(20 * S, GOT_NONE)), (Ok(()), Ok(())));
        assert!(ops(20 * S, got(0)).is_err(), "after its time");
        let again = [
            (0, 1, put, Some(KeyOpReply::Written)),
            (4 * S, 4 * S + 1, KeyOp::Get, GOT_NONE),
            (5 * S, 5 * S + 1, KeyOp::Get, got(0)),
        ];
        assert!(key(&again).is_err(), "it was over");
    }

    #[test]
    fn conditions_hold_for_the_version_that_is_there() {
        let reply = |applied, version| Some(KeyOpReply::Condition { applied, version });
        let put_if = KeyOp::PutIf { version: 100, ttl_ms: None };
        let begin = [(0, 1, PUT, Some(KeyOpReply::Written)), (2, 3, KeyOp::Get, got(0))];
        let with = |ops: &[(u64, u64, KeyOp, Option<KeyOpReply>)]| key(&[&begin, ops].concat());
        assert_eq!(with(&[(4, 5, put_if, reply(true, Some(102)))]), Ok(()));
        assert!(with(&[(4, 5, put_if, reply(false, Some(100)))]).is_err());
        assert!(with(&[(4, 5, KeyOp::PutIfAbsent { ttl_ms: None }, reply(true, Some(102)))]).is_err());
        let twice = [(4, 5, put_if, reply(true, Some(102))), (6, 7, put_if, reply(true, Some(103)))];
        assert!(with(&twice).is_err(), "one version is replaced once");
        assert_eq!(with(&[(4, 5, KeyOp::DeleteIf { version: 100 }, reply(true, None))]), Ok(()));
    }

    fn sums(ops: &[(u64, SumOp, Option<SumOpReply>)]) -> Result<(), String> {
        let entry = |(at, what, reply): &(u64, SumOp, Option<SumOpReply>)| {
            let outcome = reply.map_or(Outcome::Open, |reply| Outcome::Replied(Tick(at + 1), reply));
            Entry { call: Tick(*at), what: *what, outcome }
        };
        check_sums(&ops.iter().map(entry).collect::<Vec<_>>())
    }

    #[test]
    fn a_sum_has_every_confirmed_add_once_and_any_of_the_others() {
        let sum = |sum| Some(SumOpReply::Sum(Some(sum)));
        let begin = [(0, SumOp::Add(5), sum(5)), (10, SumOp::Add(2), None)];
        let with = |reply| sums(&[&begin[..], &[(20, SumOp::Get, reply)]].concat());
        assert_eq!((with(sum(5)), with(sum(7))), (Ok(()), Ok(())));
        for wrong in [sum(2), sum(9), sum(10), Some(SumOpReply::Sum(None))] {
            assert!(with(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn an_add_that_does_not_fit_changes_nothing() {
        let sum = |sum| Some(SumOpReply::Sum(Some(sum)));
        let add = |delta, reply| [(0, SumOp::Add(1), sum(1)), (10, SumOp::Add(delta), reply)];
        assert_eq!(sums(&add(i64::MAX, Some(SumOpReply::Overflow))), Ok(()));
        assert!(sums(&add(i64::MAX - 1, Some(SumOpReply::Overflow))).is_err());
        let after = [&add(i64::MAX, Some(SumOpReply::Overflow))[..], &[(20, SumOp::Get, sum(1))]].concat();
        assert_eq!(sums(&after), Ok(()));
    }
}
