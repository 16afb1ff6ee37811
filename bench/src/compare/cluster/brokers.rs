//! The brokers of one round, their one stream, and an SDK client. Scope: one `felix dev`.
//! Invariants: brokers are identified by their index in the ready file. Clients run on the load's CPU.

use std::time::{Duration, Instant};

use felix_sdk::{Client, ShardOwner};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use super::{CompareCluster, Error, wait_for};
use crate::cluster::{Cluster, end_by_id, signal};
use crate::engine::{Rig, Settings};
use crate::load::{self, LoadPlan};
use crate::machine::pin_thread;
use crate::measure::{CpuSample, GB, LoadReport};
use crate::scrape::{self, Page};
use crate::shape::{Shape, Storage};
use crate::target::{Node, Target};

pub(crate) const STREAM: &str = "bench";
pub(crate) const NODES: usize = 3;

/// The brokers and the stream to start with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    pub nodes: usize,
    pub replicated: bool,
    pub shards: u32,
    /// Retention per shard, which lets a log reuse its segments.
    pub kept_bytes: Option<u64>,
}

impl Layout {
    pub(crate) const QUORUM: Layout = Layout { nodes: NODES, replicated: true, shards: 1, kept_bytes: None };
    pub(crate) const SINGLE: Layout = Layout { nodes: 1, replicated: false, ..Layout::QUORUM };
}

/// The rate of a load, and what it cost each broker.
pub(crate) struct Cost {
    pub mb_per_s: f64,
    pub s_per_gb: Vec<f64>,
}

/// Keeps a process suspended until dropped.
pub(crate) struct Suspended(u32);

impl Suspended {
    pub(crate) fn new(pid: u32) -> Suspended {
        signal(pid, Signal::STOP);
        Suspended(pid)
    }
}

impl Drop for Suspended {
    fn drop(&mut self) {
        signal(self.0, Signal::CONT);
    }
}

/// A killed broker. It stays down because its supervisor is suspended.
pub(crate) struct Outage {
    node: usize,
    supervisor: Suspended,
}

pub(crate) struct Brokers {
    pub client: Client,
    pub runtime: Runtime,
    layout: Layout,
    rig: Rig,
    dev: Cluster,
}

impl Brokers {
    pub(crate) fn start(plan: &CompareCluster, layout: Layout) -> Result<Brokers, Error> {
        let brokers = Brokers::without_stream(plan, layout)?;
        brokers.create_stream()?;
        Ok(brokers)
    }

    pub(crate) fn without_stream(plan: &CompareCluster, layout: Layout) -> Result<Brokers, Error> {
        // `felix dev` polls the catalog ten times as often as a broker does by default, which would count as idle CPU.
        let settings = Settings::new(Storage::FsyncOnCommit, plan.bulk().mtu)
            .set("controlplane_sync_interval_ms", 2_000);
        let dev =
            plan.rig.broker(&settings.keeping(layout.kept_bytes), &["--nodes", &layout.nodes.to_string()])?;
        let client_cpu = plan.rig.cpus.client;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .on_thread_start(move || pin_thread(client_cpu))
            .enable_all()
            .build()?;
        let client = runtime.block_on(dev.ready().client().token_file(&dev.ready().token_file).connect())?;
        Ok(Brokers { client, runtime, layout, rig: plan.rig.clone(), dev })
    }

    /// Creates the stream and waits until every shard is served.
    pub(crate) fn create_stream(&self) -> Result<(), Error> {
        let Layout { shards, replicated, .. } = self.layout;
        let count = shards.to_string();
        let mut args = vec!["stream", "create", STREAM, "--durable", "--shards", &count];
        args.extend(["--replication-factor", if replicated { "3" } else { "1" }]);
        args.extend(["--consistency", if replicated { "quorum" } else { "leader" }]);
        self.dev.felix(&args)?;
        wait_for("every shard to have a leader", || {
            let served = self.owners()?.iter().filter(|owner| owner.unavailable.is_none()).count();
            Ok(served == shards as usize && (!replicated || self.total("broker_replicas_pending")? == 0.0))
        })
    }

    pub(crate) fn nodes(&self) -> &[Node] {
        &self.dev.ready().nodes
    }

    pub(crate) fn owners(&self) -> Result<Vec<ShardOwner>, Error> {
        Ok(self.runtime.block_on(self.client.shard_owners(STREAM))?)
    }

    /// The broker that leads shard 0.
    pub(crate) fn leader(&self) -> Result<usize, Error> {
        if self.layout.nodes == 1 {
            return Ok(0);
        }
        let id = self.owners()?.into_iter().next().and_then(|owner| owner.node_id);
        let leader = self.nodes().iter().position(|node| Some(&node.node_id) == id.as_ref());
        leader.ok_or_else(|| Error::Unclean("shard 0 has no leader".to_owned()))
    }

    /// The shards that a broker leads.
    pub(crate) fn led_by(&self, node: usize) -> Result<Vec<u32>, Error> {
        let leads = |owner: &ShardOwner| owner.node_id.as_ref() == Some(&self.nodes()[node].node_id);
        Ok(self.owners()?.into_iter().filter(leads).map(|owner| owner.shard).collect())
    }

    pub(crate) fn metric(&self, node: usize, name: &str) -> Result<f64, Error> {
        let page = Page::read(scrape::parse_url(&self.nodes()[node].metrics_url)?)?;
        let value = page.totals.get(name).copied();
        value.ok_or_else(|| Error::Unclean(format!("the broker has no metric felix_{name}")))
    }

    /// A metric's sum over all brokers.
    pub(crate) fn total(&self, name: &str) -> Result<f64, Error> {
        (0..self.layout.nodes).map(|node| self.metric(node, name)).sum()
    }

    pub(crate) fn cpu(&self) -> std::io::Result<Vec<CpuSample>> {
        self.nodes().iter().map(|node| CpuSample::of(node.pid)).collect()
    }

    /// Each broker's CPU seconds since `before`, which was sampled `window` ago.
    pub(crate) fn cpu_since(&self, before: &[CpuSample], window: Duration) -> std::io::Result<Vec<f64>> {
        Ok(self.cpu()?.iter().zip(before).map(|(now, before)| now.since(before, window).seconds).collect())
    }

    /// Runs the load generator against one broker. It never switches to the leader.
    pub(crate) fn load(&self, node: usize, shape: Shape) -> Result<LoadReport, Error> {
        let node = &self.nodes()[node];
        let target = Target::from_ready(self.dev.ready(), STREAM)?;
        let target = Target { address: node.broker_addr, server_pid: Some(node.pid), ..target };
        let plan = LoadPlan { name: node.node_id.clone(), target, shape };
        self.rig.on_client(&node.node_id, || load::run(&plan))?.require_clean()
    }

    pub(crate) fn cost(&self, node: usize, shape: Shape) -> Result<Cost, Error> {
        // The warm-up is a separate load, so that its CPU time is not counted.
        self.load(node, Shape { warmup_s: 0.0, duration_s: shape.warmup_s, ..shape.clone() })?;
        let (before, started) = (self.cpu()?, Instant::now());
        let load = self.load(node, Shape { warmup_s: 0.0, ..shape })?;
        let gb = (load.sent_batches * load.shape.batch_bytes()) as f64 / GB;
        let seconds = self.cpu_since(&before, started.elapsed())?;
        Ok(Cost { mb_per_s: load.mb_per_s(), s_per_gb: seconds.iter().map(|used| used / gb).collect() })
    }

    pub(crate) fn kill(&self, node: usize) -> Outage {
        let supervisor = Suspended::new(self.dev.pid());
        end_by_id(self.nodes()[node].pid, "felix-broker");
        Outage { node, supervisor }
    }

    /// Sends SIGTERM, and waits until the broker leads nothing.
    pub(crate) fn stop(&self, node: usize) -> Result<Outage, Error> {
        let supervisor = Suspended::new(self.dev.pid());
        signal(self.nodes()[node].pid, Signal::TERM);
        wait_for("the handover", || Ok(self.led_by(node)?.is_empty()))?;
        Ok(Outage { node, supervisor })
    }

    /// Waits until every replica votes and is in sync.
    pub(crate) fn wait_healthy(&self) -> Result<(), Error> {
        wait_for("a healthy cluster", || Ok(self.dev.felix(&["cluster", "health"]).is_ok()))
    }

    /// Lets `felix dev` restart the broker, and waits until it is ready.
    pub(crate) fn restart(&mut self, Outage { node, supervisor }: Outage) -> Result<(), Error> {
        let killed = self.nodes()[node].pid;
        drop(supervisor);
        wait_for("the broker to restart", || {
            Ok(self
                .dev
                .reread()
                .is_ok_and(|ready| ready.nodes.get(node).is_some_and(|now| now.pid != killed)))
        })
    }
}
