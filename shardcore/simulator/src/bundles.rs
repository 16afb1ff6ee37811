//! Encodes the bundles of a publisher that has `PublisherPlan::bundles`. Scope: one [`Joiner`] per burst of publishes.
//! Invariants: other publishers draw nothing here; joining never changes the order of publishes.

use bytes::{Bytes, BytesMut};
use felix_runtime::sim::SimRng;
use felix_wire::client::bundle::{self, BatchHead, BundleHead};
use felix_wire::client::{PublishHead, Records};
use felix_wire::compression::Codec;
use felix_wire::features::Features;
use felix_wire::frame::{Frame, whole_frame};
use felix_wire::id::RequestId;
use felix_wire::routing::{KeyMapping, shard_for};

use crate::plan::Plan;

/// What a publisher announces.
pub(crate) const FEATURES: Features = Features::BINARY_MESSAGES.union(Features::PUBLISH_BUNDLES);

/// Makes most publishers send bundles, and the cores batch their mail as in a real broker.
pub(crate) fn add(plan: &mut Plan, rng: &mut SimRng) {
    plan.batches_mail = true;
    for publisher in plan.clients.iter_mut().flat_map(|client| &mut client.publishers) {
        publisher.bundles = rng.below(5) > 0;
    }
    if rng.below(2) == 0 {
        // Each lane has a little credit of its own, and soon needs the pair's.
        plan.limits.pair_credit_items = 8 + rng.below(16) as u32;
    }
}

/// A bundle with the one publish that `head` describes, to a stream of `shards` shards.
pub(crate) fn encode(
    head: &PublishHead<'_>,
    request_id: RequestId,
    (shards, routed): (u32, bool),
    records: &Records,
    codec: Option<Codec>,
) -> BytesMut {
    let (PublishHead { tenant, namespace, stream, key, producer, .. }, mapping) =
        (*head, KeyMapping::JumpHash);
    let run = records.bytes();
    let body = codec.and_then(|codec| codec.compress(run)).filter(|body| body.len() < run.len());
    let batch = BatchHead {
        request_id,
        shard: shard_for(key, shards, mapping),
        routed,
        producer,
        annotated: records.is_annotated(),
        count: records.count(),
        run_len: run.len() as u32,
        compressed: codec.zip(body.as_ref().map(|body| body.len() as u32)),
    };
    let mut out = BytesMut::new();
    let head = BundleHead { tenant, namespace, stream, shards, mapping };
    let start = bundle::begin(&mut out, &head).expect("names are short");
    bundle::put_batch(&mut out, &batch);
    out.extend_from_slice(body.as_deref().unwrap_or(run));
    bundle::finish(&mut out, start);
    out
}

/// Merges consecutive bundles that have the same head.
#[derive(Default)]
pub(crate) struct Joiner {
    /// Where the last frame begins, and its head, if it is a bundle.
    last: Option<(usize, Bytes)>,
}

impl Joiner {
    /// Appends `frames` to `out`, which must not have changed since the last call.
    pub(crate) fn push(&mut self, frames: BytesMut, out: &mut BytesMut) {
        let frames = frames.freeze();
        match (split(&frames), &self.last) {
            (Some((head, batches)), Some((start, last))) if head == last => {
                out.extend_from_slice(&batches);
                bundle::finish(out, *start);
            }
            (parts, _) => {
                self.last = parts.map(|(head, _)| (out.len(), head));
                out.extend_from_slice(&frames);
            }
        }
    }
}

/// The head and the batches of `frames`, if that is a bundle.
fn split(frames: &Bytes) -> Option<(Bytes, Bytes)> {
    let (flags, payload) = whole_frame(frames, usize::MAX)?;
    let frame = Frame { flags, payload: frames.slice_ref(payload) };
    let batches_len: usize = bundle::open(&frame)?.ok()?.1.map(|batch| batch.head.encoded_len()).sum();
    let at = payload.len() - batches_len;
    Some((frame.payload.slice(..at), frame.payload.slice(at..)))
}
