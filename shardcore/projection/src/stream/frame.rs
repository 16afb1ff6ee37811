//! Event frames, encoded once per core for all its subscribers. Scope: values.
//! Invariants: a frame holds from 1 record up to the limit, and exceeds the byte limit only with a single record,
//! unless it is a compressed batch; only offsets that will never have a record are reported as skipped.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use felix_wire::client::{
    EventBatch, RECORD_PREFIX_LEN, Records, RecordsBuilder, annotated, compressed, encode_shared_head,
};
use felix_wire::id::Offset;
use felix_wire::limits::PUBLISHER_LEN_MAX;

use super::ring::{CompressedSlot, Slot};

/// Records and bytes a frame may hold.
#[derive(Clone, Copy, Debug)]
pub struct FrameLimits {
    pub records_max: u32,
    pub bytes_max: usize,
}

/// How much of a record's metadata a client reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// None. A null value is empty.
    Values,
    /// Only the publisher.
    Publishers,
    /// All of it, in annotated frames.
    Entries,
}

/// One event frame: the record run, and its head for clients with and without offsets.
#[derive(Debug)]
pub struct Frame {
    pub base: Offset,
    pub count: u32,
    /// The record run as it was published; empty in a compressed frame.
    run: Records,
    compressed: Option<Box<CompressedSlot>>,
    plain_head: Bytes,
    offset_head: Bytes,
    /// Set if the run is annotated.
    stripped: Option<Box<Stripped>>,
}

/// An annotated run for clients that do not read entries.
#[derive(Debug)]
struct Stripped {
    skipped: u64,
    value_bytes: OnceLock<usize>,
    /// Whole frames, built on first use and indexed by whether they have publishers and offsets.
    frames: [[OnceLock<Bytes>; 2]; 2],
}

impl Frame {
    /// `skipped` offsets before `base` hold no record.
    fn new(base: Offset, run: Records, skipped: u64) -> Frame {
        let (count, len, mut buf) = (run.count(), run.encoded_len(), BytesMut::with_capacity(64));
        let mut head = |base, skipped| {
            match run.is_annotated() {
                true => {
                    annotated::wrap(&mut buf, len, |out| encode_shared_head(out, count, len, base, skipped))
                }
                false => encode_shared_head(&mut buf, count, len, base, skipped),
            }
            buf.split().freeze()
        };
        let (plain_head, offset_head) = (head(None, 0), head(Some(base), skipped));
        let stripped = run.is_annotated().then(|| {
            Box::new(Stripped { skipped, value_bytes: OnceLock::new(), frames: Default::default() })
        });
        Frame { base, count, run, compressed: None, plain_head, offset_head, stripped }
    }

    /// A whole batch, for clients that read its codec. It must not be a Kafka batch.
    pub fn compressed(slot: CompressedSlot, skipped: u64) -> Frame {
        let (CompressedSlot { base, count, annotated, body }, mut buf) =
            (&slot, BytesMut::with_capacity(128));
        let (base, count, annotated) = (*base, *count, *annotated);
        let mut head = |base, skipped| {
            compressed::wrap_head(&mut buf, body, annotated, |out| {
                encode_shared_head(out, count, body.run_len, base, skipped);
            });
            buf.split().freeze()
        };
        let (plain_head, offset_head) = (head(None, 0), head(Some(base), skipped));
        let compressed = Some(Box::new(slot));
        Frame { base, count, run: Records::default(), compressed, plain_head, offset_head, stripped: None }
    }

    /// The batch of a compressed frame.
    #[inline]
    pub fn compressed_slot(&self) -> Option<&CompressedSlot> {
        self.compressed.as_deref()
    }

    /// The bytes after the head.
    #[inline]
    fn body(&self) -> &Bytes {
        self.compressed.as_ref().map_or(self.run.bytes(), |slot| &slot.body.bytes)
    }

    /// One past the last offset.
    pub fn end(&self) -> Offset {
        Offset(self.base.0 + u64::from(self.count))
    }

    /// Bytes that the frame costs in a subscriber's queue.
    pub fn cost(&self) -> usize {
        self.compressed.as_ref().map_or(self.run.encoded_len(), |slot| slot.body.padded_len()) + 64
    }

    /// Bytes of the records alone, as a client with this view gets them.
    pub fn payload_bytes(&self, view: View) -> usize {
        match &self.stripped {
            Some(stripped) if view != View::Entries => *stripped
                .value_bytes
                .get_or_init(|| self.run.entries().map(|entry| entry.payload().len()).sum()),
            _ => self.compressed.as_ref().map_or(self.run.payload_bytes(), |slot| {
                slot.body.run_len.saturating_sub(RECORD_PREFIX_LEN * slot.count as usize)
            }),
        }
    }

    /// The two chunks to send to a client.
    #[inline]
    pub fn chunks(&self, view: View, offsets: bool) -> (Bytes, Bytes) {
        match &self.stripped {
            Some(stripped) if view != View::Entries => {
                let publishers = view == View::Publishers;
                let frames = &stripped.frames[usize::from(publishers)][usize::from(offsets)];
                let skipped = offsets.then_some(stripped.skipped);
                (frames.get_or_init(|| self.strip(publishers, skipped)).clone(), Bytes::new())
            }
            _ => {
                let head = if offsets { &self.offset_head } else { &self.plain_head };
                (head.clone(), self.body().clone())
            }
        }
    }

    /// Encodes the values, with offsets if `skipped` is set. A frame names one publisher, so each change starts another.
    fn strip(&self, publishers: bool, skipped: Option<u64>) -> Bytes {
        let (mut out, mut next) = (BytesMut::new(), self.base);
        let mut records = (self.run.entries())
            .map(|entry| {
                let publisher = entry.publisher.filter(|name| publishers && name.len() <= PUBLISHER_LEN_MAX);
                (publisher, entry.payload())
            })
            .peekable();
        while let Some(&(publisher, _)) = records.peek() {
            let mut values = RecordsBuilder::default();
            while let Some((_, value)) = records.next_if(|(other, _)| *other == publisher) {
                values.push(value);
            }
            let mut batch = EventBatch::new(values.finish());
            batch.base_offset = skipped.map(|_| next);
            batch.skipped_before = skipped.filter(|_| next == self.base).unwrap_or(0);
            batch.publisher = publisher.map(|name| self.run.bytes().slice_ref(name));
            batch.encode_frame(&mut out);
            next.0 += u64::from(batch.count());
        }
        out.freeze()
    }

    /// The same frame, preceded by `skipped` offsets that hold no record.
    pub fn behind_gap(&self, skipped: u64) -> Frame {
        match self.compressed_slot() {
            Some(slot) => Frame::compressed(slot.clone(), skipped),
            None => Frame::new(self.base, self.run.clone(), skipped),
        }
    }

    /// The part of a plain frame from `offset` on. `offset` must lie inside the frame.
    pub fn from_offset(&self, offset: Offset) -> Frame {
        let skip = u32::try_from(offset.0 - self.base.0).unwrap_or(self.count);
        let (_, rest) = self.run.split_at_record(skip);
        Frame::new(offset, rest, 0)
    }
}

/// Cuts a slot into frames, beginning at `from` if the slot begins below it.
pub fn cut(slot: &Slot, from: Offset, limits: FrameLimits, mut each: impl FnMut(Arc<Frame>)) {
    let mut rest = slot.records.clone();
    let mut base = slot.base;
    if from > base {
        let skip = u32::try_from(from.0 - base.0).unwrap_or(u32::MAX).min(rest.count());
        rest = rest.split_at_record(skip).1;
        base = from;
    }
    while rest.count() > 0 {
        let take = records_that_fit(&rest, limits);
        let (head, tail) =
            if take == rest.count() { (rest, Records::default()) } else { rest.split_at_record(take) };
        each(Arc::new(Frame::new(base, head, 0)));
        base = Offset(base.0 + u64::from(take));
        rest = tail;
    }
}

/// How many records of the run go in one frame: at least one.
fn records_that_fit(run: &Records, limits: FrameLimits) -> u32 {
    if run.count() <= limits.records_max && run.encoded_len() <= limits.bytes_max {
        return run.count();
    }
    let mut bytes = 0;
    let mut count = 0;
    for record in run.iter() {
        bytes += 4 + record.len();
        if count > 0 && (bytes > limits.bytes_max || count >= limits.records_max) {
            break;
        }
        count += 1;
    }
    count.max(1)
}
