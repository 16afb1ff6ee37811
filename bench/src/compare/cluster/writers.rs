//! SDK load with one record in flight per shard, read back afterwards. Scope: one round.
//! Invariants: only the SDK retries, so any publish error fails the round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use felix_sdk::{Bytes, Client, PublishError, Publisher, Start, shard_for};
use tokio::task::JoinSet;

use super::brokers::{Brokers, STREAM};
use super::{DEADLINE, Error, wait_for};

const RECORD_BYTES: usize = 256;

/// One shard's progress, shared with its task.
#[derive(Default)]
struct Writer {
    shard: u32,
    key: Bytes,
    acked: AtomicU64,
    stop: AtomicBool,
    killed: OnceLock<Instant>,
    /// From the kill to the first ack of a record that was sent after it.
    pause: OnceLock<Duration>,
    slowest_ack_us: AtomicU64,
}

impl Writer {
    /// Publishes at least one record, then continues until stopped.
    async fn run(self: Arc<Self>, publisher: Publisher) -> Result<(), PublishError> {
        loop {
            let (killed, sent) = (self.killed.get(), Instant::now());
            publisher.send(record(self.shard, self.acked.load(Relaxed)), self.key.clone()).await?.await?;
            self.acked.fetch_add(1, Relaxed);
            self.slowest_ack_us.fetch_max(sent.elapsed().as_micros() as u64, Relaxed);
            if let Some(killed) = killed {
                self.pause.get_or_init(|| killed.elapsed());
            }
            if self.stop.load(Relaxed) {
                return Ok(());
            }
        }
    }
}

/// Every tenth shard gets a record only at the start and from [`Writers::wake_idle`].
pub(crate) fn is_idle(shard: u32) -> bool {
    shard % 10 == 9
}

fn record(shard: u32, number: u64) -> Vec<u8> {
    (u128::from(shard) << 64 | u128::from(number)).to_be_bytes().repeat(RECORD_BYTES / size_of::<u128>())
}

pub(crate) struct Writers {
    publisher: Publisher,
    by_shard: Vec<Arc<Writer>>,
    tasks: JoinSet<Result<(), PublishError>>,
}

impl Writers {
    /// Returns once every shard has acknowledged a record.
    pub(crate) fn start(brokers: &Brokers) -> Result<Writers, Error> {
        let layout = brokers.runtime.block_on(brokers.client.stream_shards(STREAM))?;
        let publisher = brokers.runtime.block_on(brokers.client.publisher(STREAM).open())?;
        let mut keys = BTreeMap::new();
        for key in (0_u64..).map(|number| Bytes::from(number.to_string())) {
            if keys.len() == layout.shards as usize {
                break;
            }
            keys.insert(shard_for(Some(&key), layout.shards, layout.mapping).get(), key);
        }
        let writer = |(shard, key)| Writer { shard, key, stop: is_idle(shard).into(), ..Writer::default() };
        let by_shard = keys.into_iter().map(writer).map(Arc::new).collect();
        let mut writers = Writers { publisher, by_shard, tasks: JoinSet::new() };
        writers.spawn(brokers, |_| true);
        writers.wait_all("the first ack of every shard", |writer| writer.acked.load(Relaxed) > 0)?;
        Ok(writers)
    }

    /// Counts acks per second for `window`.
    pub(crate) fn rate(&self, window: Duration) -> f64 {
        let acked = || self.by_shard.iter().map(|writer| writer.acked.load(Relaxed)).sum::<u64>();
        let (before, started) = (acked(), Instant::now());
        std::thread::sleep(window);
        (acked() - before) as f64 / started.elapsed().as_secs_f64()
    }

    /// Starts timing each shard's pause. Call it right after the kill.
    pub(crate) fn mark_kill(&self) {
        let now = Instant::now();
        for writer in &self.by_shard {
            writer.killed.get_or_init(|| now);
        }
    }

    /// The longest wait for an ack since the last call, in seconds, by shard.
    pub(crate) fn take_slowest(&self) -> Vec<f64> {
        self.by_shard.iter().map(|writer| writer.slowest_ack_us.swap(0, Relaxed) as f64 / 1e6).collect()
    }

    pub(crate) fn wake_idle(&mut self, brokers: &Brokers) {
        self.spawn(brokers, is_idle);
    }

    /// Waits for every shard to resume, and returns the pauses in seconds, by shard.
    pub(crate) fn pauses(&mut self) -> Result<Vec<f64>, Error> {
        self.wait_all("every shard to resume", |writer| writer.pause.get().is_some())?;
        Ok(self.by_shard.iter().filter_map(|writer| writer.pause.get()).map(Duration::as_secs_f64).collect())
    }

    /// Stops publishing and checks that every acknowledged record is stored once, in order and intact.
    pub(crate) fn verify(mut self, brokers: &Brokers) -> Result<(), Error> {
        self.by_shard.iter().for_each(|writer| writer.stop.store(true, Relaxed));
        brokers.runtime.block_on(async {
            self.join().await?;
            // One more record per shard exposes a duplicate of the previous one.
            self.spawn(brokers, |_| true);
            self.join().await?;
            self.read_back(&brokers.client).await
        })
    }

    fn spawn(&mut self, brokers: &Brokers, selected: fn(u32) -> bool) {
        for writer in self.by_shard.iter().filter(|writer| selected(writer.shard)) {
            self.tasks.spawn_on(Arc::clone(writer).run(self.publisher.clone()), brokers.runtime.handle());
        }
    }

    async fn join(&mut self) -> Result<(), Error> {
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }

    fn wait_all(&mut self, what: &'static str, ready: fn(&Writer) -> bool) -> Result<(), Error> {
        wait_for(what, || {
            while let Some(ended) = self.tasks.try_join_next() {
                ended??;
            }
            Ok(self.by_shard.iter().all(|writer| ready(writer)))
        })
    }

    async fn read_back(&self, client: &Client) -> Result<(), Error> {
        let mut unread: Vec<_> = self.by_shard.iter().map(|writer| 0..writer.acked.load(Relaxed)).collect();
        let mut events = client.subscribe(STREAM).from(Start::Earliest).open().await?;
        for missing in (1..=unread.iter().map(|numbers| numbers.end).sum::<u64>()).rev() {
            let Ok(Some(event)) = tokio::time::timeout(DEADLINE, events.next()).await else {
                return Err(Error::Unclean(format!("{missing} acknowledged records are missing")));
            };
            let event = event?;
            let number = unread.get_mut(event.shard as usize).and_then(Iterator::next);
            if number.is_none_or(|number| event.payload != record(event.shard, number)) {
                let reason = format!("shard {} lost, repeated or changed a record", event.shard);
                return Err(Error::Unclean(reason));
            }
        }
        Ok(())
    }
}
