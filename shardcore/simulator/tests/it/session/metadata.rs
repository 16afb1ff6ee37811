//! Records with metadata: who may publish them, and what each kind of subscriber sees.

use felix_wire::client::{Entry, EventBatch, Records, annotated, encode_publish_head};
use felix_wire::features::Features;
use felix_wire::id::{Offset, ProducerId, Sequence};
use felix_wire::routing::{KeyMapping, shard_for};

use super::*;

const READS_ENTRIES: Features =
    Features::RECORD_METADATA.union(Features::BINARY_MESSAGES).union(Features::LARGE_READS);

fn keyed() -> Entry<'static> {
    Entry { key: Some(b"k"), ..Entry::plain(b"v") }
}

impl Pair {
    fn record_publishers(&mut self, version: u64, publishers: bool) {
        let mut routes = Routes::new(version, Pair::streams(), [Arc::from(TENANT)]);
        routes.cluster.record_publishers = publishers;
        self.core.handle_admin(self.now, ToCore::Routes(Arc::new(routes)));
    }

    fn negotiate(&mut self, token: &str, flags: Flags, features: Features) -> StreamId {
        let Message::Auth(auth) = auth(token) else { unreachable!() };
        let client_features_hi = Some((features | Features::POSITIONS).hi);
        let client_flags = Some(Flags(0x1fff) | flags);
        let auth = Auth { client_flags, client_features_hi, private_version: Some(1), ..auth };
        self.handshake(&Message::Auth(auth)).0
    }

    /// Subscribes to shard 0 from its start, and returns the event stream after its hello.
    fn subscribe_with(&mut self, flags: Flags, features: Features) -> StreamId {
        let stream = self.negotiate(&token("r", &BOTH), flags, features);
        let request =
            br#"{"type":"subscribe","tenant_id":"acme","namespace":"sim","stream":"s","start":"earliest"}"#;
        self.write(stream, &frame(0, request));
        let events = *self.hear().last().unwrap();
        self.next(events).unwrap();
        events
    }

    fn batches(&mut self, events: StreamId) -> Vec<EventBatch> {
        let decode = |frame: Frame| match annotated::inner(&frame) {
            Some(inner) => annotated::decode_events(&inner).unwrap(),
            None => EventBatch::decode(frame.flags, &frame.payload).unwrap(),
        };
        std::iter::from_fn(|| self.next(events).map(decode)).collect()
    }
}

fn publish_run(records: &Records, producer: Option<(ProducerId, Sequence)>) -> BytesMut {
    let acked = Some((RequestId(1), AckMode::PerBatch));
    let head = PublishHead { tenant: TENANT, namespace: NAMESPACE, stream: "s", key: None, acked, producer };
    let write = |out: &mut BytesMut| {
        encode_publish_head(&head, records.count(), records.encoded_len(), out).unwrap();
        out.extend_from_slice(records.bytes());
    };
    let mut out = BytesMut::new();
    if records.is_annotated() {
        annotated::wrap(&mut out, 0, write)
    } else {
        write(&mut out)
    }
    out
}

fn payloads(batches: &[EventBatch]) -> Vec<Bytes> {
    batches.iter().flat_map(|batch| batch.iter().map(|event| event.payload)).collect()
}

#[test]
fn metadata_needs_the_permission_and_valid_entries_without_a_publisher() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let writer = pair.negotiate(&token("w", &BOTH), Flags::JSON, READS_ENTRIES);
    let reader = pair.negotiate(&token("r", &["stream.subscribe"]), Flags::JSON, READS_ENTRIES);
    let good = Records::from_entries([keyed()]);
    let forged = Records::from_entries([keyed(), Entry { publisher: Some(b"admin"), ..keyed() }]);
    let mut malformed = felix_wire::client::RecordsBuilder::default();
    malformed.push(b"\x02\xff");
    for (stream, records, code) in [
        (reader, &good, Some(ErrorCode::Forbidden)),
        (writer, &forged, Some(ErrorCode::InvalidRequest)),
        (writer, &malformed.finish_annotated(), Some(ErrorCode::InvalidRequest)),
        (writer, &good, None),
    ] {
        pair.write(stream, &publish_run(records, None));
        assert_eq!(pair.ack(stream), (1, code));
    }
    let events = pair.subscribe_with(Flags::JSON, READS_ENTRIES);
    assert_eq!(payloads(&pair.batches(events)), [keyed().to_bytes()]);
}

#[test]
fn live_and_late_subscribers_see_only_what_they_negotiated() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    pair.record_publishers(2, true);
    let views = [
        (Flags::JSON, Features::NONE),
        (Flags::EVENT_PUBLISHER, Features::NONE),
        (Flags::JSON, READS_ENTRIES),
    ];
    let live = views.map(|(flags, features)| pair.subscribe_with(flags, features));
    let ann = pair.negotiate(&token("ann", &BOTH), Flags::JSON, READS_ENTRIES);
    pair.write(ann, &publish_run(&Records::from_entries([keyed(), Entry::default()]), None));
    let bob = pair.authed(&token("bob", &BOTH));
    // The second one would take the fast path.
    pair.write(bob, &[publish(1, None, 1), publish(2, None, 1)].concat());
    let late = views.map(|(flags, features)| pair.subscribe_with(flags, features));

    let stored = [
        ("ann", keyed()),
        ("ann", Entry::default()),
        ("bob", Entry::plain(&[7])),
        ("bob", Entry::plain(&[7])),
    ];
    for streams in [live, late] {
        let [values, publishers, entries] = streams.map(|events| pair.batches(events));
        assert_eq!(payloads(&values), stored.map(|(_, entry)| entry.payload()));
        assert!(values.iter().all(|batch| batch.publisher.is_none() && !batch.annotated));
        assert_eq!(payloads(&publishers), payloads(&values));
        let names =
            publishers.iter().flat_map(|batch| batch.iter().map(|_| batch.publisher.clone().unwrap()));
        assert_eq!(names.collect::<Vec<_>>(), stored.map(|(name, _)| name));
        let with_name =
            |(name, entry): (&str, Entry<'_>)| Entry { publisher: Some(name.as_bytes()), ..entry }.to_bytes();
        assert_eq!(payloads(&entries), stored.map(with_name));
    }
}

#[test]
fn the_routing_key_is_stored_unless_the_client_stores_keys_itself() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let shards = Pair::streams()[0].shards();
    let mut keys =
        (0_u8..).map(|byte| [byte]).filter(|key| shard_for(Some(key), shards, KeyMapping::JumpHash).0 == 0);
    let (a, b) = (keys.next().unwrap(), keys.next().unwrap());
    let sent = [Some(&a[..]), Some(&b[..]), Some(&a[..]), None, Some(&b[..])];
    // All but the first frame of each stream take the fast path.
    let frames = Vec::from_iter((1..).zip(sent).map(|(request, key)| publish(request, key, 1))).concat();
    for features in [Features::NONE, Features::CORE_HINTS] {
        let writer = pair.negotiate(&token("w", &BOTH), Flags::JSON, features);
        pair.write(writer, &frames);
    }
    let entries = pair.subscribe_with(Flags::JSON, READS_ENTRIES);
    let stored = pair.batches(entries).into_iter().flat_map(|batch| {
        Vec::from_iter(
            batch.iter().map(|event| Entry::stored(&event.payload, batch.annotated).key.map(<[u8]>::to_vec)),
        )
    });
    let expected = sent.into_iter().chain([None; 5]).map(|key| key.map(<[u8]>::to_vec));
    assert_eq!(Vec::from_iter(stored), Vec::from_iter(expected));
    let values = pair.subscribe_with(Flags::JSON, Features::NONE);
    assert_eq!(payloads(&pair.batches(values)), [&[7_u8][..]; 10]);

    // A small frame must not become more than a frame of keys.
    let (writer, key, mut frame) = (pair.authed(&token("w", &BOTH)), vec![0; 60_000], BytesMut::new());
    let acked = Some((RequestId(1), AckMode::PerBatch));
    let head = PublishHead {
        tenant: TENANT,
        namespace: NAMESPACE,
        stream: "s",
        key: Some(&key),
        acked,
        producer: None,
    };
    encode_publish(&head, [&b""[..]; 300], &mut frame).unwrap();
    pair.write(writer, &frame);
    pair.run(MS * 200);
    assert_eq!(pair.ack(writer), (1, Some(ErrorCode::LimitExceeded)));
}

#[test]
fn a_retry_is_a_duplicate_after_publishers_are_enabled_unless_its_metadata_differs() {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let writer = pair.negotiate(&token("w", &BOTH), Flags::JSON, READS_ENTRIES);
    let runs = [Records::from_payloads(["plain"]), Records::from_entries([keyed()])];
    let mut send = |version, publishers, records: &Records, sequence| {
        pair.record_publishers(version, publishers);
        pair.write(writer, &publish_run(records, Some((ProducerId(9), Sequence(sequence)))));
        let frame = pair.next(writer).unwrap();
        match PublishAck::decode(frame.flags, &frame.payload).map(|ack| ack.outcome) {
            Ok(AckOutcome::Ok { offset }) => offset,
            _ => None,
        }
    };
    for (version, publishers) in [(2, false), (4, true)] {
        for (records, at) in runs.iter().zip(0..) {
            assert_eq!(send(version + at, publishers, records, at), Some(Offset(at)));
        }
    }
    assert_eq!(send(6, true, &Records::from_entries([Entry { key: Some(b"other"), ..keyed() }]), 1), None);
}
