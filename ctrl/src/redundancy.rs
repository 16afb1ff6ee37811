//! Compares the replicas that a stream or cache asks for with those that it gets.

use felix_wire::control::{Assignment, Cache, Consistency, Node, ResourceKind, Stream};

use crate::features::Replication;
use crate::ledger::{Ledger, Tx};
use crate::limits::VOTERS_MAX;
use crate::row;
use crate::store::{StoreError, Want};

/// The settings of a stream or cache that decide how it is replicated.
#[derive(Clone, Copy, Debug)]
pub struct Redundancy<'a> {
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
            region: None,
            durable: true,
            consistency: cache.consistency,
            factor: cache.replication_factor,
        }
    }
}

impl Redundancy<'_> {
    /// Whether new shards are replicated if there are brokers for it.
    pub fn wants_quorum(&self) -> bool {
        self.factor > 1 && self.durable && self.consistency == Consistency::Quorum
    }

    /// Explains why there are, or will be, fewer replicas than requested, or too few to survive a failure.
    pub fn warning(&self, tx: &mut Tx<'_>) -> Result<Option<String>, StoreError> {
        let Redundancy { path: [.., name], factor, .. } = *self;
        Ok(match self.granted(tx)? {
            Some(Granted { replicas, why }) if replicas < factor => Some(format!(
                "`{name}` gets {replicas} of {factor} replicas, and more cannot be added later: {why}"
            )),
            Some(Granted { replicas: 2, .. }) => Some(format!(
                "`{name}` gets 2 replicas, so its shards are unavailable while either is down; a quorum needs 3 to \
                 survive a failure"
            )),
            _ => None,
        })
    }

    /// The replicas that a shard has or will get, if more than one was requested.
    pub fn copies(&self, ledger: &Ledger) -> Result<Option<u32>, StoreError> {
        Ok(ledger.view(|tx| self.granted(tx))?.map(|granted| granted.replicas))
    }

    fn granted(&self, tx: &mut Tx<'_>) -> Result<Option<Granted>, StoreError> {
        let Redundancy { path: [tenant, namespace, name], factor, .. } = *self;
        if factor == 1 {
            return Ok(None);
        }
        let nodes = tx.list::<Node>(&row::nodes())?;
        let in_region = |node: &Node| self.region.is_none_or(|region| region == node.spec.region);
        let brokers = nodes.iter().filter(|(_, node)| node.replicates() && in_region(node)).count();
        let (expected, mut why) = if !self.durable {
            (1, "in-memory streams are not replicated")
        } else if self.consistency != Consistency::Quorum {
            (1, "replication needs `quorum` consistency at creation")
        } else if brokers > 1 && !Replication::read(tx)?.is_usable() {
            (1, "replication is not enabled; see `felix cluster upgrade`")
        } else if brokers < factor.min(VOTERS_MAX) as usize {
            (brokers.max(1), "too few brokers with storage and a peer certificate are registered")
        } else {
            (factor.min(VOTERS_MAX) as usize, "a shard has at most 5")
        };
        let first = tx.keys(Want::under(&row::assignments_of(tenant, namespace, self.kind, name), 1))?.pop();
        let placed: Option<Assignment> = first.map(|key| tx.get(&key)).transpose()?.flatten();
        let replicas = placed.map_or(expected, |row| row.members().count());
        if replicas != expected {
            why = "the count was fixed at creation";
        }
        Ok(Some(Granted { replicas: u32::try_from(replicas).unwrap_or(factor), why }))
    }
}
