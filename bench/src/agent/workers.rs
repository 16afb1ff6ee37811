//! Cache and failover loads. They use the SDK, which finds leaders and retries. Scope: one job, on one thread.
//! Invariants: each connection has `inflight` workers, and each worker one operation in flight. A worker stops at its
//! first error, which counts as a refusal.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use felix_runtime::Clock;
use felix_sdk::{Bytes, Cache, Client, Publisher, shard_for};
use tokio::task::JoinSet;

use super::talk::Job;
use crate::campaign::Kind;
use crate::campaign::result::Outcome;
use crate::load::LoadError;
use crate::load::window::Window;
use crate::measure::Histograms;
use crate::peers::report::{Sent, count, of_window};

const CACHE_KEYS: u64 = 256;
/// How long operations may stay in flight after the window.
const SETTLE_DEADLINE: Duration = Duration::from_secs(30);

type Failure = Box<dyn Error + Send + Sync>;

/// The operation that a connection's workers repeat.
enum Operation {
    /// Has one key for each shard.
    Publish {
        publisher: Publisher,
        keys: Vec<Bytes>,
        batch: Vec<Bytes>,
    },
    Put {
        cache: Cache,
        value: Bytes,
    },
    Get {
        cache: Cache,
    },
}

impl Operation {
    async fn prepare(job: &Job, client: &Client) -> Result<Operation, Failure> {
        let (name, shape) = (job.stream.as_str(), &job.shape);
        let value: Bytes = (0..shape.record_bytes).map(|index| index as u8).collect();
        if job.kind == Kind::Failover {
            let publisher = client.publisher(name).open().await?;
            let layout = client.stream_shards(name).await?;
            let key_for = |shard| {
                let mut keys = (0_u64..).map(|number| Bytes::from(number.to_string()));
                keys.find(|key| shard_for(Some(key), layout.shards, layout.mapping).get() == shard)
            };
            let keys = (0..layout.shards).filter_map(key_for).collect();
            return Ok(Operation::Publish {
                publisher,
                keys,
                batch: vec![value; shape.batch_records as usize],
            });
        }
        let put = Arc::new(Operation::Put { cache: client.cache(name)?, value: value.clone() });
        let fills: JoinSet<_> = (0..CACHE_KEYS).map(|key| Arc::clone(&put).perform(key)).collect();
        fills.join_all().await.into_iter().collect::<Result<(), _>>()?;
        let cache = client.cache(name)?;
        Ok(if job.kind == Kind::CachePut {
            Operation::Put { cache, value }
        } else {
            Operation::Get { cache }
        })
    }

    async fn perform(self: Arc<Self>, number: u64) -> Result<(), Failure> {
        let cache_key = || (number % CACHE_KEYS).to_string();
        match &*self {
            Operation::Publish { publisher, keys, batch } => {
                let key = keys[number as usize % keys.len()].clone();
                publisher.send_batch(batch.clone(), key).await?.await?;
            }
            Operation::Put { cache, value } => cache.put(&cache_key(), value.clone(), None).await?,
            Operation::Get { cache } => {
                cache.get(&cache_key()).await?.ok_or("the cache lost a key")?;
            }
        }
        Ok(())
    }
}

pub fn run(
    job: &Job,
    start: Option<SystemTime>,
    server_pid: Option<u32>,
) -> Result<(Outcome, Histograms), LoadError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut connections = Vec::new();
        for _ in 0..job.shape.connections {
            connections.push(connect(job).await.map_err(|error| LoadError::Connect(error.to_string()))?);
        }
        let lead = start.and_then(|start| start.duration_since(SystemTime::now()).ok());
        tokio::time::sleep(lead.unwrap_or_default()).await;
        let operations: Vec<_> = connections.iter().map(|(_, operation)| Arc::clone(operation)).collect();
        let measured = measure(job, &operations, server_pid).await;
        for (client, _) in connections {
            client.close().await;
        }
        measured
    })
}

async fn connect(job: &Job) -> Result<(Client, Arc<Operation>), Failure> {
    let builder = Client::builder()
        .broker(job.address.to_string())
        .ca_pem(job.roots.as_str())
        .server_name(&job.server_name)
        .token(&job.token)
        .tenant(&job.tenant)
        .namespace(&job.namespace);
    let others = job.routing.brokers.iter().filter(|(_, address)| *address != job.address);
    let client =
        others.fold(builder, |builder, (_, address)| builder.broker(address.to_string())).connect().await?;
    let operation = Operation::prepare(job, &client).await?;
    Ok((client, Arc::new(operation)))
}

async fn measure(
    job: &Job,
    operations: &[Arc<Operation>],
    server_pid: Option<u32>,
) -> Result<(Outcome, Histograms), LoadError> {
    let (shape, clock) = (&job.shape, Clock::start());
    let opens = clock.now() + shape.warmup();
    let gives_up = opens + shape.duration() + SETTLE_DEADLINE;
    let mut window = Window::new(clock.now(), shape.warmup(), shape.duration(), server_pid);
    let (mut sent, mut thirds) = (Sent::default(), [0; 3]);
    let mut idle: Vec<_> = (0..shape.inflight).flat_map(|_| operations.iter().cloned()).collect();
    let mut in_flight = JoinSet::new();
    loop {
        let over = window.advance(clock.now());
        if over && (in_flight.is_empty() || clock.now() >= gives_up) {
            break;
        }
        for operation in idle.drain(..).filter(|_| !over) {
            let (begun, performed) = (Instant::now(), Arc::clone(&operation).perform(sent.batches));
            in_flight.spawn(async move { performed.await.map(|()| (operation, begun.elapsed())) });
            sent.batches += 1;
        }
        let wait = window.next_change().unwrap_or(gives_up).saturating_since(clock.now());
        let finished = tokio::select! {
            Some(finished) = in_flight.join_next() => finished.unwrap_or_else(|error| Err(error.into())),
            () = tokio::time::sleep(wait) => continue,
        };
        match finished {
            Ok((operation, latency)) => {
                count(&mut window, shape.batch_bytes(), latency);
                let third = 3.0 * clock.now().saturating_since(opens).as_secs_f64() / shape.duration_s;
                thirds[(third as usize).min(2)] += u64::from(window.is_open());
                idle.push(operation);
            }
            Err(error) => {
                if sent.refused == 0 {
                    eprintln!("felix-bench: {}: {error}", shape.name);
                }
                sent.refused += 1;
            }
        }
    }
    sent.unanswered = in_flight.len() as u64;
    let report = of_window(&shape.name, shape, &window, sent)
        .ok_or(LoadError::TimedOut { what: "the steady window", waited_s: 0 })?;
    let failover_batches = (job.kind == Kind::Failover).then_some(thirds);
    Ok((Outcome { failover_batches, ..Outcome::of("here", &report) }, report.histograms))
}
