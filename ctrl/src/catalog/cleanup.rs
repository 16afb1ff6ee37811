//! The checks of a stream's cleanup policy and Kafka configs.
//! Invariants: a compacted stream is durable and has no tier in use; no stream has these settings, or a name that older
//! brokers reject, before the fleet feature is enabled.

use felix_wire::control::{Cleanup, Stream, is_short_name};

use super::CatalogError;
use crate::features::Feature;
use crate::ledger::Tx;

/// More configs, and longer names and values, than a broker accepts.
const CONFIGS_MAX: usize = 64;
const CONFIG_BYTES_MAX: usize = 320;

pub(super) fn check(tx: &mut Tx<'_>, stream: &Stream) -> Result<(), CatalogError> {
    let Stream { cleanup, kafka_configs: configs, stream: name, .. } = stream;
    if configs.len() > CONFIGS_MAX
        || configs.iter().any(|(name, value)| name.len() + value.len() > CONFIG_BYTES_MAX)
    {
        return Err(CatalogError::Invalid("kafka_configs may have 64 entries of 320 bytes each"));
    }
    if cleanup.max_lag_ms.is_some_and(|max| max < cleanup.min_lag_ms.unwrap_or(0).max(1)) {
        return Err(CatalogError::Invalid(
            "the maximum compaction lag (--compact-max-lag, max.compaction.lag.ms) must be above 0, and at least the minimum",
        ));
    }
    if cleanup.policy.compacts() && !stream.durable {
        return Err(CatalogError::Invalid("a compacted stream must be durable"));
    }
    if cleanup.policy.compacts() && stream.stores().next().is_some() {
        return Err(CatalogError::Invalid(
            "a stream cannot be both compacted and tiered, because objects in a store are never rewritten; \
             `felix stream abandon-history --stop` ends tiering, but gives up the records that only the store has",
        ));
    }
    if is_used(stream) && !Feature::Compaction.enable_if_usable(tx)? {
        let what = match is_short_name(name) {
            true => "compaction",
            false => "a name that is over 128 bytes or does not start with a letter or digit",
        };
        return Err(CatalogError::Conflict(format!(
            "{what} is not allowed yet; upgrade all brokers, then run `felix cluster upgrade finish`"
        )));
    }
    Ok(())
}

/// Whether the stream needs the fleet feature.
pub(super) fn is_used(stream: &Stream) -> bool {
    stream.cleanup != Cleanup::default() || !stream.kafka_configs.is_empty() || !is_short_name(&stream.stream)
}
