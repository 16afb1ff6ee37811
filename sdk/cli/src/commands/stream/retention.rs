//! Says what a lower retention limit will remove, and asks first.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_control::{Cleanup, Retention, Stream, StreamPatch, StreamView};
use felix_process::input::show_seconds;
use felix_sdk_client::Log;
use felix_sdk_tools::api::Api;
use felix_sdk_tools::connect::connect;
use felix_sdk_tools::failure::{Failure, Outcome};
use felix_sdk_tools::output::show_bytes;
use felix_sdk_tools::runtime::{each_shard, on_runtime};
use felix_sdk_tools::settings::Settings;
use felix_sdk_tools::shard_size::{total_bytes, wait_for_history};
use tokio::time::Instant;

use super::stats::{COUNTED_BYTES_MAX, HISTORY_WAIT};
use crate::commands::Context;
use crate::commands::loss::{self, confirm_loss};

/// The change does not need brokers, so it does not wait long for their metrics.
const MEASURE_WAIT: Duration = Duration::from_secs(2);

/// What lies beyond the new limits.
#[derive(Clone, Copy, Default)]
struct Excess {
    records: u64,
    bytes: u64,
    /// An estimate of the records in `bytes`.
    records_by_size: u64,
}

/// Asks for confirmation, unless `yes`, if `patch` makes compaction or retention delete more records.
pub fn review(context: &Context, api: &Api, held: &StreamView, patch: &StreamPatch, yes: bool) -> Outcome {
    let (name, lower) = (held.stream.stream.as_str(), lowered(held, patch));
    if patch.cleanup.is_some_and(|new| new.policy.compacts()) && !held.stream.cleanup.policy.compacts() {
        let summary = "permanently remove every record that a later one with the same key supersedes";
        let total = loss::in_stream(&context.settings, api, name);
        let count = format!("only compaction can count those; in the whole stream, {total}");
        confirm_loss(&format!("{summary} from `{name}`, even if it is delayed or unread ({count})"), yes)?;
    }
    if patch.cleanup.is_some_and(|new| compacts_sooner(held.stream.cleanup, new)) {
        confirm_loss(&format!("remove the superseded records or the tombstones of `{name}` sooner"), yes)?;
    }
    if lower == Retention::default() {
        return Ok(());
    }
    confirm_loss(&summary(name, lower, excess(&context.settings, &held.stream, lower, MEASURE_WAIT)?), yes)
}

/// What `limits` would remove from `stream` now, unless that is certainly nothing.
pub(super) fn removal(
    settings: &Settings,
    stream: &Stream,
    limits: Retention,
    wait: Duration,
) -> Outcome<Option<String>> {
    let excess = excess(settings, stream, limits, wait)?;
    let removes = excess.is_none_or(|excess| excess.records > 0 || excess.bytes > 0);
    Ok(removes.then(|| summary(&stream.stream, limits, excess)))
}

/// `None` if the brokers do not report it within `wait`.
fn excess(
    settings: &Settings,
    stream: &Stream,
    limits: Retention,
    wait: Duration,
) -> Outcome<Option<Excess>> {
    on_runtime(async {
        let measured = tokio::time::timeout(wait, async {
            let client = connect(settings).await?;
            let excess = measure(&client.log(stream.stream.as_str())?, stream.shards, limits).await;
            client.close().await;
            excess
        });
        Ok(measured.await.ok().and_then(Result::ok))
    })
}

/// Whether a time for which a compacted stream promises to keep records falls.
fn compacts_sooner(old: Cleanup, new: Cleanup) -> bool {
    let times =
        |of: Cleanup| (of.tombstone_retention_ms.unwrap_or(Cleanup::DAY_MS), of.min_lag_ms.unwrap_or(0));
    let (old_times, new_times) = (times(old), times(new));
    old.policy.compacts() && new.policy.compacts() && (new_times.0 < old_times.0 || new_times.1 < old_times.1)
}

/// The limits that fall. With a tier, local limits only move records to the store.
fn lowered(held: &StreamView, patch: &StreamPatch) -> Retention {
    let defaults = held.default_retention.unwrap_or_default();
    let (old, new) = match (held.stream.tier.as_ref().filter(|tier| !tier.stopped), &patch.tier) {
        (None, None) => {
            let new = patch.retention.unwrap_or(held.stream.retention);
            let new = patch.cleanup.unwrap_or(held.stream.cleanup).active(new);
            (held.stream.active_retention().effective(defaults), new.effective(defaults))
        }
        (Some(_), None) => return Retention::default(),
        (old, Some(new)) => {
            let old = old.map_or(held.stream.active_retention().effective(defaults), |tier| tier.retention);
            (old.finite(), new.retention.finite())
        }
    };
    let falls = |old: Option<u64>, new: Option<u64>| new.filter(|new| old.is_none_or(|old| *new < old));
    Retention {
        max_age_seconds: falls(old.max_age_seconds, new.max_age_seconds),
        max_size_bytes: falls(old.max_size_bytes, new.max_size_bytes),
    }
}

async fn measure(log: &Log, shards: u32, limits: Retention) -> Outcome<Excess> {
    let deadline = Instant::now() + HISTORY_WAIT;
    let all = each_shard(0..shards, async |shard| {
        let stats = wait_for_history(log, shard, log.stats(shard).await?, deadline).await;
        let limit = limits.max_size_bytes.unwrap_or(u64::MAX);
        let Some((size, records_by_size)) = total_bytes(&stats).zip(loss::records_beyond(&stats, limit))
        else {
            return Err(Failure::other("a leader has not been able to read the history"));
        };
        let mut excess = Excess { records: 0, bytes: size.saturating_sub(limit), records_by_size };
        let age = limits.max_age_seconds.map(Duration::from_secs);
        if let Some(since) =
            age.and_then(|age| SystemTime::now().checked_sub(age)).filter(|at| *at > UNIX_EPOCH)
        {
            let old = stats.start..log.offset_since(shard, since).await?.max(stats.start);
            excess.records = match size <= COUNTED_BYTES_MAX {
                true => log.count(shard, old).await?,
                false => (old.end.get() - old.start.get()).min(stats.records),
            };
        }
        Ok(excess)
    });
    all.await.into_iter().try_fold(Excess::default(), |sum, of_shard| {
        of_shard.map(|excess| Excess {
            records: sum.records + excess.records,
            bytes: sum.bytes + excess.bytes,
            records_by_size: sum.records_by_size + excess.records_by_size,
        })
    })
}

fn summary(stream: &str, limits: Retention, excess: Option<Excess>) -> String {
    let now = |show: fn(Excess) -> String| {
        excess.map_or_else(
            || "no broker reported how much that is".to_owned(),
            |excess| format!("up to {} now", show(excess)),
        )
    };
    let age = limits.max_age_seconds.map(|age| {
        format!(
            "older than {} ({})",
            show_seconds(age),
            now(|excess| format!("{} record(s)", excess.records))
        )
    });
    let size = limits.max_size_bytes.map(|size| {
        let records =
            excess.map(|excess| format!(", about {} record(s)", excess.records_by_size)).unwrap_or_default();
        format!(
            "beyond a shard size of {} ({}{records})",
            show_bytes(size),
            now(|excess| show_bytes(excess.bytes))
        )
    });
    let rules: Vec<String> = age.into_iter().chain(size).collect();
    format!("permanently remove the records of `{stream}` that are {}", rules.join(" or "))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_a_limit_that_deletes_more_counts_as_lower() {
        let lowered_age = |mut held: Value, patch: Value| {
            let base = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "kind": "Stream", "shards": 1,
                "consistency": "Leader", "delivery": "AtLeastOnce", "durable": true});
            held.as_object_mut().unwrap().extend(base.as_object().unwrap().clone());
            lowered(&serde_json::from_value(held).unwrap(), &serde_json::from_value(patch).unwrap())
                .max_age_seconds
        };
        let age = |seconds: u64| json!({"max_age_seconds": seconds});
        let tier = |seconds| json!({"store": "x", "retention": age(seconds)});
        assert_eq!(lowered_age(json!({"retention": {}}), json!({"retention": age(7)})), Some(7));
        assert_eq!(lowered_age(json!({"retention": age(7)}), json!({"retention": age(8)})), None);
        assert_eq!(
            lowered_age(json!({"retention": age(7)}), json!({"retention": age(Retention::UNLIMITED)})),
            None
        );
        let with_default = json!({"retention": age(60), "default_retention": age(9)});
        assert_eq!(lowered_age(with_default, json!({"retention": {}})), Some(9));
        let tiered = json!({"retention": age(60), "tier": tier(600)});
        assert_eq!(lowered_age(tiered.clone(), json!({"retention": age(7)})), None);
        assert_eq!(lowered_age(json!({"retention": {}}), json!({"tier": tier(Retention::UNLIMITED)})), None);
        assert_eq!(lowered_age(tiered, json!({"tier": tier(70)})), Some(70));
        assert_eq!(lowered_age(json!({"retention": age(60)}), json!({"tier": tier(600)})), None);
    }
}
