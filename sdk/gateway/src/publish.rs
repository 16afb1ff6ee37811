//! `POST streams/{name}/records`. Scope: per request.
//! Invariants: a batch is validated before any of it is sent; each record gets its own result.

use std::borrow::Cow;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use felix_sdk_client::internal::effect_id;
use felix_sdk_client::limits::BATCH_RECORDS_MAX;
use felix_sdk_client::{BatchLimits, Publisher, Record};
use felix_wire::client::directive::{DELAY_HEADER, DELIVER_AT_HEADER, ID_HEADER};
use felix_wire::limits::KEY_LEN_MAX;
use schemars::JsonSchema;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::call::{Call, Reply};
use super::limits::{HEADERS_MAX, PUBLISH_RETRY, RECORDS_MAX};
use super::problem::Problem;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishQuery {
    /// Store the body as one record even if its type is `application/json`.
    #[serde(default)]
    raw: bool,
    /// The key of a raw body.
    key: Option<String>,
    /// How long groups wait before they deliver a raw body.
    delay_ms: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Batch<'a> {
    #[serde(borrow, deserialize_with = "at_most::<_, _, RECORDS_MAX>")]
    #[schemars(length(min = 1, max = RECORDS_MAX))]
    records: Vec<NewRecord<'a>>,
}

/// Bytes are given either as text or in the field that ends in `_base64`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewRecord<'a> {
    #[serde(borrow)]
    payload: Option<Text<'a>>,
    payload_base64: Option<Text<'a>>,
    /// A null value, such as a tombstone, instead of a payload.
    #[serde(default)]
    null: bool,
    key: Option<Text<'a>>,
    key_base64: Option<Text<'a>>,
    #[serde(default, deserialize_with = "at_most::<_, _, HEADERS_MAX>")]
    #[schemars(length(max = HEADERS_MAX))]
    headers: Vec<NewHeader<'a>>,
    /// The deduplication id.
    id: Option<String>,
    delay_ms: Option<u64>,
    /// Milliseconds since 1970.
    deliver_at_ms: Option<u64>,
    event_time_ms: Option<u64>,
    /// Marks a polled job or a read record that is published again, and names that effect. The copy loses its `felix-*`
    /// headers. If it has an `id`, a colon and this name are appended.
    forward: Option<String>,
    /// Allowed only with `forward`, and ignored.
    claim: Option<Text<'a>>,
    /// Allowed only with `forward`, and ignored.
    attempt: Option<u32>,
    /// Allowed only with `forward`, and ignored.
    shard: Option<u32>,
    /// Allowed only with `forward`, and ignored.
    offset: Option<u64>,
    /// Allowed only with `forward`, and ignored.
    appended_at_ms: Option<u64>,
    /// Allowed only with `forward`, and ignored.
    publisher: Option<Text<'a>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewHeader<'a> {
    #[serde(borrow)]
    name: Option<Text<'a>>,
    name_base64: Option<Text<'a>>,
    value: Option<Text<'a>>,
    value_base64: Option<Text<'a>>,
}

// A string that is borrowed from the body unless it has escapes.
#[derive(Deserialize, JsonSchema)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

#[derive(Serialize, JsonSchema)]
pub struct Published {
    /// One for each record, in order.
    results: Vec<Place>,
}

#[derive(Serialize, JsonSchema)]
struct Place {
    shard: u32,
    /// Null if the broker reports none.
    offset: Option<u64>,
    /// An earlier record has the same id, and this is its offset.
    duplicate: bool,
}

/// Stops at the limit, because a parsed item can be a hundred times the size of its JSON.
fn at_most<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    list: D,
) -> Result<Vec<T>, D::Error> {
    struct Items<T, const MAX: usize>(Vec<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Items<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() == MAX {
                    return Err(serde::de::Error::custom(format!("it may have at most {MAX} items")));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    list.deserialize_seq(Items::<T, MAX>(Vec::new()))
}

pub async fn publish(call: Call, query: PublishQuery) -> Reply {
    let is_batch = call.is_json() && !query.raw;
    let records = if is_batch { batch(&call, &query)? } else { vec![raw(&call, query)?] };
    let caller = &call.seat.caller;
    let parsed = records.iter().map(|own| size_of::<Record>() + size_of_val(&own.headers[..])).sum();
    let _share = call.seat.gateway.body_memory.take(&caller.tenant, parsed)?;
    // A broker refuses a whole frame for one invalid record, and on an in-memory stream the SDK cannot resend the others.
    let is_delayed = records.iter().any(|record| has_header(record, &[DELAY_HEADER, DELIVER_AT_HEADER]));
    let open = async || {
        let limits = if is_delayed { BatchLimits::one_send_per_frame() } else { BatchLimits::default() };
        Ok(caller.client.publisher(&call.name).batch(limits).retry_idempotent(PUBLISH_RETRY).open().await?)
    };
    let publisher: Publisher =
        caller.handle(&call.name, if is_delayed { "delayed" } else { "" }.into(), open).await?;
    let results = send(&publisher, &records).await;
    let results = if is_batch { Problem::collect(results) } else { results.into_iter().collect() }?;
    call.reply(&Published { results })
}

fn raw(call: &Call, PublishQuery { raw, key, delay_ms }: PublishQuery) -> Result<Record, Problem> {
    let fields = call.body.trim_ascii_start().strip_prefix(b"{").unwrap_or_default();
    if !raw && fields.trim_ascii_start().starts_with(b"\"records\"") {
        return Err(Problem::invalid(
            "a batch needs `Content-Type: application/json`; to store this body as it is, add ?raw=true",
        ));
    }
    let mut record = Record::new(call.body.clone());
    record.key = key.map(Bytes::from);
    record = delay_ms.map(Duration::from_millis).into_iter().fold(record, Record::delay);
    Ok(call.idempotency_key()?.map(str::to_owned).into_iter().fold(record, Record::id))
}

fn batch(call: &Call, query: &PublishQuery) -> Result<Vec<Record>, Problem> {
    if query.key.is_some() || query.delay_ms.is_some() {
        return Err(Problem::invalid(
            "`key` and `delay_ms` are for a raw body; add raw=true, or set them in each record",
        ));
    }
    let Batch { records } = call.json_of_any_size().map_err(|problem| {
        Problem::invalid(format!("{}; to store a JSON body as one record, add ?raw=true", problem.message))
    })?;
    if records.is_empty() {
        return Err(Problem::invalid("a batch needs at least one record"));
    }
    let key = call.idempotency_key()?;
    let convert = |(index, mut new): (usize, NewRecord)| {
        new.id = new.id.or_else(|| key.map(|key| format!("{key} {index}")));
        new.into_record(&call.body).map_err(|why| Problem::invalid(format!("records[{index}]: {why}")))
    };
    records.into_iter().enumerate().map(convert).collect()
}

impl NewRecord<'_> {
    /// The name of a field that only polled and read records have.
    fn received_field(&self) -> Option<&'static str> {
        let fields = [
            ("claim", self.claim.is_some()),
            ("attempt", self.attempt.is_some()),
            ("shard", self.shard.is_some()),
            ("offset", self.offset.is_some()),
            ("appended_at_ms", self.appended_at_ms.is_some()),
            ("publisher", self.publisher.is_some()),
        ];
        fields.into_iter().find_map(|(name, is_set)| is_set.then_some(name))
    }

    fn into_record(mut self, body: &Bytes) -> Result<Record, String> {
        if self.forward.is_none()
            && let Some(field) = self.received_field()
        {
            return Err(format!(
                "`{field}` cannot be set; to publish a received record again, add `\"forward\": \"NAME\"`"
            ));
        }
        let time = |ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms)).ok_or("a time is out of range");
        let header = |own: NewHeader| {
            let name = bytes(body, "name", own.name, own.name_base64)?.ok_or("a header needs a `name`")?;
            Ok((name, bytes(body, "value", own.value, own.value_base64)?))
        };
        let mut record = Record::null();
        record.value = bytes(body, "payload", self.payload, self.payload_base64)?;
        record.key = bytes(body, "key", self.key, self.key_base64)?;
        record.headers = self.headers.into_iter().map(header).collect::<Result<_, String>>()?;
        record.event_time = self.event_time_ms.map(time).transpose()?;
        if let Some(effect) = &self.forward {
            record = record.forwarded();
            self.id = self.id.map(|job| effect_id(job, effect));
        }
        // A null value is read with an empty payload, and can be published again in that form.
        record.value.take_if(|value| self.null && value.is_empty());
        if record.value.is_some() == self.null {
            return Err("give exactly one of `payload`, `payload_base64` and `null`".to_owned());
        }
        if record.key.as_ref().is_some_and(|key| key.len() > KEY_LEN_MAX) {
            return Err(format!("a key may have {KEY_LEN_MAX} bytes"));
        }
        record = self.delay_ms.map(Duration::from_millis).into_iter().fold(record, Record::delay);
        record = self.deliver_at_ms.map(time).transpose()?.into_iter().fold(record, Record::deliver_at);
        record = self.id.into_iter().fold(record, Record::id);
        record.routing_key()?;
        Ok(record)
    }
}

fn bytes(
    body: &Bytes,
    field: &str,
    text: Option<Text<'_>>,
    base64: Option<Text<'_>>,
) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(Text(Cow::Borrowed(text))), None) => Ok(Some(body.slice_ref(text.as_bytes()))),
        (Some(Text(Cow::Owned(text))), None) => Ok(Some(text.into())),
        (None, Some(Text(encoded))) => match STANDARD.decode(&*encoded) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err(format!("`{field}_base64` is not base64")),
        },
        _ => Err(format!("give only one of `{field}` and `{field}_base64`")),
    }
}

fn has_header(record: &Record, names: &[&str]) -> bool {
    record.headers.iter().any(|(name, _)| names.iter().any(|own| name == own))
}

async fn send(publisher: &Publisher, records: &[Record]) -> Vec<Result<Place, Problem>> {
    // The records of one send get consecutive offsets, unless some are duplicates.
    let has_id = |record: &Record| has_header(record, &[ID_HEADER]);
    let runs = records.chunk_by(|a, b| a.key == b.key && !has_id(a) && !has_id(b));
    let mut receipts = Vec::new();
    for run in runs.flat_map(|run| run.chunks(BATCH_RECORDS_MAX)) {
        receipts.push((run.len() as u64, publisher.send_records(run).await));
    }
    let mut results = Vec::with_capacity(records.len());
    for (count, receipt) in receipts {
        let stored = async { receipt?.stored().await }.await.map_err(Problem::from);
        results.extend((0..count).map(|step| {
            let stored = stored.as_ref().map_err(Problem::clone)?;
            let offset = stored.offset.map(|first| first.get() + step);
            Ok(Place { shard: stored.shard, offset, duplicate: stored.duplicates > 0 })
        }));
    }
    results
}
