//! Runs every workload at once. Each works in rounds that complete only when all of its shards respond.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use felix_sdk::{RequestError, RetryClass};
use tokio::task::JoinHandle;

use super::cluster::{Cluster, STREAMS, until, within};
use super::{keys, streams};

/// Between rounds and between retries, so that the brokers get their share of a small machine.
pub const PACE: Duration = Duration::from_millis(20);

/// A workload's loop condition.
#[derive(Clone, Default)]
pub struct Rounds {
    started: Arc<AtomicU64>,
    stopped: Arc<AtomicBool>,
}

impl Rounds {
    /// The number of the next round, or `None` when it is time for the final checks.
    pub async fn next(&self) -> Option<u64> {
        tokio::time::sleep(PACE).await;
        (!self.stopped.load(Ordering::Relaxed)).then(|| self.started.fetch_add(1, Ordering::Relaxed))
    }
}

struct Workload {
    name: &'static str,
    rounds: Rounds,
    task: JoinHandle<()>,
}

/// The running workloads. A workload panics when it sees a violation.
pub struct Load(Vec<Workload>);

impl Load {
    /// Uses one client per seed broker, so that every fault hits some client's only seed.
    pub async fn start(cluster: &Cluster) -> Load {
        let clients = [cluster.client(0).await, cluster.client(1).await, cluster.client(2).await];
        let client = |seed: usize| clients[seed].clone();
        let [idempotent, plain, jobs, commits] = STREAMS;
        let mut load = Load(Vec::new());
        load.add(idempotent, |rounds| streams::records(client(0), idempotent, true, rounds));
        load.add(plain, |rounds| streams::records(client(1), plain, false, rounds));
        load.add(jobs, |rounds| streams::groups(client(2), jobs, rounds));
        load.add(commits, |rounds| streams::commits(client(0), commits, rounds));
        load.add("watch", |rounds| keys::watch(client(1), rounds));
        load.add("registers", |rounds| keys::registers(clients.clone(), rounds));
        load.advance("the start").await;
        load
    }

    /// Waits until every workload has begun and completed a round.
    pub async fn advance(&self, after: &str) {
        let started = |workload: &Workload| workload.rounds.started.load(Ordering::Relaxed);
        let before: Vec<u64> = self.0.iter().map(started).collect();
        let since = std::time::Instant::now();
        for (workload, before) in self.0.iter().zip(before) {
            let what = format!("the workload `{}` after {after}", workload.name);
            until(&what, async || started(workload) >= before + 2 || workload.task.is_finished()).await;
            assert!(!workload.task.is_finished(), "{what} failed");
        }
        println!("every workload completed a round {:.1?} after {after}", since.elapsed());
    }

    /// Stops the workloads, which then check their histories.
    pub async fn check(self) {
        self.advance("the last fault").await;
        self.0.iter().for_each(|workload| workload.rounds.stopped.store(true, Ordering::Relaxed));
        for workload in self.0 {
            within(workload.name, workload.task).await.unwrap();
        }
    }

    fn add<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &'static str,
        run: impl FnOnce(Rounds) -> F,
    ) {
        let rounds = Rounds::default();
        self.0.push(Workload { name, task: tokio::spawn(run(rounds.clone())), rounds });
    }
}

/// Repeats a request through an outage that outlasts the SDK's own retries.
pub async fn retry<T, F: Future<Output = Result<T, RequestError>>>(mut request: impl FnMut() -> F) -> T {
    loop {
        match request().await {
            Ok(response) => return response,
            Err(error) => assert_ne!(error.retry_class(), RetryClass::Fatal, "{error}"),
        }
        tokio::time::sleep(PACE).await;
    }
}
