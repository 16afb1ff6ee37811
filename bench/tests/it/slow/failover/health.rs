//! Checks that health agrees with clients, in every fault test that has a control plane.
//!
//! While a shard refuses probes, or lacks a sound replica, for over 10 s, health must not be `healthy`, and must name the
//! shard, a cause and a remedy. After healing it must be `healthy` again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use felix_bench::Ready;
use felix_control::{ClusterHealth, Finding, Page, ShardView};
use felix_sdk::{Client, Idempotence, Offset, PageLimits};
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use super::cluster::{NODES, SHARDS};
use super::streams::key_of;
use crate::support::DEADLINE;

/// The stream that the probes write to and read.
pub const PROBES: &str = "probes";

const GRACE: Duration = Duration::from_secs(10);
/// A test may start its next fault as soon as one has healed, and a single health check can fall between the two.
const MISSES_MAX: u32 = 3;
const PROBE_PAUSE: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A control plane's view of its cluster.
pub struct Health {
    pub url: String,
    pub token: String,
}

impl Health {
    pub fn of(ready: &Ready) -> Health {
        let token = std::fs::read_to_string(ready.controlplane_token_file.as_ref().unwrap()).unwrap();
        Health { url: ready.controlplane_url.clone().unwrap(), token }
    }

    /// Waits for a finding with this code that names the shard.
    pub async fn reports(&self, name: &str, shard: u32, code: &str) -> Finding {
        let find = |health: &ClusterHealth| {
            naming(health, name, shard).find(|finding| finding.code == code).cloned()
        };
        self.until(&format!("{code} in shard {shard} of {name}"), find).await
    }

    /// Waits until the cluster is healthy.
    pub async fn recovers(&self) {
        self.until("a healthy cluster", |health| health.healthy.then_some(())).await;
    }

    pub async fn until<T>(&self, what: &str, find: impl Fn(&ClusterHealth) -> Option<T>) -> T {
        let end = Instant::now() + DEADLINE;
        loop {
            let health = self.read();
            if let Some(found) = health.as_ref().and_then(&find) {
                return found;
            }
            assert!(Instant::now() < end, "timed out waiting for {what}: {health:#?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// `None` while the control plane is down.
    pub fn read(&self) -> Option<ClusterHealth> {
        self.get("cluster/health")
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}/v1/{path}", self.url.trim_end_matches('/'))
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let agent = ureq::Agent::config_builder().proxy(None).timeout_global(Some(PROBE_TIMEOUT)).build();
        let request = agent.new_agent().get(self.url(path));
        let response =
            request.header("Authorization", format!("Bearer {}", self.token.trim())).call().ok()?;
        serde_json::from_reader(response.into_body().into_reader()).ok()
    }
}

/// The findings that make the cluster unhealthy, and name the shard, a cause and a remedy.
fn naming<'a>(health: &'a ClusterHealth, name: &'a str, shard: u32) -> impl Iterator<Item = &'a Finding> {
    health.findings.iter().filter(move |finding| {
        // Either "shard 2: cause" or "2 of 3 shards (0, 2): cause".
        let Some((scope, cause)) = finding.problem.split_once(": ") else { return false };
        let listed = scope.strip_prefix("shard ").or_else(|| scope.split_once('(')?.1.strip_suffix(')'));
        !health.healthy
            && finding.severity != "info"
            && finding.subject.rsplit('/').next() == Some(name)
            && listed.is_some_and(|listed| listed.split(", ").any(|entry| entry == shard.to_string()))
            && !cause.is_empty()
            && !finding.action.is_empty()
    })
}

/// Probes a cluster from a thread of its own, because tests block theirs.
pub struct Watch {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<Result<(), String>>,
}

impl Watch {
    pub fn start(ready_file: &Path) -> Watch {
        let (stop, stopped) = oneshot::channel();
        let prober = Prober { ready_file: ready_file.to_owned(), client: None, troubles: BTreeMap::new() };
        let run = async {
            tokio::select! {
                disagreement = prober.run() => Err(disagreement),
                _ = stopped => Ok(()),
            }
        };
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Watch { stop, thread: std::thread::spawn(move || runtime().block_on(run)) }
    }

    /// Returns the first disagreement, if there was one.
    pub fn finish(self) -> Result<(), String> {
        drop(self.stop);
        self.thread.join().unwrap_or_else(|_| Err("the prober panicked".to_owned()))
    }
}

struct Prober {
    ready_file: PathBuf,
    client: Option<Client>,
    /// By stream or cache, and shard.
    troubles: BTreeMap<(String, u32), Trouble>,
}

struct Trouble {
    since: Instant,
    /// Consecutive rounds after the grace period in which health did not name it.
    misses: u32,
}

impl Prober {
    /// Runs until health and the probes disagree.
    async fn run(mut self) -> String {
        loop {
            tokio::time::sleep(PROBE_PAUSE).await;
            let ready = Ready::read(&self.ready_file).unwrap();
            let (api, refused) = (Health::of(&ready), self.probe(&ready).await);
            let Some(shards) = api.get::<Page<ShardView>>("shard-assignments") else {
                self.troubles.clear();
                continue;
            };
            let mut troubles = BTreeMap::new();
            for view in &shards.items {
                let key = (view.assignment.key.stream.clone(), view.assignment.key.shard);
                let why = match refused.get(&key.1).filter(|_| key.0 == PROBES) {
                    Some(error) => format!("refuses probes ({error})"),
                    None if lacks_replica(view, &ready) => "lacks a sound replica".to_owned(),
                    None => continue,
                };
                let mut trouble =
                    self.troubles.remove(&key).unwrap_or(Trouble { since: Instant::now(), misses: 0 });
                let health = (trouble.since.elapsed() > GRACE).then(|| api.read()).flatten();
                let unnamed = health.filter(|health| naming(health, &key.0, key.1).count() == 0);
                let is_refused = key.0 == PROBES && refused.contains_key(&key.1);
                let missed = unnamed.filter(|_| is_refused || self.still_lacks_replica(view));
                trouble.misses = if missed.is_some() { trouble.misses + 1 } else { 0 };
                if trouble.misses == MISSES_MAX {
                    return format!("shard {key:?} {why}, but health is {missed:#?}");
                }
                troubles.insert(key, trouble);
            }
            self.troubles = troubles;
        }
    }

    /// Reads the shard again. A replica may catch up between the reads of the shards and of health, and a test that kills
    /// one broker after another can repeat that in every round.
    fn still_lacks_replica(&self, view: &ShardView) -> bool {
        let ready = Ready::read(&self.ready_file).unwrap();
        let shards = Health::of(&ready).get::<Page<ShardView>>("shard-assignments");
        let mut shards = shards.iter().flat_map(|page| &page.items);
        shards.any(|now| now.assignment.key == view.assignment.key && lacks_replica(now, &ready))
    }

    /// Returns the error of each shard that refuses a write or a read.
    async fn probe(&mut self, ready: &Ready) -> BTreeMap<u32, String> {
        if self.client.is_none() {
            let connect = ready.client().token_file(&ready.token_file).connect();
            self.client = tokio::time::timeout(2 * PROBE_TIMEOUT, connect).await.ok().and_then(Result::ok);
        }
        let start =
            |shard| tokio::spawn(tokio::time::timeout(PROBE_TIMEOUT, probe(self.client.clone(), shard)));
        let mut refused = BTreeMap::new();
        for (shard, task) in (0..).zip((0..SHARDS).map(start).collect::<Vec<_>>()) {
            let result = task.await.unwrap().unwrap_or_else(|timeout| Err(timeout.into()));
            refused.extend(result.err().map(|error| (shard, error.to_string())));
        }
        // A client that is backing off would outlast the outage.
        self.client.take_if(|_| !refused.is_empty());
        refused
    }
}

async fn probe(client: Option<Client>, shard: u32) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let client = client.ok_or("no broker accepts a connection")?;
    let publisher = client.publisher(PROBES).idempotent(Idempotence::Off).open().await?;
    let offset = publisher.send("probe", key_of(shard)).await?.await?.offset.unwrap_or(Offset(0));
    client.log(PROBES)?.read(shard, offset, PageLimits::default()).await?;
    Ok(())
}

/// A sound replica is in sync, and its process is really running.
fn lacks_replica(view: &ShardView, ready: &Ready) -> bool {
    let wanted = if view.assignment.quorum.is_some() { NODES } else { 1 };
    let runs = |node_id: &String| {
        let pid = ready.nodes.iter().find(|node| node.node_id == *node_id).map_or(0, |node| node.pid);
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        ["R", "S", "D"].iter().any(|state| status.contains(&format!("State:\t{state}")))
    };
    let replicas = view.status.iter().flat_map(|status| &status.replicas);
    replicas.filter(|replica| replica.state == "in_sync" && runs(&replica.node_id)).count() < wanted
}
