//! Batches that exceed the limits of a log's batch.

use felix_logstore::limits::BATCH_RECORDS_MAX;

use super::fetches::{batches, compress};
use super::records::{batch, fetch, list_offsets, outcome, produce, stored};
use super::*;

const PART: usize = BATCH_RECORDS_MAX as usize;

/// Records of one byte from an idempotent producer.
fn many(count: usize, sequence: usize) -> Bytes {
    batch(&vec![&b"x"[..]; count], Some((7, 0, sequence as i32)))
}

fn end(rig: &mut Rig, client: usize, partition: i32) -> usize {
    rig.call(client, 7, &list_offsets(partition, -1)).topics[0].partitions[0].offset as usize
}

#[test]
fn the_parts_of_a_batch_have_consecutive_offsets_and_are_stored_once() {
    let (count, mut rig) = (2 * PART + 100, Rig::new());
    let (client, large) = (rig.client(ALL), compress(&many(count, 0)));
    rig.send(client, 9, &produce(0, large.clone()));
    rig.send(client, 9, &produce(0, many(1, count)));
    // Another core publishes all the while.
    let mut others = Vec::new();
    while rig.is_silent(client) {
        rig.broker.publish(0, others.len() as u64, None);
        others.push(());
        rig.run(1);
    }
    let [base, next] = [(); 2].map(|()| outcome(&rig.receive(client, 9)).unwrap());
    assert!(next >= base + count as i64, "{base}, {next}");
    for output in std::mem::take(&mut rig.broker.outputs) {
        if let ShardOutput::Published { base: other, .. } = output {
            assert!(!(base..base + count as i64).contains(&other.0.cast_signed()), "{other} after {base}");
        }
    }
    let mut rig = rig.restart();
    let client = rig.client(ALL);
    let before = end(&mut rig, client, 0);
    assert_eq!(stored(&mut rig, client, 0, large), Ok(base));
    assert_eq!(end(&mut rig, client, 0), before);
    let last = base + count as i64 - 1;
    assert_eq!(batches(&rig.call(client, 12, &fetch(&[(0, last)], 0)))[0].0, last as u64);
    let directories = rig.call(client, 4, &DescribeLogDirsRequest::default().with_topics(None));
    let sizes = directories.results[0].topics[0].partitions.iter().map(|partition| partition.partition_size);
    assert!(sizes.sum::<i64>() < 8 * count as i64, "the parts are compressed");
    rig.finish();
}

#[test]
fn a_retry_appends_the_parts_that_a_failure_left_out() {
    let (mut rig, client) = Rig::connected();
    assert_eq!(stored(&mut rig, client, 1, many(PART, 0)), Ok(0));
    assert_eq!(stored(&mut rig, client, 1, many(PART + 1, 0)), Ok(0));
    assert_eq!(
        stored(&mut rig, client, 1, many(PART + 1, PART + 2)),
        Err(ResponseError::OutOfOrderSequenceNumber)
    );
    assert_eq!(end(&mut rig, client, 1), PART + 1);
    // The client would derive wrong offsets from the first if other records lie between the parts.
    assert_eq!(stored(&mut rig, client, 1, many(PART, PART + 1)), Ok(PART as i64 + 1));
    assert!(stored(&mut rig, client, 1, batch(&[b"other"], None)).is_ok());
    let response = rig.call(client, 9, &produce(1, many(PART + 1, PART + 1)));
    let retried = &response.responses[0].partition_responses[0];
    assert_eq!((retried.error_code, retried.base_offset), (0, -1));
    assert_eq!(end(&mut rig, client, 1), 2 * PART + 3);
    rig.finish();
}

#[test]
fn a_core_with_little_memory_converts_no_more_than_16_mib() {
    let (mut rig, value) = (Rig::new(), vec![0; 1 << 20]);
    let (client, large) = (rig.client(ALL), compress(&batch(&[&value[..]; 17], None)));
    assert_eq!(stored(&mut rig, client, 0, large), Err(ResponseError::MessageTooLarge));
    rig.finish();
}
