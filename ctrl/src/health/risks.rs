//! Findings about what the cluster would not survive.

use felix_wire::control::{ClusterHealth, ClusterRestore, Definition, Finding, KAFKA_NAMESPACE};
use felix_wire::input::show_seconds;

use super::{Facts, Kind, WARNING};
use crate::backup_runs::BackupRuns;
use crate::ledger::Tx;
use crate::store::StoreError;

/// From this many brokers on, the CLI replicates new durable streams.
const REPLICATING_BROKERS: usize = 3;
/// The streams that the finding lists by name.
const LISTED_MAX: usize = 8;

const SINGLE_CONTROL_PLANE: Kind = Kind {
    severity: WARNING,
    code: "single_control_plane",
    problem: "the control plane has one voting instance; without its machine, no shard fails over and no token is renewed",
    action: "add machines with `felix invite NAME`, or instances with `felix cluster invite`, until there are three",
};
const SINGLE_COPY: Kind = Kind {
    severity: WARNING,
    code: "single_copy",
    problem: "durable streams or caches with one copy, which a lost drive would take with it: {nodes}",
    action: "run `felix stream set NAME --replication-factor 3 --consistency quorum`, or `felix cache set`, for those that matter",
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

/// Nothing has failed yet, so these findings leave the cluster healthy.
pub fn check_risks(facts: &Facts, health: &ClusterHealth, instances: usize) -> Vec<Finding> {
    let is_alone = instances == 1 && health.replicated_shards > 0;
    let mut findings = Vec::from_iter(is_alone.then(|| SINGLE_CONTROL_PLANE.finding("cluster", "", "")));
    let is_single = |resource: &&Definition| match resource {
        Definition::Stream(stream) => stream.durable && stream.replication_factor == 1,
        Definition::Cache(cache) => cache.namespace != KAFKA_NAMESPACE && cache.replication_factor == 1,
    };
    let mut names =
        Vec::from_iter(facts.resources.iter().filter(is_single).map(|resource| resource.path().join("/")));
    if names.len() > LISTED_MAX {
        let more = names.split_off(LISTED_MAX).len();
        names.push(format!("and {more} more"));
    }
    if health.brokers >= REPLICATING_BROKERS && !names.is_empty() {
        findings.push(SINGLE_COPY.finding("cluster", "", &names.join(", ")));
    }
    findings
}

/// One finding for each store whose scheduled backups have stopped, or keep failing.
pub fn check_backups(tx: &mut Tx<'_>, now: u64) -> Result<Vec<Finding>, StoreError> {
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
pub fn check_restore(restore: Option<ClusterRestore>) -> Option<Finding> {
    restore.filter(|restore| !restore.is_finished()).map(|_| RESTORE_UNFINISHED.finding("cluster", "", ""))
}
