//! Findings about tiered streams and their stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_control::{ClusterHealth, Definition, StoreFailureKind, StreamKey, TierTotals};

use super::{CRITICAL, Facts, Kind, WARNING};
use crate::brokers::tiers::{Reported, Tiers};
use crate::catalog::cluster_settings::Resolved;
use crate::placement::supervisor::Supervisor;

const LAG_SECONDS_MAX: u64 = 300;

// In an action, `{stream}` stands for the arguments that select the stream.
const DAMAGED: Kind = Kind {
    severity: CRITICAL,
    code: "tier_damaged",
    problem: "",
    action: "put the object back from a copy of the store, trim past its offsets, or keep only the local records with \
             `felix stream abandon-history {stream}`",
};
const BACKUP_DAMAGED: Kind = Kind {
    action: "the stream's restore waits; repair its backup with `felix stream backup SOURCE --repair`, repeat the restore with \
             `--accept-gaps`, or abort it with `felix stream rm {stream}`",
    ..DAMAGED
};
const LOST: Kind = Kind {
    severity: CRITICAL,
    code: "tier_lost",
    problem: "",
    action: "put the stream's directory back from a copy of the store, or keep only the local records with \
             `felix stream abandon-history {stream}`",
};
const CONFLICT: Kind = Kind {
    severity: CRITICAL,
    code: "tier_conflict",
    problem: "",
    action: "run `felix stream abandon-history {stream}` to start a new history from the local records; the old one can \
             still be restored under another name",
};
const LOG_DAMAGED: Kind = Kind {
    severity: CRITICAL,
    code: "offload_blocked",
    problem: "",
    action: "stop {nodes}, run `felix-broker repair log DIR` on its log directory (`log` in data_dir by default), and \
             start it again; a replicated shard recovers by itself",
};
const UNAVAILABLE: Kind = Kind {
    severity: WARNING,
    code: "store_unavailable",
    problem: "",
    action: "restore access to the store on {nodes}; local records are kept until they are uploaded. If the store is \
             gone for good, run `felix stream abandon-history {stream} --tier OTHER`",
};
const CUT_OFF: Kind = Kind {
    action: "other brokers can use the store; restore access to it on {nodes}, or run `felix shard move {stream} {move}`, \
             and likewise for the stream's other shards there",
    ..UNAVAILABLE
};
const MOVE_STUCK: Kind = Kind {
    action: "the history is being moved; restore access to both stores on {nodes}, or cancel \
             with `felix stream move-history {stream} --tier {store}`",
    ..UNAVAILABLE
};
const REFUSED: Kind = Kind {
    severity: WARNING,
    code: "offload_refused",
    problem: "",
    action: "fix that, or remove offload_dir on {nodes}; local retention waits for the offload",
};
const LAGGING: Kind = Kind {
    severity: WARNING,
    code: "upload_lagging",
    problem: "an upload is overdue, so local retention cannot free the disk",
    action: "check the store and the network of {nodes}",
};
const STORE_MISSING: Kind = Kind {
    severity: WARNING,
    code: "store_missing",
    problem: "streams use the store, but it is not defined on {nodes}",
    action: "define the store for all brokers with `felix cluster set`, or restart {nodes} with it in offload_stores, or \
             with offload_dir for `default`",
};
const STORE_UNUSABLE: Kind = Kind {
    severity: WARNING,
    code: "store_unusable",
    problem: "{nodes} cannot use the cluster's store: ",
    action: "fix access to the store on {nodes}, or correct it with `felix cluster set`. If the store is a directory \
             outside /mnt and /srv, systemd must have it in ReadWritePaths",
};
const OWN_STORE_UNUSABLE: Kind = Kind {
    problem: "{nodes} cannot use the store, although other brokers can: ",
    action: "restore access to the store on {nodes}; until then, it hands over the replicated shards that are tiered there",
    ..STORE_UNUSABLE
};
const STORE_DIFFERS: Kind = Kind {
    severity: WARNING,
    code: "store_mismatch",
    problem: "brokers define the store with different locations or regions",
    action: "run `felix store ls`, and give every broker the same definition, with a `region` if the brokers' regions differ",
};

/// Adds the findings and totals of tiering to `health`.
pub(crate) fn check_tiers(
    supervisor: &Supervisor,
    facts: &Facts,
    tiers: &Tiers,
    cluster: &Resolved,
    (now, now_millis): (Duration, u64),
    health: &mut ClusterHealth,
) {
    let streams = facts.resources.iter().filter_map(|resource| match resource {
        Definition::Stream(stream) => Some(stream),
        Definition::Cache(_) => None,
    });
    let mut used = BTreeMap::<&str, BTreeSet<Option<&str>>>::new();
    let (mut restoring, mut moving) = (BTreeSet::new(), BTreeMap::new());
    for stream in streams {
        restoring.extend(stream.is_restoring().then_some(stream.incarnation));
        let tier = stream.tier.as_ref().filter(|tier| !tier.stopped);
        let next = tier.and_then(|tier| tier.moving.as_ref()).map(|to| &to.store);
        moving.extend(next.and(tier).map(|tier| (stream.incarnation, tier.store.clone())));
        for store in tier.map(|tier| &tier.store).into_iter().chain(next) {
            used.entry(store).or_default().insert(stream.region.as_deref());
        }
    }
    let stores = tiers.stores(now);
    for (store, regions) in &used {
        let (subject, holders) = (format!("store:{store}"), tiers.holders(store));
        let lacking = supervisor.nodes().filter(|node| {
            regions.iter().any(|home| supervisor.policy.bridges.allows(*home, &node.spec.region))
                && supervisor.is_up(&node.node_id, now)
                && !holders.contains(&node.node_id)
                && !tiers.awaits(node, now_millis)
        });
        let lacking: Vec<&str> = lacking.map(|node| node.node_id.as_str()).collect();
        if !lacking.is_empty() {
            health.findings.push(STORE_MISSING.finding(&subject, "", &lacking.join(", ")));
        }
        for node_id in supervisor.storeless.get(*store).into_iter().flatten() {
            let check = tiers
                .check(node_id, store)
                .filter(|check| !check.inherited && supervisor.is_up(node_id, now));
            if let Some(why) = check.and_then(|check| check.problem.as_ref()) {
                let mut finding = OWN_STORE_UNUSABLE.finding(&subject, "", node_id);
                finding.problem += why;
                health.findings.push(finding);
            }
        }
        if stores.iter().filter(|info| info.name == *store).count() > 1 {
            health.findings.push(STORE_DIFFERS.finding(&subject, "", ""));
        }
    }
    for name in cluster.stores.keys().filter(|name| !used.contains_key(name.as_str())) {
        let places = stores.iter().filter(|store| store.name == *name).map(|store| &store.location);
        if BTreeSet::from_iter(places).len() > 1 {
            health.findings.push(STORE_DIFFERS.finding(&format!("store:{name}"), "", ""));
        }
    }
    for (name, problem) in tiers.cluster_store_problems(now) {
        let mut finding = STORE_UNUSABLE.finding(&format!("store:{name}"), "", &problem.brokers.join(", "));
        finding.problem += &problem.message;
        health.findings.push(finding);
    }
    let totals = check_streams(supervisor, tiers, &restoring, &moving, now, health);
    health.tier = (!used.is_empty()).then_some(totals);
    super::conclude(health);
}

/// Adds what the brokers report about streams, and returns their totals. `restoring` has incarnations, and
/// `moving` the store that each one leaves.
fn check_streams(
    supervisor: &Supervisor,
    tiers: &Tiers,
    restoring: &BTreeSet<u64>,
    moving: &BTreeMap<u64, String>,
    now: Duration,
    health: &mut ClusterHealth,
) -> TierTotals {
    let (mut totals, mut problems) = (TierTotals::default(), BTreeMap::new());
    let (mut old_stores, mut moves) = (BTreeMap::new(), BTreeMap::new());
    for (node_id, Reported { report, refused, .. }) in tiers.current(now) {
        totals.add(report.totals);
        if report.totals.lag_seconds > LAG_SECONDS_MAX {
            let scope = format!("for {} minutes, ", report.totals.lag_seconds / 60);
            health.findings.push(LAGGING.finding(node_id, &scope, node_id));
        }
        // A stream that the catalog lacks has a problem too if its history cannot be deleted.
        for problem in &report.problems {
            let kind = match problem.error.kind {
                StoreFailureKind::NotFound | StoreFailureKind::Damaged => {
                    if restoring.contains(&problem.incarnation) { BACKUP_DAMAGED } else { DAMAGED }
                }
                StoreFailureKind::Lost => LOST,
                StoreFailureKind::LogDamaged => LOG_DAMAGED,
                StoreFailureKind::Conflict => CONFLICT,
                StoreFailureKind::Unavailable if moving.contains_key(&problem.incarnation) => MOVE_STUCK,
                StoreFailureKind::Unavailable => {
                    match useful_move(supervisor, problem.incarnation, node_id, now) {
                        Some(arguments) => {
                            moves.insert(&problem.key, arguments);
                            CUT_OFF
                        }
                        None => UNAVAILABLE,
                    }
                }
            };
            problems.insert((&problem.key, kind), (&problem.error.message, node_id));
            old_stores.extend(moving.get(&problem.incarnation).map(|store| (&problem.key, store.as_str())));
        }
        problems.extend(refused.iter().map(|(key, why)| ((key, REFUSED), (why, node_id))));
    }
    for ((key @ StreamKey { tenant_id, namespace, stream }, kind), (message, node_id)) in problems {
        let mut finding = kind.finding(&format!("stream:{tenant_id}/{namespace}/{stream}"), message, node_id);
        let arguments = format!("{stream} --tenant {tenant_id} --namespace {namespace}");
        finding.action = finding
            .action
            .replace("{stream}", &arguments)
            .replace("{move}", moves.get(key).map_or("", String::as_str))
            .replace("{store}", old_stores.get(key).unwrap_or(&""));
        health.findings.push(finding);
    }
    totals
}

/// The arguments that move a shard of the stream from a leader without its store to a broker that has the store.
fn useful_move(supervisor: &Supervisor, incarnation: u64, leader: &str, now: Duration) -> Option<String> {
    let lacking = supervisor.without_store(incarnation).filter(|brokers| brokers.contains(leader))?;
    let row = supervisor.rows().find(|row| row.incarnation == incarnation && row.leader == leader)?;
    let others = supervisor.nodes().map(|node| &node.node_id).filter(|node_id| !lacking.contains(*node_id));
    let accepted = others.filter(|node_id| supervisor.start_move(row.shard_ref(), node_id, now).is_ok());
    Some(format!("{} --to {}", row.key.shard, accepted.min_by_key(|node_id| !row.has_member(node_id))?))
}
