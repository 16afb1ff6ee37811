//! Publish frames built once and sent many times. Scope: one per publishing stream.
//! Owns: the bytes in front of the records, the records themselves, the stamps that readers check.
//! Invariants: without stamps every batch shares one run of records, so a batch costs the generator only its header.
//! Not here: when a batch is sent (`lane`).

use bytes::{BufMut, Bytes, BytesMut};
use felix_runtime::Tick;
use felix_wire::client::{AckMode, EncodeError, PublishHead, RECORD_PREFIX_LEN, encode_publish_head};
use felix_wire::frame::HEADER_LEN;
use felix_wire::id::RequestId;

use crate::shape::{STAMP_BYTES, Shape};

/// Runs up to this size are copied after their header, because one chunk is cheaper to send than two.
const JOIN_BYTES: usize = 1_024;
/// Headers are allocated from blocks of this size.
const BLOCK_BYTES: usize = 64 << 10;

/// What readers find at the front of each record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Number of the publishing stream.
    pub lane: u32,
    /// Number of the record among those of that stream and key, from 0.
    pub number: u64,
    /// When its batch was due; by the clock of the generator's process.
    pub due: Tick,
}

impl Stamp {
    pub(crate) fn bytes(self) -> [u8; STAMP_BYTES] {
        let mut bytes = [0; STAMP_BYTES];
        let mut rest = bytes.as_mut_slice();
        rest.put_u32(self.lane);
        rest.put_u64(self.number);
        rest.put_u64(self.due.as_nanos());
        bytes
    }

    /// Reads the stamp of a record; `None` when the record is too short to have one.
    #[must_use]
    pub(crate) fn read(record: &[u8]) -> Option<Stamp> {
        let (lane, rest) = record.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (due, _) = rest.split_first_chunk()?;
        Some(Stamp {
            lane: u32::from_be_bytes(*lane),
            number: u64::from_be_bytes(*number),
            due: Tick(u64::from_be_bytes(*due)),
        })
    }
}

/// The frames of one stream.
#[derive(Debug)]
pub(crate) struct Frames {
    /// For each key, the header without and with room for a request id.
    heads: Vec<[Bytes; 2]>,
    run: Bytes,
    stride: usize,
    batch_records: u32,
    stamp_lane: Option<u32>,
    block: BytesMut,
}

impl Frames {
    /// The batches of publishing stream number `lane`, which take `keys` in turn. Records are stamped if the shape has
    /// readers.
    ///
    /// # Errors
    /// A name or key that no frame can carry.
    pub(crate) fn new(
        [tenant, namespace, stream]: [&str; 3],
        keys: &[Option<Bytes>],
        shape: &Shape,
        lane: u32,
    ) -> Result<Frames, EncodeError> {
        let (len, count) = (shape.record_bytes as usize, shape.batch_records as usize);
        let stride = RECORD_PREFIX_LEN + len;
        let mut run = BytesMut::with_capacity(stride * count);
        let payloads = noise(len * count);
        for record in 0..count {
            run.put_u32(shape.record_bytes);
            run.put_slice(&payloads[record * len..][..len]);
        }
        let head = |key: &Option<Bytes>, acked| {
            let head = PublishHead { tenant, namespace, stream, key: key.as_deref(), acked, producer: None };
            let mut out = BytesMut::new();
            encode_publish_head(&head, shape.batch_records, run.len(), &mut out)?;
            // The encoder makes room for the run as well.
            Ok::<_, EncodeError>(Bytes::copy_from_slice(&out))
        };
        let both = |key| Ok([head(key, None)?, head(key, Some((RequestId(0), AckMode::PerBatch)))?]);
        Ok(Frames {
            heads: keys.iter().map(both).collect::<Result<_, EncodeError>>()?,
            run: run.freeze(),
            stride,
            batch_records: shape.batch_records,
            stamp_lane: (shape.subscribers > 0).then_some(lane),
            block: BytesMut::new(),
        })
    }

    /// One batch, as a frame in one or two chunks. `request` is its id if it needs an ack, and `number` counts the
    /// stream's batches.
    pub(crate) fn batch(&mut self, request: Option<RequestId>, number: u64, due: Tick) -> [Bytes; 2] {
        let (key, first) = turn(number, self.heads.len(), self.batch_records);
        let template = &self.heads[key][usize::from(request.is_some())];
        let joined = self.stamp_lane.is_some() || self.run.len() <= JOIN_BYTES;
        let len = template.len() + if joined { self.run.len() } else { 0 };
        if self.block.capacity() < len {
            self.block = BytesMut::with_capacity(len.max(BLOCK_BYTES));
        }
        self.block.extend_from_slice(template);
        if let Some(RequestId(id)) = request {
            // An acked publish's payload starts with the request id.
            self.block[HEADER_LEN..HEADER_LEN + 8].copy_from_slice(&id.to_be_bytes());
        }
        if !joined {
            return [self.block.split().freeze(), self.run.clone()];
        }
        let start = self.block.len();
        self.block.extend_from_slice(&self.run);
        if let Some(lane) = self.stamp_lane {
            for index in 0..self.batch_records {
                let stamp = Stamp { lane, number: first + u64::from(index), due };
                let at = start + self.stride * index as usize + RECORD_PREFIX_LEN;
                self.block[at..at + STAMP_BYTES].copy_from_slice(&stamp.bytes());
            }
        }
        [self.block.split().freeze(), Bytes::new()]
    }
}

/// Which of `keys` batch number `batch` takes, and the number of its first record among those of that key.
pub(crate) fn turn(batch: u64, keys: usize, batch_records: u32) -> (usize, u64) {
    ((batch % keys as u64) as usize, batch / keys as u64 * u64::from(batch_records))
}

/// Incompressible bytes, the same on every call.
pub(crate) fn noise(len: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

#[cfg(test)]
mod tests {
    use felix_wire::client::BinaryPublish;
    use felix_wire::frame::FrameReader;

    use super::*;

    fn decode(pieces: [Bytes; 2]) -> (u16, Bytes) {
        let mut reader = FrameReader::new(1 << 20);
        pieces.into_iter().for_each(|piece| reader.push(piece));
        let frame = reader.next().unwrap().expect("a whole frame");
        assert_eq!(reader.buffered_bytes(), 0, "nothing behind it");
        (frame.flags, frame.payload)
    }

    #[test]
    fn a_batch_is_the_frame_the_protocol_describes() {
        for (record_bytes, subscribers) in [(100, 0), (4_096, 0), (100, 1), (4_096, 1)] {
            let shape = Shape { record_bytes, batch_records: 3, subscribers, ..Shape::canonical() };
            let keys = [Some("k0".into()), Some("k1".into())];
            let mut frames = Frames::new(["t", "n", "s"], &keys, &shape, 3).unwrap();
            for request in [None, Some(RequestId(77)), None] {
                let (flags, payload) = decode(frames.batch(request, 21, Tick(9)));
                let publish = BinaryPublish::decode(flags, &payload).unwrap();
                assert_eq!((publish.tenant, publish.namespace, publish.stream), ("t", "n", "s"));
                assert_eq!((publish.key, publish.acked.map(|(id, _)| id)), (Some(&b"k1"[..]), request));
                assert_eq!(publish.records.count(), 3);
                assert_eq!(publish.records.payload_bytes(), 3 * record_bytes as usize);
                for (index, record) in publish.records.iter().enumerate() {
                    let stamp = Stamp { lane: 3, number: 30 + index as u64, due: Tick(9) };
                    assert!(subscribers == 0 || Stamp::read(record) == Some(stamp));
                }
            }
        }
    }

    #[test]
    fn a_record_too_short_has_no_stamp() {
        assert_eq!(Stamp::read(&[0; STAMP_BYTES - 1]), None);
        assert!(Stamp::read(&[0; STAMP_BYTES]).is_some());
    }
}
