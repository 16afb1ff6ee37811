//! Volumes that fill or stall.

use felix_control::storage::{ShardFault, StorageFault, VolumeMove, VolumeMoveReason, VolumeSample};

use super::moves::FIRST;
use super::*;

const GIB: u64 = 1 << 30;

fn volume(free_bytes: u64) -> VolumeSample {
    let (path, free_bytes) = ("/mnt/a".into(), Some(free_bytes));
    VolumeSample { path, free_bytes, total_bytes: 1_000 * GIB, low_bytes: GIB, ..VolumeSample::default() }
}

fn sound() -> VolumeSample {
    volume(500 * GIB)
}

fn full() -> VolumeSample {
    VolumeSample { fault: Some(StorageFault::Full), ..volume(0) }
}

impl TestCluster {
    /// Reports these volumes for one broker. Its shards take turns on them.
    fn report_volumes(&mut self, node: usize, volumes: &[VolumeSample]) {
        let mut storage = Storage { volumes: volumes.to_vec(), ..Storage::default() };
        for shard in self.supervisor.rows().map(Assignment::shard_ref) {
            let volume = (shard.index as usize % volumes.len()) as u16;
            let fault =
                volumes[usize::from(volume)].fault.map(|kind| ShardFault { kind, volume: Some(volume) });
            storage.faults.extend(fault.map(|fault| (shard, fault)));
            storage.logs.insert(shard, Logs { volume, size_bytes: 10, ..Logs::default() });
        }
        self.report_storage(node, storage);
    }

    /// Runs while the first brokers report these volumes, and returns the causes of the new terms.
    fn run_with(&mut self, seconds: u32, volumes: &[&[VolumeSample]]) -> Vec<Cause> {
        let second = |_| {
            volumes.iter().enumerate().for_each(|(node, samples)| self.report_volumes(node, samples));
            self.run(1)
        };
        (0..seconds).flat_map(second).filter(|cause| cause.starts_term()).collect()
    }
}

#[test]
fn a_full_volume_hands_over_its_own_shards_and_gets_none_until_it_has_room() {
    let mut cluster = TestCluster::serving(3, 12);
    cluster.supervisor.policy.paused = true;
    assert_eq!(cluster.run_with(1, &[&[full(), sound()]]), [Cause::HandedOver; 6]);
    assert_eq!(cluster.leaders(), [6, 3, 3]);
    assert!(cluster.supervisor.rows().all(|row| (row.leader == "0") == (row.shard_ref().index % 2 == 1)));

    (cluster.supervisor.policy.paused, cluster.plans) = (false, true);
    cluster.run_with(120, &[&[full()]]);
    assert_eq!((cluster.leaders(), cluster.run_with(120, &[&[full()]])), (vec![0, 6, 6], vec![]));
    cluster.run_with(10, &[&[sound()]]);
    assert_eq!(cluster.leaders(), [4, 4, 4]);
}

#[test]
fn a_leader_with_a_stalled_disk_is_replaced_without_a_handover() {
    let mut cluster = TestCluster::serving(3, 2);
    assert_eq!(cluster.run_with(5, &[&[VolumeSample { waiting_ms: 2_999, ..sound() }]]), []);
    assert_eq!(
        cluster.run_with(1, &[&[VolumeSample { waiting_ms: 3_000, ..sound() }]]),
        [Cause::DiskFault; 2]
    );
    assert_eq!(cluster.leaders(), [0, 1, 1]);
}

#[test]
fn a_full_leader_that_cannot_finish_its_promotion_is_replaced() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers[0].as_leader = ReplicaPhase::Recovering;
    assert_eq!(cluster.run_with(3, &[&[full()]]), [Cause::DiskFault]);
}

#[test]
fn a_leader_stays_if_no_majority_could_write_without_it() {
    let stalled = VolumeSample { waiting_ms: 9_000, ..sound() };
    assert_eq!(TestCluster::serving(3, 1).run_with(30, &[std::slice::from_ref(&stalled), &[full()]]), []);
    assert_eq!(TestCluster::serving(2, 1).run_with(30, &[&[full()]]), []);
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers[2].running = false;
    assert_eq!(cluster.run_with(30, &[&[stalled]]), []);
}

#[test]
fn a_failover_prefers_a_follower_that_can_write() {
    let mut cluster = TestCluster::serving(5, 8);
    cluster.brokers[0].running = false;
    assert_eq!(cluster.run_with(1, &[&[sound()], &[full()]]), [Cause::Unreachable; 8]);
    assert_eq!(cluster.leaders()[..2], [0, 0]);
}

#[test]
fn a_broker_has_room_while_one_of_its_volumes_does() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.report_volumes(0, &[full(), volume(10 * GIB)]);
    assert_eq!(cluster.supervisor.room_bytes("0", cluster.now), Some(8 * GIB));
    cluster.report_volumes(0, &[full(), volume(2 * GIB)]);
    assert_eq!(cluster.supervisor.room_bytes("0", cluster.now), Some(0));
}

#[test]
fn steady_growth_predicts_a_full_volume_but_one_jump_does_not() {
    let after = |free: fn(u64) -> u64| {
        let mut cluster = TestCluster::serving(3, 3);
        (0..=400).for_each(|second| _ = cluster.run_with(1, &[&[volume(free(second))]]));
        let view = cluster.supervisor.volume_views("0", cluster.now).remove(0);
        assert_eq!((view.leaders, view.replicas, view.shard_bytes), (3, 3, 30));
        let problems: String = cluster.health().findings.iter().map(|finding| &*finding.problem).collect();
        (view.state, view.full_in_seconds, problems)
    };
    let (state, seconds, problems) = after(|second| (1_001 - second) * GIB);
    assert_eq!((&*state, seconds), ("filling", Some(600)));
    assert!(problems.starts_with("0:/mnt/a (615424 MiB free, 10 min left) will refuse"), "{problems}");
    assert_eq!(after(|second| (100_401 - second) * GIB), ("ok".into(), Some(100_000), String::new()));
    assert_eq!(
        after(|second| if second < 300 { 900 * GIB } else { 50 * GIB }),
        ("ok".into(), None, String::new())
    );
}

/// Volumes with the ids and paths `0`, `1` and so on.
fn named(volumes: &[VolumeSample]) -> Vec<VolumeSample> {
    let name = |(volume, at): (&VolumeSample, u8)| VolumeSample {
        id: at.to_string(),
        path: at.to_string(),
        ..volume.clone()
    };
    volumes.iter().zip(0..).map(name).collect()
}

/// The source and destination of each move that broker 0 would make, if its shards were on its first `used` volumes.
fn planned(volumes: &[VolumeSample], used: u32, queue: &VolumeQueue) -> Vec<String> {
    let mut cluster = TestCluster::serving(3, 6);
    let logs = |shard: ShardRef| {
        (shard, Logs { volume: (shard.index % used) as u16, size_bytes: 10 * GIB, ..Logs::default() })
    };
    let logs = cluster.supervisor.rows().map(Assignment::shard_ref).map(logs).collect();
    cluster.report_storage(0, Storage { volumes: named(volumes), logs, ..Storage::default() });
    let moves = cluster.supervisor.volume_moves("0", queue).into_iter();
    let mut moves: Vec<_> =
        moves.map(|view| format!("{}>{}", view.from, view.to.unwrap_or_default())).collect();
    moves.sort();
    moves
}

#[test]
fn a_drain_spreads_a_volume_over_the_others_that_have_room() {
    let drain = VolumeQueue { draining: [("0".into(), false)].into(), ..VolumeQueue::default() };
    assert_eq!(planned(&[sound(), sound(), sound(), full()], 3, &drain), ["0>1", "0>2"]);
    assert_eq!(planned(&[sound(), volume(15 * GIB)], 1, &drain), ["0>", "0>", "0>", "0>", "0>", "0>1"]);
}

#[test]
fn an_operators_move_outlasts_a_report_that_lacks_the_shards_log() {
    let mut cluster = TestCluster::serving(3, 1);
    let moves = vec![VolumeMove { shard: FIRST, to: "1".into(), reason: VolumeMoveReason::Operator }];
    let queue = VolumeQueue { moves, ..VolumeQueue::default() };
    // The broker restarts, opens the log on its old volume, and then finishes the move.
    for (volume, left) in [(None, 1), (Some(0), 1), (Some(1), 0)] {
        let logs = volume.map(|volume| (FIRST, Logs { volume, ..Logs::default() })).into_iter().collect();
        let volumes = named(&[sound(), sound()]);
        cluster.report_storage(0, Storage { volumes, logs, ..Storage::default() });
        let next = cluster.supervisor.advance_volume_queue("0", &queue);
        assert_eq!(next.moves, queue.moves[..left], "{volume:?}");
        assert_eq!(cluster.supervisor.volume_moves("0", &next).len(), left);
    }
}

#[test]
fn balancing_fills_a_new_volume_and_then_ends() {
    let balance = VolumeQueue { balancing: true, ..VolumeQueue::default() };
    assert_eq!(planned(&[volume(470 * GIB), volume(470 * GIB), sound()], 2, &balance), ["0>2", "1>2"]);
    assert_eq!(planned(&[sound(), sound(), sound()], 3, &balance), [""; 0]);
}

#[test]
fn a_shard_leaves_a_volume_that_is_short_of_space_without_an_order() {
    let idle = VolumeQueue::default();
    assert_eq!(planned(&[volume(3 * GIB), sound()], 2, &idle), ["0>1"]);
    assert_eq!(planned(&[volume(3 * GIB), volume(3 * GIB)], 2, &idle), [""; 0]);
    assert_eq!(planned(&[sound(), volume(900 * GIB)], 1, &idle), [""; 0]);
}

#[test]
fn replicas_leave_a_broker_that_is_short_of_space_only_for_one_with_room() {
    let held = |cluster: &TestCluster| cluster.supervisor.rows().filter(|row| row.has_member("0")).count();
    let (low, roomy) = ([volume(3 * GIB)], [sound()]);
    let mut cluster = TestCluster::uniform(4, 8);
    cluster.run_with(120, &[&low, &low, &low, &low]);
    assert_eq!(held(&cluster), 6);
    cluster.run_with(120, &[&low, &roomy, &roomy, &roomy]);
    assert_eq!(held(&cluster), 0);
}

#[test]
fn a_full_follower_lags_while_the_others_can_commit_and_otherwise_the_leader_refuses_writes() {
    let holds = |cluster: &TestCluster| {
        ["0", "1", "2"].map(|node| {
            let mut ack = felix_control::LoadAck::default();
            cluster.supervisor.order_holds(node, cluster.now, &mut ack);
            (ack.refuse.len(), ack.lag.len())
        })
    };
    let mut cluster = TestCluster::serving(3, 1);
    cluster.run_with(1, &[&[sound()], &[full()], &[sound()]]);
    assert_eq!(holds(&cluster), [(0, 0), (0, 1), (0, 0)]);
    cluster.run_with(1, &[&[sound()], &[full()], &[full()]]);
    assert_eq!(holds(&cluster), [(1, 0), (0, 0), (0, 0)]);
    cluster.brokers[2].running = false;
    cluster.run_with(30, &[&[sound()], &[full()], &[sound()]]);
    assert_eq!(holds(&cluster), [(1, 0), (0, 0), (0, 0)]);
}
