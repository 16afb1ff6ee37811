//! Works out the retention that brokers enforce on a stream, from the defaults they reported at registration.

use std::collections::BTreeMap;

use felix_control::{Assignment, Node, ResourceKind, Retention, Stream, StreamView};

use crate::catalog::recovery::Hold;
use crate::catalog::redundancy::Redundancy;
use crate::clock;
use crate::process::plane::ControlPlane;
use crate::store::{StoreError, row};

pub(crate) struct BrokerDefaults<'a> {
    plane: &'a ControlPlane,
    by_node: BTreeMap<String, Option<Retention>>,
    hold: Option<Hold>,
}

impl BrokerDefaults<'_> {
    pub(crate) fn read(plane: &ControlPlane) -> Result<BrokerDefaults<'_>, StoreError> {
        let mut by_node = BTreeMap::new();
        for node in plane.ledger.list::<Node>(&row::nodes())? {
            let defaults = plane.ledger.get(row::node_retention(&node.node_id))?;
            by_node.insert(node.node_id, defaults);
        }
        Ok(BrokerDefaults { plane, by_node, hold: plane.ledger.view(Hold::read)? })
    }

    pub(crate) fn view(&self, stream: Stream) -> Result<StreamView, StoreError> {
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
            let shards = self.plane.ledger.list::<Assignment>(&shards)?;
            defaults =
                shards.iter().map(|shard| self.by_node.get(&shard.leader).copied().flatten()).collect();
        }
        let mut view = StreamView::new(stream, &defaults);
        if self.hold.as_ref().is_some_and(|hold| hold.covers(&view.stream)) {
            view.effective_retention = view.effective_retention.map(|_| Retention::default());
        }
        view.copies = Redundancy::from(&view.stream).copies(&self.plane.ledger)?;
        self.plane.tiers().describe(&mut view, clock::since_boot());
        Ok(view)
    }
}
