use felix_control::{Capacity, NodeProcess, NodeSpec, NodeStatus};

use super::*;

const RULES: LeaseRules = LeaseRules { expiry: secs(15), margin: secs(4) };

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn node(incarnation: u64, lifecycle: Lifecycle) -> Node {
    Node {
        node_id: "n".into(),
        spec: NodeSpec {
            advertise_addr: "127.0.0.1:1".into(),
            client_addr: None,
            kafka_addr: None,
            region: "local".into(),
            zone: None,
            labels: Default::default(),
            capacity: Capacity::default(),
        },
        status: NodeStatus {
            lifecycle,
            last_heartbeat_at_millis: 0,
            registered_at_millis: 0,
            incarnation,
            features: Vec::new(),
            process: None,
            storage: Default::default(),
        },
    }
}

#[test]
fn a_node_is_condemned_only_after_lease_and_margin_of_silence() {
    let mut leases = Leases::new(RULES, secs(100));
    let live = node(1, Lifecycle::Live);
    leases.registered("n", 1, secs(100), 7);
    assert_eq!(leases.heard("n", 1, secs(110), 8), Heard::Renewed);
    assert!(!leases.condemn(&live, secs(128)));
    assert!(leases.is_late(&live, secs(126)));
    assert!(!leases.is_late(&live, secs(125)));
    assert!(leases.condemn(&live, secs(129)));
    assert_eq!(leases.last_wall_millis(&live), Some(8));
}

#[test]
fn a_heartbeat_that_races_with_the_sweep_must_register_again() {
    let mut leases = Leases::new(RULES, secs(0));
    leases.registered("n", 1, secs(0), 0);
    assert!(leases.condemn(&node(1, Lifecycle::Live), secs(19)));
    assert_eq!(leases.heard("n", 1, secs(19), 0), Heard::Condemned);
    assert_eq!(leases.heard("n", 1, secs(20), 0), Heard::Condemned);
    leases.registered("n", 2, secs(21), 0);
    assert_eq!(leases.heard("n", 2, secs(22), 0), Heard::Renewed);
}

#[test]
fn a_fresh_process_waits_a_whole_window_for_nodes_it_never_heard() {
    let mut leases = Leases::new(RULES, secs(1_000));
    let live = node(4, Lifecycle::Live);
    assert!(!leases.condemn(&live, secs(1_018)));
    assert!(leases.condemn(&live, secs(1_019)));
    assert_eq!(leases.heard("n", 4, secs(1_019), 0), Heard::Condemned);
}

#[test]
fn a_fresh_process_takes_the_first_heartbeat_of_a_known_registration() {
    let mut leases = Leases::new(RULES, secs(1_000));
    assert_eq!(leases.heard("n", 4, secs(1_010), 5), Heard::Renewed);
    assert!(!leases.condemn(&node(4, Lifecycle::Draining), secs(1_028)));
    assert!(leases.condemn(&node(4, Lifecycle::Draining), secs(1_029)));
}

#[test]
fn nodes_that_do_not_serve_are_never_condemned() {
    let mut leases = Leases::new(RULES, secs(0));
    for lifecycle in [Lifecycle::Down, Lifecycle::Left] {
        assert!(!leases.condemn(&node(1, lifecycle), secs(1_000)));
    }
}

#[test]
fn a_late_heartbeat_never_moves_time_back() {
    let mut leases = Leases::new(RULES, secs(0));
    leases.registered("n", 1, secs(50), 0);
    leases.heard("n", 1, secs(40), 0);
    assert_eq!(leases.silence(&node(1, Lifecycle::Live), secs(60)), secs(10));
}

#[test]
fn a_forgotten_node_counts_as_never_heard() {
    let mut leases = Leases::new(RULES, secs(0));
    leases.registered("n", 1, secs(50), 3);
    leases.forget("n");
    assert_eq!(leases.last_wall_millis(&node(1, Lifecycle::Live)), None);
    assert_eq!(leases.silence(&node(1, Lifecycle::Live), secs(60)), secs(60));
}

#[test]
fn a_node_read_before_it_registered_again_is_left_alone() {
    let mut leases = Leases::new(RULES, secs(0));
    leases.registered("n", 2, secs(100), 0);
    assert!(!leases.condemn(&node(1, Lifecycle::Live), secs(101)));
    assert!(!leases.condemn(&node(2, Lifecycle::Live), secs(118)));
    assert!(leases.condemn(&node(2, Lifecycle::Live), secs(119)));
}

#[test]
fn a_late_heartbeat_does_not_replace_a_newer_registration() {
    let mut leases = Leases::new(RULES, secs(0));
    leases.registered("n", 2, secs(100), 0);
    assert_eq!(leases.heard("n", 1, secs(100), 0), Heard::Condemned);
    assert!(!leases.condemn(&node(2, Lifecycle::Live), secs(101)));
}

#[test]
fn a_down_broker_keeps_its_in_memory_shards_while_a_majority_may_reach_it() {
    let peer = |name: &str, lifecycle| {
        let mut node = Node { node_id: name.into(), ..node(1, lifecycle) };
        node.status.process = Some(NodeProcess { peer_listener: true, ..NodeProcess::default() });
        node
    };
    let nodes = [peer("a", Lifecycle::Live), peer("b", Lifecycle::Down), peer("c", Lifecycle::Down)];
    let b_may_lead = |c_heard_at, witnessed_at: Option<u64>| {
        let mut leases = Leases::new(RULES, secs(0));
        for (name, at) in [("a", 500), ("b", 400), ("c", c_heard_at)] {
            leases.registered(name, 1, secs(at), 0);
        }
        witnessed_at.into_iter().for_each(|at| leases.witness("b", secs(at)));
        leases.suppose_majorities(&nodes, secs(500));
        leases.may_still_lead(&nodes[1], secs(500))
    };
    assert!(b_may_lead(400, None) && b_may_lead(370, None), "b and c may be a majority behind a partition");
    assert!(!b_may_lead(300, None), "b knew that c was down");
    assert!(b_may_lead(300, Some(482)) && !b_may_lead(300, Some(481)));
}

#[test]
fn an_incumbent_is_gone_only_once_nobody_has_heard_it_for_a_lease() {
    let mut leases = Leases::new(RULES, secs(100));
    let [live, down, left] = [Lifecycle::Live, Lifecycle::Down, Lifecycle::Left].map(|state| node(1, state));
    assert_eq!(leases.incumbent(&live, secs(60), secs(101)), Incumbent::MayBeAlive, "just after a failover");
    leases.heard("n", 1, secs(110), 0);
    assert_eq!(leases.incumbent(&live, secs(2), secs(111)), Incumbent::MayBeAlive, "a delayed heartbeat");
    assert_eq!(leases.incumbent(&live, secs(6), secs(111)), Incumbent::Alive);
    assert_eq!(leases.incumbent(&live, secs(6), secs(126)), Incumbent::Gone);
    leases.witness("n", secs(130));
    assert_eq!(leases.incumbent(&down, secs(60), secs(140)), Incumbent::MayBeAlive, "its peers reach it");
    assert_eq!(leases.incumbent(&left, secs(60), secs(140)), Incumbent::Gone);
    assert_eq!(leases.incumbent(&down, secs(60), secs(146)), Incumbent::Gone);
}
