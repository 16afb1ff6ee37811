//! Counts the copied records that the source still holds and the destination has lost. Scope: functions.
//! Invariants: the destination is read before the source, so records that both remove meanwhile are not lost. Records past the
//! source's retention age do not count, and neither does what the destination removes after its promotion.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_sdk_client::ShardStats;
use felix_sdk_tools::shard_size::total_bytes;
use felix_wire::id::Offset;

use super::checkpoint::origin;
use super::link::{End, Link};
use super::locate::locate;
use super::side::SOURCE;
use super::state::State;
use super::{Kind, Outcome, each, step};

/// Records that expire this soon count as expired, because clocks differ and a comparison takes time.
const EXPIRY_MARGIN_SECONDS: u64 = 5;
const ATTEMPTS_MAX: u32 = 3;

pub fn describe(records: u64) -> String {
    format!(
        "the destination has lost {records} records that the source still holds; to copy them again, delete the destination \
         and run `felix bridge resume`"
    )
}

pub fn describe_promoted(records: u64) -> String {
    format!(
        "the destination has lost {records} records after they were copied; keep the source if you need them"
    )
}

/// Counts the losses among the records that the source appended since a time.
pub async fn count(link: &Link, state: &State, since: Option<SystemTime>) -> Outcome<u64> {
    let since = since.max(expiry(&link.source).await?);
    let count_shard = async |shard| {
        let oldest = oldest_copy(&link.destination, state, shard).await?;
        let removed = held_before(&link.source, shard, oldest, since).await?;
        if state.promotion.as_ref().is_some_and(|promotion| promotion.finished) {
            return Ok(removed);
        }
        let from = first_offset(&link.source, shard, since).await?.max(oldest);
        Ok(removed + count_gaps(link, state, shard, from).await?)
    };
    let counts =
        each(0..link.shared_shards(), async |shard| retrying(async || count_shard(shard).await).await);
    Ok(counts.await?.iter().sum())
}

/// Counts only what retention and trims have removed, which never takes reading a whole log.
pub async fn count_removed(link: &Link, state: &State) -> Outcome<u64> {
    let oldest = oldest_copies(&link.destination, state).await?;
    if oldest.iter().all(|offset| *offset == 0) {
        return Ok(0);
    }
    let since = expiry(&link.source).await?;
    let count_shard = async |(shard, oldest)| held_before(&link.source, shard, oldest, since).await;
    Ok(each((0..).zip(oldest), count_shard).await?.iter().sum())
}

/// For each shard, the source offset below which the destination has removed its copies.
pub async fn oldest_copies(destination: &End, state: &State) -> Outcome<Vec<u64>> {
    let find = async |shard| retrying(async || oldest_copy(destination, state, shard).await).await;
    each(0..destination.stream.open_shards(), find).await
}

async fn oldest_copy(destination: &End, state: &State, shard: u32) -> Outcome<u64> {
    if let Some(promotion) = state.promotion.as_ref().filter(|promotion| !promotion.oldest_copies.is_empty())
    {
        return Ok(promotion.oldest_copies.get(shard as usize).copied().unwrap_or(0));
    }
    let (stats, end) = (destination.stats(shard, 0).await?, state.checkpoint(shard));
    let start = stats.start.0;
    // A leader that has not read its store reports 0 as the start, so only a read can confirm that.
    if start == 0 && total_bytes(&stats).is_some() {
        return Ok(0);
    }
    // The first record is a copy, unless an operator has accepted foreign records.
    for max_records in [Some(1), None] {
        let page = destination.read(shard, start, max_records).await?;
        if let Some(offset) = page.iter().find_map(|found| origin(&found.record, &state.source_id)) {
            return Ok(offset);
        }
    }
    Ok(if start >= end.destination { end.source } else { 0 })
}

/// The time before which the source's records are due for removal.
async fn expiry(source: &End) -> Outcome<Option<SystemTime>> {
    let age = Duration::from_secs(source.limits().await?.age_seconds.saturating_sub(EXPIRY_MARGIN_SECONDS));
    Ok(SystemTime::now().checked_sub(age).filter(|time| *time > UNIX_EPOCH))
}

async fn first_offset(source: &End, shard: u32, since: Option<SystemTime>) -> Outcome<u64> {
    let recent = match since {
        Some(since) => step(SOURCE, source.log.offset_since(shard, since)).await?.0,
        None => 0,
    };
    Ok(source.stats(shard, 0).await?.start.0.max(recent))
}

async fn held_before(source: &End, shard: u32, end: u64, since: Option<SystemTime>) -> Outcome<u64> {
    let from = if end > 0 { first_offset(source, shard, since).await? } else { 0 };
    if from >= end || source.first(shard, from).await?.is_none_or(|first| first.stored.offset.0 >= end) {
        return Ok(0);
    }
    estimate(source, shard, from..end).await
}

/// Counts the records that are missing between copies, as after damage. It reads the logs only if the estimates differ.
async fn count_gaps(link: &Link, state: &State, shard: u32, from: u64) -> Outcome<u64> {
    let (Link { source, destination, .. }, end) = (link, state.checkpoint(shard));
    if from >= end.source {
        return Ok(0);
    }
    let first_copy = locate(destination, state, shard, from).await?.offset;
    if estimate(destination, shard, first_copy..end.destination).await?
        >= estimate(source, shard, from..end.source).await?
    {
        return Ok(0);
    }
    let copies = destination.log.count(shard, Offset(first_copy)..Offset(end.destination)).await?;
    Ok(source.log.count(shard, Offset(from)..Offset(end.source)).await?.saturating_sub(copies))
}

/// The records in a range of offsets, by the shard's statistics. Appends between the two requests do not affect it.
async fn estimate(stream: &End, shard: u32, offsets: Range<u64>) -> Outcome<u64> {
    let unused =
        |stats: ShardStats, from: u64| stats.tail.0.saturating_sub(from.max(stats.start.0) + stats.records);
    let (from_start, from_end) =
        tokio::try_join!(stream.stats(shard, offsets.start), stream.stats(shard, offsets.end))?;
    let span = offsets.end.min(from_start.tail.0).saturating_sub(offsets.start.max(from_start.start.0));
    Ok(span.saturating_sub(unused(from_start, offsets.start).saturating_sub(unused(from_end, offsets.end))))
}

/// Retention may remove a shard's oldest record between finding and reading it.
async fn retrying(lookup: impl AsyncFn() -> Outcome<u64>) -> Outcome<u64> {
    let mut attempts = 1;
    loop {
        match Box::pin(lookup()).await {
            Err(failure) if failure.kind != Kind::Unreachable && attempts < ATTEMPTS_MAX => attempts += 1,
            outcome => return outcome,
        }
    }
}
