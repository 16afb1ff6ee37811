//! The seeds that draw every feature and fault independently.

mod slow {
    use felix_runtime::planted::Defect;
    use felix_simulator::cluster_plan::ClusterFault;
    use felix_simulator::mixed::{self, Feature};
    use felix_simulator::plan::ScheduledEvent;
    use felix_simulator::{Kind, Plan};

    use crate::defects::find;
    use crate::queues::run_seeds;

    const SEEDS: usize = 32;

    #[test]
    fn mixed_features_and_faults_keep_every_guarantee() {
        let events = [
            "jobs acked",
            "records compacted",
            "failovers",
            "replicas dropped",
            "disk too small",
            "double faults survived",
            "damaged stream log",
            "damaged group log",
            "damaged cache log",
            "damaged counter log",
            "damaged headers",
            "damaged segment headers",
            "damaged bodies",
            "damage on every replica",
            "damage while stopped",
            "compressed events",
            "offsets that filters left out",
            "records that filters matched",
            "publishes sharing a bundle",
        ];
        // `make long-mixed-seeds` runs more.
        run_seeds((0..).take(SEEDS), Kind::Mixed, SEEDS, &events);
    }

    #[test]
    fn defects_of_bundles_are_found() {
        let plans = || (0..).take(SEEDS).map(|seed| mixed::plan(seed, &[Feature::Bundles, Feature::Growth]));
        find(Defect::BundleAckLost, plans(), "not done");
        find(Defect::BundleWidthIgnored, plans(), "beyond");
    }

    #[test]
    fn a_filter_that_passes_over_a_match_is_found() {
        let plans = (0..).take(SEEDS).map(|seed| mixed::plan(seed, &[Feature::Filters]));
        find(Defect::MatchPassedOver, plans, "reader");
    }

    #[test]
    fn a_repair_that_drops_records_is_found() {
        let plans = (0..).take(SEEDS).map(|seed| Plan::of(seed, Kind::Mixed));
        find(Defect::RepairDropsRecords, plans.filter(|plan| plan.damage.is_some()), "");
    }

    #[test]
    fn a_replica_that_is_dropped_on_trust_is_found() {
        let features = [Feature::Cluster, Feature::Damage, Feature::FactorChanges];
        let has = |plan: &Plan, wanted: ClusterFault| {
            plan.has(|what| matches!(*what, ScheduledEvent::Cluster { fault, .. } if fault == wanted))
        };
        // A broker that also loses its replicas in other ways never gets the only sound copy.
        let plans = (0..).map(|seed| mixed::plan(seed, &features)).filter(|plan| {
            has(plan, ClusterFault::Shrink)
                && ![ClusterFault::Rebuild, ClusterFault::Demote, ClusterFault::Wipe]
                    .iter()
                    .any(|fault| has(plan, *fault))
        });
        find(Defect::VerifiedUnread, plans.take(SEEDS), "");
    }
}
