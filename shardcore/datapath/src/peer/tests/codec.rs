//! The entries of replication frames.

use felix_replica::{Ack, LogAck, LogStatus, Status};
use felix_runtime::sim::SimRng;
use felix_wire::peer::{FRAME_BYTES_MAX, Reader, Varint, Writer};

use super::decoders::{batch, flushed, fuzz, replicate, samples};
use super::*;
use crate::peer::codec::{Codec, LARGE_BATCH_AT, LARGE_BATCH_BYTES, SHARED_FRAME_BYTES, SLOTS_MAX};

/// The chunks that one turn writes for these messages.
fn encode(codec: &mut Codec, messages: &[Replicate]) -> Vec<Bytes> {
    let mut writer = Writer::default();
    messages.iter().for_each(|message| codec.put(message.clone(), &mut writer));
    flushed(&mut writer)
}

fn frames(stream: &[u8]) -> Result<Vec<Bytes>, Malformed> {
    let (mut stream, mut reader) = (Bytes::copy_from_slice(stream), Reader::default());
    std::iter::from_fn(|| reader.next(&mut stream, FRAME_BYTES_MAX).transpose()).collect()
}

fn decode(codec: &mut Codec, stream: &[u8]) -> Result<Vec<Replicate>, Malformed> {
    let mut messages = Vec::new();
    for frame in frames(stream)? {
        codec.read(frame, |message| messages.push(message))?;
    }
    Ok(messages)
}

fn append(start: u64, bytes: Bytes) -> Body {
    let offsets = Offset(start)..Offset(start + 1);
    Body::Append { log: 0, batch: Batch { offsets, ..batch(Content::Records(bytes)) } }
}

/// What a record costs a link at most: its batch and a status, and an ack for another shard's record.
fn messages_of_a_record(name: u128, offset: u64) -> [Replicate; 3] {
    let (mut status, mut ack) = (Status::default(), Ack { intact: true, ..Ack::default() });
    (status.logs[0].committed, ack.logs[0].stored) = (Offset(offset), Offset(offset + 1));
    [append(offset, vec![7; 376].into()), Body::Status(status), Body::Ack(ack)]
        .map(|body| Replicate { name, ..replicate(body) })
}

/// Numbers rise, fall, repeat and reach both ends of their range.
fn draw(rng: &mut SimRng, shards: u64) -> Replicate {
    let mut number = || [0, 1, rng.below(300), rng.next_u64(), u64::MAX][rng.below(5) as usize];
    let [a, b, c, d, e, f, g, h, i] = std::array::from_fn(|_| Offset(number()));
    let mut message = replicate(match rng.below(8) {
        0 | 1 => Body::Status(Status {
            round: a.0,
            time_ms: b.0,
            logs: [
                LogStatus { start: c, committed: d, barrier: e },
                LogStatus { start: f, committed: g, barrier: h },
            ],
        }),
        2 | 3 => Body::Ack(Ack {
            intact: rng.below(2) == 0,
            round: a.0,
            logs: [
                LogAck { start: b, stored: c, synced: d, ceiling: e },
                LogAck { start: f, stored: g, synced: h, ceiling: i },
            ],
        }),
        4..=6 if a != b => {
            let content = Content::Records(vec![1; 1 << rng.below(14)].into());
            let batch =
                Batch { term: Generation(2 + rng.below(4).min(1)), offsets: a.min(b)..a.max(b), content };
            Body::Append { log: rng.below(2) as usize, batch }
        }
        _ => Body::Cleaned(a),
    });
    message.name = rng.below(shards).into();
    message.message.session.number += u64::from(rng.below(20) == 0);
    message
}

#[test]
fn any_messages_survive_a_round_trip_even_with_more_shards_than_slots() {
    for shards in [1, 50, 3 * SLOTS_MAX as u64] {
        let (rng, mut sender, mut receiver) = (&mut SimRng::new(shards), Codec::default(), Codec::default());
        for _ in 0..200 {
            let messages: Vec<_> = (0..rng.below(200)).map(|_| draw(rng, shards)).collect();
            let stream = encode(&mut sender, &messages).concat();
            assert!(decode(&mut receiver, &stream) == Ok(messages), "{shards} shards");
        }
    }
}

#[test]
fn both_versions_keep_their_layouts() {
    let logs = |first: u64| [first, first + 4].map(|at| [at, at + 1, at + 2, at + 3].map(Offset));
    let status = Status {
        round: 1,
        time_ms: 300,
        logs: logs(10).map(|[start, committed, barrier, _]| LogStatus { start, committed, barrier }),
    };
    let ack = Ack {
        intact: true,
        round: 2,
        logs: logs(20).map(|[start, stored, synced, ceiling]| LogAck { start, stored, synced, ceiling }),
    };
    let messages = [
        append(4, "ab".into()),
        Body::Append { log: 1, batch: batch(Content::Records("c".into())) },
        append(5, "d".into()),
        Body::Status(status),
        Body::Status(Status { round: 3, ..status }),
        Body::Ack(ack),
        Body::Fence,
        Body::Append { log: 0, batch: Batch { term: Generation(2), ..batch(Content::Records("ab".into())) } },
    ]
    .map(replicate);
    let words = |words: &[u64]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
    // The shard's name and incarnation, then the session.
    let head = &words(&[7, 0, 9, 3, 2, 1])[..];
    let golden: [&[u8]; 16] = [
        &[100, 0, 0, 0, 1, 0],
        head,
        b"\x04\0\x04\x01\x02ab",
        b"\x05\0\x04\x01\x01c",
        b"\x04\0\0\x01\x01d",
        &[2, 0, 0xff, 1, 11, 15, 1, 0xac, 2, 10, 14, 12, 16],
        &[2, 0, 4, 2],
        &[3, 0, 0xff, 7, 21, 25, 2, 1, 22, 26, 20, 24, 23, 27],
        &[50, 0, 0, 0, 0],
        head,
        &[0],
        &[85, 0, 0, 0, 0],
        head,
        &[10, 0, 0, 0, 0],
        &words(&[2, 4, 5]),
        b"\0\x02\0\0\0ab",
    ];
    assert_eq!(encode(&mut Codec::default(), &messages).concat(), golden.concat());
    assert_eq!(decode(&mut Codec::default(), &golden.concat()).unwrap(), messages);
}

#[test]
fn a_truncated_frame_is_rejected_or_yields_only_its_first_messages() {
    let messages: Vec<_> = messages_of_a_record(1, 1_000).into_iter().chain(samples()).collect();
    let frames = frames(&encode(&mut Codec::default(), &messages).concat()).unwrap();
    for (index, frame) in frames.iter().enumerate() {
        for end in 0..frame.len() {
            let (mut codec, mut taken) = (Codec::default(), Vec::new());
            for frame in &frames[..index] {
                codec.read(frame.clone(), |message| taken.push(message)).unwrap();
            }
            let result = codec.read(frame.slice(..end), |message| taken.push(message));
            assert!(matches!(result, Ok(()) | Err(Malformed::Truncated)), "{result:?}");
            assert!(
                taken.len() < messages.len() && messages.starts_with(&taken),
                "frame {index}, {end} bytes"
            );
        }
    }
}

#[test]
fn arbitrary_bytes_are_rejected_or_decode_to_messages_that_survive_a_round_trip() {
    fuzz(&[0, 127, 128, 1 << 63, u64::MAX].map(Varint));
    let (rng, mut decoded) = (&mut SimRng::new(5), 0);
    let is_entry = |sample: &Replicate| {
        matches!(sample.message.body, Body::Status(_) | Body::Ack(_) | Body::Append { .. })
    };
    let entries: Vec<_> = samples().into_iter().filter(is_entry).cycle().take(12).collect();
    let sound = encode(&mut Codec::default(), &entries).concat();
    for _ in 0..20_000 {
        let mut stream = sound.clone();
        for _ in 0..1 << rng.below(8) {
            let bound = if rng.below(2) == 0 { 8 } else { 256 };
            stream[4 + rng.below(sound.len() as u64 - 4) as usize] = rng.below(bound) as u8;
        }
        if let Ok(messages) = decode(&mut Codec::default(), &stream) {
            decoded += 1;
            assert_eq!(
                decode(&mut Codec::default(), &encode(&mut Codec::default(), &messages).concat()),
                Ok(messages)
            );
        }
    }
    assert!((1_000..19_000).contains(&decoded), "{decoded}");
}

#[test]
fn invalid_entries_are_rejected_with_the_reason() {
    let assign = |slot: &[u8]| [&[1], slot, &[0; 48]].concat();
    let highest = [&[0xff; 9][..], &[1]].concat();
    for (entry, expected) in [
        (vec![2, 1, 0], Malformed::Value("slot")),
        (assign(&[2]), Malformed::Value("slot")),
        (vec![6, 0], Malformed::Tag { of: "entry", tag: 6 }),
        (vec![2, 0, 0x80, 2, 1], Malformed::Value("mask of changes")),
        (vec![3, 0, 8, 2], Malformed::Value("Ack")),
        (vec![4, 0, 0, 0, 0], Malformed::Value("Batch")),
        ([&[4, 0], &highest[..], &[1, 0]].concat(), Malformed::Value("Batch")),
        ([&[4, 0, 0, 1], &highest[..]].concat(), Malformed::Truncated),
        ([&[2][..], &[0xff; 10]].concat(), Malformed::Value("varint")),
    ] {
        let result = Codec::default().read([assign(&[0]), entry].concat().into(), |_| panic!("a message"));
        assert_eq!(result, Err(expected));
    }
    let mut codec = Codec::default();
    for slot in 0..=SLOTS_MAX {
        let result = codec.read(assign(&[slot as u8 | 0x80, (slot >> 7) as u8]).into(), drop);
        assert_eq!(result.is_ok(), slot < SLOTS_MAX);
    }
}

#[test]
fn a_turn_of_many_shards_is_one_frame_up_to_the_limit() {
    let mut codec = Codec::default();
    let mut turn = |shards: u128, offset| {
        let messages: Vec<_> = (0..shards).flat_map(|name| messages_of_a_record(name, offset)).collect();
        frames(&encode(&mut codec, &messages).concat()).unwrap().iter().map(Bytes::len).collect::<Vec<_>>()
    };
    turn(32, 1 << 40);
    assert_eq!(turn(32, (1 << 40) + 1), [32 * (376 + 14)]);
    assert!(turn(500, 0).iter().all(|bytes| *bytes < SHARED_FRAME_BYTES + 500));
}

#[test]
fn a_large_batch_has_its_own_frame_and_is_sent_without_a_copy() {
    let [append_small, status, _] = messages_of_a_record(1, 0);
    for bytes in [LARGE_BATCH_BYTES, 64 << 10] {
        let (records, mut codec) = (Bytes::from(vec![7; bytes]), Codec::default());
        let messages = [append_small.clone(), replicate(append(1, records.clone())), status.clone()];
        let chunks = encode(&mut codec, &messages);
        assert!(bytes == LARGE_BATCH_BYTES || chunks.iter().any(|chunk| chunk.as_ptr() == records.as_ptr()));
        let frames = frames(&chunks.concat()).unwrap();
        assert_eq!((frames.len(), frames[1].slice(LARGE_BATCH_AT..)), (3, records));
    }
}

#[test]
fn a_link_carries_every_message_in_entries_whichever_end_dials() {
    let messages: Vec<_> = messages_of_a_record(1, 5).into_iter().chain(samples()).collect();
    for dialler in 0..2 {
        let mut pair = Pair::new();
        (0..2).for_each(|index| pair.route(index, index == dialler));
        pair.run(250);
        for from in 0..2 {
            let sent = |pair: &Pair| pair.ends[from].env.counters.get(Counter::PeerSentBytes) as usize;
            let before = sent(&pair);
            pair.ends[1 - from].events.clear();
            for frame in messages.clone() {
                let peer = PeerCore { node: node(1 - from), core: CoreId(0) };
                pair.ends[from].peers.send(Envelope { peer, shard: frame.shard(), message: frame.message });
            }
            // The turn that sends them, and the turn in which they arrive.
            pair.run(2);
            let received = pair.ends[1 - from].events.iter().map(|event| match event {
                LinkEvent::Message(envelope) => (envelope.shard, &envelope.message),
                other => panic!("{other:?}"),
            });
            assert!(received.eq(messages.iter().map(|frame| (frame.shard(), &frame.message))));
            assert_eq!(sent(&pair) - before, encode(&mut Codec::default(), &messages).concat().len());
        }
    }
}
