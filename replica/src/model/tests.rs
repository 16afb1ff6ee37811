use std::time::Duration;

use super::schedule::run;
use super::*;
use crate::planted::{DEFECTS, PLANTED};
use crate::{Ballot, Phase, Position, Session};

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect(name))
}

#[test]
fn committed_records_survive_every_schedule() {
    if let Some(seed) = setting("SEED") {
        return assert_eq!(run(seed).err(), None);
    }
    let seeds = setting("FELIX_MODEL_SEEDS").unwrap_or(2_000) as usize;
    let (mut served, mut confirmed, mut lost) = (0, 0, 0);
    let (mut released, mut changes, mut handovers) = (0, 0, 0);
    // 18726: a wiped leader's new replica was taken for the old one, so offsets were reused.
    for seed in (0..seeds as u64).chain([18_726]) {
        let cluster = run(seed).unwrap_or_else(|violation| panic!("{violation}; SEED={seed}"));
        served += cluster.served;
        confirmed += cluster.confirmed;
        released += cluster.released;
        changes += cluster.changes;
        handovers += cluster.handovers;
        lost += cluster.oracles.iter().map(Oracle::lost).sum::<usize>();
    }
    println!(
        "{seeds} seeds: {served} leaders served, {confirmed} reads confirmed, {lost} unsynced batches lost"
    );
    println!("{released} acks under a lease, {changes} voter changes, {handovers} handovers");
    assert!(
        released > seeds && changes > seeds / 4 && handovers > seeds / 20,
        "the schedules exercise too little"
    );
    assert!(served > 5 * seeds && confirmed > 5 * seeds && lost > 0, "the schedules exercise too little");
}

#[test]
fn every_planted_defect_is_found() {
    let mut defects = DEFECTS.to_vec();
    defects.retain(|defect| {
        PLANTED.set(Some(*defect));
        let found = (0..5_000).find_map(|seed| Some((seed, run(seed).err()?)));
        println!("{defect:?}: {found:?}");
        found.is_none()
    });
    PLANTED.set(None);
    assert_eq!(defects, [], "not found");
}

/// Three replicas with one committed batch. The first leads.
fn serving() -> TestCluster {
    let mut cluster = TestCluster::new(SimRng::new(1), 3, true);
    cluster.appoint(0);
    cluster.settle().unwrap();
    cluster.write(0, 0).unwrap();
    cluster.settle().unwrap();
    cluster.now += crate::leader::COMMIT_DELAY;
    cluster.settle().unwrap();
    cluster
}

#[test]
fn a_leader_without_a_majority_resigns_and_resumes_when_it_returns() {
    let mut cluster = serving();
    let before = cluster.oracles[0].end();
    cluster.isolate(0);
    cluster.write(0, 0).unwrap();
    cluster.settle().unwrap();
    assert!(cluster.nodes[0].replica.is_serving());
    cluster.now += Duration::from_secs(5);
    assert_eq!(cluster.nodes[0].replica.next_timeout(), Some(cluster.now));
    cluster.settle().unwrap();
    assert!(!cluster.nodes[0].replica.is_serving() && cluster.nodes[0].process.resigned);
    assert_eq!(cluster.oracles[0].end(), before);
    cluster.heal();
    cluster.settle().unwrap();
    assert!(cluster.nodes[0].replica.is_serving() && cluster.oracles[0].end() > before);
}

#[test]
fn a_follower_that_stores_nothing_for_five_seconds_is_not_in_sync() {
    let mut cluster = serving();
    let in_sync_after = |cluster: &mut TestCluster, seconds| {
        cluster.now += Duration::from_secs(seconds);
        cluster.settle().unwrap();
        Vec::from_iter(cluster.nodes[0].replica.followers().iter().map(|follower| follower.in_sync))
    };
    cluster.nodes[1].process.disk_stalled = true;
    assert_eq!(in_sync_after(&mut cluster, 60), [true, true], "it lacks nothing");
    cluster.write(0, 0).unwrap();
    cluster.settle().unwrap();
    assert_eq!(in_sync_after(&mut cluster, 4), [true, true]);
    assert_eq!(cluster.nodes[0].replica.next_timeout(), Some(cluster.now + Duration::from_secs(1)));
    assert_eq!(in_sync_after(&mut cluster, 1), [false, true]);
    cluster.heal();
    assert_eq!(in_sync_after(&mut cluster, 0), [true, true]);
}

#[test]
fn a_follower_that_is_behind_does_not_become_in_sync_by_reconnecting() {
    let mut cluster = serving();
    cluster.links[0][1].blocked = true;
    cluster.write(0, 0).unwrap();
    cluster.settle().unwrap();
    cluster.fail_link(1, 0);
    cluster.heal();
    // Stall its disk once it has voted in the new session, before it has stored the batch.
    let has_voted = |cluster: &TestCluster| cluster.nodes[0].replica.followers()[0].replica.is_some();
    for voted in [false, true] {
        while has_voted(&cluster) != voted {
            let delivered = cluster.deliver(0, 1) | cluster.complete_disk(1) | cluster.deliver(1, 0);
            assert!(delivered | cluster.poll(0).unwrap() | cluster.poll(1).unwrap());
        }
    }
    cluster.nodes[1].process.disk_stalled = true;
    cluster.settle().unwrap();
    assert!(!cluster.nodes[0].replica.followers()[0].in_sync);
    cluster.heal();
    cluster.settle().unwrap();
    assert!(cluster.nodes[0].replica.followers()[0].in_sync);
}

#[test]
fn a_batch_that_is_queued_when_a_link_reconnects_leaves_no_gap() {
    let mut cluster = serving();
    cluster.fail_link(0, 1);
    cluster.write(0, 0).unwrap();
    cluster.poll(0).unwrap();
    cluster.write(0, 0).unwrap();
    assert!(cluster.deliver(0, 1), "the link reconnects before the leader's turn ends");
    cluster.settle().unwrap();
    assert_eq!(cluster.nodes[1].replica.ends(), cluster.nodes[0].replica.ends());
}

#[test]
fn a_wiped_replica_resigns_when_appointed() {
    let mut cluster = serving();
    cluster.nodes[1].disk = Disk::new(ReplicaId(9));
    cluster.restart(1);
    cluster.publish(|assignment| (assignment.ballot.term.0, assignment.leader) = (2, "n1".parse().unwrap()));
    cluster.assignments[1].ballot.process = cluster.nodes[1].process.id;
    cluster.settle().unwrap();
    assert!(cluster.nodes[1].process.resigned && !cluster.nodes[1].replica.is_serving());
}

#[test]
fn another_process_cannot_fence_with_the_same_term() {
    let mut cluster = serving();
    let session = Session { ballot: Ballot { term: Generation(1), process: 77 }, number: 0 };
    let (clone, follower) = (cluster.voters[0].node.clone(), &mut cluster.nodes[1].replica);
    follower.receive(&clone, Message { session, body: Body::Fence });
    let revoked = Output::Send { to: clone, message: Message { session, body: Body::Revoked } };
    assert_eq!(follower.poll(cluster.now).collect::<Vec<_>>(), [revoked]);
}

#[test]
fn a_follower_halts_rather_than_drop_a_committed_record_or_leave_a_hole() {
    let batch = Batch { term: Generation(1), offsets: Offset(50)..Offset(51), content: Content::Start };
    for body in [
        Body::Truncate { log: 0, end: Offset(0) },
        Body::Reset { log: 0, start: Position::default() },
        Body::Page { log: 0, batches: vec![batch], last: true },
    ] {
        let mut cluster = serving();
        let session = Session { ballot: cluster.assignments[0].ballot, number: 9 };
        for body in [Body::Fence, Body::Attach(Default::default())] {
            cluster.links[0][1].queue.push_back(Message { session, body });
            cluster.settle().unwrap();
        }
        let follower = &mut cluster.nodes[1].replica;
        follower.receive(&cluster.voters[0].node, Message { session, body });
        assert_eq!(follower.poll(cluster.now).collect::<Vec<_>>(), [Output::Halted(Halt::Diverged)]);
    }
}

#[test]
fn a_leader_pauses_for_its_successor_and_resumes_if_nobody_is_appointed() {
    let mut cluster = serving();
    cluster.write(0, 0).unwrap();
    cluster.set_successor(1);
    cluster.assign(0, 0);
    cluster.poll(0).unwrap();
    let leader =
        |cluster: &TestCluster| (cluster.nodes[0].replica.phase(), cluster.nodes[0].replica.is_paused());
    assert_eq!(leader(&cluster), (Phase::Serving, true), "a write is in flight");
    cluster.settle().unwrap();
    assert_eq!(leader(&cluster), (Phase::HandingOver, true));
    cluster.now += Duration::from_secs(1);
    cluster.settle().unwrap();
    assert_eq!(leader(&cluster), (Phase::Serving, false));
}

#[test]
fn a_leased_leader_acknowledges_alone_until_its_lease_ends() {
    let mut cluster = serving();
    cluster.switch_consistency();
    let write = |cluster: &mut TestCluster| {
        let before = cluster.nodes[0].replica.visible(0);
        cluster.settle().and_then(|()| cluster.write(0, 0)).and_then(|()| cluster.settle()).unwrap();
        cluster.nodes[0].replica.visible(0) > before
    };
    assert!(write(&mut cluster));
    cluster.isolate(0);
    assert!(write(&mut cluster));
    cluster.now += crate::lease::LEASE;
    assert!(!write(&mut cluster));
}

#[test]
fn a_forced_takeover_skips_past_every_offset_that_may_have_been_used() {
    let mut cluster = serving();
    cluster.isolate(1);
    let survivor = vec![cluster.voters[1].clone()];
    cluster.appoint(1);
    cluster
        .publish(|assignment| (assignment.voters, assignment.takeover) = (survivor, crate::Takeover::Lossy));
    cluster.settle().unwrap();
    assert!(cluster.nodes[1].replica.is_serving() && cluster.nodes[1].replica.committed(0) > Offset(1 << 32));
}
