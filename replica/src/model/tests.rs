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
        let world = run(seed).unwrap_or_else(|violation| panic!("{violation}; SEED={seed}"));
        served += world.served;
        confirmed += world.confirmed;
        released += world.released;
        changes += world.changes;
        handovers += world.handovers;
        lost += world.oracles.iter().map(Oracle::lost).sum::<usize>();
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
fn serving() -> World {
    let mut world = World::new(SimRng::new(1), 3, true);
    world.appoint(0);
    world.settle().unwrap();
    world.write(0, 0).unwrap();
    world.settle().unwrap();
    world.now += crate::leader::COMMIT_DELAY;
    world.settle().unwrap();
    world
}

#[test]
fn a_leader_without_a_majority_resigns_and_resumes_when_it_returns() {
    let mut world = serving();
    let before = world.oracles[0].end();
    world.isolate(0);
    world.write(0, 0).unwrap();
    world.settle().unwrap();
    assert!(world.nodes[0].replica.is_serving());
    world.now += Duration::from_secs(5);
    assert_eq!(world.nodes[0].replica.next_timeout(), Some(world.now));
    world.settle().unwrap();
    assert!(!world.nodes[0].replica.is_serving() && world.nodes[0].process.resigned);
    assert_eq!(world.oracles[0].end(), before);
    world.heal();
    world.settle().unwrap();
    assert!(world.nodes[0].replica.is_serving() && world.oracles[0].end() > before);
}

#[test]
fn a_follower_that_stores_nothing_for_five_seconds_is_not_in_sync() {
    let mut world = serving();
    let in_sync_after = |world: &mut World, seconds| {
        world.now += Duration::from_secs(seconds);
        world.settle().unwrap();
        Vec::from_iter(world.nodes[0].replica.followers().iter().map(|follower| follower.in_sync))
    };
    world.nodes[1].process.disk_stalled = true;
    assert_eq!(in_sync_after(&mut world, 60), [true, true], "it lacks nothing");
    world.write(0, 0).unwrap();
    world.settle().unwrap();
    assert_eq!(in_sync_after(&mut world, 4), [true, true]);
    assert_eq!(world.nodes[0].replica.next_timeout(), Some(world.now + Duration::from_secs(1)));
    assert_eq!(in_sync_after(&mut world, 1), [false, true]);
    world.heal();
    assert_eq!(in_sync_after(&mut world, 0), [true, true]);
}

#[test]
fn a_follower_that_is_behind_does_not_become_in_sync_by_reconnecting() {
    let mut world = serving();
    world.links[0][1].blocked = true;
    world.write(0, 0).unwrap();
    world.settle().unwrap();
    world.fail_link(1, 0);
    world.heal();
    // Stall its disk once it has voted in the new session, before it has stored the batch.
    let has_voted = |world: &World| world.nodes[0].replica.followers()[0].replica.is_some();
    for voted in [false, true] {
        while has_voted(&world) != voted {
            let delivered = world.deliver(0, 1) | world.complete_disk(1) | world.deliver(1, 0);
            assert!(delivered | world.poll(0).unwrap() | world.poll(1).unwrap());
        }
    }
    world.nodes[1].process.disk_stalled = true;
    world.settle().unwrap();
    assert!(!world.nodes[0].replica.followers()[0].in_sync);
    world.heal();
    world.settle().unwrap();
    assert!(world.nodes[0].replica.followers()[0].in_sync);
}

#[test]
fn a_batch_that_is_queued_when_a_link_reconnects_leaves_no_gap() {
    let mut world = serving();
    world.fail_link(0, 1);
    world.write(0, 0).unwrap();
    world.poll(0).unwrap();
    world.write(0, 0).unwrap();
    assert!(world.deliver(0, 1), "the link reconnects before the leader's turn ends");
    world.settle().unwrap();
    assert_eq!(world.nodes[1].replica.ends(), world.nodes[0].replica.ends());
}

#[test]
fn a_wiped_replica_resigns_when_appointed() {
    let mut world = serving();
    world.nodes[1].disk = Disk::new(ReplicaId(9));
    world.restart(1);
    world.publish(|assignment| (assignment.ballot.term.0, assignment.leader) = (2, "n1".parse().unwrap()));
    world.assignments[1].ballot.process = world.nodes[1].process.id;
    world.settle().unwrap();
    assert!(world.nodes[1].process.resigned && !world.nodes[1].replica.is_serving());
}

#[test]
fn another_process_cannot_fence_with_the_same_term() {
    let mut world = serving();
    let session = Session { ballot: Ballot { term: Generation(1), process: 77 }, number: 0 };
    let (clone, follower) = (world.voters[0].node.clone(), &mut world.nodes[1].replica);
    follower.receive(&clone, Message { session, body: Body::Fence });
    let revoked = Output::Send { to: clone, message: Message { session, body: Body::Revoked } };
    assert_eq!(follower.poll(world.now).collect::<Vec<_>>(), [revoked]);
}

#[test]
fn a_follower_halts_rather_than_drop_a_committed_record_or_leave_a_hole() {
    let batch = Batch { term: Generation(1), offsets: Offset(50)..Offset(51), content: Content::Start };
    for body in [
        Body::Truncate { log: 0, end: Offset(0) },
        Body::Reset { log: 0, start: Position::default() },
        Body::Page { log: 0, batches: vec![batch], last: true },
    ] {
        let mut world = serving();
        let session = Session { ballot: world.assignments[0].ballot, number: 9 };
        for body in [Body::Fence, Body::Attach(Default::default())] {
            world.links[0][1].queue.push_back(Message { session, body });
            world.settle().unwrap();
        }
        let follower = &mut world.nodes[1].replica;
        follower.receive(&world.voters[0].node, Message { session, body });
        assert_eq!(follower.poll(world.now).collect::<Vec<_>>(), [Output::Halted(Halt::Diverged)]);
    }
}

#[test]
fn a_leader_pauses_for_its_successor_and_resumes_if_nobody_is_appointed() {
    let mut world = serving();
    world.write(0, 0).unwrap();
    world.set_successor(1);
    world.assign(0, 0);
    world.poll(0).unwrap();
    let leader = |world: &World| (world.nodes[0].replica.phase(), world.nodes[0].replica.is_paused());
    assert_eq!(leader(&world), (Phase::Serving, true), "a write is in flight");
    world.settle().unwrap();
    assert_eq!(leader(&world), (Phase::HandingOver, true));
    world.now += Duration::from_secs(1);
    world.settle().unwrap();
    assert_eq!(leader(&world), (Phase::Serving, false));
}

#[test]
fn a_leased_leader_acknowledges_alone_until_its_lease_ends() {
    let mut world = serving();
    world.switch_consistency();
    let write = |world: &mut World| {
        let before = world.nodes[0].replica.visible(0);
        world.settle().and_then(|()| world.write(0, 0)).and_then(|()| world.settle()).unwrap();
        world.nodes[0].replica.visible(0) > before
    };
    assert!(write(&mut world));
    world.isolate(0);
    assert!(write(&mut world));
    world.now += crate::lease::LEASE;
    assert!(!write(&mut world));
}

#[test]
fn a_forced_takeover_skips_past_every_offset_that_may_have_been_used() {
    let mut world = serving();
    world.isolate(1);
    let survivor = vec![world.voters[1].clone()];
    world.appoint(1);
    world.publish(|assignment| (assignment.voters, assignment.takeover) = (survivor, crate::Takeover::Lossy));
    world.settle().unwrap();
    assert!(world.nodes[1].replica.is_serving() && world.nodes[1].replica.committed(0) > Offset(1 << 32));
}
