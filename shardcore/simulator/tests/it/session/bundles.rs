//! Publish bundles on a broker of two cores. Stream `s` has shards 0 and 1 on the connection's core, and 2 and 3 on the other.

mod cost;

use felix_datapath::fixtures::cores::bare_core;
use felix_datapath::id::{ShardId, SubToken};
use felix_datapath::shard::mail::{ShardInput, Start, ToShard};
use felix_datapath::turn::core::Mail;
use felix_wire::client::bundle::{self, BatchHead, BundleHead, BundleWindow};
use felix_wire::client::{Records, RefusalReason};
use felix_wire::features::Features;
use felix_wire::id::{ProducerId, Sequence, ShardIndex};
use felix_wire::limits::BUNDLE_BATCHES_MAX;

use super::forms::auth_with;
use super::*;

const HEAD: BundleHead<'static> = BundleHead {
    tenant: TENANT,
    namespace: NAMESPACE,
    stream: "s",
    shards: 4,
    mapping: KeyMapping::JumpHash,
};
const OFFERED: Features =
    Features::BINARY_MESSAGES.union(Features::POSITIONS).union(Features::PUBLISH_BUNDLES);
const HOME: CoreId = CoreId(0);
const AWAY: CoreId = CoreId(1);

/// The offset of a success, or the code of a refusal.
type Response = Result<u64, ErrorCode>;

struct Broker {
    pair: Pair,
    away: Core,
    /// A shard of the other core whose replies are kept back, as if it waited for its disk.
    stalled: Option<u32>,
    kept: Vec<Mail>,
    /// Mailbox messages from the home core, and to it.
    messages: [usize; 2],
    ack_frames: usize,
    /// The time for the connection to carry what was written.
    step: Duration,
}

impl Broker {
    fn new(limits: CoreLimits) -> Broker {
        let (mut pair, limits) = (Pair::unread(limits.clone()), Arc::new(limits));
        let settings = QuicSettings {
            cores: 2,
            conn_window_before_auth: u64::from(limits.conn_window_before_auth),
            seed: Some([1; 32]),
            ..QuicSettings::new([1; KEY_BYTES], [2; KEY_BYTES])
        };
        pair.core = Core::new(CoreParts {
            id: HOME,
            cores: 2,
            boot: 1,
            counters: CoreCounters::new(counters(Counter::ALL.len()).0),
            quic: Quic::new(settings, Some(Arc::clone(&Credentials::get().server)), Instant::now()).unwrap(),
            limits: Arc::clone(&limits),
        });
        pair.quic = quic(2, None, &limits);
        let tls = Arc::clone(&Credentials::get().client);
        pair.conn = pair.quic.connect(Tick::ZERO, tls, addr(1), "localhost", Some(HOME.0)).unwrap();
        let owners = [HOME, HOME, AWAY, AWAY].map(|core| Owner::Here { core, generation: Generation(1) });
        let first = StreamRoute { owners: owners.into(), ..(*Pair::streams()[0]).clone() };
        let name = StreamName { stream: "t".into(), ..first.name.clone() };
        let second = StreamRoute { uid: StreamUid(3), name, ..first.clone() };
        let routes = Arc::new(Routes::new(1, [first, second].map(Arc::new), [Arc::from(TENANT)]));
        let mut away = bare_core(AWAY.0, 2, &limits);
        away.handle_admin(Tick::ZERO, ToCore::Routes(Arc::clone(&routes)));
        pair.core.handle_admin(Tick::ZERO, ToCore::Routes(routes));
        pair.core.handle_admin(Tick::ZERO, ToCore::Keys(Credentials::get().keys(1, Tick::ZERO, true)));
        pair.run(MS * 20);
        Broker {
            pair,
            away,
            stalled: None,
            kept: Vec::new(),
            messages: [0; 2],
            ack_frames: 0,
            step: MS * 100,
        }
    }

    fn stream_with(&mut self, private: Features, actions: &[&str]) -> (StreamId, Option<BundleWindow>) {
        let (stream, ok) = self.pair.handshake(&auth_with(&token(&actions.concat(), actions), private));
        (stream, ok.bundle_window)
    }

    fn stream(&mut self) -> StreamId {
        self.stream_with(OFFERED, &BOTH).0
    }

    /// Fills or frees a shard of the home core, with a reader that never pulls.
    fn pin(&mut self, shard: u32, pins: bool) {
        let what = match pins {
            true => ShardInput::Subscribe { token: SubToken(1), start: Start::Latest, hold: false },
            false => ShardInput::Unlink,
        };
        let shard = ShardId { stream: StreamUid(1), shard: ShardIndex(shard) };
        let to = ToShard { shard, generation: Generation(1), what };
        self.pair.core.with_hosts(|hosts, env| hosts.handle(AWAY, to, env));
        self.pair.core.hosts_mut().outputs().clear();
    }

    /// Runs both cores until neither has mail.
    fn run(&mut self) {
        loop {
            self.pair.run(self.step);
            let (now, before) = (self.pair.now, self.messages);
            while let Some(mail) = counted(|| self.pair.core.poll_mail_batch(AWAY)) {
                self.messages[0] += 1;
                counted(|| self.away.handle_mail(now, HOME, mail));
            }
            while counted(|| self.away.turn(now, 0)) {}
            while let Some(mail) = counted(|| self.away.poll_mail_batch(HOME)) {
                self.messages[1] += 1;
                self.kept.extend(if let Mail::Batch(batch) = mail { batch } else { vec![mail] });
            }
            let is_stalled = |mail: &Mail| matches!(mail, Mail::FromShard(from) if Some(from.shard.shard.0) == self.stalled);
            let passed: Vec<_> = self.kept.extract_if(.., |mail| !is_stalled(mail)).collect();
            if self.messages == before && passed.is_empty() {
                return;
            }
            counted(|| self.pair.core.handle_mail(now, AWAY, Mail::Batch(passed)));
        }
    }

    /// Sends the frames, and returns the responses that have arrived since the last call, by request id.
    fn exchange(&mut self, stream: StreamId, frames: &[u8]) -> Vec<(u64, Response)> {
        self.pair.write(stream, frames);
        self.run();
        let mut responses = Vec::new();
        while let Some(frame) = self.pair.next(stream) {
            if let Some(acks) = bundle::acks(&frame) {
                self.ack_frames += 1;
                responses.extend(acks.unwrap().map(|(id, offset)| (id.0, Ok(offset.unwrap().0))));
                continue;
            }
            let ack = PublishAck::decode(frame.flags, &frame.payload).unwrap();
            responses.push(match ack.outcome {
                AckOutcome::Ok { offset } => (ack.request_id.0, Ok(offset.unwrap().0)),
                AckOutcome::Error { code, .. } => (ack.request_id.0, Err(code.unwrap().code)),
            });
        }
        responses.sort_by_key(|(id, _)| *id);
        responses
    }
}

/// A routed batch of one record.
fn batch(request: u64, shard: u32, len: usize) -> (BatchHead, Bytes) {
    let run = Records::from_payloads([vec![7; len]]).into_bytes();
    let head = BatchHead {
        request_id: RequestId(request),
        shard: ShardIndex(shard),
        routed: true,
        producer: None,
        annotated: false,
        count: 1,
        run_len: run.len() as u32,
        compressed: None,
    };
    (head, run)
}

fn bundle_of(head: &BundleHead<'_>, batches: impl IntoIterator<Item = (BatchHead, Bytes)>) -> BytesMut {
    let mut out = BytesMut::new();
    let start = bundle::begin(&mut out, head).unwrap();
    for (head, body) in batches {
        bundle::put_batch(&mut out, &head);
        out.extend_from_slice(&body);
    }
    bundle::finish(&mut out, start);
    out
}

fn edited(mut batch: (BatchHead, Bytes), edit: impl FnOnce(&mut BatchHead)) -> (BatchHead, Bytes) {
    edit(&mut batch.0);
    batch
}

/// A shard of the home core takes only a few records while it is pinned.
fn small_rings() -> CoreLimits {
    CoreLimits { ring_bytes_max: 2_000, publish_queue_wait: Duration::from_secs(30), ..CoreLimits::default() }
}

#[test]
fn a_bundle_takes_one_mailbox_message_each_way_and_one_ack_frame_per_turn() {
    let mut broker = Broker::new(CoreLimits::default());
    let stream = broker.stream();
    let responses = broker.exchange(stream, &bundle_of(&HEAD, (0..24).map(|n| batch(n, n as u32 % 4, 10))));
    assert_eq!(responses, Vec::from_iter((0..24).map(|n| (n, Ok(n / 4)))));
    assert_eq!(broker.messages, [1, 1]);
    assert_eq!(broker.ack_frames, 2, "one for the home core's shards, and one when the others have replied");
    let counts =
        [Counter::FramesIn, Counter::PublishBundles, Counter::PublishesBundled, Counter::PublishRequests];
    assert_eq!(counts.map(|counter| broker.pair.core.count(counter)), [1, 1, 24, 24]);
    assert_eq!(broker.pair.core.count(Counter::PublishBytes), 240);
}

#[test]
fn a_stalled_shard_delays_no_other_shard_of_its_bundles() {
    let mut broker = Broker::new(small_rings());
    broker.pin(0, true);
    broker.stalled = Some(2);
    // Other clients give both shards more than the credit of a pair of cores.
    let feeders = [(); 4].map(|()| broker.stream());
    let mut acked = 0;
    for feeder in feeders {
        acked +=
            broker.exchange(feeder, &bundle_of(&HEAD, (0..800).map(|n| batch(n, n as u32 % 2 * 2, 1)))).len();
    }
    assert!(acked < 400, "{acked} batches were acked, so the home core's shard is not full");
    assert_eq!(broker.pair.core.credit_used(AWAY), CoreLimits::default().pair_credit_items);

    // Far more batches pass than a window or `publish_window` holds.
    let stream = broker.stream();
    for round in 0..20 {
        let stalled = [0, 2].map(|shard| batch(1_000_000 + 4 * round + u64::from(shard), shard, 1));
        let healthy = (round * 100..).take(100).map(|n| batch(n, 1 + n as u32 % 2 * 2, 1));
        let responses = broker.exchange(stream, &bundle_of(&HEAD, stalled.into_iter().chain(healthy)));
        assert_eq!(responses, Vec::from_iter((round * 100..).take(100).map(|n| (n, Ok(n / 2)))), "{round}");
    }

    broker.pin(0, false);
    broker.stalled = None;
    let expected = (0..40).map(|n| (1_000_000 + 2 * n, Ok(1_600 + n / 2)));
    assert_eq!(broker.exchange(stream, &[]), Vec::from_iter(expected));
    acked += feeders.iter().map(|feeder| broker.exchange(*feeder, &[]).len()).sum::<usize>();
    assert_eq!(acked, 3_200);
    assert_eq!(broker.pair.core.held(false).iter().find(|(_, count)| *count > 0), None);
}

#[test]
fn bundles_keep_flowing_when_a_stalled_shard_holds_back_other_streams_for_memory() {
    let mut broker = Broker::new(CoreLimits { write_bytes_max: 400_000, ..small_rings() });
    broker.stalled = Some(2);
    let (stream, bulk, waiting) = (broker.stream(), broker.stream(), broker.stream());
    assert_eq!(broker.exchange(stream, &bundle_of(&HEAD, [batch(0, 2, 20_000)])), []);
    let key = felix_wire::routing::key_for(2, 4, HEAD.mapping).unwrap();
    for request in 0..25 {
        assert_eq!(broker.exchange(bulk, &publish(request, Some(&key), 10_000)), []);
    }
    assert!(broker.pair.core.count(Counter::PublishRequests) < 25, "the bulk stream is held back");
    // One large frame takes the connection's turn, and never ends.
    broker.pair.write(waiting, &publish(0, None, 100_000)[..2_000]);
    for request in 1..5 {
        let responses = broker.exchange(stream, &bundle_of(&HEAD, [batch(request, 3, 40_000)]));
        assert_eq!(responses, [(request, Ok(request - 1))]);
    }
}

#[test]
fn the_broker_reads_a_full_window_and_no_more_than_one_bundle_beyond() {
    let mut broker = Broker::new(CoreLimits { publish_window: 2, ..small_rings() });
    broker.stalled = Some(2);
    let (stream, window) = broker.stream_with(OFFERED, &BOTH);
    assert_eq!(window, Some(BundleWindow { batches: 1_024, bytes: 1 << 20 }));
    for first in (0..1_024).step_by(128) {
        let batches = (first..first + 128).map(|n| batch(n, 2, 1_020));
        assert_eq!(broker.exchange(stream, &bundle_of(&HEAD, batches)), []);
    }
    assert_eq!(broker.exchange(stream, &publish(5_000, None, 1)), [(5_000, Ok(0))]);
    for first in [1_024, 1_124, 1_224] {
        broker.exchange(stream, &bundle_of(&HEAD, (first..first + 100).map(|n| batch(n, 2, 1))));
    }
    assert_eq!(broker.pair.core.count(Counter::PublishesBundled), 1_124);
    broker.stalled = None;
    assert_eq!(broker.exchange(stream, &[]), Vec::from_iter((0..1_324).map(|n| (n, Ok(n)))));
}

#[test]
fn each_batch_has_its_own_outcome() {
    let mut broker = Broker::new(CoreLimits { frame_bytes_max: 100_000, ..CoreLimits::default() });
    let stream = broker.stream();
    let compressed = |request| {
        let (head, run) = batch(request, 1, 60_000);
        let codec = felix_wire::compression::Codec::Lz4;
        let body = codec.compress(&run).unwrap();
        (BatchHead { compressed: Some((codec, body.len() as u32)), ..head }, body.into())
    };
    let batches = [
        batch(0, 0, 1),
        batch(1, 4, 1),
        edited(batch(2, 0, 1), |head| head.count = 2),
        (BatchHead { count: 0, run_len: 0, ..batch(3, 0, 1).0 }, Bytes::new()),
        compressed(4),
        compressed(5),
        batch(6, 0, 1),
    ];
    let invalid = Err(ErrorCode::InvalidRequest);
    let expected =
        [Ok(0), invalid.clone(), invalid.clone(), invalid, Ok(0), Err(ErrorCode::LimitExceeded), Ok(1)];
    assert_eq!(broker.exchange(stream, &bundle_of(&HEAD, batches)), Vec::from_iter((0..).zip(expected)));

    let both = || [batch(0, 3, 1), edited(batch(1, 3, 1), |head| head.routed = false)];
    for (head, expected) in [
        (BundleHead { shards: 5, ..HEAD }, [Err(ErrorCode::StaleWidth), Ok(0)]),
        (BundleHead { mapping: KeyMapping::Modulo, ..HEAD }, [Err(ErrorCode::StaleWidth), Ok(1)]),
        (BundleHead { stream: "t", ..HEAD }, [Ok(0), Ok(1)]),
        (BundleHead { stream: "none", ..HEAD }, [Err(ErrorCode::NotFound), Err(ErrorCode::NotFound)]),
        (BundleHead { tenant: "other", ..HEAD }, [Err(ErrorCode::Forbidden), Err(ErrorCode::Forbidden)]),
        (HEAD, [Ok(2), Ok(3)]),
    ] {
        let responses = broker.exchange(stream, &bundle_of(&head, both()));
        assert_eq!(responses, Vec::from_iter((0..).zip(expected)), "{head:?}");
    }
    let reader = broker.stream_with(OFFERED, &["stream.subscribe"]).0;
    assert_eq!(
        broker.exchange(reader, &bundle_of(&HEAD, [batch(0, 0, 1)])),
        [(0, Err(ErrorCode::Forbidden))]
    );
}

#[test]
fn a_retried_batch_is_stored_once_and_a_gap_is_refused() {
    let mut broker = Broker::new(CoreLimits::default());
    let stream = broker.stream();
    let idempotent = |request, sequence| {
        edited(batch(request, 2, 1), |head| head.producer = Some((ProducerId(9), Sequence(sequence))))
    };
    let frame = bundle_of(&HEAD, [idempotent(0, 0), idempotent(1, 1), idempotent(2, 0), idempotent(3, 2)]);
    assert_eq!(broker.exchange(stream, &frame), [(0, Ok(0)), (1, Ok(1)), (2, Ok(0)), (3, Ok(2))]);
    broker.pair.write(stream, &bundle_of(&HEAD, [idempotent(4, 7)]));
    broker.run();
    let frame = broker.pair.next(stream).unwrap();
    let Ok(Message::PublishRefused(refused)) = Message::decode(&frame.payload) else { panic!("{frame:?}") };
    assert_eq!(
        (refused.request_id.0, refused.reason),
        (4, RefusalReason::SequenceGap { expected: Sequence(3) })
    );
}

#[test]
fn a_broken_or_oversized_bundle_ends_its_stream_and_stores_nothing() {
    let mut broker = Broker::new(CoreLimits::default());
    let truncated = bundle_of(&HEAD, [batch(0, 0, 1), edited(batch(1, 0, 1), |head| head.run_len += 1)]);
    let oversized = bundle_of(&HEAD, (0..=BUNDLE_BATCHES_MAX as u64).map(|n| batch(n, 0, 0)));
    for frame in [truncated, oversized] {
        let stream = broker.stream();
        assert_eq!(broker.exchange(stream, &frame), []);
        assert!(broker.pair.is_ended(stream));
    }
    assert_eq!(broker.pair.core.count(Counter::PublishRequests), 0);
}

#[test]
fn a_stream_ends_only_after_its_last_bundle_ack() {
    let mut broker = Broker::new(CoreLimits::default());
    let stream = broker.stream();
    broker.pair.write(stream, &bundle_of(&HEAD, [batch(0, 2, 1)]));
    broker.pair.quic.finish(broker.pair.conn, stream);
    broker.pair.run(MS * 10);
    assert!(!broker.pair.is_ended(stream));
    broker.run();
    assert_eq!(bundle::acks(&broker.pair.next(stream).unwrap()).unwrap().unwrap().count(), 1);
    assert!(broker.pair.is_ended(stream));
}

#[test]
fn bundles_need_the_feature() {
    let mut broker = Broker::new(CoreLimits::default());
    let (stream, window) = broker.stream_with(Features::BINARY_MESSAGES, &BOTH);
    assert_eq!(window, None);
    broker.pair.write(stream, &bundle_of(&HEAD, [batch(0, 0, 1)]));
    assert!(matches!(Message::decode_frame(&broker.pair.next(stream).unwrap()), Ok(Message::Error(_))));
    assert_eq!(broker.pair.core.count(Counter::PublishRequests), 0);
}
