//! How many copies run at a time, and what operators see of them.

use felix_wire::control::{CopyEstimate, ShardStatus};

use super::moves::FIRST;
use super::*;

const GB: u64 = 1_000_000_000;

/// Broker 0 is drained of twelve shards of 100 GB, to a new broker that does not catch up.
fn draining(cores: u16) -> World {
    let mut world = World::uniform(3, 12);
    world.brokers.iter_mut().for_each(|broker| broker.bytes = 100 * GB);
    world.brokers[0].lifecycle = Lifecycle::Draining;
    world.join(|broker| (broker.cores, broker.in_sync) = (cores, false));
    world.run(10);
    world
}

#[test]
fn the_number_of_large_copies_follows_the_cores_unless_an_operator_sets_it() {
    let copies = |world: &World| world.supervisor.rows().filter(|row| row.has_member("3")).count();
    assert_eq!([1, 4].map(|cores| copies(&draining(cores))), [2, 8]);
    let mut world = draining(1);
    world.supervisor.policy.limits.copies = Some(5);
    world.run(2);
    assert_eq!(copies(&world), 5);
}

#[test]
fn a_drain_shows_the_bytes_and_time_left_of_running_and_waiting_copies() {
    let mut world = draining(1);
    let left = |world: &World| world.supervisor.drain_status("0", world.now).copy.unwrap();
    assert_eq!(left(&world).to_string(), "1.2TB left");
    for _ in 0..25 * 4 {
        (world.brokers[3].bytes, world.brokers[3].end) =
            (world.brokers[3].bytes + GB / 4, world.brokers[3].end + 1);
        world.step();
    }
    assert_eq!(left(&world), CopyEstimate::new(1_150 * GB, 2 * GB));
    assert_eq!(left(&world).to_string(), "1.1TB left, about 9m at 2.0GB/s");
    assert_eq!(world.health().copy, Some(left(&world)));
    let each = Vec::from_iter(world.supervisor.moves(world.now).iter().map(|view| view.copy));
    assert_eq!(each, [Some(CopyEstimate::new(75 * GB, GB)); 2]);
    world.run(21);
    assert_eq!(left(&world).seconds_left, None, "the copies have stalled");
}

#[test]
fn a_wiped_replica_shows_its_bytes_left_until_it_votes() {
    let mut world = World::serving(3, 1);
    world.brokers.iter_mut().for_each(|broker| broker.bytes = GB);
    world.brokers[1] = Model { process: 1, replica: 1, in_sync: false, bytes: GB / 4, ..Model::new(2) };
    let left = |world: &mut World| {
        world.run(3);
        let status = ShardStatus::from(world.supervisor.condition(FIRST, world.now).unwrap());
        Vec::from_iter(status.replicas.iter().map(|replica| replica.copy.map(|copy| copy.bytes_left)))
    };
    assert_eq!(left(&mut world), [None, Some(GB / 4 * 3), None]);
    world.brokers[1].in_sync = true;
    assert_eq!((left(&mut world), world.health().copy), (vec![None; 3], None));
}

#[test]
fn a_copy_as_large_as_its_leader_has_bytes_left_while_it_is_behind() {
    let mut world = World::serving(3, 1);
    world.brokers.iter_mut().for_each(|broker| (broker.bytes, broker.end) = (GB, 5_000));
    world.brokers[1] = Model { process: 1, replica: 1, in_sync: false, bytes: GB, ..Model::new(2) };
    let logs = [(FIRST, Logs { start: 4_000, ..Logs::default() })].into();
    let storage =
        Storage { process: RandomId(world.brokers[0].process), at: world.now, logs, ..Storage::default() };
    world.supervisor.report_storage("0", storage);
    let left = [3_000, 4_750, 5_000].map(|end| {
        world.brokers[1].end = end;
        world.run(1);
        world.health().copy.unwrap().bytes_left
    });
    assert_eq!(left, [GB, GB / 4, 0]);
}
