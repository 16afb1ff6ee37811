//! The history of the events that cache watches received. Scope: one per simulation. Owns: every watch, from its start
//! until it could not be resumed, and all changes that any client has seen. Checked on each event: changes arrive in
//! rising order, only for watched keys, and from the watch's start on; current values precede them, once per key; all
//! clients see the same change at an offset. Checked at the end: a watch received every known change between its start
//! and its end (or now, if it is live); its current values are those at the offset where its changes begin.
//! Not here: requesting watches (`watcher`), the responses to key requests (`register`).

use std::collections::{BTreeMap, BTreeSet};

/// A cache, its incarnation, and one of its shards.
pub(crate) type CacheShardOf = (usize, u64, u32);

/// A write to a key: the number of a put, or `None` for a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: u32,
    pub put: Option<usize>,
}

/// What comes before the changes of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    None,
    /// The announced number of current values.
    Counted(u64),
    /// The current values, because the requested changes are gone.
    Instead,
}

/// One watch, including its exact resumptions.
#[derive(Debug)]
struct Run {
    /// `None` if the cache's incarnation is not known.
    of: Option<CacheShardOf>,
    /// None: all keys of the shard.
    key: Option<u32>,
    from: u64,
    /// The offset to resume from. The watch should have received every change below it.
    next: u64,
    expects: Values,
    values: BTreeMap<u32, u64>,
    received: BTreeSet<u64>,
    live: bool,
}

impl Run {
    fn follows(&self, key: u32) -> bool {
        self.key.is_none_or(|only| only == key)
    }

    fn has_all_values(&self) -> bool {
        match self.expects {
            Values::None => true,
            Values::Counted(count) => self.values.len() as u64 == count,
            // The first change marks the end of the values.
            Values::Instead => !self.received.is_empty(),
        }
    }
}

/// All watches of a simulation, and every change that a client has seen.
#[derive(Debug, Default)]
pub struct WatchHistory {
    runs: Vec<Run>,
    changes: BTreeMap<CacheShardOf, BTreeMap<u64, Change>>,
    /// The numbers of watches that resumed where they had ended, and that lagged or restarted because changes were
    /// gone.
    pub went_on: u64,
    pub lagged: u64,
}

impl WatchHistory {
    /// Registers a watch whose changes start at `from`, and returns its number.
    pub fn begin(&mut self, of: Option<CacheShardOf>, key: Option<u32>, from: u64, expects: Values) -> usize {
        let (values, received) = (BTreeMap::new(), BTreeSet::new());
        self.runs.push(Run { of, key, from, next: from, expects, values, received, live: true });
        self.runs.len() - 1
    }

    /// Notes that a client saw `change` at `offset`.
    ///
    /// # Errors
    /// A different change was seen at that offset.
    pub(crate) fn learn(&mut self, of: CacheShardOf, offset: u64, change: Change) -> Result<(), String> {
        let known = *self.changes.entry(of).or_default().entry(offset).or_insert(change);
        if known == change { Ok(()) } else { Err(format!("{of:?} has {known:?} and {change:?} at {offset}")) }
    }

    /// Records a change or a current value that a watch received.
    ///
    /// # Errors
    /// The event is not valid at this point of the watch.
    pub fn event(&mut self, run: usize, offset: u64, change: Change) -> Result<(), String> {
        let watch = &mut self.runs[run];
        let is_value = offset < watch.from;
        let fits = match (is_value, watch.expects) {
            _ if !watch.follows(change.key) => false,
            (true, Values::None) => false,
            (true, Values::Counted(_) | Values::Instead) => {
                watch.received.is_empty()
                    && change.put.is_some()
                    && watch.values.insert(change.key, offset).is_none()
            }
            (false, Values::Instead) => offset >= watch.next,
            (false, _) => offset >= watch.next && watch.has_all_values(),
        };
        if !fits {
            return Err(format!("{change:?} at {offset} does not fit {watch:?}"));
        }
        if !is_value {
            watch.received.insert(offset);
            watch.next = offset + 1;
        }
        let of = watch.of;
        of.map_or(Ok(()), |of| self.learn(of, offset, change))
    }

    /// Notes that a watch's stream has ended, with `next` as the first offset that it has not received. Returns false
    /// if the watch must start over because it has not received its current values.
    ///
    /// # Errors
    /// The watch has already passed `next`, or its current values are incomplete.
    pub(crate) fn ended_at(&mut self, run: usize, next: u64) -> Result<bool, String> {
        let watch = &mut self.runs[run];
        watch.live = false;
        if next == 0 && watch.expects != Values::None && watch.received.is_empty() {
            return Ok(false);
        }
        let complete = watch.expects == Values::Instead || watch.has_all_values();
        if next < watch.next || !complete {
            return Err(format!("it is to go on at {next}: {watch:?}"));
        }
        watch.next = next;
        Ok(true)
    }

    /// Notes that a watch's stream was lost. Returns the offset to resume from, or `None` if its current values are
    /// incomplete.
    pub fn lost(&mut self, run: usize) -> Option<u64> {
        let watch = &mut self.runs[run];
        watch.live = false;
        watch.has_all_values().then_some(watch.next)
    }

    /// Notes that a watch has resumed.
    pub(crate) fn goes_on(&mut self, run: usize) {
        self.runs[run].live = true;
        self.went_on += 1;
    }

    /// Whether it has got all of the current values.
    pub(crate) fn has_all_values(&self, run: usize) -> bool {
        self.runs[run].has_all_values()
    }

    /// The numbers of watches, of changes received and of current values received.
    pub(crate) fn counts(&self) -> (u64, u64, u64) {
        let received = self.runs.iter().map(|run| run.received.len()).sum::<usize>();
        let values = self.runs.iter().map(|run| run.values.len()).sum::<usize>();
        (self.runs.len() as u64, received as u64, values as u64)
    }

    /// Checks all watches once nothing is in flight. `ends` returns whether a given put of a key had a TTL.
    ///
    /// # Errors
    /// The first change that a watch missed.
    pub fn check(&self, ends: impl Fn((usize, u32), usize) -> bool) -> Result<(), String> {
        for run in &self.runs {
            let Some(of) = run.of else { continue };
            let Some(changes) = self.changes.get(&of) else { continue };
            let until = if run.live { u64::MAX } else { run.next };
            let due =
                changes.range(run.from..until.max(run.from)).filter(|(_, change)| run.follows(change.key));
            for (offset, change) in due {
                if !run.received.contains(offset) {
                    return Err(format!("{of:?}: {change:?} at {offset} was not told to {run:?}"));
                }
            }
            let has_values = run.has_all_values() || (run.live && run.expects == Values::Instead);
            if run.expects == Values::None || !has_values {
                continue;
            }
            let mut last: BTreeMap<u32, (u64, Option<usize>)> = BTreeMap::new();
            for (offset, change) in changes.range(..run.from).filter(|(_, change)| run.follows(change.key)) {
                last.insert(change.key, (*offset, change.put));
            }
            // A key that changes while the values are collected is reported only as a change.
            let changed = |key| changes.range(run.from..).any(|(_, change)| change.key == key);
            // No client saw the change at some offset in between, so it may have been a delete.
            let unknown = |offset: u64| {
                let between = offset + 1..run.from;
                changes.range(between.clone()).count() as u64 != between.end - between.start.min(between.end)
            };
            for (key, (offset, put)) in last {
                let right = match (run.values.get(&key), put) {
                    (Some(value), Some(_)) => *value == offset,
                    (Some(_), None) => false,
                    (None, Some(put)) => ends((of.0, key), put) || changed(key) || unknown(offset),
                    (None, None) => true,
                };
                if !right {
                    return Err(format!(
                        "{of:?}: key {key} stood at {offset} ({put:?}) and not as told to {run:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF: CacheShardOf = (0, 1, 0);

    fn put(key: u32, put: usize) -> Change {
        Change { key, put: Some(put) }
    }

    fn history(key: Option<u32>, expects: Values) -> (WatchHistory, usize) {
        let mut history = WatchHistory::default();
        let run = history.begin(Some(OF), key, 10, expects);
        (history, run)
    }

    fn check(history: &WatchHistory) -> Result<(), String> {
        history.check(|_, put| put == 77)
    }

    #[test]
    fn a_change_that_one_watch_received_is_owed_to_the_others() {
        let (mut history, run) = history(None, Values::None);
        assert_eq!(history.event(run, 10, put(1, 0)), Ok(()));
        let other = history.begin(Some(OF), Some(2), 5, Values::None);
        assert_eq!(check(&history), Ok(()), "not of its key");
        assert_eq!(history.event(other, 11, put(2, 0)), Ok(()));
        assert!(check(&history).is_err(), "the first one lives");
        assert_eq!(history.lost(run), Some(11));
        assert_eq!(check(&history), Ok(()), "nobody knows what came behind");
        history.goes_on(run);
        assert_eq!(history.event(run, 11, put(2, 0)), Ok(()));
        assert_eq!((check(&history), history.ended_at(run, 15)), (Ok(()), Ok(true)));
        history.learn(OF, 14, put(1, 3)).unwrap();
        assert!(check(&history).is_err(), "it was to be told up to 15");
    }

    #[test]
    fn events_are_in_order_of_their_keys_and_the_same_for_all() {
        let (mut history, run) = history(Some(1), Values::None);
        assert!(history.event(run, 9, put(1, 0)).is_err(), "before its start");
        assert!(history.event(run, 10, put(2, 0)).is_err(), "of another key");
        assert_eq!(history.event(run, 12, put(1, 0)), Ok(()));
        for offset in [11, 12] {
            assert!(history.event(run, offset, put(1, 1)).is_err(), "{offset}");
        }
        assert!(history.learn(OF, 12, put(1, 5)).is_err(), "something else");
        assert!(history.ended_at(run, 12).is_err(), "it was told");
    }

    #[test]
    fn current_values_come_first_and_are_those_of_where_changes_begin() {
        let with = |known: &[(u64, Change)], values: &[(u64, Change)]| {
            let (mut history, run) = history(None, Values::Counted(values.len() as u64));
            for (offset, change) in known {
                history.learn(OF, *offset, *change).unwrap();
            }
            assert_eq!(history.has_all_values(run), values.is_empty());
            for (offset, change) in values {
                history.event(run, *offset, *change).unwrap();
            }
            assert_eq!(history.lost(run), Some(10));
            check(&history)
        };
        let gone = Change { key: 1, put: None };
        assert_eq!(with(&[(3, put(1, 0))], &[(3, put(1, 0))]), Ok(()));
        assert!(with(&[(3, put(1, 0)), (5, put(1, 1))], &[(3, put(1, 0))]).is_err(), "an old one");
        assert!(with(&[(5, gone)], &[(3, put(1, 0))]).is_err(), "a deleted one");
        let mut whole = vec![(3, put(1, 0))];
        whole.extend((4..10).map(|offset| (offset, put(2, offset as usize))));
        assert!(with(&whole, &[(9, put(2, 9))]).is_err(), "none, and nobody deleted it");
        assert_eq!(with(&whole[..3], &[(5, put(2, 5))]), Ok(()), "nobody knows what happened at 6");
        assert_eq!((with(&[(3, put(1, 77))], &[]), with(&[(3, gone)], &[])), (Ok(()), Ok(())));
        let (mut history, run) = history(None, Values::Counted(2));
        assert_eq!(history.event(run, 3, put(1, 0)), Ok(()));
        assert!(history.event(run, 4, put(1, 1)).is_err(), "one of a key");
        assert!(history.event(run, 10, put(1, 1)).is_err(), "another value is to come");
        assert_eq!(history.lost(run), None, "it has to begin again");
        assert_eq!(history.ended_at(run, 0), Ok(false));
        assert!(history.ended_at(run, 20).is_err());
    }
}
