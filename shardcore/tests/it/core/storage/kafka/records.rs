//! Produce, Fetch and ListOffsets.

use felix_datapath::count::counters::Counter;
use felix_wire::client::Entry;
use felix_wire::kafka::BatchWriter;
use kafka_protocol::records::RecordBatchDecoder;

use super::*;

/// A batch whose records have the timestamps 10, 11 and so on. `producer` is an id, an epoch and a sequence.
pub fn batch(values: &[&[u8]], producer: Option<(i64, i16, i32)>) -> Bytes {
    let mut writer = BatchWriter::default();
    for (offset, value) in (0..).zip(values) {
        writer.push(Offset(offset), 10 + offset, &Entry::plain(value));
    }
    let mut batch = writer.finish().to_vec();
    if let Some((id, epoch, sequence)) = producer {
        batch[43..57].copy_from_slice(
            &[&id.to_be_bytes()[..], &epoch.to_be_bytes(), &sequence.to_be_bytes()].concat(),
        );
    }
    with_checksum(batch)
}

/// Corrects the checksum of a batch that was edited.
pub fn with_checksum(mut batch: Vec<u8>) -> Bytes {
    let checksum = felix_logstore::checksum::extend(0, &batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    batch.into()
}

pub fn produce(partition: i32, batch: Bytes) -> ProduceRequest {
    let data =
        produce_request::PartitionProduceData::default().with_index(partition).with_records(Some(batch));
    let topic =
        produce_request::TopicProduceData::default().with_name(name("t")).with_partition_data(vec![data]);
    ProduceRequest::default().with_acks(-1).with_topic_data(vec![topic])
}

pub fn fetch(offsets: &[(i32, i64)], wait_ms: i32) -> FetchRequest {
    let partition = |&(index, offset): &(i32, i64)| {
        fetch_request::FetchPartition::default()
            .with_partition(index)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(4 << 20)
    };
    let topic = fetch_request::FetchTopic::default()
        .with_topic(name("t"))
        .with_partitions(offsets.iter().map(partition).collect());
    FetchRequest::default().with_max_wait_ms(wait_ms).with_min_bytes(1).with_topics(vec![topic])
}

pub fn list_offsets(partition: i32, timestamp: i64) -> ListOffsetsRequest {
    let partition = list_offsets_request::ListOffsetsPartition::default()
        .with_partition_index(partition)
        .with_timestamp(timestamp);
    let topic = list_offsets_request::ListOffsetsTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![partition]);
    ListOffsetsRequest::default().with_topics(vec![topic])
}

pub fn outcome(response: &ProduceResponse) -> Result<i64, ResponseError> {
    let partition = &response.responses[0].partition_responses[0];
    assert_eq!(partition.base_offset == -1, partition.error_code != 0);
    ResponseError::try_from_code(partition.error_code).map_or(Ok(partition.base_offset), Err)
}

pub fn stored(rig: &mut Rig, client: usize, partition: i32, batch: Bytes) -> Result<i64, ResponseError> {
    outcome(&rig.call(client, 9, &produce(partition, batch)))
}

/// The offsets of the records of each partition.
pub fn offsets(response: &FetchResponse) -> Vec<Vec<i64>> {
    let offsets = |partition: &fetch_response::PartitionData| {
        assert_eq!(partition.error_code, 0);
        let batches = RecordBatchDecoder::decode_all(&mut partition.records.clone().unwrap()).unwrap();
        batches.iter().flat_map(|batch| &batch.records).map(|record| record.offset).collect()
    };
    response.responses[0].partitions.iter().map(offsets).collect()
}

#[test]
fn a_retry_gets_its_original_offset_even_after_a_crash() {
    let (mut rig, client) = Rig::connected();
    let pair = |epoch, sequence| batch(&[b"a", b"b"], Some((7, epoch, sequence)));
    assert_eq!(stored(&mut rig, client, 0, pair(0, 2)), Err(ResponseError::NotLeaderOrFollower));
    for sequence in [0, 2, 0, 6, 4] {
        rig.send(client, 9, &produce(0, pair(0, sequence)));
    }
    let outcomes = [(); 5].map(|()| outcome(&rig.receive(client, 9)));
    assert_eq!(outcomes, [Ok(0), Ok(2), Ok(0), Err(ResponseError::OutOfOrderSequenceNumber), Ok(4)]);
    let mut rig = rig.restart();
    let client = rig.client(ALL);
    assert_eq!(stored(&mut rig, client, 0, pair(0, 2)), Ok(2));
    assert_eq!(stored(&mut rig, client, 0, pair(1, 6)), Err(ResponseError::OutOfOrderSequenceNumber));
    let next = stored(&mut rig, client, 0, pair(1, 0)).unwrap();
    assert_eq!(stored(&mut rig, client, 0, pair(0, 6)), Err(ResponseError::InvalidProducerEpoch));
    let mut read = Vec::new();
    while read.len() < 8 {
        let from = read.last().map_or(0, |last| last + 1);
        read.append(&mut offsets(&rig.call(client, 12, &fetch(&[(0, from)], 0)))[0]);
    }
    assert_eq!(read, [0, 1, 2, 3, 4, 5, next, next + 1]);
    let found = |timestamp| rig.call(client, 7, &list_offsets(0, timestamp)).topics[0].partitions[0].offset;
    assert_eq!([-2, -1, -3, 11, 12].map(found), [0, next + 2, 1, 1, -1]);
    rig.finish();
}

#[test]
fn a_producer_continues_in_a_recreated_topic_from_its_oldest_unacknowledged_batch() {
    let (mut rig, client) = Rig::connected();
    let send = |rig: &mut Rig, sequence| stored(rig, client, 0, batch(&[b"a"], Some((7, 0, sequence))));
    assert_eq!([0, 1].map(|sequence| send(&mut rig, sequence)), [Ok(0), Ok(1)]);
    rig.incarnation += 1;
    rig.route(Vec::new());
    let retry = Err(ResponseError::NotLeaderOrFollower);
    assert_eq!(
        [3, 4, 2, 3, 4, 2, 3, 4].map(|sequence| send(&mut rig, sequence)),
        [retry, retry, retry, retry, retry, Ok(0), Ok(1), Ok(2)]
    );
}

#[test]
fn unacknowledged_records_are_stored_after_their_client_has_left_and_a_failure_closes_the_connection() {
    let mut rig = Rig::new();
    let (client, reader, denied) = (rig.client(ALL), rig.client(ALL), rig.client(&["stream.subscribe"]));
    let request = produce(0, batch(&[&[0; 3_000]], None)).with_acks(0);
    (0..50).for_each(|_| rig.send(client, 9, &request));
    rig.hang_up(client);
    rig.send(denied, 9, &request);
    rig.run(100);
    assert!(rig.pipes.all[denied].closed && rig.pipes.all[client].received.is_empty());
    assert_eq!(rig.call(reader, 7, &list_offsets(0, -1)).topics[0].partitions[0].offset, 50);
    rig.finish();
}

#[test]
fn a_long_poll_ends_with_enough_records_or_at_its_deadline() {
    let mut rig = Rig::new();
    let (reader, writer, leaver) = (rig.client(ALL), rig.client(ALL), rig.client(ALL));
    rig.send(reader, 12, &fetch(&[(0, 0), (1, 0)], 20_000).with_min_bytes(1_500));
    rig.send(leaver, 12, &fetch(&[(0, 0), (1, 0)], 20_000));
    rig.run(1_000);
    rig.hang_up(leaver);
    for partition in [0, 1] {
        rig.run(100);
        assert!(rig.is_silent(reader));
        stored(&mut rig, writer, partition, batch(&[&[0; 1_000]], None)).unwrap();
    }
    assert_eq!(offsets(&rig.receive(reader, 12)), [[0], [0]]);
    rig.send(reader, 12, &fetch(&[(0, 1)], 500));
    rig.run(490);
    assert!(rig.is_silent(reader));
    let empty: FetchResponse = rig.receive(reader, 12);
    assert_eq!((offsets(&empty), empty.responses[0].partitions[0].high_watermark), (vec![vec![]], 1));
    let beyond = rig.call(reader, 12, &fetch(&[(0, 2)], 20_000));
    assert_eq!(beyond.responses[0].partitions[0].error_code, ResponseError::OffsetOutOfRange.code());
    rig.finish();
}

#[test]
fn a_record_above_the_limits_is_returned_and_no_partition_starves() {
    let (mut rig, client) = Rig::connected();
    for partition in [0, 1] {
        stored(&mut rig, client, partition, batch(&[&[0; 9_000], &[0; 9_000]], None)).unwrap();
    }
    let request = fetch(&[(0, 0), (1, 0)], 0).with_max_bytes(5_000);
    let seen: std::collections::BTreeSet<_> =
        (0..30).map(|_| offsets(&rig.call(client, 12, &request))).collect();
    assert_eq!(Vec::from_iter(seen), [[vec![], vec![0]], [vec![0], vec![]]]);
    rig.finish();
}

#[test]
fn pipelined_requests_are_read_in_one_turn() {
    let (mut rig, client) = Rig::connected();
    (0..5).for_each(|_| rig.send(client, 9, &produce(1, batch(&[&[0; 20_000]], None))));
    rig.run(1);
    assert!(rig.pipes.all[client].sent.is_empty());
    (0..5).for_each(|offset| assert_eq!(outcome(&rig.receive(client, 9)), Ok(offset)));
    rig.finish();
}

#[test]
fn clients_that_hold_memory_without_progress_are_closed_when_others_need_it() {
    let mut rig = Rig::new();
    let (client, large) = (rig.client(ALL), batch(&[&[0; 400_000]], None));
    (0..8).for_each(|_| assert!(stored(&mut rig, client, 0, large.clone()).is_ok()));
    let hogs: Vec<usize> = (0..20).map(|_| rig.client(ALL)).collect();
    for &hog in &hogs {
        rig.pipes.all[hog].stalled = true;
        match hog % 2 {
            0 => (0..100).for_each(|_| rig.send(hog, 12, &fetch(&[(0, 0)], 0))),
            _ => rig.send_bytes(hog, &[0, 0x30, 0, 0, 0, 0]),
        }
    }
    rig.run(1_000);
    let held =
        rig.broker.cores[1].held(true).into_iter().find(|(name, _)| *name == "kafka buffers").unwrap().1;
    assert!((4 * MIB..12 * MIB).contains(&held), "{held}");
    assert_eq!(rig.call(client, 3, &ApiVersionsRequest::default()).error_code, 0);
    rig.send(client, 9, &produce(0, large));
    (0..60).for_each(|_| rig.run(1_000));
    assert_eq!(outcome(&rig.receive(client, 9)), Ok(8));
    assert!(rig.broker.cores[1].count(Counter::KafkaClosed) > 0);
    rig.finish();
}

#[test]
fn a_request_far_above_the_memory_budget_is_stored_while_others_continue() {
    let mut rig = Rig::new();
    let (client, other) = (rig.client(ALL), rig.client(ALL));
    let mut request = produce(0, batch(&[&[0; 400_000]], None));
    let batches = &mut request.topic_data[0].partition_data;
    *batches = vec![batches[0].clone(); 24];
    batches[22].records = Some(vec![0; 17 << 20].into());
    for (offset, part) in (0..).zip(frame(9, &request).chunks(3 << 20)) {
        rig.send_bytes(client, part);
        assert_eq!(stored(&mut rig, other, 1, batch(&[&[0; 20_000]], None)), Ok(offset));
        let held = rig.broker.cores[1].held(true);
        assert!(held.iter().all(|(_, bytes)| *bytes < 5 * MIB), "{held:?}");
    }
    let results = &rig.receive::<ProduceResponse>(client, 9).responses[0].partition_responses;
    assert!(results.iter().map(|result| result.base_offset).eq((0..22).chain([-1, 22])), "{results:?}");
    assert_eq!(results[22].error_code, ResponseError::MessageTooLarge.code());
    let directories = rig.call(client, 4, &DescribeLogDirsRequest::default().with_topics(None));
    let first =
        directories.results[0].topics[0].partitions.iter().find(|partition| partition.partition_index == 0);
    assert!((9_200_000..9_400_000).contains(&first.unwrap().partition_size), "{first:?}");
    rig.finish();
}

#[test]
fn a_produce_behind_a_fetch_is_stored_although_the_client_hangs_up() {
    let mut rig = Rig::new();
    let (leaver, client) = (rig.client(ALL), rig.client(ALL));
    rig.send(leaver, 12, &fetch(&[(0, 0)], 500));
    rig.send(leaver, 9, &produce(1, batch(&[b"a"], None)).with_acks(0));
    rig.hang_up(leaver);
    rig.run(1_000);
    assert_eq!(stored(&mut rig, client, 1, batch(&[b"b"], None)), Ok(1));
    rig.finish();
}
