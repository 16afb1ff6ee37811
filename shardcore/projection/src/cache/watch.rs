//! The watches of a cache shard: the progress and pending events of each. Sans-io.
//! Scope: one `Watches` per cache shard. Owns: the event queues, and recent events for watches that are catching up.
//! Invariants: a watch gets every change to its keys from its start, once and in offset order, or learns where it
//! ended; current values come before changes; a queue exceeds its limit by at most one log page or the recent events.
//! Not here: current values (`retain`, `current`), reading the log (`shard`), how events are written (`session`).

mod current;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use felix_logstore::record::{Batch, BatchKind};
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::event::KeyEvent;
use super::expiry::Expiry;
use super::interest::{Interest, Interests};
use super::marks::Marks;
use super::record::CacheRecord;
use crate::record::BadRecord;
pub(crate) use current::Current;

/// The most watches that one shard may have.
const WATCHES_MAX: usize = 16_384;
/// Bytes of recent events kept while a watch is catching up. An in-memory cache has no log, so it keeps them while it
/// has any watch.
const RECENT_BYTES_MAX: usize = 1 << 20;

/// Identifies a watch within a shard; never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub u64);

/// The limits of a watch's queue.
#[derive(Debug, Clone, Copy)]
pub struct WatchLimits {
    pub events_max: usize,
    pub bytes_max: usize,
}

/// Where a watch begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchFrom {
    /// Changes settled from now on.
    Now,
    /// The current values, then changes settled from now on.
    Retained,
    /// The change at this offset.
    Offset(Offset),
    /// A change of an earlier cache with this name, which is gone like one that was compacted away.
    EarlierCache,
}

/// Why a watch was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WatchRefused {
    #[error("the shard ends at {tail}")]
    InFuture { tail: Offset },
    #[error("the shard has reached its limit of {WATCHES_MAX} watches")]
    TooMany,
    /// Other watches hold the memory that it needs for its current values.
    #[error("the shard's watches hold too many current values; retry later")]
    TooMuch,
}

/// The reply that precedes a watch's first event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Started {
    /// Every change from this offset on is sent.
    pub resume: Offset,
    /// The requested offset has been compacted away, so current values come first.
    pub resnapshot: bool,
    /// How many current values come first.
    pub values: u64,
    /// The client requested the current values, so it is sent their number.
    pub counted: bool,
}

/// A watch's next event, or its end.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    Event(Arc<KeyEvent>),
    /// The watch has ended; a new watch can resume from this offset.
    Lagged {
        resume_from: Offset,
    },
    /// The watch has ended: its log has a record that cannot be read.
    Unreadable(BadRecord),
    Nothing,
}

#[derive(Debug)]
enum Phase {
    /// Current values are being collected; see `retain`.
    Collecting {
        left: Marks,
        next_slot: u32,
        /// Whether the client is sent the number of values.
        counted: bool,
    },
    /// Current values are being sent, in the order of the log or of their slots.
    Values {
        left: Marks,
        requested: bool,
    },
    /// Reading the log from `next`, or waiting for room to take the recent events.
    Behind {
        next: Offset,
        requested: bool,
    },
    Live,
    Lagged {
        resume_from: Offset,
    },
    Unreadable(BadRecord),
}

#[derive(Debug)]
struct Watch {
    interest: Interest,
    limits: WatchLimits,
    phase: Phase,
    queue: VecDeque<Arc<KeyEvent>>,
    bytes: usize,
    /// Where changes begin.
    resume: Offset,
    started: Option<Result<Started, WatchRefused>>,
}

impl Watch {
    /// Queues an event and returns its cost.
    fn push(&mut self, event: Arc<KeyEvent>) -> usize {
        let cost = event.cost();
        self.bytes += cost;
        self.queue.push_back(event);
        cost
    }

    fn is_full(&self) -> bool {
        self.queue.len() >= self.limits.events_max || self.bytes >= self.limits.bytes_max
    }

    /// Whether the queue has drained enough to resume reading.
    fn has_room(&self) -> bool {
        self.queue.len() <= self.limits.events_max / 2 && self.bytes <= self.limits.bytes_max / 2
    }

    fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Lagged { .. } | Phase::Unreadable(_))
    }
}

/// All watches of one cache shard, with their event queues.
#[derive(Debug)]
pub(crate) struct Watches {
    in_memory: bool,
    watches: BTreeMap<WatchId, Watch>,
    next_id: u64,
    /// Bytes of all queues.
    queued_bytes: usize,
    interests: Interests,
    /// Watches that are neither live nor ended.
    behind: BTreeSet<WatchId>,
    /// Every change settled from `recent_start` on.
    recent: VecDeque<Arc<KeyEvent>>,
    recent_bytes: usize,
    recent_start: Offset,
    settled_end: Offset,
    /// Watches that have become ready since the last `take_ready`.
    ready: BTreeSet<WatchId>,
}

impl Watches {
    /// An empty set of watches for a shard that ends at `end`.
    pub(crate) fn new(in_memory: bool, end: Offset) -> Watches {
        Watches {
            in_memory,
            watches: BTreeMap::new(),
            next_id: 0,
            queued_bytes: 0,
            interests: Interests::default(),
            behind: BTreeSet::new(),
            recent: VecDeque::new(),
            recent_bytes: 0,
            recent_start: end,
            settled_end: end,
            ready: BTreeSet::new(),
        }
    }

    /// The number of watches.
    pub(crate) fn len(&self) -> usize {
        self.watches.len()
    }

    /// Whether there are no watches.
    pub(crate) fn is_empty(&self) -> bool {
        self.watches.is_empty()
    }

    /// The lowest offset from which changes can be sent without reading the log.
    pub(crate) fn recent_start(&self) -> Offset {
        self.recent_start
    }

    /// Adds a watch whose changes begin at `resume`. With `counted`, it first waits for its current values to be
    /// collected.
    pub(crate) fn add(
        &mut self,
        interest: Interest,
        limits: WatchLimits,
        resume: Offset,
        counted: Option<bool>,
    ) -> Result<WatchId, WatchRefused> {
        if self.watches.len() >= WATCHES_MAX {
            return Err(WatchRefused::TooMany);
        }
        self.let_go();
        let id = WatchId(self.next_id);
        self.next_id += 1;
        let collect = counted.is_some();
        let phase = match counted {
            Some(counted) => Phase::Collecting { left: Marks::default(), next_slot: 0, counted },
            None => Phase::Behind { next: resume, requested: false },
        };
        let started =
            (!collect).then_some(Ok(Started { resume, resnapshot: false, values: 0, counted: false }));
        let queue = VecDeque::new();
        let watch = Watch { interest: interest.clone(), limits, phase, queue, bytes: 0, resume, started };
        self.watches.insert(id, watch);
        self.interests.add(&interest, id);
        self.fall_behind(id);
        if !collect {
            self.ready.insert(id);
            self.join(id);
        }
        Ok(id)
    }

    /// Changes the limits of all queues. Events already over the limit stay queued.
    pub(crate) fn set_limits(&mut self, limits: WatchLimits) {
        self.watches.values_mut().for_each(|watch| watch.limits = limits);
    }

    /// Bytes in all queues; watches of one shard share events.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Returns, once, the reply that precedes a watch's first event.
    pub(crate) fn take_started(&mut self, id: WatchId) -> Option<Result<Started, WatchRefused>> {
        self.watches.get_mut(&id)?.started.take()
    }

    /// Ends a watch.
    pub(crate) fn remove(&mut self, id: WatchId) {
        if let Some(watch) = self.watches.remove(&id) {
            self.queued_bytes -= watch.bytes;
            self.interests.remove(&watch.interest, id);
        }
        self.ready.remove(&id);
        self.caught_up(id);
    }

    /// Whether [`Self::take_ready`] would return any watch.
    pub(crate) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The watches that have become ready since the last call.
    pub(crate) fn take_ready(&mut self) -> BTreeSet<WatchId> {
        std::mem::take(&mut self.ready)
    }

    /// Notifies the matching watches of a settled change.
    pub(crate) fn notify(&mut self, key: &[u8], value: Option<&Bytes>, at: Offset, expiry: Expiry) {
        if self.watches.is_empty() {
            return;
        }
        let mut event = None;
        let make = || Arc::new(KeyEvent::new(key.into(), value.cloned(), at, expiry));
        let (watches, ready, queued_bytes) = (&mut self.watches, &mut self.ready, &mut self.queued_bytes);
        let mut overrun = Vec::new();
        self.interests.of(key, |id| {
            let Some(watch) = watches.get_mut(&id).filter(|watch| matches!(watch.phase, Phase::Live)) else {
                return;
            };
            if watch.is_full() {
                let next = if planted::is(Defect::WatchGap) { Offset(at.0 + 1) } else { at };
                watch.phase = Phase::Behind { next, requested: false };
                overrun.push(id);
            } else {
                *queued_bytes += watch.push(event.get_or_insert_with(make).clone());
                ready.insert(id);
            }
        });
        for id in overrun {
            self.settled_end = self.settled_end.max(at);
            self.fall_behind(id);
        }
        if self.keeps_recent() {
            let event = event.unwrap_or_else(make);
            self.recent_bytes += event.cost();
            self.recent.push_back(event);
            while self.recent_bytes > RECENT_BYTES_MAX {
                let Some(oldest) = self.recent.pop_front() else { break };
                self.recent_bytes -= oldest.cost();
                self.recent_start = Offset(oldest.at.0 + 1);
            }
        }
    }

    /// Records that every change below `end` is settled and has been passed to the watches.
    pub(crate) fn settled(&mut self, end: Offset) {
        self.settled_end = self.settled_end.max(end);
        self.let_go();
    }

    /// Takes a watch's next event, or returns its end.
    pub(crate) fn next(&mut self, id: WatchId) -> Next {
        let watch =
            self.watches.get_mut(&id).filter(|watch| !matches!(watch.phase, Phase::Collecting { .. }));
        let Some(watch) = watch else { return Next::Nothing };
        if let Some(event) = watch.queue.pop_front() {
            watch.bytes -= event.cost();
            self.queued_bytes -= event.cost();
            self.join(id);
            return Next::Event(event);
        }
        match watch.phase {
            Phase::Lagged { resume_from } => Next::Lagged { resume_from },
            Phase::Unreadable(bad) => Next::Unreadable(bad),
            _ => Next::Nothing,
        }
    }

    /// Whether [`Self::wants_page`] would return an offset.
    pub(crate) fn needs_page(&self, id: WatchId) -> bool {
        let Some(watch) = self.watches.get(&id).filter(|watch| watch.has_room()) else { return false };
        match &watch.phase {
            Phase::Values { requested, .. } | Phase::Behind { requested, .. } => {
                !requested && !self.in_memory
            }
            _ => false,
        }
    }

    /// The offset from which a watch needs the log read, if any. Reply with [`Self::take_page`] or [`Self::no_page`].
    pub(crate) fn wants_page(&mut self, id: WatchId) -> Option<Offset> {
        let watch = self.watches.get_mut(&id)?;
        let room = watch.has_room() && !self.in_memory;
        match &mut watch.phase {
            Phase::Values { left, requested: requested @ false } if room => {
                *requested = true;
                left.first().map(Offset)
            }
            Phase::Behind { next, requested: requested @ false } if room => {
                *requested = true;
                Some(*next)
            }
            _ => None,
        }
    }

    /// Gives a watch the page it requested, read up to `end`.
    pub(crate) fn take_page(&mut self, id: WatchId, batches: &[Batch], end: Offset) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        self.queued_bytes -= watch.bytes;
        if let Err(bad) = watch.read(batches, end) {
            watch.phase = Phase::Unreadable(bad);
        }
        self.queued_bytes += watch.bytes;
        self.ready.insert(id);
        if self.watches.get(&id).is_some_and(Watch::has_ended) {
            self.caught_up(id);
        }
        self.join(id);
    }

    /// Reports that the log starts at `start`, past the offset that a watch requested. The watch ends, unless compaction
    /// has moved all the current values that it needs.
    pub(crate) fn no_page(&mut self, id: WatchId, start: Offset) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let resume_from = match &mut watch.phase {
            Phase::Values { left, requested } => {
                *requested = false;
                // A watch that resumes below the start gets all current values.
                let Some(lost) = left.first().filter(|first| *first < start.0) else { return };
                Offset(lost).min(watch.resume)
            }
            Phase::Behind { next, .. } => *next,
            _ => return,
        };
        watch.phase = Phase::Lagged { resume_from };
        self.ready.insert(id);
        self.caught_up(id);
    }

    /// Ends a watch to free its memory for others. A new watch that starts at the resume offset misses nothing that
    /// this watch had not taken.
    pub(crate) fn lag(&mut self, id: WatchId) {
        let Some(watch) = self.watches.get_mut(&id).filter(|watch| !watch.has_ended()) else { return };
        let resume_from = match (&watch.phase, watch.queue.front()) {
            (Phase::Collecting { .. }, _) => return,
            // Resuming from offset 0 yields either all changes or the current values.
            (Phase::Values { .. }, _) => Offset(0),
            (_, Some(event)) if event.at < watch.resume => Offset(0),
            (_, Some(event)) => event.at,
            (Phase::Behind { next, .. }, None) => *next,
            (_, None) => return,
        };
        watch.queue.clear();
        self.queued_bytes -= std::mem::take(&mut watch.bytes);
        watch.phase = Phase::Lagged { resume_from };
        self.ready.insert(id);
        self.caught_up(id);
    }

    /// The bytes queued for each watch.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = (WatchId, usize)> {
        self.watches.iter().map(|(id, watch)| (*id, watch.bytes))
    }

    /// Makes a watch live once it has reached the recent events and has room for them.
    fn join(&mut self, id: WatchId) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        if matches!(&watch.phase, Phase::Values { left, .. } if left.is_empty()) {
            watch.phase = Phase::Behind { next: watch.resume, requested: false };
        }
        let Phase::Behind { next, requested: false } = watch.phase else { return };
        if !watch.has_room() {
            return;
        }
        if next < self.recent_start {
            if self.in_memory {
                watch.phase = Phase::Lagged { resume_from: next };
                self.ready.insert(id);
                self.caught_up(id);
            }
            return;
        }
        let first = self.recent.partition_point(|event| event.at < next);
        for event in self.recent.iter().skip(first) {
            if watch.interest.covers(&event.key) {
                self.queued_bytes += watch.push(event.clone());
            }
        }
        watch.phase = Phase::Live;
        if !watch.queue.is_empty() {
            self.ready.insert(id);
        }
        self.caught_up(id);
    }

    fn fall_behind(&mut self, id: WatchId) {
        self.let_go();
        self.behind.insert(id);
    }

    /// Whether any watch may need the recent events.
    fn keeps_recent(&self) -> bool {
        !self.behind.is_empty() || (self.in_memory && !self.watches.is_empty())
    }

    /// Drops the recent events if no watch needs them.
    fn let_go(&mut self) {
        if !self.keeps_recent() {
            self.recent.clear();
            self.recent_bytes = 0;
            self.recent_start = self.settled_end;
        }
    }

    fn caught_up(&mut self, id: WatchId) {
        self.behind.remove(&id);
        self.let_go();
    }
}

impl Watch {
    fn read(&mut self, batches: &[Batch], end: Offset) -> Result<(), BadRecord> {
        for batch in batches.iter().filter(|batch| batch.head().kind == BatchKind::Data) {
            for record in batch.records() {
                let bad = |fault| BadRecord { offset: record.offset, fault };
                let wanted = match &mut self.phase {
                    Phase::Values { left, .. } => left.remove(record.offset.0),
                    Phase::Behind { next, .. } => record.offset >= *next,
                    _ => false,
                };
                if wanted {
                    let found = CacheRecord::decode(&record.payload).map_err(bad)?;
                    self.take_record(found, &record.payload, record.offset);
                }
            }
        }
        match &mut self.phase {
            Phase::Values { left, requested } => {
                *requested = false;
                // The read passed a record without finding it; a resumed watch gets all current values.
                if left.first().is_some_and(|first| first < end.0) {
                    self.phase = Phase::Lagged { resume_from: Offset(0) };
                }
            }
            Phase::Behind { next, requested } => (*next, *requested) = ((*next).max(end), false),
            _ => {}
        }
        Ok(())
    }

    fn take_record(&mut self, record: CacheRecord<'_>, payload: &Bytes, offset: Offset) {
        let values = matches!(self.phase, Phase::Values { .. });
        let (key, value, at, expiry) = match record {
            CacheRecord::Put { key, value, expiry } => (key, Some(value), offset, expiry),
            CacheRecord::Copy { key, value, expiry, version } if values => {
                (key, Some(value), version, expiry)
            }
            // Compaction changes nothing.
            CacheRecord::Copy { .. } | CacheRecord::Receipt { .. } => return,
            CacheRecord::Delete { key } => (key, None, offset, Expiry::NEVER),
        };
        if self.interest.covers(key) {
            let value = value.map(|value| payload.slice_ref(value));
            self.push(Arc::new(KeyEvent::new(key.into(), value, at, expiry)));
        }
    }
}
