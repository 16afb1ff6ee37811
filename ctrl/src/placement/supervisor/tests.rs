mod addresses;
mod balance;
mod copies;
mod losses;
mod moves;
mod readiness;
mod repairs;
mod verification;
mod volumes;

use std::collections::BTreeSet;

use felix_control::storage::LogTail;
use felix_control::{FollowerStatus, Lifecycle};
use proptest::prelude::*;
use serde_json::{from_value, json};

use super::*;
use crate::placement::assignment::advance;

const STEP: Duration = Duration::from_millis(250);

/// A model broker. Its name is its index.
#[derive(Clone, Debug)]
struct Model {
    process: u64,
    cores: u16,
    replica: u64,
    lifecycle: Lifecycle,
    running: bool,
    reaches_ctrl: bool,
    stopping: bool,
    halted: bool,
    in_sync: bool,
    end: u64,
    /// The size of each of its replicas.
    bytes: u64,
    tails: Option<[LogTail; 2]>,
    intact: bool,
    /// The salts of its replicas that are damaged, and that have diverged.
    damaged: Option<u64>,
    diverged: Option<u64>,
    repairing: bool,
    /// Whether it finishes a verification that was ordered.
    verifies: bool,
    /// Running brokers that it cannot reach.
    cut_from: Vec<usize>,
    /// What it reports when it is appointed.
    as_leader: ReplicaPhase,
    zone: Option<String>,
    region: &'static str,
    max_shards: Option<u32>,
    /// The salts of the replicas on its disk.
    files: BTreeSet<(ShardRef, u64)>,
    memberships: BTreeMap<ShardRef, Quorum>,
}

impl Model {
    fn new(n: u64) -> Model {
        Model {
            process: n << 32,
            cores: 1,
            replica: n << 48,
            lifecycle: Lifecycle::Live,
            running: true,
            reaches_ctrl: true,
            stopping: false,
            halted: false,
            repairing: false,
            verifies: true,
            in_sync: true,
            end: 0,
            bytes: 0,
            tails: None,
            intact: true,
            damaged: None,
            diverged: None,
            cut_from: Vec::new(),
            as_leader: ReplicaPhase::Serving,
            zone: None,
            region: "home",
            max_shards: None,
            files: BTreeSet::new(),
            memberships: BTreeMap::new(),
        }
    }
}

const SPEC: Spec = Spec { replicas: 3, region: None, leased: false, durable: true, has_log: true };

struct TestCluster {
    supervisor: Supervisor,
    brokers: Vec<Model>,
    now: Duration,
    /// Whether the planner runs.
    plans: bool,
}

impl TestCluster {
    /// New shards with a replica on every broker. Broker 0 is to lead them all.
    fn new(brokers: u64, shards: u32) -> TestCluster {
        let mut supervisor = Supervisor::default();
        let replicas: Vec<_> = (1..brokers).map(|n| n.to_string()).collect();
        for shard in 0..shards {
            let row = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": shard,
                "leader": "0", "replicas": replicas, "generation": 1, "state": "active",
                "quorum": {"term": 0, "leader_process": "0", "voters": []}});
            supervisor.set_row(from_value(row).unwrap(), Duration::ZERO);
        }
        supervisor.specs.insert(0, Spec { replicas: brokers as usize, ..SPEC });
        TestCluster {
            supervisor,
            brokers: (1..=brokers).map(Model::new).collect(),
            now: Duration::ZERO,
            plans: false,
        }
    }

    fn serving(brokers: u64, shards: u32) -> TestCluster {
        let mut cluster = TestCluster::new(brokers, shards);
        assert_eq!(cluster.run(3), vec![Cause::Created; shards as usize]);
        cluster
    }

    /// Like [`TestCluster::serving`], with the planner running.
    fn planning(brokers: u64, shards: u32) -> TestCluster {
        TestCluster { plans: true, ..TestCluster::serving(brokers, shards) }
    }

    fn status(&self, index: usize, row: &Assignment) -> ReplicaStatus {
        let (broker, name, quorum) = (&self.brokers[index], index.to_string(), row.quorum.as_ref().unwrap());
        let id = |node_id: &str| Some(RandomId(self.broker(node_id).replica ^ quorum.salt_of(node_id)));
        let hands_over =
            row.successor.as_ref().is_some_and(|to| quorum.has_voter(to) && self.broker(to).running);
        let follower = |node_id: &String| FollowerStatus {
            node_id: node_id.clone(),
            replica: id(node_id),
            in_sync: self.broker(node_id).in_sync,
            lag: None,
        };
        ReplicaStatus {
            shard: row.shard_ref(),
            replica: id(&name),
            term: quorum.term,
            phase: match row.leader == name {
                _ if broker.diverged == Some(quorum.salt_of(&name)) => ReplicaPhase::Diverged,
                _ if broker.halted => ReplicaPhase::Failed,
                true if hands_over && broker.as_leader == ReplicaPhase::Serving => ReplicaPhase::HandingOver,
                true => broker.as_leader,
                false => ReplicaPhase::Following,
            },
            intact: broker.intact,
            tails: broker.tails,
            end: broker.end,
            followers: row.members().filter(|member| **member != name).map(follower).collect(),
            salt: quorum.salt_of(&name),
            bytes: broker.bytes,
            used_bytes: broker.bytes,
            damaged: broker.damaged == Some(quorum.salt_of(&name)),
            repairing: broker.repairing,
            lost_records: 0,
            salvage: None,
            loading: false,
            reconfigured: Some(quorum.voters_generation),
            verified: if broker.verifies && !broker.repairing { quorum.verification } else { 0 },
        }
    }

    fn broker(&self, node_id: &str) -> &Model {
        &self.brokers[node_id.parse::<usize>().unwrap()]
    }

    /// Creates and deletes the broker's replicas as the rows say, and reports on them.
    fn report(&mut self, index: usize) -> BrokerReport {
        let (name, mut memberships) = (index.to_string(), Vec::new());
        for row in self.supervisor.rows() {
            let (shard, quorum, broker) =
                (row.shard_ref(), row.quorum.as_ref().unwrap(), &mut self.brokers[index]);
            let deleted: Vec<u64> = quorum
                .deletions
                .iter()
                .filter(|order| order.node_id == name)
                .map(|order| order.salt)
                .collect();
            deleted.iter().for_each(|salt| _ = broker.files.remove(&(shard, *salt)));
            if row.has_member(&name) && !quorum.frozen {
                broker.files.insert((shard, quorum.salt_of(&name)));
                broker.memberships.extend((!quorum.voters.is_empty()).then(|| (shard, quorum.clone())));
            }
            memberships.push(Membership { shard, stored: broker.memberships.get(&shard).cloned(), deleted });
        }
        let broker = &self.brokers[index];
        let others = self.brokers.iter().enumerate().filter(|(n, _)| *n != index);
        let suspects = others.filter(|(n, other)| !other.running || broker.cut_from.contains(n));
        let held = self.supervisor.rows().filter(|row| row.has_member(&name));
        BrokerReport {
            process: RandomId(broker.process),
            seq: self.now.as_millis().try_into().unwrap(),
            stopping: broker.stopping,
            suspects: suspects
                .map(|(n, other)| Suspect { node_id: n.to_string(), process: RandomId(other.process) })
                .collect(),
            replicas: held.map(|row| self.status(index, row)).collect(),
            memberships,
            ..BrokerReport::default()
        }
    }

    /// Sends a storage report as the broker's current process, at the current time.
    fn report_storage(&mut self, index: usize, storage: Storage) {
        let storage = Storage { process: RandomId(self.brokers[index].process), at: self.now, ..storage };
        self.supervisor.report_storage(&index.to_string(), storage);
    }

    /// One round of reports and decisions. Checks the invariants of each decision.
    fn step(&mut self) -> Vec<Cause> {
        self.now += STEP;
        let node = |(n, broker): (usize, &Model)| {
            let process = json!({"id": RandomId(broker.process), "cores": broker.cores, "peer_listener": true, "storage": true});
            let status = json!({"lifecycle": broker.lifecycle, "last_heartbeat_at_millis": 0,
                "registered_at_millis": 0, "incarnation": 1, "process": process});
            let spec = json!({"advertise_addr": "", "client_addr": format!("host-{n}:5000"), "zone": broker.zone, "region": broker.region,
                "capacity": {"max_shards": broker.max_shards}});
            from_value(json!({"node_id": n.to_string(), "spec": spec, "status": status})).unwrap()
        };
        self.supervisor.set_nodes(self.brokers.iter().enumerate().map(node).collect(), self.now);
        for n in 0..self.brokers.len() {
            if self.brokers[n].running && self.brokers[n].reaches_ctrl {
                let report = self.report(n);
                assert!(self.supervisor.report(&n.to_string(), report, self.now));
            }
        }
        let mut decisions = self.supervisor.decide(self.now);
        if self.plans && decisions.is_empty() {
            decisions = self.supervisor.start_moves(self.now);
        }
        decisions.iter().map(|decision| self.write(decision)).collect()
    }

    fn write(&mut self, decision: &Decision) -> Cause {
        let row = advance(decision.row.clone(), 0);
        if !matches!(decision.cause, Cause::Frozen | Cause::VotersRecovered) {
            self.check(&row, decision.cause);
        }
        self.supervisor.set_row(row, self.now);
        self.supervisor.written(decision, self.now);
        decision.cause
    }

    fn check(&self, row: &Assignment, cause: Cause) {
        let before = &self.supervisor.shards[&row.shard_ref()].row;
        let (old, new) = (before.quorum.as_ref().unwrap(), row.quorum.as_ref().unwrap());
        assert_eq!(new.term > old.term, cause.starts_term(), "{cause:?}");
        if cause.starts_term() {
            let leader = self.broker(&row.leader);
            assert_eq!(new.leader_process.0, leader.process);
            assert_eq!(
                new.replica_of(&row.leader),
                Some(RandomId(leader.replica ^ new.salt_of(&row.leader)))
            );
        }
        for set in [&new.voters, &new.next_voters].into_iter().filter(|set| !set.is_empty()) {
            let leads =
                |voter: &Voter| voter.node_id == row.leader && voter.replica == new.replica_of(&row.leader);
            assert!(set.iter().any(leads), "the leader votes");
            assert!(set.iter().all(|voter| row.has_member(&voter.node_id)));
            assert!(is_majority(set, |voter| voter.replica.is_some()));
        }
        let kept = old.voters.iter().all(|voter| voter.replica.is_none() || new.voters.contains(voter));
        let same_size = old.voters.is_empty() || old.voters.len() == new.voters.len();
        let alone = cause == Cause::SoleSurvivor && old.voters.len() == 2 || cause == Cause::Forced;
        assert!(
            kept && same_size || new.voters == old.next_voters || alone,
            "voters change through a joint majority"
        );
        let sets = [&old.next_voters, &new.next_voters];
        assert!(sets[0] == sets[1] || sets.iter().any(|set| set.is_empty()), "one voter change at a time");
    }

    fn run(&mut self, seconds: u32) -> Vec<Cause> {
        (0..seconds * 4).flat_map(|_| self.step()).collect()
    }

    fn restart_ctrl(&mut self) {
        let old = std::mem::take(&mut self.supervisor);
        old.rows().for_each(|row| self.supervisor.set_row(row.clone(), self.now));
        self.supervisor.recall(from_value(json!(old.observations())).unwrap());
        (self.supervisor.specs, self.supervisor.policy, self.supervisor.started_at) =
            (old.specs, old.policy, self.now);
    }

    fn leaders(&self) -> Vec<usize> {
        self.supervisor.loads().values().map(|load| load.leaders).collect()
    }

    fn state(&self) -> ShardState {
        self.supervisor.condition(ShardRef { incarnation: 0, index: 0 }, self.now).unwrap().state
    }
}

#[test]
fn every_kind_of_leader_failure_spreads_all_its_shards_over_the_survivors_at_once() {
    let check = |cause, fail: fn(&mut Model)| {
        let mut cluster = TestCluster::serving(3, 100);
        fail(&mut cluster.brokers[0]);
        assert_eq!(cluster.step(), [cause; 100]);
        let new_terms = cluster.run(2).into_iter().filter(|cause| cause.starts_term()).count();
        assert_eq!((new_terms, cluster.leaders()), (0, vec![0, 50, 50]), "{cause:?}");
    };
    check(Cause::Unreachable, |leader| leader.running = false);
    check(Cause::Expired, |leader| leader.lifecycle = Lifecycle::Down);
    check(Cause::Deregistered, |leader| leader.lifecycle = Lifecycle::Left);
    check(Cause::Shutdown, |leader| leader.stopping = true);
    check(Cause::Resigned, |leader| leader.as_leader = ReplicaPhase::Resigned);
    check(Cause::ReplicaFailed, |leader| leader.halted = true);
    check(Cause::Restarted, |leader| (leader.process, leader.reaches_ctrl) = (1, false));
    check(Cause::Restarted, |wiped| (wiped.process, wiped.replica) = (1, 1));
}

#[test]
fn a_working_leader_is_left_alone() {
    let disturbances: [fn(&mut TestCluster); 5] = [
        |cluster| cluster.brokers[1].cut_from = vec![0, 2],
        |cluster| cluster.brokers[0].lifecycle = Lifecycle::Draining,
        |cluster| cluster.brokers[0].as_leader = ReplicaPhase::Recovering,
        |cluster| cluster.brokers[0].reaches_ctrl = false,
        TestCluster::restart_ctrl,
    ];
    let mut cluster = TestCluster::serving(3, 1);
    for disturb in disturbances {
        disturb(&mut cluster);
        assert_eq!(cluster.run(10), []);
    }
}

#[test]
fn a_wiped_or_halted_replica_does_not_complete_a_majority() {
    for damage in [(|broker| broker.replica = 1) as fn(&mut Model), |broker| broker.halted = true] {
        let mut cluster = TestCluster::serving(3, 1);
        damage(&mut cluster.brokers[1]);
        cluster.brokers[0].running = false;
        assert_eq!((cluster.run(60), cluster.state()), (vec![], ShardState::Unavailable));
    }
}

#[test]
fn an_in_sync_follower_is_preferred() {
    let mut cluster = TestCluster::serving(3, 4);
    cluster.brokers[1].in_sync = false;
    cluster.step();
    cluster.brokers[0].running = false;
    cluster.step();
    assert_eq!(cluster.leaders(), [0, 0, 4]);
}

#[test]
fn stalled_promotions_rotate_through_the_voters_with_backoff() {
    let mut cluster = TestCluster::new(3, 1);
    cluster.brokers.iter_mut().for_each(|broker| broker.as_leader = ReplicaPhase::Fencing);
    let (mut times, mut leaders) = (Vec::new(), String::new());
    for _ in 0..400 {
        if !cluster.step().is_empty() {
            times.push(cluster.now.as_secs());
            leaders += &cluster.supervisor.rows().next().unwrap().leader;
        }
    }
    assert_eq!((times, &*leaders), (vec![0, 5, 10, 15, 23, 39, 69, 99], "01201201"));
}

#[test]
fn a_stalled_leader_with_a_broken_link_is_replaced_sooner() {
    let mut cluster = TestCluster::new(3, 1);
    (cluster.brokers[0].as_leader, cluster.brokers[0].cut_from) = (ReplicaPhase::Fencing, vec![1]);
    assert_eq!(cluster.run(2), [Cause::Created, Cause::Stalled]);
}

#[test]
fn a_member_that_is_down_at_creation_gets_its_vote_later() {
    let mut cluster = TestCluster::new(3, 1);
    cluster.brokers[0].running = false;
    assert_eq!((cluster.run(3), cluster.state()), (vec![Cause::Created], ShardState::Serving));
    let leaders = cluster.leaders();
    cluster.brokers[0].running = true;
    assert_eq!((cluster.run(3), cluster.leaders()), (vec![Cause::Progress, Cause::VotersChanged], leaders));
}

#[test]
fn a_shard_with_records_never_gets_new_voters() {
    let mut cluster = TestCluster::new(3, 1);
    cluster.brokers[2].end = 5;
    assert_eq!((cluster.run(9), cluster.state()), (vec![Cause::Frozen], ShardState::Frozen));
}

#[test]
fn after_a_restart_of_everything_only_a_slightly_late_leader_keeps_its_shards() {
    for (late_seconds, leaders) in [(1, [2, 0, 0]), (3, [0, 1, 1])] {
        let mut cluster = TestCluster::serving(3, 2);
        cluster.restart_ctrl();
        cluster.brokers.iter_mut().for_each(|broker| broker.process += 1);
        cluster.brokers[0].running = false;
        cluster.run(late_seconds);
        cluster.brokers[0].running = true;
        cluster.run(1);
        assert_eq!((cluster.leaders(), cluster.state()), (leaders.into(), ShardState::Serving));
    }
}

#[test]
fn outdated_reports_and_suspicions_are_ignored() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers[0].running = false;
    let [old_leader, first, second] = [0, 1, 2].map(|n| cluster.report(n));
    (cluster.brokers[0].running, cluster.brokers[0].process) = (true, 1);
    assert_eq!(cluster.run(1), [Cause::Restarted]);
    let delayed = BrokerReport { seq: 1, stopping: true, ..cluster.report(0) };
    assert!(!cluster.supervisor.report("0", old_leader, cluster.now));
    cluster.supervisor.report("0", delayed, cluster.now);
    cluster.supervisor.report("1", BrokerReport { seq: u64::MAX, ..first }, cluster.now);
    cluster.supervisor.report("2", BrokerReport { seq: u64::MAX, ..second }, cluster.now);
    assert_eq!(cluster.supervisor.decide(cluster.now), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_faults_keep_the_invariants_and_healing_gives_a_stable_leader(
        count in 2..=5_usize,
        faults in prop::collection::vec((0..10, 0..5_usize, 0..6), 0..40),
    ) {
        let mut cluster = TestCluster::new(count as u64, 2);
        let healthy = cluster.brokers.clone();
        for (fault, n, steps) in faults {
            let broker = &mut cluster.brokers[n % count];
            match fault {
                0 => broker.running = false,
                1 => broker.reaches_ctrl = false,
                2 => broker.halted = true,
                3 => broker.lifecycle = Lifecycle::Down,
                4 => broker.as_leader = [ReplicaPhase::Fencing, ReplicaPhase::Resigned][n % 2],
                5 => broker.cut_from.push((n + 1) % count),
                6 => cluster.restart_ctrl(),
                // Only a minority is ever wiped.
                7 if n < (count - 1) / 2 => {
                    (broker.replica, broker.process) = (broker.replica + 1, broker.process + 1);
                }
                _ => *broker = Model { process: broker.process + 1, replica: broker.replica, ..healthy[n % count].clone() },
            }
            (0..steps).for_each(|_| drop(cluster.step()));
        }
        for (broker, healthy) in cluster.brokers.iter_mut().zip(healthy) {
            *broker = Model { process: broker.process, replica: broker.replica, ..healthy };
        }
        cluster.run(3);
        prop_assert_eq!((cluster.run(3), cluster.state()), (vec![], ShardState::Serving));
    }
}
