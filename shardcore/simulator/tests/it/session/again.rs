//! Publishes that are decoded in place get the same outcome as those that are not.

use felix_wire::client::{EventBatch, RecordRun, Records, StartPosition};
use proptest::prelude::*;

use super::*;

/// What a client may put in a frame.
#[derive(Clone, Debug)]
enum Sent {
    Publish {
        stream: &'static str,
        key: Option<Vec<u8>>,
        records: Vec<usize>,
        acked: bool,
    },
    /// A publish whose payload was cut or had a byte changed.
    Broken {
        at: usize,
        cut: bool,
    },
    Width {
        shards: u32,
    },
    Cached,
}

fn sent() -> impl Strategy<Value = Sent> {
    let stream = prop_oneof![12 => Just("s"), 1 => Just("t"), 1 => Just("")];
    let key = prop::option::of(prop::collection::vec(any::<u8>(), 0..6));
    let records = prop::collection::vec(prop_oneof![8 => 0_usize..300, 1 => 2_000..4_000_usize], 0..4);
    let publish = (stream, key, records, any::<bool>())
        .prop_map(|(stream, key, records, acked)| Sent::Publish { stream, key, records, acked });
    prop_oneof![
        16 => publish,
        1 => (0_usize..60, any::<bool>()).prop_map(|(at, cut)| Sent::Broken { at, cut }),
        1 => (1_u32..4).prop_map(|shards| Sent::Width { shards }),
        1 => Just(Sent::Cached),
    ]
}

fn encode(number: u64, sent: &Sent) -> BytesMut {
    let head = |stream, key, acked: bool| PublishHead {
        tenant: TENANT,
        namespace: NAMESPACE,
        stream,
        key,
        acked: acked.then_some((RequestId(number), AckMode::PerBatch)),
        producer: None,
    };
    let mut out = BytesMut::new();
    match sent {
        Sent::Publish { stream, key, records, acked } => {
            let payloads: Vec<Vec<u8>> = records.iter().map(|len| vec![number as u8; *len]).collect();
            let payloads: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
            encode_publish(&head(stream, key.as_deref(), *acked), payloads, &mut out).unwrap();
        }
        Sent::Broken { at, cut } => return broken(publish(number, Some(b"k"), 20), *at, *cut),
        Sent::Width { shards } => {
            messages::publish_width(*shards, KeyMapping::JumpHash).encode_frame(&mut out);
        }
        Sent::Cached => {
            messages::get(number, "s", "k").encode_frame(&mut out);
        }
    }
    out
}

/// Returns the publish replies on one stream, the other responses (which may come before or after them), and the
/// records of both shards, regardless of how they were framed.
fn outcome(pieces: &[Bytes]) -> ([Vec<Frame>; 2], Vec<Vec<Bytes>>) {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    for piece in pieces {
        pair.write(stream, piece);
    }
    let mut replies = [Vec::new(), Vec::new()];
    while let Some(frame) = pair.next(stream) {
        replies[usize::from(frame.flags == 0)].push(frame);
    }
    let reader = pair.publisher();
    let held = [0, 1].map(|shard| {
        pair.event_streams.clear();
        pair.send(reader, &messages::subscribe(Some(StartPosition::Earliest), Some(shard)));
        pair.run(MS * 50);
        let events = pair.event_streams[0];
        assert!(pair.next(events).is_some(), "the frame that names the subscription");
        let mut records = Vec::new();
        while let Some(frame) = pair.next(events) {
            let batch = EventBatch::decode(frame.flags, &frame.payload).unwrap();
            records.extend(batch.iter().map(|event| event.payload));
        }
        records
    });
    (replies, held.to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 60 } else { 200 }))]

    /// Frames that arrive together are decoded in place; frames that are cut in two cannot be.
    #[test]
    fn frames_in_one_piece_are_decided_as_frames_that_are_cut(frames in prop::collection::vec(sent(), 1..40), cut in 1_usize..12) {
        // Eight violations would close the connection at an arbitrary point.
        let mut violations = 0..6;
        let mut frames = frames;
        frames.retain(|sent| !matches!(sent, Sent::Broken { .. }) || violations.next().is_some());
        let encoded: Vec<BytesMut> = frames.iter().enumerate().map(|(at, sent)| encode(at as u64, sent)).collect();
        let together = Bytes::from(encoded.concat());
        let cut = cut_in_two(encoded, cut);
        prop_assert_eq!(outcome(&[together]), outcome(&cut));
    }
}

#[test]
fn records_taken_in_place_do_not_keep_the_piece_they_came_in() {
    let payload = vec![3_u8; 100];
    let run = Records::from_payloads([&payload]);
    let copied = Records::joined([RecordRun::read(1, run.bytes()).unwrap()].into_iter());
    let place = copied.bytes().as_ptr();
    assert_eq!(copied.into_detached().bytes().as_ptr(), place, "and are not copied again");
    assert_ne!(run.clone().into_detached().bytes().as_ptr(), run.bytes().as_ptr());
}

#[test]
fn joined_publishes_count_as_separate_requests() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    pair.write(stream, &(0..10).flat_map(|request| publish(request, None, 20)).collect::<Bytes>());
    assert_eq!(std::iter::from_fn(|| pair.next(stream)).count(), 10);
    assert_eq!(pair.core.hosts_mut().streams().map(|shard| shard.appended.requests).sum::<u64>(), 10);
}
