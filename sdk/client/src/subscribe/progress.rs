//! A subscription's progress and status notices. Scope: per subscribed shard.
//! Owns: the counts of what was not delivered.
//! Not here: deciding any of it (`cursor`, `reader`).

use std::time::Duration;

use felix_wire::id::Offset;

use crate::error::{Error, SubscribeError};
use crate::subscribe::{Event, Position};

/// A record, notice or error from a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Item {
    /// A record.
    Event(Event),
    /// A status change that does not itself mean lost records.
    Notice(Notice),
    /// Missing records, or the end of the subscription.
    Error(SubscribeError),
}

/// A change in the status of one shard's subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notice {
    /// The connection was lost, the broker ended the subscription, or it cannot read the records (code `storage`, as
    /// during an outage of the object store). The client retries from the same offset.
    Away {
        /// The shard.
        shard: u32,
        /// The cause.
        error: Error,
    },
    /// Delivery resumed after [`Notice::Away`].
    Back {
        /// The shard.
        shard: u32,
        /// The next record to be delivered, when offsets are known.
        next: Option<Offset>,
        /// The shard's end when delivery resumed, if the broker reported it.
        live: Option<Offset>,
        /// How long the interruption lasted.
        away: Duration,
    },
    /// The broker stopped sending because this reader was too slow. A durable shard resumes from this offset; an
    /// in-memory shard may report a [`crate::Gap`] next.
    Lagged {
        /// The shard.
        shard: u32,
        /// The first record the broker did not send.
        from: Offset,
    },
    /// The shard moved, and the client is following it.
    Moved {
        /// The shard.
        shard: u32,
    },
    /// The stream has gained this shard, and the subscription reads it from its first record.
    Added {
        /// The shard.
        shard: u32,
    },
    /// The shard's position has advanced past records that the [`Filter`](crate::Filter) leaves out, or that the token
    /// may not read. While nothing matches, this arrives about once a second, and more often during a replay.
    Passed {
        /// The shard.
        shard: u32,
    },
}

/// A subscription's progress on one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardProgress {
    /// The shard.
    pub shard: u32,
    /// The offset where the subscription started; `None` without offsets.
    pub start_offset: Option<Offset>,
    /// The shard's end when the subscription started; `None` without offsets.
    pub live_offset: Option<Offset>,
    /// The position to resume from after the events delivered so far.
    pub next: Option<Position>,
    /// Unused offsets that were skipped.
    pub skipped: u64,
    /// Records known to have been missed, excluding gaps of unknown size.
    pub missing: u64,
    /// Times the broker stopped because this reader was too slow.
    pub lagged: u64,
    /// The number of reconnections.
    pub resumed: u64,
}

impl ShardProgress {
    pub(crate) fn new(
        shard: u32,
        start_offset: Option<Offset>,
        live_offset: Option<Offset>,
        next: Option<Position>,
    ) -> Self {
        Self { shard, start_offset, live_offset, next, skipped: 0, missing: 0, lagged: 0, resumed: 0 }
    }

    /// Whether every record that existed at subscription time has been delivered or reported missing; `None` without
    /// offsets.
    pub fn is_caught_up(&self) -> Option<bool> {
        let live = self.live_offset?;
        Some(self.next.is_some_and(|position| position.next >= live) || self.start_offset == Some(live))
    }

    pub(crate) fn note(&mut self, notice: &Notice) {
        match notice {
            Notice::Back { .. } => self.resumed += 1,
            Notice::Lagged { .. } => self.lagged += 1,
            Notice::Away { .. } | Notice::Moved { .. } | Notice::Added { .. } | Notice::Passed { .. } => {}
        }
    }

    pub(crate) fn failed(&mut self, error: &SubscribeError) {
        let SubscribeError::Gap(gap) = error else { return };
        if let Some((from, to)) = gap.from.zip(gap.to) {
            self.missing += to.get().saturating_sub(from.get());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subscribe::Gap;

    fn at(next: u64) -> Option<Position> {
        Some(Position { next: Offset(next), boot: None })
    }

    #[test]
    fn a_shard_has_caught_up_when_it_is_where_the_end_was() {
        let mut progress = ShardProgress::new(1, Some(Offset(3)), Some(Offset(5)), at(3));
        assert_eq!(progress.is_caught_up(), Some(false));
        progress.next = at(4);
        assert_eq!(progress.is_caught_up(), Some(false));
        progress.next = at(5);
        assert_eq!(progress.is_caught_up(), Some(true));
        let empty = ShardProgress::new(1, Some(Offset(5)), Some(Offset(5)), at(5));
        assert_eq!(empty.is_caught_up(), Some(true));
        assert_eq!(ShardProgress::new(1, None, None, None).is_caught_up(), None);
    }

    #[test]
    fn gaps_of_known_size_are_counted() {
        let mut progress = ShardProgress::new(1, None, None, None);
        let gap = |from: Option<u64>, to: Option<u64>| {
            SubscribeError::Gap(Gap { shard: 1, from: from.map(Offset), to: to.map(Offset) })
        };
        progress.failed(&gap(Some(3), Some(7)));
        progress.failed(&gap(None, None));
        progress.failed(&gap(Some(9), None));
        progress.failed(&gap(Some(9), Some(2)));
        assert_eq!(progress.missing, 4);
    }
}
