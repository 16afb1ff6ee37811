//! Row keys, which determine a row's family and its order in listings.
//! Invariants: parts are joined by a zero byte, which no valid name holds, so byte order is the order of names part by
//! part, and no name given in a request can reach the row of another resource.

use felix_control::{AssignmentKey, GroupingRule, PolicyRule, ResourceKind};

use crate::catalog::feed::Feed;
use crate::store::Key;

const SEPARATOR: u8 = 0;

pub(crate) fn tenants() -> Key {
    prefix(&["tenant"])
}

pub(crate) fn tenant(tenant: &str) -> Key {
    key(&["tenant", tenant])
}

/// Namespaces of one tenant.
pub(crate) fn namespaces_of(tenant: &str) -> Key {
    prefix(&["namespace", tenant])
}

pub(crate) fn namespaces() -> Key {
    prefix(&["namespace"])
}

pub(crate) fn namespace(tenant: &str, namespace: &str) -> Key {
    key(&["namespace", tenant, namespace])
}

pub(crate) fn streams() -> Key {
    prefix(&["stream"])
}

/// Streams of one tenant.
pub(crate) fn streams_of(tenant: &str) -> Key {
    prefix(&["stream", tenant])
}

/// Streams of one namespace.
pub(crate) fn streams_in(tenant: &str, namespace: &str) -> Key {
    prefix(&["stream", tenant, namespace])
}

pub(crate) fn stream(tenant: &str, namespace: &str, stream: &str) -> Key {
    key(&["stream", tenant, namespace, stream])
}

pub fn caches() -> Key {
    prefix(&["cache"])
}

/// Caches of one tenant.
pub(crate) fn caches_of(tenant: &str) -> Key {
    prefix(&["cache", tenant])
}

/// Caches of one namespace.
pub(crate) fn caches_in(tenant: &str, namespace: &str) -> Key {
    prefix(&["cache", tenant, namespace])
}

pub(crate) fn cache(tenant: &str, namespace: &str, cache: &str) -> Key {
    key(&["cache", tenant, namespace, cache])
}

pub(crate) fn nodes() -> Key {
    prefix(&["node"])
}

pub fn node(node_id: &str) -> Key {
    key(&["node", node_id])
}

/// The process and volumes behind a node id.
pub(crate) fn node_identity(node_id: &str) -> Key {
    key(&["node-identity", node_id])
}

/// The drains and moves that are ordered for a node's volumes.
pub(crate) fn node_volumes(node_id: &str) -> Key {
    key(&["node-volumes", node_id])
}

/// The retention defaults that a node reported.
pub(crate) fn node_retention(node_id: &str) -> Key {
    key(&["node-retention", node_id])
}

/// The highest incarnation of any deleted node.
pub(crate) fn node_incarnation_floor() -> Key {
    counter("node-incarnation-floor")
}

pub(crate) fn retired_processes() -> Key {
    key(&["cluster", "retired-processes"])
}

pub fn tombstone(incarnation: u64) -> Key {
    key(&["tombstone", &incarnation.to_string()])
}

/// An entry of the ring that orders tombstones by age.
pub(crate) fn tombstone_slot(slot: u64) -> Key {
    key(&["tombstone-slot", &slot.to_string()])
}

pub(crate) fn next_tombstone_slot() -> Key {
    key(&["cluster", "next-tombstone-slot"])
}

/// The id of an object store.
pub(crate) fn store_id(store: &str) -> Key {
    key(&["store-id", store])
}

pub(crate) fn all_backup_runs() -> Key {
    prefix(&["backup-runs"])
}

/// The schedule and the current run of the cluster's backups in a store.
pub(crate) fn backup_runs(store: &str) -> Key {
    key(&["backup-runs", store])
}

/// Present if a cache whose name hashes to `bucket` has been deleted.
pub(crate) fn deleted_cache_names(bucket: &str) -> Key {
    key(&["deleted-cache-names", bucket])
}

/// Present if the catalog has ever lost changes.
pub(crate) fn was_recovered() -> Key {
    key(&["cluster", "was-recovered"])
}

/// The progress of `felix cluster restore`.
pub fn cluster_restore() -> Key {
    key(&["cluster", "restore"])
}

pub(crate) fn all_tier_deletions() -> Key {
    prefix(&["tier-deletion"])
}

pub(crate) fn tier_deletions(store: &str) -> Key {
    prefix(&["tier-deletion", store])
}

pub(crate) fn tier_deletion(store: &str, id: &str) -> Key {
    key(&["tier-deletion", store, id])
}

pub fn assignments() -> Key {
    prefix(&["assignment"])
}

/// Assignments of one stream or cache.
pub(crate) fn assignments_of(tenant: &str, namespace: &str, kind: ResourceKind, name: &str) -> Key {
    prefix(&["assignment", tenant, namespace, kind_part(kind), name])
}

pub fn assignment(of: &AssignmentKey) -> Key {
    let mut key = assignments_of(&of.tenant_id, &of.namespace, of.kind, &of.stream);
    key.extend_from_slice(&of.shard.to_be_bytes());
    key
}

pub fn signing_keys(tenant: &str) -> Key {
    key(&["signing-keys", tenant])
}

/// What a tenant was bootstrapped with.
pub(crate) fn bootstrap(tenant: &str) -> Key {
    key(&["bootstrap", tenant])
}

pub(crate) fn all_signing_keys() -> Key {
    prefix(&["signing-keys"])
}

pub(crate) fn all_bootstraps() -> Key {
    prefix(&["bootstrap"])
}

pub(crate) fn rules_imported(tenant: &str) -> Key {
    key(&["rules-imported", tenant])
}

pub(crate) fn policies(tenant: &str) -> Key {
    prefix(&["policy", tenant])
}

pub(crate) fn policies_of(tenant: &str, subject: &str) -> Key {
    prefix(&["policy", tenant, subject])
}

pub(crate) fn policy(tenant: &str, rule: &PolicyRule) -> Key {
    key(&["policy", tenant, &rule.subject, &rule.object, &rule.action])
}

pub(crate) fn groupings(tenant: &str) -> Key {
    prefix(&["grouping", tenant])
}

pub(crate) fn groupings_of(tenant: &str, user: &str) -> Key {
    prefix(&["grouping", tenant, user])
}

pub(crate) fn grouping(tenant: &str, rule: &GroupingRule) -> Key {
    key(&["grouping", tenant, &rule.user, &rule.role])
}

pub(crate) fn issuers(tenant: &str) -> Key {
    prefix(&["issuer", tenant])
}

pub(crate) fn issuer(tenant: &str, issuer: &str) -> Key {
    key(&["issuer", tenant, issuer])
}

pub(crate) fn all_credentials() -> Key {
    prefix(&["credential"])
}

pub(crate) fn credentials(tenant: &str) -> Key {
    prefix(&["credential", tenant])
}

pub(crate) fn credential(tenant: &str, id: &str) -> Key {
    key(&["credential", tenant, id])
}

pub(crate) fn all_revocations() -> Key {
    prefix(&["revocation"])
}

pub(crate) fn revocations(tenant: &str) -> Key {
    prefix(&["revocation", tenant])
}

pub(crate) fn revocation(tenant: &str, principal: &str) -> Key {
    key(&["revocation", tenant, principal])
}

pub(crate) fn all_source_revocations() -> Key {
    prefix(&["source-revocation"])
}

pub(crate) fn source_revocations(tenant: &str) -> Key {
    prefix(&["source-revocation", tenant])
}

/// Voids the tokens with this entry in their `src` claim.
pub(crate) fn source_revocation(tenant: &str, source: &str) -> Key {
    key(&["source-revocation", tenant, source])
}

/// The last deletion of a tenant with this name.
pub fn tenant_deletion(tenant: &str) -> Key {
    key(&["tenant-deletion", tenant])
}

/// The first audit entry that has not been searched for deleted tenants.
pub(crate) fn audit_searched() -> Key {
    counter("audit-searched")
}

pub(crate) fn quota(tenant: &str) -> Key {
    key(&["quota", tenant])
}

pub(crate) fn authority() -> Key {
    key(&["cluster", "ca"])
}

/// The default `fsync` mode of invited brokers.
pub(crate) fn fsync() -> Key {
    key(&["cluster", "fsync"])
}

/// The cluster-wide settings.
pub fn settings() -> Key {
    key(&["cluster", "settings"])
}

pub(crate) fn instances() -> Key {
    key(&["cluster", "instances"])
}

pub(crate) fn invitations() -> Key {
    prefix(&["invitation"])
}

pub(crate) fn invitation(hash: &str) -> Key {
    key(&["invitation", hash])
}

pub(crate) fn all_enrolled() -> Key {
    prefix(&["enrolled"])
}

pub(crate) fn enrolled(node_id: &str) -> Key {
    key(&["enrolled", node_id])
}

pub(crate) fn evictions() -> Key {
    prefix(&["eviction"])
}

pub(crate) fn eviction(node_id: &str) -> Key {
    key(&["eviction", node_id])
}

pub(crate) fn audit_entries() -> Key {
    prefix(&["audit"])
}

pub(crate) fn audit_entry(seq: u64) -> Key {
    [&audit_entries()[..], &seq.to_be_bytes()].concat()
}

pub(crate) fn next_audit_entry() -> Key {
    counter("audit")
}

/// The only row of an embedded store whose catalog has moved into a Raft log.
pub(crate) fn moved_to_raft() -> Key {
    key(&["feature", "raft"])
}

/// Whether the auth feed depends on this row.
pub(crate) fn is_auth(key: &[u8]) -> bool {
    let families = [
        &b"signing-keys\0"[..],
        b"revocation\0",
        b"source-revocation\0",
        b"quota\0",
        b"cluster\0ca",
        b"cluster\0instances",
        b"cluster\0settings",
    ];
    families.iter().any(|family| key.starts_with(family))
}

/// The name at the end of a key.
pub(crate) fn last_part(key: &[u8]) -> String {
    String::from_utf8_lossy(key.rsplit(|byte| *byte == SEPARATOR).next().unwrap_or_default()).into_owned()
}

/// A row's name for the audit log, or `None` for bookkeeping and secrets.
pub(crate) fn describe(key: &[u8]) -> Option<String> {
    let (named, shard) = match key.split_last_chunk() {
        Some((named, shard)) if key.starts_with(b"assignment\0") => {
            (named, u32::from_be_bytes(*shard).to_string())
        }
        _ => (key, String::new()),
    };
    let text = String::from_utf8_lossy(named);
    let (family, rest) = text.split_once('\0')?;
    let hidden = matches!(
        family,
        "change" | "counter" | "event" | "credential" | "invitation" | "once-durable" | "rules-imported"
    ) || matches!(family, "revision" | "weak-settings" | "limits-whole-log")
        || family.starts_with("tombstone")
        || family.starts_with("node-")
        || family == "source-revocation"
        || matches!(rest, "next-tombstone-slot" | "retired-processes") && family == "cluster";
    (!hidden).then(|| format!("{family} {}{shard}", rest.replace('\0', "/")))
}

pub(crate) fn cluster_id() -> Key {
    key(&["cluster", "id"])
}

pub(crate) fn features() -> Key {
    prefix(&["feature"])
}

/// Present once the fleet feature is enabled. It makes the store format 2.
pub(crate) fn feature(name: &str) -> Key {
    key(&["feature", name])
}

/// Marks a store that a release from 0.1.1 to 0.1.3 created.
pub(crate) fn automatic_storage_features() -> Key {
    key(&["cluster", "automatic-storage-features"])
}

/// Marks a store that 0.2.0 or a later release created, so that `formats_0_2` needs no manual step.
pub fn automatic_0_2_features() -> Key {
    key(&["cluster", "automatic-0.2-features"])
}

/// Whether an operator has paused drains and balancing.
pub(crate) fn placement_paused() -> Key {
    key(&["cluster", "placement-paused"])
}

/// An operator's limits on copies between brokers.
pub(crate) fn copy_limits() -> Key {
    key(&["cluster", "copy-limits"])
}

/// Whether to balance by load. A new cluster starts with `true`.
pub fn auto_balance() -> Key {
    key(&["cluster", "auto-balance"])
}

/// Present while busy shards are where their load has put them, so that balancing by count leaves them alone.
pub(crate) fn balanced_by_load() -> Key {
    key(&["cluster", "balanced-by-load"])
}

/// Present until an operator confirms a catalog that was restored or rolled back.
pub(crate) fn recovery() -> Key {
    key(&["cluster", "recovery"])
}

/// What the active instance has observed, and the next one could not learn from the brokers.
pub(crate) fn observations() -> Key {
    key(&["cluster", "observations"])
}

pub(crate) fn revisions() -> Key {
    prefix(&["revision"])
}

/// The revision of a stream's or cache's settings, once they have changed.
pub(crate) fn revision(incarnation: u64) -> Key {
    key(&["revision", &incarnation.to_string()])
}

pub(crate) fn events() -> Key {
    prefix(&["event"])
}

pub(crate) fn event(seq: u64) -> Key {
    [&events()[..], &seq.to_be_bytes()].concat()
}

pub(crate) fn next_event() -> Key {
    counter("event")
}

/// Marks a stream that was changed from durable to in-memory: its leaders still hold logs.
pub(crate) fn once_durable(incarnation: u64) -> Key {
    key(&["once-durable", &incarnation.to_string()])
}

/// The shard count that assignments of a stream carry, once it has gained shards.
pub(crate) fn routed_shards(incarnation: u64) -> Key {
    key(&["routed-shards", &incarnation.to_string()])
}

/// The time before which a stream's earlier settings let compaction remove tombstones, in milliseconds since 1970.
pub(crate) fn tombstone_horizon(incarnation: u64) -> Key {
    key(&["tombstone-horizon", &incarnation.to_string()])
}

/// Marks a stream in which a broker has seen an atomic commit.
pub(crate) fn has_commits(incarnation: u64) -> Key {
    key(&["has-commits", &incarnation.to_string()])
}

/// The weak settings of a stream or cache that were requested by name.
pub fn weak_settings(incarnation: u64) -> Key {
    key(&["weak-settings", &incarnation.to_string()])
}

/// Marks a stream whose `retention` limits its whole log, even once it has a tier.
pub(crate) fn limits_whole_log(incarnation: u64) -> Key {
    key(&["limits-whole-log", &incarnation.to_string()])
}

pub(crate) fn counter(name: &str) -> Key {
    key(&["counter", name])
}

/// Changes of one feed.
pub(crate) fn changes(feed: Feed) -> Key {
    prefix(&["change", feed.name()])
}

pub(crate) fn change(feed: Feed, seq: u64) -> Key {
    let mut key = changes(feed);
    key.extend_from_slice(&seq.to_be_bytes());
    key
}

fn kind_part(kind: ResourceKind) -> &'static str {
    match kind {
        ResourceKind::Cache => "cache",
        ResourceKind::Stream => "stream",
    }
}

fn key(parts: &[&str]) -> Key {
    parts.join("\0").into_bytes()
}

fn prefix(parts: &[&str]) -> Key {
    let mut key = key(parts);
    key.push(SEPARATOR);
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_listed_in_the_order_of_names() {
        let at = |ns: &str, kind, name: &str, shard| {
            let (tenant_id, namespace, stream) = ("t".to_owned(), ns.to_owned(), name.to_owned());
            assignment(&AssignmentKey { tenant_id, namespace, kind, stream, shard })
        };
        let ordered = [
            at("a", ResourceKind::Cache, "z", 0),
            at("a", ResourceKind::Stream, "a", 2),
            at("a", ResourceKind::Stream, "a", 300),
            at("a", ResourceKind::Stream, "a-b", 0),
            at("a-b", ResourceKind::Cache, "a", 0),
        ];
        assert!(ordered.is_sorted());
        assert!(ordered[1].starts_with(&assignments_of("t", "a", ResourceKind::Stream, "a")));
        assert!(!ordered[3].starts_with(&assignments_of("t", "a", ResourceKind::Stream, "a")));
    }

    #[test]
    fn a_name_with_a_zero_byte_reaches_no_row_of_another_resource() {
        let real = stream("t", "ns", "s");
        assert_ne!(stream("t", "ns\0s", "x"), real);
        assert!(!real.starts_with(&streams_in("t", "ns\0s")));
        assert!(!namespace("t", "ns").starts_with(&streams()));
    }
}
