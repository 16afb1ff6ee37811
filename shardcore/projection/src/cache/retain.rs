//! Starts watches, and collects the current values that precede their changes. Scope: methods of [`CacheCore`].
//! Owns: the collections in progress; each walks a bounded number of table slots at a time.
//! Invariants: the current values are those that were settled where the watch's changes begin, even if they change
//! during the collection; later writes arrive only as changes.
//! Not here: sending events (`watch`), remembering which values are left (`watch::current`).

use felix_logstore::record::Batch;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::interest::Interest;
use super::values::Values;
use super::watch::{Current, Next, Started, WatchFrom, WatchId, WatchLimits, WatchRefused};
use super::{CacheCore, Entry, Keeping};
use crate::keys::{KeyTable, Slot};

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
            WatchFrom::EarlierCache => (tail, true, false),
            WatchFrom::Offset(offset) if offset > tail => return Err(WatchRefused::InFuture { tail }),
            WatchFrom::Offset(offset) if offset < oldest => (tail, true, false),
            WatchFrom::Offset(offset) => (offset, false, false),
        };
        let only_slot = match &interest {
            Interest::Key(key) if collect => Some(self.table.find(key)),
            _ => None,
        };
        let id = self.watches.add(interest, limits, resume, collect.then_some(counted))?;
        if let Some(slot) = only_slot {
            slot.into_iter().for_each(|slot| self.collect_slot(id, slot.number()));
            self.watches.collected_to(id, None);
        } else if collect {
            self.collecting.push_back(id);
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
            let Some(id) = self.collecting.pop_front() else { return };
            let Some(first) = self.watches.next_slot(id) else { continue };
            let end = self.table.slots().min(first.saturating_add(slots));
            slots -= (end - first).max(1);
            (first..end).for_each(|number| self.collect_slot(id, number));
            let next = Some(end).filter(|end| *end < self.table.slots());
            self.watches.collected_to(id, next);
            if next.is_some() {
                self.collecting.push_front(id);
            }
        }
    }

    fn collect_slot(&mut self, id: WatchId, number: u32) {
        if let Some(current) = current_at(&self.table, &self.values, number, self.clock.last())
            && !(planted::is(Defect::ValueNotListed) && number == 0)
        {
            self.watches.collect(id, &current);
        }
    }

    /// Lets the watches that still need a value keep it, because it is about to be replaced or removed.
    #[cold]
    pub(super) fn before_change(&mut self, slot: Slot) {
        if let Some(current) = current_at(&self.table, &self.values, slot.number(), self.clock.last()) {
            self.watches.before_change(&current);
        }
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
        if let Some(slot) = self.watches.slot_to_send(id)
            && let Some(current) = current_at(&self.table, &self.values, slot, self.clock.last())
        {
            self.watches.queue_value(id, &current);
        }
        self.watches.next(id)
    }

    /// Whether [`Self::wants_page`] would return an offset.
    pub fn needs_page(&self, id: WatchId) -> bool {
        self.watches.needs_page(id)
    }

    /// The offset from which a watch needs the log read. Reply with [`Self::take_page`], or with [`Self::no_page`] if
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
        self.watches.no_page(id, start);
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

fn current_at<'a>(
    table: &'a KeyTable<Entry>,
    values: &'a Values,
    slot: u32,
    now_ms: u64,
) -> Option<Current<'a>> {
    let (key, &Entry { at, version, expiry, held, .. }) = table.at(slot)?;
    Some(Current {
        key,
        slot,
        at,
        version,
        expiry,
        is_live: !expiry.is_past(now_ms),
        value: values.peek(held),
    })
}
