//! Compresses the publishes of a plan that has `Plan::compresses`. Scope: functions.
//! Invariants: other plans draw nothing here; each attempt draws again, so a retry may use another codec or none.

use bytes::BytesMut;
use felix_runtime::sim::SimRng;
use felix_wire::client::{PublishHead, Records, annotated, compressed, encode_publish_head};
use felix_wire::compression::{Codec, Compressed, Format};
use felix_wire::features::Features;

/// What a client announces. Half of the subscriptions get LZ4 batches as they are, and the broker decompresses the others.
pub(crate) const FEATURES: [Features; 2] = [
    Features::BINARY_MESSAGES.union(Features::ZSTD),
    Features::BINARY_MESSAGES.union(Features::ZSTD).union(Features::LZ4),
];

/// The codec of the next publish.
pub(crate) fn draw(compresses: bool, rng: &mut SimRng) -> Option<Codec> {
    compresses
        .then(|| [None, Some(Codec::Lz4), Some(Codec::Zstd), Some(Codec::Zstd)][rng.below(4) as usize])?
}

/// A binary publish. Unlike the SDK, it compresses even the smallest batch that shrinks, since most workloads have no others.
pub(crate) fn encode_publish(head: &PublishHead<'_>, records: &Records, codec: Option<Codec>) -> BytesMut {
    let (mut out, run_len) = (BytesMut::new(), records.encoded_len());
    let write_head = |out: &mut BytesMut| {
        encode_publish_head(head, records.count(), run_len, out).expect("names and keys are short");
    };
    let write_plain = |out: &mut BytesMut| {
        write_head(out);
        out.extend_from_slice(records.bytes());
    };
    let bytes = codec.and_then(|codec| codec.compress(records.bytes())).filter(|bytes| bytes.len() < run_len);
    match codec.zip(bytes) {
        Some((codec, bytes)) => {
            let body = Compressed { format: Format::Run(codec), bytes: bytes.into(), run_len };
            compressed::wrap(&mut out, &body, records.is_annotated(), write_head);
        }
        None if records.is_annotated() => annotated::wrap(&mut out, 0, write_plain),
        None => write_plain(&mut out),
    }
    out
}

/// A run of encoded entries.
pub(crate) fn entries(encoded: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Records {
    Records::from_payloads(encoded).into_annotated().expect("the entries are valid")
}
