//! Compares the replicas that a stream or cache asks for with those that it gets.

use std::collections::BTreeSet;

use felix_control::{Assignment, Cache, Consistency, Node, RegionBridges, ResourceKind, Stream};

use crate::limits::VOTERS_MAX;
use crate::placement::supervisor::Spec;
use crate::store::ledger::{Ledger, Tx};
use crate::store::{StoreError, Want, row};

/// The settings of a stream or cache that decide how it is replicated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Redundancy<'a> {
    kind: ResourceKind,
    path: [&'a str; 3],
    region: Option<&'a str>,
    durable: bool,
    consistency: Consistency,
    factor: u32,
}

struct Granted {
    replicas: u32,
    /// Why there are no more.
    why: &'static str,
}

impl<'a> From<&'a Stream> for Redundancy<'a> {
    fn from(stream: &'a Stream) -> Self {
        Redundancy {
            kind: ResourceKind::Stream,
            path: [&stream.tenant_id, &stream.namespace, &stream.stream],
            region: stream.region.as_deref(),
            durable: stream.durable,
            consistency: stream.consistency,
            factor: stream.replication_factor,
        }
    }
}

impl<'a> From<&'a Cache> for Redundancy<'a> {
    fn from(cache: &'a Cache) -> Self {
        Redundancy {
            kind: ResourceKind::Cache,
            path: [&cache.tenant_id, &cache.namespace, &cache.cache],
            region: cache.region.as_deref(),
            durable: true,
            consistency: cache.consistency,
            factor: cache.replication_factor,
        }
    }
}

impl Redundancy<'_> {
    /// Whether new shards are replicated if there are brokers for it.
    pub(crate) fn wants_quorum(&self) -> bool {
        self.factor > 1 && self.durable
    }

    /// What its shards should be like.
    pub(crate) fn spec(&self) -> Spec {
        Spec {
            replicas: if self.durable { self.factor.clamp(1, VOTERS_MAX) as usize } else { 1 },
            region: self.region.map(str::to_owned),
            leased: self.consistency == Consistency::Leader,
            durable: self.durable,
            has_log: self.durable,
        }
    }

    /// Explains why there are, or will be, fewer replicas than requested, or too few to survive a failure.
    pub(crate) fn warning(
        &self,
        tx: &mut Tx<'_>,
        bridges: &RegionBridges,
    ) -> Result<Option<String>, StoreError> {
        let Redundancy { path: [.., name], factor, .. } = *self;
        if let Some(warning) = self.region_warning(tx, bridges)? {
            return Ok(Some(warning));
        }
        Ok(match self.granted(tx, bridges)? {
            Some(Granted { replicas, why }) if replicas < factor => {
                Some(format!("`{name}` gets {replicas} of {factor} replicas: {why}"))
            }
            Some(Granted { replicas: 2, .. }) => Some(format!(
                "`{name}` gets 2 replicas, so its shards are unavailable while either is down; a quorum needs 3 to \
                 survive a failure"
            )),
            Some(_) if self.consistency == Consistency::Leader => Some(format!(
                "`{name}` has `leader` consistency, so a failover can lose the last second of acknowledged writes; \
                 `quorum` loses none"
            )),
            _ => None,
        })
    }

    /// The replicas that a shard has or will get, if more than one was requested.
    pub(crate) fn copies(&self, ledger: &Ledger) -> Result<Option<u32>, StoreError> {
        let Redundancy { path: [tenant, namespace, name], factor, .. } = *self;
        if factor == 1 {
            return Ok(None);
        }
        ledger.view(|tx| {
            let first =
                tx.keys(Want::under(&row::assignments_of(tenant, namespace, self.kind, name), 1))?.pop();
            let placed: Option<Assignment> = first.map(|key| tx.get(&key)).transpose()?.flatten();
            match placed {
                Some(row) => Ok(u32::try_from(row.members().count()).ok()),
                None => Ok(self.granted(tx, &RegionBridges::default())?.map(|granted| granted.replicas)),
            }
        })
    }

    /// A region without brokers is usually mistyped. It is accepted, because its brokers may join later.
    fn region_warning(&self, tx: &mut Tx<'_>, bridges: &RegionBridges) -> Result<Option<String>, StoreError> {
        let Redundancy { path: [.., name], region: Some(region), .. } = *self else { return Ok(None) };
        let nodes = tx.list::<Node>(&row::nodes())?;
        let regions = BTreeSet::from_iter(nodes.iter().map(|node| node.spec.region.as_str()));
        if regions.is_empty() || regions.iter().any(|other| bridges.allows(self.region, other)) {
            return Ok(None);
        }
        Ok(Some(format!(
            "`{name}` is unavailable until a broker joins in the region `{region}`; the brokers are in `{}`. If the \
             region is mistyped, delete `{name}` and create it again",
            Vec::from_iter(regions).join("`, `")
        )))
    }

    fn granted(&self, tx: &mut Tx<'_>, bridges: &RegionBridges) -> Result<Option<Granted>, StoreError> {
        let factor = self.factor;
        if factor == 1 {
            return Ok(None);
        }
        let nodes = tx.list::<Node>(&row::nodes())?;
        let in_region = |node: &Node| bridges.allows(self.region, &node.spec.region);
        let brokers = nodes.iter().filter(|node| node.replicates() && in_region(node)).count();
        let (replicas, why) = if !self.durable {
            (1, "in-memory streams are not replicated")
        } else if brokers < factor.min(VOTERS_MAX) as usize {
            (
                brokers.max(1),
                "too few brokers with storage and a peer certificate are registered, so the rest follow when brokers join",
            )
        } else {
            (factor.min(VOTERS_MAX) as usize, "a shard has at most 5")
        };
        Ok(Some(Granted { replicas: u32::try_from(replicas).unwrap_or(factor), why }))
    }
}
