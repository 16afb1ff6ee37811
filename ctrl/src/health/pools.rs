//! Findings about the pools that tenants share on brokers.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_control::{Finding, Pool, PoolUse};

use super::{Kind, WARNING};
use crate::placement::load::Loads;
use crate::placement::supervisor::Supervisor;

/// What a pool holds, whether it is counted in bytes, and how to make room.
fn describe(pool: Pool) -> (&'static str, bool, &'static str) {
    match pool {
        Pool::Keys => ("key memory", true, "delete keys or counters, or raise key_memory_percent on {nodes}"),
        Pool::Groups => (
            "group memory",
            true,
            "acknowledge records or delete groups, or raise group_memory_percent on {nodes}",
        ),
        Pool::GroupBacklog => (
            "room for the delayed and blocked records of a group",
            false,
            "newer records wait until some are settled; see `felix group ls` and `felix group describe`",
        ),
        Pool::Members => {
            ("memory for group members", true, "stop some workers, or spread the streams over more cores")
        }
        Pool::Readers => {
            ("subscriptions and watches", false, "close some, or raise max_subscriptions_total on {nodes}")
        }
        Pool::WatchedKeys => {
            ("memory for watched keys", true, "close some watches or filtered subscriptions")
        }
        Pool::Connections => ("connections", false, "close some, or raise max_client_connections on {nodes}"),
        Pool::KafkaConnections => {
            ("Kafka connections", false, "close some, or raise kafka_max_connections on {nodes}")
        }
        Pool::Disk => (
            "disk space",
            true,
            "lower its retention, add space, or let its uploads catch up if it has a tier; see `felix volume ls`",
        ),
        Pool::StorageQuota => (
            "storage quota for caches and groups",
            true,
            "delete keys or groups, or raise --stored-bytes with `felix tenant quota`",
        ),
        Pool::Ids => (
            "memory for deduplication ids",
            true,
            "lower --dedup-window, use more shards, or raise key_memory_percent on {nodes}",
        ),
        Pool::Other => ("pool that this control plane does not know", false, "see the log of {nodes}"),
    }
}

/// One finding for each pool of a broker that refuses a tenant.
pub(crate) fn check_pools(supervisor: &Supervisor, loads: &Loads, now: Duration) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in supervisor.nodes().map(|node| &node.node_id) {
        let mut full = BTreeMap::<(Pool, &str), Vec<String>>::new();
        for core in loads.cores(node, now).unwrap_or_default() {
            for PoolUse { pool, tenant, held, .. } in &core.full_pools {
                let held = if describe(*pool).1 { format!("{} KiB", held >> 10) } else { held.to_string() };
                let places = full.entry((*pool, tenant)).or_default();
                match pool {
                    Pool::Disk if places.is_empty() => places.push(format!("{held} on one volume")),
                    Pool::Disk => {}
                    _ => places.push(format!("{held} on core {}", core.core)),
                }
            }
        }
        findings.extend(full.into_iter().map(|((pool, tenant), cores)| {
            let (name, _, action) = describe(pool);
            if pool == Pool::Ids {
                let kind = Kind { severity: WARNING, code: "dedup_window_shortened", problem: "", action };
                let problem = format!(
                    "tenant `{tenant}` lacks {name}, so a late repeat is applied twice; it holds {}",
                    cores.join(", ")
                );
                return kind.finding(node, &problem, node);
            }
            let kind = Kind { severity: WARNING, code: "pool_full", problem: "", action };
            let problem = format!("tenant `{tenant}` gets no more {name}; it holds {}", cores.join(", "));
            kind.finding(node, &problem, node)
        }));
    }
    findings
}
