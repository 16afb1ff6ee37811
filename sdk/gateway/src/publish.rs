//! `POST streams/{name}/records`. Scope: per request.
//! Invariants: a batch is validated before any of it is sent; each record gets its own result; `Idempotency-Key`
//! does not change the order of records.

use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use felix_sdk_client::internal::effect_id;
use felix_sdk_client::limits::BATCH_RECORDS_MAX;
use felix_sdk_client::{BatchLimits, Publisher, Record, Unkeyed};
use felix_wire::client::directive::{
    DELAY_HEADER, DELIVER_AT_HEADER, ID_HEADER, check_delay, check_delivery_time,
};
use felix_wire::limits::KEY_LEN_MAX;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::call::{Call, Reply};
use super::lenient::{Millis, NewHeader, NewHeaders, Payload, Scalar, Text, at_most};
use super::limits::{PUBLISH_RETRY, RECORDS_MAX};
use super::problem::Problem;
use super::trace;

/// The request headers that become headers of a raw body's record.
const DIRECTIVES: [&str; 3] = [ID_HEADER, DELAY_HEADER, DELIVER_AT_HEADER];
const RECORDS_FIELD: &[u8] = b"\"records\"";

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
    /// Spread records without a key over all shards. They then have no order.
    #[serde(default)]
    spread: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Batch<'a> {
    #[serde(borrow, deserialize_with = "at_most::<_, _, RECORDS_MAX>")]
    #[schemars(length(min = 1, max = RECORDS_MAX))]
    records: Vec<NewRecord<'a>>,
}

/// Bytes are given either as text or in the field that ends in `_base64`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewRecord<'a> {
    /// A string is stored as UTF-8, and any other value as its JSON text.
    #[serde(borrow)]
    payload: Option<Payload<'a>>,
    payload_base64: Option<Text<'a>>,
    /// A null value, such as a tombstone, instead of a payload.
    #[serde(default)]
    null: bool,
    key: Option<Scalar<'a>>,
    key_base64: Option<Text<'a>>,
    /// A list, or an object of names and values.
    #[serde(default)]
    headers: NewHeaders<'a>,
    /// The deduplication id.
    id: Option<Scalar<'a>>,
    delay_ms: Option<Millis>,
    /// Milliseconds since 1970.
    deliver_at_ms: Option<Millis>,
    event_time_ms: Option<Millis>,
    /// Marks a polled job or a read record that is published again, and names that effect. The copy loses its `felix-*`
    /// headers. If it has an `id`, a colon and this name are appended.
    forward: Option<String>,
    /// Allowed only with `forward`, and ignored.
    claim: Option<Text<'a>>,
    /// Allowed only with `forward`, and ignored.
    attempt: Option<u32>,
    /// Allowed only with `forward`, and ignored.
    last_attempt: Option<bool>,
    /// Allowed only with `forward`, and ignored.
    run_alone: Option<bool>,
    /// Allowed only with `forward`, and ignored.
    shard: Option<u32>,
    /// Allowed only with `forward`, and ignored.
    offset: Option<u64>,
    /// Allowed only with `forward`, and ignored.
    appended_at_ms: Option<u64>,
    /// Allowed only with `forward`, and ignored.
    publisher: Option<Text<'a>>,
}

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

pub async fn publish(call: Call, query: PublishQuery) -> Reply {
    let (is_batch, spread) = (call.is_json() && !query.raw, query.spread);
    let mut records = if is_batch { batch(&call, &query)? } else { vec![raw(&call, query)?] };
    // With `spread`, the id selects the shard, so that a repeat finds the first record.
    let keeps_order =
        Vec::from_iter(records.iter().map(|record| !spread && !has_header(record, &[ID_HEADER])));
    if let Some(key) = call.idempotency_key()? {
        add_ids(&mut records, key, is_batch);
    }
    let caller = &call.admission.caller;
    let context = trace::context(&call.headers);
    let each = size_of::<Record>() + size_of_val(&context[..]);
    let parsed = records.iter().map(|record| each + size_of_val(&record.headers[..])).sum();
    let _share = call.admission.gateway.body_memory.take(&caller.tenant, parsed)?;
    // A broker refuses a whole frame for one invalid record, and on an in-memory stream the SDK cannot resend the others.
    let is_delayed = records.iter().any(|record| has_header(record, &[DELAY_HEADER, DELIVER_AT_HEADER]));
    let open = async || {
        let limits = if is_delayed { BatchLimits::one_send_per_frame() } else { BatchLimits::default() };
        let builder = caller.client.publisher(&call.name).batch(limits).retry_idempotent(PUBLISH_RETRY);
        Ok(builder.unkeyed(if spread { Unkeyed::Spread } else { Unkeyed::Shard(0) }).open().await?)
    };
    let publisher: Publisher = caller.handle(&call.name, format!("{is_delayed} {spread}"), open).await?;
    if !context.is_empty() {
        trace::add(&context, &mut records);
    }
    let results = send(&publisher, &records, &keeps_order).await;
    let results = if is_batch { Problem::collect(results) } else { results.into_iter().collect() }?;
    call.reply(&Published { results })
}

/// Gives an id from the request's `Idempotency-Key` to each record that has none.
fn add_ids(records: &mut [Record], key: &str, is_batch: bool) {
    for (index, record) in records.iter_mut().enumerate().filter(|(_, own)| !has_header(own, &[ID_HEADER])) {
        let id = if is_batch { format!("{key} {index}") } else { key.to_owned() };
        record.headers.push((ID_HEADER.into(), Some(id.into())));
    }
}

fn raw(call: &Call, PublishQuery { raw, key, delay_ms, .. }: PublishQuery) -> Result<Record, Problem> {
    let fields = call.body.trim_ascii_start().strip_prefix(b"{").unwrap_or_default();
    if !raw && fields.trim_ascii_start().starts_with(RECORDS_FIELD) {
        return Err(Problem::invalid(
            "a batch needs `Content-Type: application/json`; to store this body as it is, add ?raw=true",
        ));
    }
    let millis = |name| {
        let invalid =
            |_| Problem::invalid(format!("the header {name} must be a whole number of milliseconds"));
        call.header(name)?.map(|text| text.parse::<u64>().map_err(invalid)).transpose()
    };
    either("Felix-Id and Idempotency-Key", call.header(ID_HEADER)?, call.idempotency_key()?)?;
    let new = NewRecord {
        id: call.header(ID_HEADER)?.map(|id| Scalar(id.into())),
        delay_ms: either("Felix-Delay and delay_ms", millis(DELAY_HEADER)?, delay_ms)?.map(Millis),
        deliver_at_ms: millis(DELIVER_AT_HEADER)?.map(Millis),
        ..NewRecord::default()
    };
    let mut record = Record::new(call.body.clone());
    record.key = key.map(Bytes::from);
    new.add_directives(record).map_err(Problem::invalid)
}

/// A value that can be given in two ways.
pub fn either<T: PartialEq>(names: &str, one: Option<T>, other: Option<T>) -> Result<Option<T>, Problem> {
    match (one, other) {
        (Some(one), Some(other)) if one != other => {
            Err(Problem::invalid(format!("{names} differ; give only one")))
        }
        (one, other) => Ok(one.or(other)),
    }
}

fn batch(call: &Call, query: &PublishQuery) -> Result<Vec<Record>, Problem> {
    let Batch { records } = call.json_of_any_size().map_err(|mut problem| {
        // With that advice, a batch with one mistake would be stored as a single record.
        if !call.body.windows(RECORDS_FIELD.len()).any(|text| text == RECORDS_FIELD) {
            problem.message +=
                "; a batch is {\"records\": [...]}; to store a JSON body as one record, add ?raw=true";
        }
        problem
    })?;
    let has_directive = DIRECTIVES.into_iter().any(|name| !matches!(call.header(name), Ok(None)));
    if query.key.is_some() || query.delay_ms.is_some() || has_directive {
        return Err(Problem::invalid(
            "a batch takes `key`, `id`, `delay_ms` and `deliver_at_ms` in each record, not in the query or a header",
        ));
    }
    if records.is_empty() {
        return Err(Problem::invalid("a batch needs at least one record"));
    }
    let convert = |(index, new): (usize, NewRecord)| {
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
            ("last_attempt", self.last_attempt.is_some()),
            ("run_alone", self.run_alone.is_some()),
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
        let header = |header: NewHeader| {
            let name = bytes(body, "name", header.name.map(|name| name.0), header.name_base64)?;
            let value = bytes(body, "value", header.value.map(|value| value.0), header.value_base64)?;
            Ok((name.ok_or("a header needs a `name`")?, value))
        };
        let mut record = Record::null();
        record.value =
            bytes(body, "payload", self.payload.take().map(|text| text.0), self.payload_base64.take())?;
        record.key = bytes(body, "key", self.key.take().map(|text| text.0), self.key_base64.take())?;
        record.headers = self.headers.0.drain(..).map(header).collect::<Result<_, String>>()?;
        record.event_time = self.event_time_ms.map(time).transpose()?;
        if let Some(effect) = &self.forward {
            record = record.forwarded();
            self.id = self.id.map(|job| Scalar(effect_id(job.0, effect).into()));
        }
        // A null value is read with an empty payload, and can be published again in that form.
        record.value.take_if(|value| self.null && value.is_empty());
        if record.value.is_some() == self.null {
            return Err("give exactly one of `payload`, `payload_base64` and `null`".to_owned());
        }
        if record.key.as_ref().is_some_and(|key| key.len() > KEY_LEN_MAX) {
            return Err(format!("a key may have {KEY_LEN_MAX} bytes"));
        }
        self.add_directives(record)
    }

    /// The brokers check the times too, but by then a part of the batch may be stored.
    fn add_directives(self, mut record: Record) -> Result<Record, String> {
        if let Some(Millis(ms)) = self.delay_ms {
            check_delay(ms)?;
            record = record.delay(Duration::from_millis(ms));
        }
        if let Some(at) = self.deliver_at_ms {
            check_delivery_time(at.0)?;
            record = record.deliver_at(time(at)?);
        }
        record = self.id.map(|id| id.0.into_owned()).into_iter().fold(record, Record::id);
        record.routing_key()?;
        Ok(record)
    }
}

fn time(Millis(ms): Millis) -> Result<SystemTime, &'static str> {
    UNIX_EPOCH.checked_add(Duration::from_millis(ms)).ok_or("a time is out of range")
}

fn bytes(
    body: &Bytes,
    field: &str,
    text: Option<Cow<'_, str>>,
    base64: Option<Text<'_>>,
) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(Cow::Borrowed(text)), None) => Ok(Some(body.slice_ref(text.as_bytes()))),
        (Some(Cow::Owned(text)), None) => Ok(Some(text.into())),
        (None, Some(Text(encoded))) => match STANDARD.decode(&*encoded) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err(format!("`{field}_base64` is not base64")),
        },
        _ => Err(format!("give only one of `{field}` and `{field}_base64`")),
    }
}

fn has_header(record: &Record, names: &[&str]) -> bool {
    record.headers.iter().any(|(name, _)| names.iter().any(|listed| name == listed))
}

/// `keeps_order` marks the records whose id, if they have one, must not select their shard.
async fn send(
    publisher: &Publisher,
    records: &[Record],
    keeps_order: &[bool],
) -> Vec<Result<Place, Problem>> {
    // The records of one send get consecutive offsets, unless some are duplicates.
    let has_id = |record: &Record| has_header(record, &[ID_HEADER]);
    let runs = records.chunk_by(|a, b| a.key == b.key && !has_id(a) && !has_id(b));
    let (mut receipts, mut sent) = (Vec::new(), 0);
    for run in runs.flat_map(|run| run.chunks(BATCH_RECORDS_MAX)) {
        let receipt = match run {
            [record] if keeps_order[sent] && has_id(record) => publisher.send_by_key(record).await,
            _ => publisher.send_records(run).await,
        };
        receipts.push((run.len() as u64, receipt));
        sent += run.len();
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
