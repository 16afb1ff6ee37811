//! Routes, logs and reports of replicated shards.

use std::sync::Arc;
use std::time::Duration;

use felix_control::{NodePage, Quorum, RandomId, ReportAck, Voter};
use felix_datapath::admin::logs::{CarriesOrders, LogRegistry};
use felix_datapath::admin_messages::{LogOrder, Owner, Routes};
use felix_datapath::cluster::{PeerHealth, PeerReport, Phase, ReplicaReport};
use felix_replica::ReplicaId;
use felix_runtime::Tick;
use felix_wire::id::{CoreId, Generation, Offset};

use super::routes::{TestRouter, node, route};
use super::*;
use crate::node::agent::catalog::Reply;
use crate::node::agent::reports::Reporter;

#[derive(Default)]
struct Orders(Vec<(CoreId, LogOrder)>);

impl CarriesOrders for Orders {
    fn order(&mut self, core: CoreId, order: LogOrder) {
        self.0.push((core, order));
    }
}

/// Three cores and two volumes.
fn router() -> TestRouter {
    let mut router = TestRouter::new(3);
    router.logs = LogRegistry::for_volumes(vec!["/a".into(), "/b".into()]);
    router.logs.recovered(vec![empty_volume(), empty_volume()], 3, || 7);
    let nodes = NodePage { items: vec![node("other", "127.0.0.1:1")], ..NodePage::default() };
    router.catalog.handle_reply(Reply::Nodes(nodes), Tick::ZERO);
    router
}

fn quorum(term: u64) -> Quorum {
    let voters = ["me", "other"].map(|node| Voter { node_id: node.into(), replica: Some(RandomId(1)) });
    Quorum { term, voters: voters.into(), ..Quorum::default() }
}

/// Rewrites the rows of eight shards, at a new generation.
fn assign(router: &mut TestRouter, [leader, follower]: [&str; 2], quorum: Option<Quorum>) -> Arc<Routes> {
    let row = |shard| Assignment {
        replicas: vec![follower.into()],
        quorum: quorum.clone(),
        ..assignment("q", shard, leader, 100 + router.seq, 1)
    };
    router.say(vec![Stream { durable: true, ..stream("q", 8, 1) }], (0..8).map(row).collect())
}

#[test]
fn a_follower_gets_both_logs_on_one_core_and_volume_and_keeps_them_until_deletion() {
    let (mut router, mut orders) = (router(), Orders::default());
    let following = assign(&mut router, ["other", "me"], Some(quorum(5)));
    router.logs.follow(&following, &mut orders);
    let leading = assign(&mut router, ["me", "other"], Some(quorum(6)));
    router.logs.follow(&leading, &mut orders);
    assert_eq!(orders.0.len(), 16);
    let stream = route(&leading, "q");
    for (pair, owner) in orders.0.chunks(2).zip(&stream.owners) {
        let [(core, LogOrder::Open { volume, .. }), (core_2, LogOrder::Open { volume: volume_2, .. })] = pair
        else {
            panic!("{pair:?}")
        };
        assert_eq!((core, volume), (core_2, volume_2));
        assert_eq!(*owner, Owner::Here { core: *core, generation: Generation(6) });
    }
    let same_term = assign(&mut router, ["me", "other"], Some(quorum(6)));
    assert_eq!(route(&same_term, "q"), stream);
    router.logs.ended(stream.resource, &stream.name, (stream.incarnation, 8), &mut orders);
    assert_eq!(orders.0.iter().filter(|(_, order)| matches!(order, LogOrder::Delete { .. })).count(), 16);
}

#[test]
fn a_replica_is_never_served_without_its_voters() {
    let mut router = router();
    assert!(assign(&mut router, ["other", "me"], None).cluster.replicas.is_empty());
    let frozen = Quorum { frozen: true, ..quorum(5) };
    for (quorum, replicas) in [(Some(Quorum::default()), 8), (Some(frozen), 0), (None, 0)] {
        let routes = assign(&mut router, ["me", "other"], quorum);
        router.logs.follow(&routes, &mut Orders::default());
        assert_eq!(routes.cluster.replicas.len(), replicas);
        assert!(matches!(route(&routes, "q").owners[0], Owner::Nobody { .. } | Owner::NoLog { .. }));
    }
}

fn reporter() -> (Reporter, Arc<Routes>) {
    let routes = assign(&mut router(), ["me", "other"], Some(quorum(5)));
    let mut reporter = Reporter::new(1);
    reporter.set_routes(&routes);
    (reporter, routes)
}

#[test]
fn roles_are_reported_at_once_progress_each_second_and_everything_after_a_restart() {
    let (mut reporter, routes) = reporter();
    let mut step = |ms, changed, phase, epoch: Option<u64>| {
        let report = |&shard| ReplicaReport {
            shard,
            replica: Some(ReplicaId(1)),
            term: Generation(5),
            phase,
            intact: true,
            ends: [Offset(ms); 2],
            last_terms: [Generation(5); 2],
            committed: [Offset(0); 2],
            followers: Vec::new(),
            salt: 0,
            bytes: 0,
            damaged: false,
            repairing: false,
            lost_records: 0,
            verified: 0,
            used_bytes: 0,
            salvage: None,
            loading: false,
            reconfigured: None,
        };
        reporter.replicas_changed(routes.cluster.replicas.keys().take(changed).map(report).collect());
        let now = Tick::ZERO + Duration::from_millis(ms);
        let sent = reporter.next(now)?.replicas.len();
        reporter
            .handle_reply(epoch.map(|epoch| ReportAck { epoch: RandomId(epoch), handing_over: false }), now);
        Some(sent)
    };
    assert_eq!(step(0, 8, Phase::Serving, Some(1)), Some(8));
    assert_eq!(step(1, 3, Phase::Serving, Some(1)), None);
    assert_eq!(step(1_000, 0, Phase::Serving, Some(1)), Some(3));
    assert_eq!(step(1_001, 2, Phase::Resigned, None), Some(2));
    assert_eq!(step(1_002, 0, Phase::Resigned, None), None, "a failure is retried after a pause");
    assert_eq!(step(1_300, 0, Phase::Resigned, Some(1)), Some(0));
    assert_eq!(step(1_300, 0, Phase::Resigned, Some(1)), Some(2));
    assert_eq!(step(2_000, 0, Phase::Resigned, Some(2)), Some(0));
    assert_eq!(step(2_000, 0, Phase::Resigned, Some(2)), Some(8));
}

#[test]
fn a_peer_is_suspected_at_once_if_it_is_dead_or_no_core_hears_it() {
    let (mut reporter, _) = reporter();
    let mut suspects = |core, process, health| {
        reporter.peer_changed(PeerReport {
            core: CoreId(core),
            node: "other".parse().unwrap(),
            process,
            health,
        });
        let report = reporter.next(Tick::ZERO)?;
        reporter.handle_reply(Some(ReportAck { epoch: RandomId(1), handing_over: false }), Tick::ZERO);
        Some(report.suspects.len())
    };
    assert_eq!(suspects(0, 0, Some(PeerHealth::Up)), Some(0));
    assert_eq!(suspects(1, 9, Some(PeerHealth::Dead)), None, "an earlier process");
    assert_eq!(suspects(1, 0, Some(PeerHealth::Dead)), Some(1));
    assert_eq!(suspects(1, 0, Some(PeerHealth::Silent)), Some(0));
    assert_eq!(suspects(0, 0, None), Some(1));
}

#[test]
fn only_a_kafka_broker_learns_the_replicas_of_shards_that_it_does_not_hold() {
    let mut router = router();
    assert!(assign(&mut router, ["other", "third"], Some(quorum(5))).cluster.replica_sets.is_empty());
    router.maker.serves_kafka = true;
    let routes = assign(&mut router, ["other", "third"], Some(quorum(5)));
    let sets = routes.cluster.replica_sets.values();
    let names: Vec<Vec<&str>> = sets.map(|set| set.iter().map(|node| node.as_str()).collect()).collect();
    assert_eq!(names, [["other", "third"]; 8]);
}

#[test]
fn publishers_are_recorded_by_setting_or_feature() {
    let records = |setting: bool, features: &[&str]| {
        let mut router = router();
        router.maker.record_publishers = setting;
        let fleet_features = features.iter().map(ToString::to_string).collect();
        router
            .catalog
            .handle_reply(Reply::Nodes(NodePage { fleet_features, ..NodePage::default() }), Tick::ZERO);
        router.say(Vec::new(), Vec::new()).cluster.record_publishers
    };
    assert!(!records(false, &[]));
    assert!(records(true, &[]));
    assert!(records(false, &["publisher_principal"]));
}
