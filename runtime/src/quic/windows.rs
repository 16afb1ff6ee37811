//! Grows send windows on long paths, within one memory budget. Scope: one per machine.
//! Owns: the bytes that each connection may hold beyond `send_window`.
//! Invariants: bytes stay charged until the transport has dropped them, so a peer that withholds acknowledgements cannot
//! exceed the budget; a connection gets at most half of what the others leave; unused bytes return at the next review.
//! Not here: writing (streams).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use quinn_proto::{Connection, SendStream, WriteError};

use super::event::ConnKey;
use super::machine::Quic;
use crate::clock::Tick;

/// More than a core can send. On a short path the congestion window can far exceed what is needed, and following it would
/// only lengthen the queues.
const BYTES_PER_MICROSECOND_MAX: u64 = 1_000;
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);

/// The connections whose send windows have grown.
#[derive(Default)]
pub(super) struct Windows {
    pub(super) grants: BTreeMap<ConnKey, Grant>,
    /// The sum of the grants' `charged_bytes`.
    charged_bytes: u64,
    next_review: Tick,
}

/// One connection's part of the budget.
#[derive(Default)]
pub(super) struct Grant {
    /// What is added to its window.
    bytes: u64,
    /// At least `bytes`. It is more while the connection holds what it wrote under a larger window.
    charged_bytes: u64,
    writes: Vec<Written>,
}

/// Bytes that the transport holds as long as `token` is shared. quinn-proto does not report how much it holds.
struct Written {
    token: Arc<()>,
    bytes: u64,
}

struct Tracked {
    chunk: Bytes,
    _token: Arc<()>,
}

impl AsRef<[u8]> for Tracked {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

impl Grant {
    /// Writes from the first chunk that is not empty, and returns the bytes accepted.
    pub(super) fn write(
        &mut self,
        sender: &mut SendStream<'_>,
        chunks: &mut [Bytes],
    ) -> Result<usize, WriteError> {
        let Some(chunk) = chunks.iter_mut().find(|chunk| !chunk.is_empty()) else { return Ok(0) };
        let token = Arc::new(());
        let tracked = Bytes::from_owner(Tracked { chunk: chunk.clone(), _token: Arc::clone(&token) });
        let written = sender.write_chunks(&mut [tracked])?.bytes;
        chunk.advance(written);
        if chunk.is_empty() {
            // An empty view would keep its buffer allocated.
            *chunk = Bytes::new();
        }
        self.writes.push(Written { token, bytes: written as u64 });
        Ok(written)
    }

    fn held_bytes(&mut self) -> u64 {
        self.writes.retain(|written| Arc::strong_count(&written.token) > 1);
        self.writes.iter().map(|written| written.bytes).sum()
    }
}

impl Quic {
    /// The bytes that a connection may hold unacknowledged.
    pub(super) fn send_window(&self, key: ConnKey) -> u64 {
        self.settings.send_window + self.windows.grants.get(&key).map_or(0, |grant| grant.bytes)
    }

    /// Grows the window of a connection whose write was blocked, as far as its path and the budget allow.
    pub(super) fn grow_window(&mut self, key: ConnKey) {
        // Writes to a peer that has stopped reading block too, and a larger window would not help them.
        let Some(conn) = self.conn_mut(key).filter(|conn| conn.has_written) else { return };
        conn.has_written = false;
        let wanted = useful_window(&conn.inner).saturating_sub(self.settings.send_window);
        let Windows { grants, charged_bytes, .. } = &mut self.windows;
        let (before, charged) = grants.get(&key).map_or((0, 0), |grant| (grant.bytes, grant.charged_bytes));
        let others = *charged_bytes - charged;
        let bytes = wanted.min(share(self.settings.send_window_budget, others));
        if bytes > before {
            let grant = grants.entry(key).or_default();
            (grant.bytes, grant.charged_bytes) = (bytes, charged.max(bytes));
            *charged_bytes = others + grant.charged_bytes;
            self.limit_writes(key, self.send_window(key));
            // Streams that this unblocks are announced by `Writable`.
            self.touch(key.slot);
        }
    }

    /// Takes back what connections do not use, and what exceeds their share.
    pub(super) fn review_windows(&mut self, now: Tick) {
        if self.windows.grants.is_empty() || now < self.windows.next_review {
            return;
        }
        let Windows { grants, charged_bytes, next_review } = &mut self.windows;
        *next_review = now + REVIEW_INTERVAL;
        grants.retain(|key, grant| {
            let others = *charged_bytes - grant.charged_bytes;
            grant.charged_bytes = grant.charged_bytes.min(grant.held_bytes());
            grant.bytes =
                grant.bytes.min(grant.charged_bytes).min(share(self.settings.send_window_budget, others));
            *charged_bytes = others + grant.charged_bytes;
            if let Some(conn) = self.slots[key.slot()].as_mut().filter(|conn| conn.key == *key) {
                conn.inner.set_send_window(self.settings.send_window + grant.bytes);
            }
            grant.charged_bytes > 0
        });
    }

    /// Makes writes block once the connection holds `bytes`.
    pub(super) fn limit_writes(&mut self, key: ConnKey, bytes: u64) {
        if let Some(conn) = self.conn_mut(key) {
            conn.inner.set_send_window(bytes);
        }
    }
}

/// Twice the congestion window, which doubles in a round trip and must stay full while a loss is repaired.
fn useful_window(conn: &Connection) -> u64 {
    let micros = u64::try_from(conn.min_rtt().as_micros()).unwrap_or(u64::MAX);
    conn.congestion_state().window().saturating_mul(2).min(micros.saturating_mul(BYTES_PER_MICROSECOND_MAX))
}

/// The most that one connection may have. Busy connections converge on equal parts, and one more part stays free.
fn share(budget: u64, charged_to_others: u64) -> u64 {
    budget.saturating_sub(charged_to_others) / 2
}
