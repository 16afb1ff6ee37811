//! How many copies run at a time, and what operators see of them.

use felix_control::{CopyEstimate, ShardStatus};

use super::moves::FIRST;
use super::*;

const GB: u64 = 1_000_000_000;

/// Broker 0 is drained of twelve shards of 100 GB, to a new broker that does not catch up.
fn draining(cores: u16) -> TestCluster {
    let mut cluster = TestCluster::uniform(3, 12);
    cluster.brokers.iter_mut().for_each(|broker| broker.bytes = 100 * GB);
    cluster.brokers[0].lifecycle = Lifecycle::Draining;
    cluster.join(|broker| (broker.cores, broker.in_sync) = (cores, false));
    cluster.run(10);
    cluster
}

#[test]
fn the_number_of_large_copies_follows_the_cores_unless_an_operator_sets_it() {
    let copies = |cluster: &TestCluster| cluster.supervisor.rows().filter(|row| row.has_member("3")).count();
    assert_eq!([1, 4].map(|cores| copies(&draining(cores))), [2, 8]);
    let mut cluster = draining(1);
    cluster.supervisor.policy.limits.copies = Some(5);
    cluster.run(2);
    assert_eq!(copies(&cluster), 5);
}

#[test]
fn a_drain_shows_the_bytes_and_time_left_of_running_and_waiting_copies() {
    let mut cluster = draining(1);
    let left = |cluster: &TestCluster| cluster.supervisor.drain_status("0", cluster.now).copy.unwrap();
    assert_eq!(left(&cluster).to_string(), "1.2TB left");
    for _ in 0..25 * 4 {
        (cluster.brokers[3].bytes, cluster.brokers[3].end) =
            (cluster.brokers[3].bytes + GB / 4, cluster.brokers[3].end + 1);
        cluster.step();
    }
    assert_eq!(left(&cluster), CopyEstimate::new(1_150 * GB, 2 * GB));
    assert_eq!(left(&cluster).to_string(), "1.1TB left, about 9m at 2.0GB/s");
    assert_eq!(cluster.health().copy, Some(left(&cluster)));
    let each = Vec::from_iter(cluster.supervisor.moves(cluster.now).iter().map(|view| view.copy));
    assert_eq!(each, [Some(CopyEstimate::new(75 * GB, GB)); 2]);
    cluster.run(21);
    assert_eq!(left(&cluster).seconds_left, None, "the copies have stalled");
}

#[test]
fn a_wiped_replica_shows_its_bytes_left_until_it_votes() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers.iter_mut().for_each(|broker| broker.bytes = GB);
    cluster.brokers[1] = Model { process: 1, replica: 1, in_sync: false, bytes: GB / 4, ..Model::new(2) };
    let left = |cluster: &mut TestCluster| {
        cluster.run(3);
        let status = ShardStatus::from(cluster.supervisor.condition(FIRST, cluster.now).unwrap());
        Vec::from_iter(status.replicas.iter().map(|replica| replica.copy.map(|copy| copy.bytes_left)))
    };
    assert_eq!(left(&mut cluster), [None, Some(GB / 4 * 3), None]);
    cluster.brokers[1].in_sync = true;
    assert_eq!((left(&mut cluster), cluster.health().copy), (vec![None; 3], None));
}

#[test]
fn a_copy_as_large_as_its_leader_has_bytes_left_while_it_is_behind() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers.iter_mut().for_each(|broker| (broker.bytes, broker.end) = (GB, 5_000));
    cluster.brokers[1] = Model { process: 1, replica: 1, in_sync: false, bytes: GB, ..Model::new(2) };
    let logs = [(FIRST, Logs { start: 4_000, ..Logs::default() })].into();
    cluster.report_storage(0, Storage { logs, ..Storage::default() });
    let left = [3_000, 4_750, 5_000].map(|end| {
        cluster.brokers[1].end = end;
        cluster.run(1);
        cluster.health().copy.unwrap().bytes_left
    });
    assert_eq!(left, [GB, GB / 4, 0]);
}
