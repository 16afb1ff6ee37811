//! Starts watches, and collects the current values that precede their changes. Scope: methods of [`CacheCore`].
//! Owns: the collections in progress; each walks a bounded number of table slots at a time.
//! Invariants: a current value was settled before the offset at which the watch's changes begin; later writes arrive
//! only as changes.
//! Not here: sending events (`watch`).

use std::sync::Arc;

use bytes::Bytes;
use felix_logstore::record::Batch;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::event::{KeyEvent, event_cost};
use super::interest::Interest;
use super::watch::{Next, Started, Stored, WatchFrom, WatchId, WatchLimits, WatchRefused};
use super::{CacheCore, Keeping};

/// Bytes of a logged cache's current values that are queued straight from memory instead of being read from the log.
const HELD_AT_ONCE_BYTES: usize = 64 << 10;
/// Event bytes of an in-memory cache's current values that all watches of a shard may hold together: about 64 MiB of
/// large values.
pub const RETAINED_BYTES_MAX: usize = 152 << 20;
/// How many current values all watches of a shard may still have to read from the log, at 24 bytes each.
pub const RETAINED_RECORDS_MAX: usize = 4 << 20;

/// A watch whose current values are being collected.
#[derive(Debug)]
pub struct Collecting {
    id: WatchId,
    next_slot: u32,
    held: Vec<Arc<KeyEvent>>,
    held_bytes: usize,
    stored: Vec<Stored>,
    /// Whether the client is sent the number of values.
    counted: bool,
}

impl CacheCore {
    /// Starts a watch. [`Self::take_started`] returns its first reply: at once, unless [`Self::collect`] must first
    /// collect current values.
    ///
    /// # Errors
    /// `InFuture` and `TooMany`.
    pub fn watch(
        &mut self,
        interest: Interest,
        from: WatchFrom,
        limits: WatchLimits,
    ) -> Result<WatchId, WatchRefused> {
        let tail = self.settled_end;
        let oldest = match self.keeping {
            Keeping::Logged { .. } => self.log_start,
            Keeping::Memory { .. } => self.watches.recent_start(),
        };
        let (resume, collect, counted) = match from {
            WatchFrom::Now => (tail, false, false),
            WatchFrom::Retained => (tail, true, true),
            WatchFrom::Offset(offset) if offset > tail => return Err(WatchRefused::InFuture { tail }),
            WatchFrom::Offset(offset) if offset < oldest => (tail, true, false),
            WatchFrom::Offset(offset) => (offset, false, false),
        };
        let only_key = matches!(interest, Interest::Key(_));
        let id = self.watches.add(interest, limits, resume, collect)?;
        if collect {
            let (held, stored) = (Vec::new(), Vec::new());
            self.collecting.push_back(Collecting { id, next_slot: 0, held, held_bytes: 0, stored, counted });
            if only_key {
                self.collect_last();
            }
        }
        Ok(id)
    }

    /// Whether [`Self::collect`] has something to do.
    pub fn is_collecting(&self) -> bool {
        !self.collecting.is_empty()
    }

    /// Continues collecting current values, checking up to `slots` keys.
    pub fn collect(&mut self, mut slots: u32) {
        while slots > 0 {
            let Some(mut work) = self.collecting.pop_front() else { return };
            let end = self.table.slots().min(work.next_slot.saturating_add(slots));
            slots -= (end - work.next_slot).max(1);
            for number in work.next_slot..end {
                if let Err(why) = self.collect_slot(&mut work, number) {
                    self.watches.refuse(work.id, why);
                    work.next_slot = u32::MAX;
                    break;
                }
            }
            if work.next_slot == u32::MAX || self.watches.of(work.id).is_none() {
                continue;
            }
            work.next_slot = end;
            if end < self.table.slots() {
                self.collecting.push_front(work);
            } else {
                self.watches.collected(work.id, work.held, work.stored, work.counted);
            }
        }
    }

    /// Collects the current value for the newest watch, which follows a single key.
    fn collect_last(&mut self) {
        let Some(mut work) = self.collecting.pop_back() else { return };
        let slot = match self.watches.of(work.id) {
            Some((Interest::Key(key), _)) => self.table.find(key),
            _ => None,
        };
        match slot.map_or(Ok(()), |slot| self.collect_slot(&mut work, slot.number())) {
            Ok(()) => self.watches.collected(work.id, work.held, work.stored, work.counted),
            Err(why) => self.watches.refuse(work.id, why),
        }
    }

    fn collect_slot(&self, work: &mut Collecting, number: u32) -> Result<(), WatchRefused> {
        let (Some((interest, resume)), Some((key, entry))) =
            (self.watches.of(work.id), self.table.at(number))
        else {
            return Ok(());
        };
        if !interest.covers(key) || entry.version >= resume || entry.expiry.is_past(self.clock.last()) {
            return Ok(());
        }
        if planted::is(Defect::ValueNotListed) && number == 0 {
            return Ok(());
        }
        let in_memory = matches!(self.keeping, Keeping::Memory { .. });
        let held = self.values.peek(entry.held).filter(|value| {
            in_memory || work.held_bytes + event_cost(key.len(), value.len()) <= HELD_AT_ONCE_BYTES
        });
        match held {
            Some(value) => {
                let event = KeyEvent::new(key.into(), Some(Bytes::clone(value)), entry.version, entry.expiry);
                work.held_bytes += event.cost();
                work.held.push(Arc::new(event));
            }
            None => work.stored.push(Stored { at: entry.at, version: entry.version, slot: number }),
        }
        // Summing over all watches is too expensive to do for every key.
        let step = (work.held.len() + work.stored.len()).is_multiple_of(1_024);
        if (step && self.watches.queued_bytes() + work.held_bytes > RETAINED_BYTES_MAX)
            || work.held_bytes > RETAINED_BYTES_MAX
            || (step && self.watches.stored() + work.stored.len() > RETAINED_RECORDS_MAX)
        {
            return Err(WatchRefused::TooMuch);
        }
        Ok(())
    }

    /// Returns, once, the reply that precedes a watch's first event. The caller must remove a refused watch.
    pub fn take_started(&mut self, id: WatchId) -> Option<Result<Started, WatchRefused>> {
        self.watches.take_started(id)
    }

    /// The watches that have become ready since the last call.
    pub fn take_ready(&mut self) -> impl Iterator<Item = WatchId> + use<> {
        self.watches.take_ready().into_iter()
    }

    /// A watch's next event, or its end. Nothing follows an end.
    pub fn next_event(&mut self, id: WatchId) -> Next {
        self.watches.next(id)
    }

    /// Whether [`Self::wants_page`] would return an offset.
    pub fn needs_page(&self, id: WatchId) -> bool {
        self.watches.needs_page(id)
    }

    /// The offset from which a watch needs the log read. Answer with [`Self::take_page`], or with [`Self::no_page`] if
    /// the log no longer has that offset.
    pub fn wants_page(&mut self, id: WatchId) -> Option<Offset> {
        self.watches.wants_page(id)
    }

    /// Gives a watch the page it requested, read up to `end`.
    pub fn take_page(&mut self, id: WatchId, batches: &[Batch], end: Offset) {
        self.watches.take_page(id, batches, end);
    }

    /// Reports that the log starts at `start`, past the offset that a watch requested.
    pub fn no_page(&mut self, id: WatchId, start: Offset) {
        let table = &self.table;
        // A key keeps its slot until it is removed, so an entry there with the same version is the wanted value.
        let find = |stored: Stored| {
            let entry = table.at(stored.slot).map(|(_, entry)| entry);
            entry.filter(|entry| entry.version == stored.version).map(|entry| entry.at)
        };
        self.watches.no_page(id, start, find);
    }

    /// Removes a watch whose client is gone.
    pub fn unwatch(&mut self, id: WatchId) {
        self.watches.remove(id);
    }

    /// Changes the queue limits of all watches.
    pub fn set_watch_limits(&mut self, limits: WatchLimits) {
        self.watches.set_limits(limits);
    }

    /// Bytes in the queues of all watches.
    pub fn watch_bytes(&self) -> usize {
        self.watches.queued_bytes()
    }

    /// The bytes queued for each watch.
    pub fn watch_sizes(&self) -> impl Iterator<Item = (WatchId, usize)> {
        self.watches.sizes()
    }

    /// Ends a watch with a resume offset, to free its memory for others.
    pub fn lag_watch(&mut self, id: WatchId) {
        self.watches.lag(id);
    }

    /// Whether [`Self::take_ready`] would return any watch.
    pub fn is_watch_ready(&self) -> bool {
        self.watches.is_ready()
    }

    /// How many watches there are.
    pub fn watches(&self) -> usize {
        self.watches.len()
    }
}
