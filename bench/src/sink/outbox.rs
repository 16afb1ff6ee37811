//! Responses that wait to be written to one stream. Scope: one per stream of a sink or an echo.

use bytes::{Bytes, BytesMut};
use felix_runtime::quic::{Quic, WriteState};

use super::serve::StreamKey;

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// New responses are appended here.
    pub out: BytesMut,
    /// The part that QUIC is taking.
    front: Bytes,
}

impl Outbox {
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.out.len() + self.front.len()
    }

    /// Writes as much as QUIC accepts. Responses for a closed stream are dropped.
    pub(crate) fn flush(&mut self, quic: &mut Quic, (key, stream): StreamKey) {
        while self.waiting_bytes() > 0 {
            if self.front.is_empty() {
                self.front = self.out.split().freeze();
            }
            match quic.write(key, stream, &mut self.front).state {
                WriteState::All => {}
                WriteState::Blocked => return,
                WriteState::Stopped(_) | WriteState::Gone => *self = Outbox::default(),
            }
        }
    }
}
