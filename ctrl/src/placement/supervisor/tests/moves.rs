//! Placement and moves, run against model brokers until nothing changes.

use felix_control::MoveReason;

use super::*;
use crate::placement::{self, NodeFacts, ShardFacts};

pub(super) const FIRST: ShardRef = ShardRef { incarnation: 0, index: 0 };

impl TestCluster {
    /// Places one stream per entry of `streams`, and waits until it serves.
    fn placed(brokers: Vec<Model>, streams: &[(u32, Spec)]) -> TestCluster {
        let mut cluster =
            TestCluster { supervisor: Supervisor::default(), brokers, now: Duration::ZERO, plans: true };
        let node = |(n, broker): (usize, &Model)| NodeFacts {
            region: broker.region.into(),
            zone: broker.zone.clone(),
            shards_max: broker.max_shards,
            replicates: true,
            ..placement::tests::node(&n.to_string())
        };
        let mut nodes: Vec<NodeFacts> = cluster.brokers.iter().enumerate().map(node).collect();
        let mut shards = Vec::new();
        for (incarnation, (count, spec)) in (0..).zip(streams) {
            cluster.supervisor.specs.insert(incarnation, spec.clone());
            shards.extend((0..*count).map(|shard| ShardFacts {
                incarnation,
                replication_factor: spec.replicas as u32,
                region: spec.region.clone(),
                has_log: true,
                wants_quorum: true,
                ..placement::tests::shard(&incarnation.to_string(), shard)
            }));
        }
        let plan = placement::plan(&nodes, &shards);
        nodes.reverse();
        shards.reverse();
        assert_eq!(plan, placement::plan(&nodes, &shards), "the plan depends on the order of its input");
        for placement in plan.placements {
            let mut row = json!(placement.key);
            let rest = json!({"leader": placement.leader, "replicas": placement.replicas, "generation": 1, "state": "active",
                "incarnation": placement.incarnation, "quorum": Quorum::default()});
            row.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
            cluster.supervisor.set_row(from_value(row).unwrap(), Duration::ZERO);
        }
        cluster.settle();
        cluster
    }

    pub(super) fn uniform(brokers: u64, shards: u32) -> TestCluster {
        TestCluster::placed((1..=brokers).map(Model::new).collect(), &[(shards, SPEC)])
    }

    /// Runs until nothing has changed for longer than any timeout but `restore_after`. Checks what must then hold.
    pub(super) fn settle(&mut self) -> Vec<Cause> {
        let (mut causes, mut quiet, limit) = (Vec::new(), 0, self.now + Duration::from_secs(3_600));
        while quiet < 15 {
            self.now += Duration::from_secs(1);
            let step = self.step();
            quiet = if step.is_empty() { quiet + 1 } else { 0 };
            causes.extend(step);
            assert!(self.now < limit, "placement does not converge: {:?}", &causes[causes.len() - 20..]);
        }
        for (n, broker) in self.brokers.iter().enumerate().filter(|(_, broker)| broker.running) {
            let held = self.supervisor.rows().filter(|row| row.has_member(&n.to_string()));
            let salted =
                |row: &Assignment| (row.shard_ref(), row.quorum.as_ref().unwrap().salt_of(&n.to_string()));
            assert_eq!(broker.files, held.map(salted).collect(), "broker {n} leaked or lost a replica");
            assert!(
                broker.max_shards.is_none_or(|max| broker.files.len() <= max as usize),
                "broker {n} is over its cap"
            );
        }
        for row in self.supervisor.rows() {
            let region = self.supervisor.specs[&row.incarnation].region.as_deref();
            assert!(row.members().all(|id| region.is_none_or(|region| region == self.broker(id).region)));
        }
        causes
    }

    pub(super) fn join(&mut self, change: impl FnOnce(&mut Model)) {
        let mut broker = Model::new(self.brokers.len() as u64 + 1);
        change(&mut broker);
        self.brokers.push(broker);
    }

    fn members(&self) -> Vec<BTreeSet<String>> {
        self.supervisor.rows().map(|row| row.members().cloned().collect()).collect()
    }

    fn zones(&self) -> Vec<usize> {
        let zones =
            |row: &Assignment| row.members().map(|id| &self.broker(id).zone).collect::<BTreeSet<_>>().len();
        self.supervisor.rows().map(zones).collect()
    }

    pub(super) fn first(&self) -> &Assignment {
        &self.supervisor.shards[&FIRST].row
    }

    fn outsider(&self) -> String {
        (0..).map(|n| n.to_string()).find(|id| !self.first().has_member(id)).unwrap()
    }

    pub(super) fn order(
        &mut self,
        order: impl FnOnce(&Supervisor, Duration) -> Result<Order, Refusal>,
    ) -> Result<(), &'static str> {
        let order = order(&self.supervisor, self.now).map_err(|refusal| refusal.code)?;
        self.write(&order.decision);
        Ok(())
    }

    /// Whether every stream's leaders are within one of an even share.
    fn is_balanced(&self) -> bool {
        let live: Vec<usize> =
            (0..self.brokers.len()).filter(|n| self.brokers[*n].lifecycle == Lifecycle::Live).collect();
        self.supervisor.specs.keys().all(|stream| {
            let rows = || self.supervisor.rows().filter(|row| row.incarnation == *stream);
            let share = rows().count() as f64 / live.len() as f64;
            live.iter().all(|n| {
                (rows().filter(|row| row.leader == n.to_string()).count() as f64 - share).abs() <= 1.0
            })
        })
    }
}

fn streams() -> impl Strategy<Value = Vec<(u32, Spec)>> {
    prop::collection::vec((1..16_u32).prop_map(|shards| (shards, SPEC)), 1..4)
}

#[test]
fn leaders_end_up_even_when_that_takes_a_chain_of_handovers() {
    let mut cluster = TestCluster::placed((1..=6).map(Model::new).collect(), &[(5, SPEC), (7, SPEC)]);
    cluster.join(|_| {});
    cluster.settle();
    cluster.brokers[0].lifecycle = Lifecycle::Draining;
    cluster.settle();
    assert!(cluster.is_balanced(), "{:?}", cluster.leaders());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if std::env::var_os("FELIX_TEST_LONG").is_some() { 2_000 } else { 48 }))]

    #[test]
    fn a_joining_or_leaving_broker_moves_only_its_share_and_leaders_end_up_even(count in 3..7_u64, streams in streams()) {
        let mut cluster = TestCluster::placed((1..=count).map(Model::new).collect(), &streams);
        prop_assert!(cluster.is_balanced(), "{:?}", cluster.leaders());
        let (before, joiner) = (cluster.members(), count.to_string());
        let copies = |before: &[BTreeSet<String>], after: &[BTreeSet<String>]| -> usize {
            before.iter().zip(after).map(|(before, after)| after.difference(before).count()).sum()
        };
        cluster.join(|_| {});
        cluster.settle();
        let grown = cluster.members();
        let taken = grown.iter().filter(|members| members.contains(&joiner)).count();
        prop_assert!(cluster.is_balanced(), "{:?}", cluster.leaders());
        prop_assert!(taken.abs_diff(3 * before.len() / (count as usize + 1)) <= streams.len());
        prop_assert!(copies(&before, &grown) <= taken + streams.len());

        cluster.brokers[0].lifecycle = Lifecycle::Draining;
        cluster.settle();
        let given = grown.iter().filter(|members| members.contains("0")).count();
        prop_assert!(cluster.brokers[0].files.is_empty() && cluster.is_balanced(), "{:?}", cluster.leaders());
        // A broker below its share may already hold the drained shards, and then needs other ones.
        prop_assert!(copies(&grown, &cluster.members()) <= given + 2 * streams.len());
    }

    #[test]
    fn balancing_never_loses_a_zone(zones in prop::collection::vec(0..4, 4..8), streams in streams()) {
        let zoned = |(n, zone): (u64, &i32)| Model { zone: Some(zone.to_string()), ..Model::new(n) };
        let mut cluster = TestCluster::placed((1..).zip(&zones[..3]).map(zoned).collect(), &streams);
        for zone in &zones[3..] {
            let before = cluster.zones();
            cluster.join(|broker| broker.zone = Some(zone.to_string()));
            cluster.settle();
            prop_assert!(before.iter().zip(cluster.zones()).all(|(before, after)| after >= *before));
        }
        let most = zones.iter().collect::<BTreeSet<_>>().len().min(3);
        prop_assert!(cluster.zones().iter().all(|count| *count == most));
    }

    #[test]
    fn a_drain_keeps_caps_and_regions_and_finishes_or_explains(
        extra in prop::collection::vec((prop::option::of(1..20_u32), any::<bool>()), 0..3),
        shards in 1..12_u32,
    ) {
        let bound = Spec { region: Some("home".into()), ..SPEC };
        let mut cluster = TestCluster::placed((1..=3).map(Model::new).collect(), &[(shards, SPEC), (shards, bound)]);
        for (max_shards, abroad) in extra {
            cluster.join(|broker| (broker.max_shards, broker.region) = (max_shards, if abroad { "abroad" } else { "home" }));
        }
        cluster.step();
        let refused = cluster.supervisor.check_drain("0", true, cluster.now).is_err();
        cluster.brokers[0].lifecycle = Lifecycle::Draining;
        cluster.settle();
        let status = cluster.supervisor.drain_status("0", cluster.now);
        prop_assert_eq!((status.remaining, status.items.len()), (cluster.brokers[0].files.len(), status.remaining));
        prop_assert!(status.items.iter().all(|item| item.is_stuck() && item.reason.contains("broker")), "{status:?}");
        prop_assert!(refused || status.remaining == 0, "an accepted drain did not finish: {status:?}");
    }

    #[test]
    fn crashes_between_steps_lose_no_shard_and_leak_no_replica(
        faults in prop::collection::vec((0..9, 0..5_usize, 0..8), 0..30),
    ) {
        let mut cluster = TestCluster::uniform(5, 4);
        for (fault, n, steps) in faults {
            let broker = &mut cluster.brokers[n];
            match fault {
                0 => broker.running = false,
                1 => broker.lifecycle = Lifecycle::Draining,
                2 => broker.in_sync = false,
                3 => cluster.restart_ctrl(),
                4 | 5 => _ = cluster.order(|supervisor, now| supervisor.start_move(FIRST, &n.to_string(), now)),
                6 => _ = cluster.order(|supervisor, _| supervisor.cancel_move(FIRST)),
                7 => cluster.now += cluster.supervisor.policy.restore_after,
                _ => (broker.process, broker.running, broker.lifecycle) = (broker.process + 1, true, Lifecycle::Live),
            }
            (0..steps).for_each(|_| drop(cluster.step()));
        }
        for broker in &mut cluster.brokers {
            (broker.running, broker.in_sync, broker.lifecycle) = (true, true, Lifecycle::Live);
        }
        cluster.settle();
        for row in cluster.supervisor.rows() {
            let quorum = row.quorum.as_ref().unwrap();
            prop_assert_eq!(cluster.supervisor.condition(row.shard_ref(), cluster.now).unwrap().state, ShardState::Serving);
            prop_assert_eq!((quorum.voters.len(), row.members().count(), row.move_reason), (3, 3, None), "{:?}", row);
            prop_assert_eq!(&quorum.deletions, &[]);
        }
    }
}

#[test]
fn a_cancelled_move_restores_the_members_until_the_handover() {
    for steps in 0..8 {
        let mut cluster = TestCluster::uniform(4, 1);
        let (before, to) = (cluster.members(), cluster.outsider());
        cluster.order(|supervisor, now| supervisor.start_move(FIRST, &to, now)).unwrap();
        (0..steps).for_each(|_| drop(cluster.step()));
        let handed_over = cluster.first().leader == to;
        let cancelled = cluster.order(|supervisor, _| supervisor.cancel_move(FIRST));
        cluster.settle();
        assert_eq!(cancelled.is_err(), handed_over, "after {steps} steps");
        assert_eq!((cluster.members() == before, cluster.first().leader == to), (!handed_over, handed_over));
    }
}

#[test]
fn an_aborted_move_counts_against_a_stalled_broker_but_not_a_drained_one() {
    for drained in [true, false] {
        let mut cluster = TestCluster::serving(3, 1);
        cluster.join(|broker| broker.in_sync = false);
        cluster.step();
        cluster.order(|supervisor, now| supervisor.start_move(FIRST, "3", now)).unwrap();
        cluster.run(1);
        match drained {
            true => cluster.brokers[3].lifecycle = Lifecycle::Draining,
            false => cluster.now += cluster.supervisor.policy.stall_after,
        }
        assert!(cluster.settle().contains(&Cause::Aborted));
        (cluster.brokers[3].lifecycle, cluster.brokers[3].in_sync) = (Lifecycle::Live, true);
        cluster.step();
        let check = cluster.supervisor.check_drain("0", true, cluster.now);
        assert_eq!(check.is_ok(), drained, "{check:?}");
    }
}

#[test]
fn a_drain_counts_the_zone_of_a_destination_that_is_still_deleting() {
    for (zones, accepted) in [("", true), ("abcd", true), ("abca", false)] {
        let zoned = |n: usize| Model { zone: zones.get(n..=n).map(String::from), ..Model::new(n as u64 + 1) };
        let mut cluster = TestCluster::placed((0..3).map(zoned).collect(), &[(1, SPEC)]);
        cluster.brokers.push(zoned(3));
        cluster.step();
        cluster.order(|supervisor, now| supervisor.start_move(FIRST, "3", now)).unwrap();
        let is_deleting = (0..20).any(|_| {
            cluster.step();
            !cluster.first().quorum.as_ref().unwrap().deletions.is_empty()
        });
        assert!(is_deleting);
        let drained = cluster.first().replicas[0].clone();
        let check = cluster.supervisor.check_drain(&drained, true, cluster.now);
        assert_eq!(check.is_ok(), accepted, "{zones}: {check:?}");
        cluster.settle();
        assert_eq!(cluster.supervisor.check_drain(&drained, true, cluster.now).is_ok(), accepted, "{zones}");
    }
}

#[test]
fn an_impossible_move_is_refused_with_its_reason() {
    let check = |code, change: fn(&mut Model)| {
        let mut cluster = TestCluster::placed(
            (1..=3).map(Model::new).collect(),
            &[(1, Spec { region: Some("home".into()), ..SPEC })],
        );
        cluster.join(change);
        cluster.step();
        assert_eq!(cluster.order(|supervisor, now| supervisor.start_move(FIRST, "3", now)), Err(code));
        assert_eq!(cluster.supervisor.check_drain("0", false, cluster.now).unwrap_err().code, "unplaceable");
    };
    check("destination_not_live", |broker| broker.running = false);
    check("destination_not_live", |broker| broker.lifecycle = Lifecycle::Draining);
    check("region_not_allowed", |broker| broker.region = "abroad");
    check("at_capacity", |broker| broker.max_shards = Some(0));
}

#[test]
fn a_pause_stops_balancing_and_drains_but_not_repairs() {
    let mut cluster = TestCluster::uniform(4, 8);
    cluster.supervisor.policy.paused = true;
    cluster.brokers[0].lifecycle = Lifecycle::Draining;
    cluster.join(|_| {});
    assert_eq!(cluster.settle(), []);
    cluster.brokers[1].running = false;
    cluster.now += cluster.supervisor.policy.restore_after;
    assert!(cluster.settle().contains(&Cause::Started(MoveReason::Replace)));
    assert!(cluster.members().iter().all(|members| members.len() == 3 && !members.contains("1")));
    cluster.supervisor.policy.paused = false;
    cluster.settle();
    assert!(cluster.brokers[0].files.is_empty());
}

#[test]
fn leaders_return_to_a_restarted_broker_only_after_the_balance_delay() {
    let mut cluster = TestCluster::uniform(3, 3);
    cluster.supervisor.policy.balance_delay = Duration::from_secs(100);
    cluster.brokers[0].running = false;
    cluster.settle();
    (cluster.brokers[0].running, cluster.brokers[0].process) = (true, 7);
    cluster.run(90);
    assert_eq!(cluster.leaders()[0], 0);
    cluster.run(20);
    assert_eq!(cluster.leaders(), [1, 1, 1]);
}

#[test]
fn a_wiped_replica_votes_only_after_it_has_caught_up() {
    let mut cluster = TestCluster::uniform(3, 1);
    let wiped = &mut cluster.brokers[1];
    (wiped.replica, wiped.process, wiped.in_sync) = (7, 7, false);
    cluster.settle();
    assert_ne!(cluster.first().quorum.as_ref().unwrap().replica_of("1"), Some(RandomId(7)));
    cluster.brokers[1].in_sync = true;
    cluster.settle();
    assert_eq!(cluster.first().quorum.as_ref().unwrap().replica_of("1"), Some(RandomId(7)));
}

#[test]
fn the_replica_count_follows_the_replication_factor() {
    let mut cluster = TestCluster::uniform(5, 3);
    for replicas in [5, 1, 3] {
        cluster.supervisor.specs.insert(0, Spec { replicas, ..SPEC });
        cluster.settle();
        assert!(cluster.supervisor.rows().all(|row| row.quorum.as_ref().unwrap().voters.len() == replicas));
    }
}

#[test]
fn only_a_shard_without_a_majority_can_be_promoted_by_force() {
    let mut cluster = TestCluster::uniform(3, 1);
    let promote = |supervisor: &Supervisor, now| supervisor.promote(FIRST, now);
    assert_eq!(cluster.order(promote), Err("not_stranded"));
    (cluster.brokers[0].running, cluster.brokers[1].running, cluster.brokers[2].end) = (false, false, 9);
    cluster.run(5);
    assert_eq!(cluster.order(|supervisor, now| supervisor.abandon(FIRST, now)), Err("not_stranded"));
    cluster.order(promote).unwrap();
    cluster.run(1);
    assert_eq!((&*cluster.first().leader, cluster.state()), ("2", ShardState::Serving));
    (cluster.brokers[0].running, cluster.brokers[1].running) = (true, true);
    cluster.settle();
    assert_eq!(cluster.first().quorum.as_ref().unwrap().voters.len(), 3);
}

#[test]
fn a_forced_promotion_never_chooses_a_follower_that_has_just_died() {
    let mut cluster = TestCluster::uniform(3, 1);
    (cluster.brokers[1].running, cluster.brokers[2].running) = (false, false);
    while cluster.order(|supervisor, now| supervisor.promote(FIRST, now)).is_err() {
        cluster.step();
    }
    assert_eq!(cluster.first().leader, "0");
}

#[test]
fn a_forced_promotion_prefers_the_voter_to_a_copy_of_it() {
    let mut cluster = TestCluster::uniform(3, 1);
    for (n, broker) in cluster.brokers.iter_mut().enumerate() {
        (broker.end, broker.in_sync) = (9, false);
        broker.replica = if n == 0 { broker.replica } else { 7 };
    }
    cluster.run(5);
    cluster.order(|supervisor, now| supervisor.promote(FIRST, now)).unwrap();
    assert_eq!(cluster.first().leader, "0");
}

#[test]
fn a_restored_catalog_takes_its_voters_from_the_brokers() {
    let mut cluster = TestCluster::uniform(4, 1);
    let (mut backup, to) = (cluster.first().clone(), cluster.outsider());
    cluster.order(|supervisor, now| supervisor.start_move(FIRST, &to, now)).unwrap();
    cluster.settle();
    let current = cluster.first().clone();
    (backup.generation, backup.quorum.as_mut().unwrap().frozen) = (1 << 20, true);
    cluster.supervisor.set_row(backup, cluster.now);
    cluster.restart_ctrl();
    cluster.plans = false;
    // The one replica that was removed since the backup cannot vouch for the old voters.
    current.members().for_each(|id| cluster.brokers[id.parse::<usize>().unwrap()].reaches_ctrl = false);
    assert_eq!((cluster.run(20), cluster.state()), (vec![], ShardState::Frozen));
    cluster.brokers.iter_mut().for_each(|broker| broker.reaches_ctrl = true);
    cluster.settle();
    assert_eq!(cluster.first().quorum.as_ref().unwrap().voters, current.quorum.unwrap().voters);
    assert_eq!(cluster.state(), ShardState::Serving);
}

#[test]
fn an_unconfirmed_catalog_fails_over_and_adds_replicas_but_removes_and_deletes_none() {
    let mut cluster = TestCluster::uniform(4, 1);
    cluster.supervisor.policy.unconfirmed = true;
    cluster.supervisor.specs.insert(0, Spec { replicas: 1, ..SPEC });
    assert_eq!(cluster.run(20), []);
    let leader: usize = cluster.first().leader.parse().unwrap();
    cluster.brokers[leader].running = false;
    cluster.now += cluster.supervisor.policy.restore_after;
    cluster.run(20);
    cluster.brokers[leader].running = true;
    cluster.run(20);
    let voters = &cluster.first().quorum.as_ref().unwrap().voters;
    assert_eq!((voters.len(), cluster.state()), (3, ShardState::Serving));
    assert!(!cluster.first().has_member(&leader.to_string()), "the replica that was down was replaced");
    assert!(cluster.brokers.iter().all(|broker| broker.files.len() == 1));

    cluster.restart_ctrl();
    cluster.supervisor.policy.unconfirmed = false;
    cluster.settle();
    assert_eq!(cluster.brokers.iter().map(|broker| broker.files.len()).sum::<usize>(), 1);
}
