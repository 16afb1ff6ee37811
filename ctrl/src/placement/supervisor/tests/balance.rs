//! Automatic balancing of model brokers whose shards have a skewed and noisy load.

use felix_control::{CoreLoad, LoadReport, ShardSample, Traffic};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::placement::cores::ShardCores;
use crate::placement::load::Loads;
use crate::placement::load::auto::Balancer;
use crate::placement::load::balance::{Destination, Move};

const CORES: u16 = 16;
/// What a follower costs, as a share of its leader.
const FOLLOWER_SHARE: f64 = 0.3;

struct Loaded {
    cluster: TestCluster,
    loads: Loads,
    balancer: Balancer,
    /// The percentage of a core that each shard's leader needs.
    demand: Vec<f64>,
    rng: StdRng,
    /// The size of each shard, if it is not empty.
    sizes: Vec<u64>,
    /// A broker that reports only a fifth of its load.
    understates: Option<usize>,
    /// The reports that each broker has sent.
    reports: [u64; 4],
}

impl Loaded {
    /// Placement has spread the shards by count. Then a fifth of them turn out five times as busy as the others.
    fn new(seed: u64, shards: u32) -> Loaded {
        let mut cluster = TestCluster::new(3, shards);
        cluster.brokers.iter_mut().for_each(|broker| broker.cores = CORES);
        cluster.plans = true;
        cluster.run(30);
        let mut rng = StdRng::seed_from_u64(seed);
        let unit = 800.0 / f64::from(shards);
        let mut draw = |_| unit * rng.random_range(0.5..1.5) * if rng.random_bool(0.2) { 5.0 } else { 1.0 };
        let demand = (0..shards).map(&mut draw).collect();
        Loaded::of(cluster, demand, rng)
    }

    /// Three brokers with one core each, just after two of three equal shards have left the first.
    fn small() -> Loaded {
        let mut cluster = Loaded::of(TestCluster::serving(3, 3), vec![25.0; 3], StdRng::seed_from_u64(0));
        while cluster.cluster.leaders() != [1, 1, 1] {
            cluster.run(1, true);
            assert!(cluster.reports[0] < 60, "{:?}", cluster.cluster.leaders());
        }
        cluster
    }

    fn of(cluster: TestCluster, demand: Vec<f64>, rng: StdRng) -> Loaded {
        let (loads, balancer, sizes, understates, reports) = Default::default();
        Loaded { cluster, loads, balancer, demand, rng, sizes, understates, reports }
    }

    /// What a broker would report, with each shard's load off by up to `noise`.
    fn report(&mut self, node: usize, noise: f64) -> LoadReport {
        let (count, scale) =
            (self.cluster.brokers[node].cores, if self.understates == Some(node) { 0.2 } else { 1.0 });
        let mut cores = Vec::from_iter((0..count).map(|core| CoreLoad { core, ..CoreLoad::default() }));
        let mut shards = Vec::new();
        for row in self.cluster.supervisor.rows().filter(|row| row.has_member(&node.to_string())) {
            let (core, leader) =
                (ShardCores::of(row, false).position() % u64::from(count), row.leader == node.to_string());
            let percent = self.demand[row.key.shard as usize] * (1.0 + self.rng.random_range(-noise..=noise));
            let sample = &mut cores[core as usize];
            sample.busy_percent += scale * if leader { percent } else { percent * FOLLOWER_SHARE };
            sample.shards += 1;
            let requests = if leader { percent * 1_000.0 } else { percent * 1_000.0 * FOLLOWER_SHARE };
            let per_second = Traffic { requests: requests as u64, ..Traffic::default() };
            shards.push(ShardSample {
                shard: row.shard_ref(),
                core: sample.core,
                leader,
                per_second,
                size_bytes: self.sizes.get(row.key.shard as usize).copied().unwrap_or(0),
                ..ShardSample::default()
            });
        }
        let process = RandomId(self.cluster.brokers[node].process);
        LoadReport { process, seq: self.reports[node], cores, shards, ..LoadReport::default() }
    }

    /// The load of the busiest core, to that of the idlest.
    fn spread(&mut self) -> f64 {
        let cores = Vec::from_iter(
            (0..3).flat_map(|node| self.report(node, 0.0).cores).map(|core| core.busy_percent),
        );
        cores.iter().copied().fold(0.0, f64::max) / cores.iter().copied().fold(f64::MAX, f64::min)
    }

    /// Returns how many shards were moved, by the balancer or the planner.
    fn run(&mut self, seconds: u64, enabled: bool) -> usize {
        let mut moved = 0;
        for _ in 0..seconds {
            self.cluster.now += Duration::from_secs(1) - STEP;
            moved += self.cluster.step().len();
            for node in 0..self.cluster.brokers.len() {
                let report = self.report(node, 0.1);
                self.loads
                    .report(&self.cluster.supervisor, &node.to_string(), report, self.cluster.now)
                    .unwrap();
                self.reports[node] += 1;
            }
            let round =
                self.balancer.round(&self.loads, &mut self.cluster.supervisor, enabled, self.cluster.now);
            self.cluster.supervisor.policy.balanced_by_load = round.balanced_by_load;
            moved += round.moves.len();
            for Move { row, to, .. } in round.moves {
                match to {
                    Destination::Broker(decision) => _ = self.cluster.write(&decision),
                    Destination::Core(core) => {
                        let row = advance(Assignment { placed_core: Some(core), ..row }, 0);
                        self.cluster.supervisor.set_row(row, self.cluster.now);
                    }
                }
            }
        }
        moved
    }
}

#[test]
fn a_skewed_load_on_48_cores_evens_out_in_two_minutes_and_then_stays() {
    let (seeds, quiet_s) = if std::env::var_os("FELIX_TEST_LONG").is_some() { (10, 3_600) } else { (1, 330) };
    for seed in 0..seeds {
        let mut cluster = Loaded::new(seed, 288);
        let before = cluster.spread();
        let moves = cluster.run(120, true);
        let after = cluster.spread();
        println!("seed {seed}: from {before:.2} to {after:.2} with {moves} writes");
        assert!(before > 1.5 && after <= 1.2, "seed {seed}: from {before} to {after}");
        assert_eq!(cluster.run(quiet_s, true), 0, "seed {seed}");
    }
}

#[test]
fn nothing_moves_for_load_while_balancing_is_off_or_placement_is_paused() {
    let mut cluster = Loaded::new(0, 96);
    cluster.run(30, false);
    assert_eq!(cluster.run(60, false), 0);
    cluster.cluster.supervisor.policy.paused = true;
    assert_eq!(cluster.run(60, true), 0);
    cluster.cluster.supervisor.policy.paused = false;
    assert_eq!(cluster.run(15, true), 0, "an imbalance must last");
    assert!(cluster.run(15, true) > 0);
}

#[test]
fn a_short_imbalance_after_a_move_causes_no_further_move() {
    let mut cluster = Loaded::small();
    cluster.understates = Some(1);
    assert_eq!(cluster.run(12, true), 0);
    cluster.understates = None;
    assert_eq!(cluster.run(120, true), 0);
}

#[test]
fn a_move_that_turns_out_badly_is_undone() {
    let mut cluster = Loaded::small();
    cluster.understates = Some(1);
    cluster.run(35, true);
    assert_eq!(cluster.cluster.leaders(), [0, 2, 1]);
    cluster.understates = None;
    cluster.run(60, true);
    assert_eq!(cluster.cluster.leaders(), [1, 1, 1]);
}

#[test]
fn a_copy_needs_evidence_in_proportion_to_its_size() {
    let mut cluster = Loaded::small();
    cluster.sizes = vec![1 << 40, 4 << 30, 1 << 40];
    cluster.cluster.join(|_| {});
    assert_eq!(cluster.run(80, true), 0);
    cluster.run(300, true);
    let copied = cluster.cluster.supervisor.rows().map(|row| row.has_member("3"));
    assert_eq!(Vec::from_iter(copied), [false, true, false]);
}
