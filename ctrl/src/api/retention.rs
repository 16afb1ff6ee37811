//! Works out the retention that brokers enforce on a stream, from the defaults they reported at registration.

use std::collections::BTreeMap;

use felix_wire::control::{Assignment, Node, ResourceKind, Retention, Stream, StreamView};

use crate::ledger::Ledger;
use crate::redundancy::Redundancy;
use crate::row;
use crate::store::StoreError;

pub struct BrokerDefaults<'a> {
    ledger: &'a Ledger,
    by_node: BTreeMap<String, Option<Retention>>,
}

impl BrokerDefaults<'_> {
    pub fn read(ledger: &Ledger) -> Result<BrokerDefaults<'_>, StoreError> {
        let mut by_node = BTreeMap::new();
        for node in ledger.list::<Node>(&row::nodes())? {
            let defaults = ledger.get(row::node_retention(&node.node_id))?;
            by_node.insert(node.node_id, defaults);
        }
        Ok(BrokerDefaults { ledger, by_node })
    }

    pub fn view(&self, stream: Stream) -> Result<StreamView, StoreError> {
        let mut defaults: Vec<_> = self.by_node.values().copied().collect();
        defaults.dedup();
        // Placement matters only when the brokers disagree.
        if defaults.len() > 1 {
            let shards = row::assignments_of(
                &stream.tenant_id,
                &stream.namespace,
                ResourceKind::Stream,
                &stream.stream,
            );
            let shards = self.ledger.list::<Assignment>(&shards)?;
            defaults =
                shards.iter().map(|shard| self.by_node.get(&shard.leader).copied().flatten()).collect();
        }
        let mut view = StreamView::new(stream, &defaults);
        view.copies = Redundancy::from(&view.stream).copies(self.ledger)?;
        Ok(view)
    }
}
