//! The seeds in which workers run keyed and delayed jobs.

use felix_simulator::{Kind, check};

/// Runs `count` seeds, or many more in the long tier, and checks that they exercised each of `events`.
pub fn run_seeds(seeds: impl Iterator<Item = u64>, kind: Kind, count: usize, events: &[&str]) {
    let is_long = std::env::var("FELIX_TEST_LONG").is_ok_and(|value| value == "1");
    let mut met = Vec::new();
    for seed in seeds.take(if is_long { 20 * count } else { count }) {
        match check(seed, kind) {
            Ok(report) => met.extend(report.met),
            Err(failure) => panic!("{failure}; replay it with felix-sim --replay {seed}{}", kind.flag()),
        }
    }
    for event in events {
        assert!(met.iter().any(|(name, times)| name == event && *times > 0), "no seed met {event:?}");
    }
}

mod slow {
    use felix_runtime::planted::Defect;
    use felix_simulator::{Kind, Plan, queues};

    use super::run_seeds;
    use crate::defects::find;

    const EVENTS: [&str; 5] =
        ["jobs acked", "jobs nacked", "jobs isolated", "jobs reasserted", "jobs ordered"];

    #[test]
    fn jobs_run_once_in_key_order_and_on_time_through_crashes_and_moves() {
        run_seeds(
            queues::SEEDS,
            Kind::Requests,
            30,
            &[&EVENTS[..], &["killed", "power lost", "move"]].concat(),
        );
    }

    #[test]
    fn jobs_run_once_in_key_order_and_on_time_through_failovers() {
        // Even cluster seeds have no groups.
        let seeds = queues::SEEDS.filter(|seed| seed % 2 == 1);
        run_seeds(seeds, Kind::Cluster, 15, &[&EVENTS[..], &["failovers", "handovers"]].concat());
    }

    #[test]
    fn each_queue_defect_is_found_by_its_check() {
        for (defect, symptom) in [
            (Defect::NoGrace, "claims overlap"),
            (Defect::KeyForgotten, "jobs of one key overlap"),
            (Defect::DelayForgotten, "a nack's delay ended early"),
            (Defect::DeliverAtIgnored, "a record's delay ended early"),
            (Defect::NeighbourBlamed, "dead-lettered without failing alone"),
        ] {
            find(defect, queues::SEEDS.take(30).map(|seed| Plan::of(seed, Kind::Requests)), symptom);
        }
    }
}
