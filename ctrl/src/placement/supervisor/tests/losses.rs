//! What an operator's orders say about the records that they give up.

use super::moves::FIRST;
use super::*;

impl TestCluster {
    /// Three serving replicas whose logs end at these offsets.
    fn with_ends(ends: [u64; 3]) -> TestCluster {
        let mut cluster = TestCluster::serving(3, 1);
        ends.into_iter().enumerate().for_each(|(node, end)| cluster.set_end(node, end));
        cluster.step();
        cluster
    }

    fn set_end(&mut self, node: usize, end: u64) {
        self.brokers[node].end = 2 * end;
        self.brokers[node].tails = Some([LogTail { term: 1, end }; 2]);
    }

    #[track_caller]
    fn assert_promotion_says(&mut self, expected: &str) {
        self.run(20);
        let loss = self.supervisor.promote(FIRST, self.now).unwrap().response.loss.unwrap();
        assert!(loss.contains(expected), "{loss}");
    }
}

#[test]
fn a_promotion_counts_what_lost_replicas_last_reported() {
    let mut cluster = TestCluster::with_ends([200, 180, 150]);
    cluster.brokers[..2].iter_mut().for_each(|broker| broker.running = false);
    cluster.assert_promotion_says("only 0 and 1 stored (up to 50 record(s)");
    cluster.brokers[0] = Model::new(9);
    cluster.set_end(0, 0);
    cluster.assert_promotion_says("up to 50 record(s)");
    cluster.restart_ctrl();
    cluster.assert_promotion_says("number unknown: felix-ctrl has no comparable report from 0 or 1");
}

#[test]
fn a_promotion_names_a_halted_replica_that_holds_more() {
    let mut cluster = TestCluster::with_ends([200, 150, 150]);
    cluster.brokers[..2].iter_mut().for_each(|broker| broker.halted = true);
    cluster.assert_promotion_says(
        "since; the halted replica on 0 holds up to 50 of them, so try to recover it first with `felix-broker repair log`)",
    );
}

#[test]
fn a_count_never_exceeds_what_the_leader_held() {
    let mut cluster = TestCluster::with_ends([1 << 32, 1 << 32, 0]);
    cluster.supervisor.shards.get_mut(&FIRST).unwrap().note_items("0", 70);
    cluster.set_end(0, (1 << 32) + 5);
    cluster.step();
    cluster.brokers[..2].iter_mut().for_each(|broker| broker.running = false);
    cluster.assert_promotion_says("is empty (up to 75 record(s)");
}

#[test]
fn a_conflict_is_counted_after_its_replica_was_rebuilt() {
    let mut cluster = TestCluster::with_ends([100, 120, 100]);
    (cluster.plans, cluster.brokers[1].diverged) = (true, Some(0));
    cluster.run(20);
    cluster.set_end(1, 500);
    cluster.step();
    let loss = |cluster: &TestCluster| {
        cluster.supervisor.discard(FIRST, cluster.now).unwrap().response.loss.unwrap()
    };
    assert!(loss(&cluster).contains("up to 120 record(s)"), "{}", loss(&cluster));
    cluster.restart_ctrl();
    cluster.step();
    assert!(loss(&cluster).contains("number unknown"), "{}", loss(&cluster));
}

#[test]
fn a_new_instance_knows_a_gap_until_its_reporter_restarts_and_does_not_count_it_again() {
    let mut cluster = TestCluster::serving(3, 1);
    let mut report = cluster.report(1);
    report.replicas[0].lost_records = 5;
    let replicas = report.replicas.clone();
    assert_eq!(cluster.supervisor.new_losses("1", &replicas).len(), 1);
    cluster.supervisor.report("1", report, cluster.now);
    cluster.restart_ctrl();
    cluster.brokers[1].reaches_ctrl = false;
    cluster.step();
    assert_eq!(Vec::from_iter(cluster.supervisor.gap_reporters(FIRST)), ["1"]);
    assert!(cluster.supervisor.new_losses("1", &replicas).is_empty());
    cluster.brokers[1].process += 1;
    cluster.step();
    assert_eq!(cluster.supervisor.observations(), Observations::default());
}
