//! Tests a core's sessions with a client that writes raw frames, in virtual time.

mod again;
mod bundles;
mod caches;
mod cost;
mod distant;
mod forms;
mod forwards;
mod key_ops;
mod leases;
mod logs;
mod messages;
mod metadata;
mod watches;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use felix_control::{AuthSnapshot, TenantAuth};
use felix_runtime::clock::Tick;
use felix_runtime::counters::counters;
use felix_runtime::quic::{
    CloseReason, ConnKey, Dir, KEY_BYTES, Quic, QuicEvent, QuicSettings, ReadOutcome, StreamId, Transmits,
};
use felix_runtime::sim::{Faults, SimNet};
use felix_wire::client::{
    AckMode, AckOutcome, Auth, AuthOk, Message, PublishAck, PublishHead, PublishWidth, encode_publish,
};
use felix_wire::error_code::{ErrorCode, RetryClass};
use felix_wire::flags::Flags;
use felix_wire::frame::{Frame, FrameHeader, FrameReader, HEADER_LEN};
use felix_wire::id::{CoreId, Generation, Incarnation, RequestId};
use felix_wire::routing::KeyMapping;

use crate::cost::counted;
use felix_datapath::admin_messages::{
    CoreLimits, FromCore, Keys, Owner, Routes, StreamName, StreamRoute, TenantKeys, ToCore,
};
use felix_datapath::count::counters::{CoreCounters, Counter};
use felix_datapath::fixtures::credentials::{Credentials, NAMESPACE, TENANT};
use felix_datapath::id::{Resource, StreamUid};
use felix_datapath::session::{CLOSE_AUTH, CLOSE_PROTOCOL, STREAMS_FIRST};
use felix_datapath::turn::core::{Core, CoreParts, Datagram};

const MS: Duration = Duration::from_millis(1);
const UNIX_S: u64 = 1_800_000_000;
const BOTH: [&str; 2] = ["stream.publish", "stream.subscribe"];

/// One core and one client, connected by a lossless network.
struct Pair {
    core: Core,
    /// The cores of further brokers.
    others: Vec<Core>,
    quic: Quic,
    conn: ConnKey,
    net: SimNet,
    now: Tick,
    /// Received frames that the test has not checked yet, by stream, and whether the broker has ended the stream.
    inbox: BTreeMap<StreamId, (FrameReader, bool)>,
    closed: Option<CloseReason>,
    stopped: Vec<StreamId>,
    /// The client does not read event streams.
    deaf: bool,
    event_streams: Vec<StreamId>,
}

fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 5_000))
}

fn quic(seed: u8, tls: Option<Arc<rustls::ServerConfig>>, limits: &CoreLimits) -> Quic {
    let settings = QuicSettings {
        // The defaults of the SDK and of the broker.
        send_window: if tls.is_some() { 1 << 20 } else { 8 << 20 },
        send_window_budget: if tls.is_some() { 32 << 20 } else { 0 },
        conn_window_before_auth: u64::from(limits.conn_window_before_auth),
        seed: Some([seed; 32]),
        idle_timeout: Duration::from_secs(60),
        max_bidi_streams: STREAMS_FIRST,
        max_uni_streams: if tls.is_some() { STREAMS_FIRST } else { 1_024 },
        ..QuicSettings::new([1; KEY_BYTES], [2; KEY_BYTES])
    };
    Quic::new(settings, tls, Instant::now()).unwrap()
}

fn core(limits: &Arc<CoreLimits>) -> Core {
    Core::new(CoreParts {
        id: CoreId(0),
        cores: 1,
        boot: 1,
        counters: CoreCounters::new(counters(Counter::ALL.len()).0),
        quic: quic(1, Some(Arc::clone(&Credentials::get().server)), limits),
        limits: Arc::clone(limits),
    })
}

impl Pair {
    /// A connection to a core that knows the tenant, a stream `s` of two shards and, with `keys`, its keys.
    fn new(limits: CoreLimits, keys: bool) -> Pair {
        let mut pair = Pair::unread(limits);
        pair.read_catalog(keys);
        pair
    }

    /// A connection to a core that has no routes or keys yet.
    fn unread(limits: CoreLimits) -> Pair {
        let held = Credentials::get();
        let limits = Arc::new(limits);
        let mut client = quic(2, None, &limits);
        let tls = Arc::clone(&held.client);
        let conn = client.connect(Tick::ZERO, tls, addr(1), "localhost", None).unwrap();
        Pair {
            core: core(&limits),
            others: Vec::new(),
            quic: client,
            conn,
            net: SimNet::new(1, Faults::none(MS)),
            now: Tick::ZERO,
            inbox: BTreeMap::new(),
            closed: None,
            stopped: Vec::new(),
            deaf: false,
            event_streams: Vec::new(),
        }
    }

    fn read_catalog(&mut self, keys: bool) {
        let routes = Arc::new(Routes::new(1, Pair::streams(), [Arc::from(TENANT)]));
        self.core.handle_admin(self.now, ToCore::Routes(routes));
        self.core.handle_admin(self.now, ToCore::Keys(Credentials::get().keys(1, self.now, keys)));
        self.run(MS * 20);
    }

    /// Stream `s` and cache `s`, both in memory.
    fn streams() -> [Arc<StreamRoute>; 2] {
        let here = Owner::Here { core: CoreId(0), generation: Generation(1) };
        let name = StreamName { tenant: TENANT.into(), namespace: NAMESPACE.into(), stream: "s".into() };
        let route = StreamRoute {
            resource: Resource::Stream,
            uid: StreamUid(1),
            name,
            incarnation: Incarnation(1),
            mapping: KeyMapping::JumpHash,
            growth: None,
            log: None,
            owners: vec![here.clone(), here],
        };
        let cache = StreamRoute {
            resource: Resource::Cache,
            uid: StreamUid(2),
            mapping: KeyMapping::Modulo,
            growth: None,
            ..route.clone()
        };
        [Arc::new(route), Arc::new(cache)]
    }

    /// Makes the stream or the cache durable, with one shard that has no log, so its requests wait until they time out.
    fn without_log(&mut self, resource: Resource) {
        let mut routes = Pair::streams();
        let route = Arc::make_mut(routes.iter_mut().find(|route| route.resource == resource).unwrap());
        route.log = Some(Default::default());
        route.owners = vec![Owner::Here { core: CoreId(0), generation: Generation(2) }];
        let routes = Arc::new(Routes::new(2, routes, [Arc::from(TENANT)]));
        self.core.handle_admin(self.now, ToCore::Routes(routes));
    }

    /// Lets time pass.
    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.settle();
            let next = [self.net.next_delivery(), self.quic.next_timeout(), self.core.next_timeout()];
            let next = next.into_iter().chain(self.others.iter_mut().map(Core::next_timeout));
            let next = next.flatten().min().unwrap_or(Tick::MAX).max(self.now + Duration::from_nanos(1));
            if next > end {
                self.now = end;
                return;
            }
            self.now = next;
        }
    }

    fn settle(&mut self) {
        let now = self.now;
        while let Some(delivery) = self.net.poll(now) {
            let local = Some(delivery.to.ip());
            if delivery.to == addr(1) {
                let (remote, data) = (delivery.from, delivery.bytes);
                let datagram = Datagram { remote, local_ip: local, ecn: None, data };
                counted(|| self.core.handle_datagram(now, datagram));
            } else if delivery.to == addr(2) {
                self.quic.handle_datagram(now, delivery.from, local, None, delivery.bytes);
            } else {
                self.deliver_to_peer(delivery);
            }
        }
        let unix_s = UNIX_S + now.as_micros() / 1_000_000;
        let mut turns = 0;
        while counted(|| self.core.turn(now, unix_s * 1_000)) {
            turns += 1;
            assert!(turns < 1_000, "the core does not come to rest");
        }
        let mut batch = Transmits::new(16);
        while counted(|| self.core.poll_transmit(now, &mut batch)) > 0 {
            for transmit in batch.iter() {
                transmit.datagrams().for_each(|d| self.net.send(now, addr(1), addr(2), d));
            }
            batch.clear();
        }
        self.run_peers(unix_s, &mut batch);
        self.quic.handle_timeouts(now);
        self.client_events();
        while self.quic.poll_transmit(now, &mut batch) > 0 {
            for transmit in batch.iter() {
                transmit.datagrams().for_each(|d| self.net.send(now, addr(2), addr(1), d));
            }
            batch.clear();
        }
    }

    fn client_events(&mut self) {
        while let Some((_, event)) = self.quic.poll_event() {
            match event {
                QuicEvent::Readable { stream } if self.deaf && stream.dir() == Dir::Uni => {}
                QuicEvent::Readable { stream } => self.read(stream),
                QuicEvent::StreamOpened { stream, .. } => self.event_streams.push(stream),
                QuicEvent::Stopped { stream, .. } => self.stopped.push(stream),
                QuicEvent::Closed { reason } => self.closed = Some(reason),
                _ => {}
            }
        }
    }

    fn read(&mut self, stream: StreamId) {
        let (reader, ended) = self.inbox.entry(stream).or_insert_with(|| {
            let mut reader = FrameReader::new(16 << 20);
            reader.take_binary_messages();
            (reader, false)
        });
        loop {
            match self.quic.read(self.conn, stream, usize::MAX) {
                ReadOutcome::Data(bytes) => reader.push(bytes),
                ReadOutcome::Finished => *ended = true,
                _ => return,
            }
        }
    }

    /// Starts reading event streams, and returns all that have been opened.
    fn hear(&mut self) -> Vec<StreamId> {
        self.deaf = false;
        let opened = self.event_streams.clone();
        opened.iter().for_each(|stream| self.read(*stream));
        opened
    }

    fn open(&mut self) -> StreamId {
        self.quic.open_bi(self.conn).unwrap()
    }

    fn write(&mut self, stream: StreamId, bytes: &[u8]) {
        let mut bytes = Bytes::copy_from_slice(bytes);
        self.quic.write(self.conn, stream, &mut bytes);
        assert!(bytes.is_empty(), "the window of the test is large enough");
        self.run(MS * 10);
    }

    fn send(&mut self, stream: StreamId, message: &Message<'_>) {
        let mut out = BytesMut::new();
        message.encode_frame(&mut out);
        self.write(stream, &out);
    }

    /// Opens a stream with this `auth`, which must succeed.
    fn handshake(&mut self, auth: &Message<'_>) -> (StreamId, AuthOk) {
        let stream = self.open();
        self.send(stream, auth);
        let reply = self.next(stream).expect("a response to auth");
        let Ok(Message::AuthOk(ok)) = Message::decode(&reply.payload) else { panic!("{reply:?}") };
        (stream, ok)
    }

    /// A stream that has authenticated with the token.
    fn authed(&mut self, token: &str) -> StreamId {
        self.handshake(&auth(token)).0
    }

    fn publisher(&mut self) -> StreamId {
        let token = token("p", &BOTH);
        self.authed(&token)
    }

    fn next(&mut self, stream: StreamId) -> Option<Frame> {
        self.inbox.get_mut(&stream)?.0.next().unwrap()
    }

    /// Code and class of the next frame, which is an `error`.
    fn error(&mut self, stream: StreamId) -> (ErrorCode, RetryClass) {
        let frame = self.next(stream).expect("an error");
        match Message::decode(&frame.payload).unwrap() {
            Message::Error(error) => (error.code.unwrap(), error.retry.unwrap()),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request that must be refused, and returns the error's code and message.
    fn refusal(&mut self, stream: StreamId, request: &Message<'_>) -> (ErrorCode, String) {
        self.send(stream, request);
        let frame = self.next(stream).expect("a response");
        match Message::decode(&frame.payload).expect("a message") {
            Message::Error(error) => (error.code.expect("a code"), error.message.into_owned()),
            other => panic!("{other:?}"),
        }
    }

    /// The next frame, which must be a publish reply: its request id, and the error code if it was refused.
    fn ack(&mut self, stream: StreamId) -> (u64, Option<ErrorCode>) {
        let frame = self.next(stream).expect("an ack");
        let ack = PublishAck::decode(frame.flags, &frame.payload).unwrap();
        let code = match ack.outcome {
            AckOutcome::Ok { .. } => None,
            AckOutcome::Error { code, .. } => Some(code.unwrap().code),
        };
        (ack.request_id.0, code)
    }

    fn is_ended(&self, stream: StreamId) -> bool {
        self.inbox.get(&stream).is_some_and(|(_, ended)| *ended)
    }
}

fn token(subject: &str, actions: &[&str]) -> String {
    Credentials::get().token_for(subject, UNIX_S + 3_600, actions)
}

fn auth(token: &str) -> Message<'_> {
    Message::Auth(Auth {
        tenant_id: TENANT.into(),
        token: token.into(),
        client_flags: Some(Flags(8_191)),
        client_features: Some(4_218_945_535),
        client_features_hi: Some(15),
        private_version: None,
    })
}

fn publish(request: u64, key: Option<&[u8]>, len: usize) -> BytesMut {
    let head = PublishHead {
        tenant: TENANT,
        namespace: NAMESPACE,
        stream: "s",
        key,
        acked: Some((RequestId(request), AckMode::PerBatch)),
        producer: None,
    };
    let mut out = BytesMut::new();
    encode_publish(&head, [&vec![7; len][..]], &mut out).unwrap();
    out
}

/// Each frame in two pieces, the first of `at` bytes.
fn cut_in_two(frames: Vec<BytesMut>, at: usize) -> Vec<Bytes> {
    let halves = |mut frame: BytesMut| [frame.split_to(at).freeze(), frame.freeze()];
    frames.into_iter().flat_map(halves).collect()
}

/// The frame with its payload cut short, or else with one byte of the payload changed. `at` selects the place.
fn broken(mut whole: BytesMut, at: usize, cut: bool) -> BytesMut {
    if cut {
        let payload = whole.split_off(HEADER_LEN);
        let flags = u16::from_be_bytes([whole[6], whole[7]]);
        return frame(flags, &payload[..payload.len().saturating_sub(1 + at)]);
    }
    let place = HEADER_LEN + at % (whole.len() - HEADER_LEN);
    whole[place] ^= 0x11;
    whole
}

fn frame(flags: u16, payload: &[u8]) -> BytesMut {
    let mut out = BytesMut::from(&header(flags, payload.len() as u32)[..]);
    out.extend_from_slice(payload);
    out
}

fn header(flags: u16, length: u32) -> [u8; 12] {
    FrameHeader { flags, length }.encode()
}

#[test]
fn what_comes_before_auth_is_refused_and_ends_its_stream_only() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    for bytes in [publish(1, None, 10), frame(0, b"{}"), frame(0x4, b"")] {
        let stream = pair.open();
        pair.write(stream, &bytes);
        let frame = pair.next(stream).expect("an error");
        assert!(matches!(Message::decode(&frame.payload), Ok(Message::Error(_))));
        assert!(pair.is_ended(stream));
    }
    let stream = pair.publisher();
    pair.write(stream, &publish(1, None, 10));
    assert_eq!(pair.ack(stream), (1, None));
}

#[test]
fn an_unauthenticated_frame_over_its_bound_is_refused_on_its_header() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.open();
    pair.write(stream, &header(0, (64 << 10) + 1));
    assert!(pair.is_ended(stream) && pair.next(stream).is_some());
}

#[test]
fn an_unknown_flag_is_refused_and_the_stream_goes_on() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    pair.write(stream, &frame(0x8000, b"12345"));
    assert_eq!(pair.error(stream), (ErrorCode::InvalidRequest, RetryClass::Fatal));
    pair.send(stream, &Message::Topology);
    let frame = pair.next(stream).expect("the stream goes on");
    assert!(matches!(Message::decode(&frame.payload), Ok(Message::TopologyView(_))));
}

#[test]
fn a_second_auth_is_an_invalid_request() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    pair.send(stream, &auth("again"));
    assert_eq!(pair.error(stream).0, ErrorCode::InvalidRequest);
}

#[test]
fn no_bare_error_is_written_where_publishes_are_answered() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    pair.write(stream, &publish(1, None, 10));
    assert_eq!(pair.ack(stream), (1, None));
    pair.write(stream, &frame(0, b"x"));
    pair.write(stream, &publish(2, None, 10));
    assert_eq!(pair.ack(stream), (2, None), "and nothing before it");
}

#[test]
fn a_publish_that_does_not_decode_is_refused_by_its_request_id() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    let mut bytes = publish(9, None, 10);
    let last = bytes.len() - 15;
    bytes[last..last + 4].copy_from_slice(&u32::MAX.to_be_bytes());
    pair.write(stream, &bytes);
    assert_eq!(pair.ack(stream), (9, Some(ErrorCode::InvalidRequest)));
}

#[test]
fn eight_violations_close_the_connection_and_seven_do_not() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    for round in 0..8 {
        assert_eq!(pair.closed, None, "after {round}");
        pair.write(stream, &header(0x8000, 0));
    }
    match &pair.closed {
        Some(CloseReason::Peer { code, .. }) => assert_eq!(code.into_inner(), u64::from(CLOSE_PROTOCOL)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_connection_on_which_nothing_authenticates_is_closed_in_time() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    pair.run(Duration::from_secs(9));
    assert_eq!(pair.closed, None);
    pair.run(Duration::from_millis(1_200));
    match &pair.closed {
        Some(CloseReason::Peer { code, .. }) => assert_eq!(code.into_inner(), u64::from(CLOSE_AUTH)),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_frame_cut_off_behind_a_whole_one_is_given_up_like_any_other() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    let mut bytes = publish(1, None, 10);
    bytes.extend_from_slice(&header(Flags::PUBLISH_BATCH.bits(), 1_000));
    bytes.put_u8(0);
    pair.write(stream, &bytes);
    assert_eq!(pair.ack(stream), (1, None));
    pair.run(Duration::from_secs(9));
    assert!(!pair.is_ended(stream));
    pair.run(Duration::from_secs(4));
    assert!(pair.is_ended(stream), "its bytes would be held for ever");
    let other = pair.publisher();
    pair.write(other, &publish(1, None, 10));
    assert_eq!(pair.ack(other), (1, None), "the connection lives");
}

#[test]
fn before_the_catalog_is_read_nobody_is_refused_for_what_is_not_known_yet() {
    let mut pair = Pair::unread(CoreLimits::default());
    pair.run(MS * 20);
    let early = pair.open();
    pair.send(early, &auth(&token("p", &BOTH)));
    assert!(pair.next(early).is_none(), "a start must not look like a wrong token");
    pair.core.handle_admin(pair.now, ToCore::Keys(Credentials::get().keys(1, pair.now, true)));
    pair.run(MS * 20);
    let reply = pair.next(early).expect("an answer");
    assert!(matches!(Message::decode(&reply.payload), Ok(Message::AuthOk(_))), "{reply:?}");
    pair.write(early, &publish(1, None, 10));
    assert_eq!(
        pair.ack(early),
        (1, Some(ErrorCode::ShardUnavailable)),
        "nor like a stream that is not there"
    );
    pair.read_catalog(true);
    pair.write(early, &publish(2, None, 10));
    assert_eq!(pair.ack(early), (2, None));
}

#[test]
fn a_stream_that_waits_for_keys_requests_them_once_and_costs_no_turns() {
    let mut pair = Pair::new(CoreLimits::default(), false);
    let stream = pair.open();
    pair.send(stream, &auth(&token("p", &BOTH)));
    assert!(pair.next(stream).is_none());
    assert!(matches!(pair.core.poll_admin(), Some(FromCore::NeedKeys { .. })));
    assert!(pair.core.poll_admin().is_none_or(|m| !matches!(m, FromCore::NeedKeys { .. })));
    pair.core.handle_admin(pair.now, ToCore::Keys(Credentials::get().keys(2, pair.now, true)));
    pair.run(MS * 10);
    let reply = pair.next(stream).expect("an answer");
    assert!(matches!(Message::decode(&reply.payload), Ok(Message::AuthOk(_))));
}

#[test]
fn a_stream_that_waits_for_keys_is_decided_by_the_reply_to_its_own_request() {
    let mut pair = Pair::new(CoreLimits::default(), false);
    let stream = pair.open();
    pair.send(stream, &auth(&token("p", &BOTH)));
    // This key set predates the request for keys, or was fetched for another tenant.
    pair.core.handle_admin(pair.now, ToCore::Keys(Credentials::get().keys(2, pair.now, false)));
    pair.run(MS * 10);
    assert!(pair.next(stream).is_none(), "its key may exist");
    let events = std::iter::from_fn(|| pair.core.poll_admin());
    assert_eq!(events.filter(|m| matches!(m, FromCore::NeedKeys { .. })).count(), 1);
    let now = pair.now;
    let none = |version, fetched_at| {
        let mut keys = Keys { version, ..Keys::default() };
        keys.tenants.insert(TENANT.into(), TenantKeys { fetched_at, ..TenantKeys::default() });
        ToCore::Keys(Arc::new(keys))
    };
    pair.core.handle_admin(now, none(3, None));
    pair.run(MS * 10);
    assert!(pair.next(stream).is_none(), "the question failed, which says nothing of the key");
    pair.core.handle_admin(now, none(4, Some(now)));
    pair.run(MS * 10);
    assert_eq!(pair.error(stream).0, ErrorCode::Unauthenticated, "the tenant has no such key");
}

#[test]
fn a_stream_that_waits_for_keys_is_refused_once_its_tenant_is_known_not_to_be_there() {
    let mut pair = Pair::unread(CoreLimits::default());
    pair.run(MS * 20);
    let stream = pair.open();
    pair.send(stream, &auth(&token("p", &BOTH)));
    assert!(pair.next(stream).is_none());
    pair.core.handle_admin(pair.now, ToCore::Routes(Arc::new(Routes::new(1, [], []))));
    pair.run(MS * 10);
    assert_eq!(pair.error(stream).0, ErrorCode::Unauthenticated);
}

#[test]
fn keys_that_do_not_come_are_not_the_tokens_fault() {
    let mut pair = Pair::new(CoreLimits::default(), false);
    let stream = pair.open();
    pair.send(stream, &auth(&token("p", &BOTH)));
    pair.run(Duration::from_secs(6));
    assert_eq!(pair.error(stream), (ErrorCode::Internal, RetryClass::Retry));
    assert!(pair.is_ended(stream));
}

#[test]
fn a_newer_token_replaces_the_rights_of_every_stream_of_its_subject() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    let (allowed, denied) = ((1, None), (2, Some(ErrorCode::Forbidden)));
    pair.write(stream, &publish(1, None, 10));
    assert_eq!(pair.ack(stream), allowed);
    let narrower = Credentials::get().token_for("p", UNIX_S + 7_200, &["stream.subscribe"]);
    pair.authed(&narrower);
    pair.write(stream, &publish(2, None, 10));
    assert_eq!(pair.ack(stream), denied, "the open stream too");
    let other = token("q", &BOTH);
    let other = pair.authed(&other);
    pair.write(other, &publish(1, None, 10));
    assert_eq!(pair.ack(other), allowed, "another subject keeps its own");
}

#[test]
fn nothing_is_published_under_a_token_that_ran_out() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let short = Credentials::get().token("p", UNIX_S + 2);
    let stream = pair.authed(&short);
    pair.run(Duration::from_millis(6_800));
    pair.write(stream, &publish(1, None, 10));
    assert_eq!(pair.ack(stream), (1, None), "within the leeway");
    pair.run(Duration::from_millis(300));
    pair.write(stream, &publish(2, None, 10));
    assert_eq!(pair.ack(stream), (2, Some(ErrorCode::Unauthenticated)));
    pair.run(Duration::from_secs(3));
    assert!(matches!(&pair.closed, Some(CloseReason::Peer { .. })), "nobody is left on it");
}

#[test]
fn a_revocation_stops_open_publishers_without_waiting_for_a_sweep() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    for request in 1..=2 {
        pair.write(stream, &publish(request, None, 10));
        assert_eq!(pair.ack(stream), (request, None));
    }
    let revoked = TenantAuth { revoked: [("p".to_owned(), u64::MAX)].into(), ..TenantAuth::default() };
    let tenants = [(TENANT.to_owned(), revoked)].into();
    let keys = Keys {
        version: 2,
        tenants: Credentials::get().keys(2, pair.now, true).tenants.clone(),
        auth: Arc::new(AuthSnapshot { version: 1, tenants, ..AuthSnapshot::default() }),
    };
    pair.core.handle_admin(pair.now, ToCore::Keys(Arc::new(keys)));
    pair.write(stream, &publish(3, None, 10));
    assert_eq!(pair.ack(stream), (3, Some(ErrorCode::Unauthenticated)));
}

#[test]
fn a_subscription_ends_five_seconds_after_its_token_expires() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.authed(&Credentials::get().token("r", UNIX_S + 2));
    pair.write(
        stream,
        &frame(0, br#"{"type":"subscribe","tenant_id":"acme","namespace":"sim","stream":"s"}"#),
    );
    let events = *pair.hear().last().unwrap();
    let states = [6_990, 7_060, 8_990, 9_120].map(|ms| {
        pair.run((Tick::ZERO + MS * ms).saturating_since(pair.now));
        (pair.is_ended(events), pair.closed.is_some())
    });
    assert_eq!(states, [(false, false), (true, false), (true, false), (true, true)]);
}

#[test]
fn a_keyed_publish_routed_by_another_width_is_refused_until_the_declaration_is_right() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let stream = pair.publisher();
    for (request, shards, routing, code) in [
        (1, 3, KeyMapping::JumpHash, Some(ErrorCode::StaleWidth)),
        (2, 2, KeyMapping::Modulo, Some(ErrorCode::StaleWidth)),
        (3, 2, KeyMapping::JumpHash, None),
    ] {
        pair.send(stream, &messages::publish_width(shards, routing));
        pair.write(stream, &publish(request, Some(b"k"), 10));
        assert_eq!(pair.ack(stream), (request, code));
    }
    pair.send(stream, &messages::publish_width(9, KeyMapping::Modulo));
    pair.write(stream, &publish(4, None, 10));
    assert_eq!(pair.ack(stream), (4, None), "without a key there is nothing to route");
}

#[test]
fn an_unfinished_frame_over_the_bound_waits_for_the_one_that_may_finish() {
    let limits = CoreLimits { partial_frame_bytes_max: 40_000, ..CoreLimits::default() };
    let mut pair = Pair::new(limits, true);
    let streams: Vec<StreamId> = (0..3).map(|_| pair.publisher()).collect();
    let frames: Vec<BytesMut> = (0..3).map(|_| publish(1, None, 60_000)).collect();
    for (stream, frame) in streams.iter().zip(&frames) {
        pair.write(*stream, &frame[..30_000]);
    }
    for (stream, frame) in streams.iter().zip(&frames) {
        pair.write(*stream, &frame[30_000..]);
    }
    for stream in &streams {
        assert_eq!(pair.ack(*stream), (1, None), "every one of them finishes");
    }
}

#[test]
fn a_quiet_stream_does_not_keep_the_turn_to_finish_from_the_others() {
    let limits = CoreLimits { partial_frame_bytes_max: 40_000, ..CoreLimits::default() };
    let mut pair = Pair::new(limits, true);
    let quiet = pair.publisher();
    let (first, second) = (pair.publisher(), pair.publisher());
    let large = publish(1, None, 60_000);
    pair.write(first, &large[..50_000]);
    // The budget is now exceeded. The next stream to be read gets the turn, but has no more to send.
    pair.write(quiet, &publish(1, None, 1));
    pair.write(second, &large);
    pair.write(first, &large[50_000..]);
    for stream in [quiet, first, second] {
        assert_eq!(pair.ack(stream), (1, None));
    }
}

#[test]
fn a_stream_of_large_frames_does_not_starve_the_others_of_its_connection() {
    let limits = CoreLimits { partial_frame_bytes_max: 40_000, ..CoreLimits::default() };
    let mut pair = Pair::new(limits, true);
    let (paused, busy, small) = (pair.publisher(), pair.publisher(), pair.publisher());
    let large = publish(1, None, 60_000);
    for (stream, bytes) in [
        // This leaves almost nothing of the budget.
        (paused, &publish(1, None, 39_900)[..39_900]),
        (busy, &large[..59_900]),
        (small, &publish(1, None, 1)),
        (busy, &[&large[59_900..], &large[..500]].concat()),
    ] {
        pair.write(stream, bytes);
        pair.run(MS * 100);
    }
    assert_eq!((pair.ack(busy), pair.ack(small)), ((1, None), (1, None)));
}

#[test]
fn a_connection_may_open_more_streams_as_it_uses_them_up_to_the_limit() {
    let mut pair = Pair::new(CoreLimits { streams_max: 500, ..CoreLimits::default() }, true);
    pair.publisher();
    let mut opened = 1;
    for round in 0.. {
        while let Some(stream) = pair.quic.open_bi(pair.conn) {
            let mut bytes = Bytes::from_static(&[0]);
            pair.quic.write(pair.conn, stream, &mut bytes);
            opened += 1;
        }
        if opened == 500 {
            break;
        }
        assert!(round < 6, "{opened} streams");
        pair.run(MS * 10);
    }
    pair.run(MS * 100);
    assert!(pair.quic.open_bi(pair.conn).is_none());
}
