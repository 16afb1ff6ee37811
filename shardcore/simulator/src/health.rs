//! Shows a simulated cluster to the real control plane's health check, and compares its verdict with the truth.
//! Invariants: a shard that has long had no leader, or lacked a sound replica, is named by a finding; the check only
//! observes, so the simulated control plane (`control`) still makes every decision.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use felix_control::{
    self, BrokerReport, ClusterHealth, Definition, Finding, LoadReport, Node, Quorum, RandomId, Salted,
    ShardRef, ShardSample, Suspect,
};
use felix_replica::{Assignment, LOGS};
use felix_runtime::clock::Tick;
use felix_wire::id::{Incarnation, NodeId, Offset, ShardIndex};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::broker::Broker;
use crate::control::{Control, View};
use crate::scenario::Excuses;
use felix_datapath::cluster::{PeerHealth, PeerReport, Phase, ReplicaReport};
use felix_datapath::id::ShardId;

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Below the 10 s that health promises, because the brokers here report at once.
const GRACE: Duration = Duration::from_secs(8);
/// A leader may report that a follower has recovered this much earlier than the follower does.
const REPORT_LAG: Duration = Duration::from_secs(1);
/// The simulated control plane does not rebuild a replica whose reads have flipped a bit.
const LASTING: [&str; 2] = ["replica_damaged", "no_sound_replica"];

static JUDGE: OnceLock<fn() -> Box<dyn Judge>> = OnceLock::new();

/// The control plane's supervisor and health check. Only `felix-sim` links them: in the `ci` profile this library would
/// otherwise reuse their unoptimized generics.
pub trait Judge {
    fn set_cluster(&mut self, nodes: Vec<Node>, rows: Vec<felix_control::Assignment>, now: Duration);
    /// Takes a broker's report, and its measurement if one is complete.
    fn report(&mut self, node_id: &str, report: BrokerReport, load: Option<LoadReport>, now: Duration);
    fn check(&self, resources: Vec<Definition>, now: Duration) -> ClusterHealth;
}

/// Has every later run checked by a new judge. Runs are the same without one.
pub fn judge_health_with(new: fn() -> Box<dyn Judge>) {
    JUDGE.get_or_init(|| new);
}

/// Feeds broker reports to the health check, and tracks what it should have found.
#[derive(Default)]
pub(crate) struct HealthCheck {
    judge: Option<Box<dyn Judge>>,
    due: Tick,
    checks: u64,
    verdict: Option<ClusterHealth>,
    troubled: BTreeMap<ShardId, Trouble>,
    /// Where each replica ended at the last check.
    ends: BTreeMap<(ShardId, u8), [Offset; LOGS]>,
    /// The times that a finding was due.
    pub long_outages: u64,
}

/// An unbroken period in which a shard had no leader or lacked a sound replica.
struct Trouble {
    since: Tick,
    /// When a finding last named the shard.
    named_at: Tick,
    /// When each current cause began.
    causes: BTreeMap<Cause, Tick>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NoLeader,
    UnsoundReplica { broker: u8 },
}

impl Trouble {
    fn update(&mut self, causes: Vec<Cause>, advanced: &[u8], now: Tick) {
        // Without a leader, only its progress shows that a follower is no longer stuck.
        let may_last = |cause: &Cause| {
            causes.contains(&Cause::NoLeader)
                && !matches!(cause, Cause::UnsoundReplica { broker } if advanced.contains(broker))
        };
        self.causes.retain(|cause, _| causes.contains(cause) || may_last(cause));
        causes.into_iter().for_each(|cause| _ = self.causes.entry(cause).or_insert(now));
    }

    /// Whether a finding is overdue. A fault that begins as another one ends takes its own time to detect.
    fn is_overdue(&self, now: Tick) -> bool {
        let lasting = self.causes.values().any(|since| now > *since + GRACE);
        now > self.named_at + if lasting { REPORT_LAG } else { GRACE }
    }
}

impl HealthCheck {
    /// Runs the check if it is due.
    pub(crate) fn run(&mut self, control: &Control, brokers: &mut [Broker], now: Tick) -> Result<(), String> {
        if now < self.due {
            return Ok(());
        }
        (self.due, self.checks) = (now + CHECK_EVERY, self.checks + 1);
        let (view, time) = (&control.view, now.saturating_since(Tick::ZERO));
        let routes: Vec<_> = brokers[0].catalog.routes().collect();
        let shards = routes.iter().flat_map(|route| {
            (0..route.shards()).map(|index| ShardId { stream: route.uid, shard: ShardIndex(index) })
        });
        let shards: Vec<ShardId> = shards.collect();
        if self.judge.is_none() {
            self.judge = JUDGE.get().map(|new| new());
        }
        if let Some(judge) = &mut self.judge {
            let assigned = shards.iter().filter_map(|shard| view.assignments.get_key_value(shard));
            let rows = assigned.map(|(shard, assignment)| felix_control::Assignment {
                generation: self.checks,
                ..row(*shard, assignment, view.frozen.contains(shard))
            });
            judge.set_cluster(view.brokers.keys().map(|id| node(view, id)).collect(), rows.collect(), time);
        }
        brokers.iter_mut().for_each(|broker| self.hear(broker, view, now));
        let definition = |route: &felix_datapath::admin_messages::StreamRoute| {
            Definition::Cache(parse(
                json!({"tenant_id": "t", "namespace": "n", "cache": route.uid.0.to_string(),
                "display_name": "", "shards": route.shards(), "replication_factor": brokers.len(),
                "consistency": "Quorum", "incarnation": route.uid.0}),
            ))
        };
        let resources = routes.iter().map(definition).collect();
        let verdict = self.judge.as_ref().map(|judge| judge.check(resources, time));
        let mut troubled = BTreeMap::new();
        for shard in shards {
            let (causes, advanced) = self.causes(shard, view, brokers, now);
            if causes.is_empty() {
                continue;
            }
            let new = Trouble { since: now, named_at: now, causes: BTreeMap::new() };
            let trouble = troubled.entry(shard).or_insert(self.troubled.remove(&shard).unwrap_or(new));
            trouble.update(causes, &advanced, now);
            self.long_outages += u64::from(now > trouble.since + GRACE);
            let Some(verdict) = &verdict else { continue };
            if !verdict.healthy && verdict.findings.iter().any(|finding| names(finding, shard)) {
                trouble.named_at = now;
            } else if trouble.is_overdue(now) {
                let Trouble { since, causes, .. } = trouble;
                return Err(format!(
                    "{shard:?} is in trouble since {since} ({causes:?}), but health is {verdict:?}"
                ));
            }
        }
        (self.troubled, self.verdict) = (troubled, verdict);
        Ok(())
    }

    /// A finding that healing should have ended.
    pub(crate) fn unhealed(&self, excuses: &Excuses) -> Option<String> {
        // A follower that could not read its log tries again after five minutes, which is longer than any run.
        let is_lasting = |code| {
            LASTING.contains(&code) || code == "replica_unloaded" && (excuses.unreadable || excuses.damage)
        };
        let mut findings = self.verdict.iter().flat_map(|verdict| &verdict.findings);
        let finding = findings.find(|finding| finding.severity != "info" && !is_lasting(&*finding.code))?;
        Some(format!("health still has {finding:?}"))
    }

    /// Passes a broker's reports on, if it has reached the control plane since the last check.
    fn hear(&mut self, broker: &mut Broker, view: &View, now: Tick) {
        broker.measure(now);
        if !std::mem::take(&mut broker.member.exchanged) {
            return;
        }
        let (id, process, reports) =
            (broker.machine.node_id(), RandomId(broker.process()), &broker.member.reports);
        let suspect = |(node, peer): (&NodeId, &felix_datapath::cluster::Broker)| {
            let views =
                || reports.peers.values().filter(|view| view.node == *node && view.process == peer.process);
            let any = |health| views().any(|view: &PeerReport| view.health == Some(health));
            (any(PeerHealth::Dead) || any(PeerHealth::Silent) && !any(PeerHealth::Up))
                .then(|| Suspect { node_id: node.to_string(), process: RandomId(peer.process) })
        };
        let status = |report: &ReplicaReport| report.status(Incarnation(report.shard.stream.0));
        let report = BrokerReport {
            process,
            seq: self.checks,
            suspects: view.brokers.iter().filter_map(suspect).collect(),
            replicas: reports.replicas.values().map(status).collect(),
            ..BrokerReport::default()
        };
        let load = broker.take_samples().map(|samples| {
            let shards = samples.iter().flat_map(|sample| &sample.shards);
            LoadReport {
                process,
                cores: samples.iter().map(|sample| sample.load.clone()).collect(),
                shards: shards
                    .map(|work| ShardSample { shard: shard_ref(work.id), ..work.sample.clone() })
                    .collect(),
                ..LoadReport::default()
            }
        });
        if let Some(judge) = &mut self.judge {
            judge.report(id.as_str(), report, load, now.saturating_since(Tick::ZERO));
        }
    }

    /// What is really wrong with a shard, and the brokers whose replicas have advanced since the last check.
    fn causes(
        &mut self,
        shard: ShardId,
        view: &View,
        brokers: &[Broker],
        now: Tick,
    ) -> (Vec<Cause>, Vec<u8>) {
        let running = brokers.iter().filter(|broker| broker.is_up() && !broker.is_paused(now));
        let reports: Vec<_> = running
            .filter_map(|broker| Some((broker.machine.index, broker.member.reports.replicas.get(&shard)?)))
            .collect();
        let leader =
            reports.iter().find(|(_, report)| matches!(report.phase, Phase::Serving | Phase::HandingOver));
        let voters = view.assignments.get(&shard).map_or(&[][..], |assignment| &assignment.voters);
        let (mut sound, mut advanced) = (Vec::new(), Vec::new());
        for (index, report) in &reports {
            let behind = leader
                .is_some_and(|(_, leader)| (0..LOGS).any(|log| report.ends[log] < leader.committed[log]));
            let before = self.ends.insert((shard, *index), report.ends);
            let stuck = before == Some(report.ends) && behind;
            advanced.extend(before.filter(|before| *before < report.ends).map(|_| *index));
            let votes = report.intact && voters.iter().any(|voter| Some(voter.replica) == report.replica);
            if votes && !stuck && !report.damaged && !matches!(report.phase, Phase::Halted(_)) {
                sound.push(*index);
            }
        }
        let unsound =
            brokers.iter().map(|broker| broker.machine.index).filter(|index| !sound.contains(index));
        let causes = unsound.map(|broker| Cause::UnsoundReplica { broker });
        (causes.chain(leader.is_none().then_some(Cause::NoLeader)).collect(), advanced)
    }
}

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a document of the control plane")
}

/// Incarnations are not unique here, so the stream's id stands in.
fn shard_ref(shard: ShardId) -> ShardRef {
    ShardRef { incarnation: shard.stream.0, index: shard.shard.0 }
}

/// Whether a finding names the shard, and gives a remedy.
fn names(finding: &Finding, shard: ShardId) -> bool {
    let scope = finding.problem.split_once(": ").map_or("", |(scope, _)| scope);
    let listed = scope.rsplit_once('(').map_or(scope, |(_, listed)| listed);
    finding.severity != "info"
        && finding.subject == format!("cache:t/n/{}", shard.stream.0)
        && listed.split([' ', ',', ')']).any(|word| word == shard.shard.0.to_string())
        && !finding.action.is_empty()
}

fn node(view: &View, id: &NodeId) -> Node {
    let broker = &view.brokers[id];
    let process = json!({"id": RandomId(broker.process), "cores": broker.cores, "peer_listener": true, "storage": true});
    let status = json!({"lifecycle": "live", "last_heartbeat_at_millis": 0, "registered_at_millis": 0,
        "incarnation": 1, "process": process});
    parse(json!({"node_id": id.as_str(), "spec": {"advertise_addr": "", "region": ""}, "status": status}))
}

fn row(shard: ShardId, assignment: &Assignment, frozen: bool) -> felix_control::Assignment {
    let voter = |voter: &felix_replica::Voter| felix_control::Voter {
        node_id: voter.node.to_string(),
        replica: Some(RandomId(voter.replica.0)),
    };
    let members = || assignment.members.iter();
    let quorum = Quorum {
        term: assignment.ballot.term.0,
        leader_process: RandomId(assignment.ballot.process),
        voters: assignment.voters.iter().map(voter).collect(),
        salts: members()
            .map(|member| Salted { node_id: member.node.to_string(), salt: member.salt })
            .collect(),
        frozen,
        ..Quorum::default()
    };
    let followers: Vec<_> = members()
        .filter(|member| member.node != assignment.leader)
        .map(|member| member.node.as_str())
        .collect();
    parse(
        json!({"tenant_id": "t", "namespace": "n", "stream": "", "shard": shard.shard.0, "incarnation": shard.stream.0,
        "leader": assignment.leader.as_str(), "replicas": followers, "generation": 0, "state": "active", "quorum": quorum}),
    )
}
