//! The events of one frame, from a shard's reader to the application. Scope: per frame.

use bytes::Bytes;
use felix_wire::client::Records;
use felix_wire::client::timed::Timeline;
use felix_wire::id::Offset;

use super::Position;
use crate::read_buffer::Room;

/// A frame that advances a subscription.
pub(super) struct Batch {
    pub(super) records: Records,
    pub(super) timeline: Timeline,
    /// Leading events that were already delivered.
    pub(super) duplicates: u32,
    /// The position after this batch.
    pub(super) after: Option<Position>,
    /// Released once all its events are delivered.
    pub(super) room: Room,
}

/// An event that has not been delivered yet.
pub(super) struct Pending {
    pub(super) offset: Offset,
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
    _room: Room,
}

impl Current {
    pub(super) fn new(shard: u32, Batch { records, timeline, duplicates, after, room }: Batch) -> Self {
        let mut pending = Vec::with_capacity(records.count() as usize);
        pending.extend(records.shared().zip(timeline.records()).map(|(record, run)| Pending {
            offset: run.base,
            record,
            skipped: run.skipped,
            appended_ms: run.appended_ms,
        }));
        pending.drain(..duplicates as usize);
        Self { shard, events: pending.into_iter(), annotated: records.is_annotated(), after, _room: room }
    }
}
