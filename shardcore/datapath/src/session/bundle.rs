//! Serves publish bundles, and collects their acks. Sans-io. Scope: one [`BundleAcks`] per stream.
//! Invariants: each bundled batch gets one response, which waits for no other batch; an unanswered batch takes no room
//! here; the successes of one turn leave in one frame.
//! Not here: the layouts (`felix_wire::client::bundle`), the order of a shard's batches (`turn::publish_queue`).

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use felix_control::Action as Right;
use felix_runtime::planted::{self, Defect};
use felix_runtime::quic::StreamId;
use felix_wire::client::bundle::{self, ACK_LEN, Batch, BatchHead, Batches, BundleHead, BundleWindow};
use felix_wire::client::{RECORD_PREFIX_LEN, Records};
use felix_wire::features::Features;
use felix_wire::frame::DecodeError;
use felix_wire::id::{Offset, RequestId};
use felix_wire::limits::BUNDLE_BATCHES_MAX;

use super::acks::{AckSlot, Outcome};
use super::frames::refusal_of;
use super::publish::{check_count, route_refusal};
use super::refusal::Refusal;
use super::stream::KEPT_BYTES;
use super::{Action, Cx, Identity, Publish, Session, metadata};
use crate::access::Granted;
use crate::admin_messages::{CoreLimits, StreamRoute};
use crate::count::counters::Counter;
use crate::count::tenants::TenantCount;
use crate::route::{Place, Placing, place_or_forward, place_routed};
use crate::shard::mail::Ids;

/// The largest window that a stream is granted.
const WINDOW_BATCHES: u32 = 1_024;
const WINDOW_BYTES: usize = 1 << 20;
/// The most that a batch adds to a bundle, apart from its run.
const BATCH_HEAD_BYTES: u32 = 41;
/// A stream whose bundles are no larger is *light*: twice what the SDK aims for.
pub(super) const LIGHT_BUNDLE_BYTES: usize = 128 << 10;

const _: () = assert!(WINDOW_BATCHES as usize <= BUNDLE_BATCHES_MAX, "a window must fit one bundle");

/// The bundled batches of a stream that have not been answered.
#[derive(Debug, Default)]
pub(crate) struct BundleAcks {
    outstanding: usize,
    /// Those of them that have no outcome yet.
    unsettled: usize,
    /// The unfinished ack frame of the successes, or nothing.
    frame: BytesMut,
}

impl BundleAcks {
    /// Batches that have no outcome yet.
    pub(crate) fn unsettled(&self) -> usize {
        self.unsettled
    }

    /// Whether every batch has been answered.
    pub(crate) fn is_empty(&self) -> bool {
        self.outstanding == 0
    }

    /// Whether the client has exceeded the largest window.
    #[inline]
    pub(crate) fn is_over_window(&self) -> bool {
        self.outstanding > WINDOW_BATCHES as usize
    }

    /// Notes that a batch was handed to the core.
    fn open(&mut self) {
        self.unsettled += 1;
        self.outstanding += 1;
    }

    /// Notes that a batch has its outcome. It counts as answered, unless `push` follows.
    pub(super) fn settle(&mut self) {
        self.unsettled -= 1;
        self.outstanding -= 1;
    }

    /// Adds a success to the next frame. Returns whether it is that frame's first.
    #[inline]
    pub(super) fn push(&mut self, request_id: RequestId, offset: Option<Offset>) -> bool {
        let is_first = self.frame.is_empty();
        if is_first {
            bundle::begin_acks(&mut self.frame);
        } else if planted::is(Defect::BundleAckLost) {
            self.frame.truncate(self.frame.len() - ACK_LEN);
        }
        bundle::put_ack(&mut self.frame, request_id, offset);
        self.outstanding += 1;
        is_first
    }

    /// Writes the frame, if there are successes.
    pub(super) fn flush(&mut self, out: &mut BytesMut) {
        if self.frame.is_empty() {
            return;
        }
        bundle::finish(&mut self.frame, 0);
        out.extend_from_slice(&self.frame);
        self.frame.clear();
        self.outstanding = self.unsettled;
        if self.frame.capacity() > KEPT_BYTES && self.unsettled == 0 {
            self.frame = BytesMut::new();
        }
    }
}

/// The window that `auth_ok` announces. A client that fills it reaches no limit of its stream, and could send all of it
/// in one frame.
pub(super) fn window(limits: &CoreLimits) -> BundleWindow {
    let frame_max = limits.frame_bytes_max;
    let bytes = WINDOW_BYTES.min(limits.parked_bytes_per_stream.saturating_sub(1)) as u32;
    BundleWindow {
        batches: (frame_max / 4 / BATCH_HEAD_BYTES).clamp(1, WINDOW_BATCHES),
        bytes: bytes.min(frame_max / 2),
    }
}

/// What the batches of one bundle share.
struct Bundle<'a> {
    head: BundleHead<'a>,
    payload: &'a Bytes,
    identity: &'a Identity,
    features: Features,
    route: Result<Granted<&'a Arc<StreamRoute>>, Refusal>,
    /// What the remaining batches may take when uncompressed, so that a bundle costs no more memory than any frame.
    run_bytes_left: usize,
    is_malformed: bool,
}

impl Session {
    /// Hands each batch of a bundle to the core, or refuses it with nothing written.
    pub(super) fn take_bundle(
        &mut self,
        id: StreamId,
        identity: usize,
        payload: &Bytes,
        opened: Result<(BundleHead<'_>, Batches<'_>), DecodeError>,
        cx: &mut Cx<'_>,
    ) {
        let Some((identity, stream)) = self.identities.get(identity).zip(self.streams.get_mut(&id)) else {
            return;
        };
        stream.publishes = true;
        stream.is_light = payload.len() <= LIGHT_BUNDLE_BYTES;
        let (head, batches) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                // Its request ids are unknown, so only the end of the stream can tell the client.
                self.violation(cx);
                return self.break_stream(id, &refusal_of(error), cx);
            }
        };
        let mut bundle = Bundle {
            head,
            payload,
            identity,
            features: stream.features,
            route: authorize(identity, &head, cx),
            run_bytes_left: stream.reader.max_payload(),
            is_malformed: false,
        };
        let (tenant, mut count, mut admitted_bytes) = (identity.tenant, 0, 0);
        for batch in batches {
            count += 1;
            let BatchHead { request_id, producer, .. } = batch.head;
            match bundle.admit(&batch, cx) {
                Ok((place, records, ids)) => {
                    admitted_bytes +=
                        batch.head.run_len as usize - RECORD_PREFIX_LEN * records.count() as usize;
                    stream.begin_publish(records.encoded_len());
                    stream.bundled.open();
                    let ack = Some(AckSlot::Bundled(request_id));
                    let publish = Publish { stream: id, tenant, place, records, producer, ids, ack };
                    cx.actions.push(Action::Publish(publish));
                }
                Err(refusal) => {
                    cx.counters.add(Counter::PublishesRefused, 1);
                    cx.tenants.add(tenant, TenantCount::Refused, 1);
                    stream.reply_bundled(request_id, &Outcome::Refused(Box::new(refusal)));
                }
            }
        }
        cx.counters.add(Counter::PublishBundles, 1);
        cx.counters.add(Counter::PublishesBundled, count);
        cx.counters.add(Counter::PublishRequests, count);
        stream.paused = cx.tenants.quotas.charge(&identity.principal.tenant, admitted_bytes);
        if bundle.is_malformed {
            self.violation(cx);
        }
    }

    /// Queues the stream's bundle ack for the next `flush`. Call it once per turn.
    pub(crate) fn write_bundle_acks(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.write_bundle_acks();
        }
    }
}

impl Bundle<'_> {
    /// Validates, counts and routes a batch.
    #[inline]
    fn admit(&mut self, batch: &Batch<'_>, cx: &Cx<'_>) -> Result<(Granted<Place>, Records, Ids), Refusal> {
        let mut records = self.records(batch)?;
        cx.counters.add(Counter::PublishRecords, u64::from(records.count()));
        cx.counters.add(Counter::PublishBytes, records.payload_bytes() as u64);
        check_count(records.count())?;
        let route = self.route.as_ref().map_err(Refusal::clone)?;
        let subject = &self.identity.principal.subject;
        let ids = metadata::admit(&mut records, subject, route.get(), self.features, cx)?;
        let BatchHead { shard, routed, producer, .. } = batch.head;
        let (width, cluster) = ((self.head.shards, self.head.mapping), &cx.routes.cluster);
        let placed = if routed && !planted::is(Defect::BundleWidthIgnored) {
            route.try_map(|route| place_routed(route, shard, width, cluster))
        } else {
            route.try_map(|route| place_or_forward(route, Placing::Shard(shard), cluster))
        };
        match placed {
            Ok(place) => Ok((place, records, ids)),
            Err(error) => Err(route_refusal(&error, producer.is_some())),
        }
    }

    #[inline]
    fn records(&mut self, batch: &Batch<'_>) -> Result<Records, Refusal> {
        let run_len = batch.head.run_len as usize;
        let records = batch.records(self.payload, self.run_bytes_left);
        // A batch that fails has been decompressed too.
        self.run_bytes_left = self.run_bytes_left.checked_sub(run_len).unwrap_or(self.run_bytes_left);
        let records = records.inspect_err(|_| self.is_malformed = true).map_err(refusal_of)?;
        // Only its own bytes are charged for a batch that waits, so it must not keep a large frame alive.
        let pins = self.payload.len() > LIGHT_BUNDLE_BYTES.max(2 * run_len) && records.compressed().is_none();
        Ok(if pins { records.into_detached() } else { records })
    }
}

/// Checks the permission to publish, and looks up the stream.
fn authorize<'r>(
    identity: &Identity,
    head: &BundleHead<'_>,
    cx: &mut Cx<'r>,
) -> Result<Granted<&'r Arc<StreamRoute>>, Refusal> {
    if identity.expired {
        return Err(Refusal::unauthenticated());
    }
    let (name, routes) = ((head.tenant, head.namespace, head.stream), cx.routes);
    let right = identity.principal.stream(Right::StreamPublish, name, ()).map_err(Refusal::forbidden)?;
    let route = routes.stream(name, cx.scratch).ok_or_else(|| Refusal::no_stream(routes))?;
    Ok(right.map(|()| route))
}
