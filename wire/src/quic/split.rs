//! Splits the STREAM frame that fills a plaintext packet into two equivalent frames (RFC 9000, section 19).
//! Invariant: the packet keeps its meaning. A packet that cannot be parsed is left for quinn to reject.

use std::ops::Range;

use quinn_proto::VarInt;
use quinn_proto::coding::Codec;

/// Bytes that a split adds. A decrypted packet has this much room where its authentication tag was.
pub(super) const GROWTH: usize = 16;
/// quinn always merges frames with less data.
pub(super) const DATA_MIN: usize = 128;
/// The PADDING frame.
pub(super) const PADDING: u8 = 0;

// Bits of a STREAM frame's type.
const FIN: u8 = 1;
const LEN: u8 = 2;
const OFF: u8 = 4;

/// A STREAM frame. The ranges locate its fields in the packet; an absent field is empty.
#[derive(Debug)]
pub(super) struct StreamFrame {
    kind: u8,
    id: Range<usize>,
    offset: u64,
    length: Range<usize>,
    data: Range<usize>,
}

impl StreamFrame {
    /// The frame that takes at least four fifths of `packet`, if there is one and it can be split.
    pub(super) fn filling(packet: &[u8]) -> Option<Self> {
        let mut parser = Parser { packet, at: 0 };
        while parser.at <= packet.len() / 5 {
            let frame = match parser.varint()? {
                kind @ 0x08..=0x0f => parser.stream(kind as u8)?,
                other => {
                    parser.skip_frame(other)?;
                    continue;
                }
            };
            let size = frame.data.len();
            if size >= DATA_MIN && size * 5 >= packet.len() * 4 {
                let fits = frame.id.len() <= 4 && size < 1 << 16 && frame.offset < 1 << 61;
                return fits.then_some(frame);
            }
        }
        None
    }

    /// Splits the frame after a quarter of its data. `packet` is the parsed packet followed by [`GROWTH`] spare bytes.
    pub(super) fn split(self, packet: &mut [u8]) {
        let Self { kind, id, offset, length, data } = self;
        let quarter = data.len() / 4;
        let cut = data.start + quarter;
        packet.copy_within(cut..packet.len() - GROWTH, cut + GROWTH);

        // The first frame keeps the old header, but always has a length and never ends the stream.
        let first_data = length.start + 2;
        packet.copy_within(data.start..cut, first_data);
        packet[id.start - 1] = (kind | LEN) & !FIN;
        put_varint(&mut packet[length.start..first_data], quarter as u64);

        let length_at = cut + GROWTH - length.len();
        let offset_at = length_at - 8;
        let kind_at = offset_at - id.len() - 1;
        packet[first_data + quarter..kind_at].fill(PADDING);
        packet[kind_at] = kind | OFF;
        packet.copy_within(id, kind_at + 1);
        put_varint(&mut packet[offset_at..length_at], offset + quarter as u64);
        if !length.is_empty() {
            put_varint(&mut packet[length_at..cut + GROWTH], (data.len() - quarter) as u64);
        }
    }
}

/// The bytes of stream data in `packet`, up to the first frame that the parser does not know.
pub(super) fn stream_bytes(packet: &[u8]) -> u64 {
    let mut parser = Parser { packet, at: 0 };
    let next_frame = || match parser.varint()? {
        kind @ 0x08..=0x0f => parser.stream(kind as u8).map(|frame| frame.data.len() as u64),
        other => parser.skip_frame(other).map(|()| 0),
    };
    std::iter::from_fn(next_frame).sum()
}

/// Encodes `value` in exactly the 1, 2, 4 or 8 bytes of `field`.
pub(super) fn put_varint(field: &mut [u8], value: u64) {
    let width = field.len();
    field.copy_from_slice(&value.to_be_bytes()[8 - width..]);
    field[0] |= (width.ilog2() as u8) << 6;
}

struct Parser<'a> {
    packet: &'a [u8],
    at: usize,
}

impl Parser<'_> {
    fn varint(&mut self) -> Option<u64> {
        let mut rest = self.packet.get(self.at..)?;
        let value = VarInt::decode(&mut rest).ok()?;
        self.at = self.packet.len() - rest.len();
        Some(value.into_inner())
    }

    /// Reads `count` integers and returns the last.
    fn varints(&mut self, count: u64) -> Option<u64> {
        (0..count).try_fold(0, |_, _| self.varint())
    }

    fn bytes(&mut self, count: u64) -> Option<Range<usize>> {
        let end = self.at.checked_add(usize::try_from(count).ok()?)?;
        (end <= self.packet.len()).then(|| std::mem::replace(&mut self.at, end)..end)
    }

    fn stream(&mut self, kind: u8) -> Option<StreamFrame> {
        let id_at = self.at;
        self.varint()?;
        let id = id_at..self.at;
        let offset = if kind & OFF == 0 { 0 } else { self.varint()? };
        let length_at = self.at;
        let size = if kind & LEN == 0 { (self.packet.len() - self.at) as u64 } else { self.varint()? };
        Some(StreamFrame { kind, id, offset, length: length_at..self.at, data: self.bytes(size)? })
    }

    /// Skips the frames that accompany stream data regularly. The others are too rare to matter.
    fn skip_frame(&mut self, kind: u64) -> Option<()> {
        let fields = match kind {
            // PADDING, PING, IMMEDIATE_ACK
            0x00 | 0x01 | 0x1f => 0,
            // ACK: largest, delay and range count, then the ranges, and three ECN counts in the second form
            0x02 => 2 * self.varints(3)? + 1,
            0x03 => 2 * self.varints(3)? + 4,
            // MAX_DATA, MAX_STREAMS, DATA_BLOCKED, STREAMS_BLOCKED
            0x10 | 0x12..=0x14 | 0x16 | 0x17 => 1,
            // STOP_SENDING, MAX_STREAM_DATA, STREAM_DATA_BLOCKED
            0x05 | 0x11 | 0x15 => 2,
            // RESET_STREAM
            0x04 => 3,
            // ACK_FREQUENCY
            0xaf => 4,
            _ => return None,
        };
        self.varints(fields).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACK: &[u8] = &[0x03, 9, 0, 1, 2, 0, 1, 5, 0, 0];

    fn split_packet(mut packet: Vec<u8>) -> Option<Vec<u8>> {
        let frame = StreamFrame::filling(&packet)?;
        packet.extend([0xee; GROWTH]);
        frame.split(&mut packet);
        Some(packet)
    }

    #[test]
    fn a_frame_without_offset_or_length_becomes_two_and_only_the_second_ends_the_stream() {
        let data: Vec<u8> = (0..200).collect();
        let second = [0, 0, 0, 0, 0x0d, 7, 0xc0, 0, 0, 0, 0, 0, 0, 50];
        let expected = [&[0x0a, 7, 0x40, 50], &data[..50], &second, &data[50..]].concat();
        assert_eq!(split_packet([&[0x09, 7], &data[..]].concat()), Some(expected));
    }

    #[test]
    fn the_frames_around_a_split_frame_are_kept() {
        let data: Vec<u8> = (0..200).collect();
        let small: &[u8] = &[0x0a, 4, 1, 99];
        let packet = [ACK, small, &[0x0e, 0x41, 0, 10, 0x40, 200], &data, small].concat();
        let first = [0x0e, 0x41, 0, 10, 0x40, 50];
        let second = [0, 0, 0, 0x0e, 0x41, 0, 0xc0, 0, 0, 0, 0, 0, 0, 60, 0x40, 150];
        assert_eq!(
            split_packet(packet),
            Some([ACK, small, &first, &data[..50], &second, &data[50..], small].concat())
        );
    }

    #[test]
    fn truncated_packets_are_left_alone_and_no_header_byte_causes_a_panic() {
        let packet = [ACK, &[0x0e, 0x80, 0, 0, 1, 10, 0xc0, 0, 0, 0, 0, 0, 0, 200], &[1; 200]].concat();
        assert!(split_packet(packet.clone()).is_some());
        assert!((0..packet.len()).all(|end| split_packet(packet[..end].to_vec()).is_none()));
        for at in 0..24 {
            for byte in 0..=255 {
                let mut changed = packet.clone();
                changed[at] = byte;
                assert!(split_packet(changed).is_none_or(|split| StreamFrame::filling(&split).is_none()));
            }
        }
    }
}
