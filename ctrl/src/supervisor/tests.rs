use felix_wire::control::{FollowerStatus, Lifecycle};
use proptest::prelude::*;
use serde_json::{from_value, json};

use super::*;
use crate::assignment::advance;

const STEP: Duration = Duration::from_millis(250);

/// A model broker. Its name is its index.
#[derive(Clone, Debug)]
struct Model {
    process: u64,
    replica: u64,
    lifecycle: Lifecycle,
    running: bool,
    reaches_ctrl: bool,
    stopping: bool,
    halted: bool,
    in_sync: bool,
    end: u64,
    /// Running brokers that it cannot reach.
    cut_from: Vec<usize>,
    /// What it reports when it is appointed.
    as_leader: ReplicaPhase,
}

struct World {
    supervisor: Supervisor,
    brokers: Vec<Model>,
    now: Duration,
}

impl World {
    /// New shards with a replica on every broker. Broker 0 is to lead them all.
    fn new(brokers: u64, shards: u32) -> World {
        let mut supervisor = Supervisor::default();
        let replicas: Vec<_> = (1..brokers).map(|n| n.to_string()).collect();
        for shard in 0..shards {
            let row = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": shard,
                "leader": "0", "replicas": replicas, "generation": 1, "state": "active",
                "quorum": {"term": 0, "leader_process": "0", "voters": []}});
            supervisor.set_row(from_value(row).unwrap(), Duration::ZERO);
        }
        let model = |n| Model {
            process: n << 32,
            replica: n << 48,
            lifecycle: Lifecycle::Live,
            running: true,
            reaches_ctrl: true,
            stopping: false,
            halted: false,
            in_sync: true,
            end: 0,
            cut_from: Vec::new(),
            as_leader: ReplicaPhase::Serving,
        };
        World { supervisor, brokers: (1..=brokers).map(model).collect(), now: Duration::ZERO }
    }

    fn serving(brokers: u64, shards: u32) -> World {
        let mut world = World::new(brokers, shards);
        assert_eq!(world.run(3), vec![Cause::Created; shards as usize]);
        world
    }

    fn report(&self, index: usize) -> BrokerReport {
        let broker = &self.brokers[index];
        let others = || self.brokers.iter().enumerate().filter(|(n, _)| *n != index);
        let status = |row: &Assignment| ReplicaStatus {
            shard: row.shard_ref(),
            replica: Some(RandomId(broker.replica)),
            term: row.quorum.as_ref().unwrap().term,
            phase: match row.leader == index.to_string() {
                _ if broker.halted => ReplicaPhase::Failed,
                true => broker.as_leader,
                false => ReplicaPhase::Following,
            },
            intact: true,
            end: broker.end,
            followers: others()
                .map(|(n, other)| FollowerStatus {
                    node_id: n.to_string(),
                    in_sync: other.in_sync,
                    lag: None,
                })
                .collect(),
        };
        let suspects = others().filter(|(n, other)| !other.running || broker.cut_from.contains(n));
        BrokerReport {
            process: RandomId(broker.process),
            seq: self.now.as_millis().try_into().unwrap(),
            stopping: broker.stopping,
            suspects: suspects
                .map(|(n, other)| Suspect { node_id: n.to_string(), process: RandomId(other.process) })
                .collect(),
            replicas: self.supervisor.rows().map(status).collect(),
        }
    }

    /// One round of reports and decisions. Checks the invariants of each decision.
    fn step(&mut self) -> Vec<Cause> {
        self.now += STEP;
        let node = |(n, broker): (usize, &Model)| {
            let process =
                json!({"id": RandomId(broker.process), "cores": 1, "peer_listener": true, "storage": true});
            let status = json!({"lifecycle": broker.lifecycle, "last_heartbeat_at_millis": 0,
                "registered_at_millis": 0, "incarnation": 1, "process": process});
            from_value(json!({"node_id": n.to_string(), "spec": {"advertise_addr": ""}, "status": status}))
        };
        self.supervisor.set_nodes(self.brokers.iter().enumerate().map(node).map(Result::unwrap).collect());
        for n in (0..self.brokers.len()).filter(|&n| self.brokers[n].running && self.brokers[n].reaches_ctrl)
        {
            assert!(self.supervisor.report(&n.to_string(), self.report(n), self.now));
        }
        let mut causes = Vec::new();
        for Decision { row, cause, .. } in self.supervisor.decide(self.now) {
            let row = advance(row, 0);
            if cause != Cause::Frozen {
                self.check(&row);
            }
            self.supervisor.set_row(row, self.now);
            causes.push(cause);
        }
        causes
    }

    fn check(&self, row: &Assignment) {
        let old = self.supervisor.shards[&row.shard_ref()].row.quorum.as_ref().unwrap();
        let (new, leader) =
            (row.quorum.as_ref().unwrap(), &self.brokers[row.leader.parse::<usize>().unwrap()]);
        assert!(new.term > old.term);
        assert_eq!(new.leader_process.0, leader.process);
        assert_eq!(new.replica_of(&row.leader), Some(RandomId(leader.replica)));
        assert_eq!((new.voters.len(), row.members().count()), (self.brokers.len(), self.brokers.len()));
        assert!(new.voters.iter().filter(|voter| voter.replica.is_some()).count() > self.brokers.len() / 2);
        assert!(old.voters.iter().all(|voter| voter.replica.is_none() || new.voters.contains(voter)));
    }

    fn run(&mut self, seconds: u32) -> Vec<Cause> {
        (0..seconds * 4).flat_map(|_| self.step()).collect()
    }

    fn restart_ctrl(&mut self) {
        for row in std::mem::take(&mut self.supervisor).rows() {
            self.supervisor.set_row(row.clone(), self.now);
        }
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
        let mut world = World::serving(3, 100);
        fail(&mut world.brokers[0]);
        assert_eq!(world.step(), [cause; 100]);
        assert_eq!((world.run(2), world.leaders()), (vec![], vec![0, 50, 50]), "{cause:?}");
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
    let disturbances: [fn(&mut World); 5] = [
        |world| world.brokers[1].cut_from = vec![0, 2],
        |world| world.brokers[0].lifecycle = Lifecycle::Draining,
        |world| world.brokers[0].as_leader = ReplicaPhase::Recovering,
        |world| world.brokers[0].reaches_ctrl = false,
        World::restart_ctrl,
    ];
    let mut world = World::serving(3, 1);
    for disturb in disturbances {
        disturb(&mut world);
        assert_eq!(world.run(10), []);
    }
}

#[test]
fn a_wiped_or_halted_replica_does_not_complete_a_majority() {
    for damage in [(|broker| broker.replica = 1) as fn(&mut Model), |broker| broker.halted = true] {
        let mut world = World::serving(3, 1);
        damage(&mut world.brokers[1]);
        world.brokers[0].running = false;
        assert_eq!((world.run(60), world.state()), (vec![], ShardState::Unavailable));
    }
}

#[test]
fn an_in_sync_follower_is_preferred() {
    let mut world = World::serving(3, 4);
    world.brokers[1].in_sync = false;
    world.step();
    world.brokers[0].running = false;
    world.step();
    assert_eq!(world.leaders(), [0, 0, 4]);
}

#[test]
fn stalled_promotions_rotate_through_the_voters_with_backoff() {
    let mut world = World::new(3, 1);
    world.brokers.iter_mut().for_each(|broker| broker.as_leader = ReplicaPhase::Fencing);
    let (mut times, mut leaders) = (Vec::new(), String::new());
    for _ in 0..400 {
        if !world.step().is_empty() {
            times.push(world.now.as_secs());
            leaders += &world.supervisor.rows().next().unwrap().leader;
        }
    }
    assert_eq!((times, &*leaders), (vec![0, 5, 10, 15, 23, 39, 69, 99], "01201201"));
}

#[test]
fn a_stalled_leader_with_a_broken_link_is_replaced_sooner() {
    let mut world = World::new(3, 1);
    (world.brokers[0].as_leader, world.brokers[0].cut_from) = (ReplicaPhase::Fencing, vec![1]);
    assert_eq!(world.run(2), [Cause::Created, Cause::Stalled]);
}

#[test]
fn a_member_that_is_down_at_creation_gets_its_vote_later() {
    let mut world = World::new(3, 1);
    world.brokers[0].running = false;
    assert_eq!((world.run(3), world.state()), (vec![Cause::Created], ShardState::Serving));
    let leaders = world.leaders();
    world.brokers[0].running = true;
    assert_eq!((world.run(3), world.leaders()), (vec![Cause::VoterJoined], leaders));
}

#[test]
fn a_shard_with_records_never_gets_new_voters() {
    let mut world = World::new(3, 1);
    world.brokers[2].end = 5;
    assert_eq!((world.run(9), world.state()), (vec![Cause::Frozen], ShardState::Frozen));
}

#[test]
fn after_a_restart_of_everything_only_a_slightly_late_leader_keeps_its_shards() {
    for (late_seconds, leaders) in [(1, [2, 0, 0]), (3, [0, 1, 1])] {
        let mut world = World::serving(3, 2);
        world.restart_ctrl();
        world.brokers.iter_mut().for_each(|broker| broker.process += 1);
        world.brokers[0].running = false;
        world.run(late_seconds);
        world.brokers[0].running = true;
        world.run(1);
        assert_eq!((world.leaders(), world.state()), (leaders.into(), ShardState::Serving));
    }
}

#[test]
fn outdated_reports_and_suspicions_are_ignored() {
    let mut world = World::serving(3, 1);
    world.brokers[0].running = false;
    let [old_leader, first, second] = [0, 1, 2].map(|n| world.report(n));
    (world.brokers[0].running, world.brokers[0].process) = (true, 1);
    assert_eq!(world.run(1), [Cause::Restarted]);
    let delayed = BrokerReport { seq: 1, stopping: true, ..world.report(0) };
    assert!(!world.supervisor.report("0", old_leader, world.now));
    world.supervisor.report("0", delayed, world.now);
    world.supervisor.report("1", BrokerReport { seq: u64::MAX, ..first }, world.now);
    world.supervisor.report("2", BrokerReport { seq: u64::MAX, ..second }, world.now);
    assert_eq!(world.supervisor.decide(world.now), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_faults_keep_the_invariants_and_healing_gives_a_stable_leader(
        count in 2..=5_usize,
        faults in prop::collection::vec((0..10, 0..5_usize, 0..6), 0..40),
    ) {
        let mut world = World::new(count as u64, 2);
        let healthy = world.brokers.clone();
        for (fault, n, steps) in faults {
            let broker = &mut world.brokers[n % count];
            match fault {
                0 => broker.running = false,
                1 => broker.reaches_ctrl = false,
                2 => broker.halted = true,
                3 => broker.lifecycle = Lifecycle::Down,
                4 => broker.as_leader = [ReplicaPhase::Fencing, ReplicaPhase::Resigned][n % 2],
                5 => broker.cut_from.push((n + 1) % count),
                6 => world.restart_ctrl(),
                // Only a minority is ever wiped.
                7 if n < (count - 1) / 2 => {
                    (broker.replica, broker.process) = (broker.replica + 1, broker.process + 1);
                }
                _ => *broker = Model { process: broker.process + 1, ..healthy[n % count].clone() },
            }
            (0..steps).for_each(|_| drop(world.step()));
        }
        for (broker, healthy) in world.brokers.iter_mut().zip(healthy) {
            *broker = Model { process: broker.process, replica: broker.replica, ..healthy };
        }
        world.run(3);
        prop_assert_eq!((world.run(3), world.state()), (vec![], ShardState::Serving));
    }
}
