//! The seeds that every test run includes.

use std::ops::Range;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_runtime::planted::Defect;
use felix_runtime::sim::Faults;

use felix_datapath::admin_messages::CoreLimits;
use felix_datapath::count::counters::Counter;
use felix_datapath::projection::stream::subscription::SlowSubscriber;
use felix_simulator::cluster_plan::ClusterFault;
use felix_simulator::plan::{ClientPlan, PublisherPlan, ScheduledEvent, SubscriberPlan};
use felix_simulator::request_plan::{CachePlan, RequesterPlan, WorkloadPlan};
use felix_simulator::storage_plan::{End, ScheduledStorageEvent};
use felix_simulator::*;

use crate::defects::{find, find_in_seeds};

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().and_then(|text| text.parse().ok())
}

/// Whether this is `make test-long`.
fn is_long() -> bool {
    number("FELIX_TEST_LONG") == Some(1)
}

/// How many seeds to run: as many as `variable` says, else `full` in `make test-long` and a sample of those otherwise.
fn seeds(variable: &str, full: u64) -> u64 {
    number(variable).unwrap_or(if is_long() { full } else { full * 2 / 5 })
}

fn fail(failure: &Failure, kind: &str) -> ! {
    for line in &failure.last {
        eprintln!("{line}");
    }
    panic!("{failure}; replay it with felix-sim --replay {}{kind}", failure.seed);
}

/// Checks a seed, which must pass.
fn checked(seed: u64, kind: Kind) -> Report {
    check(seed, kind).unwrap_or_else(|failure| fail(&failure, kind.flag()))
}

/// Runs the first `count` seeds and the `rare` ones, and checks that each kind of event occurred in some seed.
fn run_seeds(count: u64, kind: Kind, rare: &[u64]) {
    let events = |seed| checked(seed, kind).met;
    let mut met = std::collections::BTreeMap::new();
    for (event, times) in
        (0..count).chain(rare.iter().copied().filter(|seed| *seed >= count)).flat_map(events)
    {
        *met.entry(event).or_insert(0) += times;
    }
    println!("{met:?}");
    met.retain(|event, times| {
        *times == 0 && (kind != Kind::Requests || !NOT_IN_REQUEST_PLANS.contains(event))
    });
    // Only mixed plans change the replication factor, and their test requires this event.
    met.remove("replicas dropped");
    let missing: Vec<_> = met.keys().copied().collect();
    // Finds the seeds to suggest in the message.
    let mut suggested = Vec::new();
    for seed in count..count + 500 {
        let before = met.len();
        if before == 0 {
            break;
        }
        events(seed).iter().filter(|(_, times)| *times > 0).for_each(|(event, _)| _ = met.remove(event));
        suggested.extend((met.len() < before).then_some(seed));
    }
    assert!(
        missing.is_empty(),
        "no seed met {missing:?}; add the rare seeds {suggested:?}, which leave {met:?}"
    );
}

/// Events that plans of requests never cause: their streams are neither deleted nor short of room, and their tokens are
/// valid.
const NOT_IN_REQUEST_PLANS: [&str; 4] =
    ["auth refused", "offsets without records", "retention", "stream came back"];

#[test]
fn irregular_workloads_keep_every_guarantee() {
    let seeds = if is_long() { 60 } else { 5 };
    for kind in [Kind::Memory, Kind::Durable, Kind::Requests] {
        for seed in rough::FIRST_SEED..rough::FIRST_SEED + seeds {
            checked(seed, kind);
        }
    }
}

/// For each planted defect, a range of seeds of which one finds it. Ranges that start after 0 save time: a seed
/// that finds an ignored write failure is 264.
const FOUND_BY: [(Defect, Kind, Range<u64>); 22] = [
    (Defect::AckBeforeSync, Kind::Durable, 0..10),
    (Defect::SpillNotSynced, Kind::Durable, 0..10),
    (Defect::FailedWriteIgnored, Kind::Durable, 260..270),
    (Defect::LastRoundDropped, Kind::Durable, 10..20),
    (Defect::CeilingIgnored, Kind::Durable, 0..10),
    (Defect::ProducersForgotten, Kind::Durable, 0..10),
    (Defect::UnsettledServed, Kind::Durable, 0..20),
    (Defect::NamesakeLog, Kind::Durable, 0..20),
    (Defect::GapUnreported, Kind::Durable, 0..10),
    (Defect::ReplyBeforeSettled, Kind::Requests, 0..20),
    (Defect::DeleteForgotten, Kind::Requests, 0..10),
    (Defect::TtlForgotten, Kind::Requests, 20..50),
    (Defect::AddCountedTwice, Kind::Requests, 0..10),
    (Defect::AckForgotten, Kind::Requests, 0..10),
    (Defect::ClaimNotHeld, Kind::Requests, 0..10),
    (Defect::NamesakeLog, Kind::Requests, 30..40),
    (Defect::WatchGap, Kind::Requests, 130..140),
    (Defect::ValueNotListed, Kind::Requests, 0..40),
    (Defect::SeekForgotten, Kind::Requests, 0..40),
    (Defect::ClockStepTrusted, Kind::Durable, 1_000_000..1_000_060),
    (Defect::ClockStepTrusted, Kind::Requests, 1_000_020..1_000_120),
    (Defect::CommitHalf, Kind::Requests, 0..40),
];

/// One writer and many readers of a cache, while a broker keeps only its clients. Random plans rarely leave a deposed
/// leader a key without a pending write.
fn isolated_broker(seed: u64) -> Plan {
    let (mut plan, at) = (Plan::of(2 * seed + 1, Kind::Cluster), |ms| Tick::ZERO + MS * ms);
    let requester = |index| RequesterPlan {
        errand: WorkloadPlan::Cache(CachePlan {
            cache: 0,
            keys: 1,
            value_max: 20,
            ttl_ppm: 0,
            reads_only: index > 0,
            reads_all: false,
        }),
        begins: at(800),
        requests: 40,
        depth: 1,
        pace: MS * 200,
        last: false,
        repeats: false,
    };
    plan.clients = vec![ClientPlan { requesters: (0..7).map(requester).collect(), ..ClientPlan::idle() }];
    (plan.brokers, plan.heal_at) = (3, at(8_000));
    plan.storage.as_mut().unwrap().events.clear();
    let faults = [
        (1_500, ClusterFault::Cut { to: 1 }),
        (1_500, ClusterFault::Cut { to: 2 }),
        (1_500, ClusterFault::CutControl),
        (8_000, ClusterFault::Reconnect),
    ];
    plan.events = faults.map(|(ms, fault)| (at(ms), ScheduledEvent::Cluster { broker: 0, fault })).into();
    plan
}

/// The lead moves among three brokers whose links stay up. Random plans rarely return it to a broker before a link fails.
fn changing_leaders(seed: u64) -> Plan {
    let (mut plan, at) = (Plan::of(2 * seed, Kind::Cluster), |ms| Tick::ZERO + MS * ms);
    (plan.brokers, plan.heal_at) = (3, at(7_000));
    plan.storage.as_mut().unwrap().events.clear();
    let appoint = |step: u8| ScheduledEvent::Cluster { broker: step % 3, fault: ClusterFault::Appoint };
    plan.events = (0..12).map(|step| (at(1_500 + 400 * u32::from(step)), appoint(step))).collect();
    plan
}

const MS: Duration = Duration::from_millis(1);

/// Two shards on two cores with tiny rings, a subscriber of shard 0 that never reads before `heal_at`, and `publishers`
/// on one connection.
fn stalled_shard(publishers: Vec<PublisherPlan>) -> Plan {
    let subscriber = |shard, stalled| SubscriberPlan {
        stream: 0,
        shard,
        begins: Tick::ZERO,
        earliest: false,
        stalled,
        keeps: false,
        filter: None,
    };
    let heal_at = Tick::ZERO + MS * 6_000;
    let never = (Tick::MAX, Tick::MAX);
    let client = |publishers, subscribers| ClientPlan { publishers, subscribers, ..ClientPlan::idle() };
    let subscribers = vec![subscriber(0, (Tick::ZERO, heal_at)), subscriber(1, never)];
    let limits = CoreLimits {
        slow_subscriber: SlowSubscriber::Block,
        ring_bytes_max: 4_000,
        subscriber_queue_frames: 4,
        stream_window: 16 << 10,
        ..CoreLimits::default()
    };
    Plan {
        cores: 2,
        limits,
        send_window: 16 << 10,
        faults: Faults::none(MS * 5),
        mail_delay: MS,
        mail_slots: 64,
        shards: vec![2],
        ..Plan::plain(vec![client(publishers, Vec::new()), client(Vec::new(), subscribers)], heal_at)
    }
}

fn publisher(only: Option<u32>, acked: u32, publishes: u32) -> PublisherPlan {
    PublisherPlan {
        only,
        acked,
        payload_max: 400,
        depth: 16,
        pace: MS / 10,
        ..PublisherPlan::plain(publishes)
    }
}

#[test]
fn one_stalled_shard_does_not_hold_up_the_other_streams_of_its_connection() {
    for acked in [100, 0] {
        let plan = stalled_shard(vec![publisher(Some(0), acked, 4_000), publisher(Some(1), 100, 400)]);
        let mut world = World::new(plan);
        world.until(Tick::ZERO + MS * 5_000).unwrap();
        let client = &world.scenarios[0].clients[0];
        assert_ne!(client.publishers[0].open().0, 0, "the shard that nobody reads is not stalled");
        assert_eq!(client.publishers[1].open(), (0, 0), "acked {acked}: the other shard's stream waits");
        world.run().unwrap_or_else(|failure| fail(&failure, ""));
    }
}

#[test]
fn a_stream_whose_publishes_are_parked_is_read_on_for_other_shards() {
    // Unacked, so that nothing times out; the parked publishes stay within the stream's window.
    let mut mixed = publisher(None, 0, 200);
    mixed.depth = 200;
    let mut world = World::new(stalled_shard(vec![mixed]));
    world.until(Tick::ZERO + MS * 5_000).unwrap();
    let records = |shard| {
        let (_, reader) =
            world.scenarios[0].shared.model.readers().find(|(_, r)| r.shard == (0, shard)).unwrap();
        reader.records
    };
    assert!(records(1) > 80 && records(0) == 0, "{} and {}", records(1), records(0));
    world.run().unwrap_or_else(|failure| fail(&failure, ""));
}

/// Six held streams, each with the most unread data that a stream may have, would fill the connection's window one and
/// a half times.
#[test]
fn many_stalled_streams_leave_the_connection_credit_for_the_others() {
    let mut publishers: Vec<_> = (0..6).map(|_| publisher(Some(0), 0, 4_000)).collect();
    publishers.push(PublisherPlan { pace: MS * 5, ..publisher(Some(1), 0, 400) });
    let mut plan = stalled_shard(publishers);
    plan.limits.conn_window_before_auth = 32 << 10;
    plan.limits.conn_window = 64 << 10;
    plan.limits.parked_bytes_per_stream = 8 << 10;
    let mut world = World::new(plan);
    world.until(Tick::ZERO + MS * 5_000).unwrap();
    let client = &world.scenarios[0].clients[0];
    for stalled in &client.publishers[..6] {
        assert_ne!(stalled.open().0, 0, "the shard that nobody reads is not stalled");
    }
    assert_eq!(client.publishers[6].open(), (0, 0), "the other shard's stream waits");
    world.run().unwrap_or_else(|failure| fail(&failure, ""));
}

#[test]
fn one_broker_keeps_serving_while_another_is_killed_and_recovers() {
    let at = |ms| Tick::ZERO + MS * ms;
    for seed in [0, 2, 4, 6] {
        let mut plans = Plan::several(seed, Kind::Requests, 2);
        let kill = (at(3_000), ScheduledStorageEvent::Restart { how: End::Kill, down: MS * 2_000 });
        for (plan, events) in plans.iter_mut().zip([vec![kill], Vec::new()]) {
            let publishers = vec![PublisherPlan { pace: MS * 100, ..PublisherPlan::plain(1_000) }];
            plan.clients.push(ClientPlan { publishers, ..ClientPlan::idle() });
            plan.storage.as_mut().unwrap().events = events;
            plan.heal_at = at(20_000);
        }
        let mut world = World::with_plans(plans);
        let [killed, still_down, recovered] = [3_900, 4_900, 19_000].map(|ms| {
            world.until(at(ms)).unwrap();
            assert_eq!([0, 1].map(|index| world.scenarios[index].brokers[0].is_up()), [ms > 5_000, true]);
            [0, 1].map(|index| world.scenarios[index].shared.model.acked)
        });
        assert!(killed[0] > 0 && recovered[0] > still_down[0], "seed {seed}: {killed:?}, {recovered:?}");
        assert!(still_down[1] > killed[1], "seed {seed}: the survivor acked nothing during the outage");
        world.run().unwrap();
    }
}

mod long {
    use super::*;

    #[test]
    fn every_planted_cluster_defect_is_found() {
        for defect in Defect::CLUSTER.into_iter().chain([Defect::ProducersForgotten, Defect::NamesakeLog]) {
            let plan = |seed| match defect {
                Defect::ReadNotConfirmed => isolated_broker(seed),
                Defect::LinkSlotNotReset => changing_leaders(seed),
                _ => Plan::of(seed, Kind::Cluster),
            };
            find(defect, (0..300).map(plan), "");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn every_seed_keeps_what_was_acked_in_order_and_comes_to_rest() {
        run_seeds(seeds("FELIX_SIM_SEEDS", 500), Kind::Memory, &[]);
    }

    #[test]
    fn every_durable_seed_keeps_what_was_acked_through_restarts_and_failing_disks() {
        run_seeds(seeds("FELIX_SIM_DURABLE_SEEDS", 300), Kind::Durable, &[]);
    }

    #[test]
    fn every_reply_about_keys_counters_and_groups_can_be_true_through_restarts_and_failing_disks() {
        run_seeds(seeds("FELIX_SIM_ASK_SEEDS", 200), Kind::Requests, &[]);
    }

    #[test]
    fn every_cluster_seed_keeps_what_was_acked_through_failovers() {
        run_seeds(seeds("FELIX_SIM_CLUSTER_SEEDS", 60), Kind::Cluster, &[29, 49, 95, 127]);
    }

    #[test]
    fn every_planted_defect_is_found_within_its_seeds() {
        assert!(Defect::ALL.iter().all(|defect| FOUND_BY.iter().any(|(planted, ..)| planted == defect)));
        for (defect, kind, seeds) in FOUND_BY {
            find_in_seeds(defect, kind, seeds);
        }
    }

    #[test]
    fn a_link_that_decodes_a_new_session_with_old_offsets_is_found() {
        find(Defect::LinkSlotNotReset, (0..20).map(changing_leaders), "");
    }

    /// No other check would notice, because the link recovers on a new connection.
    #[test]
    fn no_link_rejects_a_frame_while_leaders_change() {
        for plan in (0..5).map(changing_leaders) {
            let (end, mut world) = (plan.heal_at, World::new(plan));
            world.until(end).unwrap();
            for broker in &world.scenarios[0].brokers {
                assert!(broker.count(Counter::PeerReceivedBytes) > 0);
                assert_eq!(broker.count(Counter::PeerRejections), 0);
            }
        }
    }

    #[test]
    fn seeds_that_failed_once_do_not_fail_again() {
        for kind in [Kind::Memory, Kind::Durable, Kind::Requests, Kind::Cluster, Kind::Mixed] {
            for seed in regressions(kind) {
                if let Err(failure) = run(seed, kind) {
                    fail(&failure, kind.flag());
                }
            }
        }
        // The earliest of these seeds failed without read faults.
        for seed in regressions(Kind::Durable) {
            if let Err(failure) = run_with_sound_reads(seed) {
                fail(&failure, " --durable --sound-reads");
            }
        }
    }

    #[test]
    fn moves_between_cores_keep_every_guarantee() {
        let seeds = if is_long() { 300 } else { 8 };
        for kind in [Kind::Memory, Kind::Durable, Kind::Requests, Kind::Cluster] {
            let mut moves = 0;
            for seed in pins::FIRST_SEED..pins::FIRST_SEED + seeds {
                moves += checked(seed, kind).core_moves;
            }
            assert!(moves > seeds, "only {moves} shards moved in {kind:?}");
        }
    }

    #[test]
    fn moves_between_volumes_and_faults_of_one_volume_keep_every_guarantee() {
        let count = number("FELIX_SIM_VOLUME_SEEDS").unwrap_or(if is_long() { 300 } else { 12 });
        let seeds = || volumes::FIRST_SEED..volumes::FIRST_SEED + count;
        for kind in [Kind::Durable, Kind::Requests, Kind::Cluster] {
            let moves = |seed| checked(seed, kind).volume_moves;
            let moves: u64 = seeds().map(moves).sum();
            assert!(moves > count, "only {moves} logs moved in {kind:?}");
        }
        find_in_seeds(Defect::MoveNotRecorded, Kind::Durable, seeds());
    }

    #[test]
    fn a_stream_that_gains_shards_keeps_each_key_in_order() {
        let count = if is_long() { 300 } else { 12 };
        for kind in [Kind::Durable, Kind::Cluster] {
            let steps = |seed| checked(seed, kind).growth_steps;
            let steps: u64 = (growth::FIRST_SEED..).take(count).map(steps).sum();
            assert!(steps > count as u64, "only {steps} increases in {kind:?}");
        }
    }

    #[test]
    fn repeated_writes_apply_once_across_crashes_and_failovers() {
        for kind in [Kind::Requests, Kind::Cluster] {
            // Only the odd seeds of a cluster make requests.
            for seed in repeats::SEEDS.skip(1).step_by(2).take(seeds("FELIX_SIM_REPEAT_SEEDS", 15) as usize) {
                checked(seed, kind);
            }
        }
    }

    #[test]
    fn each_defect_in_recognizing_repeats_is_found() {
        for defect in Defect::REPEATS {
            find_in_seeds(defect, Kind::Requests, repeats::SEEDS.skip(1).step_by(2).take(10));
        }
    }

    #[test]
    fn each_defect_in_adding_shards_is_found() {
        for defect in Defect::GROWTH {
            find_in_seeds(defect, Kind::Cluster, (growth::FIRST_SEED..).take(100));
        }
    }

    #[test]
    fn brokers_that_share_a_network_keep_every_guarantee() {
        for kind in [Kind::Memory, Kind::Durable, Kind::Requests] {
            for seed in [0, 3, 6] {
                if let Err(failure) = felix_simulator::check_brokers(seed, kind, 3) {
                    fail(&failure, &format!("{} --brokers 3", kind.flag()));
                }
            }
        }
    }
}
