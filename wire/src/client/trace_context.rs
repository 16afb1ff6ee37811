//! The W3C trace context in a record's headers. Scope: values.
//! Invariants: of repeated headers the last counts, as in Kafka's instrumentation; an invalid context is ignored, never refused.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::fmt;
use std::sync::Arc;

use super::{Entry, Records};

pub const PARENT_HEADER: &str = "traceparent";
pub const STATE_HEADER: &str = "tracestate";
/// The length that W3C Trace Context requires everyone to pass on.
pub const STATE_LEN_MAX: usize = 512;

const SAMPLED: u8 = 1;

/// The value of a `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub trace_id: [u8; 16],
    pub span_id: [u8; 8],
    pub flags: u8,
}

impl TraceParent {
    /// Reads a header's value. Of a later version than 00, it reads the fields that 00 has.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<TraceParent> {
        let (known, rest) = value.split_first_chunk::<55>()?;
        let [version] = hex(known.get(..2)?)?;
        let has_dashes = [2, 35, 52].into_iter().all(|at| known.get(at) == Some(&b'-'));
        let ends_well = rest.is_empty() || version > 0 && rest.starts_with(b"-");
        let (trace_id, span_id) = (hex(known.get(3..35)?)?, hex(known.get(36..52)?)?);
        let [flags] = hex(known.get(53..)?)?;
        (has_dashes && ends_well && version != u8::MAX && trace_id != [0; 16] && span_id != [0; 8])
            .then_some(TraceParent { trace_id, span_id, flags })
    }

    /// Like `parse`, for a sampled trace only. Most are not, so this looks at the flag first.
    #[inline]
    fn parse_sampled(value: &[u8]) -> Option<TraceParent> {
        if digit(*value.get(54)?)? & SAMPLED == 0 { None } else { TraceParent::parse(value) }
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (trace, span) = (u128::from_be_bytes(self.trace_id), u64::from_be_bytes(self.span_id));
        write!(f, "00-{trace:032x}-{span:016x}-{:02x}", self.flags)
    }
}

/// The value of a `tracestate` header, if it is printable ASCII and neither empty nor too long.
#[must_use]
pub fn trace_state(value: &[u8]) -> Option<&str> {
    let is_printable = |byte: &u8| matches!(byte, b' '..=b'~' | b'\t');
    let is_valid = (1..=STATE_LEN_MAX).contains(&value.len()) && value.iter().all(is_printable);
    str::from_utf8(value).ok().filter(|_| is_valid)
}

/// Consecutive records with the same sampled context, such as those of one send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sampled {
    pub parent: TraceParent,
    pub state: Option<Arc<str>>,
    /// The offset of the first, or its index in a batch that has no offsets yet.
    pub first: u64,
    pub count: u32,
}

impl Sampled {
    /// Finds the sampled records of a run whose first record is number `base`.
    #[must_use]
    pub fn in_run(records: &Records, base: u64) -> Vec<Sampled> {
        if !records.is_annotated() {
            return Vec::new();
        }
        Sampled::among((base..).zip(records))
    }

    /// Finds the sampled records among numbered, encoded entries.
    #[must_use]
    pub fn among<'a>(entries: impl Iterator<Item = (u64, &'a [u8])>) -> Vec<Sampled> {
        let mut found: Vec<Sampled> = Vec::new();
        for (number, entry) in entries {
            let Some(parent) = Entry::header_of(entry, PARENT_HEADER).and_then(TraceParent::parse_sampled)
            else {
                continue;
            };
            match found.last_mut() {
                Some(last) if last.parent == parent && last.first + u64::from(last.count) == number => {
                    last.count += 1;
                }
                _ => {
                    let state = Entry::header_of(entry, STATE_HEADER).and_then(trace_state).map(Arc::from);
                    found.push(Sampled { parent, state, first: number, count: 1 });
                }
            }
        }
        found
    }
}

fn hex<const LEN: usize>(text: &[u8]) -> Option<[u8; LEN]> {
    let mut bytes = [0; LEN];
    for (byte, &[high, low]) in bytes.iter_mut().zip(text.as_chunks().0) {
        *byte = digit(high)? << 4 | digit(low)?;
    }
    Some(bytes)
}

#[inline]
fn digit(character: u8) -> Option<u8> {
    match character {
        b'0'..=b'9' => Some(character - b'0'),
        b'a'..=b'f' => Some(character - b'a' + 10),
        _ => None,
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::client::Headers;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn only_valid_parents_are_read() {
        let parse = |text: &str| TraceParent::parse(text.as_bytes()).map(|parent| parent.to_string());
        assert_eq!(parse(PARENT).unwrap(), PARENT);
        assert_eq!(parse(&format!("cc{}-later", &PARENT[2..])).unwrap(), PARENT);
        let invalid = [
            format!("{PARENT}-later"),
            format!("cc{}later", &PARENT[2..]),
            format!("ff{}", &PARENT[2..]),
            PARENT.to_uppercase(),
            PARENT.replace('-', "_"),
            PARENT.replace("b7ad6b7169203331", &"0".repeat(16)),
            PARENT.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
        ];
        for text in invalid.iter().map(String::as_str).chain((0..PARENT.len()).map(|len| &PARENT[..len])) {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn neighbours_with_the_same_sampled_context_form_one_run() {
        let (unsampled, other) = (PARENT.replace("-01", "-02"), PARENT.replace("b7ad", "1111"));
        let records: [&[(&str, &str)]; 7] = [
            &[(PARENT_HEADER, PARENT), (STATE_HEADER, "a=1")],
            &[(PARENT_HEADER, &unsampled), ("x", "y"), (PARENT_HEADER, PARENT)],
            &[(PARENT_HEADER, PARENT), (PARENT_HEADER, &unsampled)],
            &[(PARENT_HEADER, PARENT), (STATE_HEADER, "a=\u{e9}")],
            &[(PARENT_HEADER, &other)],
            &[(PARENT_HEADER, "nonsense")],
            &[],
        ];
        let lists = records.map(|headers| {
            let mut list = Vec::new();
            for (name, value) in headers {
                Headers::push(&mut list, name.as_bytes(), Some(value.as_bytes()));
            }
            list
        });
        let run = Records::from_entries(lists.iter().map(|list| Entry {
            event_time_ms: Some(1),
            key: Some(b"key"),
            headers: Headers::decode(list).unwrap(),
            ..Entry::plain(b"value")
        }));
        let found = Sampled::in_run(&run, 10);
        let found = Vec::from_iter(found.iter().map(|run| (run.first, run.count, run.state.as_deref())));
        assert_eq!(found, [(10, 2, Some("a=1")), (13, 1, None), (14, 1, None)]);
        assert_eq!(Sampled::in_run(&Records::from_payloads(&run), 0), [], "bare values have no headers");
    }
}
