//! The checks of a stream's cleanup policy and Kafka configs.
//! Invariants: a compacted stream is durable and gets a tier only from a restore.

use felix_control::{Cleanup, Stream};
use felix_wire::routing::{Partitioner, Partitioners};

use super::CatalogError;
use crate::brokers::features;
use crate::clock;
use crate::store::ledger::Tx;
use crate::store::row;

/// More configs, and longer names and values, than a broker accepts.
const CONFIGS_MAX: usize = 64;
const CONFIG_BYTES_MAX: usize = 320;

pub(super) fn check(tx: &mut Tx<'_>, stream: &Stream) -> Result<(), CatalogError> {
    let Stream { cleanup, kafka_configs: configs, .. } = stream;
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
    if stream.compacted_tier().is_some() && !has_restored_history(tx, stream)? {
        return Err(CatalogError::Invalid(
            "a stream cannot be both compacted and tiered, because a compacted stream offloads nothing; \
             `felix stream abandon-history --stop` ends tiering, but gives up the records that only the store has",
        ));
    }
    Ok(())
}

/// The partitioners of a stream that is requested as `stream`, and was `before` if it exists.
///
/// A request cannot widen the set by repeating what it read earlier, because a broker may have narrowed it since. The keys of
/// a changelog belong to a task of a stream processor, which chooses their shard.
pub(super) fn partitioners(
    tx: &mut Tx<'_>,
    stream: &Stream,
    before: Option<&Stream>,
) -> Result<Partitioners, CatalogError> {
    if !stream.cleanup.policy.compacts() || !features::use_formats_0_2(tx)? {
        return Ok(Partitioners::default());
    }
    let (named, name) = (stream.cleanup.partitioners, &stream.stream);
    let held =
        before.filter(|before| before.cleanup.policy.compacts()).map(|before| before.cleanup.partitioners);
    let is_restored = before.is_none() && stream.is_restoring();
    Ok(match held {
        _ if named.iter().count() == 1 => named,
        Some(held) if named.is_empty() || named.intersection(held) != named => held,
        _ if !named.is_empty() || is_restored => named,
        _ if name.ends_with("-changelog") || name.starts_with("changelog__") => {
            Partitioners::only(Partitioner::Any)
        }
        _ => Partitioners::UNDECIDED,
    })
}

/// Longer retention brings no tombstone back, so a bridge must be able to learn what the shorter one may have removed.
pub(super) fn note_tombstone_horizon(
    tx: &mut Tx<'_>,
    old: &Stream,
    new: &Stream,
) -> Result<(), CatalogError> {
    let retention_ms = |Stream { cleanup, .. }: &Stream| match cleanup.policy.compacts() {
        true => cleanup.tombstone_retention_ms.unwrap_or(Cleanup::DAY_MS),
        false => u64::MAX,
    };
    if retention_ms(old) < retention_ms(new) {
        let key = row::tombstone_horizon(old.incarnation);
        let earlier: u64 = tx.get(&key)?.unwrap_or(0);
        tx.put(key, &earlier.max(clock::wall_millis().saturating_sub(retention_ms(old))));
    }
    Ok(())
}

/// A move to another store forgets the backup, so a stream that is already compacted keeps its tier.
fn has_restored_history(tx: &mut Tx<'_>, stream: &Stream) -> Result<bool, CatalogError> {
    let stored = tx.get::<Stream>(&row::stream(&stream.tenant_id, &stream.namespace, &stream.stream))?;
    Ok(stream.tier.as_ref().is_some_and(|tier| tier.restore.is_some())
        || stored.is_some_and(|stored| stored.compacted_tier().is_some()))
}
