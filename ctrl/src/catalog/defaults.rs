//! Chooses the durability, replication factor and consistency that a request leaves out. No client has a copy of these rules.
//! Owns: the record of which weak settings were requested by name.
//! Invariants: a setting is weaker than its default only if a request named it, or if it is older than that default;
//! without a record, nothing counts as named.

use felix_control::{
    Cache, CacheCreate, CachePatch, ClusterRestore, Consistency, Node, Stream, StreamCreate, StreamPatch,
};
use serde::{Deserialize, Serialize};

use crate::brokers::features;
use crate::store::ledger::Tx;
use crate::store::{StoreError, row};

/// The fewest replicas that survive a failure. Two would be less available than one.
pub(crate) const DEFAULT_REPLICAS: u32 = 3;

/// The settings that decide which failures an acknowledged write survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Safety {
    pub durable: bool,
    pub factor: u32,
    pub consistency: Consistency,
}

/// The part of [`Safety`] that a request names.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requested {
    durable: Option<bool>,
    factor: Option<u32>,
    consistency: Option<Consistency>,
}

/// The weak settings of a stream or cache that were requested by name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WeakSettings {
    pub memory: bool,
    pub single_copy: bool,
    pub leader: bool,
}

impl WeakSettings {
    pub(crate) fn read(tx: &mut Tx<'_>, incarnation: u64) -> Result<WeakSettings, StoreError> {
        Ok(tx.get(&row::weak_settings(incarnation))?.unwrap_or_default())
    }
}

/// The replicas of a new durable stream or cache. Brokers that are down count, so an outage never lowers it.
pub(crate) fn default_factor(tx: &mut Tx<'_>) -> Result<u32, StoreError> {
    let brokers = tx.list::<Node>(&row::nodes())?.iter().filter(|node| node.replicates()).count();
    Ok(if brokers >= DEFAULT_REPLICAS as usize { DEFAULT_REPLICAS } else { 1 })
}

impl Requested {
    /// The settings of a new stream or cache.
    pub(crate) fn create(self, tx: &mut Tx<'_>, incarnation: u64) -> Result<Safety, StoreError> {
        self.record(tx, incarnation)?;
        let durable = self.durable.unwrap_or(true);
        let factor = match self.factor {
            Some(factor) => factor,
            None if durable => default_factor(tx)?,
            None => 1,
        };
        Ok(Safety { durable, factor, consistency: self.consistency.unwrap_or(Consistency::Quorum) })
    }

    /// The settings that `held` must have for a repeated creation to succeed. The cluster may have grown since the first
    /// one, and the defaults may have changed, so only a stream that was put in memory by name differs from a default.
    pub(crate) fn repeat(
        self,
        tx: &mut Tx<'_>,
        incarnation: u64,
        held: Safety,
    ) -> Result<Safety, StoreError> {
        let durable = held.durable || WeakSettings::read(tx, incarnation)?.memory;
        Ok(self.over(Safety { durable, ..held }))
    }

    /// The settings after a change. A stream that becomes durable gets the default replicas, and replicas get `quorum`,
    /// unless this or an earlier request named something weaker.
    pub(crate) fn change(
        self,
        tx: &mut Tx<'_>,
        incarnation: u64,
        held: Safety,
    ) -> Result<Safety, StoreError> {
        let (named, mut safety) = (self.record(tx, incarnation)?, self.over(held));
        let becomes_durable = safety.durable && !held.durable;
        if becomes_durable && safety.factor == 1 && !named.single_copy {
            safety.factor = default_factor(tx)?;
        }
        if (becomes_durable || self.factor.is_some()) && safety.factor > 1 && !named.leader {
            safety.consistency = Consistency::Quorum;
        }
        Ok(safety)
    }

    fn over(self, held: Safety) -> Safety {
        Safety {
            durable: self.durable.unwrap_or(held.durable),
            factor: self.factor.unwrap_or(held.factor),
            consistency: self.consistency.unwrap_or(held.consistency),
        }
    }

    /// Adds this request to the record, and returns the result.
    fn record(self, tx: &mut Tx<'_>, incarnation: u64) -> Result<WeakSettings, StoreError> {
        let before = WeakSettings::read(tx, incarnation)?;
        let named = WeakSettings {
            memory: self.durable.map_or(before.memory, |durable| !durable),
            single_copy: self.factor.map_or(before.single_copy, |factor| factor == 1),
            leader: self.consistency.map_or(before.leader, |consistency| consistency == Consistency::Leader),
        };
        if named != before && features::allows_formats_0_2(tx)? && !is_restoring(tx)? {
            tx.put(row::weak_settings(incarnation), &named);
        }
        Ok(named)
    }
}

/// A cluster restore names every setting of the backup, including those that nobody chose.
fn is_restoring(tx: &mut Tx<'_>) -> Result<bool, StoreError> {
    Ok(tx.get::<ClusterRestore>(&row::cluster_restore())?.is_some_and(|restore| !restore.is_finished()))
}

impl From<&Stream> for Safety {
    fn from(stream: &Stream) -> Safety {
        Safety { durable: stream.durable, factor: stream.replication_factor, consistency: stream.consistency }
    }
}

impl From<&Cache> for Safety {
    fn from(cache: &Cache) -> Safety {
        Safety { durable: true, factor: cache.replication_factor, consistency: cache.consistency }
    }
}

impl From<&StreamCreate> for Requested {
    fn from(body: &StreamCreate) -> Requested {
        Requested { durable: body.durable, factor: body.replication_factor, consistency: body.consistency }
    }
}

impl From<&StreamPatch> for Requested {
    fn from(body: &StreamPatch) -> Requested {
        Requested { durable: body.durable, factor: body.replication_factor, consistency: body.consistency }
    }
}

impl From<&CacheCreate> for Requested {
    fn from(body: &CacheCreate) -> Requested {
        Requested { durable: None, factor: body.replication_factor, consistency: body.consistency }
    }
}

impl From<&CachePatch> for Requested {
    fn from(body: &CachePatch) -> Requested {
        Requested { durable: None, factor: body.replication_factor, consistency: body.consistency }
    }
}
