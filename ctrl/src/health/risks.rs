//! Findings about what the cluster would not survive.
//! Invariants: a risk leaves the cluster healthy, because nothing has failed yet and a rolling upgrade waits for health.

use felix_control::{
    ClusterHealth, ClusterRestore, Consistency, Definition, Finding, KAFKA_NAMESPACE, Node, Stream,
};
use felix_process::input::show_seconds;

use super::{Kind, WARNING};
use crate::catalog::backup_runs::BackupRuns;
use crate::catalog::{DEFAULT_REPLICAS, Safety, WeakSettings};
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

const SINGLE_CONTROL_PLANE: Kind = Kind {
    severity: WARNING,
    code: "single_control_plane",
    problem: "the control plane has one voting instance; without its machine, no shard fails over and no token is renewed",
    action: "add machines with `felix invite NAME`, or instances with `felix cluster invite`, until there are three",
};
// In these four actions, `{nodes}` stands for the command that changes the stream or cache.
const IN_MEMORY: Kind = Kind {
    severity: WARNING,
    code: "in_memory",
    problem: "the stream keeps only its newest records, and loses them when its broker restarts",
    action: "run `{nodes} --durable`, which discards its current records; to keep it in memory, pass --memory instead",
};
const SINGLE_COPY: Kind = Kind {
    severity: WARNING,
    code: "single_copy",
    problem: "there is only one copy, which a lost drive would take with it",
    action: "run `{nodes} --replication-factor 3`; if one copy is enough, pass 1 instead",
};
const LEADER_ACKS: Kind = Kind {
    severity: WARNING,
    code: "leader_acks",
    problem: "the leader acknowledges writes before other replicas have them, so a failover can lose some",
    action: "run `{nodes} --consistency quorum`; if that loss is acceptable, pass leader instead",
};
const KEYS_UNCHECKED: Kind = Kind {
    severity: WARNING,
    code: "keys_unchecked",
    problem: "Kafka and native clients can put one key in two shards, where a tombstone deletes only one of its values",
    action: "run `{nodes} --partitioner NAME` with that of its producers; to check nothing, pass any",
};
const BACKUP_OVERDUE: Kind = Kind {
    severity: WARNING,
    code: "backup_overdue",
    problem: "",
    action: "read the output of `felix cluster backup --store {nodes} --every INTERVAL`, or start it; \
             --unschedule ends the schedule",
};
const RESTORE_UNFINISHED: Kind = Kind {
    severity: WARNING,
    code: "restore_unfinished",
    problem: "a cluster restore has not finished, so data may be missing and quotas do not apply",
    action: "wait for `felix cluster restore`, or run it again; --finish does without the parts that fail",
};

/// A finding if shards are replicated but the control plane is not.
pub(crate) fn check_control_plane(health: &ClusterHealth, instances: usize) -> Option<Finding> {
    (instances == 1 && health.replicated_shards > 0).then(|| SINGLE_CONTROL_PLANE.finding("cluster", "", ""))
}

/// The streams and caches that can lose acknowledged writes or deletions through a setting that nobody named.
pub(crate) fn check_safety(
    tx: &mut Tx<'_>,
    resources: &[Definition],
    brokers: usize,
) -> Result<Vec<Finding>, StoreError> {
    let mut findings = Vec::new();
    let has_kafka = tx.list::<Node>(&row::nodes())?.iter().any(|node| node.spec.kafka_addr.is_some());
    for resource in resources {
        let [tenant, namespace, name] = resource.path();
        let (noun, Safety { durable, factor, consistency }) = match resource {
            Definition::Stream(stream) => ("stream", Safety::from(stream)),
            Definition::Cache(_) if namespace == KAFKA_NAMESPACE => continue,
            Definition::Cache(cache) => ("cache", Safety::from(cache)),
        };
        let named = WeakSettings::read(tx, resource.incarnation())?;
        let kind = match (durable, factor) {
            (false, _) if !named.memory => Some(IN_MEMORY),
            (true, 1) if !named.single_copy && brokers >= DEFAULT_REPLICAS as usize => Some(SINGLE_COPY),
            (true, 2..) if !named.leader && consistency == Consistency::Leader => Some(LEADER_ACKS),
            _ => None,
        };
        let is_unchecked = matches!(resource, Definition::Stream(Stream { shards: 2.., cleanup, .. })
            if has_kafka && cleanup.policy.compacts() && cleanup.partitioners.is_empty());
        for kind in kind.into_iter().chain(is_unchecked.then_some(KEYS_UNCHECKED)) {
            let command = format!("felix {noun} set {name} --tenant {tenant} --namespace {namespace}");
            findings.push(kind.finding(&format!("{noun}:{tenant}/{namespace}/{name}"), "", &command));
        }
    }
    Ok(findings)
}

/// One finding for each store whose scheduled backups have stopped, or keep failing.
pub(crate) fn check_backups(tx: &mut Tx<'_>, now: u64) -> Result<Vec<Finding>, StoreError> {
    let overdue = BackupRuns::all(tx)?.into_iter().filter_map(|(store, runs)| {
        let age = show_seconds(runs.overdue(now)?);
        Some(BACKUP_OVERDUE.finding(
            &store,
            &format!("no complete cluster backup has been written for {age}"),
            &store,
        ))
    });
    Ok(overdue.collect())
}

/// A finding while `felix cluster restore` runs, or after it was interrupted.
pub(crate) fn check_restore(restore: Option<ClusterRestore>) -> Option<Finding> {
    restore.filter(|restore| !restore.is_finished()).map(|_| RESTORE_UNFINISHED.finding("cluster", "", ""))
}
