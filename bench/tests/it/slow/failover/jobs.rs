//! Worker processes run keyed jobs while they and the leaders are killed. `FELIX_TEST_LONG` selects the full size.
//! The workers append to one journal, whose order is the order of events.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_sdk::{Client, Job, Record, RequestError, Settle};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use super::cluster::{CACHE, Cluster, NODES, SHARDS, until};
use crate::support::is_long;

const WORKERS: usize = 8;
const KEYS: u64 = 997;
const DELAY: Duration = Duration::from_millis(1_500);
/// With this variable, the test's process is a worker.
const JOURNAL: &str = "JOBS_JOURNAL";

#[derive(Debug, Serialize, Deserialize)]
enum Line {
    NotBefore { job: u64, ms: u64 },
    Start { job: u64, pid: u32, ms: u64, attempts: u32 },
    Nack { job: u64, ms: u64 },
    Done { job: u64 },
    Killed { pid: u32 },
}

impl Line {
    fn write(&self, journal: &Path) {
        let line = serde_json::to_string(self).unwrap() + "\n";
        File::options().append(true).open(journal).unwrap().write_all(line.as_bytes()).unwrap();
    }
}

fn ms_after(delay: Duration) -> u64 {
    (SystemTime::now() + delay).duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// It exits when its standard input closes.
async fn work(journal: PathBuf) {
    std::thread::spawn(|| std::process::exit(std::io::stdin().lines().count() as i32));
    let client = Client::from_env().await.unwrap();
    let counters = client.counters(CACHE).unwrap();
    let handler = move |claimed: Job| {
        let (journal, counters) = (journal.clone(), counters.clone());
        async move {
            let (job, attempts) = (
                str::from_utf8(&claimed.delivery.payload).unwrap().parse().unwrap(),
                claimed.delivery.claim.attempts,
            );
            Line::Start { job, pid: std::process::id(), ms: ms_after(Duration::ZERO), attempts }
                .write(&journal);
            counters.add_once("jobs", 1, claimed.id()).await?;
            // Some jobs outlast a failover.
            tokio::time::sleep(Duration::from_millis(if job % 100 == 7 { 3_000 } else { 5 })).await;
            if job % 50 == 3 && attempts == 1 {
                Line::Nack { job, ms: ms_after(DELAY) }.write(&journal);
                return Ok(Settle::Nack { delay: Some(DELAY) });
            }
            Line::Done { job }.write(&journal);
            Ok::<_, RequestError>(Settle::Ack)
        }
    };
    let worker = client.group("jobs", "g").unwrap().worker().on_event(|event| eprintln!("{event:?}"));
    worker.run_jobs(handler, std::future::pending()).await.unwrap();
}

fn spawn(cluster: &Cluster, journal: &Path) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--no-capture", "jobs::keyed_jobs"])
        .env(JOURNAL, journal)
        .env("FELIX_DEV_FILE", cluster.ready_file());
    command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap()
}

fn check(journal: &str, jobs: u64) {
    let (mut running, mut due, mut retry_due) = (HashMap::new(), HashMap::new(), HashMap::new());
    let (mut done, mut started) = (vec![false; jobs as usize], HashMap::new());
    for line in journal.lines() {
        match serde_json::from_str(line).unwrap() {
            Line::NotBefore { job, ms } => _ = due.insert(job, ms),
            Line::Start { job, pid, ms, attempts } => {
                assert_eq!(running.insert(job % KEYS, pid), None, "{line}: its key is running");
                assert!(job < KEYS || done[(job - KEYS) as usize], "{line}: the previous job is not done");
                assert!(started.insert(job % KEYS, job) <= Some(job), "{line}: a later job has started");
                // A nack that died with its worker left the record on its first attempt, or waited for the claim to expire.
                let due = due.get(&job).max(retry_due.get(&job).filter(|_| attempts > 1));
                assert!(due <= Some(&ms), "{line}: due at {due:?}");
            }
            Line::Nack { job, ms } => {
                running.remove(&(job % KEYS));
                retry_due.insert(job, ms);
            }
            Line::Done { job } => {
                running.remove(&(job % KEYS));
                done[job as usize] = true;
            }
            Line::Killed { pid } => running.retain(|_, holder| *holder != pid),
        }
    }
    assert_eq!(done.iter().position(|done| !done), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyed_jobs_run_once_in_order_and_on_time_through_kills_and_a_rolling_restart() {
    if let Some(journal) = std::env::var_os(JOURNAL) {
        return work(journal.into()).await;
    }
    let (jobs, kills) = if is_long() { (100_000, 50) } else { (4_000, 3) };
    let (cluster, file) = (Cluster::start().await, tempfile::NamedTempFile::new().unwrap());
    cluster.felix("group create jobs g --ordered --max-attempts 5 --visibility 15s").unwrap();
    let (client, journal) = (cluster.client(0).await, file.path());
    let (publisher, counters) =
        (client.publisher("jobs").open().await.unwrap(), client.counters(CACHE).unwrap());
    let mut workers = Vec::from_iter((0..WORKERS).map(|_| spawn(&cluster, journal)));
    let rounds = kills + NODES as u64;
    for round in 0..rounds {
        let (first, end) = (jobs * round / rounds, jobs * (round + 1) / rounds);
        for job in first..end {
            let mut record = Record::new(job.to_string()).key((job % KEYS).to_string());
            if job % 20 == 1 {
                Line::NotBefore { job, ms: ms_after(DELAY) }.write(journal);
                record = record.delay(DELAY);
            }
            drop(publisher.send_record(&record).await.unwrap());
        }
        publisher.flush().await.unwrap();
        let busy = (first + (end - first) / 4) as i64;
        until("progress", async || counters.get("jobs").await.is_ok_and(|sum| sum > Some(busy))).await;
        if round < kills && round % 3 != 0 {
            let worker = &mut workers[round as usize % WORKERS];
            assert_eq!(worker.try_wait().unwrap(), None);
            worker.kill().and_then(|()| worker.wait()).unwrap();
            Line::Killed { pid: worker.id() }.write(journal);
        }
        if round >= kills {
            cluster.signal((round - kills) as usize, Signal::TERM);
        } else if round % 3 != 1 {
            cluster.signal(cluster.leader(["jobs", CACHE][usize::from(round % 4 == 3)]), Signal::KILL);
        }
        cluster.heal().await;
        if round < kills && round % 3 != 0 {
            workers[round as usize % WORKERS] = spawn(&cluster, journal);
        }
    }
    let group = client.group("jobs", "g").unwrap();
    for shard in 0..SHARDS {
        until("the last job", async || group.status(shard).await.is_ok_and(|status| status.lag == Some(0)))
            .await;
        assert_eq!(group.dead_letters(shard).await, Ok(Vec::new()));
    }
    // Waiting closes their standard input.
    assert!(workers.iter_mut().all(|worker| worker.wait().unwrap().success()));
    check(&std::fs::read_to_string(journal).unwrap(), jobs);
    assert_eq!(counters.get("jobs").await, Ok(Some(jobs as i64)));
}
