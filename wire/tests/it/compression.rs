//! Compressed frames, and publishes that are reassembled for a log.

use bytes::{Bytes, BytesMut};
use felix_wire::client::records::HEADROOM_LEN;
use felix_wire::client::{
    AckMode, BinaryPublish, Entry, PublishHead, Records, annotated, compressed, encode_publish_head,
    encode_shared_head,
};
use felix_wire::compression::{Codec, Compressed};
use felix_wire::limits::{EXPANSION_MAX, FRAME_PAYLOAD_MAX};
use felix_wire::{DecodeError, Frame, FrameReader, HEADER_LEN, Offset, RequestId};

const HEAD: PublishHead<'static> = PublishHead {
    tenant: "t",
    namespace: "n",
    stream: "s",
    key: Some(b"k"),
    acked: Some((RequestId(7), AckMode::PerBatch)),
    producer: None,
};

pub fn records(count: usize, annotated: bool) -> Records {
    let values =
        Vec::from_iter((0..count).map(|n| format!(r#"{{"order":{n},"state":"paid","currency":"EUR"}}"#)));
    match annotated {
        true => Records::from_entries(
            values.iter().map(|value| Entry { key: Some(b"k"), ..Entry::plain(value.as_bytes()) }),
        ),
        false => Records::from_payloads(&values),
    }
}

/// A publish or, with `base`, an event batch, which claims to hold `count` records.
pub fn frame(body: &Compressed, count: u32, annotated: bool, base: Option<Offset>) -> Frame {
    let mut out = BytesMut::new();
    compressed::wrap(&mut out, body, annotated, |out| match base {
        Some(_) => encode_shared_head(out, count, body.run_len, base, 0),
        None => encode_publish_head(&HEAD, count, body.run_len, out).unwrap(),
    });
    let mut reader = FrameReader::new(FRAME_PAYLOAD_MAX);
    reader.take_binary_messages();
    reader.push(out.freeze());
    reader.next().unwrap().unwrap()
}

fn refusal(frame: &Frame, payload_max: usize) -> DecodeError {
    let error = compressed::open(frame).unwrap().unwrap().publish(payload_max).unwrap_err();
    assert_eq!(error.request_id, Some(RequestId(7)), "the publisher gets a reply");
    error.error
}

#[test]
fn publishes_and_events_survive_each_codec() {
    for (codec, annotated) in Codec::ALL.into_iter().flat_map(|codec| [(codec, false), (codec, true)]) {
        let records = records(500, annotated);
        let body = Compressed::new(codec, records.bytes()).unwrap();
        assert!(body.bytes.len() < records.encoded_len() / 3);
        let envelope = compressed::open(&frame(&body, 500, annotated, None)).unwrap().unwrap();
        let publish = envelope.publish(1 << 20).unwrap();
        assert_eq!(
            (publish.head(), &publish.records, publish.records.compressed()),
            (HEAD, &records, Some(&body))
        );
        assert_eq!(publish.records.split_at_record(1).1.compressed(), None);

        let events = compressed::open(&frame(&body, 500, annotated, Some(Offset(9))))
            .unwrap()
            .unwrap()
            .events()
            .unwrap();
        assert_eq!((events.annotated, events.base_offset, events.count()), (annotated, Some(Offset(9)), 500));
        assert!(events.iter().map(|event| event.payload).eq(records.shared()));
    }
}

#[test]
fn small_and_incompressible_runs_stay_plain() {
    let noise = std::iter::successors(Some(1_u64), |x| {
        Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1))
    });
    let noise = Vec::from_iter(noise.map(|x| (x >> 56) as u8).take(20_000));
    for codec in Codec::ALL {
        assert_eq!((Compressed::new(codec, &noise), Compressed::new(codec, &[0; 100])), (None, None));
    }
}

#[test]
fn false_lengths_false_counts_and_bombs_are_refused() {
    for codec in Codec::ALL {
        let body = Compressed::new(codec, records(500, false).bytes()).unwrap();
        let cut = Compressed { bytes: body.bytes.slice(..body.bytes.len() - 1), ..body.clone() };
        let lengths =
            [body.run_len - 1, body.run_len + 1].map(|run_len| Compressed { run_len, ..body.clone() });
        let frames = [&cut, &lengths[0], &lengths[1]].map(|body| frame(body, 500, false, None));
        let claims =
            [(499, false), (501, false), (500, true)].map(|(count, kind)| frame(&body, count, kind, None));
        for frame in frames.iter().chain(&claims) {
            assert!(matches!(refusal(frame, 1 << 20), DecodeError::Malformed(_)));
        }

        let zeros = Records::from_payloads([vec![0; 4 << 20]]);
        let bomb = Compressed::new(codec, zeros.bytes()).unwrap();
        let padded = frame(&bomb, 1, false, None);
        assert!(padded.payload.len() > zeros.encoded_len() / EXPANSION_MAX);
        assert_eq!(compressed::open(&padded).unwrap().unwrap().publish(8 << 20).unwrap().records, zeros);
        assert!(matches!(refusal(&padded, 1 << 20), DecodeError::TooLarge { .. }));
        let head = &padded.payload[..padded.payload.len() - bomb.padded_len()];
        let unpadded = Frame { payload: [head, &bomb.bytes].concat().into(), ..padded };
        assert!(refusal(&unpadded, 8 << 20).to_string().contains("padded"));
        // It expands to far more than it declares.
        let understated = frame(&Compressed { run_len: bomb.bytes.len() * 2, ..bomb }, 1, false, None);
        assert!(matches!(refusal(&understated, 8 << 20), DecodeError::Malformed(_)));
    }
}

#[test]
fn a_placed_run_can_be_taken_with_its_headroom_once_nothing_else_refers_to_it() {
    for (count, is_annotated, first_chunk) in [(200, false, 1_400), (5_000, false, 20), (5_000, true, 1_400)]
    {
        let (sent, mut out) = (records(count, is_annotated), BytesMut::new());
        let write = |out: &mut BytesMut| {
            encode_publish_head(&HEAD, sent.count(), sent.encoded_len(), out).unwrap();
            out.extend_from_slice(sent.bytes());
        };
        if is_annotated {
            annotated::wrap(&mut out, 0, write)
        } else {
            write(&mut out)
        }
        let mut reader = FrameReader::new(FRAME_PAYLOAD_MAX);
        reader.take_binary_messages();
        reader.trust(1 << 20);
        reader.place_runs();
        let length = out.len() - HEADER_LEN;
        reader.push(out.split_to(first_chunk).freeze());
        reader.push(out.split_to(1_400).freeze());
        assert_eq!((reader.next(), reader.missing_bytes()), (Ok(None), out.len()));
        assert!(reader.buffered_bytes() < length + (9 << 10));
        out.chunks(1_400).for_each(|chunk| reader.push(Bytes::copy_from_slice(chunk)));
        let mut frame = reader.next().unwrap().unwrap();
        frame = annotated::inner(&frame).unwrap_or(frame);
        let buffer = reader.take_buffer().unwrap();
        let decode =
            || BinaryPublish::decode(frame.flags, &frame.payload).unwrap().records.with_buffer(&buffer);
        let (mut shared, mut records) = (decode(), decode());
        assert!(shared.take_buffer().is_none() && shared.bytes() == sent.bytes());
        drop((shared, buffer));
        frame.payload = Bytes::new();
        let taken = records.take_buffer().unwrap();
        assert!(&taken[HEADROOM_LEN..] == sent.bytes() && records.is_empty() && frame.payload.is_empty());
        if count == 5_000 {
            assert!(
                taken.as_ptr().addr().is_multiple_of(4_096)
                    && taken.capacity() >= taken.len().next_multiple_of(4_096)
            );
        }
    }
}
