//! The order of a producer without idempotence, while its shard is busy or unavailable.

use felix_datapath::growth::RouteGrowth;
use felix_wire::routing::{Growth, GrowthState};
use kafka_protocol::records::RecordBatchDecoder;

use super::records::{batch, fetch, list_offsets, outcome, produce, stored};
use super::*;

/// Pipelines idempotent batches. Like librdkafka, it resends failed batches behind those that are already in flight.
struct Producer {
    client: usize,
    partition: i32,
    record_bytes: usize,
    in_flight: VecDeque<u8>,
}

impl Producer {
    fn new(rig: &mut Rig, partition: i32, record_bytes: usize) -> Producer {
        Producer { client: rig.client(ALL), partition, record_bytes, in_flight: VecDeque::new() }
    }

    fn send(&mut self, rig: &mut Rig, numbers: impl IntoIterator<Item = u8>) {
        for number in numbers {
            let request = produce(self.partition, batch(&[&vec![number; self.record_bytes]], None));
            rig.send(self.client, 9, &request.with_timeout_ms(30_000));
            self.in_flight.push_back(number);
        }
    }

    /// Waits until every batch is acknowledged, and returns how many it resent.
    fn flush(&mut self, rig: &mut Rig) -> usize {
        let (mut failed, mut resent) = (Vec::new(), 0);
        for _ in 0..3_000 {
            rig.run(20);
            while !rig.pipes.all[self.client].received.is_empty() {
                let is_acked = outcome(&rig.receive(self.client, 9)).is_ok();
                failed.extend(self.in_flight.pop_front().filter(|_| !is_acked));
            }
            if rig.pipes.all[self.client].closed {
                failed.extend(self.in_flight.drain(..));
                self.client = rig.client(ALL);
            }
            failed.sort_unstable();
            resent += failed.len();
            self.send(rig, failed.drain(..));
            if self.in_flight.is_empty() {
                return resent;
            }
        }
        panic!("unacknowledged: {:?}", self.in_flight);
    }

    /// The numbers in its partition.
    fn log(&self, rig: &mut Rig) -> Vec<u8> {
        let end = rig.call(self.client, 7, &list_offsets(self.partition, -1)).topics[0].partitions[0].offset;
        let (mut numbers, mut next) = (Vec::new(), 0);
        while next < end {
            let mut response = rig.call(self.client, 12, &fetch(&[(self.partition, next)], 100));
            let mut bytes = response.responses[0].partitions[0].records.take().unwrap();
            for record in RecordBatchDecoder::decode_all(&mut bytes)
                .unwrap()
                .into_iter()
                .flat_map(|batch| batch.records)
            {
                numbers.push(record.value.unwrap()[0]);
                next = record.offset + 1;
            }
        }
        numbers
    }
}

fn stall_disk(rig: &mut Rig, seconds: u64) {
    let stall = Duration::from_secs(seconds);
    rig.broker.inject(OpKind::Write, Fault::Stall(stall));
    rig.run(100);
    rig.broker.disk.choose_faults(|_| None);
}

/// Makes partition 1 a new shard that still waits for partition 0.
fn grow(route: &mut StreamRoute) {
    let step = Growth { from: 1, state: GrowthState::Switching, boundaries: Vec::new() };
    route.growth = Some(RouteGrowth { routed: 2, steps: Arc::new([step]) });
}

fn lose_leaders(route: &mut StreamRoute) {
    route.owners.fill(Owner::Nobody { reason: "moving" });
}

#[test]
fn batches_wait_for_a_growing_topic_and_leave_memory_for_other_partitions() {
    let mut rig = Rig::new();
    let (mut producer, other) = (Producer::new(&mut rig, 1, 400_000), rig.client(ALL));
    rig.reroute(grow);
    producer.send(&mut rig, 0..20);
    rig.run(10_000);
    assert_eq!(stored(&mut rig, other, 0, batch(&[&[0; 100_000]], None)), Ok(0));
    rig.reroute(|_| {});
    assert_eq!(producer.flush(&mut rig), 0);
    assert_eq!(producer.log(&mut rig), Vec::from_iter(0..20));
    rig.finish();
}

#[test]
fn no_batch_overtakes_one_that_timed_out_or_found_no_leader() {
    for obstacle in [grow, lose_leaders] {
        let mut rig = Rig::new();
        let mut producer = Producer::new(&mut rig, 1, 10);
        rig.reroute(obstacle);
        producer.send(&mut rig, 0..2);
        rig.run(29_500);
        producer.send(&mut rig, 2..4);
        rig.run(1_000);
        rig.reroute(|_| {});
        producer.send(&mut rig, 4..40);
        assert!(producer.flush(&mut rig) > 0);
        assert_eq!(producer.log(&mut rig), Vec::from_iter(0..40));
        rig.finish();
    }
}

#[test]
fn the_newest_batch_ends_up_last_after_a_stall_that_outlasts_the_timeout() {
    let mut rig = Rig::new();
    let mut producer = Producer::new(&mut rig, 0, 10);
    producer.send(&mut rig, [0]);
    producer.flush(&mut rig);
    producer.send(&mut rig, [1]);
    stall_disk(&mut rig, 35);
    rig.run(20_000);
    producer.send(&mut rig, [2]);
    rig.run(20_000);
    producer.flush(&mut rig);
    assert_eq!(producer.log(&mut rig), [0, 1, 2, 1, 2]);
    rig.finish();
}

#[test]
fn a_lone_retry_and_a_leader_that_returns_later_keep_the_connection() {
    let (mut rig, client) = Rig::connected();
    rig.reroute(lose_leaders);
    for partition in [0, 1] {
        let refused = stored(&mut rig, client, partition, batch(&[b"a"], None));
        assert_eq!(refused, Err(ResponseError::NotLeaderOrFollower));
    }
    rig.reroute(|_| {});
    assert_eq!(stored(&mut rig, client, 0, batch(&[b"a"], None)), Ok(0));
    rig.run(10_000);
    assert_eq!(stored(&mut rig, client, 1, batch(&[b"b"], None)), Ok(0));
    rig.finish();
}

#[test]
fn a_storage_error_spares_other_partitions_and_keeps_the_order() {
    let mut rig = Rig::new();
    let mut producer = Producer::new(&mut rig, 1, 10);
    rig.reroute(|route| route.owners[1] = Owner::NoLog { why: "its volume is missing".into() });
    let (client, failure) = (producer.client, Err(ResponseError::KafkaStorageError));
    assert_eq!(stored(&mut rig, client, 1, batch(&[&[0]], None)), failure);
    rig.reroute(|_| {});
    assert_eq!(stored(&mut rig, client, 1, batch(&[&[1]], None)), failure);
    assert_eq!(stored(&mut rig, client, 0, batch(&[b"a"], None)), Ok(0));
    producer.send(&mut rig, 0..3);
    producer.flush(&mut rig);
    assert_eq!(producer.log(&mut rig), [0, 1, 2]);
    rig.finish();
}
