//! Faults that only do harm together, or that need an operator. The tests follow the advice that health gives.

use std::path::Path;
use std::process::Command;

use felix_control::ClusterHealth;
use felix_sdk::Bytes;
use rustix::process::Signal;

use super::cluster::{CACHE, Cluster, NODES, until};
use super::healing::{DamagedSegment, FIRST_BATCH_CHECKSUM_AT, flip};
use super::network;
use crate::support::copy;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_replicas_are_repaired_when_the_sound_one_restarts() {
    let cluster = Cluster::start().await;
    let [sound, first, second] = around(cluster.leader("orders"));
    let records = publish(&cluster, sound, "record", 300, 4_000).await;
    let down = cluster.keep_down(sound).await;
    let damaged = [first, second].map(|node| flip(&cluster.node(node).data_dir, FIRST_BATCH_CHECKSUM_AT));
    let both_damaged = async || {
        let replicas = cluster.shard("orders")["status"]["replicas"].to_string();
        replicas.matches("damaged").count() == 2
    };
    until("damage on both replicas", both_damaged).await;
    cluster.health().reports("orders", 0, "replica_damaged").await;
    // This one forgets that it is damaged.
    cluster.while_killed(first, |_| {}).await;
    drop(down);
    cluster.heal().await;
    assert!(damaged[1].iter().any(DamagedSegment::is_replaced), "health passed before any repair");
    // Health covers the damage that has been found. The rest may have to wait for the scrub's next pass.
    let is_repaired = async || damaged.iter().flatten().all(DamagedSegment::is_replaced);
    until("the repair of every segment", is_repaired).await;
    cluster.heal().await;
    let salts = &cluster.shard("orders")["quorum"]["salts"];
    assert!(salts.as_array().is_none_or(Vec::is_empty), "a log was recopied");
    let _down = cluster.keep_down(sound).await;
    assert!(read(&cluster) == records, "the repaired replicas lack records");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_copy_of_records_lost_in_a_rollback_is_kept_until_it_is_discarded() {
    let cluster = Cluster::start().await;
    cluster.felix("placement pause").unwrap();
    let [leader, rolled_back, behind] = around(cluster.leader("orders"));
    let [kept, volume] = [leader, rolled_back].map(|node| cluster.node(node).data_dir);
    let snapshot = tempfile::tempdir().unwrap();
    publish(&cluster, leader, "before", 1, 0).await;
    cluster.while_killed(rolled_back, |directory| copy(directory, snapshot.path())).await;
    cluster.heal().await;
    let behind = cluster.keep_down(behind).await;
    publish(&cluster, leader, "the last copy", 10, 0).await;
    cluster.signal(leader, Signal::STOP);
    drop((behind, cluster.keep_down(rolled_back).await));
    // With its current counter, the old copy passes as current.
    copy(&volume.join("log/.felix-counter"), &snapshot.path().join("log/.felix-counter"));
    std::fs::remove_dir_all(&volume).unwrap();
    copy(snapshot.path(), &volume);
    cluster.allow_restarts();
    let is_replaced = async || {
        let shard = cluster.shard("orders");
        shard["status"]["state"] == "serving" && shard["leader"] != format!("dev-{leader}")
    };
    until("another leader", is_replaced).await;
    cluster.signal(leader, Signal::CONT);

    cluster.health().reports("orders", 0, "replica_conflict").await;
    cluster.kill_control_plane();
    let only_conflicts = |health: &ClusterHealth| {
        let mut serious = health.findings.iter().filter(|finding| finding.severity != "info");
        serious.all(|finding| finding.code == "replica_conflict").then(|| health.findings[0].clone())
    };
    cluster.health().until("the rebuilds", only_conflicts).await;
    // Its recovery moves the records from the commit file into the log.
    cluster.while_killed(leader, |_| {}).await;
    cluster.health().until("the restart", only_conflicts).await;
    let mut grep = Command::new("grep");
    grep.args(["-rq", "the last copy"]).arg(kept.join("log/shards"));
    let mut is_kept = || grep.status().unwrap().success();
    assert_eq!(cluster.health().reports("orders", 0, "replica_conflict").await.severity, "critical");
    assert!(is_kept());
    // The probes may have lost records too.
    while let finding = cluster.health().until("a quiet cluster", only_conflicts).await
        && finding.code == "replica_conflict"
    {
        cluster.obey(&finding).unwrap();
    }
    until("the deletion", async || !is_kept()).await;
    cluster.heal().await;
}

/// The brokers, starting with this one.
fn around(node: usize) -> [usize; NODES] {
    std::array::from_fn(|next| (node + next) % NODES)
}

/// Publishes records of at least `bytes` to shard 0 of `orders`, and returns them as `read` does.
async fn publish(cluster: &Cluster, seed: usize, mark: &str, count: usize, bytes: usize) -> String {
    let publisher = cluster.client(seed).await.publisher("orders").open().await.unwrap();
    let mut lines = String::new();
    for number in 0..count {
        let record = format!("{mark} {number:.<bytes$}");
        publisher.send(record.clone(), None::<Bytes>).await.unwrap().await.unwrap();
        lines += &(record + "\n");
    }
    lines
}

fn read(cluster: &Cluster) -> String {
    cluster.dev.run("sub orders --from earliest --until-end").0
}

mod privileged {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn after_a_power_cut_with_a_dead_machine_health_names_a_command_that_recovers_the_best_log() {
        let Some(host) = network::isolate() else { return };
        let cluster = Cluster::start_from(None, NODES, "quorum", "--set fsync=periodic").await;
        let [dead, behind, ahead] = around(cluster.leader("orders"));
        let mut records = publish(&cluster, dead, "before", 10, 0).await;
        cluster.felix(&format!("counter add {CACHE} n 7")).unwrap();
        let behind = cluster.keep_down(behind).await;
        records += &publish(&cluster, dead, "after", 10, 0).await;
        // No page cache is lost, so the only copies that survive are those of one follower.
        let machine = cluster.keep_down(dead).await;
        drop((behind, cluster.keep_down(ahead).await));
        let boot_id = tempfile::NamedTempFile::new().unwrap();
        host.reboot(boot_id.path());
        cluster.allow_restarts();

        let explained = |health: &ClusterHealth| {
            let names_all =
                |problem: &str| problem.contains("power cut") && problem.matches("dev-").count() == NODES;
            let mut of_orders = health.findings.iter().filter(|finding| finding.subject.ends_with("/orders"));
            of_orders.find(|finding| names_all(&finding.problem)).cloned()
        };
        let finding = cluster.health().until("a lost majority and its reason", explained).await;
        cluster.obey(&finding).unwrap();
        assert_eq!(read(&cluster), records);
        cluster.felix("shard promote --all --accept-loss --yes").unwrap();
        assert_eq!(cluster.felix(&format!("counter add {CACHE} n 1")).unwrap(), "8\n");
        drop(machine);
        cluster.heal().await;
        host.unmount(Path::new("/proc/sys/kernel/random/boot_id"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_volume_that_fills_is_reported_with_its_shards_and_is_not_in_sync() {
        let Some(host) = network::isolate() else { return };
        let cluster = Cluster::start().await;
        let (node, saved) = (cluster.leader(CACHE), tempfile::tempdir().unwrap());
        let volume = cluster.node(node).data_dir;
        let mount = |directory: &Path| {
            copy(directory, saved.path());
            host.mount(directory, "size=4g");
            copy(saved.path(), directory);
        };
        cluster.while_killed(node, mount).await;
        cluster.felix("placement pause").unwrap();
        cluster.heal().await;
        let order = format!("shard move {CACHE} 0 --cache --to dev-{node}");
        until("the move", async || cluster.leader(CACHE) == node || cluster.felix(&order).is_ok()).await;
        until("its leadership", async || cluster.leader(CACHE) == node).await;

        // `felix dev` refuses writes below 256 MiB.
        host.mount(&volume, "remount,size=500m");
        let low =
            |health: &ClusterHealth| health.findings.iter().find(|found| found.code == "disk_low").cloned();
        assert_eq!(cluster.health().until("a warning", low).await.subject, format!("dev-{node}"));
        host.mount(&volume, "remount,size=200m");
        let finding = cluster.health().reports(CACHE, 0, "disk_full").await;
        assert!(
            finding.severity == "critical"
                && finding.problem.contains(&format!("dev-{node}:{}", volume.display())),
            "{finding:?}"
        );
        let key = &super::super::keys::one_per_shard("full")[0];
        until("a handover", async || cluster.leader(CACHE) != node).await;
        until("a write", async || cluster.felix(&format!("cache put {CACHE} {key} value")).is_ok()).await;
        // Each core checks the free space on its own timer, so the other shards may follow a little later.
        let in_sync = |line: &str| line.split_whitespace().nth(9).unwrap().contains(&format!("dev-{node}"));
        until("no shard read-only, or in sync on the full volume", async || {
            let shards = cluster.felix("shard ls").unwrap();
            !shards.contains("read_only") && !shards.lines().any(in_sync)
        })
        .await;
        host.mount(&volume, "remount,size=4g");
        cluster.heal().await;
        cluster.felix(&format!("cache put {CACHE} {key} value")).unwrap();
        drop(cluster.keep_down(node).await);
        host.unmount(&volume);
    }
}
