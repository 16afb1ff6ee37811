//! Encodes publish frames or bundles for the transport. Scope: one per stream.
//! Owns: encoded bytes that the transport has not taken, and the shard count declared on the stream.
//! Invariants: bytes leave in the order they were encoded; the shard count is declared before the first keyed frame;
//! large records are shared, and small ones are copied into one buffer, since the transport is slow with many small
//! chunks. A batch is compressed once, however often it is sent.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use felix_wire::client::bundle::{self, BatchHead, BundleHead};
use felix_wire::client::{
    AckMode, Message, PublishHead, PublishWidth, annotated, compressed, encode_publish_head,
};
use felix_wire::compression::{Codec, Compressed, Format, RUN_BYTES_MIN};
use felix_wire::features::Features;
use felix_wire::frame::HEADER_LEN;
use felix_wire::id::{RequestId, ShardIndex};
use quinn::Written;

use crate::error::Error;
use crate::limits::ZERO_COPY_BYTES;
use crate::name::StreamName;
use crate::publish::item::Item;
use crate::publish::queue::NewFrame;
use crate::topology::StreamShards;

/// The offset of the length field in a frame header.
const LENGTH_AT: usize = 8;
/// Room for the names and key of a typical frame.
const HEAD_ROOM: usize = 512;

/// Encodes and buffers the publish frames of one stream.
pub(crate) struct Encoder {
    tenant: Arc<str>,
    name: StreamName,
    ack: Option<AckMode>,
    shards: StreamShards,
    /// The shard count must be declared before the next keyed frame.
    must_declare: bool,
    /// The routing key of unkeyed frames, which would otherwise go to shard 0.
    stand_in: Option<[u8; 4]>,
    /// Includes the broker's codecs.
    features: Features,
    ready: VecDeque<Bytes>,
    ready_bytes: usize,
    open: BytesMut,
    /// Where the unfinished bundle starts in `open`.
    bundle: Option<usize>,
}

impl Encoder {
    pub(crate) fn new(
        tenant: Arc<str>,
        name: StreamName,
        ack: Option<AckMode>,
        shards: StreamShards,
        stand_in: Option<[u8; 4]>,
        features: Features,
    ) -> Self {
        Self {
            tenant,
            name,
            ack,
            shards,
            must_declare: true,
            stand_in,
            features,
            ready: VecDeque::new(),
            ready_bytes: 0,
            open: BytesMut::new(),
            bundle: None,
        }
    }

    /// Encodes one frame, preceded by the shard count if that is still to be declared. It is compressed with `codec` if the
    /// broker accepts that and the records shrink.
    ///
    /// # Errors [`Error::Protocol`] if the frame is invalid. Items are checked earlier, so that would be a bug.
    pub(crate) fn frame(&mut self, mut frame: NewFrame<'_>, codec: Option<Codec>) -> Result<usize, Error> {
        let before = self.pending_bytes();
        let items = frame.items;
        let stand_in = self.stand_in;
        let key =
            items.first().and_then(|item| item.key.as_deref()).or(stand_in.as_ref().map(|key| &key[..]));
        if key.is_some() && std::mem::take(&mut self.must_declare) {
            self.declare_width();
        }
        let (_, run_len) = frame.size();
        if let Some(codec) = self.usable(codec, run_len) {
            let run = compress(&mut frame, codec);
            let body = frame.compressed.as_ref();
            self.head(&frame, key, run_len, body)?;
            self.push(&body.map_or_else(|| run.into(), |body| body.bytes.clone()));
            return Ok(self.pending_bytes() - before);
        }
        let shared: usize =
            records(items).map(|(_, record)| record.len()).filter(|len| *len >= ZERO_COPY_BYTES).sum();
        if run_len - shared >= ZERO_COPY_BYTES {
            // Growing the buffer would copy this frame, and those before it, several times.
            self.close_open();
            self.open.reserve(HEAD_ROOM + run_len - shared);
        }
        self.head(&frame, key, run_len, None)?;
        for (item, record) in records(items) {
            item.put_head(record, &mut self.open);
            self.push(record);
        }
        Ok(self.pending_bytes() - before)
    }

    /// Adds a batch for `shard` to the open bundle. It starts another bundle rather than exceed `bundle_bytes`.
    ///
    /// # Errors As [`Encoder::frame`].
    pub(crate) fn bundle(
        &mut self,
        mut frame: NewFrame<'_>,
        (shard, request_id): (u32, RequestId),
        codec: Option<Codec>,
        bundle_bytes: usize,
    ) -> Result<(), Error> {
        let (count, run_len) = frame.size();
        let codec = self.usable(codec, run_len);
        codec.inspect(|codec| drop(compress(&mut frame, *codec)));
        let body = codec.zip(frame.compressed.as_ref());
        let first = frame.items.first();
        let head = BatchHead {
            request_id,
            shard: ShardIndex(shard),
            routed: shard > 0 || first.is_some_and(|item| item.key.is_some()),
            producer: frame.producer,
            annotated: first.is_some_and(Item::is_annotated),
            count,
            // A bundled batch is within its shard's share of the window, whose size has 32 bits.
            run_len: run_len as u32,
            compressed: body.map(|(codec, body)| (codec, body.bytes.len() as u32)),
        };
        if self.bundle.is_some_and(|start| self.open.len() - start + head.encoded_len() > bundle_bytes) {
            self.end_bundle();
            self.close_open();
        }
        if self.bundle.is_none() {
            let StreamShards { shards, mapping } = self.shards;
            let (namespace, stream) = (self.name.namespace(), self.name.stream());
            let names = BundleHead { tenant: &self.tenant, namespace, stream, shards, mapping };
            self.open.reserve(HEAD_ROOM + head.encoded_len());
            self.bundle =
                Some(bundle::begin(&mut self.open, &names).map_err(|e| Error::protocol(e.to_string()))?);
        }
        bundle::put_batch(&mut self.open, &head);
        match body {
            Some((_, body)) => self.open.extend_from_slice(&body.bytes),
            None => put_run(&mut self.open, &frame),
        }
        Ok(())
    }

    /// Completes the open bundle. It must be called before [`Encoder::chunks`].
    pub(crate) fn end_bundle(&mut self) {
        if let Some(start) = self.bundle.take() {
            bundle::finish(&mut self.open, start);
        }
    }

    /// Encoded bytes the transport has not taken.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.ready_bytes + self.open.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending_bytes() == 0
    }

    /// What the transport may take now, in order.
    pub(crate) fn chunks(&mut self) -> &mut [Bytes] {
        self.close_open();
        self.ready.make_contiguous()
    }

    /// Drops what the transport took from the front of [`Encoder::chunks`], and returns the byte count.
    pub(crate) fn written(&mut self, written: Written) -> usize {
        self.ready.drain(..written.chunks);
        self.ready_bytes -= written.bytes;
        written.bytes
    }

    /// `codec`, if the broker accepts it and the run is long enough.
    fn usable(&self, codec: Option<Codec>, run_len: usize) -> Option<Codec> {
        codec.filter(|codec| run_len >= RUN_BYTES_MIN && self.features.contains(codec.feature()))
    }

    fn push(&mut self, bytes: &Bytes) {
        if bytes.len() >= ZERO_COPY_BYTES {
            self.close_open();
            self.ready_bytes += bytes.len();
            self.ready.push_back(bytes.clone());
        } else {
            self.open.extend_from_slice(bytes);
        }
    }

    /// Writes the head for an empty run and then patches its length, to avoid reserving room for zero-copy records.
    fn head(
        &mut self,
        frame: &NewFrame<'_>,
        key: Option<&[u8]>,
        run_len: usize,
        body: Option<&Compressed>,
    ) -> Result<(), Error> {
        let too_large = || Error::protocol("the publish frame exceeds its limits");
        let head = PublishHead {
            tenant: &self.tenant,
            namespace: self.name.namespace(),
            stream: self.name.stream(),
            key,
            acked: match frame.producer {
                Some(_) => Some((frame.request, AckMode::PerBatch)),
                None => self.ack.map(|mode| (frame.request, mode)),
            },
            producer: frame.producer,
        };
        let (count, _) = frame.size();
        let write = |out: &mut BytesMut| {
            let start = out.len();
            encode_publish_head(&head, count, 0, out).map_err(|e| Error::protocol(e.to_string()))?;
            let length = u32::try_from(out.len() - start - HEADER_LEN + run_len).map_err(|_| too_large())?;
            let at = start + LENGTH_AT;
            out[at..at + 4].copy_from_slice(&length.to_be_bytes());
            Ok(())
        };
        let is_annotated = frame.items.first().is_some_and(Item::is_annotated);
        match body {
            Some(body) => compressed::wrap_head(&mut self.open, body, is_annotated, write),
            None if is_annotated => annotated::wrap(&mut self.open, run_len, write),
            None => write(&mut self.open),
        }
    }

    fn declare_width(&mut self) {
        let width = PublishWidth {
            tenant_id: Cow::Borrowed(&self.tenant),
            namespace: Cow::Borrowed(self.name.namespace()),
            stream: Cow::Borrowed(self.name.stream()),
            shards: self.shards.shards,
            routing: self.shards.mapping,
        };
        Message::PublishWidth(width).encode_frame(&mut self.open);
    }

    fn close_open(&mut self) {
        if !self.open.is_empty() {
            self.ready_bytes += self.open.len();
            self.ready.push_back(self.open.split().freeze());
        }
    }
}

/// Sets the frame's compressed form if its records shrink. Returns its run, unless an earlier attempt compressed it.
fn compress(frame: &mut NewFrame<'_>, codec: Codec) -> Vec<u8> {
    let mut run = Vec::new();
    if frame.compressed.as_ref().is_none_or(|earlier| earlier.format != Format::Run(codec)) {
        run.reserve_exact(frame.size().1);
        put_run(&mut run, frame);
        *frame.compressed = Compressed::new(codec, &run);
    }
    run
}

fn put_run(out: &mut impl BufMut, frame: &NewFrame<'_>) {
    for (item, record) in records(frame.items) {
        item.put_head(record, out);
        out.put_slice(record);
    }
}

fn records(items: &[Item]) -> impl Iterator<Item = (&Item, &Bytes)> {
    items.iter().flat_map(|item| item.payloads.as_slice().iter().map(move |record| (item, record)))
}
