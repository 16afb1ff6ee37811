//! Collects what the cores report about replicas and peers, and decides when to send it to the control plane. Sans-io.
//! Scope: per process. Invariants: one report is in flight at a time; a replica's state is sent until the running control
//! plane has acknowledged it; an idle broker sends one empty report a second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use felix_control::{BrokerReport, Membership, REPORT_REPLICAS_MAX, RandomId, ReportAck, Suspect};
use felix_datapath::admin_messages::Routes;
use felix_datapath::cluster::{PeerHealth, PeerReport, Phase, ReplicaReport};
use felix_datapath::id::ShardId;
use felix_runtime::Tick;
use felix_wire::id::{CoreId, NodeId};

use super::routes::VACANT;
use crate::node::status::ReplicaGauges;

const INTERVAL: Duration = Duration::from_secs(1);
/// Short and constant, because a failover may be waiting for the control plane to return.
const RETRY: Duration = Duration::from_millis(250);
/// How often a broker that is handing over checks whether it may shut down.
const LEAVING_INTERVAL: Duration = Duration::from_millis(50);

/// The replica and peer states to report, and the reporting schedule.
#[derive(Default)]
pub(crate) struct Reporter {
    process: RandomId,
    routes: Arc<Routes>,
    replicas: BTreeMap<ShardId, ReplicaReport>,
    peers: BTreeMap<NodeId, BTreeMap<CoreId, PeerReport>>,
    /// Unsent changes of role or towards health, and those that are only progress.
    urgent: BTreeSet<ShardId>,
    progress: BTreeSet<ShardId>,
    in_flight: Option<Vec<ShardId>>,
    due: Tick,
    /// When the last report with progress was sent.
    progress_at: Tick,
    seq: u64,
    epoch: Option<RandomId>,
    /// The metrics match `replicas`.
    published: bool,
    failing: bool,
    stopping: bool,
    pub free_bytes: Option<u64>,
    memberships: Vec<Membership>,
    /// The number of the last report before it began to leave.
    leaving_after: Option<u64>,
    handing_over: bool,
}

impl Reporter {
    pub(crate) fn new(process: u64) -> Reporter {
        Reporter { process: RandomId(process), ..Reporter::default() }
    }

    /// Takes the routes that the cores are about to get, and forgets the replicas and peers that they lack.
    pub(crate) fn set_routes(&mut self, routes: &Arc<Routes>) {
        let cluster = &routes.cluster;
        self.replicas.retain(|shard, _| cluster.replicas.contains_key(shard));
        self.urgent.retain(|shard| cluster.replicas.contains_key(shard));
        self.progress.retain(|shard| cluster.replicas.contains_key(shard));
        self.peers.retain(|node, _| cluster.brokers.contains_key(node));
        self.routes = Arc::clone(routes);
        self.published = false;
    }

    /// Takes a core's report about its replicas.
    pub(crate) fn replicas_changed(&mut self, reports: Vec<ReplicaReport>) {
        let in_sync = |report: &ReplicaReport| report.followers.iter().filter(|f| f.in_sync).count();
        let role = |report: &ReplicaReport| {
            let damage = (report.damaged, report.repairing, report.lost_records, report.verified);
            (report.replica, report.term, report.phase, report.reconfigured, damage, report.loading)
        };
        for report in
            reports.into_iter().filter(|report| self.routes.cluster.replicas.contains_key(&report.shard))
        {
            let before = self.replicas.get(&report.shard);
            match before.is_some_and(|old| role(old) == role(&report) && in_sync(old) >= in_sync(&report)) {
                true => self.progress.insert(report.shard),
                false => self.urgent.insert(report.shard),
            };
            self.replicas.insert(report.shard, report);
            self.published = false;
        }
    }

    /// Takes a core's report about a peer.
    pub(crate) fn peer_changed(&mut self, report: PeerReport) {
        let before = self.suspects();
        self.peers.entry(report.node.clone()).or_default().insert(report.core, report);
        if self.suspects() != before {
            self.due = Tick::ZERO;
        }
    }

    /// The brokers that answer pings.
    pub(crate) fn peers_up(&self) -> BTreeSet<NodeId> {
        let is_up = |cores: &BTreeMap<CoreId, PeerReport>| {
            cores.values().any(|core| core.health == Some(PeerHealth::Up))
        };
        self.peers.iter().filter(|(_, cores)| is_up(cores)).map(|(node, _)| node.clone()).collect()
    }

    /// Takes the memberships that the control plane is waiting for. Every report repeats them.
    pub(crate) fn set_memberships(&mut self, memberships: Vec<Membership>) {
        if self.memberships != memberships {
            self.due = if memberships.is_empty() || self.failing { self.due } else { Tick::ZERO };
            self.memberships = memberships;
        }
    }

    /// Requests that the control plane hand this broker's leaderships over.
    pub(crate) fn leave(&mut self) {
        if self.leaving_after.is_none() {
            self.handing_over =
                !self.failing && self.replicas.values().any(|report| !report.followers.is_empty());
            (self.leaving_after, self.due) = (Some(self.seq), Tick::ZERO);
        }
    }

    /// Whether a shutdown should wait for handovers.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.handing_over
    }

    /// The broker is shutting down. Returns a report that says so, to send even if another is in flight.
    pub(crate) fn stop(&mut self) -> BrokerReport {
        self.stopping = true;
        self.report(&[])
    }

    /// When `next` returns a report.
    pub(crate) fn next_due(&self) -> Option<Tick> {
        let at_once = !self.urgent.is_empty() && !self.failing;
        self.in_flight.is_none().then_some(if at_once { Tick::ZERO } else { self.due })
    }

    /// The report that is due, if any. It is in flight until `handle_reply`.
    pub(crate) fn next(&mut self, now: Tick) -> Option<BrokerReport> {
        self.next_due().filter(|due| *due <= now)?;
        if now >= self.progress_at + INTERVAL {
            self.urgent.append(&mut self.progress);
            self.progress_at = now;
        }
        self.due = if self.handing_over { now + LEAVING_INTERVAL } else { self.progress_at + INTERVAL };
        let limit = if self.failing { 0 } else { REPORT_REPLICAS_MAX };
        let shards: Vec<_> = std::iter::from_fn(|| self.urgent.pop_first()).take(limit).collect();
        let report = self.report(&shards);
        self.in_flight = Some(shards);
        Some(report)
    }

    /// Takes the response, `None` if the call failed. Returns true if the control plane is back after an outage.
    pub(crate) fn handle_reply(&mut self, ack: Option<ReportAck>, now: Tick) -> bool {
        let sent = self.in_flight.take().unwrap_or_default();
        if self.leaving_after.is_some_and(|seq| seq < self.seq) {
            self.handing_over &= ack.is_some_and(|ack| ack.handing_over);
        }
        let Some(ReportAck { epoch, .. }) = ack else {
            self.urgent.extend(sent);
            (self.failing, self.due) = (true, now + RETRY);
            return false;
        };
        if self.epoch.replace(epoch).is_some_and(|before| before != epoch) {
            self.urgent.extend(self.replicas.keys());
        }
        std::mem::take(&mut self.failing)
    }

    /// Updates the metrics.
    pub(crate) fn publish(&mut self, gauges: &ReplicaGauges) {
        gauges.suspects.store(self.suspects().len() as u64, Relaxed);
        if std::mem::replace(&mut self.published, true) {
            return;
        }
        let count = |wanted: fn(&ReplicaReport) -> bool| {
            self.replicas.values().filter(|report| wanted(report)).count() as u64
        };
        gauges.replicas.store(self.replicas.len() as u64, Relaxed);
        gauges.leaders.store(count(|r| matches!(r.phase, Phase::Serving | Phase::HandingOver)), Relaxed);
        gauges.pending.store(
            count(|r| matches!(r.phase, Phase::Fencing | Phase::Recovering | Phase::Resigned)),
            Relaxed,
        );
        let halted = |r: &&ReplicaReport| matches!(r.phase, Phase::Halted(_)) || self.has_lost_vote(r);
        gauges.halted.store(self.replicas.values().filter(halted).count() as u64, Relaxed);
        gauges.under_replicated.store(count(|r| r.followers.iter().any(|f| !f.in_sync)), Relaxed);
        let lags = self.replicas.values().flat_map(|report| &report.followers).filter_map(|f| f.lag);
        gauges.lag_max.store(lags.max().unwrap_or(0), Relaxed);
    }

    /// Whether the voter list names another replica on this broker, as it does after a volume is lost.
    fn has_lost_vote(&self, report: &ReplicaReport) -> bool {
        let cluster = &self.routes.cluster;
        let mut voters =
            cluster.replicas.get(&report.shard).into_iter().flat_map(|route| &route.assignment.voters);
        let listed =
            voters.find(|voter| Some(&voter.node) == cluster.node.as_ref() && voter.replica != VACANT);
        listed.zip(report.replica).is_some_and(|(voter, replica)| voter.replica != replica)
    }

    fn report(&mut self, shards: &[ShardId]) -> BrokerReport {
        self.seq += 1;
        let status = |shard: &ShardId| {
            Some(self.replicas.get(shard)?.status(self.routes.route(shard.stream)?.incarnation))
        };
        let replicas = shards.iter().filter_map(status).collect();
        // If they do not fit one report, each report starts further on.
        let skipped = self.seq as usize % self.memberships.len().div_ceil(REPORT_REPLICAS_MAX).max(1)
            * REPORT_REPLICAS_MAX;
        BrokerReport {
            leaving: self.leaving_after.is_some(),
            free_bytes: self.free_bytes,
            memberships: self.memberships.iter().skip(skipped).take(REPORT_REPLICAS_MAX).cloned().collect(),
            process: self.process,
            seq: self.seq,
            stopping: self.stopping,
            suspects: self.suspects(),
            replicas,
        }
    }

    /// One core is enough to detect a dead process, but a peer is silent only if no core hears it.
    fn suspects(&self) -> Vec<Suspect> {
        let suspect = |(node, cores): (&NodeId, &BTreeMap<CoreId, PeerReport>)| {
            let process = self.routes.cluster.brokers.get(node)?.process;
            let any =
                |health| cores.values().any(|core| core.process == process && core.health == Some(health));
            (any(PeerHealth::Dead) || any(PeerHealth::Silent) && !any(PeerHealth::Up))
                .then(|| Suspect { node_id: node.to_string(), process: RandomId(process) })
        };
        self.peers.iter().filter_map(suspect).collect()
    }
}
