//! Batches survive a round trip, and corrupt ones are rejected.

use proptest::prelude::*;

use super::*;

pub(crate) const EPOCH: Epoch = Epoch(0x1122_3344_5566_7788);

fn head(count: u32) -> BatchHead {
    BatchHead {
        kind: BatchKind::Data,
        base: Offset(1_000),
        count,
        generation: Generation(3),
        lineage: Lineage(2),
        durable_end: Offset(990),
        timestamp_ms: 1_700_000_000_000,
        producer: Some((ProducerId(u64::MAX), Sequence(7))),
        annotated: false,
        kept: None,
    }
}

fn batch(payloads: &[&[u8]]) -> Batch {
    let bytes = payloads.iter().map(|payload| payload.len()).sum();
    let mut encoder = Encoder::new(head(payloads.len() as u32), EPOCH, bytes);
    for (index, payload) in payloads.iter().enumerate() {
        encoder.push(1_700_000_000_000 + index as u64, payload);
    }
    encoder.finish()
}

#[test]
fn a_batch_comes_back_as_it_was_written() {
    let encoded = batch(&[b"one", b"", b"three"]);
    assert_eq!(encoded.bytes().len(), encoded_len(3, 8));
    let mut longer = encoded.bytes().to_vec();
    longer.extend_from_slice(b"something behind it");
    let read = Batch::from_bytes(&Bytes::from(longer), EPOCH).expect("a batch");
    assert_eq!(read, encoded);
    let records: Vec<_> = read.records().collect();
    assert_eq!(records.len(), 3);
    assert_eq!((records[2].offset, records[2].timestamp_ms), (Offset(1_002), 1_700_000_000_002));
    assert_eq!(&records[2].payload[..], b"three");
}

#[test]
fn a_large_batch_can_be_written_from_its_own_memory() {
    for len in [65_536 - 108, 65_536, 200_001] {
        let payload: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let mut encoder = Encoder::new(head(1), EPOCH, len);
        encoder.push(1_700_000_000_000, &payload);
        let Encoded { batch: encoded, blocks } = encoder.finish_blocks();
        let blocks = felix_runtime::file::SharedBuf::from_blocks(blocks.expect("large")).expect("aligned");
        assert_eq!(blocks.as_ptr(), encoded.bytes().as_ptr());
        assert!(blocks[encoded.bytes().len()..].iter().all(|byte| *byte == 0));
        let read = Batch::from_bytes(&Bytes::copy_from_slice(&blocks), EPOCH).expect("a batch");
        assert!(read == encoded && read.record_refs().map(|record| record.payload).eq([&payload[..]]));
    }
}

#[test]
fn bytes_of_an_earlier_use_of_the_file_are_no_batch() {
    let encoded = batch(&[b"one"]);
    assert_eq!(decode(encoded.bytes(), Epoch(EPOCH.0 + 1)), Err(BatchFault::NotABatch));
    let mut forged = encoded.bytes().to_vec();
    forged[80..88].copy_from_slice(&(EPOCH.0 + 1).to_le_bytes());
    assert!(decode(&forged, Epoch(EPOCH.0 + 1)).is_err(), "the seed is in every checksum");
}

#[test]
fn every_flipped_bit_and_every_truncation_of_a_batch_is_seen() {
    let encoded = batch(&[b"payload of the first", b"second"]);
    let good = encoded.bytes().to_vec();
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&bad, EPOCH).is_err(), "bit {bit}");
    }
    for len in 0..good.len() {
        assert!(decode(&good[..len], EPOCH).is_err(), "{len} bytes");
    }
}

#[test]
fn a_later_version_flag_or_codec_is_named() {
    let good = batch(&[b"x"]).bytes().to_vec();
    let with = |at: usize, value: u8| {
        let mut bytes = good.clone();
        bytes[at] = value;
        decode(&bytes, EPOCH)
    };
    assert_eq!(with(4, 2), Err(BatchFault::Checksum));
    assert_eq!(with(4, 4), Err(BatchFault::Malformed("body length")));
    assert_eq!(with(4, 5), Err(BatchFault::Checksum));
    // The checksum covers the version, so a later release would have written another one.
    let mut later = good.clone();
    (later[4], later[20]) = (5, !later[20]);
    assert_eq!(decode(&later, EPOCH), Err(BatchFault::Version(5)));
    assert_eq!(with(5, 77), Err(BatchFault::Unsupported("a kind")));
    assert_eq!(with(7, 1), Err(BatchFault::Unsupported("a flag or codec")));
}

#[test]
fn a_skip_takes_offsets_and_has_no_records() {
    let skip = BatchHead { kind: BatchKind::Skip, count: 70_000, producer: None, ..head(1) };
    let encoded = Encoder::new(skip, EPOCH, 0).finish();
    let read = Batch::from_bytes(encoded.bytes(), EPOCH).expect("a batch");
    assert_eq!((read.head().end(), read.records().count()), (Offset(71_000), 0));
}

proptest! {
    #[test]
    fn resealing_gives_the_bytes_that_encoding_would(
        lengths in proptest::collection::vec(prop_oneof![0..100usize, 0..5_000usize, 16_380..16_390usize], 0..12),
        epoch: u64,
    ) {
        let data: Vec<u8> = (0..65_536).map(|at| (at % 251) as u8).collect();
        let payloads: Vec<&[u8]> = lengths.iter().map(|len| &data[7..7 + len]).chain([&data[..]]).collect();
        let theirs = batch(&payloads);
        let ours = BatchHead { lineage: Lineage(9), durable_end: Offset(5), ..*theirs.head() };
        let mut encoder = Encoder::new(ours, Epoch(epoch), payloads.concat().len());
        theirs.record_refs().for_each(|record| encoder.push(record.timestamp_ms, record.payload));
        let memory = theirs.bytes().as_ptr();
        prop_assert!(theirs.clone().reseal(ours, Epoch(epoch)).is_err_and(|shared| shared == theirs));
        let resealed = theirs.reseal(ours, Epoch(epoch)).unwrap();
        prop_assert_eq!(resealed.blocks.as_ref().unwrap().as_ptr(), memory);
        prop_assert!(resealed == encoder.finish_blocks());
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), magic in any::<bool>()) {
        let mut bytes = bytes;
        if magic && bytes.len() > 96 {
            bytes[..6].copy_from_slice(b"FLXB\x01\x00");
            bytes[80..88].copy_from_slice(&EPOCH.0.to_le_bytes());
        }
        prop_assert!(decode(&bytes, EPOCH).is_err());
    }

    #[test]
    fn any_records_come_back(payloads in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..50), 1..20)) {
        let slices: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
        let encoded = batch(&slices);
        let read = Batch::from_bytes(encoded.bytes(), EPOCH).expect("a batch");
        let back: Vec<Vec<u8>> = read.records().map(|record| record.payload.to_vec()).collect();
        prop_assert_eq!(back, payloads);
    }
}
