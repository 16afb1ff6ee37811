//! The unanswered batches of a stream of bundles, without any I/O. Scope: per stream.
//! Owns: their share of the broker's window, the order of each shard's responses, and when the next bundle is due.
//! Invariants: a shard gets its responses in the order of its batches; how long a shard gathers records depends only on
//! its own ack latency, never on another shard's.
//! Not here: which records form a batch (`queue`), the stream itself (`driver::bundler`).

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use felix_wire::client::bundle::BundleWindow;
use felix_wire::id::RequestId;
use tokio::time::Instant;

use crate::limits::{GATHER_BYTES, GATHER_TIME, PRODUCER_BATCHES_MAX};
use crate::publish::queue::{Load, UnexpectedReply};
use crate::publish::response::Response;

/// One shard may use this fraction of the window.
const SHARES: usize = 16;
/// A request id on the wire has the shard above these bits, and the queue's own request id in them.
const REQUEST_BITS: u32 = 44;
/// A publisher that sends this many records while it waits for an ack gains from gathering them.
const BUSY_RECORDS: u64 = 64;
/// Timers are too coarse for a shorter wait.
const GATHER_MIN: Duration = Duration::from_millis(1);
/// A shard whose oldest batch has been unanswered for this long counts as stalled.
const STALLED_AFTER: Duration = Duration::from_millis(100);

/// The most that one shard may have unanswered on a stream with this window.
pub(crate) fn share(window: BundleWindow) -> Load {
    Load {
        batches: (window.batches as usize / SHARES).clamp(1, PRODUCER_BATCHES_MAX as usize),
        bytes: (window.bytes as usize / SHARES).min(GATHER_BYTES),
    }
}

pub(crate) struct Window {
    limit: Load,
    used: Load,
    /// Indexed by shard.
    shards: Vec<Shard>,
    records_sent: u64,
    /// When the last batch was sent.
    sent_at: Instant,
}

#[derive(Default)]
struct Shard {
    unanswered: VecDeque<Sent>,
    /// How long after the stream's last bundle this shard's records may wait for the next.
    gathers_for: Duration,
}

struct Sent {
    request: RequestId,
    bytes: usize,
    at: Instant,
    /// `Window::records_sent` before it.
    records_before: u64,
    /// A response that came before that of an earlier batch.
    early: Option<Box<Response>>,
}

impl Window {
    pub(crate) fn new(window: BundleWindow, shards: u32, now: Instant) -> Self {
        Self {
            limit: Load { batches: window.batches.max(1) as usize, bytes: window.bytes as usize },
            used: Load::default(),
            shards: (0..shards).map(|_| Shard::default()).collect(),
            records_sent: 0,
            sent_at: now,
        }
    }

    /// Whether another batch of at most `bytes` bytes fits.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.used.batches < self.limit.batches && self.used.bytes + bytes <= self.limit.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.used.batches == 0
    }

    /// Whether stalled shards hold half of the window, so that the others need another stream.
    pub(crate) fn is_clogged(&self, now: Instant) -> bool {
        let is_stalled =
            |shard: &&Shard| shard.unanswered.front().is_some_and(|sent| now >= sent.at + STALLED_AFTER);
        let stalled = || self.shards.iter().filter(is_stalled).flat_map(|shard| &shard.unanswered);
        2 * stalled().count() >= self.limit.batches
            || 2 * stalled().map(|sent| sent.bytes).sum::<usize>() >= self.limit.bytes
    }

    /// When a new record for `shard` must be sent. It leaves earlier if another shard's records do.
    pub(crate) fn due(&self, shard: u32) -> Instant {
        self.sent_at + self.shards[shard as usize].gathers_for
    }

    /// Counts a batch, and returns its request id on the wire. A shard's requests must be consecutive.
    pub(crate) fn send(
        &mut self,
        shard: u32,
        request: RequestId,
        records: u32,
        bytes: usize,
        now: Instant,
    ) -> RequestId {
        let sent = Sent { request, bytes, at: now, records_before: self.records_sent, early: None };
        self.shards[shard as usize].unanswered.push_back(sent);
        self.used = Load { batches: self.used.batches + 1, bytes: self.used.bytes + bytes };
        self.records_sent += u64::from(records);
        self.sent_at = now;
        RequestId(u64::from(shard) << REQUEST_BITS | request.get() & ((1 << REQUEST_BITS) - 1))
    }

    /// Takes a response from the wire. If it is the shard's next, returns it with the shard and the queue's request id.
    /// [`Window::take_early`] then returns those that waited for it.
    ///
    /// # Errors No unanswered batch has that request id.
    pub(crate) fn handle_response(
        &mut self,
        response: Response,
        now: Instant,
    ) -> Result<Option<(u32, Response)>, UnexpectedReply> {
        let id = response.request;
        let shard = (id.get() >> REQUEST_BITS) as u32;
        let found = self.shards.get_mut(shard as usize).and_then(|state| {
            let position =
                id.get().wrapping_sub(state.unanswered.front()?.request.get()) & ((1 << REQUEST_BITS) - 1);
            Some((position, state.unanswered.get_mut(usize::try_from(position).ok()?)?))
        });
        match found {
            Some((0, _)) => Ok(self.complete(shard, response, now).map(|response| (shard, response))),
            Some((_, Sent { early: early @ None, .. })) => {
                *early = Some(Box::new(response));
                Ok(None)
            }
            _ => Err(UnexpectedReply::NotOwed(id)),
        }
    }

    /// The response to the shard's oldest batch, if it has already come.
    pub(crate) fn take_early(&mut self, shard: u32, now: Instant) -> Option<Response> {
        let response = self.shards[shard as usize].unanswered.front_mut()?.early.take()?;
        self.complete(shard, *response, now)
    }

    fn complete(&mut self, shard: u32, mut response: Response, now: Instant) -> Option<Response> {
        let state = &mut self.shards[shard as usize];
        let sent = state.unanswered.pop_front()?;
        self.used = Load { batches: self.used.batches - 1, bytes: self.used.bytes - sent.bytes };
        // About two bundles are then in flight, so the broker stays busy while the next one fills.
        let wait = ((now - sent.at) / 2).min(GATHER_TIME);
        let is_busy = self.records_sent - sent.records_before >= BUSY_RECORDS;
        state.gathers_for = if is_busy && wait >= GATHER_MIN { wait } else { Duration::ZERO };
        response.request = sent.request;
        response.leader.iter_mut().for_each(|leader| leader.shard = shard);
        Some(response)
    }
}
