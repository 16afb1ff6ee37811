//! Round trips, truncations and arbitrary bytes.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::client::Entry;
use crate::frame::whole_frame;

const HEAD: BundleHead<'static> =
    BundleHead { tenant: "t", namespace: "n", stream: "s", shards: 48, mapping: KeyMapping::JumpHash };

fn frame_of(bytes: &[u8]) -> Frame {
    let (flags, payload) = whole_frame(bytes, usize::MAX).unwrap();
    assert_eq!(HEADER_LEN + payload.len(), bytes.len());
    Frame { flags, payload: Bytes::copy_from_slice(payload) }
}

fn encode(batches: &[(BatchHead, Records, Vec<u8>)]) -> Frame {
    // A bundle need not start its buffer.
    let mut out = BytesMut::from(&b"before"[..]);
    let start = begin(&mut out, &HEAD).unwrap();
    for (head, _, body) in batches {
        let before = out.len();
        put_batch(&mut out, head);
        out.extend_from_slice(body);
        assert_eq!(out.len() - before, head.encoded_len());
    }
    finish(&mut out, start);
    frame_of(&out[start..])
}

/// A batch, its records and its body.
fn any_batch() -> impl Strategy<Value = (BatchHead, Records, Vec<u8>)> {
    let fields = any::<(u64, u32, bool, Option<(u64, u64)>, bool)>();
    (fields, vec((any::<u8>(), 0..600_usize), 0..4), 0..3_u8).prop_map(|(fields, values, codec)| {
        let (request_id, shard, routed, producer, annotated) = fields;
        let values: Vec<_> = values.into_iter().map(|(byte, len)| vec![byte; len]).collect();
        let records = match annotated {
            true => Records::from_entries(values.iter().map(|value| Entry::stored(value, false))),
            false => Records::from_payloads(values),
        };
        let (run, codec) = (records.bytes().to_vec(), Codec::from_number(codec));
        let body = codec.and_then(|codec| codec.compress(&run)).filter(|body| body.len() < run.len());
        let head = BatchHead {
            request_id: RequestId(request_id),
            shard: ShardIndex(shard),
            routed,
            producer: producer.map(|(id, sequence)| (ProducerId(id), Sequence(sequence))),
            annotated,
            count: records.count(),
            run_len: run.len() as u32,
            compressed: codec.zip(body.as_ref().map(|body| body.len() as u32)),
        };
        (head, records, body.unwrap_or(run))
    })
}

/// Decodes everything in the frame. What is accepted must not have expanded beyond the limit.
fn decode_all(frame: &Frame) {
    let Some(Ok((_, batches))) = open(frame) else { return };
    let runs = batches.filter_map(|batch| batch.records(&frame.payload, 1 << 20).ok());
    let run_bytes: usize = runs.map(|records| records.encoded_len()).sum();
    assert!(run_bytes <= crate::limits::EXPANSION_MAX * frame.payload.len());
}

proptest! {
    #[test]
    fn a_bundle_survives_a_round_trip(sent in vec(any_batch(), 0..6)) {
        let frame = encode(&sent);
        let (head, batches) = open(&frame).unwrap().unwrap();
        prop_assert_eq!((head, batches.clone().count()), (HEAD, sent.len()));
        for (batch, (head, records, body)) in batches.zip(&sent) {
            prop_assert_eq!(batch, Batch { head: *head, body });
            let read = batch.records(&frame.payload, records.encoded_len()).unwrap();
            prop_assert_eq!(read.compressed().is_some(), head.compressed.is_some());
            prop_assert_eq!(&read, records);
        }
        prop_assert!(is_bundle(frame.flags, &frame.payload) && acks(&frame).is_none());
    }

    #[test]
    fn a_truncated_bundle_is_refused_unless_it_ends_between_batches(sent in vec(any_batch(), 1..3)) {
        let whole = encode(&sent);
        let ends: Vec<_> = (0..sent.len()).map(|count| encode(&sent[..count]).payload.len()).collect();
        for len in MARK.len()..whole.payload.len() {
            let frame = Frame { flags: whole.flags, payload: whole.payload.slice(..len) };
            let count = open(&frame).unwrap().ok().map(|(_, batches)| batches.count());
            prop_assert_eq!(count, ends.iter().position(|end| *end == len));
        }
    }

    #[test]
    fn damaged_and_arbitrary_bytes_never_panic(
        sent in vec(any_batch(), 1..3),
        changes in vec(any::<(prop::sample::Index, u8)>(), 1..4),
        tail in vec(prop_oneof![0..3_u8, any::<u8>()], 0..80),
    ) {
        let Frame { flags, payload } = encode(&sent);
        let mut damaged = payload.to_vec();
        for (at, byte) in changes {
            damaged[at.index(payload.len().min(80))] = byte;
        }
        for start in [&damaged[..], &encode(&[]).payload, &MARK, &ACK_MARK] {
            let frame = Frame { flags, payload: [start, &tail].concat().into() };
            decode_all(&frame);
            let count = acks(&frame).map(|acks| acks.ok().map(Iterator::count));
            let expected = tail.len().is_multiple_of(ACK_LEN).then_some(tail.len() / ACK_LEN);
            prop_assert_eq!(count, (start == ACK_MARK).then_some(expected));
        }
        decode_all(&Frame { flags, payload: damaged.into() });
    }

    #[test]
    fn acks_survive_a_round_trip(sent in vec((any::<u64>(), prop::option::of(0..u64::MAX)), 0..9)) {
        let sent: Vec<_> = sent.into_iter().map(|(id, offset)| (RequestId(id), offset.map(Offset))).collect();
        let mut out = BytesMut::new();
        let start = begin_acks(&mut out);
        sent.iter().for_each(|(id, offset)| put_ack(&mut out, *id, *offset));
        finish(&mut out, start);
        let frame = frame_of(&out);
        prop_assert_eq!(acks(&frame).unwrap().unwrap().collect::<Vec<_>>(), sent);
        prop_assert!(open(&frame).is_none());
    }
}

#[test]
fn the_layout_is_as_documented() {
    let records = Records::from_payloads([b"v"]);
    let head = BatchHead {
        request_id: RequestId(1),
        shard: ShardIndex(2),
        routed: true,
        producer: Some((ProducerId(3), Sequence(4))),
        annotated: false,
        count: 1,
        run_len: 5,
        compressed: None,
    };
    let frame = encode(&[(head, records.clone(), records.bytes().to_vec())]);
    let expected = "fcfcfcfc 000174 00016e 000173 00000030 01 \
                    05 0000000000000001 00000002 0000000000000003 0000000000000004 00000001 00000005 0000000176";
    assert_eq!((frame.flags, hex::encode(&frame.payload)), (0x8000, expected.replace(' ', "")));
    let batch = open(&frame).unwrap().unwrap().1.next().unwrap();
    assert_eq!(batch.records(&frame.payload, 4), Err(DecodeError::TooLarge { length: 5, limit: 4 }));
    for head in [BatchHead { count: 0, ..head }, BatchHead { count: 2, ..head }] {
        assert!(Batch { head, ..batch }.records(&frame.payload, 5).is_err());
    }
}
