//! Finds the sampled records of a fetch. Scope: one function, called only if traces are exported.

use std::ops::Range;

use felix_wire::client::trace_context::Sampled;

use crate::env::Env;
use crate::id::ShardId;
use crate::shard::request::{Chunk, Fetched};
use crate::spans::{Operation, Spans};

/// The records at `offsets` were added to a response. A stored batch is not decompressed for the sake of its spans.
#[inline(never)]
pub(super) fn fetched(spans: &mut Spans, shard: ShardId, fetched: &Fetched, offsets: Range<u64>, env: &Env) {
    let is_sent = |(offset, _): &(u64, &[u8])| offsets.contains(offset);
    for chunk in &fetched.chunks {
        let sampled = match chunk {
            Chunk::Run(slot) if slot.records.is_annotated() => {
                Sampled::among((slot.base.0..).zip(&slot.records).filter(is_sent))
            }
            Chunk::Stored(batch) if batch.head().annotated && batch.compression().is_none() => {
                Sampled::among(
                    batch.record_refs().map(|record| (record.offset.0, record.payload)).filter(is_sent),
                )
            }
            _ => continue,
        };
        spans.delivered(sampled, shard, None, || Operation::Deliver, env);
    }
}
