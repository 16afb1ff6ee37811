//! Seeded fuzzing of the frame decoders.

use std::fmt::Debug;

use felix_replica::{Ack, Position, Repair, ReplicaId, Span, Status, Vote};
use felix_runtime::sim::SimRng;
use felix_wire::peer::{FRAME_BYTES_MAX, Reader, Writer, decode};

use super::*;

pub(crate) fn chunks<T: Field>(frames: &[T]) -> Vec<Bytes> {
    let mut writer = Writer::default();
    frames.iter().for_each(|frame| writer.frame(frame));
    flushed(&mut writer)
}

pub(super) fn flushed(writer: &mut Writer) -> Vec<Bytes> {
    let mut taken = Vec::new();
    writer.flush(|chunks| {
        taken.extend(chunks.iter_mut().map(std::mem::take));
        taken.iter().map(Bytes::len).sum()
    });
    assert_eq!(writer.backlog(), 0);
    taken
}

/// Decodes a stream that arrives in pieces of random size.
fn read<T: Field>(stream: Vec<u8>, rng: &mut SimRng) -> Result<Vec<T>, Malformed> {
    let (mut stream, mut reader, mut frames) = (Bytes::from(stream), Reader::default(), Vec::new());
    while !stream.is_empty() {
        let mut chunk = stream.split_to(stream.len().min(1 << rng.below(9)));
        while let Some(frame) = reader.next(&mut chunk, FRAME_BYTES_MAX)? {
            frames.push(decode(frame)?);
        }
    }
    Ok(frames)
}

/// The samples survive a round trip, their prefixes are rejected, and any mutation that decodes survives one too.
pub(crate) fn fuzz<T: Field + PartialEq + Debug>(samples: &[T]) {
    let rng = &mut SimRng::new(17);
    assert_eq!(read::<T>(chunks(samples).concat(), rng).unwrap(), samples);
    for sample in samples.chunks(1) {
        let bytes = chunks(sample).concat();
        assert!((4..bytes.len()).all(|end| decode::<T>(bytes[4..end].to_vec().into()).is_err()));
        for _ in 0..2_000 {
            let mut mutated = bytes.clone();
            for _ in 0..=rng.below(4) {
                let bound = if rng.below(2) == 0 { 16 } else { 256 };
                mutated[rng.below(bytes.len() as u64) as usize] = rng.below(bound) as u8;
            }
            if let Ok(frames) = read::<T>(mutated, rng) {
                assert_eq!(read(chunks(&frames).concat(), rng), Ok(frames));
            }
        }
    }
}

pub(super) fn batch(content: Content) -> Batch {
    Batch { term: Generation(3), offsets: Offset(4)..Offset(5), content }
}

pub(super) fn replicate(body: Body) -> Replicate {
    let session = Session { ballot: Ballot { term: Generation(3), process: 2 }, number: 1 };
    Replicate { name: SHARD.name, incarnation: SHARD.incarnation, message: Message { session, body } }
}

#[test]
fn replication_frames_survive_fuzzing() {
    fuzz(&samples());
}

/// One message of almost every type.
pub(super) fn samples() -> Vec<Replicate> {
    let (log, end) = (1, Offset(6));
    let start = Position { term: Generation(2), end };
    let batches = [Content::Start, Content::Records("abc".into()), Content::Skip].map(batch).to_vec();
    let bodies = [
        Body::Fence,
        Body::Vote(Vote {
            starts: [Position { term: Generation(1), end: Offset(1) }; 2],
            replica: ReplicaId(8),
            intact: true,
            ends: [start; 2],
            ceilings: [end; 2],
            time_ms: 5,
        }),
        Body::Revoked,
        Body::Attach([end, Offset(1)]),
        Body::Status(Status { round: 4, ..Status::default() }),
        Body::Ack(Ack { round: 4, ..Ack::default() }),
        Body::Fetch { log, terms: vec![start; 3] },
        Body::Truncate { log, end },
        Body::Reset { log, start },
        Body::Append { log, batch: batches[1].clone() },
        Body::Repair { log, repair: Repair::Borrow { offsets: Offset(1)..end, cleaned: end } },
        Body::Repair { log, repair: Repair::Lent { batches: batches.clone(), cleaned: end } },
        Body::Repair { log, repair: Repair::Lacks { until: end } },
        Body::Repair { log, repair: Repair::GetTerms { from: end } },
        Body::Repair {
            log,
            repair: Repair::Terms {
                spans: vec![Span { term: start.term, offsets: Offset(1)..end }],
                committed: end,
            },
        },
        Body::Page { log, batches, last: true },
        Body::Lagging { log },
    ];
    bodies.map(replicate).into()
}

#[test]
fn the_hello_keeps_its_layout_and_survives_fuzzing() {
    let (versions, purpose) = (Versions { oldest: 1, newest: 2 }, Purpose::ForwardOut);
    let hello = [Hello { versions, purpose, node: node(0), core: CoreId(3), process: 4, to_process: 5 }];
    let golden = b"\x23\0\0\0\x01\0\x02\0\x01\x08\0\0\0broker-0\x03\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0";
    assert_eq!(chunks(&hello).concat(), golden);
    fuzz(&hello);
}

#[test]
fn an_unknown_log_or_a_batch_without_offsets_is_malformed() {
    let empty = Batch { offsets: Offset(4)..Offset(4), ..batch(Content::Skip) };
    for body in [Body::Lagging { log: 2 }, Body::Append { log: 0, batch: empty }] {
        let decoded = read::<Replicate>(chunks(&[replicate(body)]).concat(), &mut SimRng::new(1));
        assert!(matches!(decoded, Err(Malformed::Value(_))));
    }
}

#[test]
fn large_batches_are_sent_without_a_copy() {
    let records = Bytes::from(vec![7; 64 << 10]);
    let batches = vec![batch(Content::Records(records.clone())); 2];
    let frames = [Body::Page { log: 0, batches, last: false }, Body::Fence].map(replicate);
    let chunks = chunks(&frames);
    assert_eq!(chunks.iter().filter(|chunk| chunk.as_ptr() == records.as_ptr()).count(), 2);
    assert_eq!(read::<Replicate>(chunks.concat(), &mut SimRng::new(1)).unwrap(), frames);
}
