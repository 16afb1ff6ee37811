//! Which features the cluster may use.
//! Invariants: enabling is permanent; from then on, the store has format 2 and brokers that it could affect must have it to register.
//! No row has voters before `replication` is enabled.

use felix_wire::control::{
    BATCH_REPAIR_FEATURE, CACHE_VERSIONS_FEATURE, COMPACTION_FEATURE, FORMATS_0_2_FEATURE, FeatureView,
    FleetFeatures, HISTORY_COMPACTION_FEATURE, JOB_STATE_FEATURE, KEY_HANDOVER_FEATURE, Node,
    PACKED_BATCHES_FEATURE, PUBLISHER_PRINCIPAL_FEATURE, QUEUES_FEATURE, RECORD_METADATA_FEATURE,
    REPLICATION_FEATURE, SAVED_IDS_FEATURE, SHARD_SCALING_FEATURE, TIERING_FEATURE,
};
use felix_wire::storage::{COUNTER_DELETE_FEATURE, STORAGE_MOVES_FEATURE};

use crate::ledger::Tx;
use crate::registry::FLEET_FEATURES;
use crate::row;
use crate::store::{Key, StoreError};

/// A feature that older brokers lack. Every release has those in [`FLEET_FEATURES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// A new cluster enables it with its first replicated shard.
    Replication,
    /// A new cluster enables it when its first broker registers.
    RecordMetadata,
    /// A new cluster enables it with its first tiered stream.
    Tiering,
    /// A new cluster enables it with its first move between volumes or stores.
    StorageMoves,
    /// A new cluster enables it when its first broker registers.
    CounterDelete,
    /// A new cluster enables it when a stream first gains shards, or the control plane first chooses a core.
    ShardScaling,
    /// A new cluster enables it when its first broker registers.
    Queues,
    /// A new cluster enables it when its first broker registers.
    Compaction,
    /// A new cluster enables it when its first broker registers.
    BatchRepair,
    /// A new cluster enables it when its first broker registers.
    PackedBatches,
    /// A new cluster enables it when its first broker registers.
    KeyHandover,
    /// A new cluster enables it when its first broker registers.
    JobState,
    /// A new cluster enables it when its first broker registers.
    CacheVersions,
    /// A new cluster enables it when its first broker registers.
    SavedIds,
    /// A new cluster enables it when its first broker registers.
    HistoryCompaction,
    /// A new cluster enables it when its first broker registers.
    Formats02,
    /// Only an operator enables it, by name.
    PublisherPrincipal,
}

/// The state of a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeatureState {
    Enabled,
    /// A release that has it created the store, so the first use enables it.
    Automatic,
    /// It waits for `felix cluster upgrade finish`.
    Ready,
    /// A serving broker lacks it.
    Blocked,
    /// It is off, and finishing an upgrade leaves it off.
    Optional,
}

impl Feature {
    pub const ALL: [Feature; 17] = [
        Feature::Replication,
        Feature::RecordMetadata,
        Feature::Tiering,
        Feature::PublisherPrincipal,
        Feature::StorageMoves,
        Feature::CounterDelete,
        Feature::ShardScaling,
        Feature::Queues,
        Feature::Compaction,
        Feature::BatchRepair,
        Feature::PackedBatches,
        Feature::KeyHandover,
        Feature::JobState,
        Feature::CacheVersions,
        Feature::SavedIds,
        Feature::HistoryCompaction,
        Feature::Formats02,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Feature::Replication => REPLICATION_FEATURE,
            Feature::RecordMetadata => RECORD_METADATA_FEATURE,
            Feature::Tiering => TIERING_FEATURE,
            Feature::StorageMoves => STORAGE_MOVES_FEATURE,
            Feature::CounterDelete => COUNTER_DELETE_FEATURE,
            Feature::ShardScaling => SHARD_SCALING_FEATURE,
            Feature::Queues => QUEUES_FEATURE,
            Feature::Compaction => COMPACTION_FEATURE,
            Feature::BatchRepair => BATCH_REPAIR_FEATURE,
            Feature::PackedBatches => PACKED_BATCHES_FEATURE,
            Feature::KeyHandover => KEY_HANDOVER_FEATURE,
            Feature::JobState => JOB_STATE_FEATURE,
            Feature::CacheVersions => CACHE_VERSIONS_FEATURE,
            Feature::SavedIds => SAVED_IDS_FEATURE,
            Feature::HistoryCompaction => HISTORY_COMPACTION_FEATURE,
            Feature::Formats02 => FORMATS_0_2_FEATURE,
            Feature::PublisherPrincipal => PUBLISHER_PRINCIPAL_FEATURE,
        }
    }

    /// The feature that must be enabled first.
    pub fn prerequisite(self) -> Option<Feature> {
        (self == Feature::PublisherPrincipal).then_some(Feature::RecordMetadata)
    }

    pub fn is_missing_on(self, node: &Node) -> bool {
        !node.status.features.iter().any(|feature| feature == self.name())
    }

    pub fn is_enabled(self, tx: &mut Tx<'_>) -> Result<bool, StoreError> {
        Ok(tx.get(&row::feature(self.name()))?.unwrap_or(false))
    }

    pub fn state(self, tx: &mut Tx<'_>) -> Result<FeatureState, StoreError> {
        Ok(if self.is_enabled(tx)? {
            FeatureState::Enabled
        } else if self == Feature::PublisherPrincipal {
            FeatureState::Optional
        } else if !self.lacking(tx)?.is_empty() {
            FeatureState::Blocked
        } else if tx.get(&self.automatic_row())?.unwrap_or(false) {
            FeatureState::Automatic
        } else {
            FeatureState::Ready
        })
    }

    /// Enables the feature. Returns false if a serving broker lacks it.
    pub fn enable(self, tx: &mut Tx<'_>) -> Result<bool, StoreError> {
        if !self.is_enabled(tx)? {
            if !self.lacking(tx)?.is_empty() {
                return Ok(false);
            }
            tx.put(row::feature(self.name()), &true);
        }
        Ok(true)
    }

    /// Enables the feature if that needs no operator. Returns whether it is enabled.
    pub fn enable_if_usable(self, tx: &mut Tx<'_>) -> Result<bool, StoreError> {
        Ok(self.state(tx)?.is_usable() && self.enable(tx)?)
    }

    fn automatic_row(self) -> Key {
        match self {
            Feature::StorageMoves
            | Feature::CounterDelete
            | Feature::ShardScaling
            | Feature::Queues
            | Feature::Compaction => row::automatic_storage_features(),
            Feature::BatchRepair | Feature::PackedBatches | Feature::KeyHandover | Feature::JobState => {
                row::automatic_repair_features()
            }
            Feature::CacheVersions | Feature::SavedIds | Feature::HistoryCompaction => {
                row::automatic_0_1_3_features()
            }
            Feature::Formats02 => row::automatic_0_2_features(),
            _ => row::automatic_features(),
        }
    }

    /// The serving brokers without the feature.
    fn lacking(self, tx: &Tx<'_>) -> Result<Vec<String>, StoreError> {
        let nodes = serving_nodes(tx)?.into_iter();
        Ok(nodes.filter(|node| self.is_missing_on(node)).map(|node| node.node_id).collect())
    }
}

impl FeatureState {
    /// Whether the feature may be used without an operator's step.
    pub fn is_usable(self) -> bool {
        matches!(self, FeatureState::Enabled | FeatureState::Automatic)
    }

    fn as_str(self) -> &'static str {
        match self {
            FeatureState::Enabled => "enabled",
            FeatureState::Automatic => "automatic",
            FeatureState::Ready => "ready",
            FeatureState::Blocked => "blocked",
            FeatureState::Optional => "optional",
        }
    }
}

/// The names of the enabled features.
pub fn enabled(tx: &mut Tx<'_>) -> Result<Vec<String>, StoreError> {
    let mut names = FLEET_FEATURES.map(str::to_owned).to_vec();
    for feature in Feature::ALL {
        names.extend(feature.is_enabled(tx)?.then(|| feature.name().to_owned()));
    }
    Ok(names)
}

/// The same, without the optional ones that `node` lacks.
pub fn enabled_for(tx: &mut Tx<'_>, node: &Node) -> Result<Vec<String>, StoreError> {
    let lacks =
        |name: &str| Feature::ALL.iter().any(|feature| feature.name() == name && feature.is_missing_on(node));
    Ok(enabled(tx)?.into_iter().filter(|name| !lacks(name)).collect())
}

/// Every feature, and the brokers that lack it.
pub fn describe(tx: &mut Tx<'_>) -> Result<FleetFeatures, StoreError> {
    let view = |feature: &str, state: FeatureState, lacking| FeatureView {
        feature: feature.into(),
        state: state.as_str().into(),
        lacking,
    };
    let mut features = FLEET_FEATURES.map(|name| view(name, FeatureState::Enabled, Vec::new())).to_vec();
    for feature in Feature::ALL {
        features.push(view(feature.name(), feature.state(tx)?, feature.lacking(tx)?));
    }
    let supported = features.iter().filter(|view| view.lacking.is_empty());
    let supported = supported.map(|view| view.feature.clone()).collect();
    Ok(FleetFeatures { supported, enabled: enabled(tx)?, serving_nodes: serving_nodes(tx)?.len(), features })
}

fn serving_nodes(tx: &Tx<'_>) -> Result<Vec<Node>, StoreError> {
    Ok(tx.list(&row::nodes())?.into_iter().map(|(_, node)| node).filter(Node::is_serving).collect())
}
