//! Turns the state of brokers and shards into findings for an operator. Pure.
//! Invariants: there is at most one finding per code and subject, however many shards it affects.

mod kafka;
mod pools;
mod readiness;
mod recovery;
mod removals;
mod retention;
mod risks;
mod settings;
mod shards;
mod stalls;
mod storage;
mod tiers;

pub(crate) use pools::check_pools;
pub(crate) use recovery::check_recovery;
pub(crate) use retention::check_retention;
pub(crate) use risks::{check_backups, check_control_plane, check_restore, check_safety};
pub(crate) use settings::check_instances;
pub(crate) use stalls::check_stalls;
pub(crate) use tiers::check_tiers;

use std::collections::BTreeSet;
use std::time::Duration;

use felix_control::{Assignment, ClusterHealth, Definition, Finding, Lifecycle, Node, OrphanView, PlanItem};

use crate::brokers::features;
use crate::placement::load::Loads;
use crate::placement::supervisor::{Growing, Supervisor};
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

const CRITICAL: &str = "critical";
const WARNING: &str = "warning";
const INFO: &str = "info";

/// What the supervisor does not know.
#[derive(Default)]
pub struct Facts {
    pub resources: Vec<Definition>,
    /// The serving brokers that are older than version 0.1.3.
    pub outdated_brokers: Vec<String>,
    pub orphans: Vec<OrphanView>,
}

impl Facts {
    /// Reads everything but the orphans, which are not stored.
    pub fn read(tx: &mut Tx<'_>) -> Result<Facts, StoreError> {
        let streams = tx.list(&row::streams())?.into_iter().map(Definition::Stream);
        let caches = tx.list(&row::caches())?.into_iter().map(Definition::Cache);
        Ok(Facts {
            resources: streams.chain(caches).collect(),
            outdated_brokers: features::outdated_brokers(tx)?,
            orphans: Vec::new(),
        })
    }
}

/// A kind of finding. `{nodes}` in its texts stands for the brokers concerned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    severity: &'static str,
    code: &'static str,
    problem: &'static str,
    action: &'static str,
}

const VOLUME_MISSING: Kind = Kind {
    severity: WARNING,
    code: "volume_missing",
    problem: "the broker runs without volume {nodes}, so unreplicated shards that were on it are unavailable, and its \
              other unreplicated streams cannot start their first consumer group",
    action: "restart it with that volume, or with `--accept-lost-volume {nodes}` to restart those shards empty",
};
const DRAIN_STALLED: Kind = Kind {
    severity: WARNING,
    code: "drain_stalled",
    problem: "the broker is draining, but some of its shards cannot move",
    action: "run `felix placement plan` for the reasons, or `felix node undrain {nodes}`",
};
const PLACEMENT_PAUSED: Kind = Kind {
    severity: INFO,
    code: "placement_paused",
    problem: "drains and balancing are paused",
    action: "run `felix placement resume`",
};
const GROWTH_STALLED: Kind = Kind {
    severity: WARNING,
    code: "growth_stalled",
    problem: "the stream has not finished adding shards, so {nodes}",
    action: "it continues when all its shards serve; see the other findings, and `felix placement plan`",
};
/// Adding shards normally takes two or three seconds.
const GROWTH_PATIENCE: Duration = Duration::from_secs(10);
const NODE_DOWN: Kind = Kind {
    severity: WARNING,
    code: "node_down",
    problem: "the broker is down or cannot reach the control plane",
    action: "start {nodes}; if it is retired, run `felix node deregister {nodes}`",
};
const CLIENT_ADDRESS_UNREACHABLE: Kind = Kind {
    severity: WARNING,
    code: "client_address_unreachable",
    problem: "the broker runs, but does not respond at its client address {nodes}",
    action: "correct its client_advertise_addr and restart it, or admit that UDP port in the firewall",
};
const NODE_LEFT: Kind = Kind {
    severity: WARNING,
    code: "node_deregistered",
    problem: "the broker was deregistered, but still holds replicas",
    action: "add a broker to take them, or restart {nodes}, which registers it again unless it was evicted",
};
const NO_PEER_LISTENER: Kind = Kind {
    severity: WARNING,
    code: "node_cannot_replicate",
    problem: "the broker holds replicas but runs without storage or a peer certificate",
    action: "restart {nodes} with its --data-dir, --peer-cert, --peer-key and --peer-ca",
};
const ORPHANED_LOGS: Kind = Kind {
    severity: WARNING,
    code: "orphaned_logs",
    problem: "the broker holds logs that are not in the catalog",
    action: "run `felix cluster orphans`",
};
const BROKER_OUTDATED: Kind = Kind {
    severity: CRITICAL,
    code: "features_pending",
    problem: "the broker is older than 0.1.3, so no shard is placed, and upgraded brokers open none",
    action: "stop or upgrade {nodes}; if it has stopped, wait for its lease to expire",
};
const CORE_CROWDED: Kind = Kind {
    severity: INFO,
    code: "core_over_limit",
    problem: "more than shards_per_core allows",
    action: "move shards with `felix shard pin`, add brokers or cores, or raise shards_per_core on {nodes}",
};

impl Kind {
    fn finding(self, subject: &str, scope: &str, nodes: &str) -> Finding {
        Finding {
            severity: self.severity.to_owned(),
            code: self.code.to_owned(),
            subject: subject.to_owned(),
            problem: scope.to_owned() + &self.problem.replace("{nodes}", nodes),
            action: self.action.replace("{nodes}", nodes),
        }
    }
}

/// Checks every broker and shard.
pub fn check(supervisor: &Supervisor, facts: &Facts, now: Duration) -> ClusterHealth {
    let nodes = || {
        supervisor.nodes().filter(|node| node.status.lifecycle != Lifecycle::Left).map(|node| &node.node_id)
    };
    let down = nodes().filter(|node| !supervisor.is_up(node, now));
    let mut findings: Vec<_> = down.map(|node| NODE_DOWN.finding(node, "", node)).collect();
    for node in nodes().filter(|node| supervisor.is_up(node, now)) {
        let address = supervisor.unreachable_client_address(node);
        findings.extend(address.map(|address| CLIENT_ADDRESS_UNREACHABLE.finding(node, "", address)));
    }
    let members: BTreeSet<_> =
        supervisor.rows().filter(|row| row.quorum.is_some()).flat_map(|row| row.members()).collect();
    for node in supervisor.nodes().filter(|node| members.contains(&node.node_id)) {
        if node.status.lifecycle == Lifecycle::Left {
            findings.push(NODE_LEFT.finding(&node.node_id, "", &node.node_id));
        } else if node.is_serving() && !node.replicates() {
            findings.push(NO_PEER_LISTENER.finding(&node.node_id, "", &node.node_id));
        }
    }
    findings.extend(check_moves(supervisor, now));
    findings.extend(storage::check_volumes(supervisor, now));
    findings.extend(readiness::check_key_memory(supervisor));
    let holders: BTreeSet<_> = facts.orphans.iter().map(|orphan| &orphan.node_id).collect();
    findings.extend(holders.into_iter().map(|node| ORPHANED_LOGS.finding(node, "", node)));
    findings.extend(facts.outdated_brokers.iter().map(|node| BROKER_OUTDATED.finding(node, "", node)));
    let mut health = ClusterHealth {
        healthy: true,
        brokers: nodes().count(),
        shards: 0,
        replicated_shards: 0,
        unavailable_shards: 0,
        under_replicated_shards: 0,
        max_lag: 0,
        tier: None,
        copy: supervisor.copies_left(now),
        findings,
    };
    for resource in &facts.resources {
        shards::check(supervisor, resource, now, &mut health);
        kafka::check(resource, &mut health.findings);
    }
    conclude(&mut health);
    health
}

fn conclude(health: &mut ClusterHealth) {
    health.findings.sort_by_key(|finding| (finding.severity != CRITICAL, finding.severity == INFO));
    health.healthy = health.findings.iter().all(|finding| finding.severity == INFO);
}

/// Finds the brokers with a core above their `shards_per_core`. The limit is a preference, so these are not warnings.
pub(crate) fn check_cores(supervisor: &Supervisor, loads: &Loads, now: Duration) -> Vec<Finding> {
    let finding = |Node { node_id, status, .. }: &Node| {
        let limit = Some(status.process?.shards_per_core).filter(|limit| *limit > 0)?;
        let over = loads.cores(node_id, now)?.iter().filter(|core| core.shards > limit);
        let over: Vec<_> =
            over.map(|core| format!("core {} has {} shards", core.core, core.shards)).collect();
        (!over.is_empty()).then(|| CORE_CROWDED.finding(node_id, &format!("{}, ", over.join(", ")), node_id))
    };
    supervisor.nodes().filter_map(finding).collect()
}

fn check_moves(supervisor: &Supervisor, now: Duration) -> Vec<Finding> {
    let mut findings =
        Vec::from_iter(supervisor.policy.paused.then(|| PLACEMENT_PAUSED.finding("cluster", "", "")));
    for Growing { stream, .. } in
        supervisor.growing.values().filter(|growth| now >= growth.since + GROWTH_PATIENCE)
    {
        let effect = match stream.routed_shards() < stream.shards {
            true => "clients still use only the old ones",
            false => "publishes to the new ones fail",
        };
        let subject = format!("stream:{}/{}/{}", stream.tenant_id, stream.namespace, stream.stream);
        findings.push(GROWTH_STALLED.finding(&subject, "", effect));
    }
    for Node { node_id, status, .. } in supervisor.nodes().filter(|node| node.is_serving()) {
        let waits = |row: &Assignment| {
            row.leader == *node_id && row.quorum.is_none() && row.incarnation < status.storage.missing_below
        };
        if status.storage.missing_below > 0
            && supervisor
                .rows()
                .filter(|row| waits(row))
                .any(|row| supervisor.specs.get(&row.incarnation).is_some_and(|spec| spec.has_log))
        {
            findings.push(VOLUME_MISSING.finding(node_id, "", &status.storage.missing_volumes.join(",")));
        }
        if status.lifecycle == Lifecycle::Draining
            && supervisor.drain_status(node_id, now).items.first().is_some_and(PlanItem::is_stuck)
        {
            findings.push(DRAIN_STALLED.finding(node_id, "", node_id));
        }
    }
    findings
}
