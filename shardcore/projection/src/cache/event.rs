//! The events that a watch receives. Scope: values, shared by all watches of the key on all cores.
//! Invariants: an event's frame is encoded once, however many watches receive it.
//! Not here: choosing the recipients (`watch`), writing to the stream (`delivery`).

use std::sync::OnceLock;

use bytes::{Bytes, BytesMut};
use felix_wire::client::{CacheEvent, Message};
use felix_wire::id::Offset;

use super::expiry::Expiry;
use super::versions::Versions;

/// Bytes that an event and its frame cost in a queue, in addition to the key and value.
const EVENT_OVERHEAD_BYTES: usize = 192;

/// One change, or a current value.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyEvent {
    pub key: Box<[u8]>,
    /// `None` for a delete.
    pub value: Option<Bytes>,
    /// Offset of the write.
    pub at: Offset,
    pub expiry: Expiry,
    /// Encoded on first send. This is the only field set after construction, and many cores may send the event.
    frame: OnceLock<Bytes>,
}

impl KeyEvent {
    /// A `value` of `None` means a delete.
    pub fn new(key: Box<[u8]>, value: Option<Bytes>, at: Offset, expiry: Expiry) -> KeyEvent {
        KeyEvent { key, value, at, expiry, frame: OnceLock::new() }
    }

    /// Bytes that the event costs in a queue, including its frame.
    pub fn cost(&self) -> usize {
        event_cost(self.key.len(), self.value.as_ref().map_or(0, Bytes::len))
    }

    /// The event's `cache_event` frame.
    pub fn frame(&self) -> Bytes {
        self.frame.get_or_init(|| self.encode(0, Versions::default())).clone()
    }

    /// Encodes the frame with its expiry in wall time, which is `skew_ms` behind steady time, and with its version.
    pub fn prepare_frame(&self, skew_ms: i64, versions: Versions) {
        if skew_ms != 0 && self.expiry != Expiry::NEVER || versions != Versions::default() {
            self.frame.get_or_init(|| self.encode(skew_ms, versions));
        }
    }

    fn encode(&self, skew_ms: i64, versions: Versions) -> Bytes {
        let room = event_cost(self.key.len(), self.value.as_ref().map_or(0, Bytes::len));
        let mut frame = BytesMut::with_capacity(room - self.value.as_ref().map_or(0, Bytes::len));
        Message::CacheEvent(CacheEvent {
            // Keys arrive as text, but a log may hold other bytes, which are converted lossily.
            key: String::from_utf8_lossy(&self.key),
            value: self.value.clone(),
            offset: versions.of(self.at),
            expires_at_millis: self.expiry.millis().saturating_add_signed(skew_ms.saturating_neg()),
        })
        .encode_frame(&mut frame);
        frame.freeze()
    }
}

/// The cost in bytes of an event with these key and value lengths, including its frame, which holds the value as
/// base64.
pub(crate) fn event_cost(key: usize, value: usize) -> usize {
    2 * key + value + value / 3 * 4 + EVENT_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(event: &KeyEvent) -> String {
        let frame = event.frame();
        String::from_utf8(frame[felix_wire::frame::HEADER_LEN..].to_vec()).unwrap()
    }

    #[test]
    fn puts_deletes_and_expiries_are_encoded_as_the_protocol_specifies() {
        let put = KeyEvent::new((*b"k\"").into(), Some(Bytes::from_static(b"v")), Offset(7), Expiry::NEVER);
        let text = decoded(&put);
        assert_eq!(
            text,
            r#"{"type":"cache_event","key":"k\"","value":"dg==","offset":7,"expires_at_millis":0}"#
        );
        let short = KeyEvent::new(Box::default(), Some(Bytes::new()), Offset(8), Expiry::from_millis(9));
        assert!(decoded(&short).contains(r#""key":"","value":"","offset":8,"expires_at_millis":9"#));
        let gone = KeyEvent::new((*b"k").into(), None, Offset(9), Expiry::NEVER);
        assert_eq!(decoded(&gone), r#"{"type":"cache_event","key":"k","offset":9,"expires_at_millis":0}"#);
    }

    #[test]
    fn a_frame_is_encoded_once_and_costs_no_more_than_is_counted() {
        for (key, value) in [(0, None), (3, Some(0)), (20, Some(1_000)), (65_535, Some(300_000))] {
            let bytes = value.map(|len| Bytes::from(vec![b'v'; len]));
            let event =
                KeyEvent::new(vec![b'k'; key].into(), bytes, Offset(u64::MAX), Expiry::from_millis(u64::MAX));
            let frame = event.frame();
            assert_eq!(frame.as_ptr(), event.frame().as_ptr(), "the same bytes");
            let held = key + value.unwrap_or(0) + frame.len();
            assert!(held <= event.cost(), "{held} > {}", event.cost());
        }
    }
}
