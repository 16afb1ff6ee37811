//! `streams/{name}/groups/{group}`: polling, settling and inspecting a queue. Scope: per request.
//! Invariants: a claim's text has all that is needed to settle it, including the stream's incarnation.

use std::sync::Arc;
use std::time::Duration;

use felix_sdk_client::{Claim, Delivery, Group, Offset, Record, RequestError};
use felix_wire::id::Incarnation;
use felix_wire::input::excerpt;
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use felix_wire::routing::key_hash;
use futures::{StreamExt, TryStreamExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::call::{Call, Reply};
use super::limits::POLL_WAIT_MAX;
use super::problem::Problem;
use super::queue::Queue;
use super::routes::NoQuery;
use super::streams::{StoredRecord, unix_ms};

/// Requests in flight to brokers for one HTTP request.
const AT_ONCE: usize = 64;
const DEAD_LETTERS_SHOWN: usize = 100;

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
    /// Pass it to `ack`, `nack` or `extend`, at any gateway.
    claim: String,
    /// Counted from 1.
    attempt: u32,
    /// The same for every attempt. Give each of the job's writes its own `Idempotency-Key`: this id, a colon and a name.
    id: String,
    #[serde(flatten)]
    stored: StoredRecord,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ack {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    claims: Vec<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Nack {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    claims: Vec<String>,
    /// How long to wait before the next attempt, instead of the group's backoff.
    delay_ms: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Extend {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    claims: Vec<String>,
    /// How long the claims should last from now.
    visibility_ms: u64,
}

#[derive(Serialize, JsonSchema)]
pub struct Settled {
    /// One for each claim, in order.
    results: Vec<Settlement>,
}

#[derive(Default, Serialize, JsonSchema)]
struct Settlement {
    /// After `extend`, how long the claim lasts. Brokers cap it.
    #[serde(skip_serializing_if = "Option::is_none")]
    visibility_ms: Option<u64>,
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
    /// Records that were removed before the group finished them.
    lost_records: u64,
    dead_letters: usize,
    /// The offsets of the first 100.
    dead_letter_offsets: Vec<u64>,
}

async fn queue(call: &Call, visibility_ms: Option<u64>) -> Result<Arc<Queue>, Problem> {
    let caller = &call.seat.caller;
    let open = async || {
        let group = caller.client.group(&call.name, &call.item)?;
        Ok(Queue::open(visibility_ms.map(Duration::from_millis).into_iter().fold(group, Group::visibility))
            .await?)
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
    let (deadline, mut interrupt) = (Instant::now() + wait, call.seat.gateway.interrupt.clone());
    let mut queue = self::queue(&call, query.visibility_ms).await?;
    let mut claimed = queue.poll(max, deadline, interrupt.wait()).await;
    if claimed.as_ref().is_err_and(RequestError::is_stream_recreated) {
        call.seat.caller.forget(&call.name);
        queue = self::queue(&call, query.visibility_ms).await?;
        claimed = queue.poll(max, deadline, interrupt.wait()).await;
    }
    let incarnation = queue.group.pinned_incarnation().map(|own| own.0.to_string()).unwrap_or_default();
    let scope = scope(&call);
    let job = |(delivery, record): (Delivery, Record)| {
        let Claim { shard, offset, attempts, .. } = delivery.claim;
        let appended_at_ms = unix_ms(delivery.appended_at);
        Job {
            claim: format!("{scope}{incarnation}:{shard}/{offset}/{attempts}"),
            attempt: attempts,
            id: delivery.id(&queue.group),
            stored: StoredRecord { shard, offset: Some(offset.get()), appended_at_ms, record },
        }
    };
    call.reply(&Jobs { records: claimed?.into_iter().map(job).collect() })
}

/// How the claims of a group start. Brokers know a claim only by its offset, so they cannot detect a mix-up.
fn scope(call: &Call) -> String {
    let names = [call.name.namespace(), call.name.stream(), &call.item].join("/");
    format!("{:08x}:", key_hash(names.as_bytes()) as u32)
}

/// A claim, and a handle for the incarnation that it is from.
struct Held {
    group: Group,
    claim: Claim,
}

async fn held(call: &Call, claims: &[String]) -> Result<Vec<Held>, Problem> {
    if !(1..=GROUP_POLL_RECORDS_MAX as usize).contains(&claims.len()) {
        return Err(Problem::invalid(format!("`claims` must have 1 to {GROUP_POLL_RECORDS_MAX} items")));
    }
    let (queue, scope) = (queue(call, None).await?, scope(call));
    let parse = |text: &str| {
        let (incarnation, claim) = text.strip_prefix(&scope)?.split_once(':')?;
        let [shard, offset, attempts] = claim.split('/').collect::<Vec<_>>()[..] else { return None };
        let incarnation =
            if incarnation.is_empty() { None } else { Some(Incarnation(incarnation.parse().ok()?)) };
        let (shard, offset, attempts) = (shard.parse().ok()?, offset.parse().ok()?, attempts.parse().ok()?);
        let claim = Claim { shard, offset: Offset(offset), attempts, lease: None };
        Some(Held { group: queue.group.pinned_to(incarnation), claim })
    };
    let invalid = |text: &str| Problem::invalid(format!("`{}` is not a claim of this group", excerpt(text)));
    claims.iter().map(|text| parse(text).ok_or_else(|| invalid(text))).collect()
}

async fn settle<F: Future<Output = Result<Settlement, RequestError>>>(
    call: &Call,
    claims: &[String],
    act: impl FnMut(Held) -> F,
) -> Reply {
    let results = futures::stream::iter(held(call, claims).await?).map(act).buffered(AT_ONCE);
    call.reply(&Settled { results: Problem::collect(results.err_into().collect().await)? })
}

pub async fn ack(call: Call, _: NoQuery) -> Reply {
    let Ack { claims } = call.json()?;
    settle(&call, &claims, async |own: Held| own.group.ack(own.claim).await.map(|()| Settlement::default()))
        .await
}

pub async fn nack(call: Call, _: NoQuery) -> Reply {
    let Nack { claims, delay_ms } = call.json()?;
    let delay = delay_ms.map(Duration::from_millis);
    let act =
        |own: Held| async move { own.group.nack(own.claim, delay).await.map(|()| Settlement::default()) };
    settle(&call, &claims, act).await
}

pub async fn extend(call: Call, _: NoQuery) -> Reply {
    let Extend { claims, visibility_ms } = call.json()?;
    let act = |own: Held| async move {
        let granted = own.group.extend(own.claim, Duration::from_millis(visibility_ms)).await?;
        Ok(Settlement { visibility_ms: granted.as_millis().try_into().ok() })
    };
    settle(&call, &claims, act).await
}

pub async fn describe(call: Call, _: NoQuery) -> Reply {
    let group = &call.seat.caller.client.group(&call.name, &call.item)?;
    let state = |shard| async move {
        let (status, dead) = (group.status(shard).await?, group.dead_letters(shard).await?);
        Ok::<_, RequestError>(ShardState {
            shard,
            lag: status.lag,
            lost_records: status.lost_records,
            dead_letters: dead.len(),
            dead_letter_offsets: dead.into_iter().take(DEAD_LETTERS_SHOWN).map(Offset::get).collect(),
        })
    };
    let shards = futures::stream::iter(0..group.shard_count().await?).map(state).buffered(AT_ONCE);
    call.reply(&GroupState { shards: shards.try_collect().await? })
}
