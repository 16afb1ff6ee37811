//! Key requests that are decoded in place get the same outcome as those that are not.

use std::num::NonZeroU64;

use felix_wire::client::{CacheGet, CachePut, CounterAdd, CounterGet, Form, WriteTag};
use felix_wire::features::Features;
use felix_wire::id::ProducerId;
use proptest::prelude::*;

use super::forms::{stream_of, take_replies};
use super::*;

/// What a client may put in a frame.
#[derive(Clone, Debug)]
enum Sent {
    Get,
    Put {
        bytes: usize,
        ttl_ms: Option<u64>,
    },
    Add {
        half_a_number: bool,
    },
    Sum,
    /// A get whose payload was cut or had a byte changed.
    Broken {
        at: usize,
        cut: bool,
    },
}

#[derive(Clone, Debug)]
struct KeyOp {
    sent: Sent,
    form: Form,
    cache: &'static str,
    key: &'static str,
}

fn key_op() -> impl Strategy<Value = KeyOp> {
    // A TTL that expires at once, one that does not, and one that is too large to represent.
    let ttl = prop_oneof![6 => Just(None), 1 => prop::sample::select(vec![Some(0), Some(3_600_000), Some(u64::MAX)])];
    let sent = prop_oneof![
        8 => Just(Sent::Get),
        8 => (prop_oneof![6 => 0_usize..300, 1 => 30_000..40_000_usize], ttl)
            .prop_map(|(bytes, ttl_ms)| Sent::Put { bytes, ttl_ms }),
        4 => (0_u8..6).prop_map(|draw| Sent::Add { half_a_number: draw == 0 }),
        2 => Just(Sent::Sum),
        1 => (0_usize..60, any::<bool>()).prop_map(|(at, cut)| Sent::Broken { at, cut }),
    ];
    let form = prop_oneof![8 => Just(Form::Binary), 1 => Just(Form::Json)];
    let cache = prop_oneof![10 => Just("s"), 1 => Just("nowhere"), 1 => Just("")];
    let key = prop_oneof![Just("open/a"), Just("open/b"), Just("shut/a"), Just("")];
    (sent, form, cache, key).prop_map(|(sent, form, cache, key)| KeyOp { sent, form, cache, key })
}

fn encode(number: u64, key_op: &KeyOp) -> BytesMut {
    let (tenant_id, namespace) = (TENANT.into(), NAMESPACE.into());
    let (cache, key) = (key_op.cache.into(), key_op.key.into());
    let request_id = RequestId(number);
    let named = Some(request_id);
    let message = match key_op.sent {
        Sent::Get | Sent::Broken { .. } => {
            Message::CacheGet(CacheGet { tenant_id, namespace, cache, key, request_id: named })
        }
        Sent::Put { bytes, ttl_ms } => {
            let value = vec![number as u8; bytes].into();
            Message::CachePut(CachePut { tenant_id, namespace, cache, key, value, request_id: named, ttl_ms })
        }
        Sent::Add { half_a_number } => {
            let (delta, producer_id) = (number as i64, half_a_number.then_some(ProducerId(1)));
            let sequence = None;
            let add = CounterAdd {
                tenant_id,
                namespace,
                cache,
                key,
                delta,
                request_id,
                producer_id,
                sequence,
                id: None,
            };
            Message::CounterAdd(add)
        }
        Sent::Sum => Message::CounterGet(CounterGet { tenant_id, namespace, cache, key, request_id }),
    };
    let mut out = BytesMut::new();
    message.encode_frame_as(key_op.form, &mut out);
    match key_op.sent {
        Sent::Broken { at, cut } => broken(out, at, cut),
        _ => out,
    }
}

/// Returns the responses on a stream whose token allows `actions`, and those to a get of each key with full
/// permissions.
fn outcome(pieces: &[Bytes], actions: &[&str]) -> (Vec<String>, Vec<String>) {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, actions);
    for piece in pieces {
        pair.write(stream, piece);
        pair.run(MS * 50);
    }
    let responses = take_replies(&mut pair, stream);
    let (reader, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &["cache.read", "cache.write"]);
    for key in ["open/a", "open/b", "shut/a", ""] {
        for sent in [Sent::Get, Sent::Sum] {
            pair.write(reader, &encode(1, &KeyOp { sent, form: Form::Binary, cache: "s", key }));
        }
    }
    (responses, take_replies(&mut pair, reader))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(debug_assertions) { 60 } else { 200 }))]

    /// Frames that arrive together are decoded in place; frames that are cut in two cannot be. Once one request is
    /// queued as a job, all later ones are too.
    #[test]
    fn requests_in_one_piece_are_decided_as_requests_that_are_cut(
        key_op in prop::collection::vec(key_op(), 1..40),
        cut in 1_usize..12,
        rights in prop_oneof![
            4 => Just(&["cache.read", "cache.write"][..]),
            1 => Just(&["cache.read"][..]),
            2 => Just(&["cache.read", "cache.write:cache:acme/sim/s/open/*"][..]),
        ],
    ) {
        // Eight violations would close the connection at an arbitrary point.
        let mut violations = 0..6;
        let mut key_op = key_op;
        key_op.retain(|key_op| !matches!(key_op.sent, Sent::Broken { .. }) || violations.next().is_some());
        let encoded: Vec<BytesMut> =
            key_op.iter().enumerate().map(|(at, key_op)| encode(at as u64, key_op)).collect();
        let together = Bytes::from(encoded.concat());
        let first = encode(1_000, &KeyOp { sent: Sent::Sum, form: Form::Binary, cache: "s", key: "open/a" });
        let behind = Bytes::from([&first[..], &together].concat());
        let cut = cut_in_two(encoded, cut);
        let at_once = outcome(&[together], rights);
        prop_assert_eq!(&at_once, &outcome(&cut, rights));
        let (mut responses, found) = outcome(&[behind], rights);
        responses.remove(0);
        prop_assert_eq!(at_once, (responses, found));
    }
}

#[test]
fn an_in_memory_cache_applies_a_tagged_write_once() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &["cache.read", "cache.write"]);
    let send = |pair: &mut Pair, writer, value: Option<&'static str>| {
        let mut frame = BytesMut::new();
        let message = match value {
            Some(value) => messages::put(1, "k", value.as_bytes()),
            None => messages::delete(1, "k"),
        };
        let tag = WriteTag { writer: NonZeroU64::new(writer).unwrap(), sequence: 0, is_retry: false };
        let tail = tag.encode(&message, &mut frame).unwrap();
        pair.write(stream, &[&frame[..], &tail].concat());
        take_replies(pair, stream).concat().replace("binary ", "")
    };
    for _ in 0..2 {
        for (writer, value) in [(1, "a"), (2, "bb"), (1, "a")] {
            assert_eq!(send(&mut pair, writer, Some(value)), "ok 1");
        }
        assert_eq!(send(&mut pair, 3, None), "1 =2 bytes None");
    }
    assert_eq!(send(&mut pair, 4, None), "1 =none None");
}
