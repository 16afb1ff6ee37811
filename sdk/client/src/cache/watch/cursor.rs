//! Tracks a watch's position in one shard through responses and events, without any I/O. Scope: per watched shard.
//! Owns: the next undelivered offset, and how many current values remain.
//! Invariants: no change is delivered twice; lost history is reported before anything that follows it; an interrupted
//! set of current values is requested again, never skipped.
//! Not here: streams and waiting (`reader`).

use felix_wire::client::{CacheWatchStarted, CursorErrorReason};
use felix_wire::id::Offset;

use crate::cache::watch::WatchStart;

/// The kind of event expected next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Changes in offset order.
    Changes,
    /// `left` more current values, then changes from `live` on.
    Current { left: u64, live: Offset },
    /// An unknown number of current values, then changes from `live` on.
    Snapshot { live: Offset },
}

/// A watch's position in one shard.
#[derive(Debug)]
pub(crate) struct Cursor {
    start: WatchStart,
    /// The first undelivered offset; `None` while there is no position to resume from.
    next: Option<Offset>,
    /// The incarnation of the cache that `next` belongs to.
    incarnation: Option<u64>,
    phase: Phase,
    /// The watch has started before, so any later start is a resumption.
    resumed: bool,
}

/// The parameters of the next watch request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) from: Option<Offset>,
    pub(crate) current: bool,
}

/// How a watch started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Begun {
    /// History is gone: the current values follow.
    pub(crate) restarted: bool,
    /// How many current values follow, when that is known.
    pub(crate) values: Option<u64>,
}

/// What to do after a cursor error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missed {
    /// The shard ends.
    Fail,
    /// The cache has a new incarnation: request the watch again, with current values.
    Again,
}

/// What to do with an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Take {
    Deliver { current: bool },
    Drop,
}

impl Cursor {
    pub(crate) fn new(start: WatchStart) -> Self {
        let next = match start {
            WatchStart::Offset(offset) => Some(offset),
            WatchStart::Live | WatchStart::Current => None,
        };
        Self { start, next, incarnation: None, phase: Phase::Changes, resumed: false }
    }

    pub(crate) fn wanted(&self) -> Wanted {
        Wanted { from: self.next, current: self.next.is_none() && self.start != WatchStart::Live }
    }

    /// Records the cache's incarnation. Returns false if it changed: the watch must be requested again, and then starts
    /// with the current values.
    pub(crate) fn enter(&mut self, incarnation: Option<u64>) -> bool {
        let before = std::mem::replace(&mut self.incarnation, incarnation);
        let same = before.zip(incarnation).is_none_or(|(before, now)| before == now);
        if !same {
            self.next = None;
            self.start = WatchStart::Current;
        }
        same
    }

    /// The broker has registered the requested watch.
    pub(crate) fn started(&mut self, response: &CacheWatchStarted) -> Begun {
        let continued = std::mem::replace(&mut self.resumed, true);
        let live = response.resume_offset;
        if self.wanted().current {
            let left = response.retained_count.unwrap_or(0);
            self.phase = Phase::Current { left, live };
            self.finish_current();
            return Begun { restarted: continued, values: Some(left) };
        }
        if response.resnapshot {
            self.phase = Phase::Snapshot { live };
            // The old position is void. If this snapshot is interrupted, all of it is needed again, however much
            // history the next broker has.
            self.next = None;
            self.start = WatchStart::Current;
            return Begun { restarted: true, values: None };
        }
        self.phase = Phase::Changes;
        self.next = self.next.or(Some(live));
        Begun { restarted: false, values: None }
    }

    /// The requested offset is out of range.
    pub(crate) fn missed(&mut self, reason: CursorErrorReason) -> Missed {
        if !self.resumed || reason != CursorErrorReason::InFuture {
            return Missed::Fail;
        }
        // The offset existed before, so this is a new incarnation of an in-memory cache. Only its values remain.
        self.next = None;
        self.start = WatchStart::Current;
        Missed::Again
    }

    pub(crate) fn event(&mut self, offset: Offset) -> Take {
        match &mut self.phase {
            Phase::Current { left, .. } => {
                *left -= 1;
                self.finish_current();
                Take::Deliver { current: true }
            }
            Phase::Snapshot { live } if offset < *live => Take::Deliver { current: true },
            Phase::Snapshot { .. } => {
                self.phase = Phase::Changes;
                self.next = Some(after(offset));
                Take::Deliver { current: false }
            }
            Phase::Changes if self.next.is_some_and(|next| offset < next) => Take::Drop,
            Phase::Changes => {
                self.next = Some(after(offset));
                Take::Deliver { current: false }
            }
        }
    }

    /// The broker ended the watch and named the first change it did not deliver.
    pub(crate) fn resume_from(&mut self, offset: Offset) {
        if self.phase == Phase::Changes {
            self.next = Some(self.next.map_or(offset, |next| next.max(offset)));
        }
    }

    fn finish_current(&mut self) {
        if let Phase::Current { left: 0, live } = self.phase {
            self.phase = Phase::Changes;
            self.next = Some(live);
        }
    }
}

fn after(offset: Offset) -> Offset {
    Offset(offset.get().saturating_add(1))
}

#[cfg(test)]
mod tests;
