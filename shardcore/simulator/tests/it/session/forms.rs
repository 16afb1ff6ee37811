//! Compares binary requests with their JSON equivalents.

use felix_wire::client::{CacheValue, Form, GroupPoll, RefusalReason};
use felix_wire::features::Features;
use felix_wire::id::{Sequence, ShardIndex};

use super::messages::{delete, get, put};
use super::*;

/// `auth` of a client that offers these private bits.
pub fn auth_with(token: &str, private: Features) -> Message<'_> {
    Message::Auth(Auth::new(TENANT, token, Flags(8_191), Features::KNOWN | private))
}

const BOTH_OF_CACHES: [&str; 2] = ["cache.read", "cache.write"];

/// Opens a stream for such a client, and returns the features that the broker announced.
pub fn stream_of(pair: &mut Pair, private: Features, actions: &[&str]) -> (StreamId, Features) {
    let (stream, ok) = pair.handshake(&auth_with(&token("c", actions), private));
    (stream, ok.features())
}

fn encoded(requests: &[(Form, Message<'_>)]) -> BytesMut {
    let mut out = BytesMut::new();
    for (form, message) in requests {
        message.encode_frame_as(*form, &mut out);
    }
    out
}

/// Summarizes each received response in one word, with its encoding.
pub fn take_replies(pair: &mut Pair, stream: StreamId) -> Vec<String> {
    let mut found = Vec::new();
    while let Some(frame) = pair.next(stream) {
        let form = if frame.flags == Flags::BINARY_MESSAGE.bits() { "binary" } else { "json" };
        let what = match Message::decode_frame(&frame).expect("a message") {
            Message::CacheOk(ok) => format!("ok {}", ok.request_id.0),
            Message::CacheValue(CacheValue { key, value, request_id: Some(id), version, .. }) => {
                let value = value.map_or("none".into(), |v| format!("{} bytes", v.len()));
                format!("{} {key}={value} {version:?}", id.0)
            }
            Message::CounterValue(sum) => format!("{} {:?}", sum.request_id.0, sum.value),
            Message::ShardOwnersView(view) => format!("{} owners", view.owners.len()),
            Message::PublishRefused(refused) => format!("{} {:?}", refused.request_id.0, refused.reason),
            Message::Error(error) => format!("{:?}", error.code.expect("a code")),
            other => format!("{other:?}"),
        };
        found.push(format!("{form} {what}"));
    }
    found
}

/// The response to an `auth` with this second word and private version.
fn handshake(pair: &mut Pair, hi: u32, private_version: Option<u32>) -> AuthOk {
    let token = token("c", &BOTH_OF_CACHES);
    let Message::Auth(auth) = auth(&token) else { unreachable!() };
    pair.handshake(&Message::Auth(Auth { client_features_hi: Some(hi), private_version, ..auth })).1
}

#[test]
fn later_published_bits_are_not_taken_for_private_ones() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let published = handshake(&mut pair, 0xf, None);
    assert_eq!((published.server_features_hi, published.private_version), (Some(0xf), None));
    for bit in 4..32 {
        for hi in [0xf | 1 << bit, u32::MAX >> (31 - bit)] {
            assert_eq!(handshake(&mut pair, hi, None), published, "{hi:#x}");
        }
    }
    assert_eq!(handshake(&mut pair, u32::MAX, Some(0)), published);
}

#[test]
fn private_bits_count_with_a_version_and_for_every_build_of_the_released_sdk() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    // Each combination of the two codecs and shared connections.
    let released = (0..8).map(|optional| (0xfffb_a30f | optional << 10, None));
    for (hi, version) in released.chain([(0x1100_0200, Some(1)), (0x1100_0200, Some(u32::MAX))]) {
        let ok = handshake(&mut pair, hi, version);
        assert_eq!(
            (ok.private_version, ok.cores.is_some(), ok.bundle_window.is_some()),
            (Some(1), true, true)
        );
        assert_eq!(ok.server_features_hi, Some(0xfffe_fb0f), "{hi:#x}, {version:?}");
    }
}

#[test]
fn each_request_is_answered_in_the_form_it_came_in_and_in_its_order() {
    use Form::{Binary, Json};
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &BOTH_OF_CACHES);
    let large = vec![7; 50_000];
    let sent = encoded(&[
        (Json, put(1, "a", b"x")),
        (Binary, get(2, "s", "a")),
        (Json, get(3, "s", "a")),
        (Binary, put(4, "a", b"")),
        (Binary, get(5, "nowhere", "a")),
        (Json, get(6, "nowhere", "a")),
        (Binary, get(7, "s", "a")),
        (Binary, put(8, "a", &large)),
        (Binary, get(9, "s", "a")),
        (Binary, delete(10, "a")),
        (Binary, delete(11, "a")),
    ]);
    pair.write(stream, &sent);
    // The large value takes several round trips, each way.
    pair.run(MS * 200);
    let received = take_replies(&mut pair, stream);
    assert_eq!(
        received,
        [
            "json ok 1",
            "binary 2 =1 bytes Some(0)",
            "json 3 a=1 bytes Some(0)",
            "binary ok 4",
            "binary NotFound",
            "json NotFound",
            "binary 7 =0 bytes Some(1)",
            "binary ok 8",
            "binary 9 =50000 bytes Some(2)",
            "binary 10 =50000 bytes None",
            "binary 11 =none None",
        ]
    );
}

#[test]
fn a_frame_over_the_limit_is_refused_also_behind_those_that_are_taken_in_place() {
    let limits = CoreLimits { frame_bytes_max: 2_048, ..CoreLimits::default() };
    let mut pair = Pair::new(limits, true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &BOTH_OF_CACHES);
    pair.write(stream, &encoded(&[(Form::Binary, get(1, "s", "a"))]));
    pair.write(
        stream,
        &encoded(&[(Form::Binary, get(2, "s", "a")), (Form::Binary, put(3, "a", &[7; 2_100]))]),
    );
    let received = take_replies(&mut pair, stream);
    assert_eq!(received, ["binary 1 =none None", "binary 2 =none None", "binary LimitExceeded"]);
}

#[test]
fn refusals_that_come_late_have_the_form_of_their_own_request() {
    use Form::{Binary, Json};
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &BOTH_OF_CACHES);
    pair.without_log(Resource::Cache);
    let owners = messages::cache_owners(3);
    pair.write(stream, &encoded(&[(Binary, put(1, "a", b"x")), (Json, put(2, "a", b"x")), (Json, owners)]));
    pair.run(MS * 2_500);
    let received = take_replies(&mut pair, stream);
    assert_eq!(received, ["binary ShardUnavailable", "json ShardUnavailable", "json 1 owners"]);
}

#[test]
fn numbers_and_polls_are_refused_in_the_binary_form_too() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &BOTH_OF_CACHES);
    let poll = Message::GroupPoll(GroupPoll {
        token: None,
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: "s".into(),
        shard: ShardIndex(0),
        group: "g".into(),
        max_records: 1,
        wait_ms: 0,
        request_id: RequestId(4),
        consumer: None,
        reclaim: false,
        visibility_ms: 0,
        lease: None,
        holder: None,
    });
    let add = |request, sequence: Option<u64>| messages::add(request, "n", -3, sequence.map(|_| 9), sequence);
    let requests = [add(1, None), add(2, Some(0)), add(3, Some(2)), poll];
    pair.write(stream, &encoded(&requests.map(|request| (Form::Binary, request))));
    let gap = format!("binary 3 {:?}", RefusalReason::SequenceGap { expected: Sequence(1) });
    let received = take_replies(&mut pair, stream);
    assert_eq!(received, ["binary 1 Some(-3)", "binary 2 Some(-6)", &gap, "binary Forbidden"]);
}

#[test]
fn a_broken_binary_frame_costs_the_frame_and_one_that_nobody_negotiated_too() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &BOTH_OF_CACHES);
    let mut broken = encoded(&[(Form::Binary, put(1, "a", b"x"))]);
    broken[20..40].fill(0xff);
    broken.extend_from_slice(&encoded(&[(Form::Binary, put(2, "a", b"x"))]));
    // A message that only brokers send is not a valid request.
    let reply = Message::CacheOk(felix_wire::client::CacheOk { request_id: RequestId(3) });
    broken.extend_from_slice(&encoded(&[(Form::Binary, reply), (Form::Binary, get(4, "s", "a"))]));
    // Combining it with another flag is invalid.
    broken.extend_from_slice(&frame(0x8001, b"1234"));
    pair.write(stream, &broken);
    let received = take_replies(&mut pair, stream);
    assert_eq!(
        received,
        [
            "binary InvalidRequest",
            "binary ok 2",
            "binary InvalidRequest",
            "binary 4 =1 bytes Some(0)",
            "json InvalidRequest"
        ]
    );
    let (other, _) = stream_of(&mut pair, Features::ORDERED_ANSWERS, &BOTH_OF_CACHES);
    pair.write(other, &encoded(&[(Form::Binary, get(1, "s", "a")), (Form::Json, get(2, "s", "a"))]));
    assert_eq!(take_replies(&mut pair, other), ["json InvalidRequest", "json 2 a=1 bytes Some(0)"]);
}
