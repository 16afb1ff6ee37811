//! A well-behaved client that runs alongside hostile ones. Scope: one publisher and one subscriber on connections of
//! their own.
//! Invariants: every record carries its number; the subscriber sees each number once and in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;

use super::cluster::{TENANT, TestCluster};
use super::{until, within};

/// Between two publishes.
const PACE: Duration = Duration::from_millis(2);
/// An ack latency that a busy machine does not explain.
const STARVED: Duration = Duration::from_secs(5);
/// The fewest records for a meaningful percentile.
const RECORDS_MIN: u64 = 200;

/// A background publisher and subscriber that must keep working throughout a test.
pub struct Good {
    stop: Arc<AtomicBool>,
    acked: Arc<AtomicU64>,
    publisher: JoinHandle<Vec<Duration>>,
    subscriber: JoinHandle<u64>,
}

impl Good {
    /// Begins to publish one acked record after the other to shard 0 of `stream`, and to read them.
    pub async fn start(cluster: &TestCluster, stream: &str) -> Good {
        let reader = cluster.client().await;
        let mut events = reader.events(&cluster.token, stream, 0, "latest").await;
        let writer = cluster.client().await;
        let mut line = writer.authed(TENANT, &cluster.token).await;
        let stop = Arc::new(AtomicBool::new(false));
        let acked = Arc::new(AtomicU64::new(0));
        let (name, stopped, count) = (stream.to_owned(), Arc::clone(&stop), Arc::clone(&acked));
        let publisher = tokio::spawn(async move {
            let mut took = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let began = Instant::now();
                let number = took.len() as u64;
                let ack = line.publish(&name, number + 1, &[&number.to_be_bytes()]).await;
                assert_eq!((ack.code, ack.request_id), (None, number + 1), "{ack:?}");
                took.push(began.elapsed());
                count.store(number, Ordering::Relaxed);
                tokio::time::sleep(PACE).await;
            }
            let last = line.publish(&name, took.len() as u64 + 1, &[b"last"]).await;
            assert_eq!(last.code, None);
            drop(writer);
            took
        });
        let subscriber = tokio::spawn(async move {
            let _connection = reader;
            let mut next = 0_u64;
            loop {
                for record in events.batch().await.1 {
                    if &record[..] == b"last" {
                        return next;
                    }
                    assert_eq!(&record[..], &next.to_be_bytes(), "once and in order");
                    next += 1;
                }
            }
        });
        Good { stop, acked, publisher, subscriber }
    }

    /// Stops the client once it has enough samples. Every acked record must have arrived.
    pub async fn stop(self) -> u64 {
        let enough = || self.acked.load(Ordering::Relaxed) >= RECORDS_MIN || self.publisher.is_finished();
        until("enough records", async || enough()).await;
        self.stop.store(true, Ordering::Relaxed);
        let mut took = within("the good publisher", self.publisher).await.expect("the good publisher");
        let records = within("the good subscriber", self.subscriber).await.expect("the good subscriber");
        assert_eq!(records, took.len() as u64, "every acked record arrived");
        took.sort();
        let p99 = took.get(took.len() * 99 / 100).copied().unwrap_or_default();
        assert!(p99 < STARVED, "the good publisher was starved: p99 {p99:?} over {records} records");
        records
    }
}
