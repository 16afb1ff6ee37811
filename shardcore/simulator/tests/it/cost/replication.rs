//! Counts what three replicas add to a record that has its own batch: bytes between brokers, and instructions.
//! Scope: tests. Not here: how instructions are counted (`instructions`).

use felix_runtime::sim::Faults;

use super::*;

/// Three brokers of one core, and an idempotent publisher for each shard. Records have 266 bytes on average, like a value
/// of 256 bytes with a key of 5.
fn replicated(shards: u32, pace: Duration) -> Plan {
    let publisher = |shard| PublisherPlan {
        only: Some(shard),
        payload_max: 493,
        idempotent: true,
        pace,
        depth: 4,
        ..PublisherPlan::plain(u32::MAX)
    };
    let mut plan = Plan { brokers: 3, shards: vec![shards], faults: Faults::none(MS / 10), ..plan(1, true) };
    plan.clients[0].publishers = (0..shards).map(publisher).collect();
    let storage = plan.storage.as_mut().unwrap();
    (storage.segment_bytes_first, storage.segment_bytes_max) = (256 << 10, 256 << 10);
    storage.idempotent = vec![vec![true; shards as usize]];
    plan
}

fn total(world: &World, counter: Counter) -> u64 {
    world.scenarios[0].brokers.iter().map(|broker| broker.count(counter)).sum()
}

/// Runs until every publisher has found its leader, and returns when that was.
fn settle(world: &mut World) -> Tick {
    let mut at = Tick::ZERO;
    let has_begun = |world: &World| {
        world.scenarios[0].clients[0].publishers.iter().all(|publisher| publisher.open().0 < u32::MAX - 5)
    };
    while !has_begun(world) {
        at += MS;
        assert!(at < Tick::ZERO + MS * 20_000, "some publisher finds no leader");
        world.until(at).unwrap();
    }
    at
}

/// The load of the benchmark cell with 10,000 records a second, and the metric that it reports.
#[test]
fn three_replicas_send_at_most_850_peer_bytes_for_a_record_of_256() {
    let mut world = World::new(replicated(48, MS * 48 / 10));
    let at = settle(&mut world);
    let counts = |world: &World| [Counter::PeerSentBytes, Counter::PublishRecords].map(|of| total(world, of));
    let before = counts(&world);
    world.until(at + MS * 500).unwrap();
    let [bytes, records] = [0, 1].map(|index| counts(&world)[index] - before[index]);
    println!("{} peer bytes for each of {records} records", bytes / records);
    assert!((4_500..5_500).contains(&records), "{records} records");
    assert!((2 * 376..=850).contains(&bytes.div_ceil(records)), "{bytes} bytes for {records} records");
}

mod slow {
    use super::super::instructions::{Counted, FLOOR, case, count_in, say};
    use super::*;

    /// For all three brokers together, about 7 % above the measured 86,900.
    const INSTRUCTIONS_MAX: f64 = 93_000.0;

    /// The simulator's checks of a cluster cost more than the brokers, so only the turns count. That leaves out
    /// the packets of QUIC.
    #[test]
    fn a_replicated_record_takes_no_more_instructions_than_its_ceiling() {
        if case().is_some() {
            let mut world = World::new(replicated(16, MS * 4));
            // The full load starts late, because the warm-up is slow under callgrind too.
            let at = settle(&mut world) + MS * 8;
            world.scenarios[0].clients[0]
                .publishers
                .iter_mut()
                .for_each(|publisher| publisher.plan.pace = Duration::ZERO);
            world.until(at).unwrap();
            let before = total(&world, Counter::PublishRecords);
            measured(&mut world, at + MS * 8);
            return say(&[total(&world, Counter::PublishRecords) - before]);
        }
        let name = "cost::replication::slow::a_replicated_record_takes_no_more_instructions_than_its_ceiling";
        // The second one runs inside a turn, so toggling turns the count off.
        let functions = ["felix_datapath::turn::core::Core::turn", "*Replicas*::record_step*"];
        let Counted { instructions, counts: [records] } = count_in(&functions, name, 0);
        let each = instructions as f64 / records as f64;
        println!("{each:.0} instructions for each of {records} records");
        assert!(records > 500 && (INSTRUCTIONS_MAX * FLOOR..=INSTRUCTIONS_MAX).contains(&each));
    }
}
