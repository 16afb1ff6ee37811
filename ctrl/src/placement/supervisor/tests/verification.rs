//! No replica is deleted before one that stays has been verified.

use felix_control::PlanItem;

use super::*;

impl TestCluster {
    /// One shard on brokers that never finish a verification.
    fn unverified(brokers: u64) -> TestCluster {
        let mut cluster = TestCluster::planning(brokers, 1);
        cluster.set_verifies(false);
        cluster
    }

    fn set_verifies(&mut self, verifies: bool) {
        self.brokers.iter_mut().for_each(|broker| broker.verifies = verifies);
    }

    fn lower_factor(&mut self) {
        self.supervisor.specs.insert(0, Spec { replicas: 1, ..SPEC });
    }

    /// Runs for a while, and returns the members then.
    fn members_after(&mut self, seconds: u32) -> String {
        self.run(seconds);
        let members: BTreeSet<&str> = self.first().members().map(String::as_str).collect();
        members.into_iter().collect()
    }

    /// What health and the plan say about the wait.
    fn reasons(&self) -> String {
        let health = self.health().findings.into_iter().filter(|finding| finding.code == "removal_pending");
        let plan = self.supervisor.plan(None, self.now).into_iter().map(|step| PlanItem::from(&step).reason);
        health.map(|finding| finding.problem).chain(plan).collect::<Vec<_>>().join("\n")
    }
}

#[test]
fn a_lower_factor_deletes_each_replica_only_after_a_remaining_one_is_verified() {
    let mut cluster = TestCluster::unverified(3);
    cluster.lower_factor();
    assert_eq!(cluster.members_after(400), "012");
    assert!(
        cluster.reasons().contains("until a remaining one, on 0, 1, has been verified"),
        "{}",
        cluster.reasons()
    );
    assert_eq!(cluster.supervisor.moves(cluster.now)[0].step, "verifying");
    cluster.restart_ctrl();
    cluster.brokers[2].verifies = true;
    assert_eq!(cluster.members_after(10), "012", "the replica that leaves does not count");
    cluster.brokers[1].verifies = true;
    assert_eq!(cluster.members_after(10), "01");
    (cluster.brokers[0].verifies, cluster.brokers[0].repairing) = (true, true);
    assert_eq!(cluster.members_after(10), "01");
    cluster.brokers[0].repairing = false;
    assert_eq!((cluster.members_after(10), cluster.reasons()), ("0".into(), String::new()));
}

#[test]
fn a_leaving_replica_that_goes_down_loses_its_vote_but_keeps_its_files() {
    let mut cluster = TestCluster::unverified(2);
    cluster.lower_factor();
    cluster.run(5);
    cluster.brokers[1].running = false;
    assert_eq!((cluster.members_after(400), cluster.state()), ("01".into(), ShardState::Serving));
    cluster.brokers[0].verifies = true;
    assert_eq!(cluster.members_after(5), "0");
}

#[test]
fn a_former_voter_is_kept_until_the_survivor_is_verified_or_an_operator_gives_it_up() {
    let releases: [fn(&mut TestCluster); 2] = [
        |cluster| cluster.brokers[0].verifies = true,
        |cluster| cluster.brokers[1].lifecycle = Lifecycle::Left,
    ];
    for release in releases {
        let mut cluster = TestCluster::unverified(2);
        cluster.brokers[1].running = false;
        assert_eq!(cluster.members_after(600), "01");
        release(&mut cluster);
        assert_eq!(cluster.members_after(5), "0");
    }
}

#[test]
fn a_drain_waits_only_if_the_new_copy_will_be_the_only_one() {
    for (replicas, waiting, done) in [(1, "01", "1"), (3, "123", "123")] {
        let mut cluster = TestCluster::unverified(replicas);
        cluster.brokers[0].lifecycle = Lifecycle::Draining;
        cluster.join(|broker| broker.verifies = false);
        assert_eq!(cluster.members_after(30), waiting);
        let drain = cluster.supervisor.drain_status("0", cluster.now);
        assert_eq!(
            drain.items.iter().filter(|item| item.reason.contains("verified")).count(),
            drain.remaining
        );
        assert_eq!(drain.remaining, usize::from(waiting != done));
        cluster.set_verifies(true);
        assert_eq!(cluster.members_after(10), done);
    }
}

#[test]
fn a_replica_that_turns_out_to_be_beyond_repair_leaves_instead() {
    let mut cluster = TestCluster::unverified(2);
    cluster.lower_factor();
    cluster.run(5);
    (cluster.brokers[0].damaged, cluster.brokers[1].verifies) = (Some(0), true);
    assert_eq!(cluster.members_after(30), "1");
}
