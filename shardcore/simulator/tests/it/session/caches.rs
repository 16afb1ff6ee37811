//! Requests about caches and counters of one stream.

use felix_wire::client::{
    CacheCondition, CacheConditionResult, CachePutIf, CacheShardsView, CacheValue, CounterGet, CounterValue,
    KeyList, RefusalReason,
};
use felix_wire::id::{Sequence, ShardIndex};

use super::*;

pub(super) fn client(pair: &mut Pair) -> StreamId {
    let token = token("c", &["cache.read", "cache.write"]);
    pair.authed(&token)
}

pub(super) fn put(request: u64, key: &str, value: &[u8]) -> BytesMut {
    encoded(&messages::put(request, key, value))
}

pub(super) fn get(request: u64, cache: &str, key: &str) -> BytesMut {
    encoded(&messages::get(request, cache, key))
}

pub(super) fn encoded(message: &Message<'_>) -> BytesMut {
    let mut out = BytesMut::new();
    message.encode_frame(&mut out);
    out
}

/// Summarizes each received response in one word.
pub(super) fn take_replies(pair: &mut Pair, stream: StreamId) -> Vec<String> {
    let mut found = Vec::new();
    while let Some(frame) = pair.next(stream) {
        found.push(match Message::decode(&frame.payload).expect("a message") {
            Message::CacheOk(ok) => format!("ok {}", ok.request_id.0),
            Message::CacheValue(CacheValue { key, value, request_id: Some(id), version, .. }) => {
                let value = value.map_or("none".into(), |v| String::from_utf8_lossy(&v).into_owned());
                format!("{} {key}={value} {version:?}", id.0)
            }
            Message::CacheConditionResult(CacheConditionResult { applied, version, request_id }) => {
                format!("{} {applied} {version:?}", request_id.0)
            }
            Message::CounterValue(CounterValue { value, request_id, duplicate: false }) => {
                format!("{} {value:?}", request_id.0)
            }
            Message::Subscribed(_) => "subscribed".to_owned(),
            Message::CacheShardsView(CacheShardsView { shards, .. }) => format!("width {shards}"),
            Message::ShardOwnersView(view) => format!("{} owners", view.owners.len()),
            Message::PublishRefused(refused) => format!("{} {:?}", refused.request_id.0, refused.reason),
            Message::Error(error) => format!("{:?}", error.code.expect("a code")),
            other => panic!("{other:?}"),
        });
    }
    found
}

#[test]
fn requests_sent_at_once_are_answered_in_their_order_and_errors_keep_their_place() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = client(&mut pair);
    let sent = [
        put(1, "a", b"x"),
        get(2, "nowhere", "a"),
        get(3, "s", "a"),
        get(4, "s", "b"),
        encoded(&messages::delete(5, "a")),
        get(6, "s", "a"),
    ];
    pair.write(stream, &sent.concat());
    let responses = take_replies(&mut pair, stream);
    assert_eq!(
        responses,
        ["ok 1", "NotFound", "3 a=x Some(0)", "4 b=none None", "5 a=x None", "6 a=none None"]
    );
}

#[test]
fn conditions_counters_widths_and_owners_are_answered() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = client(&mut pair);
    let put_if = |condition, request| {
        encoded(&Message::CachePutIf(CachePutIf {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            cache: "s".into(),
            key: "k".into(),
            value: Bytes::from_static(b"v"),
            ttl_ms: None,
            condition,
            request_id: RequestId(request),
        }))
    };
    let add = |delta, request| encoded(&messages::add(request, "k", delta, None, None));
    for part in [
        put_if(CacheCondition::Version(7), 1),
        put_if(CacheCondition::Absent, 2),
        put_if(CacheCondition::Absent, 3),
        put_if(CacheCondition::Version(0), 4),
        add(i64::MAX, 5),
        add(1, 6),
        add(-1, 7),
        encoded(&messages::cache_shards(8)),
        encoded(&messages::cache_owners(9)),
    ] {
        pair.write(stream, &part);
    }
    let responses = take_replies(&mut pair, stream);
    let max = format!("5 Some({})", i64::MAX);
    let less = format!("7 Some({})", i64::MAX - 1);
    assert_eq!(
        responses,
        [
            "1 false None",
            "2 true Some(0)",
            "3 false Some(0)",
            "4 true Some(1)",
            &max,
            "InvalidRequest",
            &less,
            "width 2",
            "2 owners"
        ]
    );
}

#[test]
fn excess_requests_are_refused_and_an_unserved_shard_is_reported_in_time() {
    let limits = CoreLimits { requests_max: 2, ..CoreLimits::default() };
    let mut pair = Pair::new(limits, true);
    let stream = client(&mut pair);
    pair.without_log(Resource::Cache);
    let mut sent = BytesMut::new();
    (1..=4).for_each(|request| sent.extend_from_slice(&put(request, "a", b"x")));
    pair.write(stream, &sent);
    pair.run(MS * 1_000);
    assert_eq!(take_replies(&mut pair, stream), [] as [&str; 0], "answers keep their order");
    pair.run(MS * 1_500);
    let responses = take_replies(&mut pair, stream);
    assert_eq!(responses, ["ShardUnavailable", "ShardUnavailable", "Overloaded", "Overloaded"]);
    assert!(pair.core.held(false).iter().all(|(_, held)| *held == 0), "{:?}", pair.core.held(false));
}

#[test]
fn a_stream_with_as_many_unanswered_as_it_may_have_is_read_on_when_they_are_answered() {
    let limits = CoreLimits { requests_per_stream: 2, ..CoreLimits::default() };
    let mut pair = Pair::new(limits, true);
    let stream = client(&mut pair);
    let mut sent = BytesMut::new();
    (1..=50).for_each(|request| sent.extend_from_slice(&put(request, "a", b"x")));
    pair.write(stream, &sent);
    pair.run(MS * 100);
    let responses = take_replies(&mut pair, stream);
    assert_eq!(responses, (1..=50).map(|request| format!("ok {request}")).collect::<Vec<_>>());
}

#[test]
fn a_broken_frame_and_a_subscription_are_answered_after_the_requests_before_them() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let token = token("c", &["cache.read", "cache.write", "stream.subscribe"]);
    let stream = pair.authed(&token);
    pair.without_log(Resource::Cache);
    let mut sent = BytesMut::new();
    sent.extend_from_slice(&put(1, "a", b"x"));
    sent.extend_from_slice(&encoded(&messages::subscribe(None, None)));
    sent.extend_from_slice(&encoded(&messages::cache_shards(2)));
    // An invalid message fails only its frame; an invalid frame ends the stream.
    let mut nonsense = encoded(&Message::Topology);
    let last = nonsense.len() - 1;
    nonsense[last] = b'!';
    sent.extend_from_slice(&nonsense);
    sent.extend_from_slice(&put(3, "a", b"x"));
    sent.extend_from_slice(b"this is no frame at all");
    pair.write(stream, &sent);
    pair.run(MS * 1_000);
    assert_eq!(take_replies(&mut pair, stream), [] as [&str; 0], "nothing overtakes the first request");
    pair.run(MS * 1_500);
    let responses = take_replies(&mut pair, stream);
    let expected =
        ["ShardUnavailable", "subscribed", "width 1", "InvalidRequest", "ShardUnavailable", "InvalidRequest"];
    assert_eq!(responses, expected);
    assert!(pair.inbox[&stream].1, "the stream has ended");
}

#[test]
fn a_repeated_add_gets_its_first_reply_and_a_bad_sequence_gets_its_reason() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = client(&mut pair);
    let add = |request, producer, sequence| encoded(&messages::add(request, "k", 5, producer, sequence));
    for part in [
        add(1, Some(7), Some(0)),
        add(2, None, None),
        add(3, Some(7), Some(0)),
        add(4, Some(7), Some(2)),
        add(5, Some(8), Some(1)),
        add(6, Some(7), None),
        add(7, Some(7), Some(1)),
    ] {
        pair.write(stream, &part);
    }
    let gap = format!("4 {:?}", RefusalReason::SequenceGap { expected: Sequence(1) });
    let unknown = format!("5 {:?}", RefusalReason::UnknownProducer);
    let responses = take_replies(&mut pair, stream);
    assert_eq!(
        responses,
        ["1 Some(5)", "2 Some(10)", "3 Some(5)", &gap, &unknown, "InvalidRequest", "7 Some(15)"]
    );
}

#[test]
fn an_oversized_key_is_refused_alike_in_every_request() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = client(&mut pair);
    let key = "k".repeat(65_536);
    let (tenant_id, namespace, cache) = (TENANT.into(), NAMESPACE.into(), "s".into());
    let sum = CounterGet { tenant_id, namespace, cache, key: key.clone().into(), request_id: RequestId(5) };
    for request in [
        messages::put(1, &key, b"x"),
        messages::get(2, "s", &key),
        messages::delete(3, &key),
        messages::add(4, &key, 1, None, None),
        Message::CounterGet(sum),
    ] {
        let (code, why) = pair.refusal(stream, &request);
        assert_eq!((code, &*why), (ErrorCode::InvalidRequest, "a key must be at most 65535 bytes"));
    }
}

#[test]
fn keys_are_listed_to_whoever_may_read_all_that_begin_so() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let all = pair.authed(&token("a", &["cache.read"]));
    let some = pair.authed(&token("s", &[&format!("cache.read:cache:{TENANT}/{NAMESPACE}/s/user-*")]));
    let writes = pair.authed(&token("w", &["cache.write"]));
    let list = |cache: &'static str, shard, counters, prefix: &'static str| {
        encoded(&Message::KeyList(KeyList {
            tenant_id: TENANT.into(),
            namespace: NAMESPACE.into(),
            cache: cache.into(),
            shard: ShardIndex(shard),
            counters,
            prefix: prefix.into(),
            from: None,
            request_id: RequestId(1),
        }))
    };
    let mut responses = |stream, frame: BytesMut| {
        pair.write(stream, &frame);
        let frame = pair.next(stream).expect("an answer");
        match Message::decode(&frame.payload).expect("a message") {
            Message::KeyListPage(page) => Ok(page.keys.len()),
            Message::Error(error) => Err(error.code.expect("a code")),
            other => panic!("{other:?}"),
        }
    };
    responses(all, list("s", 0, false, "")).expect("it is empty");
    for counters in [false, true] {
        assert_eq!(responses(all, list("s", 0, counters, "")), Ok(0));
        assert_eq!(responses(some, list("s", 0, counters, "user-1")), Ok(0));
        assert_eq!(responses(some, list("s", 0, counters, "user")), Err(ErrorCode::Forbidden));
        assert_eq!(responses(writes, list("s", 0, counters, "")), Err(ErrorCode::Forbidden));
    }
    assert_eq!(responses(all, list("s", 9, false, "")), Err(ErrorCode::InvalidRequest));
    assert_eq!(responses(all, list("nowhere", 0, false, "")), Err(ErrorCode::NotFound));
}
