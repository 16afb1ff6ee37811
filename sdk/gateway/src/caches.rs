//! `caches/{name}`: values, watches and counters. Scope: per request.
//! Invariants: values are served as opaque bytes; 64-bit numbers are strings, which JavaScript does not round.

use std::time::Duration;

use axum::http::header::ETAG;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use felix_sdk_client::internal::require_cache;
use felix_sdk_client::{
    Cache, Change, Condition, Conditional, Counters, ErrorCode, Watch, WatchBuilder, WatchItem, WatchNotice,
    WatchStart,
};
use felix_sdk_tools::output::text_or_base64;
use felix_wire::routing::key_hash;
use futures::StreamExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::{BINARY, Call, Reply};
use super::events::{self, event};
use super::problem::Problem;
use super::publish::either;
use super::routes::NoQuery;
use super::streams::unix_ms;

/// `Number.MAX_SAFE_INTEGER`
const EXACT_MAX: u64 = (1 << 53) - 1;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GetQuery {
    /// Send the value and its changes as server-sent events, as `Accept: text/event-stream` does.
    #[serde(default)]
    follow: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutQuery {
    /// How long the value lasts; forever by default.
    ttl_ms: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WatchQuery {
    /// Watch only the keys that start with this.
    #[serde(default)]
    prefix: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Add {
    /// A whole number. Beyond 2^53 it must be a string.
    #[schemars(extend("type" = ["integer", "string"], "pattern" = "^-?[0-9]+$"))]
    delta: Value,
    /// The deduplication id, of 1 to 128 bytes. Unlike `Idempotency-Key`, it may have any characters.
    id: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct Sum {
    /// A signed 64-bit number in decimal.
    value: String,
    /// After an add: an earlier one had the same id, and `value` is what that returned.
    #[serde(skip_serializing_if = "Option::is_none")]
    duplicate: Option<bool>,
}

async fn cache(call: &Call) -> Result<Cache, Problem> {
    let open = async || {
        let cache = call.admission.caller.client.cache(&call.name)?;
        cache.shard_count().await?;
        Ok(cache)
    };
    call.admission.caller.handle(&call.name, String::new(), open).await
}

async fn counters(call: &Call) -> Result<Counters, Problem> {
    let open = async || {
        let counters = call.admission.caller.client.counters(&call.name)?;
        require_cache(&counters).await?;
        Ok(counters)
    };
    call.admission.caller.handle(&call.name, String::new(), open).await
}

pub async fn get(call: Call, query: GetQuery) -> Reply {
    let cache = cache(&call).await?;
    if query.follow || call.wants_events() {
        return follow(cache.watch(&call.item), call).await;
    }
    let Some(entry) = cache.get(&call.item).await? else {
        return Err(Problem::new(StatusCode::NOT_FOUND, "no_such_key", "the key has no value"));
    };
    let tag = entry.version.map(|version| Tag::of(version, &entry.value));
    let response = match call.header("if-none-match")?.and_then(Tag::parse) {
        known @ Some(_) if known == tag => StatusCode::NOT_MODIFIED.into_response(),
        _ => call.reply_to_read(BINARY, entry.value)?,
    };
    Ok(tagged(response, tag))
}

pub async fn put(call: Call, query: PutQuery) -> Reply {
    let (cache, ttl) = (cache(&call).await?, query.ttl_ms.map(Duration::from_millis));
    let Some(condition) = condition(&call, &cache).await? else {
        cache.put(&call.item, call.body, ttl).await?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let version = applied(cache.put_if(&call.item, call.body.clone(), ttl, condition).await?)?;
    Ok(tagged(StatusCode::NO_CONTENT.into_response(), version.map(|version| Tag::of(version, &call.body))))
}

pub async fn delete(call: Call, _: NoQuery) -> Reply {
    let cache = cache(&call).await?;
    match condition(&call, &cache).await? {
        Some(Condition::Version(version)) => _ = applied(cache.delete_if(&call.item, version).await?)?,
        Some(Condition::Absent) => {
            return Err(Problem::invalid("a delete takes If-Match, not If-None-Match"));
        }
        None => _ = cache.delete(&call.item).await?,
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// An ETag. It has a hash of the value too, because versions repeat in a cache that was recreated before the cluster had
/// the feature `cache_versions`.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Tag {
    version: u64,
    hash: u64,
}

impl Tag {
    fn of(version: u64, value: &[u8]) -> Tag {
        Tag { version, hash: key_hash(value) }
    }

    /// Proxies that compress a response make its ETag weak.
    fn parse(etag: &str) -> Option<Tag> {
        let (version, hash) = etag.trim().trim_start_matches("W/").trim_matches('"').split_once('-')?;
        Some(Tag { version: version.parse().ok()?, hash: u64::from_str_radix(hash, 16).ok()? })
    }

    fn show(self) -> String {
        format!("\"{}-{:x}\"", self.version, self.hash)
    }
}

async fn condition(call: &Call, cache: &Cache) -> Result<Option<Condition>, Problem> {
    let tag = match (call.header("if-match")?.map(Tag::parse), call.header("if-none-match")?) {
        (None, None) => return Ok(None),
        (None, Some("*")) => return Ok(Some(Condition::Absent)),
        (Some(Some(tag)), None) => tag,
        _ => {
            return Err(Problem::invalid(
                "a write takes either If-Match with one ETag from a gateway, or If-None-Match: *",
            ));
        }
    };
    // The broker checks only the version, which must do for a caller that may not read.
    let applies = match cache.get(&call.item).await {
        Err(error) if error.code() == Some(&ErrorCode::Forbidden) => true,
        found => found?.is_some_and(|entry| key_hash(&entry.value) == tag.hash),
    };
    applied(Conditional { applied: applies, version: None }).map(|_| Some(Condition::Version(tag.version)))
}

/// The new version, if the condition held.
fn applied(Conditional { applied, version }: Conditional) -> Result<Option<u64>, Problem> {
    let failed = || {
        Problem::new(
            StatusCode::PRECONDITION_FAILED,
            "condition_failed",
            "the key is not in the expected state",
        )
    };
    if applied { Ok(version) } else { Err(failed()) }
}

fn tagged(mut response: Response, tag: Option<Tag>) -> Response {
    let etag = tag.and_then(|tag| HeaderValue::try_from(tag.show()).ok());
    response.headers_mut().extend(etag.map(|etag| (ETAG, etag)));
    response
}

pub async fn watch(call: Call, query: WatchQuery) -> Reply {
    follow(call.admission.caller.client.cache(&call.name)?.watch_prefix(query.prefix), call).await
}

/// Always starts with the current values, so a client that reconnects misses no state.
async fn follow(builder: WatchBuilder, call: Call) -> Reply {
    let mut watch =
        builder.from(WatchStart::Current).shared_memory(call.admission.reader_memory()).open().await?;
    let start = json!({"current_values": count_values(&mut watch).await?});
    let encode = |change: Change| {
        let mut data = json!({"key": change.key, "current": change.current});
        if let Some(value) = &change.value {
            data["etag"] = Tag::of(change.offset.get(), value).show().into();
        }
        match change.value.as_deref().map(text_or_base64) {
            Some((None, base64)) => data["value_base64"] = base64.into(),
            Some((text, _)) => data["value"] = text.into(),
            None => data["deleted"] = true.into(),
        }
        if let Some(ms) = unix_ms(change.expires_at) {
            data["expires_at_ms"] = ms.into();
        }
        event(None, None, &data)
    };
    Ok(events::respond(call.admission, None, &start, watch.map(move |change| Ok(encode(change?))).boxed()))
}

/// Every shard announces its count while the watch opens, so these notices precede all values.
async fn count_values(watch: &mut Watch) -> Result<u64, Problem> {
    let mut count = 0;
    for _ in 0..watch.live_shards() {
        match watch.next_item().await {
            Some(WatchItem::Notice(WatchNotice::Current { values, .. })) => count += values,
            _ => return Err(Problem::unavailable("a shard did not announce its values")),
        }
    }
    Ok(count)
}

pub async fn sum(call: Call, _: NoQuery) -> Reply {
    let sum = counters(&call).await?.get(&call.item).await?;
    call.reply(&Sum { value: sum.unwrap_or(0).to_string(), duplicate: None })
}

pub async fn add(call: Call, _: NoQuery) -> Reply {
    let Add { delta, id } = call.json()?;
    let delta = match delta {
        Value::String(text) => text.parse().ok(),
        // JavaScript may have rounded a larger number already.
        other => other.as_i64().filter(|delta| delta.unsigned_abs() <= EXACT_MAX),
    };
    let delta = delta
        .ok_or_else(|| Problem::invalid("`delta` must be a 64-bit integer, and a string beyond 2^53"))?;
    let id = either("`id` and Idempotency-Key", id.as_deref(), call.idempotency_key()?)?;
    let counters = counters(&call).await?;
    let (sum, duplicate) = match id {
        Some(id) => {
            counters.add_once(&call.item, delta, id).await.map(|added| (added.sum, added.duplicate))?
        }
        None => (counters.add(&call.item, delta).await?, false),
    };
    call.reply(&Sum { value: sum.to_string(), duplicate: Some(duplicate) })
}
