//! Keeps the small batches that a leader sent together from reaching the disk in parts. Scope: one per connection.
//! Invariants: messages keep their order; they wait only while another small frame has arrived in part, and only briefly.
//!
//! A leader writes the batches of a turn at once, but they arrive in several trains. A follower that acted on each train
//! would start a synced write, and send an acknowledgement, for each.

use std::time::Duration;

use felix_logstore::limits::DIRECT_BYTES;
use felix_runtime::clock::Tick;

use crate::cluster::Envelope;

/// About the most that a leader reads from its clients in one turn.
pub(super) const BURST_BYTES: usize = 512 << 10;
/// About the time that a leader takes to send that much.
const WAIT_MAX: Duration = Duration::from_millis(1);

/// Received messages that the hosts have not seen yet.
#[derive(Debug, Default)]
pub(super) struct Burst {
    messages: Vec<Envelope>,
    batch_bytes: usize,
    /// A large batch is written by itself, so it gains nothing from waiting.
    has_large_batch: bool,
    deadline: Option<Tick>,
}

impl Burst {
    pub(crate) fn push(&mut self, message: Envelope, batch_bytes: usize) {
        self.messages.push(message);
        self.batch_bytes += batch_bytes;
        self.has_large_batch |= batch_bytes >= DIRECT_BYTES;
    }

    /// Whether the messages should wait for the frame that has arrived in part, given its length.
    pub(crate) fn waits(&mut self, incomplete_frame_bytes: Option<usize>, now: Tick) -> bool {
        incomplete_frame_bytes.is_some_and(|bytes| bytes < DIRECT_BYTES)
            && (1..BURST_BYTES).contains(&self.batch_bytes)
            && !self.has_large_batch
            && now < *self.deadline.get_or_insert(now + WAIT_MAX)
    }

    /// When the messages stop waiting.
    pub(crate) fn deadline(&self) -> Option<Tick> {
        self.deadline
    }

    pub(crate) fn take(&mut self) -> impl Iterator<Item = Envelope> + '_ {
        (self.batch_bytes, self.has_large_batch, self.deadline) = (0, false, None);
        self.messages.drain(..)
    }
}
