//! Packed batches: their bytes, what damages them, and how a log stores them.

use bytes::Bytes;
use felix_logstore::checksum::Epoch;
use felix_logstore::engine::LogId;
use felix_logstore::id::Fsync;
use felix_logstore::log::{AppendMeta, ClaimError};
use felix_logstore::record::{Batch, BatchFault, BatchHead, Newest, RecordRef, SparseBatch};
use felix_logstore::segment::compacted::Rewriter;
use felix_logstore::segment::walk::{Step, Walk};
use felix_wire::client::{Entry, Records};
use felix_wire::compression::{Codec, Compressed, Format};
use felix_wire::id::{Generation, Offset};
use felix_wire::kafka::{BatchWriter, stored_records};

use crate::format::{EPOCH, example_batch, example_entries, golden, segment_of};
use crate::support::*;

const TIME_MS: u64 = 1_500_000_000_000;

fn compressed(records: Records, codec: Codec) -> Records {
    let body = Compressed::new(codec, records.bytes()).unwrap();
    records.with_compressed(body)
}

/// Plain values, entries under each codec, padded values, and a Kafka batch.
fn examples() -> [Records; 5] {
    let entries = || Records::from_entries(example_entries().into_iter().cycle().take(100));
    let mut writer = BatchWriter::default();
    writer.push(Offset(0), 7, &Entry { publisher: None, ..example_entries()[0] });
    let bytes = writer.finish();
    let kafka = stored_records(&bytes).unwrap();
    let run_len = kafka.encoded_len();
    [
        Records::from_payloads(["felix", "", "log"]),
        compressed(entries(), Codec::Lz4),
        compressed(entries(), Codec::Zstd),
        compressed(Records::from_payloads([[b'x'; 4_000]; 2]), Codec::Zstd),
        kafka.with_compressed(Compressed { format: Format::Kafka, bytes, run_len }),
    ]
}

fn write(volume: &mut TestVolume, log: LogId, records: &Records) -> Batch {
    let meta =
        AppendMeta { generation: Generation(3), timestamp_ms: TIME_MS, producer: None, annotated: false };
    loop {
        match volume.engine.write_packed(log, meta, &mut records.clone(), |_, _| 0xd16e57) {
            Err(ClaimError::NoRoom) => volume.step(),
            written => return written.unwrap(),
        }
    }
}

/// The examples, and then every other record of the third as compaction keeps them.
fn example_batches() -> Vec<Batch> {
    let (mut volume, log) = TestVolume::with_log(1, Fsync::OnCommit);
    let mut batches = Vec::from(examples().map(|records| write(&mut volume, log, &records)));
    volume.settle(log);
    volume.engine.roll(log);
    volume.run_until(|volume| volume.log(log).sealed().count() == 1);
    let mut sparse = SparseBatch::timed(Offset(0), batches[2].head());
    for (offset, record) in (0..).zip(batches[2].record_refs()).step_by(2) {
        sparse.push(RecordRef { offset: Offset(offset), ..record });
    }
    let mut rewriter = Rewriter::new(volume.log(log).sealed().next().unwrap(), EPOCH);
    rewriter.compress_like(&batches[2]);
    (0..20).for_each(|_| rewriter.add(&rebased(&sparse, rewriter.end().offset)));
    batches.push(Batch::from_bytes(&rewriter.take_blocks(1).unwrap().bytes.into(), EPOCH).unwrap());
    let mut base = example_batch().head().base;
    let place = |batch: Batch| {
        let head = BatchHead { base, durable_end: Offset(40), ..*batch.head() };
        base = head.end();
        batch.encoded_again(head, EPOCH)
    };
    batches.into_iter().map(place).collect()
}

/// The same records at another base, since a rewriter gives out only whole blocks.
fn rebased(sparse: &SparseBatch, base: Offset) -> SparseBatch {
    let (batch, mut moved) = (sparse.finish(EPOCH), SparseBatch::timed(base, sparse.head()));
    for record in batch.record_refs() {
        moved.push(RecordRef { offset: Offset(base.0 + record.offset.0), ..record });
    }
    moved
}

fn golden_batches() -> Vec<Batch> {
    let segment = Bytes::from(from_text(&golden("v4-batch-segment.txt")));
    let mut walk = Walk { epoch: EPOCH, byte: 4_096, due: Offset(41), limit: segment.len() as u64 };
    std::iter::from_fn(|| {
        if let Step::Batch { batch, .. } = walk.step(&segment, 0) { Some(batch) } else { None }
    })
    .collect()
}

/// A codec's library may change what it writes, so only the headers and the plain batch are compared byte for byte.
#[test]
fn this_version_reads_the_golden_packed_batches_and_writes_their_headers() {
    let written = example_batches();
    if let Some(directory) = std::env::var_os("FELIX_GOLDEN") {
        std::fs::write(
            std::path::Path::new(&directory).join("v4-batch-segment.txt"),
            to_text(&segment_of(&written)),
        )
        .unwrap();
    }
    let batches = golden_batches();
    assert_eq!((batches.len(), &batches[0]), (6, &written[0]));
    for (batch, written) in batches.iter().zip(&written) {
        assert_eq!(
            (batch.version(), batch.head(), batch.compression()),
            (4, written.head(), written.compression())
        );
        assert!(batch.records().eq(written.records()));
        assert_eq!(&batch.encoded_again(*batch.head(), Epoch(5)).encoded_again(*batch.head(), EPOCH), batch);
    }
    for (batch, records) in batches.iter().zip(examples()) {
        assert_eq!((batch.run().as_ref(), batch.digest()), (Some(&records), Some(0xd16e57)));
        assert!(batch.record_refs().map(|record| record.payload).eq(&records));
        assert!(batch.uncompressed_len() <= 32 * batch.bytes().len());
    }
    let kept = Vec::from_iter(batches[5].record_refs().map(|record| batches[5].entry(&record)));
    assert_eq!((kept.len(), &kept[..2]), (50, &[example_entries()[0], example_entries()[2]][..]));
    assert_eq!(batches[5].compression(), Some(Format::Run(Codec::Zstd)));
}

#[test]
fn every_changed_byte_and_every_truncation_of_a_packed_batch_is_detected() {
    for batch in golden_batches() {
        for at in 0..batch.bytes().len() {
            let mut damaged = batch.bytes().to_vec();
            damaged[at] ^= 1 << (at % 8);
            let fault = Batch::from_bytes(&damaged.into(), EPOCH).unwrap_err();
            assert!(!matches!(fault, BatchFault::Version(_)), "damage at {at} is taken for a later release");
            assert!(matches!(
                Batch::from_bytes(&batch.bytes().slice(..at), EPOCH),
                Err(BatchFault::Short { .. })
            ));
        }
    }
}

#[test]
fn a_follower_stores_a_compressed_batch_without_decompressing_it() {
    let batch = golden_batches().remove(2);
    let batch =
        batch.encoded_again(BatchHead { base: Offset(0), durable_end: Offset(0), ..*batch.head() }, EPOCH);
    let (mut volume, log) = TestVolume::with_log(1, Fsync::OnCommit);
    assert!(volume.engine.replicate(log));
    let copy = loop {
        match volume.engine.append_copy(log, &batch) {
            Err(ClaimError::NoRoom) => volume.step(),
            copy => break copy.unwrap(),
        }
    };
    assert_eq!(copy.newest(), Newest { appended_ms: TIME_MS, event_ms: 1_600_000_000_000 });
    assert_eq!(
        (copy.compressed(), copy.digest(), copy.may_have_ids()),
        (batch.compressed(), batch.digest(), false)
    );
    assert_eq!((batch.decompressed_bytes(), copy.decompressed_bytes()), (0, 0));
    assert!(copy.suffix(Offset(98)).record_refs().eq(batch.record_refs().skip(98)));
}

#[test]
fn packed_batches_survive_a_kill_and_report_their_size() {
    let (mut volume, log) = TestVolume::with_log(1, Fsync::OnCommit);
    let batches = examples().map(|records| write(&mut volume, log, &records));
    volume.settle(log);
    let saved_bytes = |volume: &TestVolume, log| {
        let log = volume.log(log);
        Some(log.uncompressed_bytes()? as f64 - log.used_bytes() as f64)
    };
    let saved: f64 =
        batches.iter().map(|batch| batch.uncompressed_len() as f64 - batch.bytes().len() as f64).sum();
    assert_eq!(saved_bytes(&volume, log), Some(saved));
    volume.disk.sim().kill();
    let image = volume.disk.sim().image();

    let mut volume = TestVolume::start(from_image(1, image), 1);
    let log = volume.find(key(1, 1));
    assert_eq!(saved_bytes(&volume, log), None);
    let payloads = volume.read_log(log).unwrap().into_values().map(Option::unwrap);
    assert!(payloads.eq(examples().iter().flat_map(|records| records.iter().map(<[u8]>::to_vec))));
    assert!((saved_bytes(&volume, log).unwrap() / saved - 1.0).abs() < 0.05);
}
