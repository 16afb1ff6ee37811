//! The history of atomic commits and state reads. Scope: one per simulation. Checked after the logs have been read: a
//! read of a key reflects the last commit up to the offset that it names; a commit's changes are all visible or none
//! are; a read reflects every commit that was acked before the read was sent.
//! Not here: where the events of commits lie (`crate::log_check`), the requests (`crate::requests::commit`).

use std::collections::BTreeMap;

use felix_runtime::clock::Tick;

use crate::check::{RecordId, ShardKey};

/// The keys that a commit changes, each with whether it puts a value.
pub(crate) type Changes = Vec<(u32, bool)>;

#[derive(Debug)]
struct Commit {
    changes: Changes,
    /// When it was acked, and its offset.
    done: Option<(Tick, u64)>,
}

/// The response to a read of a key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateRead {
    pub shard: ShardKey,
    pub key: u32,
    pub call: Tick,
    /// The commit that put the value, and the offset reported for that commit.
    pub value: Option<(RecordId, u64)>,
    /// The last commit that the reply reflects.
    pub as_of: Option<u64>,
}

/// All commits and state reads of a simulation.
#[derive(Debug, Default)]
pub struct CommitHistory {
    submitted: BTreeMap<(ShardKey, RecordId), Commit>,
    reads: Vec<StateRead>,
}

impl CommitHistory {
    /// Registers a commit that is about to be sent, with `record` as its event.
    pub fn commit(&mut self, shard: ShardKey, record: RecordId, changes: Changes) {
        self.submitted.insert((shard, record), Commit { changes, done: None });
    }

    /// Notes that a commit was acked at `offset`.
    pub(crate) fn committed(&mut self, shard: ShardKey, record: RecordId, offset: u64, now: Tick) {
        if let Some(submitted) = self.submitted.get_mut(&(shard, record)) {
            submitted.done = Some((now, offset));
        }
    }

    /// Records the response to a read of a key.
    pub(crate) fn observe(&mut self, read: StateRead) {
        self.reads.push(read);
    }

    /// The numbers of acked commits, of reads, and of reads that returned a value.
    pub(crate) fn counts(&self) -> (u64, u64, u64) {
        let done = self.submitted.values().filter(|submitted| submitted.done.is_some()).count();
        let values = self.reads.iter().filter(|read| read.value.is_some()).count();
        (done as u64, self.reads.len() as u64, values as u64)
    }

    /// Checks every read. `records` returns the contents of a shard's log.
    ///
    /// # Errors
    /// The first read that is inconsistent.
    pub fn check<'a>(
        &self,
        records: impl Fn(ShardKey) -> Option<&'a BTreeMap<u64, RecordId>>,
    ) -> Result<(), String> {
        for read in &self.reads {
            let log =
                records(read.shard).ok_or_else(|| format!("the log of {:?} was not read", read.shard))?;
            self.check_one(read, log)?;
        }
        Ok(())
    }

    fn check_one(&self, read: &StateRead, log: &BTreeMap<u64, RecordId>) -> Result<(), String> {
        let commits = || {
            log.iter().filter_map(|(offset, record)| {
                Some((*offset, *record, self.submitted.get(&(read.shard, *record))?))
            })
        };
        if let Some(as_of) = read.as_of.filter(|as_of| commits().all(|(offset, ..)| offset != *as_of)) {
            return Err(format!("{read:?}: there is no commit at {as_of}"));
        }
        let reflected = |offset: u64| read.as_of.is_some_and(|as_of| offset <= as_of);
        let acked_before = |submitted: &Commit| submitted.done.is_some_and(|(at, _)| at < read.call);
        if let Some(missed) =
            commits().find(|(offset, _, submitted)| acked_before(submitted) && !reflected(*offset))
        {
            return Err(format!("{read:?} does not reflect {missed:?}, which was answered before"));
        }
        let of_key = |submitted: &Commit| {
            submitted.changes.iter().find(|(key, _)| *key == read.key).map(|(_, puts)| *puts)
        };
        let last = commits()
            .filter(|(offset, ..)| reflected(*offset))
            .filter_map(|(offset, record, submitted)| Some((offset, record, of_key(submitted)?)))
            .next_back();
        let due = last.and_then(|(offset, record, puts)| puts.then_some((record, offset)));
        if read.value == due { Ok(()) } else { Err(format!("{read:?}: it is {due:?}, by {last:?}")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardKey = (0, 0);

    fn record(seq: u64) -> RecordId {
        RecordId { lane: 1, seq }
    }

    /// Checks a read of key 1 at tick 100, after the given commits (offset and changes), each acked at 10 times its
    /// offset.
    fn check(commits: &[(u64, Changes)], value: Option<u64>, as_of: Option<u64>) -> Result<(), String> {
        let mut history = CommitHistory::default();
        let mut log = BTreeMap::from([(0, RecordId { lane: 9, seq: 0 })]);
        for (offset, changes) in commits {
            history.commit(SHARD, record(*offset), changes.clone());
            history.committed(SHARD, record(*offset), *offset, Tick(offset * 10));
            log.insert(*offset, record(*offset));
        }
        let value = value.map(|offset| (record(offset), offset));
        history.observe(StateRead { shard: SHARD, key: 1, call: Tick(100), value, as_of });
        history.check(|_| Some(&log))
    }

    #[test]
    fn a_read_reflects_the_commits_up_to_the_one_it_names() {
        let commits = [(3, vec![(1, true), (2, true)]), (5, vec![(2, false)]), (12, vec![(1, false)])];
        assert_eq!(check(&commits, Some(3), Some(5)), Ok(()));
        assert_eq!(check(&commits, None, Some(12)), Ok(()), "one that was not answered yet may be in it");
        assert!(check(&commits, None, Some(5)).is_err(), "half of a commit");
        assert!(check(&commits, Some(5), Some(5)).is_err(), "of another one");
        assert!(check(&commits, Some(3), Some(3)).is_err(), "5 was answered before");
        assert!(check(&commits, Some(3), Some(12)).is_err(), "it was deleted");
        assert!(check(&commits, Some(3), Some(0)).is_err(), "no commit");
        assert_eq!(check(&[], None, None), Ok(()));
    }
}
