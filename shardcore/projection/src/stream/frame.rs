//! Event frames, encoded once per core for all its subscribers. Scope: values.
//! Invariants: a frame holds from 1 record up to the limit, and exceeds the byte limit only with a single record,
//! unless it is a compressed batch; only offsets that will never have a record are reported as skipped.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use felix_wire::client::timed::{self, Body, Run};
use felix_wire::client::trace_context::Sampled;
use felix_wire::client::{
    EventBatch, RECORD_PREFIX_LEN, Records, RecordsBuilder, annotated, compressed, encode_shared_head,
};
use felix_wire::compression::Format;
use felix_wire::id::Offset;
use felix_wire::limits::{HISTORY_FRAME_RECORDS_MAX, PUBLISHER_LEN_MAX};

use super::ring::{CompressedSlot, Slot};
use super::times::Times;

const _: () =
    assert!(HISTORY_FRAME_RECORDS_MAX as usize <= timed::RUNS_MAX, "each record may have a time of its own");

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
    /// All of it and the append times, in timed frames. These always have offsets.
    Timed,
}

impl View {
    #[inline]
    pub(super) fn has_entries(self) -> bool {
        matches!(self, View::Entries | View::Timed)
    }
}

/// One event frame: the record run, and its head for each kind of client.
#[derive(Debug)]
pub struct Frame {
    pub base: Offset,
    pub count: u32,
    /// The offsets directly before `base` that hold no record.
    skipped: u64,
    times: Times,
    /// The record run as it was published; empty in a compressed frame.
    run: Records,
    compressed: Option<Box<CompressedSlot>>,
    /// Built on first use: without offsets, with offsets, and timed.
    heads: [OnceLock<Bytes>; 3],
    /// An annotated run for clients that do not read entries.
    stripped: OnceLock<Box<Stripped>>,
    /// Found on first use, and only if traces are exported.
    sampled: OnceLock<Box<[Sampled]>>,
}

#[derive(Debug)]
struct Stripped {
    value_bytes: usize,
    /// Whole frames, built on first use and indexed by whether they have publishers and offsets.
    frames: [[OnceLock<Bytes>; 2]; 2],
}

impl Frame {
    /// `skipped` offsets before `base` hold no record.
    fn new(base: Offset, run: Records, skipped: u64, times: Times) -> Frame {
        let (heads, stripped, sampled) = Default::default();
        Frame { base, count: run.count(), skipped, times, run, compressed: None, heads, stripped, sampled }
    }

    /// A whole batch, for clients that read its codec. It must not be a Kafka batch.
    pub fn compressed(slot: CompressedSlot, skipped: u64) -> Frame {
        let times = Times { first_ms: slot.appended_ms, ..Times::default() };
        let frame = Frame::new(slot.base, Records::default(), skipped, times);
        Frame { count: slot.count, compressed: Some(Box::new(slot)), ..frame }
    }

    /// The records of a plain frame.
    pub(super) fn run(&self) -> &Records {
        &self.run
    }

    pub(super) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Its sampled records. A compressed frame has none, unless `find_sampled` was given its plain records.
    pub(crate) fn sampled(&self) -> &[Sampled] {
        self.find_sampled(&self.run)
    }

    pub(super) fn find_sampled(&self, records: &Records) -> &[Sampled] {
        self.sampled.get_or_init(|| Sampled::in_run(records, self.base.0).into())
    }

    /// The batch of a compressed frame.
    #[inline]
    pub(crate) fn compressed_slot(&self) -> Option<&CompressedSlot> {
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
        match self.stripped(view) {
            Some(stripped) => stripped.value_bytes,
            None => self.compressed.as_ref().map_or(self.run.payload_bytes(), |slot| {
                slot.body.run_len.saturating_sub(RECORD_PREFIX_LEN * slot.count as usize)
            }),
        }
    }

    /// The two chunks to send to a client.
    #[inline]
    pub fn chunks(&self, view: View, offsets: bool) -> (Bytes, Bytes) {
        if let Some(stripped) = self.stripped(view) {
            let publishers = view == View::Publishers;
            let frames = &stripped.frames[usize::from(publishers)][usize::from(offsets)];
            let skipped = offsets.then_some(self.skipped);
            return (frames.get_or_init(|| self.strip(publishers, skipped)).clone(), Bytes::new());
        }
        let head = match view {
            View::Timed => self.heads[2].get_or_init(|| self.timed_head()),
            _ => self.heads[usize::from(offsets)].get_or_init(|| self.head(offsets)),
        };
        (head.clone(), self.body().clone())
    }

    /// Set if the run has metadata that this view leaves out.
    #[inline]
    fn stripped(&self, view: View) -> Option<&Stripped> {
        (self.run.is_annotated() && !view.has_entries()).then(|| {
            &**self.stripped.get_or_init(|| {
                let value_bytes = self.run.entries().map(|entry| entry.payload().len()).sum();
                Box::new(Stripped { value_bytes, frames: Default::default() })
            })
        })
    }

    fn head(&self, offsets: bool) -> Bytes {
        let (base, skipped) = if offsets { (Some(self.base), self.skipped) } else { (None, 0) };
        let head = |out: &mut BytesMut, len| encode_shared_head(out, self.count, len, base, skipped);
        let (mut out, len) = (BytesMut::with_capacity(64), self.run.encoded_len());
        match self.compressed_slot() {
            Some(slot) => compressed::wrap_head(&mut out, &slot.body, slot.annotated, |out| {
                head(out, slot.body.run_len)
            }),
            None if self.run.is_annotated() => annotated::wrap(&mut out, len, |out| head(out, len)),
            None => head(&mut out, len),
        }
        out.freeze()
    }

    fn timed_head(&self) -> Bytes {
        let body = match self.compressed_slot() {
            Some(CompressedSlot { annotated, body, .. }) => {
                let Format::Run(codec) = body.format else { panic!("frames do not carry Kafka batches") };
                Body {
                    codec: Some(codec),
                    annotated: *annotated,
                    run_len: body.run_len,
                    len: body.bytes.len(),
                }
            }
            None => Body::plain(self.run.is_annotated(), self.run.encoded_len()),
        };
        let (mut out, covers) = (BytesMut::with_capacity(64), Offset(self.base.0 - self.skipped)..self.end());
        timed::encode_head(&mut out, covers, self.times.runs(self.base..self.end(), self.skipped), body);
        out.freeze()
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
    pub(crate) fn behind_gap(&self, skipped: u64) -> Frame {
        match self.compressed_slot() {
            Some(slot) => Frame { sampled: self.sampled.clone(), ..Frame::compressed(slot.clone(), skipped) },
            None => Frame::new(self.base, self.run.clone(), skipped, self.times.clone()),
        }
    }

    /// The part of a plain frame from `offset` on. `offset` must lie inside the frame.
    pub(crate) fn starting_at(&self, offset: Offset) -> Frame {
        let skip = u32::try_from(offset.0 - self.base.0).unwrap_or(self.count);
        let (_, rest) = self.run.split_at_record(skip);
        Frame::new(offset, rest, 0, self.times.clone())
    }

    /// One record of a plain frame, as a frame of its own.
    pub(super) fn record_at(&self, offset: Offset) -> Frame {
        Frame::new(offset, self.starting_at(offset).run.split_at_record(1).0, 0, self.times.clone())
    }

    /// The place and time of one record.
    pub(super) fn run_at(&self, offset: Offset) -> Run {
        let skipped = if offset == self.base { self.skipped } else { 0 };
        Run { base: offset, count: 1, skipped, appended_ms: self.times.at(offset) }
    }
}

/// Cuts a slot into frames, beginning at `from` if the slot begins below it.
pub(crate) fn cut(slot: &Slot, from: Offset, limits: FrameLimits, mut each: impl FnMut(Arc<Frame>)) {
    let mut rest = slot.records.clone();
    let mut base = slot.base;
    // A live frame's limit is a setting.
    let records_max = if slot.later.bytes() > 0 { HISTORY_FRAME_RECORDS_MAX } else { u32::MAX };
    let limits = FrameLimits { records_max: limits.records_max.min(records_max), ..limits };
    if from > base {
        let skip = u32::try_from(from.0 - base.0).unwrap_or(u32::MAX).min(rest.count());
        rest = rest.split_at_record(skip).1;
        base = from;
    }
    while rest.count() > 0 {
        let take = records_that_fit(&rest, limits);
        let (head, tail) =
            if take == rest.count() { (rest, Records::default()) } else { rest.split_at_record(take) };
        let times = Times { first_ms: slot.appended_ms, changes: slot.later.clone() };
        each(Arc::new(Frame::new(base, head, 0, times)));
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
