//! Checks that the operations on one register are linearizable, using the Wing and Gong search extended to operations
//! with unknown outcomes. Scope: functions over one history.
//! Invariants: an operation takes effect between its call and its return; an operation without a return may take effect
//! any time after its call, or never. Every distinct order is tried, and a search that would take too long reports
//! that.
//! Not here: what operations do (`register`).

use std::collections::HashMap;
use std::hash::Hash;

use felix_runtime::clock::Tick;

/// The most states that one search may visit.
const LOOKS_MAX: usize = 2_000_000;

/// When an operation was in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub call: Tick,
    /// None when its outcome is not known.
    pub ret: Option<Tick>,
    /// Its response shows that it changed nothing.
    pub read_only: bool,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// A valid order exists.
    Orderly,
    /// No valid order exists. A prefix can be ordered, but none of the `stuck` operations can come next.
    Disorderly { stuck: Vec<usize> },
    /// The search gave up.
    Undecided,
}

/// The operations that have been placed in the order so far.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Placed {
    words: Vec<u64>,
}

impl Placed {
    fn has(&self, at: usize) -> bool {
        self.words[at / 64] & (1 << (at % 64)) != 0
    }

    fn intersection(&self, other: &Placed) -> Placed {
        Placed { words: self.words.iter().zip(&other.words).map(|(ours, theirs)| ours & theirs).collect() }
    }

    fn is_subset(&self, other: &Placed) -> bool {
        self.words.iter().zip(&other.words).all(|(ours, theirs)| ours & !theirs == 0)
    }

    fn with(&self, at: usize) -> Placed {
        let mut words = self.words.clone();
        words[at / 64] |= 1 << (at % 64);
        Placed { words }
    }
}

/// Searches for a valid order, starting from the state `start`. `steps` returns the states that an operation can lead
/// to from a given state, or none if its response is impossible in that state. States that `is_dead_end` rejects,
/// given which operations are placed, are skipped.
pub(crate) fn search<S: Clone + Eq + Hash>(
    spans: &[Span],
    start: S,
    is_dead_end: impl Fn(&S, &dyn Fn(usize) -> bool) -> bool,
    mut steps: impl FnMut(&S, usize) -> Vec<S>,
) -> Verdict {
    let owed = spans.iter().filter(|span| span.ret.is_some()).count();
    let mut stack = vec![(Placed { words: vec![0; spans.len().div_ceil(64)] }, start, 0)];
    let known = (0..spans.len())
        .filter(|at| spans[*at].ret.is_some())
        .fold(stack[0].0.clone(), |known, at| known.with(at));
    let (mut seen, mut looks) = (HashMap::<_, Vec<Placed>>::new(), 0);
    let mut furthest = (0, Vec::new());
    while let Some((placed, state, done)) = stack.pop() {
        if done == owed {
            return Verdict::Orderly;
        }
        if looks >= LOOKS_MAX {
            return Verdict::Undecided;
        }
        if is_dead_end(&state, &|at| placed.has(at)) {
            continue;
        }
        // Reaching the same state with more of the optional operations used up cannot help.
        let earlier = seen.entry((placed.intersection(&known), state.clone())).or_default();
        if earlier.iter().any(|earlier| earlier.is_subset(&placed)) {
            continue;
        }
        earlier.retain(|earlier| !placed.is_subset(earlier));
        earlier.push(placed.clone());
        looks += 1;
        let mut next = candidates(spans, &placed);
        if done >= furthest.0 {
            furthest = (done, next.iter().copied().filter(|at| spans[*at].ret.is_some()).collect());
        }
        // A read that fits now can be moved here in any valid order, so no other choice needs trying.
        if let Some(&read) =
            next.iter().find(|at| spans[**at].read_only && steps(&state, **at).contains(&state))
        {
            stack.push((placed.with(read), state, done + 1));
            continue;
        }
        // The last operation pushed is tried first. That is the one with the earliest return; optional operations are
        // tried last.
        next.sort_by_key(|at| std::cmp::Reverse(spans[*at].ret.unwrap_or(Tick::MAX)));
        for at in next {
            let open = spans[at].ret.is_none();
            for after in steps(&state, at) {
                // Skip an optional operation that changes nothing.
                if !(open && after == state) {
                    stack.push((placed.with(at), after, done + usize::from(!open)));
                }
            }
        }
    }
    Verdict::Disorderly { stuck: furthest.1 }
}

/// The operations that may come next: those that were called before any other unplaced operation returned.
fn candidates(spans: &[Span], placed: &Placed) -> Vec<usize> {
    let left = || spans.iter().enumerate().filter(|(at, _)| !placed.has(*at));
    let first_end = left().filter_map(|(_, span)| span.ret).min().unwrap_or(Tick::MAX);
    left().filter(|(_, span)| span.call <= first_end).map(|(at, _)| at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy)]
    enum Op {
        Write(u32),
        Read(u32),
    }

    fn verdict(ops: &[(u64, Option<u64>, Op)]) -> Verdict {
        let span = |(call, ret, op): &(u64, Option<u64>, Op)| Span {
            call: Tick(*call),
            ret: ret.map(Tick),
            read_only: ret.is_some() && matches!(op, Op::Read(_)),
        };
        let spans: Vec<Span> = ops.iter().map(span).collect();
        search(
            &spans,
            0,
            |_, _| false,
            |state, at| match ops[at].2 {
                Op::Write(value) => vec![value],
                Op::Read(value) if value == *state => vec![value],
                Op::Read(_) => Vec::new(),
            },
        )
    }

    #[test]
    fn many_concurrent_reads_are_decided() {
        let ending_with = |value| {
            let mut ops = vec![(0, Some(50), Op::Write(1)), (0, Some(60), Op::Write(2))];
            ops.extend([(0, Some(70), Op::Read(2)); 40]);
            ops.push((80, Some(90), Op::Read(value)));
            verdict(&ops)
        };
        assert_eq!(ending_with(1), Verdict::Orderly);
        assert_eq!(ending_with(0), Verdict::Disorderly { stuck: vec![42] });
    }

    #[test]
    fn operations_at_once_have_any_order_and_others_their_own() {
        let at_once = [(0, Some(9), Op::Write(1)), (0, Some(9), Op::Write(2)), (10, Some(11), Op::Read(1))];
        assert_eq!(verdict(&at_once), Verdict::Orderly);
        let one_by_one =
            [(0, Some(4), Op::Write(1)), (5, Some(9), Op::Write(2)), (10, Some(11), Op::Read(1))];
        assert_eq!(verdict(&one_by_one), Verdict::Disorderly { stuck: vec![2] });
    }

    #[test]
    fn an_operation_whose_outcome_is_unknown_may_come_late_or_never_but_once() {
        let reads = |values: &[u32]| {
            let mut ops = vec![(0, Some(1), Op::Write(1)), (2, None, Op::Write(2))];
            let read = |(at, value): (usize, &u32)| {
                (10 + at as u64 * 10, Some(11 + at as u64 * 10), Op::Read(*value))
            };
            ops.extend(values.iter().enumerate().map(read));
            verdict(&ops)
        };
        assert_eq!(reads(&[1, 1]), Verdict::Orderly);
        assert_eq!(reads(&[1, 2]), Verdict::Orderly);
        assert_eq!(reads(&[2, 2]), Verdict::Orderly);
        assert!(matches!(reads(&[2, 1]), Verdict::Disorderly { .. }));
        assert!(matches!(reads(&[0]), Verdict::Disorderly { .. }));
    }

    #[test]
    fn a_value_that_was_read_is_not_gone_for_a_later_read() {
        let ops = [(0, Some(100), Op::Write(1)), (10, Some(20), Op::Read(1)), (30, Some(40), Op::Read(0))];
        assert!(matches!(verdict(&ops), Verdict::Disorderly { .. }));
    }
}
