//! Whether health knows that any one broker may stop.

use felix_control::{Readiness, ShardCondition};

use super::*;

const MIB: u64 = 1 << 20;

fn condition(readiness: Readiness) -> ShardCondition {
    ShardCondition { readiness: Some(readiness), ..ShardCondition::default() }
}

impl TestCluster {
    /// Reports the same for all of a broker's shards, and 100 MiB of key memory.
    fn report_condition(&mut self, node: usize, size_bytes: u64, condition: ShardCondition) {
        let logs = Logs { size_bytes, condition, ..Logs::default() };
        let logs = self.supervisor.rows().map(|row| (row.shard_ref(), logs)).collect();
        self.report_storage(node, Storage { logs, key_bytes_max: 100 * MIB, ..Storage::default() });
    }

    fn codes(&self) -> Vec<String> {
        let health = self.health();
        assert_eq!(health.healthy, health.findings.is_empty(), "{health:?}");
        health.findings.into_iter().map(|finding| finding.code).collect()
    }
}

#[test]
fn health_fails_until_every_follower_could_take_over() {
    let mut cluster = TestCluster::serving(3, 1);
    for (readiness, mib, codes) in [
        (Readiness::Loading, 490, &["replica_loading"][..]),
        (Readiness::Loading, 1, &[]),
        (Readiness::NoMemory, 1, &["replica_unloaded"]),
        (Readiness::Failed, 1, &["replica_unloaded"]),
        (Readiness::Loaded, 490, &[]),
    ] {
        cluster.report_condition(2, mib * MIB, condition(readiness));
        assert_eq!(cluster.codes(), codes, "{readiness:?}");
    }
}

#[test]
fn an_older_broker_is_loading_while_it_reads_its_logs() {
    let mut cluster = TestCluster::serving(3, 1);
    let report_loading = |cluster: &mut TestCluster, loading| {
        cluster.now += STEP;
        let mut report = cluster.report(1);
        (report.replicas[0].loading, report.replicas[0].bytes) = (loading, 490 * MIB);
        assert!(cluster.supervisor.report("1", report, cluster.now));
        cluster.codes()
    };
    assert_eq!(report_loading(&mut cluster, false), ["replica_loading"], "it has not reported its load");
    cluster.report_condition(1, 490 * MIB, ShardCondition::default());
    assert_eq!(report_loading(&mut cluster, true), ["replica_loading"]);
    assert!(report_loading(&mut cluster, false).is_empty());
    cluster.report_condition(1, 490 * MIB, condition(Readiness::Loaded));
    assert!(report_loading(&mut cluster, true).is_empty(), "a newer one only reads recent batches back");
}

#[test]
fn each_follower_needs_room_for_the_keys_of_a_lost_leader() {
    let mut cluster = TestCluster::serving(3, 2);
    cluster.report_condition(1, MIB, ShardCondition::default());
    cluster.report_condition(0, MIB, ShardCondition { key_bytes: 50 * MIB, ..Default::default() });
    assert!(cluster.codes().is_empty());
    cluster.report_condition(0, MIB, ShardCondition { key_bytes: 75 * MIB, ..Default::default() });
    assert_eq!(cluster.codes(), ["no_room_to_lead"], "broker 2 has not said how much it has");
    let finding = &cluster.health().findings[0];
    assert_eq!(finding.subject, "1");
    assert!(
        finding.problem.contains("if 0 stops, the broker may need 150 MiB of key memory and has 100 MiB")
    );
}

#[test]
fn health_warns_before_groups_or_a_compacted_log_outgrow_a_shard() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.report_condition(0, MIB, ShardCondition { groups: 767, ..Default::default() });
    assert!(cluster.codes().is_empty());
    cluster.report_condition(0, MIB, ShardCondition { groups: 768, ..Default::default() });
    cluster.report_condition(1, MIB, ShardCondition { uncompacted_bytes: MIB, ..Default::default() });
    assert_eq!(cluster.codes(), ["compaction_behind", "many_groups"]);
}

impl TestCluster {
    /// Each broker's `behind` and `needed`.
    fn sync_statuses(&self) -> Vec<(usize, usize)> {
        let statuses = (0..self.brokers.len()).map(|n| self.supervisor.sync_status(&n.to_string(), self.now));
        statuses.map(|status| (status.behind, status.needed)).collect()
    }
}

#[test]
fn a_wiped_broker_is_behind_and_the_others_are_needed_until_it_votes() {
    let mut cluster = TestCluster::uniform(3, 1);
    assert_eq!(cluster.sync_statuses(), [(0, 0); 3]);
    let wiped = &mut cluster.brokers[1];
    (wiped.replica, wiped.process, wiped.in_sync) = (7, 7, false);
    cluster.settle();
    assert_eq!(cluster.sync_statuses(), [(0, 1), (1, 0), (0, 1)]);
    cluster.brokers[1].in_sync = true;
    cluster.settle();
    assert_eq!(cluster.sync_statuses(), [(0, 0); 3]);
}

#[test]
fn a_restart_waits_neither_in_an_outage_nor_for_a_shard_with_two_replicas() {
    assert_eq!(TestCluster::serving(2, 1).sync_statuses(), [(0, 0); 2]);
    let mut cluster = TestCluster::serving(3, 1);
    (cluster.brokers[0].running, cluster.brokers[1].running) = (false, false);
    cluster.run(10);
    assert_eq!((cluster.state(), cluster.sync_statuses()[2]), (ShardState::Unavailable, (0, 0)));
}

#[test]
fn a_copy_that_only_moves_a_shard_holds_up_no_restart() {
    let mut cluster = TestCluster::uniform(3, 4);
    cluster.join(|broker| broker.in_sync = false);
    cluster.run(10);
    assert!(cluster.supervisor.rows().any(|row| row.has_member("3")));
    assert_eq!(cluster.sync_statuses(), [(0, 0); 4]);
}
