//! `caches/{name}`: values, watches and counters. Scope: per request.
//! Invariants: values are served as opaque bytes; 64-bit numbers are strings, which JavaScript does not round.

use std::time::Duration;

use axum::http::header::ETAG;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::{BINARY, Call, Reply};
use super::events::{self, event};
use super::limits::READ_AHEAD_BYTES;
use super::problem::Problem;
use super::routes::NoQuery;
use super::streams::unix_ms;
use crate::cli::output::text_or_base64;
use crate::{Cache, Change, Condition, Conditional, Counters, WatchBuilder, WatchStart};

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
}

#[derive(Serialize, JsonSchema)]
pub struct Sum {
    /// A signed 64-bit number in decimal.
    value: String,
    /// After an add: an earlier one had the same `Idempotency-Key`, and `value` is what that returned.
    #[serde(skip_serializing_if = "Option::is_none")]
    duplicate: Option<bool>,
}

async fn cache(call: &Call) -> Result<Cache, Problem> {
    let open = async || {
        let cache = call.seat.caller.client.cache(&call.name)?;
        cache.shard_count().await?;
        Ok(cache)
    };
    call.seat.caller.handle(&call.name, String::new(), open).await
}

async fn counters(call: &Call) -> Result<Counters, Problem> {
    let open = async || {
        let counters = call.seat.caller.client.counters(&call.name)?;
        counters.place.shard_count().await?;
        Ok(counters)
    };
    call.seat.caller.handle(&call.name, String::new(), open).await
}

pub async fn get(call: Call, query: GetQuery) -> Reply {
    let cache = cache(&call).await?;
    if query.follow || call.wants_events() {
        return follow(cache.watch(&call.item), call).await;
    }
    let Some(entry) = cache.get(&call.item).await? else {
        return Err(Problem::new(StatusCode::NOT_FOUND, "no_such_key", "the key has no value"));
    };
    let response = match call.header("if-none-match")?.and_then(version) {
        known @ Some(_) if known == entry.version => StatusCode::NOT_MODIFIED.into_response(),
        _ => call.reply_to_read(BINARY, entry.value)?,
    };
    Ok(tagged(response, entry.version))
}

pub async fn put(call: Call, query: PutQuery) -> Reply {
    let (condition, ttl) = (condition(&call)?, query.ttl_ms.map(Duration::from_millis));
    let (cache, value) = (cache(&call).await?, call.body.clone());
    match condition {
        Some(condition) => Ok(conditional(cache.put_if(&call.item, value, ttl, condition).await?)),
        None => {
            Ok(cache.put(&call.item, value, ttl).await.map(|()| StatusCode::NO_CONTENT.into_response())?)
        }
    }
}

pub async fn delete(call: Call, _: NoQuery) -> Reply {
    let (condition, cache) = (condition(&call)?, cache(&call).await?);
    match condition {
        Some(Condition::Version(version)) => Ok(conditional(cache.delete_if(&call.item, version).await?)),
        Some(Condition::Absent) => Err(Problem::invalid("a delete takes If-Match, not If-None-Match")),
        None => Ok(cache.delete(&call.item).await.map(|_| StatusCode::NO_CONTENT.into_response())?),
    }
}

/// Proxies that compress a response make its ETag weak.
fn version(etag: &str) -> Option<u64> {
    etag.trim().trim_start_matches("W/").trim_matches('"').parse().ok()
}

fn condition(call: &Call) -> Result<Option<Condition>, Problem> {
    match (call.header("if-match")?.map(version), call.header("if-none-match")?) {
        (None, None) => Ok(None),
        (Some(Some(version)), None) => Ok(Some(Condition::Version(version))),
        (None, Some("*")) => Ok(Some(Condition::Absent)),
        _ => Err(Problem::invalid("a write takes either If-Match with one ETag, or If-None-Match: *")),
    }
}

fn conditional(Conditional { applied, version }: Conditional) -> Response {
    let failed =
        Problem::new(StatusCode::PRECONDITION_FAILED, "condition_failed", "the key's version is different");
    tagged(if applied { StatusCode::NO_CONTENT.into_response() } else { failed.into_response() }, version)
}

fn tagged(mut response: Response, version: Option<u64>) -> Response {
    let etag = version.and_then(|version| HeaderValue::try_from(format!("\"{version}\"")).ok());
    response.headers_mut().extend(etag.map(|etag| (ETAG, etag)));
    response
}

pub async fn watch(call: Call, query: WatchQuery) -> Reply {
    follow(call.seat.caller.client.cache(&call.name)?.watch_prefix(query.prefix), call).await
}

/// Always starts with the current values, so a client that reconnects misses no state.
async fn follow(builder: WatchBuilder, call: Call) -> Reply {
    let watch = builder.from(WatchStart::Current).buffer_bytes(READ_AHEAD_BYTES).open().await?;
    let encode = |change: Change| {
        let mut data =
            json!({"key": change.key, "version": change.offset.to_string(), "current": change.current});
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
    Ok(events::respond(call.seat, None, watch.map(move |change| Ok(encode(change?))).boxed()))
}

pub async fn sum(call: Call, _: NoQuery) -> Reply {
    let sum = counters(&call).await?.get(&call.item).await?;
    call.reply(&Sum { value: sum.unwrap_or(0).to_string(), duplicate: None })
}

pub async fn add(call: Call, _: NoQuery) -> Reply {
    let delta = match call.json::<Add>()?.delta {
        Value::String(text) => text.parse().ok(),
        // JavaScript may have rounded a larger number already.
        other => other.as_i64().filter(|delta| delta.unsigned_abs() <= EXACT_MAX),
    };
    let delta = delta
        .ok_or_else(|| Problem::invalid("`delta` must be a 64-bit integer, and a string beyond 2^53"))?;
    let (id, counters) = (call.idempotency_key()?, counters(&call).await?);
    let (sum, duplicate) = match id {
        Some(id) => {
            counters.add_once(&call.item, delta, id).await.map(|added| (added.sum, added.duplicate))?
        }
        None => (counters.add(&call.item, delta).await?, false),
    };
    call.reply(&Sum { value: sum.to_string(), duplicate: Some(duplicate) })
}
