use std::sync::Arc;
use std::time::Duration;

use felix_control::{
    Capacity, KeyRouting, Lifecycle, Node, NodePage, NodePlacement, NodeSpec, NodeStatus, NodeView,
};
use felix_datapath::admin::logs::LogRegistry;
use felix_datapath::admin_messages::{Owner, RecoveredVolume, Routes, StreamName, StreamRoute, log_key};
use felix_datapath::id::LogRole;
use felix_runtime::Tick;
use felix_wire::id::{Generation, Incarnation, NodeId, ShardIndex};
use felix_wire::routing::KeyMapping;

use super::*;
use crate::node::agent::catalog::{Catalog, FeedReply, Reply};
use crate::node::agent::routes::RouteMaker;

pub(crate) struct TestRouter {
    pub catalog: Catalog,
    pub maker: RouteMaker,
    pub logs: LogRegistry,
    pub seq: u64,
}

impl TestRouter {
    pub(crate) fn new(cores: u16) -> TestRouter {
        let catalog = Catalog::new(Duration::from_secs(2));
        let logs = LogRegistry::for_volumes(Vec::new());
        TestRouter { catalog, maker: RouteMaker::new(NodeId::new("me").unwrap(), cores, 0), logs, seq: 0 }
    }

    /// Replaces the control plane's state, with complete snapshots at a later sequence.
    pub(crate) fn say(&mut self, streams: Vec<Stream>, assignments: Vec<Assignment>) -> Arc<Routes> {
        self.seq += 1;
        let replies = [
            Reply::Tenants(FeedReply::Snapshot(snapshot(vec![tenant("t"), tenant("bare")], self.seq))),
            Reply::Streams(FeedReply::Snapshot(snapshot(streams, self.seq))),
            Reply::Assignments(FeedReply::Snapshot(snapshot(assignments, self.seq))),
        ];
        for reply in replies {
            self.catalog.handle_reply(reply, Tick::ZERO);
        }
        self.maker.make(&self.catalog, &self.logs)
    }
}

pub(crate) fn route(routes: &Routes, name: &str) -> Arc<StreamRoute> {
    Arc::clone(routes.stream(("t", "n", name), &mut String::new()).unwrap())
}

pub(crate) fn node(id: &str, addr: &str) -> NodeView {
    NodeView {
        node: Node {
            node_id: id.to_owned(),
            spec: NodeSpec {
                advertise_addr: addr.to_owned(),
                client_addr: Some(addr.to_owned()),
                kafka_addr: None,
                region: "local".to_owned(),
                zone: None,
                labels: Default::default(),
                capacity: Capacity::default(),
            },
            status: NodeStatus {
                lifecycle: Lifecycle::Live,
                last_heartbeat_at_millis: 0,
                registered_at_millis: 0,
                incarnation: 1,
                features: Vec::new(),
                process: None,
                storage: Default::default(),
            },
        },
        placement: NodePlacement { eligible: true, routable: true, reasons: Vec::new(), heartbeat_age_ms: 0 },
        load: None,
    }
}

#[test]
fn a_shard_is_here_elsewhere_or_nowhere_as_its_assignment_says() {
    let mut router = TestRouter::new(2);
    router.catalog.handle_reply(
        Reply::Nodes(NodePage { items: vec![node("other", "10.0.0.2:5000")], ..NodePage::default() }),
        Tick::ZERO,
    );
    let mut moving = assignment("s", 2, "me", 4, 1);
    moving.state = AssignmentState::Draining;
    let assignments = vec![
        assignment("s", 0, "me", 3, 1),
        assignment("s", 1, "other", 5, 1),
        moving,
        assignment("s", 3, "stranger", 6, 1),
    ];
    let routes = router.say(vec![stream("s", 5, 1)], assignments);
    let route = route(&routes, "s");
    assert!(matches!(route.owners[0], Owner::Here { generation: Generation(3), .. }));
    let Owner::Node { node, addr, generation } = &route.owners[1] else { panic!("{:?}", route.owners[1]) };
    assert_eq!(
        (node.as_str(), addr.as_deref(), *generation),
        ("other", Some("10.0.0.2:5000"), Generation(5))
    );
    assert_eq!(route.owners[2], Owner::Nobody { reason: "moving" });
    assert!(matches!(&route.owners[3], Owner::Node { addr: None, .. }));
    assert_eq!(route.owners[4], Owner::Nobody { reason: "not_assigned" });
    assert!(routes.has_tenant("bare") && !routes.has_tenant("nobody"));
}

#[test]
fn an_assignment_of_another_incarnation_is_ignored() {
    let mut router = TestRouter::new(1);
    let routes = router.say(vec![stream("s", 1, 2)], vec![assignment("s", 0, "me", 9, 1)]);
    assert_eq!(route(&routes, "s").owners, [Owner::Nobody { reason: "not_assigned" }]);
}

#[test]
fn a_recreated_stream_has_a_number_of_its_own_and_an_unchanged_one_keeps_it() {
    let mut router = TestRouter::new(1);
    let both = |incarnation, generation| {
        let streams = vec![stream("keeps", 1, 1), stream("again", 1, incarnation)];
        let assignments =
            vec![assignment("keeps", 0, "me", 1, 1), assignment("again", 0, "me", generation, incarnation)];
        (streams, assignments)
    };
    let (streams, assignments) = both(1, 1);
    let first = router.say(streams, assignments);
    let (streams, assignments) = both(2, 2);
    let second = router.say(streams, assignments);
    assert!(Arc::ptr_eq(&route(&first, "keeps"), &route(&second, "keeps")));
    assert_ne!(route(&first, "again").uid, route(&second, "again").uid);
    assert!(second.version > first.version);
    let third = router.say(vec![stream("keeps", 1, 1)], vec![assignment("keeps", 0, "me", 1, 1)]);
    assert_eq!(third.iter().count(), 1);
}

#[test]
fn a_new_generation_keeps_the_core_and_a_shard_that_went_away_may_come_back() {
    let mut router = TestRouter::new(4);
    let core = |routes: &Routes| match route(routes, "s").owners[0] {
        Owner::Here { core, .. } => Some(core),
        Owner::Node { .. } | Owner::Nobody { .. } | Owner::NoLog { .. } => None,
    };
    let first = core(&router.say(vec![stream("s", 1, 1)], vec![assignment("s", 0, "me", 1, 1)]));
    let second = core(&router.say(vec![stream("s", 1, 1)], vec![assignment("s", 0, "me", 2, 1)]));
    assert!(first.is_some() && first == second);
    assert_eq!(core(&router.say(vec![stream("s", 1, 1)], vec![assignment("s", 0, "other", 3, 1)])), None);
    assert!(core(&router.say(vec![stream("s", 1, 1)], vec![assignment("s", 0, "me", 4, 1)])).is_some());
}

#[test]
fn four_thousand_shards_spread_over_all_cores_and_absurd_widths_get_no_route() {
    let mut router = TestRouter::new(4);
    let mut wide = stream("wide", 4_096, 1);
    wide.routing = Some(KeyRouting::JumpHash);
    let assignments = (0..4_096).map(|shard| assignment("wide", shard, "me", 1, 1)).collect();
    let routes = router.say(vec![wide, stream("absurd", u32::MAX, 1), stream("none", 0, 1)], assignments);
    assert_eq!(routes.iter().count(), 1);
    let route = route(&routes, "wide");
    assert_eq!((route.mapping, route.shards()), (KeyMapping::JumpHash, 4_096));
    let mut load = [0; 4];
    for owner in &route.owners {
        let Owner::Here { core, .. } = owner else { panic!("{owner:?}") };
        load[usize::from(core.0)] += 1;
    }
    assert_eq!(load, [1_024; 4]);
}

#[test]
fn a_durable_stream_is_not_served_from_memory() {
    let mut router = TestRouter::new(1);
    let durable = Stream { durable: true, ..stream("d", 1, 1) };
    let routes = router.say(vec![durable], vec![assignment("d", 0, "me", 1, 1)]);
    let owners = &route(&routes, "d").owners;
    assert!(matches!(&owners[..], [Owner::NoLog { why }] if why.contains("storage_dir")), "{owners:?}");
}

#[test]
fn a_durable_shard_of_another_node_is_there_whatever_became_of_our_logs() {
    let mut router = TestRouter::new(1);
    let durable = Stream { durable: true, ..stream("d", 1, 1) };
    let routes = router.say(vec![durable], vec![assignment("d", 0, "other", 1, 1)]);
    let owners = &route(&routes, "d").owners;
    assert!(matches!(&owners[..], [Owner::Node { .. }]), "{owners:?}");
}

#[test]
fn a_shard_whose_log_was_refused_says_so_and_what_is_wrong_with_it() {
    let mut router = TestRouter::new(1);
    router.logs = LogRegistry::for_volumes(vec!["/v".into()]);
    let name = StreamName { tenant: "t".into(), namespace: "n".into(), stream: "d".into() };
    let key = log_key(LogRole::Records, &name, Incarnation(1), ShardIndex(0));
    let found =
        RecoveredVolume { refused: vec![(key, "the segment is missing".to_owned())], ..empty_volume() };
    router.logs.recovered(vec![found], 1, || 7);
    let durable = Stream { durable: true, ..stream("d", 2, 1) };
    let assignments = vec![assignment("d", 0, "me", 1, 1), assignment("d", 1, "me", 1, 1)];
    let routes = router.say(vec![durable], assignments);
    let owners = &route(&routes, "d").owners;
    assert!(
        matches!(
            &owners[..],
            [Owner::NoLog { why }, Owner::Here { .. }]
                if why.contains("the segment is missing") && why.contains("felix-broker inspect log")
        ),
        "{owners:?}"
    );
}
