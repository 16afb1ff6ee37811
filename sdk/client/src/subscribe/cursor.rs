//! Tracks a subscription's position in one shard through responses and frames. Scope: per subscribed shard.
//! Owns: the next undelivered offset and, for an in-memory stream, the incarnation that it belongs to.
//! Invariants: no event is delivered twice; a jump over offsets not declared unused is either reread or reported as a
//! gap, never ignored; offsets of different incarnations are never compared.
//! Not here: streams, waiting, and the reader's queue (`reader`).

use std::ops::Range;

use felix_wire::client::timed::Timeline;
use felix_wire::client::{CursorErrorReason, StartPosition, SubscribeCursorError, Subscribed};
use felix_wire::id::Offset;

use crate::subscribe::{Gap, Position};

/// A subscription's position in one shard.
#[derive(Debug)]
pub(crate) struct Cursor {
    shard: u32,
    /// Where to start while no offset is known.
    start: StartPosition,
    next: Option<Offset>,
    /// For an in-memory stream, the broker run that the offsets belong to.
    boot: Option<u64>,
    /// Set for a durable stream.
    incarnation: Option<u64>,
    /// It has subscribed before, so any later `subscribed` is a resumption.
    resumed: bool,
    /// No batch has arrived since the last `subscribed`, so rereading would not fill a jump.
    fresh: bool,
    /// The shard was added during the subscription, so every record of it is wanted.
    added: bool,
    /// The reader would have started earlier if the shard still had older records.
    from_oldest: bool,
}

/// What to do after `subscribed`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Joined {
    /// Report any gap, then read the events.
    Read { gap: Option<Gap> },
    /// The stream has a new incarnation: subscribe again from its oldest record.
    Again { gap: Gap },
}

/// What to do after a cursor error.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Missed {
    /// The shard ends.
    Fail,
    /// Subscribe again from the oldest available record.
    Again,
}

/// What to do with a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Take {
    /// Report any gap, then deliver all events but the first `duplicates`.
    Deliver { duplicates: u32, gap: Option<Gap> },
    /// Events are missing that the log still has: drop the batch and subscribe again.
    ReadAgain,
}

impl Cursor {
    pub(crate) fn new(shard: u32, start: StartPosition) -> Self {
        Self {
            shard,
            start,
            next: None,
            boot: None,
            incarnation: None,
            resumed: false,
            fresh: true,
            added: false,
            from_oldest: start == StartPosition::Earliest,
        }
    }

    /// Starts after the offsets that are older than a requested time.
    pub(crate) fn after(shard: u32, older: Range<Offset>) -> Self {
        Self { from_oldest: older.is_empty(), ..Self::new(shard, StartPosition::Offset(older.end)) }
    }

    /// Starts a shard that the stream has just gained.
    pub(crate) fn added(shard: u32) -> Self {
        Self { added: true, ..Self::new(shard, StartPosition::Earliest) }
    }

    /// Continues at a position taken from an earlier subscription.
    pub(crate) fn at(shard: u32, position: Position) -> Self {
        let mut cursor = Self::new(shard, StartPosition::Offset(position.next));
        cursor.next = Some(position.next);
        cursor.boot = position.boot;
        cursor
    }

    /// The start position for the next subscribe request.
    pub(crate) fn request(&self) -> StartPosition {
        self.next.map_or(self.start, StartPosition::Offset)
    }

    /// The position of the next event to deliver, if known.
    pub(crate) fn position(&self) -> Option<Position> {
        self.next.map(|next| Position { next, boot: self.boot })
    }

    /// The records that were removed before a replay from the oldest one. Valid until the first batch.
    pub(crate) fn removed(&self) -> Option<Gap> {
        let start = self.next.filter(|start| self.from_oldest && start.get() > 0)?;
        let from = (self.start == StartPosition::Earliest).then_some(Offset(0));
        Some(Gap { shard: self.shard, from, to: Some(start) })
    }

    /// The broker run that an in-memory stream's offsets belong to.
    pub(crate) fn boot(&self) -> Option<u64> {
        self.boot
    }

    /// Records the stream's incarnation. Returns false if the position belongs to another one.
    pub(crate) fn enter(&mut self, incarnation: Option<u64>) -> bool {
        let before = std::mem::replace(&mut self.incarnation, incarnation);
        before.zip(incarnation).is_none_or(|(before, now)| before == now)
    }

    /// Whether a second subscription reads the same records under the same offsets.
    pub(crate) fn matches(&self, response: &Subscribed, incarnation: Option<u64>) -> bool {
        (self.boot, self.incarnation) == (response.boot, incarnation)
    }

    /// The broker has registered the subscription.
    pub(crate) fn subscribed(&mut self, response: &Subscribed) -> Joined {
        let continued = self.resumed;
        self.resumed = true;
        self.fresh = true;
        let other_incarnation = self.next.is_some() && response.boot != self.boot;
        self.boot = response.boot;
        if other_incarnation {
            // The requested offset belongs to an earlier incarnation. Only the new one's records remain.
            self.next = None;
            self.start = StartPosition::Earliest;
            return Joined::Again { gap: self.unknown_gap() };
        }
        let Some(next) = self.next else {
            self.next = response.start_offset;
            // No offset was ever seen, so it is unknown what was missed while disconnected.
            let gap = (continued && self.start == StartPosition::Latest).then(|| self.unknown_gap());
            let missed = self.next.filter(|start| self.added && !continued && start.get() > 0);
            let missed =
                missed.map(|start| Gap { shard: self.shard, from: Some(Offset(0)), to: Some(start) });
            return Joined::Read { gap: gap.or(missed) };
        };
        let gap = response.start_offset.filter(|start| *start > next).map(|start| self.gap_to(start));
        self.next = response.start_offset.filter(|start| *start > next).or(Some(next));
        Joined::Read { gap }
    }

    /// The requested offset is out of range.
    pub(crate) fn missed(&mut self, error: &SubscribeCursorError) -> Missed {
        // This is normal for an in-memory stream, which holds little and starts over when its broker restarts.
        if self.boot.is_none() {
            return Missed::Fail;
        }
        self.start = StartPosition::Earliest;
        match error.reason {
            // Probably the same incarnation. The next response confirms the start.
            CursorErrorReason::TooOld => self.next = Some(error.available),
            CursorErrorReason::InFuture => self.next = None,
        }
        Missed::Again
    }

    /// The gap to report after [`Missed::Again`].
    pub(crate) fn missed_gap(&self, requested_start: StartPosition) -> Gap {
        let from = match requested_start {
            StartPosition::Offset(offset) => Some(offset),
            StartPosition::Latest | StartPosition::Earliest => None,
        };
        Gap { shard: self.shard, from, to: self.next }
    }

    /// Handles a timed frame.
    pub(crate) fn timed(&mut self, timeline: &Timeline) -> Take {
        let count_below = |next| timeline.records().take_while(|record| record.base < next).count() as u32;
        let covers = &timeline.covers;
        let (fresh, next) = (std::mem::replace(&mut self.fresh, false), self.next);
        let gap = next.filter(|next| covers.start > *next).map(|_| self.gap_to(covers.start));
        if gap.is_some() && self.boot.is_none() && !fresh {
            return Take::ReadAgain;
        }
        self.next = next.max(Some(covers.end));
        Take::Deliver { duplicates: next.map_or(0, count_below), gap }
    }

    /// Adopts the resume offset that the broker sent when it ended the subscription, unless one is already known.
    pub(crate) fn resume_from(&mut self, offset: Option<Offset>) {
        if self.next.is_none() {
            self.next = offset;
        }
    }

    /// Handles a lost subscription. Without offsets there is no way to know what is missed, so it resumes with new
    /// records.
    pub(crate) fn lost(&mut self) {
        if self.next.is_none() && self.resumed {
            self.start = StartPosition::Latest;
        }
    }

    fn unknown_gap(&self) -> Gap {
        Gap { shard: self.shard, from: None, to: None }
    }

    fn gap_to(&self, to: Offset) -> Gap {
        Gap { shard: self.shard, from: self.next, to: Some(to) }
    }
}

#[cfg(test)]
mod tests;
