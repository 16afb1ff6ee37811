//! A `felix dev` with three or more brokers, and the faults that signals can cause. Scope: one per test.

use std::cell::RefCell;
use std::net::UdpSocket;
use std::path::Path;
use std::time::{Duration, Instant};

use felix_bench::{Node, Ready};
use felix_control::Finding;
use felix_harness::call;
pub use felix_harness::{until, within};
use felix_sdk::Client;
use rustix::process::Signal;
use serde_json::Value;

use super::health::{Health, PROBES, Watch};
use crate::support::DEADLINE;
use crate::support::dev::{Dev, client_of};

pub const NODES: usize = 3;
pub const SHARDS: u32 = 3;
pub const STREAMS: [&str; 4] = ["idempotent", "plain", "jobs", "commits"];
pub const CACHE: &str = "keys";

const FLAGS: &str =
    "--set segment_bytes=1MiB --set group_visibility_timeout_ms=2000 --set group_max_attempts=1000";

/// A multi-broker `felix dev` that a test can inject faults into.
pub struct Cluster {
    pub dev: Dev,
    /// Processes that were signalled to exit, and may still be in the ready file.
    ended: RefCell<Vec<u32>>,
    paused: RefCell<Vec<u32>>,
    watch: Option<Watch>,
}

impl Cluster {
    /// Starts brokers with two cores each, and creates the replicated streams and cache.
    pub async fn start() -> Cluster {
        Cluster::start_with(NODES, "quorum").await
    }

    /// Brokers after the third are drained first.
    pub async fn start_with(nodes: usize, consistency: &str) -> Cluster {
        Cluster::start_from(None, nodes, consistency, "").await
    }

    /// `servers` is a directory with stand-ins for `felix-broker` and `felix-ctrl`. `flags` are for `felix dev`.
    pub async fn start_from(servers: Option<&Path>, nodes: usize, consistency: &str, flags: &str) -> Cluster {
        let flags = format!("--nodes {nodes} {FLAGS} {flags}");
        let dev = Dev::launch_from(servers, 2, &Vec::from_iter(flags.split_whitespace()));
        let mut cluster = Cluster { dev, ended: RefCell::default(), paused: RefCell::default(), watch: None };
        for node in NODES..nodes {
            cluster.dev.run(&format!("node drain dev-{node} --wait --yes"));
        }
        let quorum = format!("--shards {SHARDS} --replication-factor 3 --consistency {consistency}");
        let streams = STREAMS
            .iter()
            .chain([&PROBES])
            .map(|stream| format!("stream create {stream} --durable {quorum}"));
        let commands = streams.chain([format!("cache create {CACHE} {quorum}")]);
        for create in Vec::from_iter(commands.map(|command| cluster.dev.command(&command).spawn().unwrap())) {
            assert!(create.wait_with_output().unwrap().status.success());
        }
        cluster.heal().await;
        cluster.watch = Some(Watch::start(cluster.ready_file()));
        cluster
    }

    pub fn health(&self) -> Health {
        Health::of(&self.ready())
    }

    /// Runs the last command that a finding suggests.
    pub fn obey(&self, finding: &Finding) -> Result<String, String> {
        let command = finding.action.rsplit("`felix ").next().unwrap().split('`').next().unwrap();
        self.felix(&format!("{command} --yes"))
    }

    pub fn ready(&self) -> Ready {
        Ready::read(self.dev.broker.ready_file()).unwrap()
    }

    pub fn ready_file(&self) -> &Path {
        self.dev.broker.ready_file()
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
        let (code, stdout, stderr) = self.dev.output(command);
        assert!(!stderr.contains("hold no records"), "a failover was reported as data loss: {stderr}");
        if code == Some(0) { Ok(stdout) } else { Err(stdout + &stderr) }
    }

    /// The leader of shard 0 of a stream or cache.
    pub fn leader(&self, name: &str) -> usize {
        let shard = self.shard(name);
        self.ready().nodes.iter().position(|node| shard["leader"] == node.node_id).unwrap()
    }

    pub fn signal(&self, node: usize, signal: Signal) {
        self.send(self.node(node).pid, signal);
    }

    pub fn kill_control_plane(&self) {
        self.send(self.ready().pids.ctrl.unwrap(), Signal::KILL);
    }

    /// Pauses `felix dev`, so that servers stay down until `heal`.
    pub fn hold_restarts(&self) {
        self.send(self.dev.broker.pid(), Signal::STOP);
    }

    /// Kills a broker, which stays down until `heal`.
    pub fn kill(&self, node: usize) {
        self.hold_restarts();
        self.signal(node, Signal::KILL);
    }

    /// Kills a broker and restarts it with an empty directory.
    pub async fn wipe(&self, node: usize) {
        self.while_killed(node, |directory| std::fs::remove_dir_all(directory).unwrap()).await;
    }

    /// Kills a broker, changes its data directory, and restarts it.
    pub async fn while_killed(&self, node: usize, change: impl FnOnce(&Path)) {
        let before = self.node(node);
        drop(self.keep_down(node).await);
        change(&before.data_dir);
        self.allow_restarts();
        until("the broker's start", async || self.node(node).pid != before.pid).await;
    }

    /// Kills a broker and takes its port, so that it cannot start until the socket is dropped.
    pub async fn keep_down(&self, node: usize) -> UdpSocket {
        let address = self.node(node).broker_addr;
        self.kill(node);
        // The kernel releases the port only after it has finished the broker's writes.
        until("the broker's exit", async || super::network::bind(node, address).ok()).await
    }

    /// Undoes `hold_restarts`.
    pub fn allow_restarts(&self) {
        self.send(self.dev.broker.pid(), Signal::CONT);
    }

    /// Waits until the cluster is healthy and placement has nothing left to do.
    pub async fn settle(&self) {
        self.heal().await;
        until("an empty plan", async || {
            self.felix("placement plan").is_ok_and(|plan| plan.lines().count() == 1)
        })
        .await;
    }

    /// Waits for a cluster event of this kind about the broker.
    pub async fn event(&self, kind: &str, node: usize) {
        let matches = |event: &Value| event["kind"] == kind && event["subject"] == format!("dev-{node}");
        until(kind, async || self.list("cluster events").iter().any(matches)).await;
    }

    /// Returns as soon as shard 0 of a stream has reached a generation or is not moving. Commands would be too slow for this.
    pub fn until_generation(&self, name: &str, generation: u64) {
        let (api, deadline) = (self.health(), Instant::now() + DEADLINE);
        loop {
            let moves: Value = call("GET", &api.url("shard-moves"), Some(api.token.trim()), None).1;
            let early =
                |item: &Value| item["stream"] == name && item["generation"].as_u64() < Some(generation);
            if !moves["items"].as_array().unwrap().iter().any(early) {
                return;
            }
            assert!(Instant::now() < deadline, "the move is stuck: {moves}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// The assignment of shard 0 of a stream or cache.
    pub fn shard(&self, name: &str) -> Value {
        self.list("shard ls").into_iter().find(|row| row["stream"] == name && row["shard"] == 0).unwrap()
    }

    /// Resumes every process, and waits until every replica is in sync.
    pub async fn heal(&self) {
        self.resume();
        let ended = self.ended.take();
        until("the restarts", async || self.ready().nodes.iter().all(|node| !ended.contains(&node.pid)))
            .await;
        self.health().recovers().await;
    }

    pub fn list(&self, command: &str) -> Vec<Value> {
        serde_json::from_str(&self.felix(&format!("{command} --output json")).unwrap()).unwrap()
    }

    fn send(&self, pid: u32, signal: Signal) {
        match signal {
            Signal::STOP => self.paused.borrow_mut().push(pid),
            Signal::CONT => self.paused.borrow_mut().retain(|paused| *paused != pid),
            _ => self.ended.borrow_mut().push(pid),
        }
        felix_harness::signal(pid, signal);
    }

    fn resume(&self) {
        self.paused.take().into_iter().for_each(|pid| self.send(pid, Signal::CONT));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let (log, agreement) = (self.dev.broker.log(), self.watch.take().map_or(Ok(()), Watch::finish));
        // `felix dev` restarts a broker that crashes, so the load alone would not notice.
        let crashed = |line: &str| line.contains("exited (signal") && !line.contains("(signal 9)");
        let crash = log.lines().find(|line| crashed(line));
        if std::thread::panicking() || crash.is_some() || agreement.is_err() {
            eprintln!("{}", self.felix("shard ls").unwrap_or_else(|error| error));
        }
        self.resume();
        assert!(crash.is_none() || std::thread::panicking(), "{log}");
        match agreement {
            Err(why) if std::thread::panicking() => eprintln!("{why}"),
            Err(why) => panic!("{why}"),
            Ok(()) => {}
        }
    }
}
