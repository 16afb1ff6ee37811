//! Record metadata at the edge: what a client may publish, and how much of it a client reads. Scope: functions.
//! Invariants: only a broker sets the publisher; an entry that is accepted fits one frame.

use std::borrow::Cow;

use bytes::Bytes;
use felix_control::Retention;
use felix_wire::client::directive::{HEADER_PREFIX, INVALID_ID, is_valid_id};
use felix_wire::client::{Entry, Records, RecordsBuilder};
use felix_wire::features::Features;
use felix_wire::limits::{FRAME_PAYLOAD_MAX, JSON_RECORD_LEN_MAX, PUBLISHER_LEN_MAX, RECORD_LEN_MAX};

use super::Cx;
use super::refusal::Refusal;
use crate::admin_messages::StreamRoute;
use crate::cluster::Cluster;
use crate::env::Env;
use crate::logs::Logs;
use crate::projection::stream::frame::View;
use crate::shard::mail::Ids;

const MALFORMED_DELAY: &str =
    "the headers felix-delay and felix-deliver-at must be decimal numbers of milliseconds";

const DELAYS_NEED_GROUPS: &str = "delays need a durable stream, because only consumer groups wait for them";
const NO_DELAYS: &str =
    "a compacted stream takes no delays, because compaction could remove a record before it is due";

pub(crate) const NEEDS_KEYS: &str = "a compacted stream takes only records with a stored key";

/// Whether some record has no key.
fn lacks_keys(records: &Records) -> bool {
    records.entries().any(|entry| entry.key.is_none())
}

/// Whether the broker stores the routing key of this client's publishes. A client with private features stores keys itself,
/// and may send records of several keys under one routing key.
///
/// A broker of 0.1 would take the retry of an idempotent batch for another batch if the first attempt had its key stored.
#[inline]
pub(super) fn stores_routing_key(features: Features, is_idempotent: bool, cluster: &Cluster) -> bool {
    features.intersection(Features::RECORD_METADATA | Features::CORE_HINTS) == Features::NONE
        && (cluster.formats_0_2 || !is_idempotent)
}

/// Gives `key` to each record that has none.
///
/// # Errors
/// The records would be too large.
pub(super) fn with_key(records: &Records, key: &[u8]) -> Result<Records, Refusal> {
    let entries = records.entries().map(|entry| Entry { key: entry.key.or(Some(key)), ..entry });
    rewritten(records, entries)
        .ok_or_else(|| Refusal::limit("the batch is too large with the key added to each record"))
}

/// Checks a client's records, and adds `subject` as their publisher if the cluster records publishers.
///
/// # Errors
/// The records have metadata that is not allowed, or are too large. They are unchanged.
#[inline]
pub(crate) fn admit(
    records: &mut Records,
    subject: &str,
    route: &StreamRoute,
    features: Features,
    cx: &Cx<'_>,
) -> Result<Ids, Refusal> {
    let (cluster, mut ids) = (&cx.routes.cluster, Ids::None);
    if cluster.is_compacted(route.uid) && lacks_keys(records) {
        return Err(Refusal::invalid(NEEDS_KEYS));
    }
    if records.is_annotated() && check(records)? {
        ids = check_directives(records, route, features.contains(Features::QUEUES), cx.hosts.logs(), cx.env)?;
    }
    if cluster.record_publishers {
        *records = with_publisher(records, subject)?;
    }
    Ok(ids)
}

/// Checks the ids and delays in the records' headers. `negotiated`: the client has `Features::QUEUES`, and relies on them.
///
/// # Errors
/// An id or delay is invalid, or would have no effect.
pub(crate) fn check_directives(
    records: &Records,
    route: &StreamRoute,
    negotiated: bool,
    logs: Option<&Logs>,
    env: &Env,
) -> Result<Ids, Refusal> {
    let (cluster, mut has_ids) = (&env.routes.cluster, false);
    let age_ms = retention_age_ms(route, cluster, logs);
    for entry in records.entries() {
        has_ids |= check_directive(&entry, route, age_ms, env)?;
    }
    match (has_ids, route.is_durable(), negotiated) {
        (true, true, true) => Ok(Ids::Check),
        (true, true, false) => Ok(Ids::Remember),
        (true, false, true) => Err(Refusal::invalid("deduplication ids need a durable stream")),
        _ => Ok(Ids::None),
    }
}

/// Checks one record's id and delay for a stream that keeps records for `age_ms`. Returns whether it has an id.
///
/// # Errors
/// As for [`check_directives`].
pub(crate) fn check_directive(
    entry: &Entry<'_>,
    route: &StreamRoute,
    age_ms: Option<u64>,
    env: &Env,
) -> Result<bool, Refusal> {
    let (cluster, id) = (&env.routes.cluster, entry.id());
    id.map_or(Ok(()), check_id)?;
    let due_ms = entry.due_ms(env.unix_ms).map_err(|_| Refusal::invalid(MALFORMED_DELAY))?;
    if due_ms.is_some() {
        entry.check_times().map_err(Refusal::invalid)?;
    }
    match (due_ms, age_ms) {
        (Some(_), _) if !route.is_durable() => Err(Refusal::invalid(DELAYS_NEED_GROUPS)),
        (Some(_), _) if cluster.is_compacted(route.uid) => Err(Refusal::invalid(NO_DELAYS)),
        // `due_ms` rounds up by a millisecond.
        (Some(due_ms), Some(age_ms)) if due_ms.saturating_sub(env.unix_ms + 1) > age_ms => {
            Err(delay_too_long(age_ms))
        }
        _ => Ok(id.is_some()),
    }
}

/// The age at which the stream's records are deleted. With a tier, the local limit only moves them to the object store.
pub(super) fn retention_age_ms(route: &StreamRoute, cluster: &Cluster, logs: Option<&Logs>) -> Option<u64> {
    age_limit_ms(route, cluster, logs.and_then(|logs| logs.settings().retention.age_ms))
}

/// Like `retention_age_ms`, given the broker's default.
pub(crate) fn age_limit_ms(route: &StreamRoute, cluster: &Cluster, default_ms: Option<u64>) -> Option<u64> {
    if let Some(tiered) = cluster.tiers.get(&route.uid) {
        let limits = tiered.tier.retention.effective(Retention::default());
        return Some(limits.max_age_seconds?.saturating_mul(1_000));
    }
    route.log?.age_ms.or(default_ms)
}

pub(super) fn delay_too_long(age_ms: u64) -> Refusal {
    let message = format!("the delay exceeds the stream's retention age of {} s", age_ms / 1_000);
    Refusal { message: message.into(), ..Refusal::invalid("") }
}

pub(super) fn check_id(id: &[u8]) -> Result<(), Refusal> {
    if is_valid_id(id) { Ok(()) } else { Err(Refusal::invalid(INVALID_ID)) }
}

/// Adds the publisher to forwarded records, if the sender had not yet learned that the cluster records it.
///
/// # Errors
/// The records would be too large.
pub(crate) fn admit_forwarded(
    records: Records,
    subject: &str,
    cluster: &Cluster,
) -> Result<Records, Refusal> {
    let lacks = cluster.record_publishers && records.entries().any(|entry| entry.publisher.is_none());
    if lacks { with_publisher(&records, subject) } else { Ok(records) }
}

/// Returns whether a record may have a header that brokers act on.
fn check(records: &Records) -> Result<bool, Refusal> {
    let mut has_directives = false;
    for record in records {
        let entry = Entry::stored(record, true);
        if entry.publisher.is_some() {
            return Err(Refusal::invalid("a client cannot set the publisher of a record"));
        }
        if record.len() > RECORD_LEN_MAX {
            return Err(Refusal::limit("a record and its metadata must fit one frame"));
        }
        has_directives =
            has_directives || entry.headers.iter().any(|(name, _)| name.starts_with(HEADER_PREFIX));
    }
    Ok(has_directives)
}

fn with_publisher(records: &Records, subject: &str) -> Result<Records, Refusal> {
    if subject.len() > PUBLISHER_LEN_MAX {
        return Err(Refusal::limit(
            "the token's subject exceeds 255 bytes, so it cannot be stored as the publisher",
        ));
    }
    let entries = records.entries().map(|entry| Entry { publisher: Some(subject.as_bytes()), ..entry });
    rewritten(records, entries)
        .ok_or_else(|| Refusal::limit("the batch is too large with the publisher added to each record"))
}

/// The entries that replace `records`, unless they exceed a frame.
fn rewritten<'a>(records: &Records, entries: impl Iterator<Item = Entry<'a>> + Clone) -> Option<Records> {
    let (bytes, largest) = (entries.clone().map(|entry| entry.encoded_len()))
        .fold((0, 0), |(bytes, largest), len| (bytes + 4 + len, len.max(largest)));
    if bytes > FRAME_PAYLOAD_MAX as usize || largest > RECORD_LEN_MAX {
        return None;
    }
    let mut run = RecordsBuilder::with_capacity(bytes);
    entries.for_each(|entry| run.push_entry(&entry));
    Some(run.finish_annotated().compressed_like(records))
}

/// What a client reads. `publishers` says whether it negotiated them for this kind of request.
pub(super) fn view(features: Features, publishers: bool) -> View {
    if features.contains(Features::RECORD_METADATA | Features::BINARY_MESSAGES | Features::LARGE_READS) {
        View::Entries
    } else if publishers {
        View::Publishers
    } else {
        View::Values
    }
}

/// The payload of a record in a page. In an `annotated` page, plain records become entries too.
pub(super) fn page_payload(value: &Bytes, entry: Option<&Bytes>, annotated: bool) -> Bytes {
    match entry {
        _ if !annotated => value.clone(),
        Some(entry) => entry.clone(),
        None => Entry::plain(value).to_bytes(),
    }
}

/// The `publisher` field of a record in a page. Only JSON has that field, so records too large for JSON go without.
pub(super) fn page_publisher(entry: Option<&Bytes>, view: View) -> Option<Cow<'static, str>> {
    let entry =
        Entry::decode(entry.filter(|entry| view == View::Publishers && entry.len() <= JSON_RECORD_LEN_MAX)?)?;
    Some(String::from_utf8_lossy(entry.publisher?).into_owned().into())
}
