//! Runs the asynchronous parts of a command. Scope: functions.

use std::ops::Range;

use futures::{FutureExt, StreamExt};
use tokio::runtime::{Builder, Runtime};

use crate::failure::{Failure, Outcome};

/// Shards that have a request in flight at once.
pub(crate) const SHARDS_AT_ONCE: usize = 256;

/// Runs `request` for several shards concurrently, and returns the results in shard order.
pub async fn each_shard<T>(shards: Range<u32>, request: impl AsyncFn(u32) -> T) -> Vec<T> {
    let requests = futures::stream::iter(shards).map(async |shard| (shard, request(shard).await));
    let mut results: Vec<_> = requests.buffer_unordered(SHARDS_AT_ONCE).collect().await;
    results.sort_by_key(|(shard, _)| *shard);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Runs a command that talks to brokers. Its own thread is not one of the runtime's, so it may block.
pub fn on_runtime<T>(command: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    on_threads(2, command)
}

/// Like [`on_runtime`], with a thread for each CPU, up to `threads_max`.
pub fn on_threads<T>(threads_max: usize, command: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    let runtime = runtime(threads_max)?;
    // Boxed, so that tokio's code is not compiled again for every command.
    let outcome = runtime.block_on(command.boxed_local());
    // A thread that reads standard input ends with the process.
    runtime.shutdown_background();
    outcome
}

fn runtime(threads_max: usize) -> Outcome<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(std::thread::available_parallelism().map_or(1, |cpus| cpus.get().min(threads_max)))
        .enable_all()
        .build()
        .map_err(|error| Failure::other(error.to_string()))
}
