//! Whether health knows that any one broker may stop.

use felix_wire::control::{Readiness, ShardCondition};

use super::*;

const MIB: u64 = 1 << 20;

impl World {
    /// Reports the same for all of a broker's shards, and 100 MiB of key memory.
    fn report_condition(&mut self, node: usize, size_bytes: u64, condition: ShardCondition) {
        let logs = Logs { size_bytes, condition, ..Logs::default() };
        let storage = Storage {
            process: RandomId(self.brokers[node].process),
            at: self.now,
            logs: self.supervisor.rows().map(|row| (row.shard_ref(), logs)).collect(),
            key_bytes_max: 100 * MIB,
            ..Storage::default()
        };
        self.supervisor.report_storage(&node.to_string(), storage);
    }

    fn codes(&self) -> Vec<String> {
        let health = self.health();
        assert_eq!(health.healthy, health.findings.is_empty(), "{health:?}");
        health.findings.into_iter().map(|finding| finding.code).collect()
    }
}

#[test]
fn health_fails_until_every_follower_could_take_over() {
    let mut world = World::serving(3, 1);
    for (readiness, mib, codes) in [
        (Readiness::Loading, 490, &["replica_loading"][..]),
        (Readiness::Loading, 1, &[]),
        (Readiness::NoMemory, 1, &["replica_unloaded"]),
        (Readiness::Failed, 1, &["replica_unloaded"]),
        (Readiness::Loaded, 490, &[]),
    ] {
        world.report_condition(
            2,
            mib * MIB,
            ShardCondition { readiness: Some(readiness), ..Default::default() },
        );
        assert_eq!(world.codes(), codes, "{readiness:?}");
    }
}

#[test]
fn an_older_broker_is_loading_while_it_reads_its_logs() {
    let mut world = World::serving(3, 1);
    let report_loading = |world: &mut World, loading| {
        world.now += STEP;
        let mut report = world.report(1);
        (report.replicas[0].loading, report.replicas[0].bytes) = (loading, 490 * MIB);
        assert!(world.supervisor.report("1", report, world.now));
        world.codes()
    };
    assert_eq!(report_loading(&mut world, false), ["replica_loading"], "it has not reported its load");
    world.report_condition(1, 490 * MIB, ShardCondition::default());
    assert_eq!(report_loading(&mut world, true), ["replica_loading"]);
    assert!(report_loading(&mut world, false).is_empty());
    world.report_condition(
        1,
        490 * MIB,
        ShardCondition { readiness: Some(Readiness::Loaded), ..Default::default() },
    );
    assert!(report_loading(&mut world, true).is_empty(), "a newer one only reads recent batches back");
}

#[test]
fn each_follower_needs_room_for_the_keys_of_a_lost_leader() {
    let mut world = World::serving(3, 2);
    world.report_condition(1, MIB, ShardCondition::default());
    world.report_condition(0, MIB, ShardCondition { key_bytes: 50 * MIB, ..Default::default() });
    assert!(world.codes().is_empty());
    world.report_condition(0, MIB, ShardCondition { key_bytes: 75 * MIB, ..Default::default() });
    assert_eq!(world.codes(), ["no_room_to_lead"], "broker 2 has not said how much it has");
    let finding = &world.health().findings[0];
    assert_eq!(finding.subject, "1");
    assert!(
        finding.problem.contains("if 0 stops, the broker may need 150 MiB of key memory and has 100 MiB")
    );
}

#[test]
fn health_warns_before_groups_or_a_compacted_log_outgrow_a_shard() {
    let mut world = World::serving(3, 1);
    world.report_condition(0, MIB, ShardCondition { groups: 767, ..Default::default() });
    assert!(world.codes().is_empty());
    world.report_condition(0, MIB, ShardCondition { groups: 768, ..Default::default() });
    world.report_condition(1, MIB, ShardCondition { uncompacted_bytes: MIB, ..Default::default() });
    assert_eq!(world.codes(), ["compaction_behind", "many_groups"]);
}
