//! Fetches of compressed batches, and long polls that stand between fetches.

use felix_wire::compression::{Codec, Compressed};

use super::records::{batch, fetch, offsets, stored, with_checksum};
use super::*;

const PLAIN: u8 = 0;
const ZSTD: u8 = 4;

/// 100 records under zstd.
pub fn compressed_batch() -> Bytes {
    compress(&batch(&[&[7; 50][..]; 100], None))
}

/// The same batch under zstd.
pub fn compress(plain: &[u8]) -> Bytes {
    let mut batch = [&plain[..61], &Compressed::new(Codec::Zstd, &plain[61..]).unwrap().bytes].concat();
    batch[22] = ZSTD;
    let len = batch.len() as u32 - 12;
    batch[8..12].copy_from_slice(&len.to_be_bytes());
    with_checksum(batch)
}

/// The first offset of each batch of the first partition, and the bytes after its length. Verifies the checksums.
pub fn split_batches(response: &FetchResponse) -> Vec<(u64, Bytes)> {
    let mut rest = response.responses[0].partitions[0].records.clone().unwrap();
    let next = || {
        let base = rest.try_get_u64().ok()?;
        let len = rest.get_u32() as usize;
        let batch = rest.split_to(len);
        assert_eq!((&batch[5..]).get_u32(), felix_logstore::checksum::extend(0, &batch[9..]));
        Some((base, batch))
    };
    std::iter::from_fn(next).collect()
}

/// The first offset, the codec and the record count of each batch of the first partition.
pub fn batches(response: &FetchResponse) -> Vec<(u64, u8, u32)> {
    split_batches(response).iter().map(|(base, batch)| (*base, batch[10], (&batch[45..]).get_u32())).collect()
}

fn trim(rig: &mut Rig, client: usize, before: i64) {
    let partition = delete_records_request::DeleteRecordsPartition::default().with_offset(before);
    let topic = delete_records_request::DeleteRecordsTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![partition]);
    let request = DeleteRecordsRequest::default().with_topics(vec![topic]).with_timeout_ms(5_000);
    assert_eq!(rig.call(client, 2, &request).topics[0].partitions[0].low_watermark, before);
}

#[test]
fn a_compressed_batch_is_fetched_whole_if_it_fits_and_the_client_may_have_it() {
    for uses_ring in [false, true] {
        let (mut rig, client) = Rig::connected();
        if uses_ring {
            rig.call(client, 12, &fetch(&[(0, 0)], 0));
        }
        for sent in [batch(&[b"a"], None), compressed_batch(), compressed_batch()] {
            stored(&mut rig, client, 0, sent).unwrap();
        }
        let read = |rig: &mut Rig, version, from, bytes_max| {
            // One read of the log may return only some of the batches.
            let request = fetch(&[(0, from)], 0).with_min_bytes(bytes_max).with_max_bytes(bytes_max);
            batches(&rig.call(client, version, &request))
        };
        let [plain, first, second] = [(0, PLAIN, 1), (1, ZSTD, 100), (101, ZSTD, 100)];
        for (library, expected) in [("kafkajs", &[(50, PLAIN, 151)][..]), ("librdkafka", &[first, second])] {
            rig.call(client, 3, &ApiVersionsRequest::default().with_client_software_name(name(library)));
            assert_eq!(read(&mut rig, 12, 50, 50_000), expected, "{library}");
        }
        assert_eq!(read(&mut rig, 12, 0, 50_000), [plain, first, second], "ring: {uses_ring}");
        assert_eq!(read(&mut rig, 10, 50, 50_000), [first, second]);
        assert_eq!(read(&mut rig, 9, 50, 50_000), [(50, PLAIN, 151)]);
        assert_eq!(read(&mut rig, 12, 0, compressed_batch().len() as i32), [plain]);
        assert_eq!(read(&mut rig, 12, 1, 10), [first]);
        trim(&mut rig, client, 50);
        assert_eq!(read(&mut rig, 12, 60, 50_000), [(60, PLAIN, 41), second]);
        rig.finish();
    }
}

#[test]
fn a_lone_record_costs_three_shard_requests_however_many_partitions_are_idle() {
    let mut rig = Rig::new();
    (rig.incarnation, rig.partitions) = (2, 40);
    rig.route(Vec::new());
    let (reader, writer) = (rig.client(ALL), rig.client(ALL));
    let request = |from| {
        fetch(
            &Vec::from_iter((0..40).map(|partition| (partition, if partition == 0 { from } else { 0 }))),
            500,
        )
    };
    for offset in 0..20 {
        let before = rig.shard_requests;
        rig.send(reader, 12, &request(offset));
        rig.run(if offset % 2 == 0 { 0 } else { 10 });
        stored(&mut rig, writer, 0, batch(&[b"a"], None)).unwrap();
        assert_eq!(offsets(&rig.receive(reader, 12)).concat(), [offset]);
        let requests = rig.shard_requests - before;
        assert!(offset == 0 || (2..=3).contains(&requests), "{requests} for offset {offset}");
    }
    rig.call(reader, 12, &request(20));
    let before = rig.shard_requests;
    assert_eq!(offsets(&rig.call(reader, 12, &request(20))).concat(), [0; 0]);
    assert_eq!(rig.shard_requests, before, "an empty fetch sends nothing");
    rig.finish();
}

#[test]
fn a_standing_poll_hides_no_record_seek_or_error_and_ends_when_its_client_stops_fetching() {
    let mut rig = Rig::new();
    let (reader, writer) = (rig.client(ALL), rig.client(ALL));
    let read = |rig: &mut Rig, from: &[(i32, i64)]| rig.call(reader, 12, &fetch(from, 50));
    let calls =
        |rig: &Rig| rig.broker.cores[1].held(true).iter().find(|held| held.0 == "kafka calls").unwrap().1;
    assert_eq!(offsets(&read(&mut rig, &[(0, 0), (1, 0)])), [[0; 0]; 2]);
    assert_eq!(calls(&rig), 2);
    stored(&mut rig, writer, 0, batch(&[b"a"], None)).unwrap();
    assert_eq!(offsets(&read(&mut rig, &[(1, 0), (0, 0)])), [vec![], vec![0]]);
    assert_eq!(offsets(&read(&mut rig, &[(0, 1)])), [[0; 0]]);
    assert_eq!(calls(&rig), 1);
    assert_eq!(offsets(&read(&mut rig, &[(0, 0)])), [[0]]);

    read(&mut rig, &[(0, 1)]);
    trim(&mut rig, writer, 1);
    for _ in 0..10 {
        rig.run(1_000);
        read(&mut rig, &[(0, 1)]);
    }
    let idle = &read(&mut rig, &[(0, 1)]).responses[0].partitions[0];
    assert_eq!((idle.log_start_offset, idle.high_watermark), (1, 1));
    rig.run(11_000);
    assert_eq!(calls(&rig), 0);

    read(&mut rig, &[(0, 1)]);
    rig.incarnation += 1;
    rig.route(Vec::new());
    let recreated = &read(&mut rig, &[(0, 1)]).responses[0].partitions[0];
    assert_eq!(recreated.error_code, ResponseError::OffsetOutOfRange.code());
    rig.finish();
}

#[test]
fn a_retry_is_stored_once_although_its_first_copy_was_deleted() {
    let (mut rig, client) = Rig::connected();
    let send = |rig: &mut Rig, sequence| stored(rig, client, 0, batch(&[b"a"], Some((7, 0, sequence))));
    for deleted in 1..=2 {
        assert_eq!([0, 1].map(|sequence| send(&mut rig, sequence)), [Ok(0), Ok(1)]);
        trim(&mut rig, client, deleted);
    }
    assert_eq!([0, 1, 2].map(|sequence| send(&mut rig, sequence)), [Ok(0), Ok(1), Ok(2)]);
}

#[test]
fn a_fetch_that_a_frozen_broker_has_delayed_gets_an_error_that_consumers_retry() {
    let (mut rig, client) = Rig::connected();
    rig.send(client, 12, &fetch(&[(0, 0)], 500));
    // The request starts, but its probe has not reached the other core.
    rig.run(1);
    rig.broker.now += Duration::from_millis(11_500);
    let response: FetchResponse = rig.receive(client, 12);
    assert_eq!(response.responses[0].partitions[0].error_code, ResponseError::NotLeaderOrFollower.code());
    rig.finish();
}
