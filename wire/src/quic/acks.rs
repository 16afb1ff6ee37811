//! Asks a peer for fewer ACKs while a connection sends only small packets. Scope: one per connection.
//! Invariants: the packets that the peer may leave unacknowledged fill at most three quarters of the sender's windows,
//! so the sender never waits for a delayed ACK; a burst, the end of a stream and a loss restore QUIC's default; the
//! peer's ACK delay and its response to a gap never change, so RTT estimates and loss timers stay valid.
//! Not here: adding the frame to a packet (`crypto`).

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};

use quinn_proto::coding::Codec;
use quinn_proto::{Connection, VarInt};

use super::Backlog;
use super::split::{GROWTH, PADDING, put_varint, stream_bytes};

/// Packets per ACK: QUIC's default, the step by which we raise it, and the most that we request.
const PACKETS_DEFAULT: usize = 2;
const PACKETS_STEP: usize = 3;
const PACKETS_MAX: usize = 14;
/// Larger windows count as this, which bounds the memory that waits for a delayed ACK.
const WINDOW_BYTES_MAX: u64 = 16 << 10;
/// The most that a packet adds to its stream data. A smaller packet may be only an ACK, which the peer does not count.
const OVERHEAD_BYTES: usize = 64;

// Transport parameters.
const MAX_ACK_DELAY: u64 = 0x0b;
const MAX_ACK_DELAY_DEFAULT_MS: u64 = 25;
const MIN_ACK_DELAY: u64 = 0xff04_de1b;

/// Drives the ACK frequency extension (draft-ietf-quic-ack-frequency) for the data that one side sends.
///
/// quinn's own `AckFrequencyConfig` sets one threshold for a connection's whole life. Whenever the congestion window holds
/// fewer packets than that, as it does at the start and after losses, every round trip then takes the peer's ACK delay.
#[derive(Debug)]
pub struct AckFrequency {
    backlog: Arc<Backlog>,
    send_window: u64,
    delay_us: u64,
    /// Packets per ACK, as last requested.
    packets: usize,
    requests: u64,
    lost_packets: u64,
    /// Stream data that was written and not yet sent, roughly.
    unsent_bytes: usize,
    /// The sizes of the latest transmits, newest first.
    sent_bytes: [u16; PACKETS_MAX - 1],
}

impl AckFrequency {
    /// Call once the handshake is complete. Returns `None` if the peer does not support the extension.
    ///
    /// The connection's congestion controller must shrink its window only for losses and ECN marks.
    pub fn new(conn: &Connection, backlog: &Arc<Backlog>, send_window: u64) -> Option<AckFrequency> {
        // quinn keeps the fields private.
        let mut parameters = Vec::new();
        conn.crypto_session().transport_parameters().ok()??.write(&mut parameters);
        Some(AckFrequency {
            backlog: Arc::clone(backlog),
            send_window,
            delay_us: ack_delay_us(&parameters)?,
            packets: PACKETS_DEFAULT,
            requests: 0,
            lost_packets: 0,
            unsent_bytes: 0,
            sent_bytes: [u16::MAX; PACKETS_MAX - 1],
        })
    }

    /// Reports bytes that a stream has accepted.
    #[inline]
    pub fn wrote(&mut self, bytes: usize) {
        self.unsent_bytes = self.unsent_bytes.saturating_add(bytes);
    }

    /// Reports that a stream was finished. The peer may be waiting to open another, which needs its ACK first.
    pub fn finished(&mut self) {
        self.sent_bytes.fill(u16::MAX);
        if self.packets > PACKETS_DEFAULT {
            self.request(PACKETS_DEFAULT);
        }
    }

    /// Call after the connection has handled datagrams or timeouts.
    #[inline]
    pub fn check_losses(&mut self, conn: &Connection) {
        if self.requests > 0 {
            let lost_packets = conn.stats().path.lost_packets;
            // The window has shrunk, and the lost packet may have carried the last request.
            if std::mem::replace(&mut self.lost_packets, lost_packets) < lost_packets {
                self.sent_bytes.fill(u16::MAX);
                self.request(PACKETS_DEFAULT);
            }
        }
    }

    /// Call before each `poll_transmit`.
    #[inline]
    pub fn before_transmit(&mut self, conn: &Connection) {
        if self.unsent_bytes == 0 {
            return;
        }
        // quinn sends only while the window has room for a full packet.
        let window = conn.congestion_state().window().saturating_sub(conn.current_mtu().into());
        let window = window.min(self.send_window).min(WINDOW_BYTES_MAX) as usize;
        if self.packets > PACKETS_DEFAULT && self.bytes_of(self.packets) > window / 4 * 3 {
            self.request(PACKETS_DEFAULT);
        } else if self.packets < PACKETS_MAX && self.bytes_of(self.packets + PACKETS_STEP) <= window / 2 {
            self.request(self.packets + PACKETS_STEP);
        }
    }

    /// Reports the size of the transmit that `poll_transmit` returned.
    #[inline]
    pub fn sent(&mut self, bytes: usize) {
        if self.backlog.ack_request.end_if_sent() {
            self.backlog.update_spare_bytes();
        }
        self.unsent_bytes = self.unsent_bytes.saturating_sub(bytes);
        if bytes >= OVERHEAD_BYTES {
            self.sent_bytes.copy_within(..PACKETS_MAX - 2, 1);
            self.sent_bytes[0] = u16::try_from(bytes).unwrap_or(u16::MAX);
        }
    }

    /// An upper bound on the size of the last `packets` packets, once the unsent data has left.
    fn bytes_of(&self, packets: usize) -> usize {
        let sent: usize = self.sent_bytes[..packets - 1].iter().copied().map(usize::from).sum();
        self.unsent_bytes.saturating_add(OVERHEAD_BYTES + sent)
    }

    fn request(&mut self, packets: usize) {
        // The type, the sequence number, the packets that need no ACK, the delay, and the reordering threshold.
        let mut frame = [0; GROWTH];
        put_varint(&mut frame[..2], 0xaf);
        put_varint(&mut frame[2..10], self.requests);
        put_varint(&mut frame[10..11], packets as u64 - 1);
        put_varint(&mut frame[11..15], self.delay_us);
        put_varint(&mut frame[15..], 1);
        self.backlog.ack_request.begin(frame);
        self.backlog.update_spare_bytes();
        self.packets = packets;
        self.requests += 1;
    }
}

/// An ACK_FREQUENCY frame that waits for a packet. It must change only between calls of `poll_transmit`.
/// Only the connection's core uses it, but quinn calls a packet key through `&self` and requires `Sync`.
#[derive(Debug, Default)]
pub(super) struct AckRequest {
    is_pending: AtomicBool,
    is_sent: AtomicBool,
    frame: Mutex<[u8; GROWTH]>,
}

impl AckRequest {
    /// The bytes that each packet must leave free for the frame.
    pub(super) fn room(&self) -> usize {
        if self.is_pending.load(Relaxed) { GROWTH } else { 0 }
    }

    /// Puts the frame before the others in `packet`, which ends with [`GROWTH`] spare bytes. A packet without stream data
    /// gets padding instead, because quinn may never report its loss.
    pub(super) fn add_to(&self, packet: &mut [u8]) {
        let used = packet.len() - GROWTH;
        let mut frame = [PADDING; GROWTH];
        if stream_bytes(&packet[..used]) > 0 {
            frame = *self.frame.lock().unwrap_or_else(PoisonError::into_inner);
            self.is_sent.store(true, Relaxed);
        }
        packet.copy_within(..used, GROWTH);
        packet[..GROWTH].copy_from_slice(&frame);
    }

    fn begin(&self, frame: [u8; GROWTH]) {
        *self.frame.lock().unwrap_or_else(PoisonError::into_inner) = frame;
        self.is_pending.store(true, Relaxed);
    }

    /// Returns whether a packet has taken the frame since the last call.
    #[inline]
    fn end_if_sent(&self) -> bool {
        let is_sent = self.is_sent.load(Relaxed);
        if is_sent {
            self.is_sent.store(false, Relaxed);
            self.is_pending.store(false, Relaxed);
        }
        is_sent
    }
}

/// The longest ACK delay of a peer with these encoded transport parameters, if it supports the extension.
fn ack_delay_us(mut parameters: &[u8]) -> Option<u64> {
    let varint = |bytes: &mut &[u8]| VarInt::decode(bytes).ok().map(VarInt::into_inner);
    let (mut is_supported, mut delay_ms) = (false, MAX_ACK_DELAY_DEFAULT_MS);
    while let Some(id) = varint(&mut parameters) {
        let len = usize::try_from(varint(&mut parameters)?).ok()?;
        let (mut value, rest) = parameters.split_at_checked(len)?;
        parameters = rest;
        is_supported |= id == MIN_ACK_DELAY;
        if id == MAX_ACK_DELAY {
            delay_ms = varint(&mut value)?;
        }
    }
    (is_supported && (1..1 << 14).contains(&delay_ms)).then(|| delay_ms * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE_TIMEOUT: &[u8] = &[0x01, 2, 0x67, 0x10];
    const SUPPORT: &[u8] = &[0xc0, 0, 0, 0, 0xff, 0x04, 0xde, 0x1b, 2, 0x43, 0xe8];

    #[test]
    fn only_a_peer_that_announces_the_extension_is_asked_and_it_keeps_its_delay() {
        assert_eq!(ack_delay_us(IDLE_TIMEOUT), None);
        assert_eq!(ack_delay_us(&[IDLE_TIMEOUT, SUPPORT].concat()), Some(25_000));
        assert_eq!(ack_delay_us(&[SUPPORT, &[0x0b, 1, 5], IDLE_TIMEOUT].concat()), Some(5_000));
        assert_eq!(ack_delay_us(&[SUPPORT, &[0x0b, 1, 0]].concat()), None);
        assert!((0..SUPPORT.len()).all(|end| ack_delay_us(&SUPPORT[..end]).is_none()));
    }

    #[test]
    fn a_request_waits_for_a_packet_with_stream_data() {
        let request = AckRequest::default();
        request.begin([7; GROWTH]);
        for (frames, prefix, room) in [(&b"\x01"[..], PADDING, GROWTH), (b"\x08\x00hello", 7, 0)] {
            let mut packet = [frames, &[0xee; GROWTH]].concat();
            request.add_to(&mut packet);
            request.end_if_sent();
            assert_eq!((packet, request.room()), ([&[prefix; GROWTH], frames].concat(), room));
        }
    }
}
