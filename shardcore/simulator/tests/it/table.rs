//! The seeds in which a compacted stream holds a table.

mod slow {
    use felix_runtime::planted::{Defect, plant};
    use felix_simulator::{Kind, run, table};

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
            plant(Some(defect));
            let found = table::SEEDS.skip(first).take(200).find_map(|seed| run(seed, kind).err());
            plant(None);
            let found = found.unwrap_or_else(|| panic!("no seed finds {defect:?}"));
            println!("{defect:?}: {found}");
            assert!(run(found.seed, kind).is_ok(), "seed {} fails without {defect:?}", found.seed);
        }
    }
}
