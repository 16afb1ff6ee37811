//! Decides when a connection's STREAM frames are split. Scope: one per connection.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};

use super::acks::AckRequest;
use super::loss::LossWindow;
use super::split::GROWTH;

/// Packets that pass unchanged after all streams were last read dry. Each can leave two chunks, its own and the run of
/// small frames before it. The rest of quinn's 1,024 is for merged chunks, which stay below 1,024 / e.
const WHOLE_PACKETS_MAX: u32 = 320;

/// Keeps an unread stream from closing its connection.
///
/// Since 0.11.15 quinn-proto closes a connection ("too many gaps in stream buffer") when a stream holds more than 1,024
/// chunks after compaction. Compaction does not merge a comparatively large frame that filled five sixths of its packet,
/// so alternating large and small writes reach the limit with no gap at all and far inside the flow-control window.
///
/// Splitting such a frame in two makes quinn merge both parts. Unread bytes stay in quinn, so flow control still bounds
/// them for each stream; draining them into a buffer of our own would keep granting credit. Older releases are no way
/// out, because the limit fixed a memory exhaustion attack.
#[derive(Debug, Default)]
pub struct Backlog {
    whole_packets: AtomicU32,
    busy_readers: AtomicU32,
    protects_peer: AtomicBool,
    /// Cached, because quinn asks several times for each packet.
    spare_bytes: AtomicUsize,
    pub(super) loss: LossWindow,
    pub(super) ack_request: AckRequest,
}

impl Backlog {
    /// Reports bytes that were read from any stream.
    #[inline]
    pub fn consumed(&self, bytes: usize) {
        self.loss.consumed(bytes as u64);
    }

    /// Reports that no stream has readable bytes, except perhaps the streams of [`Busy`] readers.
    #[inline]
    pub fn drained(&self) {
        if self.busy_readers.load(Relaxed) == 0 && !self.loss.has_unread_bytes() {
            self.whole_packets.store(0, Relaxed);
        }
    }

    /// Marks a reader as not waiting on its stream. [`Backlog::drained`] has no effect until the guard is dropped.
    pub fn busy(self: &Arc<Self>) -> Busy {
        self.busy_readers.fetch_add(1, Relaxed);
        Busy(Arc::clone(self))
    }

    /// Splits outgoing frames from now on, for a peer that runs quinn without this workaround. Costs 16 bytes a packet.
    /// Must not run concurrently with the connection's `poll_transmit`.
    pub fn protect_peer(&self) {
        self.protects_peer.store(true, Relaxed);
        self.update_spare_bytes();
    }

    /// The bytes that each outgoing packet leaves free, to split a frame or to add one.
    pub(super) fn spare_bytes(&self) -> usize {
        self.spare_bytes.load(Relaxed)
    }

    pub(super) fn update_spare_bytes(&self) {
        let split_room = if self.protects_peer() { GROWTH } else { 0 };
        self.spare_bytes.store(split_room + self.ack_request.room(), Relaxed);
    }

    pub(super) fn protects_peer(&self) -> bool {
        self.protects_peer.load(Relaxed)
    }

    /// Counts a received packet and returns whether it may pass unchanged.
    pub(super) fn admit_whole(&self) -> bool {
        // Overwriting a concurrent `drained` only starts the splitting early, so this needs no locked instruction.
        let count = self.whole_packets.load(Relaxed);
        if count < WHOLE_PACKETS_MAX {
            self.whole_packets.store(count + 1, Relaxed);
        }
        count < WHOLE_PACKETS_MAX
    }
}

/// The guard returned by [`Backlog::busy`].
#[derive(Debug)]
pub struct Busy(Arc<Backlog>);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.busy_readers.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_pass_unchanged_again_only_when_every_reader_has_caught_up() {
        let backlog = Arc::new(Backlog::default());
        let paused = backlog.busy();
        assert!((0..WHOLE_PACKETS_MAX).all(|_| backlog.admit_whole()));
        backlog.drained();
        assert!(!backlog.admit_whole());
        drop(paused);
        backlog.drained();
        assert!(backlog.admit_whole());
    }
}
