//! Encodes spans as OTLP's `ExportTraceServiceRequest`. Scope: functions.
//!
//! OpenTelemetry's SDK builds each span twice, from dozens of allocations, before it encodes it. That would count toward the
//! CPU time of every sampled record, so this writes the few fields directly. Their numbers are those of `trace/v1/trace.proto`.

use std::collections::BTreeMap;
use std::io::Write as _;

use felix_datapath::spans::{Operation, Source, Span};
use rand::Rng;

const VARINT: u64 = 0;
const FIXED64: u64 = 1;
const DELIMITED: u64 = 2;
const FIXED32: u64 = 5;

const KIND_INTERNAL: u64 = 1;
const KIND_SERVER: u64 = 2;
const STATUS_ERROR: u64 = 2;
/// Span flags above the trace flags: it is known that the parent is in another process.
const REMOTE_PARENT: u32 = 0x300;
const SPAN_ATTRIBUTES: u64 = 9;

/// Returns the request and its number of spans. `zero_unix_ns` is the wall time at the broker's tick zero.
pub(crate) fn request(
    resource: &BTreeMap<String, String>,
    spans: impl Iterator<Item = Span>,
    zero_unix_ns: u64,
) -> (Vec<u8>, usize) {
    let (mut out, mut count, mut random) = (Message(Vec::with_capacity(64 << 10)), 0, rand::rng());
    out.nested(1, |resource_spans| {
        resource_spans.nested(1, |own| resource.iter().for_each(|(name, value)| own.text(1, name, value)));
        resource_spans.nested(2, |scope_spans| {
            scope_spans.nested(1, |scope| scope.bytes(1, b"felix"));
            for span in spans {
                scope_spans
                    .nested(2, |out| encode(&span, random.random_range(1..=u64::MAX), zero_unix_ns, out));
                count += 1;
            }
        });
    });
    (out.0, count)
}

/// Reads `partial_success.rejected_spans` from the start of an `ExportTraceServiceResponse`. Both are the first field of their
/// message.
pub(crate) fn rejected_spans(response: &[u8]) -> Option<u64> {
    let mut bytes = response.iter();
    let mut varint = || {
        let mut value = 0;
        for (shift, byte) in (0..64).step_by(7).zip(&mut bytes) {
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    };
    let (outer, _length, inner) = (varint()?, varint()?, varint()?);
    varint().filter(|_| (outer, inner) == (1 << 3 | DELIMITED, 1 << 3 | VARINT))
}

fn encode(span: &Span, id: u64, zero_unix_ns: u64, out: &mut Message) {
    let Span { records, source: Source { stream, shard, client, start }, end, operation } = span;
    let (verb, kind, offset) = match operation {
        Operation::Commit { offset, .. } => ("commit", KIND_SERVER, offset.map(|offset| offset.0)),
        Operation::FailedCommit(_) => ("commit", KIND_SERVER, None),
        Operation::Deliver | Operation::DeliverToGroup { .. } => {
            ("deliver", KIND_INTERNAL, Some(records.first))
        }
    };
    out.bytes(1, &records.parent.trace_id);
    out.bytes(2, &id.to_be_bytes());
    records.state.iter().for_each(|state| out.bytes(3, state.as_bytes()));
    out.bytes(4, &records.parent.span_id);
    out.nested(5, |name| [verb, " ", &stream.name.stream].iter().for_each(|part| name.raw(part.as_bytes())));
    out.number(6, kind);
    for (field, time) in [(7, start), (8, end)] {
        out.varint(field << 3 | FIXED64);
        out.raw(&(zero_unix_ns + time.as_nanos()).to_le_bytes());
    }
    out.varint(16 << 3 | FIXED32);
    out.raw(&(REMOTE_PARENT | u32::from(records.parent.flags)).to_le_bytes());

    out.text(SPAN_ATTRIBUTES, "messaging.system", "felix");
    out.text(SPAN_ATTRIBUTES, "messaging.operation.name", verb);
    out.text(SPAN_ATTRIBUTES, "messaging.destination.name", &stream.name.stream);
    out.attribute(SPAN_ATTRIBUTES, "messaging.destination.partition.id", |value| {
        value.nested(1, |text| write!(text.0, "{}", shard.0).expect("a vector grows"));
    });
    out.text(SPAN_ATTRIBUTES, "messaging.felix.tenant", &stream.name.tenant);
    out.text(SPAN_ATTRIBUTES, "messaging.felix.namespace", &stream.name.namespace);
    client.iter().for_each(|client| out.text(SPAN_ATTRIBUTES, "messaging.felix.subject", client));
    offset.into_iter().for_each(|offset| out.integer("messaging.felix.offset", offset));
    if records.count > 1 {
        out.integer("messaging.batch.message_count", records.count.into());
    }
    match operation {
        Operation::Commit { duplicates: 0, .. } | Operation::Deliver => {}
        Operation::Commit { duplicates, .. } => {
            out.integer("messaging.felix.duplicates", (*duplicates).into())
        }
        Operation::FailedCommit(code) => {
            out.text(SPAN_ATTRIBUTES, "error.type", &code.name());
            out.nested(15, |status| status.number(3, STATUS_ERROR));
        }
        Operation::DeliverToGroup { group, attempt } => {
            out.text(SPAN_ATTRIBUTES, "messaging.consumer.group.name", group);
            out.integer("messaging.felix.attempt", (*attempt).into());
        }
    }
}

/// The fields of a protobuf message.
struct Message(Vec<u8>);

impl Message {
    fn raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }

    fn number(&mut self, field: u64, value: u64) {
        self.varint(field << 3 | VARINT);
        self.varint(value);
    }

    fn bytes(&mut self, field: u64, bytes: &[u8]) {
        self.nested(field, |out| out.raw(bytes));
    }

    /// Writes a field whose length is known only afterwards. One byte is left for it, which is usually enough.
    fn nested(&mut self, field: u64, write: impl FnOnce(&mut Message)) {
        self.varint(field << 3 | DELIMITED);
        self.0.push(0);
        let start = self.0.len();
        write(self);
        let end = self.0.len();
        self.varint((end - start) as u64);
        let (mut prefix, prefix_len) = ([0; 10], self.0.len() - end);
        if prefix_len == 1 {
            self.0[start - 1] = self.0[end];
        } else {
            prefix[..prefix_len].copy_from_slice(&self.0[end..]);
            self.0.copy_within(start..end, start - 1 + prefix_len);
            self.0[start - 1..][..prefix_len].copy_from_slice(&prefix[..prefix_len]);
        }
        self.0.pop();
    }

    /// Writes a `KeyValue`, for which `value` writes the `AnyValue`.
    fn attribute(&mut self, field: u64, name: &str, value: impl FnOnce(&mut Message)) {
        self.nested(field, |pair| {
            pair.bytes(1, name.as_bytes());
            pair.nested(2, value);
        });
    }

    fn text(&mut self, field: u64, name: &str, text: &str) {
        self.attribute(field, name, |value| value.bytes(1, text.as_bytes()));
    }

    fn integer(&mut self, name: &str, number: u64) {
        self.attribute(SPAN_ATTRIBUTES, name, |value| value.number(3, number));
    }
}
