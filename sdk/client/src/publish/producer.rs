//! An idempotent producer's sequence numbers for one shard, without any I/O. Scope: per queue.
//! Owns: the producer, its next sequence number, and the frames that must be resent unchanged.
//! Invariants: a sequence number is reused for other records only if nothing was ever written under it; frames are
//! resent in sequence order; no more frames are outstanding than the shard remembers.
//! Not here: when frames are sent, and interpreting responses (`queue`).

use std::collections::VecDeque;

use felix_wire::compression::Compressed;
use felix_wire::id::{Offset, ProducerId, Sequence};

use crate::limits::PRODUCER_BATCHES_MAX;
use crate::publish::item::Items;

/// The records of one frame and what is known about them.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) items: Items,
    /// Its sequence number; `None` for a frame without a producer.
    pub(crate) number: Option<Sequence>,
    /// An earlier attempt may have been written.
    pub(crate) maybe_written: bool,
    /// The records as an earlier attempt compressed them.
    pub(crate) compressed: Option<Compressed>,
}

impl Batch {
    pub(crate) fn new(items: Items, number: Option<Sequence>) -> Self {
        Self { items, number, maybe_written: false, compressed: None }
    }
}

/// The source of a queue's sequence numbers.
#[derive(Debug)]
pub(crate) enum ProducerState {
    /// Frames have no sequence numbers.
    Plain,
    /// A producer is needed, and nothing is sent until there is one.
    Wanted,
    /// The current producer.
    Of(Sequencer),
}

impl ProducerState {
    pub(crate) fn sequencer(&self) -> Option<&Sequencer> {
        match self {
            Self::Of(sequencer) => Some(sequencer),
            Self::Plain | Self::Wanted => None,
        }
    }

    pub(crate) fn sequencer_mut(&mut self) -> Option<&mut Sequencer> {
        match self {
            Self::Of(sequencer) => Some(sequencer),
            Self::Plain | Self::Wanted => None,
        }
    }

    /// Whether any frame awaits a resend.
    pub(crate) fn has_again(&self) -> bool {
        self.sequencer().is_some_and(|sequencer| !sequencer.again.is_empty())
    }
}

/// The offsets of an acknowledged frame.
#[derive(Debug, Clone, Copy)]
struct Stored {
    number: Sequence,
    base: u64,
    end: u64,
}

/// One producer on one shard.
#[derive(Debug)]
pub(crate) struct Sequencer {
    producer: ProducerId,
    next: Sequence,
    /// Frames to resend, in order and before any new frame.
    again: VecDeque<Batch>,
    /// The lowest abandoned sequence number. Nothing was written under it or any later number, so later frames are
    /// renumbered.
    hole: Option<Sequence>,
    /// A frame of only duplicates has left that hole or a later one.
    skipped: bool,
    /// The highest number that was acknowledged with an offset.
    stored: Option<Stored>,
    /// The shard has stored nothing from this number on, and never will, because the stream has gained shards.
    closed_at: Option<Sequence>,
}

impl Sequencer {
    pub(crate) fn new(producer: ProducerId) -> Self {
        Self {
            producer,
            next: Sequence(0),
            again: VecDeque::new(),
            hole: None,
            skipped: false,
            stored: None,
            closed_at: None,
        }
    }

    pub(crate) fn producer(&self) -> ProducerId {
        self.producer
    }

    /// The frames to resend.
    pub(crate) fn again(&self) -> impl Iterator<Item = &Batch> {
        self.again.iter()
    }

    /// Allocates the sequence number of a new frame.
    pub(crate) fn take_number(&mut self) -> Sequence {
        let number = self.next;
        self.next = Sequence(number.get() + 1);
        number
    }

    /// Whether another frame may be sent while `oldest` is the oldest unacknowledged number.
    pub(crate) fn has_room(&self, oldest: Option<Sequence>) -> bool {
        if self.hole.is_some() {
            return false;
        }
        let newest = self.again.front().and_then(|batch| batch.number).unwrap_or(self.next);
        oldest.is_none_or(|oldest| newest.get().saturating_sub(oldest.get()) < PRODUCER_BATCHES_MAX)
    }

    /// The next frame to send again.
    pub(crate) fn take_again(&mut self) -> Option<Batch> {
        self.again.pop_front()
    }

    pub(crate) fn first_again(&self) -> Option<&Batch> {
        self.again.front()
    }

    /// Queues frames for a resend. Their numbers must all be lower than those already queued.
    pub(crate) fn bring_back(&mut self, batches: Vec<Batch>) {
        for batch in batches.into_iter().rev() {
            self.again.push_front(batch);
        }
        for batch in
            self.again.iter_mut().filter(|batch| self.closed_at.is_some() && batch.number >= self.closed_at)
        {
            batch.maybe_written = false;
        }
    }

    /// The shard has refused `number` for its outdated shard count, so it lacks every later frame too.
    pub(crate) fn never_stored(&mut self, number: Sequence) {
        self.closed_at = Some(self.closed_at.map_or(number, |closed_at| closed_at.min(number)));
    }

    /// Nothing was or will be written under `number`.
    pub(crate) fn give_up(&mut self, number: Sequence) {
        self.hole = Some(self.hole.map_or(number, |hole| hole.min(number)));
    }

    /// The frame `number` had only duplicates, so the shard still expects that number.
    pub(crate) fn skip(&mut self, number: Sequence) {
        self.give_up(number);
        self.skipped = true;
    }

    /// Whether a frame after a skipped number may still reach the shard. Reusing that number would let the shard store it.
    pub(crate) fn has_stray(&self) -> bool {
        self.skipped && self.again.iter().any(|batch| batch.maybe_written && batch.number > self.hole)
    }

    /// Removes the frames after an abandoned number, for renumbering. Nothing may be in flight.
    pub(crate) fn close_hole(&mut self) -> VecDeque<Batch> {
        let Some(hole) = self.hole.take() else { return VecDeque::new() };
        self.next = hole;
        self.skipped = false;
        let kept = self.again.iter().take_while(|batch| batch.number < Some(hole)).count();
        self.again.split_off(kept)
    }

    /// Whether the shard expects `expected` only because it did not accept one of our earlier frames. `oldest` is the
    /// oldest number in flight or returned.
    pub(crate) fn follows_from_ours(&self, expected: Sequence, oldest: Option<Sequence>) -> bool {
        let lowest = [self.hole, oldest, self.first_again().and_then(|batch| batch.number)];
        lowest.into_iter().flatten().min().is_some_and(|lowest| lowest <= expected)
    }

    /// Whether frame `number` cannot be at `base`. Frames are stored in sequence order, whatever the order of their
    /// acks.
    pub(crate) fn is_out_of_order(&self, number: Sequence, base: Offset, records: u64) -> bool {
        self.stored.is_some_and(|stored| {
            let end = base.get().saturating_add(records);
            if number > stored.number { base.get() < stored.end } else { end > stored.base }
        })
    }

    pub(crate) fn stored(&mut self, number: Sequence, base: Offset, records: u64) {
        if self.stored.is_none_or(|stored| stored.number < number) {
            let end = base.get().saturating_add(records);
            self.stored = Some(Stored { number, base: base.get(), end });
        }
    }

    /// Consumes the producer, and returns the frames awaiting a resend, in order.
    pub(crate) fn into_again(self) -> VecDeque<Batch> {
        self.again
    }

    /// The first frame awaiting a resend for which `doomed` is true.
    pub(crate) fn find_again(&self, doomed: impl Fn(&Batch) -> bool) -> Option<&Batch> {
        self.again.iter().find(|batch| doomed(batch))
    }
}
