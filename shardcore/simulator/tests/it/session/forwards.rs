//! Requests for shards of other brokers. The client is connected to broker 0 of three.

use felix_runtime::sim::Delivery;
use felix_wire::id::Offset;

use super::caches::{client, get, put, take_replies};
use super::*;
use felix_datapath::fixtures::peers::{addr as peer_addr, cluster, node, parts};
use felix_datapath::peer::TestCa;

impl Pair {
    /// Broker 1 owns everything.
    fn cluster() -> Pair {
        let mut pair = Pair::unread(CoreLimits::default());
        pair.others = vec![core(&Arc::default()), core(&Arc::default())];
        for index in 0..3 {
            pair.broker(index).enable_peers(parts(TestCa::get().tls(&node(index)), index as u8));
            pair.set_keys(index, true);
        }
        pair.assign(0..3, 1, 1);
        pair
    }

    fn broker(&mut self, index: usize) -> &mut Core {
        if index == 0 { &mut self.core } else { &mut self.others[index - 1] }
    }

    fn admin(&mut self, index: usize, message: ToCore) {
        let now = self.now;
        self.broker(index).handle_admin(now, message);
    }

    fn set_keys(&mut self, index: usize, filled: bool) {
        self.admin(index, ToCore::Keys(Credentials::get().keys(1, self.now, filled)));
    }

    /// Gives some brokers routes in which `owner` has every shard.
    fn assign(&mut self, brokers: std::ops::Range<usize>, owner: usize, version: u64) {
        for index in brokers {
            let generation = Generation(version);
            let owner = match index == owner {
                true => Owner::Here { core: CoreId(0), generation },
                false => Owner::Node { node: node(owner), addr: Some("owner:5000".into()), generation },
            };
            let owned = |route| {
                Arc::new(StreamRoute { owners: vec![owner.clone(); 2], ..Arc::unwrap_or_clone(route) })
            };
            let mut routes = Routes::new(version, Pair::streams().map(owned), [TENANT.into()]);
            routes.cluster = cluster(index, &[1; 3]);
            self.admin(index, ToCore::Routes(Arc::new(routes)));
        }
        self.run(MS * 100);
    }

    pub(super) fn deliver_to_peer(&mut self, Delivery { at, from, to, bytes }: Delivery) {
        let index = (0..3).find(|index| peer_addr(*index) == to).unwrap();
        self.broker(index)
            .handle_peer_datagram(at, Datagram { remote: from, local_ip: None, ecn: None, data: bytes });
    }

    pub(super) fn run_peers(&mut self, unix_s: u64, batch: &mut Transmits) {
        let now = self.now;
        self.others.iter_mut().for_each(|core| while core.turn(now, unix_s * 1_000) {});
        for index in 0..=self.others.len() {
            while self.broker(index).poll_peer_transmit(now, batch) > 0 {
                for transmit in batch.iter() {
                    transmit
                        .datagrams()
                        .for_each(|data| self.net.send(now, peer_addr(index), transmit.remote, data));
                }
                batch.clear();
            }
        }
    }

    /// A stream that gets the offsets of in-memory records.
    fn offset_publisher(&mut self) -> StreamId {
        let token = token("p", &BOTH);
        let Message::Auth(auth) = auth(&token) else { unreachable!() };
        let auth = Auth { client_features_hi: Some(u32::MAX), private_version: Some(1), ..auth };
        self.handshake(&Message::Auth(auth)).0
    }

    fn publish_all(&mut self, stream: StreamId, requests: std::ops::Range<u64>) {
        let size = |request: u64| if request.is_multiple_of(50) { 20_000 } else { 10 };
        self.write(
            stream,
            &requests.map(|request| publish(request, None, size(request))).collect::<Vec<_>>().concat(),
        );
        self.run(MS * 100);
    }

    /// The first `count` publishes have the offsets from 0 on, and their acks name `owner`.
    fn assert_in_order(&mut self, stream: StreamId, count: u64, owner: usize) {
        for request in 0..count {
            let frame = self.next(stream).expect("an ack");
            let ack = PublishAck::decode(frame.flags, &frame.payload).unwrap();
            assert_eq!(
                (ack.request_id.0, ack.outcome),
                (request, AckOutcome::Ok { offset: Some(Offset(request)) })
            );
            assert_eq!(
                ack.owner.map(|owner| owner.node_id.parse().unwrap()),
                (owner > 0).then(|| node(owner))
            );
        }
        for index in 0..3 {
            let held = self.broker(index).held(false);
            assert!(held.iter().all(|(_, count)| *count == 0), "{held:?}");
        }
    }

    fn send_json(&mut self, stream: StreamId, fields: &str) {
        self.write(
            stream,
            &frame(0, format!(r#"{{{fields},"tenant_id":"acme","namespace":"sim"}}"#).as_bytes()),
        );
        self.run(MS * 50);
    }

    fn assert_text(&mut self, stream: StreamId, parts: &[&str]) {
        let text = String::from_utf8(self.next(stream).expect("a response").payload.to_vec()).unwrap();
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

#[test]
fn forwarded_publishes_keep_their_order_on_a_rough_network_and_small_ones_share_a_forward() {
    let mut pair = Pair::cluster();
    let stream = pair.offset_publisher();
    pair.net.set_faults(Faults::rough(MS));
    pair.publish_all(stream, 0..1_000);
    pair.run(MS * 2_000);
    pair.assert_in_order(stream, 1_000, 1);
    assert!(pair.core.count(Counter::Forwards) < 300);
    assert_eq!([0, 1].map(|index| pair.broker(index).count(Counter::PublishesWritten)), [1_000, 0]);
}

#[test]
fn forwards_wait_in_order_for_the_owners_keys_and_routes() {
    let mut pair = Pair::cluster();
    let stream = pair.offset_publisher();
    pair.set_keys(2, false);
    pair.assign(0..1, 2, 2);
    pair.publish_all(stream, 0..100);
    assert!(
        std::iter::from_fn(|| pair.broker(2).poll_admin()).any(|m| matches!(m, FromCore::NeedKeys { .. }))
    );
    pair.set_keys(2, true);
    pair.publish_all(stream, 100..300);
    assert!(pair.next(stream).is_none());
    pair.assign(2..3, 2, 2);
    pair.assert_in_order(stream, 300, 2);
}

#[test]
fn the_owner_checks_the_token_itself() {
    let mut pair = Pair::cluster();
    let wrong = TenantKeys {
        keys: vec![("k1".into(), jsonwebtoken::DecodingKey::from_ed_der(&[1; 32]))],
        fetched_at: None,
    };
    pair.admin(
        1,
        ToCore::Keys(Arc::new(Keys {
            version: 2,
            tenants: [(TENANT.into(), wrong)].into_iter().collect(),
            ..Keys::default()
        })),
    );
    let stream = pair.publisher();
    pair.publish_all(stream, 0..1);
    assert_eq!(pair.ack(stream), (0, Some(ErrorCode::Unauthenticated)));
}

#[test]
fn a_forward_for_a_shard_that_has_moved_waits_at_its_sender_for_the_new_owner() {
    for new_owner in [0, 2] {
        let mut pair = Pair::cluster();
        let stream = pair.publisher();
        pair.assign(1..3, new_owner, 2);
        pair.publish_all(stream, 0..1);
        pair.run(MS * 2_200);
        assert_eq!(pair.ack(stream), (0, Some(ErrorCode::ShardUnavailable)));
        pair.publish_all(stream, 1..4);
        assert_eq!(pair.broker(2).count(Counter::ForwardsReceived), 0);
        pair.assign(0..1, new_owner, 2);
        pair.run(MS * 500);
        (1..4).for_each(|request| assert_eq!(pair.ack(stream), (request, None)));
    }
}

#[test]
fn a_failed_link_leaves_sent_forwards_unknown_and_unsent_ones_unwritten() {
    let mut pair = Pair::cluster();
    let (stream, cache) = (pair.publisher(), client(&mut pair));
    for (request, expected) in
        (0..).zip([None, Some(ErrorCode::Unacknowledged), Some(ErrorCode::ShardUnavailable)])
    {
        pair.write(cache, &put(0, "k", b"v"));
        pair.publish_all(stream, request..request + 1);
        pair.run(MS * 2_200);
        assert_eq!(
            take_replies(&mut pair, cache),
            [expected.as_ref().map_or("ok 0".into(), |code| format!("{code:?}"))]
        );
        assert_eq!(pair.ack(stream), (request, expected));
        pair.net.cut(peer_addr(1), peer_addr(0));
    }
    pair.net.heal(peer_addr(1), peer_addr(0));
    pair.publish_all(stream, 3..4);
    pair.run(MS * 1_500);
    assert_eq!(pair.ack(stream), (3, None));
    assert_eq!(pair.broker(1).count(Counter::ForwardsReceived), 5, "nothing is sent twice");
}

#[test]
fn requests_for_an_unreachable_or_draining_owner_go_to_the_next_one() {
    for (next, draining) in [(0, false), (2, false), (0, true), (2, true)] {
        let mut pair = Pair::cluster();
        let (stream, cache) = (pair.offset_publisher(), client(&mut pair));
        if draining {
            pair.admin(1, ToCore::Drain);
        } else {
            pair.net.cut(peer_addr(0), peer_addr(1));
        }
        pair.publish_all(stream, 0..300);
        pair.write(cache, &[put(1, "k", b"a"), put(2, "k", b"b"), get(3, "s", "k")].concat());
        pair.assign(0..3, next, 2);
        pair.assert_in_order(stream, 300, next);
        assert!(take_replies(&mut pair, cache).join(", ").starts_with("ok 1, ok 2, 3 k=b"));
    }
}

#[test]
fn requests_beyond_the_credit_wait_without_holding_back_other_shards() {
    let mut pair = Pair::cluster();
    let (stream, caches) = (pair.publisher(), [(); 6].map(|()| client(&mut pair)));
    pair.assign(0..1, 1, 2);
    let puts = (0..250).map(|request| put(request, "k", b"v")).collect::<Vec<_>>().concat();
    caches.iter().for_each(|cache| pair.write(*cache, &puts));
    pair.publish_all(stream, 0..1);
    assert_eq!(pair.core.count(Counter::Forwards), 1_024 + 1);
    pair.assign(1..2, 1, 2);
    for cache in caches {
        assert_eq!(
            take_replies(&mut pair, cache),
            (0..250).map(|request| format!("ok {request}")).collect::<Vec<_>>()
        );
    }
}

#[test]
fn counters_and_their_refusals_are_relayed() {
    let mut pair = Pair::cluster();
    let cache = client(&mut pair);
    for sequence in [0, 0, 5] {
        let add = r#""type":"counter_add","cache":"s","key":"k","delta":3,"request_id":1,"producer_id":7"#;
        pair.send_json(cache, &format!(r#"{add},"sequence":{sequence}"#));
    }
    assert_eq!(
        take_replies(&mut pair, cache),
        ["1 Some(3)", "1 Some(3)", "1 SequenceGap { expected: Sequence(1) }"]
    );
}

#[test]
fn idempotent_publishes_and_subscriptions_are_redirected_with_the_address() {
    let mut pair = Pair::cluster();
    let (publisher, subscriber) = (pair.publisher(), pair.publisher());
    let fields = r#""stream":"s","payloads":["YQ=="],"producer_id":7,"sequence":0,"request_id":1"#;
    pair.send_json(publisher, &format!(r#""type":"publish_idempotent",{fields}"#));
    pair.assert_text(publisher, &["publish_refused", "not_leader", "owner:5000"]);
    let subscribe = r#""type":"subscribe","stream":"s""#;
    pair.send_json(subscriber, subscribe);
    pair.assert_text(subscriber, &["not_leader", "owner:5000"]);
    assert_eq!(pair.core.count(Counter::Forwards), 0);
}
