//! Cache and failover loads. They use the SDK, which finds leaders and retries. Scope: one job, on one thread.
//! Invariants: each connection has `inflight` workers, and each worker one operation in flight. A worker stops at its
//! first error, which counts as a refusal.

use std::cell::Cell;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;
use std::time::SystemTime;

use felix_sdk::{Bytes, Cache, Client, Publisher, shard_for};
use tokio::task::JoinSet;

use crate::load::sdk::{self, Run};
use crate::load::{DRAIN_DEADLINE, LoadError, LoadPlan};
use crate::measure::{Load, Outcome};
use crate::shape::Kind;

const CACHE_KEYS: u64 = 256;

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
    async fn prepare(kind: Kind, plan: &LoadPlan, client: &Client) -> Result<Operation, Failure> {
        let (name, shape) = (plan.target.stream.as_str(), &plan.shape);
        let value: Bytes = (0..shape.record_bytes).map(|index| index as u8).collect();
        if kind == Kind::Failover {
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
        Ok(if kind == Kind::CachePut { Operation::Put { cache, value } } else { Operation::Get { cache } })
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

pub(crate) fn run(kind: Kind, plan: &LoadPlan, start: SystemTime) -> Result<Load, LoadError> {
    sdk::block_on(async {
        let (mut clients, mut operations) = (Vec::new(), Vec::new());
        for _ in 0..plan.shape.connections {
            let client = sdk::connect(&plan.target).await?;
            operations
                .push(Arc::new(Operation::prepare(kind, plan, &client).await.map_err(LoadError::connect)?));
            clients.push(client);
        }
        tokio::time::sleep(crate::load::until(start)?).await;
        let (run, shared, mut workers) = (Run::start(plan), Rc::new(Shared::default()), JoinSet::new());
        for operation in (0..plan.shape.inflight).flat_map(|_| &operations) {
            workers.spawn_local(work(Rc::clone(&run), Arc::clone(operation), Rc::clone(&shared)));
        }
        let report = run.finish(&plan.name, workers, DRAIN_DEADLINE).await;
        for client in clients {
            client.close().await;
        }
        let (report, thirds) = (report?, shared.thirds.each_ref().map(Cell::get));
        let failover_batches = (kind == Kind::Failover).then_some(thirds);
        let outcome =
            Outcome { failover_batches, error: shared.error.take(), ..Outcome::of("here", &report) };
        Ok(Load { outcome, histograms: report.histograms })
    })
}

#[derive(Default)]
struct Shared {
    /// Operations that finished in each third of the window.
    thirds: [Cell<u64>; 3],
    /// The first error.
    error: Cell<Option<String>>,
}

async fn work(run: Rc<Run>, operation: Arc<Operation>, shared: Rc<Shared>) {
    let opens = run.clock.now() + run.shape.warmup();
    while !run.is_over() {
        let begun = run.clock.now();
        if let Err(error) = Arc::clone(&operation).perform(run.begin()).await {
            shared.error.set(shared.error.take().or_else(|| Some(error.to_string())));
            run.settle(None);
            return;
        }
        if run.settle(Some(begun)) {
            let third = 3.0 * run.clock.now().saturating_since(opens).as_secs_f64() / run.shape.duration_s;
            shared.thirds[(third as usize).min(2)].update(|count| count + 1);
        }
    }
}
