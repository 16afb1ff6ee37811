//! The JSON fields of a record. Scope: values.
//! Invariants: bytes that are not UTF-8 appear in a field that ends in `_base64`; absent metadata has no field.

use std::borrow::Cow;
use std::time::UNIX_EPOCH;

use felix_sdk_client::Record;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::json;

use crate::output::text_or_base64;

/// A record's payload and metadata, to be flattened into a document. A null value has an empty `payload`.
pub struct Fields<'a>(pub &'a Record);

struct Header<'a>(&'a [u8], Option<&'a [u8]>);

impl Serialize for Fields<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (record, mut map) = (self.0, serializer.serialize_map(None)?);
        bytes_field(&mut map, "payload", record.value.as_deref().unwrap_or_default())?;
        if record.value.is_none() {
            map.serialize_entry("null", &true)?;
        }
        if let Some(key) = &record.key {
            bytes_field(&mut map, "key", key)?;
        }
        if !record.headers.is_empty() {
            let headers = record.headers.iter().map(|(name, value)| Header(name, value.as_deref()));
            map.serialize_entry("headers", &headers.collect::<Vec<_>>())?;
        }
        if let Some(since) = record.event_time.and_then(|at| at.duration_since(UNIX_EPOCH).ok()) {
            map.serialize_entry("event_time_ms", &since.as_millis())?;
        }
        if let Some(publisher) = &record.publisher {
            map.serialize_entry("publisher", publisher)?;
        }
        map.end()
    }
}

impl JsonSchema for Fields<'_> {
    fn schema_name() -> Cow<'static, str> {
        "Fields".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let text = json!({"type": "string"});
        let header = json!({
            "name": text, "name_base64": text, "value": {"type": ["string", "null"]}, "value_base64": text,
        });
        json_schema!({"type": "object", "properties": {
            "payload": text, "payload_base64": text, "null": {"type": "boolean"}, "key": text, "key_base64": text,
            "headers": {"type": "array", "items": {"type": "object", "properties": header}},
            "event_time_ms": {"type": "integer"}, "publisher": text,
        }})
    }
}

impl Serialize for Header<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        bytes_field(&mut map, "name", self.0)?;
        match self.1 {
            Some(value) => bytes_field(&mut map, "value", value)?,
            None => map.serialize_entry("value", &())?,
        }
        map.end()
    }
}

fn bytes_field<M: SerializeMap>(map: &mut M, name: &str, bytes: &[u8]) -> Result<(), M::Error> {
    match text_or_base64(bytes) {
        (Some(text), _) => map.serialize_entry(name, text),
        (None, base64) => map.serialize_entry(&format_args!("{name}_base64"), &base64),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn binary_and_null_parts_are_told_apart_from_text() {
        let at = UNIX_EPOCH + Duration::from_millis(7);
        let mut record = Record::null().key(&b"\xff"[..]).header("a", &b"\xfe"[..]).event_time(at);
        record.headers.push((b"\xfd"[..].into(), None));
        record.publisher = Some("me".into());
        let expected = json!({
            "payload": "", "null": true, "key_base64": "/w==", "event_time_ms": 7, "publisher": "me",
            "headers": [{"name": "a", "value_base64": "/g=="}, {"name_base64": "/Q==", "value": null}],
        });
        assert_eq!(serde_json::to_value(Fields(&record)).unwrap(), expected);
    }
}
