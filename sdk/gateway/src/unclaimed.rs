//! `streams/{name}/groups/{group}/...`: the routes for jobs that no worker holds, which are named by shard and offset.
//! Scope: per request.

use std::sync::OnceLock;

use axum::http::StatusCode;
use felix_sdk_client::{CancelOutcome, Group, Offset, RequestError};
use felix_wire::limits::GROUP_POLL_RECORDS_MAX;
use felix_wire::text::excerpt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::call::{Call, JSON, Reply, encode};
use super::claims::{Settled, Settlement};
use super::groups::{DEAD_LETTERS_SHOWN, check_count, each};
use super::problem::Problem;
use super::routes::NoQuery;
use super::streams::unix_ms;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListQuery {
    /// The most dead letters in a page; 100 by default.
    #[schemars(range(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    limit: Option<usize>,
    /// Continue after a page.
    cursor: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct DeadLetters {
    /// By shard and offset.
    dead_letters: Vec<DeadLetter>,
    /// Where the next page starts. The last page has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

#[derive(Serialize, JsonSchema)]
struct DeadLetter {
    shard: u32,
    offset: u64,
    /// Why the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// Milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Chosen {
    #[schemars(length(min = 1, max = GROUP_POLL_RECORDS_MAX))]
    records: Vec<Location>,
}

/// Other fields are ignored, so a dead letter or the result of a publish will do.
#[derive(Deserialize, JsonSchema)]
struct Location {
    shard: u32,
    offset: u64,
}

#[derive(Serialize, JsonSchema)]
pub struct Cancellations {
    /// One for each record, in order.
    results: Vec<Cancellation>,
}

#[derive(Serialize, JsonSchema)]
struct Cancellation {
    /// False if the job had already been acknowledged, dead-lettered, cancelled or removed.
    cancelled: bool,
}

pub async fn dead_letters(call: Call, query: ListQuery) -> Reply {
    let limit = query.limit.unwrap_or(DEAD_LETTERS_SHOWN);
    if !(1..=GROUP_POLL_RECORDS_MAX as usize).contains(&limit) {
        return Err(Problem::invalid(format!("`limit` must be 1 to {GROUP_POLL_RECORDS_MAX}")));
    }
    let cursor = query.cursor.as_deref().unwrap_or("0/0");
    let invalid = || Problem::invalid(format!("`{}` is not a cursor of this list", excerpt(cursor)));
    let start = cursor.split_once('/').and_then(|(shard, offset)| {
        Some(Location { shard: shard.parse().ok()?, offset: offset.parse().ok()? })
    });
    let group = call.admission.caller.client.group(&call.name, &call.item)?;
    let shards = group.shard_count().await?;
    let start = start.filter(|start| start.shard < shards).ok_or_else(invalid)?;
    let mut found = Vec::new();
    for shard in start.shard..shards {
        let from = Offset(if shard == start.shard { start.offset } else { 0 });
        // One more than a page shows where the next page starts.
        found.extend(group.dead_letter_details(shard, from, limit + 1 - found.len()).await?);
        if found.len() > limit {
            break;
        }
    }
    let cursor = found.get(limit).map(|next| format!("{}/{}", next.shard, next.offset));
    let dead_letters = found.into_iter().take(limit).map(|letter| DeadLetter {
        shard: letter.shard,
        offset: letter.offset.get(),
        reason: letter.reason,
        failed_at_ms: unix_ms(letter.failed_at),
        attempts: letter.attempts,
    });
    call.reply_to_read(JSON, encode(&DeadLetters { dead_letters: dead_letters.collect(), cursor }))
}

fn chosen(call: &Call) -> Result<(Group, Vec<Location>), Problem> {
    let Chosen { records } = call.json()?;
    check_count("records", records.len())?;
    Ok((call.admission.caller.client.group(&call.name, &call.item)?, records))
}

pub async fn redrive(call: Call, _: NoQuery) -> Reply {
    let (ref group, records) = chosen(&call)?;
    let act = |Location { shard, offset }| async move {
        group.redrive(shard, Offset(offset)).await?;
        Ok(Settlement::default())
    };
    call.reply(&Settled { results: each(records, act).await? })
}

pub async fn discard(call: Call, _: NoQuery) -> Reply {
    let (ref group, records) = chosen(&call)?;
    let act = |Location { shard, offset }| async move {
        group.discard(shard, Offset(offset)).await?;
        Ok(Settlement::default())
    };
    call.reply(&Settled { results: each(records, act).await? })
}

pub async fn cancel(call: Call, _: NoQuery) -> Reply {
    let (ref group, records) = chosen(&call)?;
    // Finding that a group does not exist takes a request to every shard, so it is not repeated for every record.
    let not_found = &OnceLock::<RequestError>::new();
    let act = |Location { shard, offset }| async move {
        let outcome = match not_found.get() {
            Some(error) => Err(error.clone()),
            None => group.cancel(shard, Offset(offset)).await,
        };
        if let Some(error) = outcome.as_ref().err().filter(|error| error.is_not_found()) {
            not_found.get_or_init(|| error.clone());
        }
        match outcome? {
            CancelOutcome::Claimed => {
                let message = format!("a worker has claimed {shard}/{offset}, so it was not cancelled");
                Err(Problem::new(StatusCode::CONFLICT, "claimed", message))
            }
            outcome => Ok(Cancellation { cancelled: outcome == CancelOutcome::Cancelled }),
        }
    };
    call.reply(&Cancellations { results: each(records, act).await? })
}
