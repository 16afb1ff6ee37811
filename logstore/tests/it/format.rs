//! The format matches the golden files, and no input causes a panic.

use std::path::PathBuf;

use crate::support::*;
use bytes::Bytes;
use felix_logstore::checksum::Epoch;
use felix_logstore::commit::{
    Mark, MarkKind, PieceHead, Prior, ReplicaState, Round, SlotHead, VoterState, round,
};
use felix_logstore::id::{Fsync, Lineage, Place, RoundNumber, Run, SegmentSeq};
use felix_logstore::record::{Batch, BatchHead, BatchKind, Encoder, SparseBatch, Trace};
use felix_logstore::segment::compacted::{Checkpoint, Cleaned, Compacted};
use felix_logstore::segment::format::{EventTimes, SegmentEnd, SegmentHead};
use felix_logstore::segment::walk::{Step, Walk};
use felix_runtime::sim::SimRng;
use felix_wire::client::{Entry, Headers};
use felix_wire::id::{CoreId, Generation, Offset, ProducerId, Sequence};

pub const EPOCH: Epoch = Epoch(0x0102_0304_0506_0708);

pub fn example_batch() -> Batch {
    let head = BatchHead {
        kind: BatchKind::Data,
        base: Offset(41),
        count: 2,
        generation: Generation(3),
        lineage: Lineage(2),
        durable_end: Offset(40),
        timestamp_ms: 1_700_000_000_000,
        producer: Some((ProducerId(0xfeed), Sequence(5))),
        annotated: false,
        kept: None,
    };
    let mut encoder = Encoder::new(head, EPOCH, 8);
    encoder.push(1_700_000_000_000, b"felix");
    encoder.push(1_700_000_000_007, b"log");
    encoder.finish()
}

/// The headers `trace` = `a`, `trace` = null, and one with an empty name and value.
const HEADERS: &[u8] = b"\x05\0\0\0trace\x01\0\0\0a\x05\0\0\0trace\xff\xff\xff\xff\0\0\0\0\0\0\0\0";

/// Records with every attribute, with none, with a null value, and with an empty key and value.
pub fn example_entries() -> [Entry<'static>; 4] {
    let full = Entry {
        event_time_ms: Some(1_600_000_000_000),
        key: Some(b"order-7"),
        headers: Headers::decode(HEADERS).expect("headers"),
        publisher: Some(b"alice"),
        value: Some(b"paid"),
    };
    let tombstone = Entry { key: Some(b"order-7"), ..Entry::default() };
    [full, Entry::plain(b"felix"), tombstone, Entry { key: Some(b""), ..Entry::plain(b"") }]
}

/// A version 1 batch, a version 2 batch from a Kafka producer in epoch 3 at sequence 1,000, and version 1 again.
fn mixed_batches() -> [Batch; 3] {
    let first = example_batch();
    let producer = Some((ProducerId(0x7abc_def0_1234_5678), Sequence(1 << 63 | 3 << 32 | 1_000)));
    let head = BatchHead { base: Offset(43), count: 4, producer, annotated: true, ..*first.head() };
    let mut annotated = Encoder::new(head, EPOCH, 0);
    for entry in &felix_wire::client::Records::from_entries(example_entries()) {
        annotated.push(head.timestamp_ms, entry);
    }
    let head = BatchHead { base: Offset(47), producer: None, ..*first.head() };
    [first, annotated.finish(), Encoder::growing(head, EPOCH, (head.timestamp_ms, b"plain")).finish()]
}

fn example_segment() -> Vec<u8> {
    segment_of(&[example_batch()])
}

pub fn segment_of(batches: &[Batch]) -> Vec<u8> {
    let head = SegmentHead {
        key: key(0xabc, 7),
        seq: SegmentSeq(3),
        epoch: EPOCH,
        base: Offset(41),
        lineage: Lineage(2),
        lineage_base: Offset(41),
        size_bytes: 65_536,
        ceiling: Offset(131_113),
        policy: Fsync::Periodic,
        compacted: None,
        event_times: EventTimes::default(),
        before: Some(SegmentEnd {
            segment: SegmentSeq(2),
            offset: Offset(41),
            byte: 9_000,
            newest_ms: 1_600_000_000_000,
            checksum: 0x1234_5678,
        }),
    };
    let mut bytes = head.encode();
    bytes.resize(4_096, 0);
    batches.iter().for_each(|batch| bytes.extend_from_slice(batch.bytes()));
    bytes.resize(8_192, 0);
    bytes
}

const REPLICA: ReplicaState = ReplicaState {
    revision: 9,
    voter: VoterState {
        id: Some(0xbeef),
        term: Generation(3),
        process: 0xcafe,
        intact: true,
        committed: Offset(40),
        ceiling: Offset(1 << 20),
    },
    start_term: Generation(2),
    damaged: false,
};

fn example_slot(replica: Option<ReplicaState>) -> Vec<u8> {
    slot_with_mark(MarkKind::Start, replica)
}

fn packed_slot() -> Vec<u8> {
    let mut slot = example_slot(Some(REPLICA));
    let head = SlotHead { version: 3, ..SlotHead::decode(&slot).expect("a head") };
    slot[..8_192].copy_from_slice(&head.encode());
    slot
}

fn slot_with_mark(kind: MarkKind, replica: Option<ReplicaState>) -> Vec<u8> {
    let head = SlotHead {
        version: if replica.is_some() { 2 } else { 1 },
        epoch: Epoch(99),
        run: Run(4),
        boot: [7; 16],
        core: CoreId(1),
        number: 12,
        size_bytes: 1 << 20,
        first_round: 0,
        live_from: 0,
    };
    let batch = example_batch();
    let round = Round {
        number: RoundNumber(33),
        live_from: RoundNumber(30),
        clean: false,
        prior: vec![Prior { key: key(0xabc, 7), lineage: Lineage(2), end: Offset(41) }],
        marks: vec![Mark {
            kind,
            key: key(0xabc, 7),
            lineage: Lineage(2),
            lineage_base: Offset(41),
            start: Offset(5),
            end: Offset(41),
            ceiling: Offset(131_113),
            place: Place { segment: SegmentSeq(3), byte: 4_096 },
            newest_ms: 0,
            checksum: 0,
            policy: Fsync::Periodic,
            next: Offset(41),
            replica,
        }],
        pieces: vec![PieceHead {
            key: key(0xabc, 7),
            lineage: Lineage(2),
            place: Place { segment: SegmentSeq(3), byte: 4_096 },
            epoch: EPOCH,
            base: Offset(41),
            end: Offset(43),
            len: batch.bytes().len() as u32,
        }],
    };
    let mut bytes = head.encode();
    bytes.extend_from_slice(&round.encode_meta(Epoch(99)));
    bytes.extend_from_slice(batch.bytes());
    bytes.resize(12_288, 0);
    bytes
}

fn here(path: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(path)
}

pub fn golden(name: &str) -> String {
    let path = here("tests/golden").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn a_version_1_batch_has_the_documented_bytes() {
    // It holds `felix` and `log`.
    let example = "
        46 4c 58 42 01 00 04 00 80 00 00 00 20 00 00 00 02 00 00 00 ff c4 7b 42 29 00 00 00 00 00 00 00
        03 00 00 00 00 00 00 00 02 00 00 00 00 00 00 00 28 00 00 00 00 00 00 00 00 68 e5 cf 8b 01 00 00
        ed fe 00 00 00 00 00 00 05 00 00 00 00 00 00 00 08 07 06 05 04 03 02 01 20 00 00 00 00 00 00 00
        05 00 00 00 e8 9e 18 9a 00 00 00 00 66 65 6c 69 78 03 00 00 00 39 8b 62 77 07 00 00 00 6c 6f 67";
    let digits: String = example.chars().filter(char::is_ascii_hexdigit).collect();
    let bytes = Bytes::from(hex::decode(digits).expect("hex"));
    let batch = Batch::from_bytes(&bytes, EPOCH).expect("a batch");
    assert_eq!(batch, example_batch());
    let payloads: Vec<_> = batch.records().map(|record| record.payload).collect();
    assert_eq!(payloads, [&b"felix"[..], b"log"]);
}

#[test]
fn this_version_writes_and_reads_the_golden_segment_and_slot() {
    assert_eq!(to_text(&example_segment()), golden("v1-segment.txt"));
    assert_eq!(to_text(&example_slot(None)), golden("v1-slot.txt"));
    let segment = from_text(&golden("v1-segment.txt"));
    let head = SegmentHead::decode(&segment).expect("a head");
    assert_eq!((head.seq, head.before.map(|before| before.byte)), (SegmentSeq(3), Some(9_000)));
    let mut walk = Walk { epoch: head.epoch, byte: 4_096, due: head.base, limit: segment.len() as u64 };
    let window = Bytes::from(segment);
    assert_eq!(walk.step(&window, 0), Step::Batch { batch: example_batch(), byte: 4_096 });
    assert!(matches!(walk.step(&window, 0), Step::End { .. }));
    let slot = from_text(&golden("v1-slot.txt"));
    let head = SlotHead::decode(&slot).expect("a head");
    let found = round::decode(&slot[8_192..], head.epoch).expect("a round");
    assert_eq!(found.round.pieces[0].place, Place { segment: SegmentSeq(3), byte: 4_096 });
    let bytes = Bytes::copy_from_slice(&slot[8_192 + found.meta_len..]);
    assert_eq!(Batch::from_bytes(&bytes, EPOCH), Ok(example_batch()));
}

#[test]
fn this_version_writes_and_reads_the_golden_slot_with_replica_state() {
    assert_eq!(to_text(&example_slot(Some(REPLICA))), golden("v2-slot.txt"));
    let slot = from_text(&golden("v2-slot.txt"));
    let head = SlotHead::decode(&slot).expect("a head");
    assert_eq!(head.version, 2);
    let found = round::decode(&slot[8_192..], head.epoch).expect("a round");
    assert_eq!(found.round.marks[0].replica, Some(REPLICA));
}

#[test]
fn this_version_writes_and_reads_the_golden_slot_for_packed_batches() {
    assert_eq!(to_text(&packed_slot()), golden("v3-slot.txt"));
    assert!(SlotHead::decode(&from_text(&golden("v3-slot.txt"))).is_ok_and(|head| head.version == 3));
}

#[test]
fn this_version_writes_and_reads_the_golden_slot_of_a_moving_log() {
    assert_eq!(to_text(&slot_with_mark(MarkKind::Moving, None)), golden("moving-slot.txt"));
    let found = round::decode(&from_text(&golden("moving-slot.txt"))[8_192..], Epoch(99)).expect("a round");
    assert_eq!(found.round.marks[0].kind, MarkKind::Moving);
}

#[test]
fn this_version_writes_and_reads_the_golden_segment_with_record_metadata() {
    assert_eq!(to_text(&segment_of(&mixed_batches())), golden("v2-batch-segment.txt"));
    let segment = Bytes::from(from_text(&golden("v2-batch-segment.txt")));
    let mut walk = Walk { epoch: EPOCH, byte: 4_096, due: Offset(41), limit: segment.len() as u64 };
    let batches = [1, 2, 1].map(|version| {
        let Step::Batch { batch, .. } = walk.step(&segment, 0) else { panic!("no batch") };
        assert_eq!(batch.bytes()[4], version);
        batch
    });
    assert!(matches!(walk.step(&segment, 0), Step::End { .. }));
    assert_eq!(batches, mixed_batches());
    let [_, annotated, _] = &batches;
    let entries: Vec<_> = annotated.record_refs().map(|record| annotated.entry(&record)).collect();
    assert_eq!(entries, example_entries());
    let headers: Vec<_> = entries[0].headers.iter().collect();
    assert_eq!(headers, [(&b"trace"[..], Some(&b"a"[..])), (b"trace", None), (b"", Some(b""))]);
}

#[test]
fn this_version_writes_and_reads_the_golden_compacted_segment() {
    let [plain, annotated, _] = mixed_batches();
    let mut sparse = SparseBatch::timed(Offset(43), annotated.head());
    annotated.record_refs().step_by(2).for_each(|record| sparse.push(record));
    sparse.cover(Offset(47));
    sparse.trace =
        Trace { digest: 0xd1, needs_end: Offset(90), purged_end: Offset(45), clean_ms: 1_700_000_100_000 };
    let batches = [plain, sparse.finish(EPOCH)];
    let mut bytes = segment_of(&batches);
    let end = SegmentEnd {
        segment: SegmentSeq(3),
        offset: Offset(47),
        byte: 4_096 + batches.iter().map(|batch| batch.bytes().len() as u64).sum::<u64>(),
        newest_ms: 1_700_000_000_007,
        checksum: batches[1].checksum(),
    };
    let checkpoints = [45, 60, 90].map(|end| Checkpoint { end: Offset(end), at_ms: 1_700_000_000_000 + end });
    let compacted =
        Some(Compacted { end, removed: 2, cleaned: Cleaned { checkpoints, tombstone_end: Offset(46) } });
    let head = SegmentHead { compacted, ..SegmentHead::decode(&bytes).expect("a head") };
    bytes.splice(..head.encode().len(), head.encode());
    assert_eq!(to_text(&bytes), golden("v2-compacted-segment.txt"));

    let segment = Bytes::from(from_text(&golden("v2-compacted-segment.txt")));
    assert_eq!(SegmentHead::decode(&segment), Ok(head));
    let mut walk = Walk { epoch: EPOCH, byte: 4_096, due: Offset(41), limit: end.byte };
    walk.step(&segment, 0);
    let Step::Batch { batch, .. } = walk.step(&segment, 0) else { panic!("no batch") };
    assert_eq!((batch.bytes()[4], batch.head().end(), batch.trace()), (3, Offset(47), Some(sparse.trace)));
    let records: Vec<_> = batch.record_refs().map(|record| (record.offset.0, batch.entry(&record))).collect();
    assert_eq!(records, [(43, example_entries()[0]), (45, example_entries()[2])]);
}

/// A volume of this version after a kill: two logs, one of them rolled, pieces only in the commit file, and a
/// truncation.
fn example_volume() -> felix_runtime::sim::DiskImage {
    let mut volume = TestVolume::empty(77);
    let (one, two) = (volume.create(key(1, 1), Fsync::OnCommit), volume.create(key(2, 1), Fsync::OnCommit));
    for number in 0..12u8 {
        volume.store(one, &[vec![number; 9_000]]);
    }
    for number in 0..5u8 {
        volume.store(two, &[vec![number; 20], vec![number; 30]]);
    }
    volume.engine.cut(two, Offset(8));
    volume.wait_for(|event| matches!(event, felix_logstore::engine::Event::Cut { .. }));
    volume.store(two, &[vec![9; 40]]);
    volume.disk.sim().kill();
    volume.disk.sim().image()
}

#[test]
fn a_volume_of_version_1_opens_with_everything_in_it() {
    let disk = load_volume(&golden("v1-volume.txt"));
    let mut volume = TestVolume::start(disk, 1);
    assert!(volume.recovered.refused.is_empty(), "{:?}", volume.recovered.refused);
    let one = volume.find(key(1, 1));
    let records = volume.read_log(one).expect("readable");
    assert_eq!(records.len(), 12);
    assert!(records.iter().all(|(offset, record)| record.as_ref() == Some(&vec![*offset as u8; 9_000])));
    let two = volume.find(key(2, 1));
    let records = volume.read_log(two).expect("readable");
    assert_eq!(records.len(), 9);
    assert_eq!(records.get(&8), Some(&Some(vec![9; 40])));
    assert_eq!(records.get(&7), Some(&Some(vec![3; 30])));
}

/// Checks that a volume can be dumped and loaded. If `FELIX_GOLDEN` names a directory, also regenerates the golden
/// files there.
#[test]
fn a_dumped_volume_loads_as_it_was() {
    let image = example_volume();
    let text = dump_volume(&image);
    let mut disk = load_volume(&text);
    assert_eq!(dump_volume(&disk.sim().image()), text);
    if let Some(folder) = std::env::var_os("FELIX_GOLDEN").map(PathBuf::from) {
        for (name, text) in [
            ("v1-volume.txt", text),
            ("v1-segment.txt", to_text(&example_segment())),
            ("v2-batch-segment.txt", to_text(&segment_of(&mixed_batches()))),
            ("v1-slot.txt", to_text(&example_slot(None))),
            ("v2-slot.txt", to_text(&example_slot(Some(REPLICA)))),
            ("v3-slot.txt", to_text(&packed_slot())),
        ] {
            std::fs::write(folder.join(name), text).expect("a folder for golden files");
        }
    }
}

#[test]
fn every_truncation_and_flipped_bit_of_a_segment_is_read_without_a_panic_and_gives_no_other_batch() {
    let good = example_segment();
    let len = 4_096 + example_batch().bytes().len();
    let read = |bytes: Vec<u8>| {
        let head = SegmentHead::decode(&bytes).ok()?;
        let mut walk = Walk { epoch: head.epoch, byte: 4_096, due: head.base, limit: bytes.len() as u64 };
        match walk.step(&Bytes::from(bytes), 0) {
            Step::Batch { batch, .. } => Some(batch),
            Step::Need(_) | Step::End { .. } => None,
        }
    };
    for cut in (0..len).rev().take(600).chain(0..300) {
        assert_eq!(read(good[..cut].to_vec()), None, "{cut} bytes");
    }
    for bit in (0..240 * 8).chain(4_096 * 8..len * 8) {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(read(bad), None, "bit {bit}");
    }
}

#[test]
fn every_truncation_and_flipped_bit_of_a_slot_is_read_without_a_panic_and_gives_no_other_round() {
    let good = example_slot(None);
    let original = round::decode(&good[8_192..], Epoch(99)).expect("a round");
    let end = 8_192 + original.meta_len;
    let read = |bytes: &[u8]| {
        let head = SlotHead::decode(bytes).ok()?;
        round::decode(bytes.get(8_192..)?, head.epoch).ok()
    };
    for cut in (0..good.len()).step_by(7) {
        assert!(read(&good[..cut]).is_none(), "{cut} bytes");
    }
    for bit in 8_192 * 8..end * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(read(&bad).is_none(), "bit {bit}");
    }
}

#[test]
fn arbitrary_bytes_in_any_file_never_panic_a_recovery() {
    let image = example_volume();
    let files = image.files();
    for seed in 0..60 {
        let mut rng = SimRng::new(seed);
        let mut damaged = image.clone();
        for _ in 0..1 + rng.below(40) {
            let (path, len) = &files[rng.below(files.len() as u64) as usize];
            let within = if rng.below(2) == 0 { 20_000.min(len * 8) } else { len * 8 };
            damaged.flip_bit(path, rng.below(within.max(1))).expect("the file is there");
        }
        let mut disk = from_image(seed, damaged);
        // Recovery must terminate, whatever its result.
        assert!(recover_some(&mut disk, 1, None).is_some());
    }
}
