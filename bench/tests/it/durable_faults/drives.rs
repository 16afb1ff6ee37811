//! A single broker whose log is refused, whose drive hangs or fails, or that dies, and what health says about it.

use std::os::unix::fs::FileExt;
use std::process::Command;

use felix_bench::binary;

use super::{Volume, files, health, plain, publish, records, run};
use crate::support::cluster::TestCluster;

/// A file system that completes no write until this is dropped.
struct Frozen<'a>(&'a Volume);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze"], &self.0.root);
    }
}

#[tokio::test]
async fn a_refused_log_and_a_dead_broker_are_reported_and_the_suggested_repair_works() {
    let mut cluster = TestCluster::durable(&[]);
    cluster.durable_stream("hurt", 1);
    publish(&cluster.sdk_client().await, "hurt", records("hurt", 10)).await;
    cluster.broker.stop();
    let segments = files(&cluster.broker.path("data/log/shards"));
    let segment =
        segments.iter().filter(|path| path.extension().is_some_and(|extension| extension == "seg")).min();
    std::fs::File::options().write(true).open(segment.unwrap()).unwrap().write_all_at(&[7; 16], 8).unwrap();

    cluster.broker.start();
    let finding = health(&cluster).reports("hurt", 0, "log_refused").await;
    assert_eq!((&*finding.severity, health(&cluster).read().unwrap().unavailable_shards), ("critical", 1));
    cluster.broker.kill();
    health(&cluster).reports("hurt", 0, "leader_unavailable").await;
    let command = finding.action.split('`').nth(1).unwrap().strip_prefix("felix-broker ").unwrap();
    let repair = Command::new(binary("felix-broker").unwrap()).args(command.split(' ')).output().unwrap();
    assert!(repair.status.success(), "{repair:?}");
    cluster.broker.start();
    plain(&cluster.sdk_client().await, "hurt").await.send("more", None).await.unwrap().await.unwrap();
    health(&cluster).recovers().await;
}

mod privileged_mount {
    use super::*;

    #[tokio::test]
    async fn a_drive_that_hangs_or_fails_is_reported_until_it_works_again() {
        let folder = tempfile::tempdir().unwrap();
        let volume = Volume::mount(folder.path());
        let storage = format!("--storage-dir={}", volume.root.join("log").display());
        let mut cluster = TestCluster::durable(&["--disk-low=4MiB", &storage]);
        cluster.durable_stream("kept", 1);
        let client = cluster.sdk_client().await;
        publish(&client, "kept", records("kept", 1)).await;
        let publisher = plain(&client, "kept").await;

        assert!(run("fsfreeze", &["--freeze"], &volume.root));
        let frozen = Frozen(&volume);
        let waiting = publisher.send("waits", None).await.unwrap();
        let finding = health(&cluster).reports("kept", 0, "disk_stalled").await;
        assert!(finding.problem.contains(volume.root.to_str().unwrap()));
        drop(frozen);
        drop(waiting.await);
        health(&cluster).recovers().await;

        // Writes to immutable files fail, even through open descriptors.
        assert!(run("chattr", &["-R", "+i"], &volume.root.join("log")));
        publisher.send("fails", None).await.unwrap().await.unwrap_err();
        health(&cluster).reports("kept", 0, "log_read_only").await;
        assert!(run("chattr", &["-R", "-i"], &volume.root.join("log")));
        cluster.broker.restart();
        plain(&cluster.sdk_client().await, "kept").await.send("last", None).await.unwrap().await.unwrap();
        health(&cluster).recovers().await;
    }
}
