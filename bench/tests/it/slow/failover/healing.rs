//! Brokers under checked load, while disks are replaced or damaged, brokers come and go, and shards move.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use felix_sdk::{Bytes, Client, Idempotence};
use rustix::process::Signal;
use serde_json::Value;

use super::cluster::{CACHE, Cluster, NODES, STREAMS, until, within};
use super::load::Load;
use super::{keys, streams};
use crate::support::{copy, is_long};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_broker_can_be_wiped_in_turn() {
    let cluster = Cluster::start().await;
    let load = Load::start(&cluster).await;
    for node in 0..NODES {
        cluster.wipe(node).await;
        load.advance(&format!("the wipe of broker {node}")).await;
        cluster.heal().await;
    }
    load.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_was_rolled_back_loses_its_votes_and_is_repaired() {
    let cluster = Cluster::start().await;
    let load = Load::start(&cluster).await;
    let (node, snapshots) = (cluster.leader(STREAMS[0]), tempfile::tempdir().unwrap());
    let snapshot = snapshots.path().join("snapshot");
    cluster.while_killed(node, |directory| copy(directory, &snapshot)).await;
    cluster.heal().await;
    load.advance("the snapshot").await;
    let restore = |directory: &Path| {
        std::fs::remove_dir_all(directory).unwrap();
        copy(&snapshot, directory);
    };
    cluster.while_killed(node, restore).await;
    cluster.event("volume_rolled_back", node).await;
    cluster.event("voters_changed", node).await;
    cluster.heal().await;
    kill_all_but(&cluster, &load, node).await;
    load.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lacks_segments_is_rebuilt_and_the_scrub_repairs_damaged_batches() {
    let cluster = Cluster::start().await;
    let load = Load::start(&cluster).await;
    let node = cluster.leader(STREAMS[0]);
    until("sealed segments", async || !sealed_segments(&cluster.node(node).data_dir).is_empty()).await;
    let remove = |path: &PathBuf| std::fs::remove_file(path).unwrap();
    cluster.while_killed(node, |data_dir| sealed_segments(data_dir).iter().for_each(remove)).await;
    cluster.event("rebuild_started", node).await;
    cluster.heal().await;
    kill_all_but(&cluster, &load, node).await;
    load.check().await;

    // Nothing reads the old segments of an idle broker but the scrub.
    let other = (node + 1) % NODES;
    let damaged = flip(&cluster.node(other).data_dir, FIRST_BATCH_CHECKSUM_AT);
    until("a repair", async || damaged.iter().any(DamagedSegment::is_replaced)).await;
    cluster.heal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_survives_a_kill_at_each_step() {
    let cluster = Cluster::start_with(4, "quorum").await;
    cluster.felix("placement pause").unwrap();
    cluster.felix("node undrain dev-3").unwrap();
    let load = Load::start(&cluster).await;
    let stream = STREAMS[0];
    let is_moving = |row: &Value| !row["move_reason"].is_null();
    // A move writes its row six times: it adds a learner, seats it, hands over, and removes the old leader.
    for (step, victim) in (0..6).flat_map(|step| (0..3).map(move |victim| (step, victim))) {
        if !is_long() && victim != step % 3 {
            continue;
        }
        let before = cluster.shard(stream);
        let holds = |node: &usize| before["quorum"]["voters"].to_string().contains(&format!("dev-{node}"));
        let (from, to) = (cluster.leader(stream), (0..4).find(|node| !holds(node)).unwrap());
        let order = format!("shard move {stream} 0 --to dev-{to}");
        until("the move's start", async || cluster.felix(&order).is_ok()).await;
        cluster.until_generation(stream, before["generation"].as_u64().unwrap() + 1 + step);
        match victim {
            0 => cluster.signal(from, Signal::KILL),
            1 => cluster.signal(to, Signal::KILL),
            _ => cluster.kill_control_plane(),
        }
        load.advance(&format!("kill {victim} at step {step}")).await;
        cluster.heal().await;
        until("the move's end", async || !is_moving(&cluster.shard(stream))).await;
        assert_eq!(cluster.shard(stream)["quorum"]["voters"].as_array().unwrap().len(), NODES);
    }
    load.check().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restarts_cause_no_client_error() {
    rolling_restarts("quorum", if is_long() { 3 } else { 1 }).await;
}

async fn rolling_restarts(consistency: &str, rounds: usize) {
    let cluster = Cluster::start_with(NODES, consistency).await;
    let load = Load::start(&cluster).await;
    let stop = Arc::new(AtomicBool::new(false));
    let strict = tokio::spawn(write_without_retries(cluster.client(0).await, stop.clone()));
    for node in (0..NODES).cycle().take(NODES * rounds) {
        cluster.signal(node, Signal::TERM);
        cluster.heal().await;
        load.advance(&format!("the restart of broker {node}")).await;
    }
    stop.store(true, Ordering::Relaxed);
    let published = within("the strict client", strict).await.unwrap();
    load.check().await;
    let stored = cluster.felix("sub orders --from earliest --until-end").unwrap();
    assert_eq!(stored.lines().count(), published);
}

/// Makes the requests that the SDK cannot repeat safely, and panics on any error. Returns how many it published.
async fn write_without_retries(client: Client, stop: Arc<AtomicBool>) -> usize {
    let publisher = client.publisher("orders").idempotent(Idempotence::Off).open().await.unwrap();
    let (cache, mut published) = (client.cache(CACHE).unwrap(), 0);
    while !stop.load(Ordering::Relaxed) {
        for (shard, key) in (0..).zip(keys::one_per_shard("strict")) {
            let value = Bytes::from(published.to_string());
            publisher.send(value.clone(), streams::key_of(shard)).await.unwrap().await.unwrap();
            cache.put(&key, value.clone(), None).await.unwrap();
            assert_eq!(cache.get(&key).await.unwrap().unwrap().value, value);
            published += 1;
        }
    }
    published
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leased_leader_stops_without_followers_and_is_replaced_when_it_dies() {
    let cluster = Cluster::start_with(NODES, "leader").await;
    let (leader, key) = (cluster.leader(CACHE), &keys::one_per_shard("leased")[0]);
    let cache = cluster.client(leader).await.cache(CACHE).unwrap();
    cache.put(key, "before", None).await.unwrap();
    (1..NODES).for_each(|next| cluster.signal((leader + next) % NODES, Signal::STOP));
    until("the end of the lease", async || cache.get(key).await.is_err()).await;
    cluster.heal().await;
    cluster.kill(cluster.leader(CACHE));
    until("a new leader", async || cache.get(key).await.is_ok()).await;
    assert_eq!(cache.get(key).await.unwrap().unwrap().value, "before");
    cluster.heal().await;
}

/// Kills the other brokers in turn, so that every majority needs `node`.
async fn kill_all_but(cluster: &Cluster, load: &Load, node: usize) {
    for other in (0..NODES).filter(|other| *other != node) {
        cluster.kill(other);
        load.advance(&format!("the kill of broker {other}")).await;
        cluster.heal().await;
    }
}

pub const FIRST_BATCH_CHECKSUM_AT: u64 = 4_096 + 20;

/// Flips a bit of the byte `at` in every sealed segment that is long enough.
pub fn flip(data_dir: &Path, at: u64) -> Vec<DamagedSegment> {
    let mut damaged = Vec::new();
    for path in sealed_segments(data_dir) {
        let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
        let mut bytes = [0; 1];
        if file.read_at(&mut bytes, at).unwrap() == bytes.len() {
            file.write_all_at(&bytes.map(|byte| byte ^ 4), at).unwrap();
            damaged.push(DamagedSegment { path, inode: file.metadata().unwrap().ino() });
        }
    }
    damaged
}

pub struct DamagedSegment {
    path: PathBuf,
    inode: u64,
}

impl DamagedSegment {
    pub fn is_replaced(&self) -> bool {
        self.path.metadata().is_ok_and(|metadata| metadata.ino() != self.inode)
    }
}

fn list(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// The directory of every log.
fn logs(data_dir: &Path) -> Vec<PathBuf> {
    list(&data_dir.join("log/shards"))
}

/// Every segment that is not the last of its log.
fn sealed_segments(data_dir: &Path) -> Vec<PathBuf> {
    let sealed = |log: &PathBuf| {
        let mut files = list(log);
        files.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
        files.sort();
        files.pop();
        files
    };
    logs(data_dir).iter().flat_map(sealed).collect()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_grows_to_five_brokers_and_shrinks_to_three_others() {
        let cluster = Cluster::start_with(5, "quorum").await;
        let load = Load::start(&cluster).await;
        let refusal = cluster.felix("node drain dev-0 --wait --yes").unwrap_err();
        assert!(refusal.contains("was not drained") && refusal.contains("add a broker"), "{refusal}");
        for node in [3, 4] {
            cluster.wipe(node).await;
        }
        let is_even = |count: &str| {
            let counts = Vec::from_iter(
                cluster.list("node ls").iter().map(|node| node["load"][count].as_u64().unwrap()),
            );
            counts.iter().all(|count| (count * 5).abs_diff(counts.iter().sum()) <= 10)
        };
        until("an even load", async || is_even("leaders") && is_even("replicas")).await;
        cluster.settle().await;
        load.advance("the growth").await;
        for node in [0, 1] {
            cluster.felix(&format!("node drain dev-{node} --wait --yes")).unwrap();
            load.advance(&format!("the drain of broker {node}")).await;
            until("the deletion of its logs", async || logs(&cluster.node(node).data_dir).is_empty()).await;
        }
        cluster.hold_restarts();
        (0..2).for_each(|node| cluster.signal(node, Signal::TERM));
        load.check().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn rolling_restarts_lose_nothing_with_leader_consistency() {
        rolling_restarts("leader", 1).await;
    }
}
