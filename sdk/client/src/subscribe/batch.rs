//! The events of one frame, from a shard's reader to the application. Scope: per frame.
//! Invariants: if the broker has not applied the subscription's filter, it is applied here.

use bytes::Bytes;
use felix_wire::client::timed::Timeline;
use felix_wire::client::{Entry, EventBatch};
use felix_wire::id::Offset;

use super::{Filter, Position};
use crate::read_buffer::Room;

/// The events of one frame.
pub(super) struct Received {
    pub(super) events: EventBatch,
    /// From a broker that sends timed frames, and therefore also filters.
    pub(super) timeline: Option<Timeline>,
    /// Released once all its events are delivered.
    pub(super) room: Room,
}

/// A frame that advances a subscription.
pub(super) struct Batch {
    pub(super) received: Received,
    /// Leading events that were already delivered.
    pub(super) duplicates: u32,
    /// The position after this batch.
    pub(super) after: Option<Position>,
}

/// An event that has not been delivered yet.
pub(super) struct Pending {
    pub(super) offset: Option<Offset>,
    /// Its value, or its entry if the batch is annotated.
    pub(super) record: Bytes,
    pub(super) skipped: u64,
    /// Milliseconds since 1970, or 0 if unknown.
    pub(super) appended_ms: u64,
}

/// The batch being delivered.
pub(super) struct Current {
    pub(super) shard: u32,
    pub(super) events: std::vec::IntoIter<Pending>,
    pub(super) annotated: bool,
    pub(super) after: Option<Position>,
    /// The unused offsets of a frame without events.
    pub(super) skipped: u64,
    _room: Room,
}

impl Current {
    pub(super) fn new(shard: u32, batch: Batch, filter: Option<&Filter>) -> Self {
        let Batch { received: Received { events, timeline, room }, duplicates, after } = batch;
        let (annotated, mut skipped) = (events.annotated, events.skipped_before);
        let mut pending = Vec::with_capacity(events.count() as usize);
        if let Some(timeline) = &timeline {
            pending.extend(events.iter().zip(timeline.records()).map(|(event, run)| Pending {
                offset: Some(run.base),
                record: event.payload,
                skipped: run.skipped,
                appended_ms: run.appended_ms,
            }));
        } else {
            pending.extend(events.iter().map(|event| Pending {
                offset: event.offset,
                record: event.payload,
                skipped: std::mem::take(&mut skipped),
                appended_ms: 0,
            }));
        }
        pending.drain(..duplicates as usize);
        if let Some(filter) = filter.filter(|_| timeline.is_none()) {
            pending.retain(|event| filter.conditions.matches(&Entry::stored(&event.record, annotated)));
        }
        Self { shard, events: pending.into_iter(), annotated, after, skipped, _room: room }
    }
}
