//! Backups of a whole cluster: what the CLI, the control plane and brokers exchange for them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Cache, GroupingRule, IdpIssuer, Namespace, PolicyRule, Quota, RandomId, Stream, Tenant};

/// The largest object of a cluster backup. It passes through the control plane as base64.
pub const SNAPSHOT_OBJECT_BYTES_MAX: usize = 2 << 20;

/// Response of `GET /v1/cluster/definitions`: the catalog without its machines and private keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Definitions {
    pub cluster: String,
    pub at_millis: u64,
    /// Streams and caches that are created later have at least this incarnation.
    pub next_incarnation: u64,
    pub tenants: Vec<TenantDefinition>,
    pub streams: Vec<Stream>,
    pub caches: Vec<Cache>,
    /// The regions whose data may not be in the store that the request names.
    pub barred_regions: BTreeSet<String>,
    /// The cluster-wide settings. Those that define a store or may hold a secret have no value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Option<String>>,
}

/// A tenant, and who may do what in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TenantDefinition {
    pub tenant: Tenant,
    /// When the previous tenant of this name was deleted.
    pub since_millis: Option<u64>,
    pub namespaces: Vec<Namespace>,
    pub quota: Option<Quota>,
    pub policies: Vec<PolicyRule>,
    pub groupings: Vec<GroupingRule>,
    pub issuers: Vec<IdpIssuer>,
    /// As the catalog stores them: with a hash of the secret.
    pub service_keys: Vec<serde_json::Value>,
    /// When each revoked principal was revoked, in seconds since 1970.
    pub revocations: BTreeMap<String, u64>,
}

impl TenantDefinition {
    /// A tenant with nothing in it.
    pub fn bare(tenant: Tenant) -> TenantDefinition {
        TenantDefinition {
            tenant,
            since_millis: None,
            namespaces: Vec::new(),
            quota: None,
            policies: Vec::new(),
            groupings: Vec::new(),
            issuers: Vec::new(),
            service_keys: Vec::new(),
            revocations: BTreeMap::new(),
        }
    }
}

/// Body of `POST /v1/stores/{store}/backup-runs`. One run at a time may change a cluster's backups in a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupRunRequest {
    pub run: RandomId,
    pub step: BackupRunStep,
}

/// What a run reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum BackupRunStep {
    /// With `every_seconds`, it sets the schedule, and begins only if a backup is due.
    Begin {
        every_seconds: Option<u64>,
    },
    /// Keeps other runs waiting for another 15 seconds.
    Renew,
    /// `saved`: a backup was written. `complete`: it lacks nothing.
    End {
        saved: bool,
        complete: bool,
    },
    Unschedule,
}

/// The response to a [`BackupRunRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupRunStatus {
    /// The run has not begun, because the next backup is due only after this long.
    pub due_in_seconds: Option<u64>,
    /// The run has not begun, because another is in progress.
    pub busy: bool,
}

/// How far `felix cluster restore` has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterRestore {
    pub cluster: String,
    pub snapshot: String,
    /// The finished parts, each with what it could not bring back.
    pub done: BTreeMap<String, Vec<String>>,
}

impl ClusterRestore {
    /// The last entry of `done`, which follows every stream and cache.
    pub const QUOTAS: &str = "quotas";

    pub fn is_finished(&self) -> bool {
        self.done.contains_key(Self::QUOTAS)
    }
}

/// An object of a cluster backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoredObject {
    pub base64: String,
}

/// A task on the cluster backups in a store. Paths start at the directory of all clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SnapshotAction {
    /// Lists the clusters that have backups.
    Clusters,
    /// Lists the offloaded histories, each as `tenant/namespace/stream/id`.
    Histories,
    /// Lists some of the objects whose names sort after `after`.
    List {
        path: [String; 2],
        after: String,
    },
    Get {
        path: [String; 3],
    },
    Put {
        path: [String; 3],
        object: StoredObject,
    },
    Delete {
        path: [String; 3],
    },
}
