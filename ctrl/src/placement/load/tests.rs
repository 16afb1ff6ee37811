use felix_control::{AssignmentKey, ClientWork, ClusterLoad, CopySample, GroupSample, ResourceKind};
use felix_wire::client::group::status::RecordCounts;
use serde_json::{from_value, json};

use super::history::Subject;
use super::view::Selection;
use super::*;

const NOW: Duration = Duration::from_secs(100);

/// Unreplicated shards of one stream on a broker with two cores.
fn cluster(shards: u32, shards_per_core: u32) -> Supervisor {
    let mut supervisor = Supervisor::default();
    let process = json!({"id": "1", "cores": 2, "peer_listener": false, "storage": true, "shards_per_core": shards_per_core});
    let status = json!({"lifecycle": "live", "last_heartbeat_at_millis": 0, "registered_at_millis": 0, "incarnation": 1, "process": process});
    let node = json!({"node_id": "b", "spec": {"advertise_addr": "127.0.0.1:1"}, "status": status});
    supervisor.set_nodes(vec![from_value(node).unwrap()], NOW);
    for shard in 0..shards {
        let row = json!({"tenant_id": "t", "namespace": "n", "stream": "s", "shard": shard, "leader": "b", "generation": 1, "state": "active", "incarnation": 7});
        supervisor.set_row(from_value(row).unwrap(), NOW);
    }
    supervisor
}

/// Each shard has a core and a percentage of it.
fn report(seq: u64, shards: &[(u16, u64)]) -> LoadReport {
    let on = |core| shards.iter().filter(move |(home, _)| *home == core);
    let core = |core| CoreLoad {
        core,
        busy_percent: on(core).map(|(_, percent)| *percent as f64).sum(),
        shards: on(core).count() as u32,
        ..CoreLoad::default()
    };
    let sample = |(index, &(core, percent)): (u32, &(u16, u64))| ShardSample {
        shard: ShardRef { incarnation: 7, index },
        core,
        leader: true,
        per_second: Traffic { requests: percent * 1_000, ..Traffic::default() },
        size_bytes: 10,
        items: 100,
        ..ShardSample::default()
    };
    LoadReport {
        process: RandomId(1),
        seq,
        cores: vec![core(0), core(1)],
        shards: (0..).zip(shards).map(sample).collect(),
        ..LoadReport::default()
    }
}

fn view(loads: &Loads, supervisor: &Supervisor, now: Duration) -> ClusterLoad {
    let selection = Selection { brokers: true, streams: &|_: &AssignmentKey| true, shards: 9, limit: 9 };
    loads.view(supervisor, &selection, now)
}

/// The shards that a plan moves, and the load of each core afterwards.
fn balanced(shards: &[(u16, u64)], shards_per_core: u32) -> (Vec<u32>, Vec<f64>) {
    let (supervisor, mut loads) = (cluster(shards.len() as u32, shards_per_core), Loads::default());
    (0..30).for_each(|seq| _ = loads.report(&supervisor, "b", report(seq, shards), NOW));
    let plan = loads.balance(&supervisor, None, NOW);
    (
        plan.moves.iter().map(|planned| planned.key.shard).collect(),
        plan.cores.iter().map(|core| core.after_percent).collect(),
    )
}

#[test]
fn balancing_evens_out_measured_load_with_few_moves() {
    assert_eq!(balanced(&[(0, 10), (0, 50), (0, 25), (0, 15), (1, 0)], 0), (vec![1], vec![50.0, 50.0]));
    assert_eq!(balanced(&[(0, 30), (0, 22), (1, 2), (1, 45)], 0).0, [0; 0], "the cores are close enough");
    assert_eq!(balanced(&[(0, 95), (1, 1)], 0).0, [0; 0], "one hot shard cannot be split");
    assert_eq!(balanced(&[(0, 50), (0, 50), (1, 0), (1, 0)], 2).0, [0; 0], "the other core is full");
}

#[test]
fn a_missed_report_makes_the_broker_start_again() {
    let (supervisor, mut loads) = (cluster(1, 0), Loads::default());
    let mut send = |report| loads.report(&supervisor, "b", report, NOW).map(|ack| ack.restart);
    let restarts = [1, 0, 1, 3, 0].map(|seq| send(report(seq, &[(0, 1)])));
    assert_eq!(restarts, [true, false, false, true, false].map(Some));
    assert_eq!(send(LoadReport { process: RandomId(2), ..report(0, &[]) }), None);
    send(report(1, &[(9, 1), (0, 1)]));
    assert_eq!(view(&loads, &supervisor, NOW).shards[0].core, None, "no such core, and no such shard");
}

#[test]
fn a_groups_counts_are_summed_over_its_shards() {
    let counts =
        RecordCounts { ready: 2, delayed: 3, blocked: 4, oldest_ready_age_ms: Some(7), ..Default::default() };
    let (supervisor, mut loads) = (cluster(2, 0), Loads::default());
    let mut report = report(0, &[(0, 30), (0, 10)]);
    for shard in &mut report.shards {
        shard.groups =
            vec![GroupSample { group: "g".into(), counts: Some(counts), ..GroupSample::default() }];
    }
    loads.report(&supervisor, "b", report, NOW);
    let group = view(&loads, &supervisor, NOW).groups.remove(0);
    assert_eq!(
        [group.ready, group.delayed, group.blocked, group.oldest_ready_age_ms],
        [4, 6, 8, 7].map(Some)
    );
}

#[test]
fn a_group_lags_by_the_shards_that_it_has_not_read_and_is_unknown_without_its_broker() {
    let (supervisor, mut loads) = (cluster(2, 0), Loads::default());
    let mut report = report(0, &[(0, 30), (0, 10)]);
    report.shards[1].groups = vec![GroupSample { group: "g".into(), lag: 5, ..GroupSample::default() }];
    loads.report(&supervisor, "b", report, NOW);
    let load = view(&loads, &supervisor, NOW);
    assert_eq!((load.groups[0].lag, load.streams[0].size_bytes), (Some(105), Some(20)));
    assert_eq!(
        load.shards.iter().map(|shard| shard.busy_percent).collect::<Vec<_>>(),
        [Some(30.0), Some(10.0)]
    );
    let load = view(&loads, &supervisor, NOW + REPORT_TTL);
    assert_eq!(
        (load.groups[0].lag, load.streams[0].size_bytes, load.shards[0].busy_percent),
        (None, None, None)
    );
    assert!(!load.brokers.unwrap()[0].reachable);
}

#[test]
fn history_has_the_means_of_fifteen_minutes_and_forgets_a_deleted_stream() {
    let (supervisor, mut loads) = (cluster(1, 0), Loads::default());
    let at = |second| NOW + Duration::from_secs(second);
    for second in 0..=2_000 {
        loads.report(
            &supervisor,
            "b",
            report(second, &[(0, if second % 10 == 3 { 40 } else { 0 })]),
            at(second),
        );
    }
    let stream = Subject::Stream(Subject::key("t", "n", "s", ResourceKind::Stream));
    for subject in [&Subject::Cluster, &Subject::Broker("b".into()), &stream] {
        let ages = Vec::from_iter(loads.history(subject, at(2_000)).iter().map(|point| point.age_ms));
        assert_eq!(ages, Vec::from_iter((0..90).rev().map(|step| step * 10_000)));
    }
    let last = |loads: &Loads, subject| loads.history(subject, at(2_010)).pop();
    assert_eq!(last(&loads, &stream).unwrap().per_second.unwrap().requests, 4_000);
    assert_eq!(last(&loads, &Subject::Cluster).unwrap().busy_percent, Some(2.0));
    loads.report(&cluster(0, 0), "b", report(0, &[]), at(2_010));
    assert_eq!(last(&loads, &stream), None);
}

/// A broker that is copying, or not, while its clients would be served `bytes_per_ms`. Inside the window they lose
/// `loss_percent` of that.
struct Phase {
    copies: bool,
    bytes_per_ms: u64,
    loss_percent: u64,
    seconds: u64,
}

/// The window after each second of the last phase.
fn windows(phases: &[Phase]) -> Vec<u64> {
    let (supervisor, mut loads) = (cluster(0, 0), Loads::default());
    let (mut seq, mut window, mut windows) = (0, 100, Vec::new());
    for Phase { copies, bytes_per_ms, loss_percent, seconds } in phases {
        windows.clear();
        for _ in 0..*seconds {
            let work = |ms: u64, percent: u64| ClientWork { bytes: bytes_per_ms * ms * percent / 100, ms };
            let (inside, outside) = (work(window * 10, 100 - loss_percent), work(1_000 - window * 10, 100));
            let mut report = report(seq, &[]);
            report.cores[1].copies = CopySample { copied_bytes: u64::from(*copies), inside, outside };
            let ack = loads.report(&supervisor, "b", report, NOW + Duration::from_secs(seq)).unwrap();
            (seq, window) = (seq + 1, ack.copies.window_percent.unwrap().into());
            windows.push(window);
        }
    }
    windows
}

#[test]
fn copies_get_as_much_time_as_clients_can_spare() {
    const BUSY: Phase = Phase { copies: false, bytes_per_ms: 50_000, loss_percent: 0, seconds: 2 };
    let copying = |bytes_per_ms, loss_percent| Phase { copies: true, bytes_per_ms, loss_percent, seconds: 8 };
    assert_eq!(windows(&[copying(0, 0)]), [100; 8], "no clients");
    assert_eq!(windows(&[copying(100, 50)]), [90; 8], "a few records a second");
    assert_eq!(windows(&[BUSY]), [10; 2], "the next copy starts slowly");
    assert_eq!(windows(&[BUSY, copying(50_000, 0)]), [10, 15, 22, 33, 50, 75, 80, 80], "capacity to spare");
    assert_eq!(windows(&[BUSY, copying(50_000, 30)]), [10, 15, 22, 26, 26, 26, 26, 26]);
    assert_eq!(windows(&[BUSY, copying(50_000, 95)]), [10; 8], "a copy never starves");
    assert_eq!(windows(&[copying(0, 0), copying(50_000, 95)]), [10; 8], "clients arrive");
    assert!(windows(&[BUSY, copying(50_000, 0), copying(50_000, 95)])[0] < 25, "the load rises");
    assert_eq!(windows(&[copying(50_000, 95), copying(0, 0)])[..3], [10, 10, 100], "clients leave");
}
