//! Every bound of the control plane, each with its reason.

use std::time::Duration;

/// Shards of one stream or cache: creating or deleting one writes a row and a change for each, in one batch.
pub(crate) const SHARDS_MAX: u32 = 16_384;
/// Replicas of one shard, including the leader.
pub(crate) const REPLICATION_MAX: u32 = 16;
/// Replicas that a shard really gets. More would slow every write for little gain.
pub(crate) const VOTERS_MAX: u32 = 5;
/// Members of a shard during a move.
pub(crate) const MEMBERS_MAX: usize = VOTERS_MAX as usize + 1;
/// Largest replica report: the most replicas and memberships, with the longest node ids.
pub(crate) const REPLICA_REPORT_BYTES_MAX: usize = 16 << 20;
/// Events that are kept. A failover records one for each new leader, not for each shard.
pub(crate) const EVENTS_MAX: u64 = 10_000;
/// Audit entries that are kept: about 30 MB.
pub(crate) const AUDIT_ENTRIES_MAX: u64 = 100_000;
/// Policies, role assignments, credentials or revocations of one tenant, and join tokens of the cluster.
pub(crate) const RULES_MAX: usize = 10_000;
/// Identity providers and signing keys of one tenant.
pub(crate) const ISSUERS_MAX: usize = 64;
pub(crate) const SIGNING_KEYS_MAX: usize = 16;
/// Longest display name, region, zone, label, address or feature name, in bytes.
pub(crate) const TEXT_BYTES_MAX: usize = 512;
/// Labels of a node, and feature names it may report.
pub(crate) const NODE_ITEMS_MAX: usize = 64;
/// Volumes and sampled incarnations in one registration, and the length of a volume's path.
pub(crate) const NODE_VOLUMES_MAX: usize = 256;
pub(crate) const NODE_INCARNATIONS_MAX: usize = 4_096;
pub(crate) const PATH_BYTES_MAX: usize = 4_096;
/// Superseded or deregistered processes that are remembered. Each needs its entry only until its next heartbeat.
pub(crate) const RETIRED_PROCESSES_MAX: usize = 256;
/// Deletions that a broker can miss and still carry out: about 15 MB of rows.
pub(crate) const TOMBSTONES_MAX: u64 = 100_000;
/// Largest report of orphaned logs: the most orphans with the longest names.
pub(crate) const ORPHAN_REPORT_BYTES_MAX: usize = 16 << 20;
/// Entries of each list in a bootstrap request.
pub(crate) const BOOTSTRAP_ITEMS_MAX: usize = 1_024;
/// Permissions in one minted token: a token must fit the frame a broker reads before authentication (64 KiB).
pub(crate) const TOKEN_PERMISSIONS_MAX: usize = 256;
/// The longest lifetime of a minted token.
pub(crate) const TOKEN_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The longest token read from a request; hyper's own limit on request headers is larger.
pub(crate) const TOKEN_BYTES_MAX: usize = felix_wire::unverified::TOKEN_BYTES_MAX;
/// Largest request body. A batch of 256 resources is far below.
pub(crate) const BODY_BYTES_MAX: usize = 1 << 20;
/// Items of one batch creation.
pub(crate) const BATCH_ITEMS_MAX: usize = 256;
/// Page sizes.
pub(crate) const PAGE_ITEMS_MAX: usize = 10_000;
pub(crate) const PAGE_ITEMS_DEFAULT: usize = 1_000;
/// Open connections per listener. Further ones wait to be accepted.
pub(crate) const CONNECTIONS_MAX: usize = 1_024;
/// Timeout for a request's headers, from their first byte or the end of the previous request.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a request, from its headers to its response. Longer than the longest wait for a change.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
const _: () = assert!(REQUEST_TIMEOUT.as_secs() > crate::catalog::feed::WAIT_MAX.as_secs());
/// Backup steps in flight, in all and of one tenant. Most hold a request open.
pub(crate) const STORE_TASKS_MAX: usize = 128;
pub(crate) const STORE_TASKS_PER_TENANT_MAX: usize = 32;
/// Timeout for a backup step, from its request to the broker's result.
pub(crate) const STORE_TASK_TIMEOUT: Duration = Duration::from_secs(25);
const _: () = assert!(REQUEST_TIMEOUT.as_secs() > STORE_TASK_TIMEOUT.as_secs());
/// Largest descriptor of a stream's backup: about 50,000 group positions.
pub(crate) const BACKUP_BYTES_MAX: usize = 4 << 20;
