use felix_control::{RandomId, Voter};
use proptest::prelude::*;

use super::*;

pub(super) fn node(id: &str) -> NodeFacts {
    NodeFacts {
        node_id: id.into(),
        region: "local".into(),
        zone: None,
        shards_max: None,
        shards_preferred: None,
        standing: Standing::Eligible,
        replicates: false,
        just_started: false,
        cores: 1,
        bridged_from: Vec::new(),
        full: false,
    }
}

fn nodes(count: usize) -> Vec<NodeFacts> {
    (0..count).map(|n| node(&format!("broker-{n}"))).collect()
}

pub(super) fn shard(stream: &str, index: u32) -> ShardFacts {
    ShardFacts {
        key: AssignmentKey {
            tenant_id: "t".into(),
            namespace: "n".into(),
            kind: ResourceKind::Stream,
            stream: stream.into(),
            shard: index,
        },
        incarnation: 1,
        replication_factor: 1,
        region: None,
        routing: None,
        has_log: false,
        wants_quorum: false,
        storeless: Vec::new(),
        placement: None,
    }
}

fn shards(stream: &str, count: u32) -> Vec<ShardFacts> {
    (0..count).map(|n| shard(stream, n)).collect()
}

fn placement(leader: &str, replicas: &[&str], generation: u64) -> Option<Placement> {
    let replicas = replicas.iter().map(|id| (*id).to_owned()).collect();
    Some(Placement { leader: leader.into(), replicas, generation, quorum: None })
}

fn leaders(plan: &Plan) -> HashMap<String, usize> {
    let mut count = HashMap::new();
    for placement in &plan.placements {
        *count.entry(placement.leader.clone()).or_default() += 1;
    }
    count
}

#[test]
fn with_one_node_every_shard_goes_there() {
    let shards: Vec<_> = shards("a", 7).into_iter().chain(shards("b", 1)).collect();
    let plan = plan(&nodes(1), &shards);
    assert_eq!(plan.placements.len(), 8);
    assert!(plan.placements.iter().all(|s| s.leader == "broker-0" && s.replicas.is_empty()));
    assert!(plan.placements.iter().all(|s| s.state == AssignmentState::Active && s.replaces.is_none()));
    assert_eq!((plan.unplaceable.len(), plan.under_replicated), (0, 0));
}

#[test]
fn without_an_eligible_node_nothing_is_placed() {
    assert_eq!(plan(&[], &shards("a", 1)).unplaceable[0].1, Unplaceable::NoNode);
    for standing in [Standing::Serving, Standing::Gone] {
        let only = NodeFacts { standing, ..node("b") };
        let plan = plan(&[only], &shards("a", 2));
        assert_eq!((plan.placements.len(), plan.unplaceable.len()), (0, 2));
    }
}

#[test]
fn leaderships_are_spread_per_stream_and_over_the_cluster() {
    let mut all = Vec::new();
    for stream in 0..30 {
        all.extend(shards(&format!("stream-{stream}"), 4));
    }
    let plan = plan(&nodes(4), &all);
    assert!(leaders(&plan).values().all(|&count| count == 30), "{:?}", leaders(&plan));
    for stream in 0..30 {
        let of = |s: &&PlannedPlacement| s.key.stream == format!("stream-{stream}");
        let mut used: Vec<_> = plan.placements.iter().filter(of).map(|s| &s.leader).collect();
        used.sort();
        used.dedup();
        assert_eq!(used.len(), 4, "stream {stream}");
    }
    let singles: Vec<_> = (0..40).flat_map(|n| shards(&format!("s{n}"), 1)).collect();
    let spread = leaders(&super::plan(&nodes(4), &singles));
    assert!(spread.values().all(|&count| count == 10), "{spread:?}");
}

#[test]
fn a_shard_with_a_serving_leader_stays() {
    for standing in [Standing::Eligible, Standing::Serving] {
        let facts = [NodeFacts { standing, ..node("old") }, node("new")];
        let held = ShardFacts { placement: placement("old", &[], 3), ..shard("a", 0) };
        assert_eq!(plan(&facts, &[held]), Plan::default());
    }
}

#[test]
fn a_shard_without_a_log_fails_over_and_one_with_a_log_waits() {
    for gone in [Some(NodeFacts { standing: Standing::Gone, ..node("old") }), None] {
        let facts: Vec<_> = gone.into_iter().chain([node("new")]).collect();
        let volatile = ShardFacts { placement: placement("old", &[], 3), ..shard("a", 0) };
        let durable = ShardFacts { placement: placement("old", &[], 5), has_log: true, ..shard("d", 0) };
        let plan = plan(&facts, &[volatile, durable.clone()]);
        assert_eq!(plan.placements.len(), 1);
        let moved = &plan.placements[0];
        assert_eq!((moved.leader.as_str(), moved.replaces), ("new", Some(3)));
        assert_eq!(moved.state, AssignmentState::Active);
        assert_eq!(plan.unplaceable, [(durable.key, Unplaceable::LeaderGone)]);
    }
}

#[test]
fn at_most_64_shards_fail_over_in_one_plan() {
    let volatile: Vec<_> = shards("a", 100)
        .into_iter()
        .map(|s| ShardFacts { placement: placement("old", &[], 1), ..s })
        .collect();
    assert_eq!(plan(&[node("new")], &volatile).placements.len(), FAILOVERS_PER_PLAN_MAX);
}

#[test]
fn a_cap_is_never_passed() {
    let mut facts = nodes(2);
    for facts in &mut facts {
        facts.shards_max = Some(3);
    }
    let plan = plan(&facts, &shards("a", 10));
    assert_eq!(plan.placements.len(), 6);
    assert!(plan.unplaceable.iter().all(|(_, why)| *why == Unplaceable::NoRoom));
    assert!(leaders(&plan).values().all(|&count| count == 3));
}

#[test]
fn regions_are_kept() {
    let facts = [node("here"), NodeFacts { region: "eu".into(), ..node("there") }];
    let european: Vec<_> =
        shards("a", 5).into_iter().map(|s| ShardFacts { region: Some("eu".into()), ..s }).collect();
    assert!(plan(&facts, &european).placements.iter().all(|s| s.leader == "there"));
    assert_eq!(plan(&facts[..1], &european).unplaceable.len(), 5);
}

#[test]
fn followers_go_to_other_zones_first_and_a_missing_copy_is_counted() {
    let zoned = |id: &str, zone: &str| NodeFacts { zone: Some(zone.into()), ..node(id) };
    let facts = [zoned("a1", "a"), zoned("a2", "a"), zoned("a3", "a"), zoned("b1", "b"), zoned("c1", "c")];
    let wanted: Vec<_> =
        shards("s", 40).into_iter().map(|s| ShardFacts { replication_factor: 3, ..s }).collect();
    let spread = plan(&facts, &wanted);
    assert_eq!(spread.under_replicated, 0);
    for placement in &spread.placements {
        let mut zones: Vec<_> =
            placement.replicas.iter().chain([&placement.leader]).map(|id| &id[..1]).collect();
        zones.sort_unstable();
        assert_eq!(zones, ["a", "b", "c"], "{placement:?}");
    }
    let short = plan(&facts[..2], &wanted);
    assert_eq!((short.placements.len(), short.under_replicated), (40, 40));
    assert!(short.placements.iter().all(|s| s.replicas.len() == 1));
}

#[test]
fn a_new_node_changes_few_ranks() {
    let key = shard("s", 0).key;
    let best = |count: usize, shard: u32| {
        let hash = hash_shard(&AssignmentKey { shard, ..key.clone() });
        (0..count).max_by_key(|n| mix(hash, hash_parts(&[&format!("broker-{n}")]))).unwrap()
    };
    let moved = (0..4_000).filter(|&shard| best(4, shard) != best(5, shard)).count();
    assert!((600..1_000).contains(&moved), "a fifth would be 800, {moved} moved");
    assert!((0..4_000).all(|shard| best(5, shard) == 4 || best(5, shard) == best(4, shard)));
}

#[test]
fn hashes_are_the_same_on_every_build() {
    assert_eq!(hash_parts(&["a"]), 0x089b_e207_b544_f1e4);
    assert_eq!(hash_shard(&shard("orders", 3).key), 0x2434_c8ba_5f9e_126f);
    assert_eq!(mix(1, 2), 0xc72c_0d73_624b_3f8e);
    assert_ne!(hash_parts(&["ab", "c"]), hash_parts(&["a", "bc"]));
}

fn arbitrary_nodes() -> impl Strategy<Value = Vec<NodeFacts>> {
    let standing = prop_oneof![Just(Standing::Eligible), Just(Standing::Serving), Just(Standing::Gone)];
    let facts = (standing, prop::option::of(0_u8..3), prop::option::of(0_u32..6)).prop_map(
        |(standing, zone, shards_max)| {
            let zone = zone.map(|zone| zone.to_string());
            NodeFacts { zone, shards_max, standing, ..node("") }
        },
    );
    prop::collection::vec(facts, 0..6).prop_map(|mut nodes| {
        for (n, node) in nodes.iter_mut().enumerate() {
            node.node_id = format!("broker-{n}");
        }
        nodes
    })
}

fn arbitrary_shards() -> impl Strategy<Value = Vec<ShardFacts>> {
    let held = prop::option::of((0_usize..7, 1_u64..9));
    let facts = (0_u32..3, 1_u32..4, any::<bool>(), held).prop_map(|(stream, rf, has_log, held)| {
        let placement =
            held.and_then(|(leader, generation)| placement(&format!("broker-{leader}"), &[], generation));
        ShardFacts { replication_factor: rf, has_log, placement, ..shard(&format!("s{stream}"), 0) }
    });
    prop::collection::vec(facts, 0..20).prop_map(|mut shards| {
        for (n, shard) in (0..).zip(&mut shards) {
            shard.key.shard = n;
        }
        shards
    })
}

proptest! {
    #[test]
    fn every_plan_keeps_the_rules(nodes in arbitrary_nodes(), shards in arbitrary_shards()) {
        let plan = plan(&nodes, &shards);
        prop_assert_eq!(&plan, &super::plan(&nodes, &shards), "same facts, same plan");
        let of = |id: &str| nodes.iter().find(|n| n.node_id == id);
        let mut held: HashMap<String, u32> = HashMap::new();
        for placement in shards.iter().filter_map(|s| s.placement.as_ref()) {
            *held.entry(placement.leader.clone()).or_default() += 1;
        }
        for placement in &plan.placements {
            let facts = shards.iter().find(|s| s.key == placement.key).unwrap();
            let everyone: Vec<&String> = placement.replicas.iter().chain([&placement.leader]).collect();
            for id in &everyone {
                prop_assert_eq!(of(id).unwrap().standing, Standing::Eligible);
                *held.entry((*id).clone()).or_default() += 1;
                let cap = of(id).unwrap().shards_max.unwrap_or(u32::MAX);
                prop_assert!(held[*id] <= cap, "{} is over its cap", id);
            }
            let mut distinct = everyone.clone();
            distinct.sort();
            distinct.dedup();
            prop_assert_eq!(distinct.len(), everyone.len());
            prop_assert!(everyone.len() <= facts.replication_factor as usize);
            if let Some(old) = &facts.placement {
                prop_assert!(!facts.has_log, "a shard with a log was moved");
                prop_assert!(of(&old.leader).is_none_or(|n| n.standing == Standing::Gone));
                prop_assert_eq!(placement.replaces, Some(old.generation));
            }
        }
    }
}

fn peers(count: usize) -> Vec<NodeFacts> {
    nodes(count).into_iter().map(|node| NodeFacts { replicates: true, ..node }).collect()
}

fn quorum_shard(replication_factor: u32) -> [ShardFacts; 1] {
    [ShardFacts { replication_factor, has_log: true, wants_quorum: true, ..shard("q", 0) }]
}

#[test]
fn a_quorum_has_the_brokers_that_can_replicate_even_if_they_are_down() {
    let followers = |nodes: &[NodeFacts], factor| {
        let placement = plan(nodes, &quorum_shard(factor)).placements.remove(0);
        placement.quorum.map(|_| placement.replicas.len())
    };
    let mut outage = peers(3);
    outage[0].standing = Standing::Gone;
    assert_eq!(followers(&outage, 3), Some(2));
    outage[0].replicates = false;
    assert_eq!(followers(&outage, 3), Some(1));
    assert_eq!(followers(&peers(9), 9), Some(4));
    assert_eq!((followers(&peers(1), 3), followers(&nodes(3), 3)), (None, None));
}

#[test]
fn a_starting_or_full_cluster_does_not_weaken_a_quorum() {
    let mut nodes = peers(2);
    nodes[1].just_started = true;
    assert_eq!(plan(&nodes, &quorum_shard(3)).unplaceable[0].1, Unplaceable::ClusterStarting);
    assert_eq!(plan(&nodes, &quorum_shard(2)).placements.len(), 1);
    nodes[1].shards_max = Some(0);
    assert_eq!(plan(&nodes, &quorum_shard(2)).unplaceable[0].1, Unplaceable::NoRoom);
}

#[test]
fn a_lost_member_is_replaced_only_while_the_shard_has_no_voters() {
    let replan = |brokers, deregistered: bool, votes: &[Option<u64>]| {
        let mut nodes = peers(brokers);
        (nodes[2].standing, nodes[2].replicates) = (Standing::Gone, !deregistered);
        let voters = nodes
            .iter()
            .zip(votes)
            .map(|(node, id)| Voter { node_id: node.node_id.clone(), replica: id.map(RandomId) });
        let quorum = Some(Quorum { voters: voters.collect(), ..Quorum::default() });
        let mut shards = quorum_shard(3);
        shards[0].placement = placement("broker-0", &["broker-1", "broker-2"], 1)
            .map(|placement| Placement { quorum, ..placement });
        plan(&nodes, &shards).placements.pop()
    };
    let vacant = [Some(1), Some(2), None];
    assert_eq!(replan(4, false, &[]).unwrap().replicas, ["broker-1", "broker-3"]);
    assert_eq!(replan(4, false, &vacant), None);
    assert_eq!(replan(3, true, &[]).unwrap().replicas, ["broker-1"]);
    assert_eq!(replan(3, false, &[]), None);
    assert_eq!(replan(3, true, &vacant), None);
    assert_eq!(replan(4, true, &[Some(1), Some(2), Some(3)]), None);
}

#[test]
fn brokers_with_room_under_shards_per_core_come_first() {
    let small = NodeFacts { shards_preferred: Some(2), ..node("small") };
    let placed = |large, count| {
        let plan = plan(
            &[small.clone(), NodeFacts { shards_preferred: large, ..node("large") }],
            &shards("a", count),
        );
        (leaders(&plan)["small"], leaders(&plan)["large"])
    };
    assert_eq!(placed(None, 10), (2, 8));
    assert_eq!(placed(Some(8), 10), (2, 8));
    assert_eq!(placed(Some(4), 20), (10, 10), "the preference refuses nothing");
}

#[test]
fn a_tiered_shard_starts_on_a_broker_that_has_its_store() {
    let tiered = |shard| ShardFacts { storeless: vec!["without".to_owned()], ..shard };
    let wanted: Vec<_> = shards("a", 6).into_iter().map(tiered).collect();
    let placements = plan(&[node("with"), node("without")], &wanted).placements;
    assert!(placements.len() == 6 && placements.iter().all(|placement| placement.leader == "with"));
    assert_eq!(plan(&[node("without")], &wanted).placements.len(), 6);
}
