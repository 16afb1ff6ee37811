//! Searches for planted defects, and fixed plans for the bugs that once lost records.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use felix_datapath::projection::stream::subscription::SlowSubscriber;
use felix_runtime::clock::Tick;
use felix_runtime::planted::{Defect, plant};
use felix_runtime::sim::DiskFaults;
use felix_simulator::cluster_plan::ClusterFault;
use felix_simulator::plan::{ClientPlan, PublisherPlan, ScheduledEvent, SubscriberPlan};
use felix_simulator::request_plan::{GroupPlan, RequestPlan, RequesterPlan, WorkloadPlan};
use felix_simulator::storage_plan::{End, ScheduledStorageEvent, StoragePlan};
use felix_simulator::{Kind, Plan, World, growth};

const MS: Duration = Duration::from_millis(1);

/// Requires that one of the plans fails with the defect, with `symptom` in its message, and passes without the defect.
/// An empty symptom also matches a broken assertion.
pub fn find(defect: Defect, mut plans: impl Iterator<Item = Plan>, symptom: &str) {
    let fails = |plan: &Plan| match catch_unwind(AssertUnwindSafe(|| World::new(plan.clone()).run())) {
        Ok(result) => result
            .inspect_err(|failure| println!("{defect:?}: {failure}"))
            .is_err_and(|failure| failure.what.contains(symptom)),
        Err(_) => symptom.is_empty(),
    };
    plant(Some(defect));
    let found = plans.find(fails);
    plant(None);
    let plan = found.unwrap_or_else(|| panic!("no seed finds {defect:?}"));
    if let Err(failure) = World::new(plan).run() {
        panic!("the seed that finds {defect:?} also fails without it: {failure}");
    }
}

pub fn find_in_seeds(defect: Defect, kind: Kind, seeds: impl Iterator<Item = u64>) {
    find(defect, seeds.map(|seed| Plan::of(seed, kind)), "");
}

fn at(ms: u32) -> Tick {
    Tick::ZERO + MS * ms
}

/// One durable shard on a sound disk.
fn durable(seed: u64, clients: Vec<ClientPlan>, heal_at: Tick) -> Plan {
    let plan = Plan { seed, ..Plan::plain(clients, heal_at) };
    let storage = StoragePlan {
        policy: felix_logstore::id::Fsync::OnCommit,
        retention: Default::default(),
        events: Vec::new(),
        last: None,
        ..StoragePlan::draw(&plan)
    };
    Plan { storage: Some(storage), ..plan }
}

#[test]
fn a_moved_shard_hands_over_what_it_held_for_a_lagging_subscription() {
    let plan = |seed| {
        let live = SubscriberPlan {
            stream: 0,
            shard: 0,
            begins: Tick::ZERO,
            earliest: true,
            stalled: (Tick::MAX, Tick::MAX),
            keeps: false,
            filter: None,
        };
        let lagging = SubscriberPlan { begins: at(500), stalled: (Tick::ZERO, at(1_500)), ..live };
        let publishers = vec![PublisherPlan { payload_max: 2_000, pace: MS, ..PublisherPlan::plain(800) }];
        let client = ClientPlan { publishers, subscribers: vec![live, lagging], ..ClientPlan::idle() };
        let mut plan = Plan { seed, cores: 2, ..Plan::plain(vec![client], at(1_500)) };
        (plan.limits.slow_subscriber, plan.limits.subscriber_queue_bytes) = (SlowSubscriber::Block, 8_000);
        plan.limits.history_frame_bytes = 4_000;
        plan.events.push((at(1_000), ScheduledEvent::Move { stream: 0, shard: 0, core: 1 }));
        plan
    };
    find(Defect::HeldRecordsDropped, (0..5).map(plan), "lacks");
}

#[test]
fn polls_that_wait_for_a_majority_use_up_no_attempts() {
    let group = GroupPlan {
        stream: 0,
        shard: 0,
        group: 0,
        records_max: 32,
        wait_ms: 0,
        visibility_ms: 100,
        drains: false,
        member: None,
        seek_ppm: 0,
    };
    let consumer = |index: u32| RequesterPlan {
        errand: WorkloadPlan::Group(group),
        begins: at(1_500 + 50 * index),
        requests: 3,
        depth: 1,
        pace: MS,
        last: false,
        repeats: false,
    };
    let plan = |seed| {
        let publishers = vec![PublisherPlan { pace: MS * 100, ..PublisherPlan::plain(10) }];
        let client =
            ClientPlan { publishers, requesters: (0..12).map(consumer).collect(), ..ClientPlan::idle() };
        let mut plan = Plan { brokers: 2, ..durable(seed, vec![client], at(3_000)) };
        plan.requests = Some(RequestPlan { caches: Vec::new(), keys: 1, groups: vec![group] });
        (plan.limits.has_logs, plan.limits.groups.attempts_max) = (true, 2);
        let faults = [
            (1_450, ClusterFault::Cut { to: 1 }),
            (2_500, ClusterFault::Appoint),
            (3_000, ClusterFault::Reconnect),
        ];
        plan.events = faults.map(|(ms, fault)| (at(ms), ScheduledEvent::Cluster { broker: 0, fault })).into();
        plan
    };
    find(Defect::PollNotConfirmed, (0..30).map(plan), "dead letter too early");
}

#[test]
fn a_failed_log_reports_no_boundary_until_it_is_recovered() {
    let plan = |seed| {
        let mut plan = durable(seed, Vec::new(), at(1_000));
        growth::add(&mut plan);
        // The client connects after a second, because the broker is still recovering at its first attempt.
        plan.growth.as_mut().unwrap().increases[0].at = at(1_500);
        // The fewer sectors the failed write has, the more likely it is to reach the disk whole.
        plan.clients[0].publishers.truncate(1);
        (plan.clients[0].publishers[0].depth, plan.clients[0].publishers[0].batch_max) = (1, 1);
        let storage = plan.storage.as_mut().unwrap();
        storage.sound = DiskFaults::none(MS / 10);
        let faults = DiskFaults { write_error_ppm: 1_000_000, ..storage.sound };
        storage.events = vec![
            (at(1_400), ScheduledStorageEvent::Faults(faults)),
            (at(1_420), ScheduledStorageEvent::Faults(storage.sound)),
            (at(2_900), ScheduledStorageEvent::Restart { how: End::Kill, down: MS }),
        ];
        plan.heal_at = at(3_000);
        plan
    };
    find(Defect::FailedLogBoundary, (0..100).map(plan), "beyond");
}
