//! `streams/{name}/groups/{group}`: polling and inspecting a queue. Scope: per request.
//! Not here: settling (`claims`), dead letters and cancelling (`unclaimed`).

use std::sync::Arc;
use std::time::Duration;

use felix_sdk_client::internal::{KeptSettings, millis};
use felix_sdk_client::{Claim, Delivery, Group, Offset, Record, RequestError};
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use futures::{StreamExt, TryStreamExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::call::{Call, Reply};
use super::claims::{Ticket, scope};
use super::limits::POLL_WAIT_MAX;
use super::problem::Problem;
use super::queue::Queue;
use super::routes::NoQuery;
use super::streams::{StoredRecord, unix_ms};

/// Requests in flight to brokers for one HTTP request.
const AT_ONCE: usize = 64;
pub const DEAD_LETTERS_SHOWN: usize = 100;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PollQuery {
    /// The most records to claim; 1 by default.
    #[schemars(range(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    max: Option<u32>,
    /// How long to wait if there are no records; 0 by default.
    #[schemars(range(max = 20_000))]
    wait_ms: Option<u64>,
    /// How long the claims last, instead of the group's setting.
    #[schemars(range(min = 1))]
    visibility_ms: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
pub struct Jobs {
    records: Vec<Job>,
}

#[derive(Serialize, JsonSchema)]
struct Job {
    /// Pass it to `ack`, `nack`, `release`, `dead-letter` or `extend`, at any gateway.
    claim: String,
    /// Counted from 1.
    attempt: u32,
    /// If this attempt fails, the job becomes a dead letter.
    last_attempt: bool,
    /// Only for a last attempt that is not the first. If true, the previous attempt may have crashed its worker, so run no
    /// other job at the same time.
    #[serde(skip_serializing_if = "Option::is_none")]
    run_alone: Option<bool>,
    /// The same for every attempt. Give each of the job's writes its own deduplication id: this id, a colon and a name.
    id: String,
    #[serde(flatten)]
    stored: StoredRecord,
}

#[derive(Serialize, JsonSchema)]
pub struct GroupState {
    shards: Vec<ShardState>,
}

#[derive(Serialize, JsonSchema)]
struct ShardState {
    shard: u32,
    /// Records from the group's position to the end.
    lag: Option<u64>,
    /// Records that a poll could claim now.
    ready: Option<u64>,
    /// How long the oldest of them has been ready; 0 if there is none.
    oldest_ready_age_ms: Option<u64>,
    /// Records that are claimed.
    in_flight: Option<u64>,
    /// Records that are not due yet, including those that wait for a retry.
    delayed: Option<u64>,
    /// Records that wait for an earlier record with their key.
    blocked: Option<u64>,
    /// Records that were removed before the group finished them.
    lost_records: u64,
    dead_letters: usize,
    /// The offsets of the first 100.
    dead_letter_offsets: Vec<u64>,
}

pub async fn queue(call: &Call, visibility_ms: Option<u64>) -> Result<Arc<Queue>, Problem> {
    let caller = &call.admission.caller;
    let open = async || {
        let group = || caller.client.group(&call.name, &call.item);
        let keep = async || Ok(Arc::new(KeptSettings::new(group()?)));
        let settings = caller.handle(&call.name, call.item.clone(), keep).await?;
        let group = visibility_ms.map(Duration::from_millis).into_iter().fold(group()?, Group::visibility);
        Ok(Queue::open(group, settings).await?)
    };
    caller.handle(&call.name, format!("{}/{}", visibility_ms.unwrap_or(0), call.item), open).await
}

pub async fn poll(call: Call, query: PollQuery) -> Reply {
    let (max, wait) = (query.max.unwrap_or(1), Duration::from_millis(query.wait_ms.unwrap_or(0)));
    if !(1..=GROUP_POLL_RECORDS_MAX).contains(&max) {
        return Err(Problem::invalid(format!("`max` must be 1 to {GROUP_POLL_RECORDS_MAX}")));
    }
    if wait > POLL_WAIT_MAX {
        return Err(Problem::invalid(format!("`wait_ms` may be at most {}", POLL_WAIT_MAX.as_millis())));
    }
    if query.visibility_ms == Some(0) || !matches!(call.body.trim_ascii(), b"" | b"{}") {
        return Err(Problem::invalid(
            "a poll takes `max`, `wait_ms` and a `visibility_ms` above 0 in its query",
        ));
    }
    let (deadline, mut interrupt) = (Instant::now() + wait, call.admission.gateway.interrupt.clone());
    let mut queue = self::queue(&call, query.visibility_ms).await?;
    let mut claimed = queue.poll(max, deadline, interrupt.wait()).await;
    if claimed.as_ref().is_err_and(RequestError::is_stream_recreated) {
        let restored = queue.settings.restore().await;
        call.admission.caller.forget(&call.name);
        restored.inspect_err(|_| queue.settings.clear())?;
        queue = self::queue(&call, query.visibility_ms).await?;
        claimed = queue.poll(max, deadline, interrupt.wait()).await;
    }
    let (scope, claimed) = (scope(&call), claimed?);
    let suspects = queue.suspects(claimed.iter().map(|(delivery, _)| delivery.claim).collect()).await;
    let job = |(delivery, record): (Delivery, Record)| {
        let claim @ Claim { shard, offset, attempts, .. } = delivery.claim;
        let last_attempt = queue.group.is_last_attempt(claim);
        let (incarnation, token) = (queue.group.pinned_incarnation(), queue.take_token(claim));
        let appended_at_ms = unix_ms(delivery.appended_at);
        Job {
            claim: Ticket { incarnation, claim, token }.show(&scope),
            attempt: attempts,
            last_attempt,
            run_alone: (last_attempt && attempts > 1).then(|| suspects.contains(&claim)),
            id: delivery.id(&queue.group),
            stored: StoredRecord { shard, offset: Some(offset.get()), appended_at_ms, record },
        }
    };
    call.reply(&Jobs { records: claimed.into_iter().map(job).collect() })
}

/// Checks the length of a request's list.
pub fn check_count(field: &str, count: usize) -> Result<(), Problem> {
    if (1..=GROUP_POLL_RECORDS_MAX as usize).contains(&count) {
        Ok(())
    } else {
        Err(Problem::invalid(format!("`{field}` must have 1 to {GROUP_POLL_RECORDS_MAX} items")))
    }
}

/// Acts on every item, even if some fail. The problem then lists the result of each.
pub async fn each<I, T: Serialize, F: Future<Output = Result<T, Problem>>>(
    items: Vec<I>,
    act: impl FnMut(I) -> F,
) -> Result<Vec<T>, Problem> {
    Problem::collect(futures::stream::iter(items).map(act).buffered(AT_ONCE).collect().await)
}

pub async fn describe(call: Call, _: NoQuery) -> Reply {
    let group = &call.admission.caller.client.group(&call.name, &call.item)?;
    let state = |shard| async move {
        let status = group.status(shard).await?;
        let limit = if status.dead_letters.is_some() { DEAD_LETTERS_SHOWN } else { usize::MAX };
        let dead = group.dead_letter_details(shard, Offset(0), limit).await?;
        Ok::<_, RequestError>(ShardState {
            shard,
            lag: status.lag,
            ready: status.ready,
            oldest_ready_age_ms: status.oldest_ready_age.map(millis),
            in_flight: status.in_flight,
            delayed: status.delayed,
            blocked: status.blocked,
            lost_records: status.lost_records,
            dead_letters: status.dead_letters.map_or(dead.len(), |count| count as usize),
            dead_letter_offsets: dead
                .iter()
                .take(DEAD_LETTERS_SHOWN)
                .map(|letter| letter.offset.get())
                .collect(),
        })
    };
    let shards = futures::stream::iter(0..group.shard_count().await?).map(state).buffered(AT_ONCE);
    call.reply(&GroupState { shards: shards.try_collect().await? })
}
