//! A catalog that may be older than what its brokers have seen, and the settings in which they differ from it.

use serde::{Deserialize, Serialize};

use super::{Definition, Retention, Stream, is_default};

/// Why the catalog is not trusted to delete anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Recovery {
    pub cause: RecoveryCause,
    pub at_millis: u64,
    /// Streams and caches from this incarnation on were created afterwards, so their settings are current.
    pub first_incarnation: u64,
}

/// How a [`Recovery`] began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RecoveryCause {
    /// A broker has seen changes that the catalog lacks.
    RolledBack,
    /// `felix-ctrl restore --drill`: a separate cluster that only reads the original's histories. It cannot be confirmed.
    Drill,
    /// `felix-ctrl restore` or `recover`.
    #[serde(other)]
    Restored,
}

/// Response of `GET /v1/cluster/recovery`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecoveryView {
    /// Absent if there is nothing to confirm.
    pub recovery: Option<Recovery>,
    pub differences: Vec<SettingDifference>,
    /// Brokers that have not compared their settings with the catalog yet.
    pub silent_brokers: Vec<String>,
    /// The directories of deleted streams, which confirming removes from their stores.
    pub pending_deletions: Vec<String>,
}

/// A setting for which a broker has a newer value than the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SettingDifference {
    /// Such as `stream:acme/default/orders`.
    pub subject: String,
    pub setting: String,
    pub catalog: String,
    pub brokers: String,
}

/// Body of `POST /v1/cluster/recovery/confirm`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecoveryConfirmation {
    /// Required if there are differences.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SettingsSource>,
}

/// Whose settings apply where they differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SettingsSource {
    Brokers,
    Catalog,
}

/// How far a broker may trust the settings of a stream or cache. Only the feeds set it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Revision {
    /// Rises with every change of the settings.
    pub number: u64,
    /// The settings may be outdated, so they must not delete anything.
    #[serde(skip_serializing_if = "is_default")]
    pub unconfirmed: bool,
}

impl Stream {
    /// Makes the settings harmless: no retention, and no writes to the store.
    pub fn suspend_deletions(&mut self) {
        let unlimited = Some(Retention::UNLIMITED);
        self.revision.unconfirmed = true;
        self.retention = Retention { max_age_seconds: unlimited, max_size_bytes: unlimited };
        if let Some(tier) = &mut self.tier {
            (tier.retention, tier.read_only) = (Retention::default(), true);
        }
    }
}

impl Definition {
    pub fn revision(&self) -> Revision {
        match self {
            Definition::Stream(stream) => stream.revision,
            Definition::Cache(cache) => cache.revision,
        }
    }

    pub fn revision_mut(&mut self) -> &mut Revision {
        match self {
            Definition::Stream(stream) => &mut stream.revision,
            Definition::Cache(cache) => &mut cache.revision,
        }
    }
}
