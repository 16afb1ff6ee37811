//! Tracks stream data that waits for a lost packet. Scope: one per connection.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::split::stream_bytes;

/// Packets after a gap in the packet numbers within which the retransmission is expected.
const RECOVERY_PACKETS: u64 = 1 << 16;

/// A reader cannot tell an empty stream from one whose next bytes were lost. So for a while after a loss, this compares
/// the stream bytes received with the bytes read.
#[derive(Debug, Default)]
pub(super) struct LossWindow {
    next_packet: AtomicU64,
    /// The packet number at which counting stops.
    end_packet: AtomicU64,
    unread_bytes: AtomicU64,
}

impl LossWindow {
    /// Takes an authenticated 1-RTT packet. Calls must not overlap.
    pub(super) fn received(&self, number: u64, packet: &[u8]) {
        let expected = self.next_packet.load(Relaxed);
        self.next_packet.store(expected.max(number + 1), Relaxed);
        if number > expected {
            self.end_packet.store(number + RECOVERY_PACKETS, Relaxed);
        }
        if number < self.end_packet.load(Relaxed) {
            // Duplicates and the data of stopped streams are never read. Counting a byte less per packet wears them off.
            self.unread_bytes.fetch_add(stream_bytes(packet).saturating_sub(1), Relaxed);
        } else {
            self.unread_bytes.store(0, Relaxed);
        }
    }

    #[inline]
    pub(super) fn consumed(&self, bytes: u64) {
        let less = |unread: u64| (unread > 0).then(|| unread.saturating_sub(bytes));
        let _ = self.unread_bytes.fetch_update(Relaxed, Relaxed, less);
    }

    #[inline]
    pub(super) fn has_unread_bytes(&self) -> bool {
        self.unread_bytes.load(Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A STREAM frame with five bytes of data.
    const PACKET: &[u8] = b"\x08\x00hello";

    #[test]
    fn bytes_after_a_loss_count_until_they_are_read_or_the_window_ends() {
        let window = LossWindow::default();
        window.received(0, PACKET);
        assert!(!window.has_unread_bytes());
        window.received(2, PACKET);
        assert!(window.has_unread_bytes());
        window.consumed(5);
        assert!(!window.has_unread_bytes());
        (3..=2 + RECOVERY_PACKETS).for_each(|number| window.received(number, PACKET));
        assert!(!window.has_unread_bytes());
    }
}
