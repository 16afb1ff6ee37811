//! Record metadata at the edge: what a client may publish, and how much of it a client reads. Scope: functions.
//! Invariants: only a broker sets the publisher; no metadata is stored until the cluster has enabled it; an entry that is
//! accepted fits one frame.

use std::borrow::Cow;

use bytes::Bytes;
use felix_wire::client::{Entry, Records, RecordsBuilder};
use felix_wire::features::Features;
use felix_wire::limits::{FRAME_PAYLOAD_MAX, JSON_RECORD_LEN_MAX, PUBLISHER_LEN_MAX, RECORD_LEN_MAX};

use super::refusal::Refusal;
use crate::cluster::Cluster;
use crate::projection::stream::frame::View;

/// Checks a client's records, and adds `subject` as their publisher if the cluster records publishers.
///
/// # Errors
/// The records have metadata that is not allowed, or are too large. They are unchanged.
#[inline]
pub fn admit(records: &mut Records, subject: &str, cluster: &Cluster) -> Result<(), Refusal> {
    if records.is_annotated() {
        check(records, cluster)?;
    }
    if cluster.record_publishers {
        *records = with_publisher(records, subject)?;
    }
    Ok(())
}

/// Adds the publisher to forwarded records, if the sender had not yet learned that the cluster records it.
///
/// # Errors
/// The records would be too large.
pub fn admit_forwarded(records: Records, subject: &str, cluster: &Cluster) -> Result<Records, Refusal> {
    let lacks = cluster.record_publishers && records.entries().any(|entry| entry.publisher.is_none());
    if lacks { with_publisher(&records, subject) } else { Ok(records) }
}

fn check(records: &Records, cluster: &Cluster) -> Result<(), Refusal> {
    if !cluster.record_metadata {
        return Err(Refusal::invalid(
            "record metadata is not enabled; upgrade every broker, then run `felix cluster upgrade finish`",
        ));
    }
    if records.entries().any(|entry| entry.publisher.is_some()) {
        return Err(Refusal::invalid("a client cannot set the publisher of a record"));
    }
    if records.iter().any(|entry| entry.len() > RECORD_LEN_MAX) {
        return Err(Refusal::limit("a record and its metadata must fit one frame"));
    }
    Ok(())
}

fn with_publisher(records: &Records, subject: &str) -> Result<Records, Refusal> {
    if subject.len() > PUBLISHER_LEN_MAX {
        return Err(Refusal::limit(
            "the token's subject exceeds 255 bytes, so it cannot be stored as the publisher",
        ));
    }
    let entries = records.entries().map(|entry| Entry { publisher: Some(subject.as_bytes()), ..entry });
    let (bytes, largest) = (entries.clone().map(|entry| entry.encoded_len()))
        .fold((0, 0), |(bytes, largest), len| (bytes + 4 + len, len.max(largest)));
    if bytes > FRAME_PAYLOAD_MAX as usize || largest > RECORD_LEN_MAX {
        return Err(Refusal::limit("the batch is too large with the publisher added to each record"));
    }
    let mut run = RecordsBuilder::with_capacity(bytes);
    entries.for_each(|entry| run.push_entry(&entry));
    Ok(run.finish_annotated())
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
