//! Keeps the responses to asynchronous requests in request order. An `error` has no request id, so only its position
//! identifies its request. Scope: one per stream.
//! Owns: the outstanding requests of the stream, and replies that wait for earlier ones.
//! Invariants: one reply per request, and none before those of earlier requests.
//! Not here: the content of a response (`session::cache`), the bytes on the stream (`session::stream`).

use std::collections::VecDeque;

use bytes::BytesMut;
use felix_runtime::quic::StreamId;
use felix_wire::client::Form;

/// Identifies an outstanding request on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplySlot {
    number: u64,
    /// The encoding of the request, which its response also uses.
    pub form: Form,
}

/// Where a response goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub stream: StreamId,
    pub slot: ReplySlot,
}

/// A stream's outstanding requests, and the responses queued behind them.
#[derive(Debug, Default)]
pub struct ReplyRing {
    /// The form of the request that was read last.
    pub form: Form,
    first: u64,
    slots: VecDeque<Option<BytesMut>>,
    /// Bytes of replies that wait for earlier ones.
    bytes: usize,
}

impl ReplyRing {
    /// Reserves a slot for a request that was just read.
    pub fn open(&mut self) -> ReplySlot {
        self.slots.push_back(None);
        ReplySlot { number: self.first + self.slots.len() as u64 - 1, form: self.form }
    }

    /// Queues an immediate response behind earlier requests. Call it only while some of those are unanswered.
    pub fn push(&mut self, response: BytesMut) {
        self.bytes += response.len();
        self.slots.push_back(Some(response));
    }

    /// The number of outstanding requests and of responses queued behind them.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether everything is answered.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Bytes of replies that wait for earlier ones.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Encodes a response with `write`. It is appended to `out` once all earlier responses have been.
    pub(crate) fn reply(&mut self, slot: ReplySlot, out: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
        let at = usize::try_from(slot.number.wrapping_sub(self.first)).unwrap_or(usize::MAX);
        let Some(entry) = self.slots.get_mut(at) else { return };
        debug_assert!(entry.is_none(), "a request is answered once");
        if at > 0 {
            let mut response = BytesMut::new();
            write(&mut response);
            self.bytes += response.len();
            *entry = Some(response);
            return;
        }
        write(out);
        self.slots.pop_front();
        self.first += 1;
        while let Some(response) = self.slots.pop_front_if(|response| response.is_some()).flatten() {
            self.first += 1;
            self.bytes -= response.len();
            out.extend_from_slice(&response);
        }
    }

    /// Drops all queued and future responses, because the client no longer reads them.
    pub fn clear(&mut self) {
        self.first += self.slots.len() as u64;
        self.slots.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(ring: &mut ReplyRing, out: &mut BytesMut, slot: ReplySlot, text: &str) {
        ring.reply(slot, out, |out| out.extend_from_slice(text.as_bytes()));
    }

    #[test]
    fn answers_leave_in_the_order_of_their_requests() {
        let (mut ring, mut out) = (ReplyRing::default(), BytesMut::new());
        let slots = [ring.open(), ring.open(), ring.open()];
        ring.push(BytesMut::from("3 "));
        reply(&mut ring, &mut out, slots[2], "2 ");
        assert_eq!((&out[..], ring.len(), ring.bytes()), (&b""[..], 4, 4));
        reply(&mut ring, &mut out, slots[0], "0 ");
        assert_eq!(&out[..], b"0 ");
        reply(&mut ring, &mut out, slots[1], "1 ");
        assert_eq!((&out[..], ring.is_empty(), ring.bytes()), (&b"0 1 2 3 "[..], true, 0));
    }

    #[test]
    fn answers_that_nobody_reads_are_dropped() {
        let (mut ring, mut out) = (ReplyRing::default(), BytesMut::new());
        let slots = [ring.open(), ring.open()];
        reply(&mut ring, &mut out, slots[1], "x");
        ring.clear();
        reply(&mut ring, &mut out, slots[0], "y");
        let next = ring.open();
        reply(&mut ring, &mut out, next, "z");
        assert_eq!((&out[..], ring.is_empty(), ring.bytes()), (&b"z"[..], true, 0));
    }
}
