//! Counts what a command is about to discard, and says so first.
//! Invariants: counting never fails a command, and waits at most `COUNT_WAIT` for each source; a missing metric is
//! reported as unknown, never as zero.

use std::sync::mpsc;
use std::time::Duration;

use felix_control::{ClusterLoad, ResourceKind, StreamLoad};
use felix_sdk_client::ShardStats;
use felix_sdk_tools::api::encode;
use felix_sdk_tools::connect::connect;
use felix_sdk_tools::runtime::{each_shard, on_runtime};
use felix_sdk_tools::settings::{Settings, spare_pipe};
use felix_sdk_tools::shard_size::total_bytes;

use super::{Api, Failure, Outcome, confirm, remark};

const COUNT_WAIT: Duration = Duration::from_secs(1);

/// Like `confirm`, but with `yes` it still prints `action`.
pub(super) fn confirm_loss(action: &str, yes: bool) -> Outcome {
    if yes {
        remark(&format!("warning: this will {action}"));
    }
    confirm(action, yes)
}

/// Stands in for a metric.
pub(super) fn unknown(why: &str) -> String {
    format!("number unknown: {why}")
}

/// Reads from the control plane, and gives up after `COUNT_WAIT`.
pub(super) fn read_briefly<T: Send + 'static>(
    api: &Api,
    read: impl FnOnce(&Api) -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    spare_pipe(api.token())?;
    let api = api.clone();
    wait_briefly("the control plane", move |result| drop(result.send(read(&api))))
}

/// The current metrics of every shard of a stream. It reads no records.
pub(super) fn shard_stats(settings: &Settings, stream: &str) -> Outcome<Vec<ShardStats>> {
    spare_pipe(settings.token().ok())?;
    let (settings, stream) = (settings.clone(), stream.to_owned());
    wait_briefly("a broker", move |result| {
        let request = async {
            let client = connect(&settings).await?;
            let log = client.log(stream.as_str())?;
            let stats = each_shard(0..log.shard_count().await?, async |shard| Ok(log.stats(shard).await?));
            drop(result.send(stats.await.into_iter().collect()));
            client.close().await;
            Ok(())
        };
        // The timeout ends the retries, whose messages would disturb the prompt.
        if let Err(failure) =
            on_runtime(async { tokio::time::timeout(COUNT_WAIT, request).await.unwrap_or(Ok(())) })
        {
            drop(result.send(Err(failure)));
        }
    })
}

/// How many records a stream has, according to its leaders or else to the control plane.
pub(super) fn in_stream(settings: &Settings, api: &Api, stream: &str) -> String {
    match shard_stats(settings, stream) {
        Ok(shards) => format!("up to {} record(s)", shards.iter().map(|stats| stats.records).sum::<u64>()),
        Err(_) => {
            let path = [settings.tenant().unwrap_or_default(), settings.namespace(), stream];
            reported(api, &path, Some(ResourceKind::Stream))
        }
    }
}

/// What brokers last reported under `path`: a tenant, a namespace or, with `kind`, one stream or cache.
pub(super) fn reported(api: &Api, path: &[&str], kind: Option<ResourceKind>) -> String {
    let filters = ["tenant", "namespace", "name"].into_iter().zip(path);
    let filters: Vec<_> = filters.map(|(filter, value)| format!("{filter}={}", encode(value))).collect();
    let query = format!("top={}&{}", u32::MAX, filters.join("&"));
    let mut load: ClusterLoad =
        match read_briefly(api, move |api| api.query(&["v1", "cluster", "load"], &query)) {
            Ok(load) => load,
            Err(failure) => return unknown(&failure.message),
        };
    load.streams.retain(|stream| kind.is_none_or(|kind| stream.kind == kind));
    match (kind, load.brokers) {
        (Some(_), _) if load.streams.is_empty() => unknown("the control plane lists no shards of it"),
        (None, None) => format!("{}; this counts only what the token may manage", total(&load.streams)),
        _ => total(&load.streams),
    }
}

/// About how many of a shard's records lie outside its newest `kept_bytes`, if all have the same size.
/// `None` if the size of its history is unknown.
pub(super) fn records_beyond(stats: &ShardStats, kept_bytes: u64) -> Option<u64> {
    let size = total_bytes(stats)?;
    let records = u128::from(stats.records) * u128::from(size.saturating_sub(kept_bytes));
    Some(u64::try_from(records.div_ceil(u128::from(size.max(1)))).unwrap_or(u64::MAX))
}

fn total(loads: &[StreamLoad]) -> String {
    let count = |kind, unit: &str| {
        let items = loads.iter().filter(|load| load.kind == kind).filter_map(|load| load.items);
        Some(format!("{} {unit}", items.reduce(u64::saturating_add)?))
    };
    let counts = [
        count(ResourceKind::Stream, "record(s)"),
        count(ResourceKind::Cache, "key(s), not counting counters,"),
    ];
    let counts = counts.into_iter().flatten().collect::<Vec<_>>().join(" and ");
    let silent: u64 = loads.iter().map(|load| u64::from(load.unreachable_shards)).sum();
    match (counts.is_empty(), silent) {
        (true, 0) => "no records".to_owned(),
        (true, _) => unknown(&format!("no broker reports its {silent} shard(s)")),
        (false, 0) => format!("{counts} at the last report"),
        (false, _) => format!("{counts} plus those of {silent} shard(s) that no broker reports"),
    }
}

/// Runs `request` on a thread, and returns the first result that it sends within `COUNT_WAIT`.
fn wait_briefly<T: Send + 'static>(
    source: &str,
    request: impl FnOnce(mpsc::Sender<Outcome<T>>) + Send + 'static,
) -> Outcome<T> {
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new()
        .spawn(move || request(sender))
        .map_err(|error| Failure::other(error.to_string()))?;
    let late = |_| Failure::other(format!("{source} did not respond within {} s", COUNT_WAIT.as_secs()));
    receiver.recv_timeout(COUNT_WAIT).map_err(late)?
}
