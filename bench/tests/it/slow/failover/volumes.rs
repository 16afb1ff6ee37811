//! Brokers that are not root and have a file system for each of four volumes, which fill, freeze, fail, go and come.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use felix_bench::binary;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::cluster::{Cluster, NODES, SHARDS, until};
use super::health::PROBES;
use super::load::Load;
use super::network::{self, run};
use crate::support::is_long;

const VOLUMES: [&str; 4] = ["a", "b", "c", "d"];
/// The images are sparse. A volume must hold more than an hour of the load, or health reports `disk_filling` as soon as
/// a test has run for six minutes.
const VOLUME_BYTES: u64 = 64 << 30;
/// `EXT4_IOC_SHUTDOWN` without a flush. Every later operation fails with `EIO`.
const SHUT_DOWN: &str =
    "import fcntl, os, sys; fcntl.ioctl(os.open(sys.argv[1], 0), 0x8004587d, (2).to_bytes(4, sys.byteorder))";
/// Starts a broker as `nobody`, with the volumes and the one-time failpoint that the test has put next to the script.
const BROKER: &str = r#"#!/bin/sh
here=$(dirname "$0")
for flag; do case $flag in --node-id=*) node=${flag#*=} ;; --data-dir=*) data=${flag#*=} ;; esac; done
[ -e "$here/$node.dirs" ] || exec "$here/broker" "$@"
[ -e "$here/$node.kill" ] && export FELIX_FAILPOINT="$(cat "$here/$node.kill")" && rm "$here/$node.kill"
chown -R 65534 "$(dirname "$(dirname "$data")")" 2>/dev/null
exec 9<"$here/broker"
exec setpriv --reuid=65534 --regid=65534 --clear-groups --pdeathsig=keep /proc/self/fd/9 "$@" \
    --storage-dir="$(cat "$here/$node.dirs")"
"#;

/// The mounts end with the test's namespace.
struct Drives(TempDir);

/// Thaws the file system when it is dropped, because a frozen one outlives its namespace.
struct Frozen(String);

impl Drop for Frozen {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze", &self.0]);
    }
}

impl Drives {
    fn new() -> Drives {
        let drives = Drives(tempfile::tempdir().unwrap());
        fs::write(drives.file("felix-broker"), BROKER).unwrap();
        for path in [drives.file("felix-broker"), drives.file("")] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        for (link, program) in [("broker", "felix-broker"), ("felix-ctrl", "felix-ctrl")] {
            std::os::unix::fs::symlink(binary(program).unwrap(), drives.file(link)).unwrap();
        }
        for node in 0..NODES {
            VOLUMES.iter().for_each(|volume| drives.mount(node, volume));
            drives.configure(node, &VOLUMES);
        }
        drives
    }

    async fn start(&self) -> Cluster {
        let flags = "--set disk_low=8MiB --set log_memory=32MiB";
        let cluster = Cluster::start_from(Some(self.0.path()), NODES, "quorum", flags).await;
        let status = fs::read_to_string(format!("/proc/{}/status", cluster.node(0).pid)).unwrap();
        assert!(status.contains("Uid:\t65534\t65534"), "{status}");
        cluster
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn path(&self, node: usize, volume: &str) -> String {
        self.file(&format!("{node}{volume}")).display().to_string()
    }

    fn mount(&self, node: usize, volume: &str) {
        let (path, image) = (self.path(node, volume), self.path(node, volume) + ".img");
        fs::create_dir(&path).unwrap();
        fs::File::create(&image).unwrap().set_len(VOLUME_BYTES).unwrap();
        // The default journal for this size would take 512 MiB on the host.
        let options = "-q -m 0 -N 65536 -J size=8 -E root_owner=65534:65534,lazy_itable_init=0";
        run("mkfs.ext4", &Vec::from_iter(options.split(' ').chain([&*image])));
        run("mount", &["-o", "loop", &image, &path]);
    }

    /// Applies from the broker's next start.
    fn configure(&self, node: usize, volumes: &[&str]) {
        let paths: Vec<String> = volumes.iter().map(|volume| self.path(node, volume) + "/log").collect();
        fs::write(self.file(&format!("dev-{node}.dirs")), paths.join(",")).unwrap();
    }

    fn row(&self, cluster: &Cluster, node: usize, volume: &str) -> Value {
        let path = self.path(node, volume) + "/log";
        cluster.list("volume ls").into_iter().find(|row| row["path"] == *path).unwrap_or_default()
    }

    /// The broker's volume with the most leaders.
    async fn busiest(&self, cluster: &Cluster, node: usize) -> &'static str {
        let leaders = |volume: &&str| self.row(cluster, node, volume)["leaders"].as_u64().unwrap_or(0);
        until("a leader", async || VOLUMES.iter().any(|volume| leaders(volume) > 0)).await;
        VOLUMES.into_iter().max_by_key(leaders).unwrap()
    }

    /// Waits until the volume has this state, and none of what `emptied` counts.
    async fn until_state(&self, cluster: &Cluster, node: usize, volume: &str, state: &str, emptied: &str) {
        let holds = async || {
            let row = self.row(cluster, node, volume);
            row["state"] == state && row[emptied] == 0
        };
        until(&format!("{node}{volume} is {state} without {emptied}"), holds).await;
    }
}

impl Drop for Drives {
    fn drop(&mut self) {
        let mounts = fs::read_dir(self.0.path()).unwrap().flatten().filter(|entry| entry.path().is_dir());
        mounts.for_each(|mount| _ = run("umount", &["--lazy", mount.path().to_str().unwrap()]));
    }
}

async fn restart(cluster: &Cluster, node: usize, signal: Signal) {
    cluster.signal(node, signal);
    cluster.heal().await;
}

/// Whether the failed volume is the only finding left.
fn rebuilt(health: &felix_control::ClusterHealth) -> Option<()> {
    health.findings.iter().map(|finding| &*finding.code).eq(["disk_failed"]).then_some(())
}

mod privileged_mount {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn shards_keep_serving_while_volumes_fill_freeze_fail_leave_and_join() {
        let Some(_namespace) = network::isolate() else { return };
        let drives = Drives::new();
        let cluster = drives.start().await;
        let load = Load::start(&cluster).await;

        let full = drives.busiest(&cluster, 0).await;
        let filler = drives.path(0, full) + "/filler";
        // The broker's own figure can be 2 s old.
        let space = rustix::fs::statvfs(drives.path(0, full)).unwrap();
        let free = space.f_bavail * space.f_frsize;
        run("fallocate", &[&format!("--length={}", free - (6 << 20)), &filler]);
        drives.until_state(&cluster, 0, full, "full", "leaders").await;
        load.advance("a full volume").await;
        fs::remove_file(filler).unwrap();
        cluster.settle().await;

        let stalled = drives.busiest(&cluster, 1).await;
        run("fsfreeze", &["--freeze", &drives.path(1, stalled)]);
        let frozen = Frozen(drives.path(1, stalled));
        drives.until_state(&cluster, 1, stalled, "stalled", "leaders").await;
        load.advance("a frozen volume").await;
        drop(frozen);
        cluster.settle().await;

        // The drain runs while the failed volume's replicas are rebuilt.
        let (failed, drained) = (drives.busiest(&cluster, 2).await, drives.busiest(&cluster, 0).await);
        run("python3", &["-c", SHUT_DOWN, &drives.path(2, failed)]);
        load.advance("I/O errors").await;
        cluster.felix(&format!("volume drain dev-0 0{drained}/log --wait --timeout 60s")).unwrap();
        drives.until_state(&cluster, 0, drained, "drained", "replicas").await;
        drives.until_state(&cluster, 2, failed, "failed", "replicas").await;
        cluster.health().until("only the failed volume", rebuilt).await;
        load.advance("the rebuild").await;
        let before = cluster.node(2).pid;
        cluster.signal(2, Signal::KILL);
        until("a start with the failed drive", async || cluster.node(2).pid != before).await;
        load.advance("that start").await;
        cluster.health().until("only the failed volume", rebuilt).await;
        for (node, gone) in [(2, failed), (0, drained)] {
            let kept: Vec<&str> = VOLUMES.into_iter().filter(|volume| *volume != gone).collect();
            drives.configure(node, &kept);
            restart(&cluster, node, Signal::TERM).await;
        }

        drives.mount(1, "e");
        drives.configure(1, &[&VOLUMES[..], &["e"]].concat());
        restart(&cluster, 1, Signal::TERM).await;
        until("the new volume", async || drives.row(&cluster, 1, "e")["state"] == "ok").await;
        cluster.felix("volume balance --node dev-1 --wait --timeout 60s").unwrap();
        assert!(drives.row(&cluster, 1, "e")["replicas"].as_u64() > Some(0));
        cluster.settle().await;
        load.check().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn idle_replicas_leave_a_dead_drive() {
        let Some(_namespace) = network::isolate() else { return };
        let drives = Drives::new();
        let cluster = drives.start().await;
        cluster.settle().await;
        let node = cluster.leader("plain");
        // Only the health watch writes. Volume `a` gets none of its shards, but an idle leader and idle followers.
        for (stream, to) in [(PROBES, "b"), ("plain", "a")] {
            for shard in 0..SHARDS {
                let flags = format!("--node dev-{node} --to {node}{to}/log --wait --timeout 60s");
                cluster.felix(&format!("volume move {stream} {shard} {flags}")).unwrap();
            }
        }
        cluster.settle().await;
        until("a leader on the drive", async || {
            drives.row(&cluster, node, "a")["leaders"].as_u64() > Some(0)
        })
        .await;
        run("python3", &["-c", SHUT_DOWN, &drives.path(node, "a")]);
        drives.until_state(&cluster, node, "a", "failed", "replicas").await;
        cluster.health().until("only the failed volume", rebuilt).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_move_between_volumes_survives_a_kill_at_each_step() {
        let Some(_namespace) = network::isolate() else { return };
        let drives = Drives::new();
        let cluster = drives.start().await;
        let load = Load::start(&cluster).await;
        let steps = [
            "after.make-dir.moving",
            "after.create.moving",
            "after.write.moving-head",
            "after.sync.moving",
            "after.sync-dir.moving",
            "before.rename.moving-shards",
            "after.rename.moving-shards",
            "before.rename.shards-moving",
            "after.rename.shards-moving",
            "after.unlink.moving",
        ];
        // A short run kills once while the copy is incomplete, once while there are two logs, and once during the cleanup.
        let steps = if is_long() { &steps[..] } else { &[steps[3], steps[6], steps[9]] };
        for (step, stream) in steps.iter().zip(["jobs", "idempotent", "commits"].into_iter().cycle()) {
            let node = cluster.leader(stream);
            fs::write(drives.file(&format!("dev-{node}.kill")), format!("run.{step}")).unwrap();
            restart(&cluster, node, Signal::KILL).await;
            let armed = cluster.node(node).pid;
            // One of the two is not where the shard is.
            for to in ["a", "b"] {
                let command = format!(
                    "volume move {stream} 0 --node dev-{node} --to {node}{to}/log --wait --timeout 60s"
                );
                until(&command, async || {
                    cluster.felix(&command).inspect_err(|why| println!("{why}")).is_ok()
                })
                .await;
            }
            until(&format!("the kill at {step}"), async || cluster.node(node).pid != armed).await;
            load.advance(step).await;
            cluster.heal().await;
        }
        load.check().await;
        let leftovers =
            || run("find", &[drives.0.path().to_str().unwrap(), "-ignore_readdir_race", "-name", "*.moving"]);
        until("the removal of the spare copies", async || leftovers().is_empty()).await;
    }
}
