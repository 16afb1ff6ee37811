//! Response envelopes: pages, feeds, errors, and the system documents.

use serde::{Deserialize, Serialize};

/// One page of a listing. No `next_cursor` means it is the last one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Page<T> {
    pub items: Vec<T>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// Everything of one kind at one point; `next_seq` is that point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Snapshot<T> {
    pub items: Vec<T>,
    pub next_seq: u64,
}

/// Changes with a sequence at or after the one asked for, ascending; go on with `next_seq`.
///
/// A consumer at `since` must take a new snapshot when the first `seq` is greater than `since`, when the page is empty
/// and `next_seq` is greater than `since`, or when `next_seq` is smaller than `since`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Changes<T> {
    pub items: Vec<T>,
    pub next_seq: u64,
}

/// Body of every answer that is not a success.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ErrorBody {
    /// A stable code for programs, such as `not_found`.
    pub code: String,
    /// For people.
    pub message: String,
    #[serde(default)]
    pub request_id: Option<String>,
}

/// Answer of `GET /v1/system/info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SystemInfo {
    pub region_id: String,
    pub api_version: String,
    pub features: SystemFeatures,
    /// The replicas that a new durable stream or cache should have, if more than one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suggested_replication_factor: Option<u32>,
    /// Distinguishes this cluster from others, in the records that a bridge copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_id: Option<String>,
    /// The regions of the registered brokers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broker_regions: Vec<String>,
    /// The regions that may have another region's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region_bridges: Option<super::RegionBridges>,
    /// The store that backups use by default, if the cluster has one for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_store: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SystemFeatures {
    pub durable_storage: bool,
    pub tiered_storage: bool,
    pub bridges: bool,
}

/// Answer of the health, live and ready routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SystemHealth {
    pub status: String,
}
