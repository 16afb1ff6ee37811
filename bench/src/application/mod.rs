//! Loads that behave like applications: keyed records of varied sizes, through a client library with its defaults.
//! Scope: one run, on one thread.
//! Invariants: Felix and JetStream get the same records in the same way; subscribers check every key's order and bytes.
//! Not here: the two clients (`felix`, `jetstream`), publishing to live subscribers (`live`).

mod felix;
mod jetstream;
mod live;
mod records;

use std::cell::RefCell;
use std::time::{Duration, Instant, SystemTime};

use felix_runtime::Clock;
use felix_sdk::Compression;
use futures::TryStreamExt;
use futures::future::{LocalBoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until, timeout};

use self::records::Records;
pub(crate) use self::records::read_payloads;
use crate::load::window::{Sent, Window};
use crate::load::{LoadError, LoadPlan, sdk};
use crate::measure::{Load, Outcome};
use crate::shape::{Kind, System};

/// A stream that will be read is filled with this many bytes, or for `FILL_FACTOR` times as long as the trial's load lasts.
const STORED_BYTES: usize = 256 << 20;
/// Each lap over the records creates new consumers. A system that writes slowly must not spend the window on that.
const FILL_FACTOR: u32 = 5;
const FILL_TIME_MAX: Duration = Duration::from_secs(20);
const FIRST_RECORD_MAX: Duration = Duration::from_secs(60);
const FILL_IN_FLIGHT: usize = 8_192;
const WRONG_RECORD: &str = "a subscriber got a record that is damaged, or is not the next of its key";
const NO_RECORD: &str = "no reader got a record within a minute";
const ENDED: &str = "the server ended a subscription or consumer";

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;
type Ack = LocalBoxFuture<'static, Result<()>>;

/// The settings that only application cells have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Application {
    /// The number of different keys.
    pub key_count: u32,
    /// How many consumer groups each work through all records.
    pub groups: u32,
    pub ordered: bool,
    /// Each record is published in a request of its own.
    pub unbatched: bool,
    /// The stream's setting, which the publishers follow.
    #[serde(default)]
    pub compression: Compression,
}

impl Default for Application {
    fn default() -> Application {
        Application {
            key_count: 10_000,
            groups: 1,
            ordered: false,
            unbatched: false,
            compression: Compression::None,
        }
    }
}

/// What a load host needs for an application cell, besides the shape.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Workload {
    pub settings: Application,
    pub replicas: u32,
    /// The user's records; without any, they are generated.
    pub payloads: Vec<String>,
}

/// A system under test, through its client library.
trait Client {
    type Subscription;

    /// Queues the record with this number, once the library has room for it.
    async fn send(&self, number: u64) -> Result<Ack>;
    /// Subscribes to every shard from its start, on a new connection.
    async fn subscribe(&self) -> Result<Self::Subscription>;
    /// Passes each key and payload to `each`, until that returns false.
    async fn read(
        subscription: Self::Subscription,
        each: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()>;
    /// Acknowledges records in a new group and passes their sizes to `each`, until that returns false.
    async fn consume(&self, group: &str, each: impl FnMut(usize) -> bool) -> Result<()>;
}

/// What the parts of a run share.
struct Run<'a> {
    kind: Kind,
    plan: &'a LoadPlan,
    settings: Application,
    replicas: u32,
    records: Records,
    clock: Clock,
}

/// Runs the load of an application cell on the calling thread.
///
/// # Errors
/// A request failed, or a subscriber got a wrong record.
pub(crate) fn run(
    system: System,
    kind: Kind,
    plan: &LoadPlan,
    workload: Workload,
    start: SystemTime,
) -> Result<Load, LoadError> {
    let Workload { settings, replicas, payloads } = workload;
    let records = Records::new(payloads, plan.shape.record_bytes, settings.key_count.max(1));
    let run = Run { kind, plan, settings, replicas, records, clock: Clock::start() };
    let load = async {
        match system {
            System::Nats => run.measure(jetstream::JetStream::open(&run).await?, start).await,
            _ => run.measure(felix::Felix::open(&run).await?, start).await,
        }
    };
    sdk::block_on(async { load.await.map_err(|error| LoadError::Application(error.to_string())) })
}

impl Run<'_> {
    async fn measure(&self, client: impl Client, start: SystemTime) -> Result<Load> {
        sleep(start.duration_since(SystemTime::now()).unwrap_or_default()).await;
        if self.kind == Kind::Live {
            return live::measure(self, &client).await;
        }
        let stored = self.fill(&client).await?;
        let (window, has_read) = (self.new_window(), Notify::new());
        let readers =
            if self.kind == Kind::Replay { self.plan.shape.subscribers.max(1) } else { self.settings.groups };
        // The warm-up begins with the first record, because creating replicated consumers can outlast it.
        let timed = async {
            timeout(FIRST_RECORD_MAX, has_read.notified()).await.map_err(|_| NO_RECORD)?;
            window.swap(&self.new_window());
            self.time(&window).await;
            Result::<()>::Ok(())
        };
        let reads = (0..readers).map(|reader| self.reread(&client, reader, stored, &window, &has_read));
        tokio::select! {
            timed = timed => timed?,
            read = try_join_all(reads) => drop(read?),
        }
        self.result(&window.borrow(), stored)
    }

    /// Returns the number of records that it stored.
    async fn fill(&self, client: &impl Client) -> Result<u64> {
        let deadline = Instant::now()
            + (FILL_FACTOR * (self.plan.shape.warmup() + self.plan.shape.duration())).min(FILL_TIME_MAX);
        let (mut stored, mut bytes, mut acks) = (0, 0, FuturesUnordered::new());
        while bytes < STORED_BYTES && Instant::now() < deadline {
            acks.push(client.send(stored).await?);
            bytes += self.records.payload(stored).len();
            stored += 1;
            if acks.len() == FILL_IN_FLIGHT {
                acks.try_next().await?;
            }
        }
        acks.try_collect().await.map(|()| stored)
    }

    /// Reads the `stored` records over and over.
    async fn reread<C: Client>(
        &self,
        client: &C,
        reader: u32,
        stored: u64,
        window: &RefCell<Window>,
        has_read: &Notify,
    ) -> Result<()> {
        for lap in 0..u64::MAX {
            let mut seen = 0;
            let mut count = |bytes: usize| {
                let mut window = window.borrow_mut();
                if window.is_open() {
                    window.batches += 1;
                    window.payload_bytes += bytes as u64;
                }
                if seen == 0 {
                    has_read.notify_one();
                }
                seen += 1;
                seen < stored
            };
            if self.kind == Kind::Replay {
                let mut check = self.records.checker();
                C::read(client.subscribe().await?, |key, payload| {
                    Ok(check(key, payload).map(|_| count(payload.len())).ok_or(WRONG_RECORD)?)
                })
                .await?;
            } else {
                client.consume(&format!("bench-{reader}-{lap}"), count).await?;
            }
        }
        Ok(())
    }

    fn new_window(&self) -> RefCell<Window> {
        let LoadPlan { shape, target, .. } = self.plan;
        RefCell::new(Window::new(self.clock.now(), shape, target.server_pid))
    }

    /// Opens the window, and returns once it has closed.
    async fn time(&self, window: &RefCell<Window>) {
        let next_change = || window.borrow().next_change();
        while let Some(change) = next_change() {
            sleep_until(self.clock.instant(change).into()).await;
            window.borrow_mut().advance(self.clock.now());
        }
    }

    fn result(&self, window: &Window, sent: u64) -> Result<Load> {
        let report =
            window.report(&self.plan.name, &self.plan.shape, Sent { batches: sent, ..Sent::default() })?;
        Ok(Load { outcome: Outcome::of("here", &report), histograms: report.histograms })
    }
}
