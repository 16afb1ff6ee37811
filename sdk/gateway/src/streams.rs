//! `GET streams/{name}/records`: pages and event streams. Scope: per request.
//! Invariants: a cursor names the stream's incarnation and the next offset of each shard, so resuming neither skips nor
//! repeats a record, or else fails. If the read left records out, the cursor continues only the same selection.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use felix_sdk_client::{
    Filter, Gap, Item, Notice, Offset, PageLimits, Position, Positions, Record, ShardProgress, Shards, Start,
    SubscribeBuilder, SubscribeError, Subscription,
};
use felix_sdk_tools::moment::{self, Point};
use felix_sdk_tools::record::Fields;
use futures::FutureExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::call::{Call, JSON, Reply, encode};
use super::events;
use super::follow::Follower;
use super::limits::{PAGE_BYTES, PAGE_TURN, RECORDS_MAX};
use super::pool::Share;
use super::problem::Problem;

const PAGE_RECORDS: usize = 100;
/// How long a page that is read through a subscription may take, once it is open.
const PAGE_WAIT: Duration = Duration::from_secs(2);
/// With this parameter in `Accept`, a record's event has only its own shard's position, and the client keeps the others.
/// `EventSource` keeps nothing but the last id, so by default that must be a whole cursor.
const SHARD_IDS: &str = "ids=shard";
/// A cursor has its selection in the entry of this shard, which no stream has. So clients keep it like any other entry.
const SELECTION_ENTRY: u32 = u32::MAX;

// The fields that start with `_` only describe the parameters that `filter` parses.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadQuery {
    /// `earliest`, `latest`, an offset, or a time such as `10m` (ago) or `2026-03-01T14:30:00Z`. A page starts at `earliest`
    /// by default, and an event stream at `latest`.
    from: Option<String>,
    /// Start with this many of each shard's last records.
    last: Option<u64>,
    /// Continue after a page or an event. It overrides `from` and `last`, and `Last-Event-ID` overrides it.
    cursor: Option<String>,
    /// Read only this shard.
    shard: Option<u32>,
    /// The most records in a page; 100 by default.
    #[schemars(range(min = 1, max = RECORDS_MAX))]
    limit: Option<usize>,
    /// Send server-sent events, as `Accept: text/event-stream` does. With `Accept: text/event-stream; ids=shard`, a record's
    /// id is `+` and the entry of the cursor that has changed.
    #[serde(default)]
    follow: bool,
    /// Only records with one of these keys. The conditions `key`, `key_prefix` and `header` must all hold.
    #[serde(default, rename = "key")]
    _key: Vec<String>,
    /// Only records whose key starts with one of these.
    #[serde(default, rename = "key_prefix")]
    _key_prefix: Vec<String>,
    /// Only records with these headers, each given as `NAME=VALUE`. A name that is repeated may have any of its values.
    #[serde(default, rename = "header")]
    _header: Vec<String>,
    /// Look for `key` in every shard, in case publishers chose the shards themselves.
    #[serde(default)]
    all_shards: bool,
}

#[derive(Serialize, JsonSchema)]
pub struct StoredRecord {
    pub shard: u32,
    pub offset: Option<u64>,
    /// When the broker appended the record, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub appended_at_ms: Option<u64>,
    #[serde(flatten, serialize_with = "fields")]
    #[schemars(with = "Fields")]
    pub record: Record,
}

#[derive(Serialize, JsonSchema)]
pub struct Page {
    records: Vec<StoredRecord>,
    /// Where the next page or an event stream continues.
    cursor: String,
    /// Whether more records may follow already.
    more: bool,
    /// The shards whose older records were removed, if the page starts at `earliest` or at a time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    gaps: Vec<Missed>,
}

/// Records of a shard that a reader will not get. Unless both ends are known, there may be none.
#[derive(Serialize, JsonSchema)]
pub struct Missed {
    shard: u32,
    from: Option<u64>,
    /// The offset after the last of them.
    to: Option<u64>,
}

impl From<&Gap> for Missed {
    fn from(gap: &Gap) -> Missed {
        Missed { shard: gap.shard, from: gap.from.map(Offset::get), to: gap.to.map(Offset::get) }
    }
}

fn fields<S: serde::Serializer>(record: &Record, serializer: S) -> Result<S::Ok, S::Error> {
    Fields(record).serialize(serializer)
}

pub fn unix_ms(at: Option<SystemTime>) -> Option<u64> {
    at?.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}

pub async fn read(call: Call, query: ReadQuery) -> Reply {
    let (follows, limit) = (query.follow || call.wants_events(), query.limit.unwrap_or(PAGE_RECORDS));
    if !(1..=RECORDS_MAX).contains(&limit) {
        return Err(Problem::invalid(format!("`limit` must be 1 to {RECORDS_MAX}")));
    }
    let resumed = call.header("last-event-id")?.filter(|id| !id.is_empty()).or(query.cursor.as_deref());
    let resumed = resumed.map(Cursor::parse).transpose()?;
    let filter = super::filter::parse(&call, query.all_shards)?;
    let selection = super::filter::selection(&call, query.shard, query.all_shards);
    if resumed.as_ref().is_some_and(|own| own.selection.is_some() && own.selection != selection) {
        return Err(Problem::invalid(
            "the cursor is from a read with another filter or shard; pass the same ones, or start without the cursor",
        ));
    }
    let requested_at = Instant::now();
    let open = || open(&call, &query, &filter, resumed.as_ref(), follows);
    let mut subscription = open().await?;
    if follows {
        let id = cursor(subscription.incarnation(), subscription.positions(), selection);
        let (admission, has_shard_ids) = (call.admission.clone(), call.accepts(SHARD_IDS));
        let follower =
            Follower { admission, name: call.name, shards: query.shards(), filter, selection, has_shard_ids };
        return Ok(events::respond(
            call.admission,
            Some(&id),
            &serde_json::json!({}),
            follower.events(subscription),
        ));
    }
    if subscription.incarnation().is_some() && filter.is_empty() {
        match read_log(&call, subscription, limit, selection, requested_at).await {
            // The token may read only some keys, which needs a subscription.
            Err(problem) if problem.status == StatusCode::FORBIDDEN => subscription = open().await?,
            read => return read.and_then(|(page, _memory)| respond(&call, &page)),
        }
    }
    let shards = Vec::from_iter(subscription.progress().copied());
    let _memory = match memory_for(&call, &shards, requested_at).now_or_never() {
        Some(memory) => memory?,
        None => {
            // Its frames could take the memory that the pages before this one need.
            drop(subscription);
            let memory = memory_for(&call, &shards, requested_at).await?;
            subscription = open().await?;
            memory
        }
    };
    if resumed.as_ref().is_some_and(|own| !own.is_start_of(&subscription)) {
        return Err(Problem::gone("the records after the cursor are no longer in memory"));
    }
    respond(&call, &read_subscription(subscription, limit, selection).await?)
}

fn respond(call: &Call, page: &Page) -> Reply {
    let body = call.admission.charge_to(&call.admission.gateway.read_memory.pages, encode(page));
    Ok(([(CONTENT_TYPE, JSON)], body).into_response())
}

impl ReadQuery {
    fn shards(&self) -> Shards {
        self.shard.map_or(Shards::All, Shards::One)
    }
}

/// A subscription resolves every kind of start, and checks a cursor, for pages too.
async fn open(
    call: &Call,
    query: &ReadQuery,
    filter: &Filter,
    resumed: Option<&Cursor>,
    follows: bool,
) -> Result<Subscription, Problem> {
    start(call, query, resumed, follows)?.filter(filter.clone()).open().await.map_err(|error| match error {
        // A cursor is past the end only if its stream was recreated or restored.
        SubscribeError::Cursor { .. } if resumed.is_some() => Problem::gone(error),
        SubscribeError::StreamDeleted { .. } => {
            Problem::gone("the cursor is from another stream, or from before this one was recreated")
        }
        _ => error.into(),
    })
}

fn start(
    call: &Call,
    query: &ReadQuery,
    resumed: Option<&Cursor>,
    follows: bool,
) -> Result<SubscribeBuilder, Problem> {
    let builder = call.admission.caller.client.subscribe(&call.name).shards(query.shards());
    let builder = builder.shared_memory(call.admission.reader_memory());
    if let Some(Cursor { incarnation, positions, .. }) = resumed {
        return Ok(builder.from(Start::Positions(positions.clone())).incarnation(*incarnation));
    }
    Ok(match (query.from.as_deref(), query.last) {
        (Some(_), Some(_)) => return Err(Problem::invalid("give only one of `from` and `last`")),
        (None, Some(records)) => builder.last(records),
        (None, None) if follows => builder,
        (Some("latest"), _) => builder,
        (Some("earliest") | None, _) => builder.from(Start::Earliest),
        (Some(text), _) => {
            match moment::point(text).map_err(|why| {
                Problem::invalid(format!("`from` takes earliest, latest, an offset or a time: {why}"))
            })? {
                Point::Offset(offset) => builder.from(Start::Offset(offset)),
                Point::Time(at) => builder.since(at),
            }
        }
    })
}

struct Cursor {
    incarnation: Option<u64>,
    positions: Positions,
    selection: Option<u64>,
}

impl Cursor {
    fn parse(text: &str) -> Result<Cursor, Problem> {
        let parsed = text.split_once(':').and_then(|(incarnation, positions)| {
            let incarnation = if incarnation.is_empty() { None } else { Some(incarnation.parse().ok()?) };
            let mut positions: Positions = positions.parse().ok()?;
            let selection = positions.0.remove(&SELECTION_ENTRY).map(|entry| entry.next.get());
            Some(Cursor { incarnation, positions, selection })
        });
        parsed.ok_or_else(|| Problem::invalid("the cursor is not from a page or an event of a gateway"))
    }

    /// Whether the subscription continues exactly here. One of an in-memory stream starts later if records are gone.
    fn is_start_of(&self, subscription: &Subscription) -> bool {
        subscription
            .progress()
            .all(|own| self.positions.0.get(&own.shard).is_none_or(|at| Some(*at) == own.next))
    }
}

pub fn cursor(incarnation: Option<u64>, mut positions: Positions, selection: Option<u64>) -> String {
    positions.0.extend(selection.map(|hash| (SELECTION_ENTRY, Position { next: Offset(hash), boot: None })));
    format!("{}:{positions}", incarnation.map(|own| own.to_string()).unwrap_or_default())
}

/// What a subscription has delivered.
pub enum Step {
    Record(StoredRecord),
    /// The position of this shard has advanced past records that the filter leaves out.
    Passed(u32),
}

/// Cancel-safe.
pub async fn next_step(subscription: &mut Subscription) -> Option<Result<Step, SubscribeError>> {
    loop {
        return Some(match subscription.next_item().await? {
            Item::Event(event) => Ok(Step::Record(StoredRecord {
                shard: event.shard,
                offset: event.offset.map(Offset::get),
                appended_at_ms: unix_ms(subscription.appended_at()),
                record: subscription.record_of(&event),
            })),
            Item::Notice(Notice::Passed { shard }) => Ok(Step::Passed(shard)),
            Item::Notice(_) => continue,
            Item::Error(error) => Err(error),
        });
    }
}

/// Reads the shards in order, which keeps each key's records in order when a stream has gained shards. Also returns
/// the memory that covers the page until it is encoded.
async fn read_log(
    call: &Call,
    subscription: Subscription,
    limit: usize,
    selection: Option<u64>,
    requested_at: Instant,
) -> Result<(Page, Option<Share>), Problem> {
    let (incarnation, mut positions) = (subscription.incarnation(), subscription.positions());
    let shards = Vec::from_iter(subscription.progress().copied());
    let gaps = subscription.removed().iter().map(Missed::from).collect();
    drop(subscription);
    let memory = memory_for(call, &shards, requested_at).await?;
    let log = call.admission.caller.client.log(&call.name)?;
    let (mut records, mut bytes, mut more) = (Vec::new(), 0, false);
    let (pool, started) = (&call.admission.gateway.read_memory.pages, Instant::now());
    for progress in shards {
        let (shard, end) = (progress.shard, progress.live_offset);
        let Some(Position { next, .. }) = positions.0.get_mut(&shard) else { continue };
        while Some(*next) < end && !more {
            let must_yield = !records.is_empty() && pool.has_waiters() && started.elapsed() >= PAGE_TURN;
            more = records.len() >= limit || bytes >= PAGE_BYTES || must_yield;
            if more {
                break;
            }
            let max_records = u32::try_from(limit - records.len()).ok();
            let limits = PageLimits { end, max_records, max_bytes: Some(PAGE_BYTES - bytes) };
            let page = log.read_records(shard, *next, limits).await?;
            for (stored, record) in page.records {
                bytes += size(&record);
                let (offset, appended_at_ms) = (Some(stored.offset.get()), unix_ms(stored.appended_at));
                records.push(StoredRecord { shard, offset, appended_at_ms, record });
            }
            if std::mem::replace(next, page.next) == page.next {
                break;
            }
        }
    }
    Ok((Page { records, cursor: cursor(incarnation, positions, selection), more, gaps }, memory))
}

/// Only subscriptions have filters, and can read in-memory streams.
async fn read_subscription(
    mut subscription: Subscription,
    limit: usize,
    selection: Option<u64>,
) -> Result<Page, Problem> {
    let is_behind = |own: &Subscription| own.progress().any(|shard| shard.is_caught_up() == Some(false));
    let (mut records, mut bytes, deadline) = (Vec::new(), 0, Instant::now() + PAGE_WAIT);
    while is_behind(&subscription) && records.len() < limit && bytes < PAGE_BYTES && Instant::now() < deadline
    {
        let Ok(Some(step)) = tokio::time::timeout_at(deadline, next_step(&mut subscription)).await else {
            break;
        };
        if let Step::Record(stored) = step? {
            bytes += size(&stored.record);
            records.push(stored);
        }
    }
    let cursor = cursor(subscription.incarnation(), subscription.positions(), selection);
    let gaps = subscription.removed().iter().map(Missed::from).collect();
    Ok(Page { records, cursor, more: is_behind(&subscription), gaps })
}

/// A page that will be empty needs none.
async fn memory_for(
    call: &Call,
    shards: &[ShardProgress],
    requested_at: Instant,
) -> Result<Option<Share>, Problem> {
    match shards.iter().any(|shard| shard.is_caught_up() == Some(false)) {
        true => call
            .admission
            .gateway
            .read_memory
            .for_page(&call.admission.caller.tenant, requested_at)
            .await
            .map(Some),
        false => Ok(None),
    }
}

fn size(record: &Record) -> u64 {
    let headers = record.headers.iter().flat_map(|(name, value)| [Some(name), value.as_ref()]);
    headers.chain([record.key.as_ref(), record.value.as_ref()]).flatten().map(|part| part.len() as u64).sum()
}
