//! Encodes publish frames for the transport. Scope: one per stream.
//! Owns: encoded bytes that the transport has not taken, and the shard count declared on the stream.
//! Invariants: bytes leave in the order they were encoded; the shard count is declared before the first keyed frame;
//! large records are shared, and small ones are copied into one buffer, since the transport is slow with many small
//! chunks. A batch is compressed once, however often it is sent.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use felix_wire::client::{
    AckMode, Message, PublishHead, PublishWidth, annotated, compressed, encode_publish_head,
};
use felix_wire::compression::{Codec, Compressed, Format, RUN_BYTES_MIN};
use felix_wire::features::Features;
use felix_wire::frame::HEADER_LEN;
use quinn::Written;

use crate::error::Error;
use crate::limits::ZERO_COPY_BYTES;
use crate::name::StreamName;
use crate::publish::item::Item;
use crate::publish::lane::NewFrame;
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
    /// The shard count to declare before the next keyed frame.
    declare: Option<StreamShards>,
    /// The routing key of unkeyed frames, which would otherwise go to shard 0.
    stand_in: Option<[u8; 4]>,
    /// What the broker accepts.
    features: Features,
    ready: VecDeque<Bytes>,
    ready_bytes: usize,
    open: BytesMut,
}

impl Encoder {
    pub(crate) fn new(
        tenant: Arc<str>,
        name: StreamName,
        ack: Option<AckMode>,
        declare: Option<StreamShards>,
        stand_in: Option<[u8; 4]>,
        features: Features,
    ) -> Self {
        Self {
            tenant,
            name,
            ack,
            declare,
            stand_in,
            features,
            ready: VecDeque::new(),
            ready_bytes: 0,
            open: BytesMut::new(),
        }
    }

    /// Encodes one frame, preceded by the shard count if that is still to be declared. It is compressed with `codec` if the
    /// broker accepts that and the records shrink.
    ///
    /// # Errors [`Error::Protocol`] if the frame is invalid. Items are checked earlier, so that would be a bug.
    pub(crate) fn frame(&mut self, frame: NewFrame<'_>, codec: Option<Codec>) -> Result<usize, Error> {
        let before = self.pending_bytes();
        let items = frame.items;
        let stand_in = self.stand_in;
        let key =
            items.first().and_then(|item| item.key.as_deref()).or(stand_in.as_ref().map(|key| &key[..]));
        if key.is_some()
            && let Some(shards) = self.declare.take()
        {
            self.declare_width(shards);
        }
        let run_len: usize = items.iter().map(|item| item.run_len).sum();
        let records = items.iter().flat_map(|item| item.payloads.as_slice());
        if let Some(codec) =
            codec.filter(|codec| run_len >= RUN_BYTES_MIN && self.features.contains(codec.feature()))
        {
            let mut run = Vec::new();
            if frame.compressed.as_ref().is_none_or(|earlier| earlier.format != Format::Run(codec)) {
                run.reserve_exact(run_len);
                for record in records {
                    run.put_u32(record.len() as u32);
                    run.extend_from_slice(record);
                }
                *frame.compressed = Compressed::new(codec, &run);
            }
            let body = frame.compressed.as_ref();
            self.head(&frame, key, run_len, body)?;
            self.push(&body.map_or_else(|| run.into(), |body| body.bytes.clone()));
            return Ok(self.pending_bytes() - before);
        }
        let shared: usize = records.clone().map(Bytes::len).filter(|len| *len >= ZERO_COPY_BYTES).sum();
        if run_len - shared >= ZERO_COPY_BYTES {
            // Growing the buffer would copy this frame, and those before it, several times.
            self.close_open();
            self.open.reserve(HEAD_ROOM + run_len - shared);
        }
        self.head(&frame, key, run_len, None)?;
        for record in records {
            // A record's length was checked to fit a frame, whose length has 32 bits.
            self.open.put_u32(record.len() as u32);
            self.push(record);
        }
        Ok(self.pending_bytes() - before)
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
        let count: usize = frame.items.iter().map(Item::records).sum();
        let count = u32::try_from(count).map_err(|_| too_large())?;
        let write = |out: &mut BytesMut| {
            let start = out.len();
            encode_publish_head(&head, count, 0, out).map_err(|e| Error::protocol(e.to_string()))?;
            let length = u32::try_from(out.len() - start - HEADER_LEN + run_len).map_err(|_| too_large())?;
            let at = start + LENGTH_AT;
            out[at..at + 4].copy_from_slice(&length.to_be_bytes());
            Ok(())
        };
        let is_annotated = frame.items.first().is_some_and(|item| item.payloads.is_annotated());
        match body {
            Some(body) => compressed::wrap_head(&mut self.open, body, is_annotated, write),
            None if is_annotated => annotated::wrap(&mut self.open, run_len, write),
            None => write(&mut self.open),
        }
    }

    fn declare_width(&mut self, shards: StreamShards) {
        let width = PublishWidth {
            tenant_id: Cow::Borrowed(&self.tenant),
            namespace: Cow::Borrowed(self.name.namespace()),
            stream: Cow::Borrowed(self.name.stream()),
            shards: shards.shards,
            routing: shards.mapping,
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
