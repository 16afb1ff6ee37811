//! Subscription filters, behind `Features::TIMED_EVENTS`. Scope: values.
//! Owns: what a filter matches, for brokers and clients alike. The member is kept outside `Subscribe`, because a new field
//! would break code that constructs it.
//! Invariants: a decoded filter is within the limits; no input panics.
//!
//! A `subscribe` may have the member `filter`, with any of `keys`, `key_prefixes` and `headers`. The first two are lists of
//! values, and each header is an object with a `name` and a list of `values`. Names and values are in base64. A record
//! matches if it has one of the values of every list. If it repeats a header name, only the last value counts. An unknown
//! member, an empty list of header values, or more than 32 values or 64 KiB in all gets `invalid_request`.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{Entry, Message, finish_frame, json};
use crate::flags::Flags;

/// The most values in a filter. A broker may compare each with every record.
pub const VALUES_MAX: usize = 32;
/// The most bytes of a filter's names and values.
pub const BYTES_MAX: usize = 64 << 10;

const TOO_LARGE: &str = "a filter may have at most 32 values, of 64 KiB together";
const MALFORMED: &str = "the filter is malformed; it takes keys, key_prefixes and headers, in base64";

/// Conditions on a record's key and headers. An empty filter matches every record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Filter {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    key_prefixes: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    headers: Vec<Header>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Value(#[serde(with = "json::base64_bytes")] Bytes);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    name: Value,
    values: Vec<Value>,
}

impl Filter {
    /// Adds a key that a record may have.
    pub fn add_key(&mut self, key: Bytes) {
        self.keys.push(Value(key));
    }

    /// Adds a prefix that a record's key may have.
    pub fn add_key_prefix(&mut self, prefix: Bytes) {
        self.key_prefixes.push(Value(prefix));
    }

    /// Requires a header, and adds a value that it may have.
    pub fn add_header(&mut self, name: Bytes, value: Bytes) {
        match self.headers.iter_mut().find(|header| header.name.0 == name) {
            Some(header) => header.values.push(Value(value)),
            None => self.headers.push(Header { name: Value(name), values: vec![Value(value)] }),
        }
    }

    /// The keys that a record may have. Without any, it may have every key.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.keys.iter().map(|key| &*key.0)
    }

    /// The number of its values, which is 0 if it matches every record.
    #[must_use]
    pub fn value_count(&self) -> usize {
        self.values().count()
    }

    /// The bytes of its names and values.
    #[must_use]
    pub fn byte_count(&self) -> usize {
        self.values().chain(self.headers.iter().map(|header| &header.name)).map(|value| value.0.len()).sum()
    }

    /// Whether a record passes. A missing key and a null header value match nothing, and the last header of a name counts.
    #[must_use]
    #[inline]
    pub fn matches(&self, entry: &Entry<'_>) -> bool {
        let key_is = |values: &[Value], test: fn(&[u8], &[u8]) -> bool| {
            values.is_empty() || entry.key.is_some_and(|key| values.iter().any(|value| test(key, &value.0)))
        };
        let has = |wanted: &Header| {
            let value = entry.headers.value(&wanted.name.0);
            value.is_some_and(|value| wanted.values.iter().any(|wanted| wanted.0 == value))
        };
        key_is(&self.keys, <[u8]>::eq)
            && key_is(&self.key_prefixes, <[u8]>::starts_with)
            && self.headers.iter().all(has)
    }

    /// Checks the limits.
    ///
    /// # Errors
    /// What is wrong with the filter.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.headers.iter().any(|header| header.values.is_empty()) {
            return Err(MALFORMED);
        }
        if self.value_count() > VALUES_MAX || self.byte_count() > BYTES_MAX { Err(TOO_LARGE) } else { Ok(()) }
    }

    /// Appends the frame of `subscribe` with this filter.
    pub fn encode_subscribe(&self, subscribe: &Message<'_>, out: &mut BytesMut) {
        let start = out.len();
        subscribe.encode_frame(out);
        // Replaces the closing brace.
        out.truncate(out.len() - 1);
        out.extend_from_slice(br#","filter":"#);
        json::write_json(out, self);
        out.extend_from_slice(b"}");
        finish_frame(out, start, Flags::JSON);
    }

    /// The filter in the payload of a valid `subscribe`, unless it is absent or empty.
    ///
    /// # Errors
    /// What is wrong with the filter.
    pub fn of_subscribe(payload: &[u8]) -> Result<Option<Filter>, &'static str> {
        #[derive(Deserialize)]
        struct Member {
            filter: Option<Filter>,
        }
        // Parsed values take several times the memory of their text.
        if payload.len() > 2 * BYTES_MAX {
            return Err(TOO_LARGE);
        }
        let filter =
            serde_json::from_slice::<Member>(payload).map_err(|_| MALFORMED)?.filter.unwrap_or_default();
        filter.check()?;
        Ok((filter.value_count() > 0).then_some(filter))
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        let headers = self.headers.iter().flat_map(|header| &header.values);
        self.keys.iter().chain(&self.key_prefixes).chain(headers)
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use super::super::Headers;
    use super::*;
    use crate::frame::HEADER_LEN;

    fn parse(filter: &str) -> Result<Option<Filter>, &'static str> {
        Filter::of_subscribe(format!(r#"{{"type":"subscribe","filter":{filter}}}"#).as_bytes())
    }

    fn matches(filter: &Filter, key: Option<&str>, headers: &[(&str, Option<&str>)]) -> bool {
        let mut list = Vec::new();
        for (name, value) in headers {
            Headers::push(&mut list, name.as_bytes(), value.map(str::as_bytes));
        }
        let headers = Headers::decode(&list).unwrap();
        filter.matches(&Entry { key: key.map(str::as_bytes), headers, ..Entry::default() })
    }

    #[test]
    fn a_record_needs_one_value_of_every_condition() {
        let mut filter = Filter::default();
        assert!(matches(&filter, None, &[]));
        filter.add_key_prefix("".into());
        assert!(matches(&filter, Some(""), &[]) && !matches(&filter, None, &[]));
        filter.add_key("a".into());
        filter.add_key("b".into());
        assert!(matches(&filter, Some("b"), &[]) && !matches(&filter, Some("ab"), &[]));
        filter.add_header("zone".into(), "eu".into());
        filter.add_header("kind".into(), "".into());
        filter.add_header("zone".into(), "us".into());
        assert!(matches(
            &filter,
            Some("a"),
            &[("zone", Some("x")), ("zone", Some("us")), ("kind", Some(""))]
        ));
        for last in [Some("x"), None] {
            assert!(!matches(
                &filter,
                Some("a"),
                &[("zone", Some("us")), ("kind", Some("")), ("zone", last)]
            ));
        }
        assert!(!matches(&filter, Some("a"), &[("zone", Some("us")), ("kind", None)]));
        assert!(!matches(&filter, Some("a"), &[("Zone", Some("us")), ("kind", Some(""))]));
    }

    #[test]
    fn a_filter_round_trips_in_a_request() {
        let (mut filter, mut out) = (Filter::default(), BytesMut::new());
        filter.add_key(Bytes::from_static(b"\xff"));
        filter.add_header("n".into(), "v".into());
        filter.encode_subscribe(&Message::Topology, &mut out);
        let text =
            r#"{"type":"topology","filter":{"keys":["/w=="],"headers":[{"name":"bg==","values":["dg=="]}]}}"#;
        assert_eq!(&out[HEADER_LEN..], text.as_bytes());
        assert_eq!(Filter::of_subscribe(text.as_bytes()), Ok(Some(filter)));
        assert_eq!((parse("{}"), parse("null"), Filter::of_subscribe(b"{}")), (Ok(None), Ok(None), Ok(None)));
    }

    #[test]
    fn a_bad_filter_is_refused() {
        for bad in
            [r#"{"key":["YQ=="]}"#, r#"{"keys":["a"]}"#, r#"{"headers":[{"name":"","values":[]}]}"#, "7"]
        {
            assert_eq!(parse(bad), Err(MALFORMED), "{bad}");
        }
        let keys = |count, key: &str| parse(&format!(r#"{{"keys":{:?}}}"#, vec![key; count])).map(|_| ());
        assert_eq!((keys(32, ""), keys(33, "")), (Ok(()), Err(TOO_LARGE)));
        assert_eq!(keys(1, &"YWFh".repeat(22_000)), Err(TOO_LARGE));
    }
}
