//! The current values that watches have yet to send. Scope: methods of [`Watches`].
//! Invariants: a watch marks a value by its record's offset, or by its slot if the cache has no log, so that a shard of
//! any size can be watched; a mark follows its value through compaction; without a log, a marked value is queued before
//! it is replaced or removed.

use std::sync::Arc;

use bytes::Bytes;
use felix_wire::id::Offset;

use super::{Phase, Started, Watch, WatchId, WatchRefused, Watches};
use crate::cache::event::{KeyEvent, event_cost};
use crate::cache::expiry::Expiry;
use crate::cache::marks::Marks;

/// Bytes of current values that are queued straight from memory instead of being marked.
const HELD_AT_ONCE_BYTES: usize = 64 << 10;
/// Event bytes that all watches of an in-memory shard may hold for values that changed before they were sent.
const QUEUED_BYTES_MAX: usize = 152 << 20;
/// While the marks of other watches take more than this, a watch that needs more than [`MARKS_BYTES_FREE`] is refused.
const MARKS_BYTES_MAX: usize = 64 << 20;
const MARKS_BYTES_FREE: usize = 16 << 10;

/// A key's settled value.
#[derive(Debug)]
pub(crate) struct Current<'a> {
    pub key: &'a [u8],
    pub slot: u32,
    pub at: Offset,
    pub version: Offset,
    pub expiry: Expiry,
    /// It has not expired.
    pub is_live: bool,
    /// `None` if only the log has it.
    pub value: Option<&'a Bytes>,
}

impl Current<'_> {
    fn event(&self) -> Arc<KeyEvent> {
        Arc::new(KeyEvent::new(self.key.into(), self.value.cloned(), self.version, self.expiry))
    }
}

impl Watch {
    fn marks(&self) -> Option<&Marks> {
        let (Phase::Collecting { left, .. } | Phase::Values { left, .. }) = &self.phase else { return None };
        Some(left)
    }

    fn marks_mut(&mut self) -> Option<&mut Marks> {
        let (Phase::Collecting { left, .. } | Phase::Values { left, .. }) = &mut self.phase else {
            return None;
        };
        Some(left)
    }
}

impl Watches {
    /// Whether any watch may still need current values.
    #[inline]
    pub(crate) fn has_behind(&self) -> bool {
        !self.behind.is_empty()
    }

    /// The slot at which a watch's collection continues.
    pub(crate) fn next_slot(&self, id: WatchId) -> Option<u32> {
        let Phase::Collecting { next_slot, .. } = self.watches.get(&id)?.phase else { return None };
        Some(next_slot)
    }

    /// Offers a value to a watch that is collecting.
    pub(crate) fn collect(&mut self, id: WatchId, current: &Current<'_>) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        if !current.is_live || current.version >= watch.resume || !watch.interest.covers(current.key) {
            return;
        }
        let fits =
            |value: &Bytes| watch.bytes + event_cost(current.key.len(), value.len()) <= HELD_AT_ONCE_BYTES;
        if current.value.is_some_and(fits) {
            self.queued_bytes += watch.push(current.event());
        } else if let Some(left) = watch.marks_mut() {
            left.insert(if self.in_memory { current.slot.into() } else { current.at.0 });
        }
    }

    /// Records that a collection continues at `next`, or starts the watch if that is `None`.
    pub(crate) fn collected_to(&mut self, id: WatchId, next: Option<u32>) {
        let bytes = |watch: &Watch| watch.marks().map_or(0, Marks::memory_bytes);
        let watch_bytes = self.watches.get(&id).map_or(0, bytes);
        if watch_bytes > MARKS_BYTES_FREE
            && self.watches.values().map(bytes).sum::<usize>() - watch_bytes > MARKS_BYTES_MAX
        {
            return self.refuse(id);
        }
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let Phase::Collecting { left, next_slot, counted } = &mut watch.phase else { return };
        if let Some(next) = next {
            *next_slot = next;
            return;
        }
        let (values, counted) = (watch.queue.len() as u64 + left.count(), *counted);
        watch.started = Some(Ok(Started { resume: watch.resume, resnapshot: !counted, values, counted }));
        watch.phase = Phase::Values { left: std::mem::take(left), requested: false };
        self.ready.insert(id);
        self.join(id);
    }

    /// The caller that takes the refusal must remove the watch.
    fn refuse(&mut self, id: WatchId) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        watch.started = Some(Err(WatchRefused::TooMuch));
        watch.phase = Phase::Lagged { resume_from: watch.resume };
        self.ready.insert(id);
        self.caught_up(id);
    }

    /// Lets the watches that still need a value keep it.
    pub(crate) fn before_change(&mut self, current: &Current<'_>) {
        let mut ids = Vec::new();
        self.interests.of(current.key, |id| ids.extend(self.behind.get(&id).copied()));
        for id in ids {
            let next_slot = self.next_slot(id);
            if next_slot.is_some_and(|next| current.slot >= next) {
                self.collect(id, current);
            }
            if self.in_memory && self.queue_value(id, current) && self.queued_bytes > QUEUED_BYTES_MAX {
                if next_slot.is_some() { self.refuse(id) } else { self.lag(id) }
            }
        }
    }

    /// Follows a value that compaction has copied.
    pub(crate) fn moved(&mut self, key: &[u8], from: Offset, to: Offset) {
        if self.has_behind() {
            self.interests.of(key, |id| {
                if let Some(left) = self.watches.get_mut(&id).and_then(Watch::marks_mut)
                    && left.remove(from.0)
                {
                    left.insert(to.0);
                }
            });
        }
    }

    /// The slot whose value a watch of an in-memory cache needs next, if its queue is empty.
    pub(crate) fn slot_to_send(&self, id: WatchId) -> Option<u32> {
        let watch =
            Some(&id).filter(|_| self.in_memory && self.has_behind()).and_then(|id| self.watches.get(id))?;
        let Phase::Values { left, .. } = &watch.phase else { return None };
        left.first().filter(|_| watch.queue.is_empty()).map(|slot| slot as u32)
    }

    /// Queues a value of an in-memory cache. Returns false if the watch has not marked it.
    pub(crate) fn queue_value(&mut self, id: WatchId, current: &Current<'_>) -> bool {
        let Some(watch) = self.watches.get_mut(&id) else { return false };
        let marked = watch.marks_mut().is_some_and(|left| left.remove(current.slot.into()));
        if marked {
            self.queued_bytes += watch.push(current.event());
        }
        marked
    }

    /// The lowest offset from which a watch still has to read a current value.
    pub(crate) fn oldest_value(&self) -> Option<Offset> {
        self.behind.iter().filter_map(|id| self.watches.get(id)?.marks()?.first()).min().map(Offset)
    }
}
