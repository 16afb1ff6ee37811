//! Faults that need a repair or an operator, and what health says about them.

use felix_control::storage::{ShardFault, StorageFault, VolumeSample};
use felix_control::{ClusterHealth, Definition};

use super::moves::FIRST;
use super::*;
use crate::health::{self, Facts};

impl TestCluster {
    pub(super) fn health(&self) -> ClusterHealth {
        let stream = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "kind": "Stream", "durable": true,
            "shards": self.supervisor.rows().count(), "replication_factor": self.supervisor.specs[&0].replicas,
            "retention": {}, "consistency": "Quorum", "delivery": "AtLeastOnce"});
        let resources = vec![Definition::Stream(from_value(stream).unwrap())];
        let facts = Facts { resources, ..Facts::default() };
        health::check(&self.supervisor, &facts, self.now)
    }

    /// The finding with this code about the stream, as one line.
    fn finding(&self, code: &str) -> String {
        let health = self.health();
        let found =
            health.findings.iter().find(|finding| finding.code == code && finding.subject == "stream:t/n/s");
        let found = found.filter(|_| !health.healthy).unwrap_or_else(|| panic!("no {code} in {health:?}"));
        format!("{}: {}. {}", found.severity, found.problem, found.action)
    }

    fn voters(&self) -> Vec<&str> {
        self.first().quorum.iter().flat_map(|quorum| &quorum.voters).map(|voter| &*voter.node_id).collect()
    }

    /// Broker 0 dies, and the others restart after a power cut with logs that end at these terms and offsets.
    fn after_power_cut(tails: &[[(u64, u64); 2]]) -> TestCluster {
        let mut cluster = TestCluster::serving(tails.len() as u64 + 1, 1);
        cluster.brokers[0].running = false;
        for (broker, tails) in cluster.brokers[1..].iter_mut().zip(tails) {
            (broker.process, broker.intact, broker.end) =
                (broker.process + 1, false, tails[0].1 + tails[1].1);
            broker.tails = Some(tails.map(|(term, end)| LogTail { term, end }));
        }
        assert_eq!((cluster.run(20), cluster.state()), (vec![], ShardState::Unavailable));
        cluster
    }

    /// Three serving replicas, of which the one on broker 1 turns out to conflict with its leader.
    fn with_conflict() -> TestCluster {
        let mut cluster = TestCluster::serving(3, 1);
        (cluster.plans, cluster.brokers[1].diverged) = (true, Some(0));
        cluster
    }

    fn report_fault(&mut self, node: usize, kind: Option<StorageFault>, free_bytes: u64) {
        let (path, free_bytes) = ("/mnt/a".into(), Some(free_bytes));
        let volume = VolumeSample {
            path,
            free_bytes,
            total_bytes: 500,
            low_bytes: 10,
            fault: kind,
            ..VolumeSample::default()
        };
        let faults = kind.iter().map(|&kind| (FIRST, ShardFault { kind, volume: Some(0) })).collect();
        self.report_storage(node, Storage { volumes: vec![volume], faults, ..Storage::default() });
    }
}

#[test]
fn a_power_cut_and_a_dead_broker_are_a_lost_majority_that_can_be_promoted() {
    let mut cluster = TestCluster::after_power_cut(&[[(1, 9), (0, 0)], [(1, 7), (0, 0)]]);
    assert_eq!(
        cluster.finding("no_majority"),
        "critical: shard 0: unavailable; 1, 2 may have lost writes in a power cut or disk error, so 0 may hold the only \
         copy. start 0; if that data is lost, run `felix shard promote s 0 --tenant t -n n --accept-loss`"
    );
    cluster.brokers[1].intact = true;
    assert_eq!(
        (cluster.run(5), cluster.state()),
        (vec![], ShardState::Unavailable),
        "one power cut is enough"
    );
    cluster.order(|supervisor, now| supervisor.promote(FIRST, now)).unwrap();
    cluster.step();
    assert_eq!((&*cluster.first().leader, cluster.state()), ("1", ShardState::Serving));
}

#[test]
fn a_shard_that_lost_power_recovers_by_itself_when_every_voter_is_back() {
    let mut cluster = TestCluster::after_power_cut(&[[(1, 9), (0, 0)]; 2]);
    (cluster.brokers[0].running, cluster.brokers[0].process, cluster.brokers[0].intact) = (true, 1, false);
    assert_eq!((cluster.run(3), cluster.state()), (vec![Cause::Restarted], ShardState::Serving));
}

#[test]
fn a_forced_promotion_keeps_the_best_of_each_log() {
    let promoted = |tails: &[[(u64, u64); 2]], change: fn(&mut [Model])| {
        let mut cluster = TestCluster::after_power_cut(tails);
        change(&mut cluster.brokers);
        cluster.step();
        cluster.order(|supervisor, now| supervisor.promote(FIRST, now)).unwrap();
        cluster.brokers.iter_mut().for_each(|broker| broker.as_leader = ReplicaPhase::Recovering);
        cluster.run(2);
        format!("{} of {}", cluster.first().leader, cluster.voters().concat())
    };
    let (old, new) = ([(1, 900), (1, 5)], [(2, 10), (2, 6)]);
    assert_eq!(promoted(&[old, new, old, old], |_| {}), "2 of 2", "a later term beats a longer log");
    assert_eq!(
        promoted(&[old, new, [(2, 8), (2, 7)], old], |_| {}),
        "2 of 23",
        "another has the best second log"
    );
    let damage = |brokers: &mut [Model]| (brokers[1].intact, brokers[2].damaged) = (true, Some(0));
    assert_eq!(promoted(&[old, new], damage), "2 of 2", "a damaged replica has the newest records");
    assert_eq!(promoted(&[new, new], damage), "1 of 1", "a sound replica has the same records");
}

#[test]
fn two_damaged_replicas_are_rebuilt_one_at_a_time() {
    let mut cluster = TestCluster::planning(3, 1);
    cluster.brokers[1..].iter_mut().for_each(|broker| broker.damaged = Some(0));
    let mut causes = cluster.settle();
    causes.retain(|cause| *cause != Cause::Progress);
    assert_eq!(causes, [Cause::Damaged, Cause::VotersChanged, Cause::Damaged, Cause::VotersChanged]);
    assert!(cluster.health().healthy);
}

#[test]
fn a_damaged_replica_is_rebuilt_although_its_broker_has_restarted_and_forgotten() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers[1].damaged = Some(0);
    cluster.step();
    (cluster.brokers[1].damaged, cluster.brokers[1].process, cluster.plans) = (None, 1, true);
    assert!(cluster.settle().contains(&Cause::Damaged) && cluster.health().healthy);
}

#[test]
fn a_damaged_replica_stays_while_it_is_needed_or_has_no_sound_source() {
    let mut cluster = TestCluster::serving(3, 1);
    (cluster.plans, cluster.brokers[1].damaged, cluster.brokers[2].running) = (true, Some(0), false);
    assert_eq!(cluster.run(20), []);
    cluster.brokers.iter_mut().for_each(|broker| (broker.damaged, broker.running) = (Some(0), true));
    assert_eq!(cluster.run(20), []);
    assert!(cluster.finding("no_sound_replica").starts_with("critical: shard 0"));
}

#[test]
fn no_replica_is_set_aside_while_another_may_need_it_for_a_repair() {
    let mut cluster = TestCluster::serving(3, 1);
    (cluster.plans, cluster.brokers[0].repairing, cluster.brokers[1].damaged) = (true, true, Some(0));
    assert_eq!(cluster.run(20), []);
    cluster.brokers[0].repairing = false;
    assert!(cluster.settle().contains(&Cause::Damaged) && cluster.health().healthy);
}

#[test]
fn a_conflicting_replica_is_kept_and_reported_until_an_operator_discards_it() {
    let mut cluster = TestCluster::with_conflict();
    let discard = |supervisor: &Supervisor, now| supervisor.discard(FIRST, now);
    assert_eq!(cluster.order(discard), Err("no_conflict"));
    assert_eq!(cluster.run(20), [Cause::Conflict, Cause::Damaged, Cause::Progress, Cause::VotersChanged]);
    cluster.restart_ctrl();
    // Not even the replica's broker leaving the shard deletes it.
    cluster.brokers.push(Model::new(4));
    cluster.brokers[1].lifecycle = Lifecycle::Draining;
    cluster.run(20);
    assert_eq!((cluster.voters(), &cluster.brokers[1].files), (vec!["0", "2", "3"], &[(FIRST, 0)].into()));
    let finding = cluster.finding("replica_conflict");
    assert!(
        finding.starts_with("critical: shard 0") && finding.contains("`felix shard discard s 0 "),
        "{finding}"
    );
    cluster.order(discard).unwrap();
    cluster.settle();
    assert!(cluster.health().healthy);
}

#[test]
fn a_conflict_can_be_discarded_at_any_step_of_the_rebuild() {
    for steps in 1..6 {
        let mut cluster = TestCluster::with_conflict();
        (0..steps).for_each(|_| drop(cluster.step()));
        cluster.order(|supervisor, now| supervisor.discard(FIRST, now)).unwrap();
        cluster.settle();
        assert!(cluster.health().healthy, "after {steps} steps: {:?}", cluster.health());
    }
}

#[test]
fn only_the_conflicts_of_a_forced_promotion_are_accepted_with_it() {
    let mut cluster = TestCluster::after_power_cut(&[[(1, 9), (0, 0)]; 2]);
    cluster.order(|supervisor, now| supervisor.promote(FIRST, now)).unwrap();
    cluster.brokers.iter_mut().for_each(|broker| (broker.running, broker.intact) = (true, true));
    (cluster.plans, cluster.brokers[0].diverged) = (true, Some(0));
    assert!(!cluster.settle().contains(&Cause::Conflict) && cluster.health().healthy);
    cluster.brokers[1].diverged = Some(0);
    assert!(cluster.run(5).contains(&Cause::Conflict), "broker 1 has voted since");
}

#[test]
fn abandoning_a_shard_deletes_its_old_replicas_when_their_brokers_return() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers.iter_mut().for_each(|broker| broker.running = false);
    cluster.brokers.push(Model::new(4));
    cluster.run(5);
    assert!(cluster.finding("no_majority").ends_with("run `felix placement abandon s 0 --tenant t -n n`"));
    let order = cluster.supervisor.abandon(FIRST, cluster.now).unwrap();
    cluster.supervisor.set_row(advance(order.decision.row, 0), cluster.now);
    cluster.brokers.iter_mut().for_each(|broker| broker.running = true);
    cluster.settle();
    assert_eq!((cluster.voters(), cluster.state()), (vec!["3"], ShardState::Serving));
}

#[test]
fn a_learner_that_stalls_or_that_a_restore_forgets_is_deleted() {
    for restore in [false, true] {
        let mut cluster = TestCluster::serving(3, 1);
        cluster.brokers.push(Model { in_sync: false, ..Model::new(4) });
        cluster.step();
        cluster.order(|supervisor, now| supervisor.start_move(FIRST, "3", now)).unwrap();
        cluster.run(1);
        assert_eq!(cluster.brokers[3].files.len(), 1);
        let mut row = cluster.first().clone();
        row.quorum.as_mut().unwrap().frozen = restore;
        cluster.supervisor.set_row(advance(row, 0), cluster.now);
        cluster.now += if restore { Duration::ZERO } else { cluster.supervisor.policy.stall_after };
        cluster.settle();
        assert_eq!((cluster.voters(), cluster.brokers[3].files.len()), (vec!["0", "1", "2"], 0));
    }
}

#[test]
fn a_rebuild_that_is_damaged_again_is_deleted_and_the_original_kept() {
    let mut cluster = TestCluster::serving(3, 1);
    (cluster.plans, cluster.brokers[1].damaged, cluster.brokers[1].in_sync) = (true, Some(0), false);
    assert_eq!(cluster.run(2), [Cause::Damaged]);
    let salt = |cluster: &TestCluster| cluster.first().quorum.as_ref().unwrap().salt_of("1");
    cluster.brokers[1].damaged = Some(salt(&cluster));
    assert!(cluster.run(65).contains(&Cause::Damaged));
    assert_eq!(cluster.brokers[1].files, [(FIRST, 0), (FIRST, salt(&cluster))].into());
}

#[test]
fn a_leaving_voter_that_dies_is_deleted_and_the_other_goes_on_alone() {
    let mut cluster = TestCluster::planning(2, 1);
    cluster.supervisor.specs.insert(0, Spec { replicas: 1, ..SPEC });
    cluster.step();
    cluster.brokers[1].running = false;
    assert_eq!(cluster.step(), [Cause::SoleSurvivor]);
    cluster.brokers[1].running = true;
    cluster.settle();
    assert_eq!((cluster.voters(), cluster.brokers[1].files.len()), (vec!["0"], 0));
}

#[test]
fn a_volume_is_reported_before_it_fills_and_with_its_shards_when_it_has() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.report_fault(1, None, 50);
    assert!(cluster.health().healthy);
    cluster.report_fault(1, None, 49);
    let health = cluster.health();
    assert_eq!(
        (health.healthy, &*health.findings[0].code, &*health.findings[0].subject),
        (false, "disk_low", "1")
    );
    cluster.report_fault(1, Some(StorageFault::Full), 9);
    assert!(cluster.finding("disk_full").starts_with("critical: shard 0: cannot write to 1:/mnt/a"));
    assert_eq!((cluster.state(), cluster.health().under_replicated_shards), (ShardState::Serving, 1));
    cluster.report_fault(2, Some(StorageFault::Stalled), 99);
    assert!(cluster.finding("disk_stalled").contains("2:/mnt/a"));
    assert_eq!(cluster.state(), ShardState::ReadOnly, "neither follower can write");
    [1, 2].into_iter().for_each(|node| cluster.report_fault(node, None, 99));
    assert!(cluster.health().healthy);
    cluster.report_fault(0, Some(StorageFault::Full), 9);
    assert_eq!((cluster.state(), cluster.health().unavailable_shards), (ShardState::ReadOnly, 1));
}

#[test]
fn a_full_follower_is_rebuilt_only_if_a_trim_waits_behind_its_appends() {
    for (start, blocked, is_stuck) in
        [(7, false, false), (7, true, false), (0, false, false), (0, true, true)]
    {
        let mut cluster = TestCluster::serving(3, 1);
        for (node, size_bytes, start, blocked) in [(0, 1, 7, false), (1, 100, start, blocked)] {
            cluster.report_fault(node, (node == 1).then_some(StorageFault::Full), 9);
            let broker = cluster.supervisor.brokers.get_mut(&node.to_string()).unwrap();
            let logs = Logs { volume: 0, size_bytes, start, blocked, ..Default::default() };
            broker.storage.as_mut().unwrap().logs.insert(FIRST, logs);
        }
        assert_eq!(
            cluster.supervisor.is_stuck_behind_trim(cluster.first(), "1"),
            is_stuck,
            "{start} {blocked}"
        );
    }
}

#[test]
fn a_broker_with_a_stuck_core_is_reported_although_its_peers_hear_it() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.report_fault(1, None, 99);
    cluster.run(7);
    assert!(cluster.finding("under_replicated").contains("the replica on 1"));
}

#[test]
fn a_shard_that_lacks_a_broker_for_a_replica_is_not_healthy() {
    let mut cluster = TestCluster::serving(2, 2);
    cluster.supervisor.specs.insert(0, SPEC);
    assert!(cluster.finding("fewer_replicas").starts_with("warning: 2 of 2 shards (0, 1): "));
}
