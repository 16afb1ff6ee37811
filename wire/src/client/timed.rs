//! Timed event frames, behind `Features::TIMED_EVENTS`. Scope: functions.
//! Owns: the layout. Unlike `EVENT_TIMESTAMPS`, it leaves the records as they are stored, so a broker copies none.
//! Invariants: the runs are in order and within the covered offsets, and hold exactly the records; no input panics.
//!
//! | Size | Field |
//! |---|---|
//! | 4 | 0xfd four times, which is no valid head length |
//! | 1 | Codec, as in a compressed frame, or 0 |
//! | 1 | 1 if the records are [entries](super::Entry), or else 0 |
//! | varint | The first offset that the frame covers |
//! | varint | The number of offsets that it covers |
//! | varint | Length of the uncompressed records |
//! | | Time runs, and then a zero byte |
//! | | The records, as in a publish, compressed if there is a codec |
//!
//! A varint is unsigned LEB128. A *time run* describes consecutive records with one append time. Its first varint is twice
//! their count, plus 1 if two more follow: the offsets since the previous run, and how many of those are unused and directly
//! before this run. Its last varint is the difference to the previous run's time, or to 0, in zigzag form. Times are in
//! milliseconds since 1970.
//!
//! The covered offsets that have no record in the frame are unused, or were left out by the subscription's filter. A frame
//! starts where the previous one ended, unless records were lost. A frame without records only advances the position.
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::annotated::BAD_ENTRY;
use super::compressed::CORRUPT;
use super::{RECORD_PREFIX_LEN, Records};
use crate::compression::Codec;
use crate::cursor::Cursor;
use crate::flags::Flags;
use crate::frame::{DecodeError, Frame, FrameHeader, HEADER_LEN};
use crate::id::Offset;
use crate::limits::FRAME_PAYLOAD_MAX;

const MARK: [u8; 4] = [0xfd; 4];
/// The most time runs in a frame, which bounds the memory for decoding it.
pub const RUNS_MAX: usize = 1_024;
const BAD_RUNS: DecodeError = DecodeError::Malformed("the offsets or times of the events are inconsistent");

/// Consecutive records that were appended at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The offset of the first.
    pub base: Offset,
    /// At least 1.
    pub count: u32,
    /// The unused offsets directly before the first.
    pub skipped: u64,
    /// Milliseconds since 1970.
    pub appended_ms: u64,
}

/// The form of the records that follow a head.
#[derive(Clone, Copy, Debug)]
pub struct Body {
    /// `None` if they are not compressed.
    pub codec: Option<Codec>,
    /// They are entries.
    pub annotated: bool,
    /// Their length when uncompressed.
    pub run_len: usize,
    /// The bytes that follow.
    pub len: usize,
}

/// Where a frame's records are in their shard, and when they were appended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// The offsets that the frame accounts for.
    pub covers: Range<Offset>,
    /// In offset order.
    pub runs: Vec<Run>,
}

/// A timed frame whose records are not validated yet.
#[derive(Clone, Debug)]
pub struct Envelope {
    timeline: Timeline,
    count: u32,
    form: Body,
    body: Bytes,
}

impl Body {
    /// Uncompressed records.
    #[must_use]
    pub fn plain(annotated: bool, len: usize) -> Body {
        Body { codec: None, annotated, run_len: len, len }
    }
}

impl Timeline {
    /// Each record as a run of its own.
    pub fn records(&self) -> impl Iterator<Item = Run> {
        self.runs.iter().flat_map(|run| {
            let skipped = move |index| if index == 0 { run.skipped } else { 0 };
            (0..u64::from(run.count)).map(move |index| Run {
                base: Offset(run.base.0 + index),
                count: 1,
                skipped: skipped(index),
                ..*run
            })
        })
    }
}

/// Appends a frame up to its records. The runs must be in order and within `covers`.
pub fn encode_head(
    out: &mut BytesMut,
    covers: Range<Offset>,
    runs: impl IntoIterator<Item = Run>,
    body: Body,
) {
    let start = out.len();
    out.put_bytes(0, HEADER_LEN);
    out.put_slice(&MARK);
    out.put_slice(&[body.codec.map_or(0, Codec::number), body.annotated.into()]);
    put_varint(out, covers.start.0);
    put_varint(out, covers.end.0 - covers.start.0);
    put_varint(out, body.run_len as u64);
    let (mut next, mut previous_ms) = (covers.start.0, 0);
    for Run { base, count, skipped, appended_ms } in runs {
        let passed = base.0 - next;
        put_varint(out, u64::from(count) << 1 | u64::from(passed > 0));
        if passed > 0 {
            put_varint(out, passed);
            put_varint(out, skipped);
        }
        let step = appended_ms.wrapping_sub(previous_ms).cast_signed();
        put_varint(out, (step << 1 ^ step >> 63).cast_unsigned());
        (next, previous_ms) = (base.0 + u64::from(count), appended_ms);
    }
    out.put_u8(0);
    let length = u32::try_from(out.len() - start - HEADER_LEN + body.len).unwrap_or(u32::MAX);
    if let Some(header) = out.get_mut(start..start + HEADER_LEN) {
        header.copy_from_slice(&FrameHeader { flags: Flags::BINARY_MESSAGE.bits(), length }.encode());
    }
}

/// Reads the head of a timed frame. Returns `None` for any other frame.
#[must_use]
pub fn open(frame: &Frame) -> Option<Result<Envelope, DecodeError>> {
    let fields = frame.payload.strip_prefix(&MARK).filter(|_| Flags(frame.flags) == Flags::BINARY_MESSAGE)?;
    Some(Envelope::read(fields, &frame.payload))
}

impl Envelope {
    /// The length that the records claim to have when uncompressed.
    #[must_use]
    pub fn run_len(&self) -> usize {
        self.form.run_len
    }

    /// Whether the records are compressed.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        self.form.codec.is_some()
    }

    /// Decompresses and validates the records.
    ///
    /// # Errors
    /// `Malformed` unless the frame holds exactly the announced records.
    pub fn events(self) -> Result<(Timeline, Records), DecodeError> {
        let run = match self.form.codec {
            Some(codec) => codec.decompress(&self.body, self.form.run_len),
            None => Some(self.body).filter(|body| body.len() == self.form.run_len),
        };
        let records = run.and_then(|run| Records::stored(self.count, run, false)).ok_or(CORRUPT)?;
        Ok((
            self.timeline,
            if self.form.annotated { records.into_annotated().ok_or(BAD_ENTRY)? } else { records },
        ))
    }

    fn read(fields: &[u8], payload: &Bytes) -> Result<Envelope, DecodeError> {
        let cursor = &mut Cursor::new(fields);
        let codec = match cursor.u8()? {
            0 => None,
            number => {
                Some(Codec::from_number(number).ok_or(DecodeError::Malformed("unknown compression codec"))?)
            }
        };
        let annotated = match cursor.u8()? {
            kind @ (0 | 1) => kind == 1,
            _ => return Err(DecodeError::Malformed("unknown kind of timed records")),
        };
        let start = varint(cursor)?;
        let covers = Offset(start)..Offset(start.checked_add(varint(cursor)?).ok_or(BAD_RUNS)?);
        let run_len =
            Some(varint(cursor)?).filter(|len| *len <= FRAME_PAYLOAD_MAX.into()).ok_or(CORRUPT)? as usize;
        let runs = read_runs(cursor, &covers)?;
        let count = runs.iter().map(|run| u64::from(run.count)).sum::<u64>();
        if count > (run_len / RECORD_PREFIX_LEN) as u64 {
            return Err(BAD_RUNS);
        }
        let body = payload.slice(payload.len() - cursor.remaining()..);
        let form = Body { codec, annotated, run_len, len: body.len() };
        Ok(Envelope { timeline: Timeline { covers, runs }, count: count as u32, form, body })
    }
}

fn read_runs(cursor: &mut Cursor<'_>, covers: &Range<Offset>) -> Result<Vec<Run>, DecodeError> {
    let (mut runs, mut next, mut appended_ms) = (Vec::new(), covers.start.0, 0u64);
    while let first @ 1.. = varint(cursor)? {
        let count = u32::try_from(first >> 1).ok().filter(|count| *count > 0).ok_or(BAD_RUNS)?;
        let (passed, skipped) = if first & 1 == 1 { (varint(cursor)?, varint(cursor)?) } else { (0, 0) };
        let step = varint(cursor)?;
        appended_ms = appended_ms.wrapping_add(step >> 1 ^ (step & 1).wrapping_neg());
        let base = next.checked_add(passed).ok_or(BAD_RUNS)?;
        next = base.checked_add(count.into()).ok_or(BAD_RUNS)?;
        if next > covers.end.0 || skipped > passed || runs.len() == RUNS_MAX {
            return Err(BAD_RUNS);
        }
        runs.push(Run { base: Offset(base), count, skipped, appended_ms });
    }
    Ok(runs)
}

fn put_varint(out: &mut BytesMut, mut value: u64) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

fn varint(cursor: &mut Cursor<'_>) -> Result<u64, DecodeError> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = cursor.u8()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(BAD_RUNS)
}

#[cfg(test)]
#[expect(clippy::indexing_slicing)]
mod tests {
    use super::*;

    fn sample() -> (Timeline, Records, Bytes) {
        let run = |base, count, skipped, appended_ms| Run { base: Offset(base), count, skipped, appended_ms };
        let runs = vec![
            run(300, 2, 0, 1_800_000_000_000),
            run(302, 1, 0, 1_799_999_999_999),
            run(310, 1, 3, u64::MAX),
        ];
        let timeline = Timeline { covers: Offset(300)..Offset(400), runs };
        let (records, mut out) = (Records::from_payloads(["a", "", "c", "d"]), BytesMut::new());
        let body = Body::plain(false, records.encoded_len());
        encode_head(&mut out, timeline.covers.clone(), timeline.runs.clone(), body);
        out.extend_from_slice(records.bytes());
        (timeline, records, out.freeze().slice(HEADER_LEN..))
    }

    fn decode(payload: Bytes) -> Option<(Timeline, Records)> {
        open(&Frame { flags: Flags::BINARY_MESSAGE.bits(), payload })?.ok()?.events().ok()
    }

    #[test]
    fn a_frame_round_trips() {
        let (timeline, records, payload) = sample();
        assert_eq!(&payload[..18], b"\xfd\xfd\xfd\xfd\0\0\xac\x02\x64\x13\x04\x80\xc0\xe2\x85\xe3\x68\x02");
        let places: Vec<_> = timeline.records().map(|record| (record.base.0, record.skipped)).collect();
        assert_eq!(places, [(300, 0), (301, 0), (302, 0), (310, 3)]);
        assert_eq!(decode(payload), Some((timeline, records)));
    }

    #[test]
    fn a_truncated_frame_fails_and_a_changed_one_stays_consistent() {
        let (_, _, payload) = sample();
        for at in 0..payload.len() {
            assert_eq!(decode(payload.slice(..at)), None, "cut at {at}");
            for byte in 0..=u8::MAX {
                let mut changed = payload.to_vec();
                changed[at] = byte;
                let Some((timeline, records)) = decode(changed.into()) else { continue };
                assert_eq!(timeline.records().count(), records.count() as usize);
                assert!(timeline.records().all(|record| timeline.covers.contains(&record.base)));
            }
        }
    }
}
