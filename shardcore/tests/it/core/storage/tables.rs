//! What the passes over a compacted stream read and write.

use felix_control::{Cleanup, CleanupPolicy};
use felix_datapath::cluster::TopicSettings;
use felix_datapath::count::counters::Counter;
use felix_wire::client::{Entry, RecordsBuilder};

use super::*;

const VALUE_BYTES: usize = 100 << 10;
/// They fill twelve segments.
const KEYS: u64 = 120;

/// What compaction has done.
#[derive(Debug)]
struct Work {
    read_bytes: u64,
    written_bytes: u64,
}

fn table() -> TestBroker {
    let mut broker = TestBroker::leading(Fsync::OnCommit, 0);
    let cleanup = Cleanup {
        policy: CleanupPolicy::Compact,
        tombstone_retention_ms: Some(60_000),
        max_lag_ms: Some(1_000),
        ..Cleanup::default()
    };
    let route = broker.route(Owner::Here { core: CoreId(0), generation: Generation(1) });
    let mut routes = Routes::new(2, [route], [Arc::from("t")]);
    routes.cluster.topics.insert(SHARD.stream, TopicSettings { cleanup, ..TopicSettings::default() });
    broker.cores[0].handle_admin(broker.now, ToCore::Routes(Arc::new(routes)));
    broker
}

/// Publishes a record for each key, and lets compaction finish.
fn update(broker: &mut TestBroker, keys: impl IntoIterator<Item = u64>, value: Option<&[u8]>) -> Work {
    for key in keys {
        let mut records = RecordsBuilder::default();
        records.push_entry(&Entry { key: Some(&key.to_be_bytes()), value, ..Entry::plain(b"") });
        broker.send(0, Job::new(JobToken(key), records.finish_annotated(), None));
        broker.run(Duration::from_millis(5));
    }
    assert!(broker.settled().iter().all(|(_, offset)| offset.is_some()));
    wait(broker, 20)
}

fn wait(broker: &mut TestBroker, seconds: u64) -> Work {
    let counts = |broker: &TestBroker| {
        [Counter::LogReadBytes, Counter::LogCompactedBytes].map(|counter| broker.cores[0].count(counter))
    };
    let before = counts(broker);
    for _ in 0..seconds {
        broker.unix_ms += 1_000;
        broker.run(Duration::from_secs(1));
    }
    let after = counts(broker);
    assert_eq!(broker.cores[0].count(Counter::LogsCompacting), 0);
    Work { read_bytes: after[0] - before[0], written_bytes: after[1] - before[1] }
}

fn removed(broker: &TestBroker) -> u64 {
    let logs = broker.cores[0].hosts().logs().expect("there is a disk");
    let key = broker.log_key(LogRole::Records);
    logs.find(key).and_then(|at| logs.log(at)).expect("it is open").removed_from(Offset(0))
}

#[test]
fn a_pass_reads_the_compacted_part_once_and_rewrites_only_segments_that_lose_a_record() {
    let (mut broker, value) = (table(), vec![7; VALUE_BYTES]);
    update(&mut broker, 0..KEYS, Some(&value));
    let written_bytes = broker.cores[0].count(Counter::LogCompactedBytes);
    assert!(written_bytes < 5 * MIB && removed(&broker) == 0, "{written_bytes}");

    let work = update(&mut broker, [KEYS / 2], Some(&value));
    assert_eq!(removed(&broker), 1);
    assert!(work.written_bytes < 3 * MIB, "{work:?}");
    assert!((10 * MIB..20 * MIB).contains(&work.read_bytes), "{work:?}");
}

#[test]
fn a_tombstone_expires_from_a_segment_that_earlier_passes_left_alone() {
    let (mut broker, value) = (table(), vec![7; VALUE_BYTES]);
    update(&mut broker, [KEYS], None);
    update(&mut broker, 0..KEYS, Some(&value));
    assert_eq!(removed(&broker), 0);
    wait(&mut broker, 120);
    assert_eq!(removed(&broker), 1);
}
