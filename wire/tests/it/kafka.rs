//! The Kafka request walker and record codec, checked against `kafka-protocol`.

use std::io::{Read, Write};

use bytes::Bytes;
use felix_kafka::messages::*;
use felix_kafka::{APIS, RequestError, ResponseError, decode};
use felix_wire::Offset;
use felix_wire::client::{Entry, Headers, Records};
use felix_wire::compression::{Codec, Format};
use felix_wire::kafka::{BatchReader, BatchWriter};
use kafka_protocol::protocol::{Encodable, Request};
use kafka_protocol::records::RecordBatchDecoder;
use lz4_flex::frame::{BlockMode, BlockSize, FrameDecoder, FrameEncoder, FrameInfo};

use crate::checks::kafka::{compressed, convert, seal};

/// Each version of a request, with the number of its array elements. `build` fills every array that the version has.
fn versions<R: Request>(all: &mut Vec<(Vec<u8>, usize)>, build: impl Fn(i16) -> (R, usize)) {
    for version in APIS
        .iter()
        .find(|api| api.key as i16 == R::KEY)
        .unwrap()
        .versions
        .clone()
        .filter(|version| *version >= R::VERSIONS.min)
    {
        let (mut frame, (request, elements)) = (Vec::new(), build(version));
        let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
        header.with_client_id(Some("client".into())).encode(&mut frame, R::header_version(version)).unwrap();
        request.encode(&mut frame, version).unwrap();
        all.push((frame, elements));
    }
}

/// A value with two default elements in each named array, or two elements built the same way.
macro_rules! filled {
    ($value:expr $(, $field:ident $(if $present:expr)? $(=> [$($inner:ident),*])?)*) => {{
        let (mut value, mut count) = ($value, 0);
        $(if true $(&& $present)? {
            for _ in 0..2 {
                value.$field.push(Default::default());
                $($(value.$field.last_mut().unwrap().$inner.resize_with(2, Default::default); count += 2;)*)?
                count += 1;
            }
        })*
        (value, count)
    }};
}

/// The versions that the library cannot encode.
fn legacy_requests() -> [(Vec<u8>, usize); 7] {
    let frame = |key: u8, version: u8, body: &str| {
        [vec![0, key, 0, version, 0, 0, 0, 7, 0, 0], hex::decode(body.replace(' ', "")).unwrap()].concat()
    };
    let topic = "00000001 000174 00000001 0001 00000000 00000000 00000005";
    [
        (
            frame(
                8,
                1,
                "000167 00000003 0000 00000001 000174 00000001 00000002 0000000000000009 ffffffffffffffff 00016d",
            ),
            2,
        ),
        (frame(19, 0, topic), 1),
        (frame(19, 1, &format!("{topic} 01")), 1),
        (frame(20, 0, "00000001 000174 00000005"), 1),
        (frame(29, 0, "01 ffff ffff ffff 0101"), 0),
        (frame(32, 0, "00000001 02 000174 ffffffff"), 1),
        (frame(35, 0, "ffffffff"), 0),
    ]
}

#[test]
fn an_old_commit_keeps_its_fields_and_every_produce_splits_into_its_batches() {
    let [(commit, _), ..] = legacy_requests();
    let felix_kafka::Request::OffsetCommit(commit) = decode(commit.into()).unwrap().request else { panic!() };
    let partition = &commit.topics[0].partitions[0];
    assert_eq!(
        (partition.partition_index, partition.committed_offset, partition.committed_metadata.as_deref()),
        (2, 9, Some("m"))
    );
    requests().iter().for_each(|(frame, _)| crate::checks::kafka::request(frame));
}

pub fn requests() -> Vec<(Vec<u8>, usize)> {
    let mut frames = Vec::new();
    let all = &mut frames;
    versions(all, |_| filled!(ProduceRequest::default(), topic_data => [partition_data]));
    versions(
        all,
        |v| filled!(FetchRequest::default(), topics => [partitions], forgotten_topics_data if v >= 7 => [partitions]),
    );
    versions(all, |v| (FetchRequest::default().with_cluster_id(Some("tagged".into())), usize::from(v >= 12)));
    versions(all, |_| filled!(ListOffsetsRequest::default(), topics => [partitions]));
    versions(all, |_| (MetadataRequest::default().with_topics(Some(vec![Default::default(); 2])), 2));
    versions(all, |_| filled!(OffsetCommitRequest::default(), topics => [partitions]));
    let topic = offset_fetch_request::OffsetFetchRequestTopic::default().with_partition_indexes(vec![1, 2]);
    let group = offset_fetch_request::OffsetFetchRequestGroup::default()
        .with_topics(Some(vec![Default::default(); 2]));
    versions(all, |v| match v {
        ..8 => (OffsetFetchRequest::default().with_topics(Some(vec![topic.clone(); 2])), 6),
        _ => (OffsetFetchRequest::default().with_groups(vec![group.clone(); 2]), 6),
    });
    versions(all, |v| filled!(FindCoordinatorRequest::default(), coordinator_keys if v >= 4));
    versions(all, |_| filled!(JoinGroupRequest::default(), protocols));
    versions(all, |_| (HeartbeatRequest::default(), 0));
    versions(all, |v| filled!(LeaveGroupRequest::default(), members if v >= 3));
    versions(all, |_| filled!(SyncGroupRequest::default(), assignments));
    versions(all, |_| filled!(DescribeGroupsRequest::default(), groups));
    versions(all, |v| filled!(ListGroupsRequest::default(), states_filter if v >= 4));
    versions(all, |_| (SaslHandshakeRequest::default(), 0));
    versions(all, |_| (ApiVersionsRequest::default(), 0));
    versions(all, |_| filled!(CreateTopicsRequest::default(), topics => [assignments, configs]));
    versions(all, |v| filled!(DeleteTopicsRequest::default(), topic_names if v < 6, topics if v >= 6));
    versions(all, |_| filled!(DeleteRecordsRequest::default(), topics => [partitions]));
    versions(all, |_| (DescribeAclsRequest::default(), 0));
    versions(all, |_| (DescribeLogDirsRequest::default().with_topics(Some(vec![Default::default(); 2])), 2));
    let grown = create_partitions_request::CreatePartitionsTopic::default()
        .with_assignments(Some(vec![Default::default(); 2]));
    versions(all, |_| (CreatePartitionsRequest::default().with_topics(vec![grown.clone(); 2]), 6));
    all.extend(legacy_requests());
    versions(all, |_| (InitProducerIdRequest::default(), 0));
    versions(all, |_| filled!(DescribeConfigsRequest::default(), resources));
    versions(all, |_| (SaslAuthenticateRequest::default().with_auth_bytes("secret".into()), 0));
    versions(all, |_| filled!(DeleteGroupsRequest::default(), groups_names));
    versions(all, |_| filled!(IncrementalAlterConfigsRequest::default(), resources => [configs]));
    versions(all, |_| filled!(OffsetDeleteRequest::default(), topics => [partitions]));
    versions(all, |_| filled!(AlterConfigsRequest::default(), resources => [configs]));
    let heartbeat =
        ConsumerGroupHeartbeatRequest::default().with_subscribed_topic_names(Some(vec![Default::default()]));
    versions(all, |_| (heartbeat.clone().with_topic_partitions(Some(vec![Default::default(); 2])), 3));
    versions(all, |_| (DescribeClusterRequest::default(), 0));
    frames
}

#[test]
fn the_walker_counts_and_ends_where_the_library_does_in_every_version() {
    let requests = requests();
    assert!(
        APIS.iter().all(|api| requests.iter().any(|(frame, _)| frame[..2] == (api.key as i16).to_be_bytes()))
    );
    for (frame, elements) in requests {
        let name = &frame[..4];
        assert_eq!(decode(frame.clone().into()).map(|decoded| decoded.elements), Ok(elements), "{name:?}");
        for len in 0..frame.len() {
            // The library would report a missing field differently.
            let error = decode(Bytes::copy_from_slice(&frame[..len])).unwrap_err().to_string();
            assert!(!error.contains("required field"), "{name:?} cut at {len}: {error}");
        }
    }
}

#[test]
fn impossible_counts_and_unknown_versions_are_refused() {
    let metadata = |version: u8, count: u32, bytes| {
        let frame =
            [&[0, 3, 0, version, 0, 0, 0, 9, 0, 0][..], &count.to_be_bytes(), &vec![0; bytes]].concat();
        decode(frame.into()).map(|decoded| decoded.elements)
    };
    assert_eq!(metadata(1, 100_000, 200_000), Ok(100_000));
    assert_eq!(
        metadata(1, 100_001, 200_002),
        Err(RequestError::Malformed("it has more than 100,000 elements"))
    );
    assert_eq!(
        metadata(1, i32::MAX as u32, 8),
        Err(RequestError::Malformed("a count exceeds the remaining bytes"))
    );
    assert_eq!(
        metadata(13, 0, 0),
        Err(RequestError::Unsupported { api_key: 3, version: 13, correlation_id: 9 })
    );
}

/// `trace` = `a`, `trace` = null, and an empty name and value.
const HEADERS: &[u8] = b"\x05\0\0\0trace\x01\0\0\0a\x05\0\0\0trace\xff\xff\xff\xff\0\0\0\0\0\0\0\0";

fn entries() -> [Entry<'static>; 3] {
    let at = |ms| Entry { event_time_ms: Some(ms), ..Entry::default() };
    let headers = Headers::decode(HEADERS).unwrap();
    [
        Entry { key: Some(b"k"), headers, value: Some(b"paid"), ..at(900) },
        at(5),
        Entry { key: Some(b""), value: Some(b""), ..at(901) },
    ]
}

fn batch<'a>(entries: impl IntoIterator<Item = Entry<'a>>) -> Vec<u8> {
    let mut writer = BatchWriter::default();
    (0..).zip(entries).for_each(|(offset, entry)| writer.push(Offset(offset), 0, &entry));
    writer.finish().to_vec()
}

/// The batch uncompressed, and as gzip, raw snappy, the Java client's snappy, lz4 and zstd.
pub fn encodings(batch: &[u8]) -> Vec<Vec<u8>> {
    let (header, records) = batch.split_at(61);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    let mut lz4 = lz4_flex::frame::FrameEncoder::new(Vec::new());
    gzip.write_all(records).and_then(|()| lz4.write_all(records)).unwrap();
    let snappy = |bytes| snap::raw::Encoder::new().compress_vec(bytes).unwrap();
    let mut xerial = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
    for block in records.chunks(32 << 10).map(snappy) {
        xerial.extend([&(block.len() as u32).to_be_bytes(), &block[..]].concat());
    }
    let zstd = zstd::encode_all(records, 1).unwrap();
    let bodies = [
        (0, records.to_vec()),
        (1, gzip.finish().unwrap()),
        (2, snappy(records)),
        (2, xerial),
        (3, lz4.finish().unwrap()),
        (4, zstd),
    ];
    bodies.map(|(codec, body)| seal([&header[..22], &[codec], &header[23..], &body].concat())).into()
}

pub fn batches() -> Vec<Vec<u8>> {
    encodings(&batch(entries()))
}

#[test]
fn every_codec_keeps_nulls_empty_fields_and_duplicate_headers() {
    let value: Vec<u8> = (0..=255).cycle().take(3_000).collect();
    let many = entries().into_iter().chain([Entry { value: Some(&value), ..entries()[0] }; 100]);
    for batch in encodings(&batch(many.clone())) {
        assert_eq!(convert(&batch, 10_000), Ok(Records::from_entries(many.clone())));
    }
    let mut reader = BatchReader::new(batch(entries()).into(), Some("alice".into())).unwrap();
    let signed = entries().map(|entry| Entry { publisher: Some(b"alice"), ..entry });
    assert!(reader.step(&mut 1_000).unwrap().unwrap().entries().eq(signed));
}

#[test]
fn the_library_reads_what_the_writer_writes_across_gaps() {
    let (mut writer, [full, null, _]) = (BatchWriter::default(), entries());
    for (offset, entry) in
        [(4, full), (5, null), (9, Entry::plain(b"")), (10, Entry { event_time_ms: Some(1 << 40), ..null })]
    {
        writer.push(Offset(offset), 77, &entry);
    }
    let batches = RecordBatchDecoder::decode_all(&mut writer.finish()).unwrap();
    let records: Vec<_> = batches.iter().flat_map(|batch| &batch.records).collect();
    let seen: Vec<_> =
        records.iter().map(|record| (record.offset, record.timestamp, record.value.as_deref())).collect();
    assert_eq!(seen, [(4, 900, Some(&b"paid"[..])), (5, 5, None), (9, 77, Some(b"")), (10, 1 << 40, None)]);
    assert_eq!((records[0].key.as_deref(), records[0].headers.len(), batches.len()), (Some(&b"k"[..]), 2, 2));
}

#[test]
fn a_compressed_batch_is_kept_with_a_true_header() {
    let all = encodings(&batch([entries(); 100].concat()));
    assert_eq!(compressed(&all[0], None), None);
    for good in &all[1..] {
        let mut sent = good.clone();
        // An offset and a leader epoch, LogAppendTime and a delete horizon, a false newest time, a producer.
        (sent[7], sent[15], sent[22]) = (9, 9, sent[22] | 0x48);
        sent[35..57].fill(0);
        let kept = compressed(&seal(sent), None).unwrap();
        assert_eq!((kept.format, &kept.bytes[..]), (Format::Kafka, &good[..]));
        assert_eq!(compressed(good, Some("alice")).unwrap().format, Format::Run(Codec::Zstd));
    }
    assert!(encodings(&batch([entries()[1]])).iter().all(|tiny| compressed(tiny, None).is_none()));
}

#[test]
fn a_batch_that_some_consumer_would_misread_is_compressed_again() {
    let plain = batch([entries(); 100].concat());
    let [_, gzip, _, xerial, lz4, zstd] = &encodings(&plain)[..] else { panic!() };
    let [_, empty_gzip, .., empty_zstd] = &encodings(&plain[..61])[..] else { panic!() };
    let linked = lz4_flex::frame::FrameInfo::new().block_mode(lz4_flex::frame::BlockMode::Linked);
    let mut linked = lz4_flex::frame::FrameEncoder::with_frame_info(linked, lz4[..61].to_vec());
    linked.write_all(&plain[61..]).unwrap();
    let unended = &lz4[..lz4.len() - 4];
    let mut odd = vec![
        [gzip, &empty_gzip[61..]].concat(),
        [gzip, &[0; 9][..]].concat(),
        [&encodings(&plain[..100])[3][..], &encodings(&[&plain[..61], &plain[100..]].concat())[3][61..]]
            .concat(),
        [zstd, &empty_zstd[61..]].concat(),
        [&xerial[..72], &[2], &xerial[73..]].concat(),
        [lz4, &b"garbage"[..]].concat(),
        [unended, b"\x01\0\0\0\0\x01\0\0\x80!\0\0\0\0"].concat(),
        unended.to_vec(),
        linked.finish().unwrap(),
    ];
    // The first record starts with a length, attributes and a time delta of one byte each.
    let (header, len, rest) = (&plain[..61], plain[61], &plain[64..]);
    let starts: [&[u8]; 5] = [
        &[len | 0x80, 0, 0, 0],
        &[len, 1, 0],
        &[len + 2, 0, 0x80, 0],
        &[len + 2, 0, 0xff, 0x7f],
        &[len + 8, 0, 0x80, 0x80, 0x80, 0x80, 0x10],
    ];
    odd.extend(starts.map(|start| encodings(&[header, start, rest].concat()).remove(5)));
    // Kafka numbers the records itself, if they all have the offset 0.
    let single = batch([entries()[0]]);
    let unnumbered = [&plain[..61], &single[61..].repeat(300)].concat();
    assert_eq!(convert(&seal(unnumbered.clone()), 99), Ok(Records::from_entries([entries()[0]; 300])));
    odd.push(encodings(&unnumbered).remove(1));
    for (case, sent) in odd.into_iter().enumerate() {
        assert_eq!(compressed(&seal(sent), None).unwrap().format, Format::Run(Codec::Zstd), "case {case}");
    }
}

#[test]
fn a_bad_batch_gets_the_protocols_error() {
    let good = batch(entries());
    let error = |batch: &[u8]| convert(batch, usize::MAX).unwrap_err().code;
    let with = |at: usize, byte: u8| [&good[..at], &[byte], &good[at + 1..]].concat();
    assert_eq!(error(&with(70, 0xee)), ResponseError::CorruptMessage);
    assert_eq!(error(&seal(with(22, 1))), ResponseError::CorruptMessage);
    assert_eq!(error(&seal(with(22, 5))), ResponseError::UnsupportedCompressionType);
    assert_eq!(error(&seal(with(22, 0x10))), ResponseError::TransactionalIdAuthorizationFailed);
    for invalid in [with(16, 1), seal(with(22, 0x20)), seal(with(60, 4)), good.repeat(2), Vec::new()] {
        assert_eq!(error(&invalid), ResponseError::InvalidRecord);
    }
    for batch in batches() {
        assert!((0..batch.len()).all(|len| convert(&batch[..len], usize::MAX).is_err()));
    }
}

#[test]
fn decompression_stops_at_the_limit() {
    let value = vec![0; 1 << 20];
    for bomb in encodings(&batch([Entry::plain(&value); 17])) {
        assert_eq!(convert(&bomb, 1 << 20).unwrap_err().code, ResponseError::MessageTooLarge);
        let mut reader = BatchReader::new(bomb.into(), None).unwrap().with_bytes_max(18 << 20);
        assert_eq!(reader.step(&mut { usize::MAX }).unwrap().unwrap().count(), 17);
    }
    let huge = encodings(&batch([Entry::plain(&vec![0; 16 << 20])])).remove(5);
    let error =
        BatchReader::new(huge.into(), None).unwrap().with_bytes_max(64 << 20).step(&mut { usize::MAX });
    assert_eq!(error.unwrap_err().message, "a record must be smaller than 16 MiB when uncompressed");
}

#[test]
fn any_encoding_converts_to_any_codec_in_steps() {
    let plain = batch([entries(); 2_000].concat());
    let targets = felix_wire::kafka::Codec::NAMED.map(|(codec, _)| Some(codec));
    for (sent, target) in encodings(&plain).iter().flat_map(|sent| targets.map(|target| (sent, target))) {
        let mut reader = BatchReader::new(sent.clone().into(), None).unwrap().with_codec(target).unwrap();
        let records = std::iter::repeat_with(|| reader.step(&mut 10_000).unwrap()).flatten().next().unwrap();
        let kept = reader.compressed(&records, &mut 0).unwrap();
        assert_eq!((kept.format, kept.bytes[22]), (Format::Kafka, target.unwrap() as u8));
        assert_eq!(reader.recoded_len(), (sent[22] != kept.bytes[22]).then_some(kept.bytes.len()));
        assert_eq!(kept.records(6_000, true), Some(records));
        assert_eq!(compressed(&kept.bytes, None), Some(kept), "every client can read it");
    }
}

/// The batch with another body.
fn with_body(plain: &[u8], codec: felix_wire::kafka::Codec, body: &[u8]) -> Vec<u8> {
    seal([&plain[..22], &[codec as u8], &plain[23..61], body].concat())
}

#[test]
fn a_wide_zstd_window_is_accepted_but_never_stored() {
    let with_window = |plain: &[u8], log| {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(log).and_then(|()| encoder.include_checksum(true)).unwrap();
        encoder.write_all(&plain[61..]).unwrap();
        with_body(plain, felix_wire::kafka::Codec::Zstd, &encoder.finish().unwrap())
    };
    let small = batch([entries(); 100].concat());
    for log in [23, 25, 27] {
        let kept = compressed(&with_window(&small, log), None).unwrap();
        // The decoder of earlier releases.
        let (mut decoder, mut read) = (zstd::Decoder::new(&kept.bytes[61..]).unwrap(), Vec::new());
        decoder.window_log_max(23).and_then(|()| decoder.read_to_end(&mut read)).unwrap();
        assert_eq!((kept.format, &read[..]), (Format::Kafka, &small[61..]));
    }
    let large = batch([Entry::plain(&vec![0; 9 << 20])]);
    let formats = [23, 27].map(|log| compressed(&with_window(&large, log), None).unwrap().format);
    assert_eq!(formats, [Format::Kafka, Format::Run(Codec::Zstd)]);
    assert_eq!(convert(&with_window(&small, 28), 99).unwrap_err().code, ResponseError::MessageTooLarge);
}

fn lz4_batch(plain: &[u8], frame: FrameInfo) -> Vec<u8> {
    let mut encoder = FrameEncoder::with_frame_info(frame, Vec::new());
    encoder.write_all(&plain[61..]).unwrap();
    with_body(plain, felix_wire::kafka::Codec::Lz4, &encoder.finish().unwrap())
}

#[test]
fn an_lz4_batch_takes_the_same_memory_whatever_block_size_it_declares() {
    let plain = batch([entries(); 50].concat());
    let held = [BlockSize::Max64KB, BlockSize::Max4MB].map(|size| {
        let sent = lz4_batch(&plain, FrameInfo::new().block_size(size));
        let mut reader = BatchReader::new(sent.into(), None).unwrap();
        // Whatever is zeroed was allocated first.
        crate::fuzz_seeded::capped(8 * plain.len(), || {
            assert!(reader.step(&mut { usize::MAX }).unwrap().is_some())
        });
        reader.held_bytes()
    });
    assert!(held[0] == held[1] && held[1] < 8 * plain.len(), "{held:?}");
}

#[test]
fn every_kind_of_lz4_frame_is_read_and_none_is_kept_that_the_library_refuses() {
    let (zeros, noise) = (
        vec![0; 200_000],
        Vec::from_iter((0..40_000_u32).flat_map(|n| crc32c::crc32c(&n.to_le_bytes()).to_le_bytes())),
    );
    let timed = |value| Entry { value: Some(value), ..entries()[0] };
    let mixed = [&[entries(); 1_000].concat()[..], &[timed(&zeros), timed(&noise), timed(&noise[130_000..])]]
        .concat();
    let frame = |plain: &[u8], options: u8| {
        FrameInfo::new()
            .block_size(if options & 1 == 0 { BlockSize::Max64KB } else { BlockSize::Max4MB })
            .block_mode(if options & 2 == 0 { BlockMode::Independent } else { BlockMode::Linked })
            .block_checksums(options & 4 != 0)
            .content_checksum(options & 8 != 0)
            .content_size((options & 16 != 0).then_some(plain.len() as u64 - 61))
    };
    let (large, small) = (batch(mixed.clone()), batch([entries(); 8].concat()));
    for options in 0..32 {
        let sent = lz4_batch(&large, frame(&large, options));
        assert_eq!(convert(&sent, 10_000), Ok(Records::from_entries(mixed.clone())), "options {options}");
        assert_eq!(compressed(&sent, None).unwrap().format == Format::Kafka, options & 2 == 0);
    }
    for sent in [0, 4, 8, 16].map(|options| lz4_batch(&small, frame(&small, options))) {
        for bit in 8 * 61..8 * sent.len() {
            let mut damaged = sent.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let damaged = seal(damaged);
            if convert(&damaged, usize::MAX).is_ok() && compressed(&damaged, None).is_some() {
                assert!(FrameDecoder::new(&damaged[61..]).read_to_end(&mut Vec::new()).is_ok(), "bit {bit}");
            }
        }
    }
}
