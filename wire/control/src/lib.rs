//! The documents of the control-plane API, the token claims and the permission language. Scope: values, no state.
//! Owns: what `felix-ctrl`, brokers and the CLI exchange over HTTP.
//! Invariants: an unknown JSON member is ignored; an unset optional member is left out; a permission that does not
//! parse grants nothing.
//! Not here: who may call what (felix-ctrl), signatures of tokens (the process that mints or checks them).
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod access;
mod assignment;
mod catalog;
mod cleanup;
mod copies;
mod grants;
mod growth;
mod health;
mod identity;
mod join;
mod kafka;
mod kafka_groups;
mod load;
mod machine;
mod moves;
mod name;
mod node;
mod orphan;
mod page;
mod permission;
mod quorum;
mod recovery;
mod region;
mod replication;
mod retention;
mod settings;
mod snapshot;
pub mod storage;
mod tier;
mod token;
mod topic_retention;

pub use access::{
    Allowance, AuditEntry, AuthSnapshot, DelegateRequest, DelegatedToken, ExchangeRequest, IssuedToken,
    KeyRequest, PerCore, Quota, QuotaView, RefreshRequest, RevokeRequest, Revoked, ServiceKey, SigningKeyIds,
    TOKEN_EXCHANGE_GRANT, TenantAuth, Usage,
};
pub use assignment::{
    Assignment, AssignmentChange, AssignmentKey, AssignmentOp, AssignmentState, MoveReason, ResourceKind,
};
pub use catalog::{
    Cache, CacheChange, CacheCreate, CacheKey, CachePatch, CacheView, CatalogOp, Consistency, Delivery,
    KeyRouting, Namespace, NamespaceChange, NamespaceCreate, NamespaceKey, Retention, Stream, StreamChange,
    StreamCreate, StreamKey, StreamKind, StreamPatch, Tenant, TenantChange, TenantCreate,
};
pub use cleanup::{Cleanup, CleanupPolicy, ConfigChanges};
pub use copies::{COPIES_MAX, ClientWork, CopyEstimate, CopyLimits, CopyOrders, CopySample};
pub use grants::Grants;
pub use growth::{BOUNDARIES_MAX, Boundary, UnlistedShard};
pub use health::{
    BASELINE_FEATURES, ClusterEvent, ClusterHealth, FORMATS_0_2_FEATURE, FeatureView, Finding, FleetFeatures,
    PUBLISHER_PRINCIPAL_FEATURE, ReplicaView, ShardStatus, ShardView,
};
pub use identity::{
    CLUSTER_HEADER, Drive, NodeIdentity, NodeVolume, Registration, Rejection, UNKNOWN_VOLUME,
};
pub use join::{
    Authorities, ClientCertificate, ClientCertificateRequest, Enrollment, Initialized, Instance, Invite,
    InviteRequest, JoinRequest, JoinToken, MemberRemoval, MemberView, PRINCIPAL_URI, TENANT_URI,
    percent_encode,
};
pub use kafka::{
    KAFKA_COMPRESSION_TYPE, KAFKA_GROUP_SHARDS, KAFKA_GROUPS_CACHE, KAFKA_NAMESPACE, KafkaGroupsRequest,
    KeyLogin, TopicChange, TopicChanged, TopicRequest, kafka_broker_id,
};
pub use kafka_groups::{KafkaOffsets, KafkaStreamOffsets};
pub use load::{
    AutoBalance, BalancePlan, BalanceRequest, BrokerLoad, BrokerMove, ClusterLoad, CoreForecast, CoreLoad,
    CoreMove, CorePlan, GroupLoad, GroupSample, LOAD_GROUPS_MAX, LOAD_REPORT_ITEMS_MAX, LoadAck, LoadReport,
    PinRequest, Pool, PoolUse, Readiness, ShardCondition, ShardLoad, ShardSample, StallCause, StalledGroup,
    StreamLoad, StreamShard, Traffic,
};
pub use machine::{
    ADDRESSES_HEADER, InstanceAdmission, KUBERNETES_ISSUER, MachineAdmission, MachineCheck, MachineLayout,
    MachineRequest, VERSION_PROBE_BYTES, version_probe,
};
pub use moves::{
    DrainStatus, MoveAnswer, MoveRequest, MoveView, PlacementList, PlanItem, SyncStatus, asks_in_sync,
};
pub use name::{
    NAME_BYTES_MAX, NODE_ID_BYTES_MAX, NameError, NameKind, STREAM_NAME_BYTES_MAX, check_name, check_node_id,
};
pub use node::{
    Capacity, Heartbeat, HeartbeatAnswer, Lifecycle, Node, NodeLoad, NodePage, NodePlacement, NodeProcess,
    NodeSpec, NodeStatus, NodeStorage, NodeView, RegisterAnswer, RegisterNode,
};
pub use orphan::{
    Definition, ORPHANS_MAX, Orphan, OrphanOrders, OrphanReport, OrphanRequest, OrphanView, incarnation_id,
};
pub use page::{Changes, ErrorBody, Page, Snapshot, SystemFeatures, SystemHealth, SystemInfo};
pub use permission::{
    Action, ActionSet, Object, ObjectKind, ObjectPattern, Permission, PermissionError, expand_implied,
};
pub use quorum::{Quorum, Salted, Takeover, Voter};
pub use recovery::{
    Recovery, RecoveryCause, RecoveryConfirmation, RecoveryView, Revision, SettingDifference, SettingsSource,
};
pub use region::RegionBridges;
pub use replication::{
    BrokerReport, FollowerStatus, Membership, REPORT_REPLICAS_MAX, ROUTES_REPORT_FEATURE, RandomId,
    ReplicaPhase, ReplicaStatus, ReportAck, RoutesReport, Salvage, ShardRef, Suspect, VERIFICATION_FEATURE,
};
pub use retention::StreamView;
pub use settings::{
    BACKUP_STORE, CLUSTER_STORES_FEATURE, Cloud, ClusterSetting, ClusterSettings, ClusterStores, STORES_MAX,
    SettingsChange, StoreCredentials, StoreDefinition,
};
pub use snapshot::{
    BackupRunRequest, BackupRunStatus, BackupRunStep, ClusterRestore, Definitions, SNAPSHOT_OBJECT_BYTES_MAX,
    SnapshotAction, StoredObject, TenantDefinition,
};
pub use tier::{
    BACKUP_FORMAT, Backup, BackupDamage, BackupGroup, BackupKafkaGroup, BackupRequest, BackupShard,
    CopyProgress, DEFAULT_STORE, DELETION_UNFINISHED, OFFLOAD_BACKUP_PREFIX, RESTORE_GAPS_MAX, RestoreGap,
    RestoreHistory, RestoreProgress, RestoreSource, StoreAction, StoreCheck, StoreFailure, StoreFailureKind,
    StoreInfo, StoreOutcome, StoreTask, StoreTaskResult, StoreView, TIER_ITEMS_MAX, TIER_REVISION, Tier,
    TierMove, TierOrders, TierProblem, TierRef, TierReport, TierTotals, VerifyProgress,
};
pub use token::{
    ActClaim, Audience, BootstrapAnswer, BootstrapRequest, ClaimMappings, Claims, DevTokenAnswer,
    DevTokenRequest, GroupingRule, IdpIssuer, Jwk, Jwks, PolicyRule, TOKEN_ISSUER,
};
pub use topic_retention::{KAFKA_REMOTE_COPY_DISABLE, KAFKA_REMOTE_STORAGE, TopicLimit};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
