//! A `felix dev` with three brokers, and the faults that signals can cause. Scope: one per test.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use felix_bench::cluster::{DevBroker, binary};
use felix_bench::target::{Node, Ready};
use felix_sdk::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::dev::{DEADLINE, client_of};

pub const NODES: usize = 3;
pub const SHARDS: u32 = 3;
pub const STREAMS: [&str; 4] = ["idempotent", "plain", "jobs", "commits"];
pub const CACHE: &str = "keys";

const FLAGS: &str = "--nodes 3 --set pin=false --set segment_bytes=1MiB --set commit_slot_bytes=1MiB \
    --set group_visibility_timeout_ms=2000 --set group_max_attempts=1000";

/// See the module.
pub struct Cluster {
    dev: Option<DevBroker>,
    directory: TempDir,
    /// Processes that were told to exit, and may still be in the ready file.
    ended: RefCell<Vec<u32>>,
    paused: RefCell<Vec<u32>>,
}

impl Cluster {
    /// Starts brokers with two cores each, and creates the replicated streams and cache.
    pub async fn start() -> Cluster {
        let (ended, paused) = Default::default();
        let mut cluster = Cluster { dev: None, directory: tempfile::tempdir().unwrap(), ended, paused };
        cluster.launch("");
        let quorum = format!("--shards {SHARDS} --replication-factor 3 --consistency quorum");
        let streams = STREAMS.map(|stream| format!("stream create {stream} --durable {quorum}"));
        let commands = streams.into_iter().chain([format!("cache create {CACHE} {quorum}")]);
        for mut create in commands
            .map(|command| cluster.command(&command).stdout(Stdio::null()).spawn().unwrap())
            .collect::<Vec<_>>()
        {
            assert!(create.wait().unwrap().success());
        }
        cluster.heal().await;
        cluster
    }

    /// Restarts everything on new ports, with permission to start after `wipe`.
    pub async fn restart_accepting_lost_volumes(mut self) -> Cluster {
        let volume = |node: &Node| {
            let label = std::fs::read(node.data_dir.join("log/volume.json")).unwrap();
            serde_json::from_slice::<Value>(&label).unwrap()["id"].as_str().unwrap().to_owned()
        };
        let volumes: Vec<String> = self.ready().nodes.iter().map(volume).collect();
        assert_eq!(self.dev.take().unwrap().stop(), Some(0));
        self.launch(&format!("--accept-lost-volume {}", volumes.join(",")));
        self.heal().await;
        self
    }

    pub fn ready(&self) -> Ready {
        Ready::read(self.dev().ready_file()).unwrap()
    }

    pub fn node(&self, node: usize) -> Node {
        self.ready().nodes.swap_remove(node)
    }

    /// A client that is given only this broker's address.
    pub async fn client(&self, seed: usize) -> Client {
        client_of(&self.ready(), self.node(seed).broker_addr).await.unwrap()
    }

    /// Runs a command. Returns its standard output, or both outputs if it fails.
    pub fn felix(&self, command: &str) -> Result<String, String> {
        let output = self.command(command).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
        assert!(!stderr.contains("hold no records"), "a failover was reported as data loss: {stderr}");
        if output.status.success() { Ok(stdout) } else { Err(stdout + &stderr) }
    }

    /// The leader of shard 0 of a stream or cache.
    pub fn leader(&self, name: &str) -> usize {
        let shards = self.list("shard ls");
        let shard = shards.iter().find(|row| row["stream"] == name && row["shard"] == 0).unwrap();
        self.ready().nodes.iter().position(|node| shard["leader"] == node.node_id).unwrap()
    }

    pub fn peer_port(&self, node: usize) -> u16 {
        let address = self.list("node ls")[node]["node"]["spec"]["advertise_addr"].clone();
        serde_json::from_value::<SocketAddr>(address).unwrap().port()
    }

    pub fn signal(&self, node: usize, signal: Signal) {
        self.send(self.node(node).pid, signal);
    }

    pub fn kill_control_plane(&self) {
        self.send(self.ready().pids.ctrl.unwrap(), Signal::KILL);
    }

    /// Pauses `felix dev`, so that servers stay down until `heal`.
    pub fn hold_restarts(&self) {
        self.send(self.dev().pid(), Signal::STOP);
    }

    /// Kills a broker and restarts it with an empty directory.
    pub async fn wipe(&self, node: usize) {
        let before = self.node(node);
        self.hold_restarts();
        self.signal(node, Signal::KILL);
        until("the wipe", async || std::fs::remove_dir_all(&before.data_dir).is_ok()).await;
        self.send(self.dev().pid(), Signal::CONT);
        until("the wiped broker's start", async || self.node(node).pid != before.pid).await;
    }

    /// Resumes every process, and waits until every replica is in sync.
    pub async fn heal(&self) {
        self.resume();
        let ended = self.ended.take();
        until("the restarts", async || self.ready().nodes.iter().all(|node| !ended.contains(&node.pid)))
            .await;
        until("a healthy cluster", async || self.felix("cluster health").is_ok()).await;
    }

    fn launch(&mut self, flags: &str) {
        let flags: Vec<&str> = FLAGS.split_whitespace().chain(flags.split_whitespace()).collect();
        self.dev = Some(DevBroker::start(self.directory.path(), "0,1", &flags).unwrap());
    }

    fn dev(&self) -> &DevBroker {
        self.dev.as_ref().unwrap()
    }

    fn command(&self, command: &str) -> Command {
        let mut felix = Command::new(binary("felix").unwrap());
        felix.arg("--dev").arg(self.dev().ready_file()).args(command.split(' '));
        felix
    }

    fn list(&self, command: &str) -> Vec<Value> {
        serde_json::from_str(&self.felix(&format!("{command} --output json")).unwrap()).unwrap()
    }

    fn send(&self, pid: u32, signal: Signal) {
        match signal {
            Signal::STOP => self.paused.borrow_mut().push(pid),
            Signal::CONT => self.paused.borrow_mut().retain(|paused| *paused != pid),
            _ => self.ended.borrow_mut().push(pid),
        }
        kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
    }

    fn resume(&self) {
        self.paused.take().into_iter().for_each(|pid| self.send(pid, Signal::CONT));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let log = self.dev.as_ref().map(DevBroker::log).unwrap_or_default();
        // `felix dev` restarts a broker that crashes, so the load alone would not notice.
        let crashed = |line: &str| line.contains("exited (signal") && !line.contains("(signal 9)");
        let crash = log.lines().find(|line| crashed(line));
        if (std::thread::panicking() || crash.is_some()) && self.dev.is_some() {
            self.directory.disable_cleanup(true);
            let shards = self.felix("shard ls").unwrap_or_else(|error| error);
            eprintln!("{shards}\nThe logs are in {}", self.directory.path().display());
        }
        self.resume();
        assert!(crash.is_none() || std::thread::panicking(), "{log}");
    }
}

pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within(what, waiting).await;
}
