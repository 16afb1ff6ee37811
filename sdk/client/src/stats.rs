//! What a client has done since it connected. Scope: one per client, and one `Sends` per publisher.
//! Invariants: totals never fall; a send touches only its own publisher's counters, so publishers on different threads do
//! not contend.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::Client;

/// The result of [`Client::stats`]. Except for the first three, the fields are totals since the client connected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ClientStats {
    /// Live connections, over all brokers and cores.
    pub connections: usize,
    /// The longest round-trip time of those connections, as QUIC estimates it.
    pub round_trip: Option<Duration>,
    /// Records that publishers have queued or sent, and that await an ack.
    pub records_pending: u64,
    /// Records that publishers accepted. With [`AckMode::None`](crate::AckMode::None) they count only here.
    pub records_sent: u64,
    /// Records that were acknowledged, including duplicates.
    pub records_acked: u64,
    /// Records that failed and were not written.
    pub records_failed: u64,
    /// Records that failed but may have been written.
    pub records_unknown: u64,
    /// Records that subscriptions, polls and paged reads received, including those that are still buffered.
    pub records_received: u64,
    /// Requests to caches, counters, groups and logs, without their retries.
    pub requests: u64,
    /// Requests that ended with an error.
    pub requests_failed: u64,
    /// Failed attempts that were retried; see [`ClientBuilder::on_retry`](crate::ClientBuilder::on_retry).
    pub retries: u64,
    /// Connections that were opened or joined, including the first.
    pub connections_opened: u64,
    /// UDP payload bytes sent. On a [shared](crate::SharedClient) connection, this and the next two fields include the
    /// traffic of other identities.
    pub bytes_sent: u64,
    /// UDP payload bytes received.
    pub bytes_received: u64,
    /// Sent packets that QUIC declared lost.
    pub packets_lost: u64,
}

impl Client {
    /// Returns the counters of this client and its clones, without contacting a broker.
    ///
    /// ```no_run
    /// # fn example(client: felix_sdk_client::Client) {
    /// let stats = client.stats();
    /// println!("{} acked, {} pending, {} retries", stats.records_acked, stats.records_pending, stats.retries);
    /// # }
    /// ```
    pub fn stats(&self) -> ClientStats {
        let links = self.shared.live_links();
        links.iter().for_each(|link| link.count_traffic());
        let stats = &self.shared.identity.stats;
        ClientStats {
            connections: links.len(),
            round_trip: links.iter().map(|link| link.round_trip()).max(),
            records_received: stats.records_received.get(),
            requests: stats.requests.get(),
            requests_failed: stats.requests_failed.get(),
            retries: stats.retries.get(),
            connections_opened: stats.connections_opened.get(),
            bytes_sent: stats.bytes_sent.get(),
            bytes_received: stats.bytes_received.get(),
            packets_lost: stats.packets_lost.get(),
            ..stats.publishers.lock().unwrap_or_else(PoisonError::into_inner).totals()
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// The counters behind [`ClientStats`].
#[derive(Default)]
pub(crate) struct Stats {
    pub(crate) records_received: Counter,
    pub(crate) requests: Counter,
    pub(crate) requests_failed: Counter,
    pub(crate) retries: Counter,
    pub(crate) connections_opened: Counter,
    pub(crate) bytes_sent: Counter,
    pub(crate) bytes_received: Counter,
    pub(crate) packets_lost: Counter,
    publishers: Mutex<Publishers>,
}

impl Stats {
    /// The counters for a new publisher.
    pub(crate) fn add_publisher(&self, is_acked: bool) -> Arc<Sends> {
        let publishers = &mut *self.publishers.lock().unwrap_or_else(PoisonError::into_inner);
        if publishers.open.len() == publishers.open.capacity() {
            let ended = publishers.open.extract_if(.., |sends| Arc::get_mut(sends).is_some());
            ended.for_each(|sends| sends.add_to(&mut publishers.ended));
            publishers.open.reserve(publishers.open.len());
        }
        let sends = Arc::new(Sends { is_acked, ..Sends::default() });
        publishers.open.push(sends.clone());
        sends
    }
}

#[derive(Default)]
struct Publishers {
    open: Vec<Arc<Sends>>,
    ended: ClientStats,
}

impl Publishers {
    fn totals(&self) -> ClientStats {
        let mut totals = self.ended;
        self.open.iter().for_each(|sends| sends.add_to(&mut totals));
        totals
    }
}

/// The records of one publisher.
#[derive(Debug, Default)]
pub(crate) struct Sends {
    is_acked: bool,
    pub(crate) sent: Counter,
    pub(crate) acked: Counter,
    pub(crate) failed: Counter,
    pub(crate) unknown: Counter,
}

impl Sends {
    fn add_to(&self, totals: &mut ClientStats) {
        let [acked, failed, unknown, sent] =
            [&self.acked, &self.failed, &self.unknown, &self.sent].map(Counter::get);
        totals.records_sent += sent;
        totals.records_acked += acked;
        totals.records_failed += failed;
        totals.records_unknown += unknown;
        if self.is_acked {
            totals.records_pending += sent.saturating_sub(acked + failed + unknown);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_publisher_that_has_ended_keeps_its_counts_but_not_its_memory() {
        let stats = Stats::default();
        let open = stats.add_publisher(true);
        open.sent.add(3);
        open.unknown.add(1);
        (0..1_000).for_each(|_| stats.add_publisher(false).sent.add(1));
        let publishers = stats.publishers.lock().unwrap();
        let totals = publishers.totals();
        assert_eq!((totals.records_sent, totals.records_pending, totals.records_unknown), (1_003, 2, 1));
        assert!(publishers.open.len() <= 8);
    }
}
