//! Brokers that clients cannot reach or that lack a store, and an instance that has not heard from the brokers yet.

use super::*;

impl TestCluster {
    /// Runs rounds of probes in which the `silent` brokers do not respond. Returns the brokers that health reports.
    fn probe(&mut self, rounds: u32, silent: &[&str]) -> Vec<String> {
        for _ in 0..rounds {
            let mut probes = self.supervisor.client_probes(self.now);
            probes.iter_mut().for_each(|probe| probe.responded = !silent.contains(&&*probe.node_id));
            self.supervisor.take_client_probes(probes, self.now);
            self.run(2);
        }
        let findings = self.health().findings.into_iter();
        findings
            .filter(|found| found.code == "client_address_unreachable")
            .map(|found| found.subject)
            .collect()
    }
}

#[test]
fn a_broker_that_clients_cannot_reach_is_reported_and_leads_nothing_until_it_responds() {
    let mut cluster = TestCluster::planning(3, 6);
    assert!(cluster.probe(4, &["0"]).is_empty());
    assert_eq!(cluster.probe(10, &["0"]), ["0"]);
    assert_eq!(cluster.leaders(), [0, 3, 3]);
    assert!(cluster.probe(10, &[]).is_empty());
    assert_eq!(cluster.leaders(), [2, 2, 2]);
}

#[test]
fn a_broker_that_clients_cannot_reach_gets_no_shard_back_from_a_new_instance() {
    let mut cluster = TestCluster::planning(3, 6);
    assert_eq!(cluster.probe(14, &["0"]), ["0"]);
    cluster.restart_ctrl();
    cluster.run(60);
    assert_eq!((cluster.probe(1, &["0", "1"]), cluster.leaders()), (vec!["0".to_owned()], vec![0, 3, 3]));
    assert!(cluster.probe(1, &[]).is_empty());
    assert_eq!(cluster.supervisor.observations(), Observations::default());
}

#[test]
fn a_broker_without_the_store_leads_no_tiered_shard_until_it_has_the_store() {
    let mut cluster = TestCluster::planning(3, 6);
    cluster.supervisor.set_tiered([(0, "far".to_owned())].into());
    let lacking = |cluster: &mut TestCluster, brokers: &[&str]| {
        cluster
            .supervisor
            .storeless
            .insert("far".to_owned(), brokers.iter().map(|id| (*id).to_owned()).collect());
        cluster.run(20);
    };
    lacking(&mut cluster, &["0"]);
    assert_eq!(cluster.leaders(), [0, 3, 3]);
    let shard = cluster.supervisor.rows().next().unwrap().shard_ref();
    assert_eq!(cluster.supervisor.start_move(shard, "0", cluster.now).unwrap_err().code, "store_not_usable");
    lacking(&mut cluster, &[]);
    assert_eq!(cluster.leaders(), [2, 2, 2]);
    lacking(&mut cluster, &["0", "1"]);
    assert_eq!(cluster.leaders(), [0, 0, 6]);
}

#[test]
fn a_firewall_around_the_control_plane_moves_nothing() {
    let mut cluster = TestCluster::serving(3, 6);
    assert!(
        cluster.probe(10, &["0", "1"]).is_empty(),
        "only the broker on its own machine has ever responded"
    );
    cluster.probe(1, &[]);
    assert_eq!(cluster.probe(10, &["0", "1", "2"]).len(), 3);
    assert_eq!((cluster.leaders(), cluster.health().unavailable_shards), (vec![6, 0, 0], 6));
}

#[test]
fn the_silence_of_a_broker_that_is_down_does_not_count() {
    let mut cluster = TestCluster::serving(3, 1);
    cluster.brokers[1].running = false;
    cluster.probe(10, &["1"]);
    cluster.brokers[1].running = true;
    cluster.run(1);
    assert!(cluster.probe(1, &["1"]).is_empty());
}

#[test]
fn a_new_instance_waits_for_the_first_reports_but_not_for_a_dead_broker() {
    let awaits = |cluster: &TestCluster| cluster.supervisor.awaits_first_reports(cluster.now, 1 << 40);
    let mut cluster = TestCluster::serving(3, 1);
    cluster.restart_ctrl();
    cluster.brokers[1].running = false;
    cluster.run(1);
    assert!(awaits(&cluster));
    cluster.run(5);
    assert!(!awaits(&cluster));
    cluster.restart_ctrl();
    cluster.brokers[1].running = true;
    cluster.run(1);
    assert!(!awaits(&cluster));
}
