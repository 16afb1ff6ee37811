//! The logs of an engine, by id. Scope: one per engine.
//! Invariants: iteration is in the order of the ids; a lookup costs the same however many logs there are, because each
//! batch takes dozens of lookups.
//! Not here: the lookup by key (`Engine::find`).

use std::collections::HashMap;

use foldhash::fast::FixedState;

use super::{LogId, Shard};

/// An ordered map from ids to logs.
#[derive(Default)]
pub(super) struct Logs {
    all: Vec<(LogId, Box<Shard>)>,
    /// The position of each log in `all`.
    positions: HashMap<LogId, usize, FixedState>,
}

impl Logs {
    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn contains_key(&self, log: &LogId) -> bool {
        self.positions.contains_key(log)
    }

    pub fn get(&self, log: &LogId) -> Option<&Shard> {
        self.positions.get(log).map(|at| &*self.all[*at].1)
    }

    pub fn get_mut(&mut self, log: &LogId) -> Option<&mut Shard> {
        self.positions.get(log).map(|at| &mut *self.all[*at].1)
    }

    pub fn insert(&mut self, log: LogId, shard: Shard) {
        assert!(self.all.last().is_none_or(|(last, _)| *last < log), "the ids of logs rise");
        self.positions.insert(log, self.all.len());
        self.all.push((log, Box::new(shard)));
    }

    pub fn remove(&mut self, log: &LogId) -> Option<Shard> {
        let removed = self.positions.remove(log)?;
        self.positions.values_mut().for_each(|at| *at -= usize::from(*at > removed));
        Some(*self.all.remove(removed).1)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&LogId, &Shard)> {
        self.all.iter().map(|(log, shard)| (log, &**shard))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&LogId, &mut Shard)> {
        self.all.iter_mut().map(|(log, shard)| (&*log, &mut **shard))
    }

    pub fn keys(&self) -> impl Iterator<Item = &LogId> {
        self.iter().map(|(log, _)| log)
    }

    pub fn values(&self) -> impl Iterator<Item = &Shard> {
        self.iter().map(|(_, shard)| shard)
    }
}
