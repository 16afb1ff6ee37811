//! The seeds in which a compacted stream holds a table.

mod slow {
    use felix_runtime::planted::Defect;
    use felix_simulator::{Kind, table};

    use crate::defects::find_in_seeds;
    use crate::queues::run_seeds;

    const EVENTS: [&str; 3] = ["table scans", "records compacted", "tombstones expired"];

    #[test]
    fn a_compacted_stream_keeps_its_table_through_crashes_and_disk_faults() {
        let events = ["killed", "power lost", "move", "reads failed", "disk too small"];
        run_seeds(table::SEEDS, Kind::Durable, 30, &[&EVENTS[..], &events].concat());
    }

    #[test]
    fn a_compacted_stream_keeps_its_table_through_failovers_and_rebuilds() {
        let events = ["failovers", "handovers", "voter changes", "rollbacks and clones"];
        // In the first one, a clone comes back behind a removed tombstone.
        let seeds = [700_082].into_iter().chain(table::SEEDS);
        run_seeds(seeds, Kind::Cluster, 21, &[&EVENTS[..], &events].concat());
    }

    #[test]
    fn each_compaction_defect_is_found() {
        // Each search starts near a seed that finds its defect.
        for (defect, kind, first) in [
            (Defect::CompactedNameNotSynced, Kind::Durable, 48),
            (Defect::CompactionForgetsProducers, Kind::Durable, 0),
            (Defect::UncommittedCompacted, Kind::Cluster, 0),
            (Defect::TombstonesPurgedAlone, Kind::Cluster, 0),
        ] {
            find_in_seeds(defect, kind, table::SEEDS.skip(first).take(200));
        }
    }
}
