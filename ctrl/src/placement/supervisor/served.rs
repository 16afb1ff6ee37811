//! Whether clients can use a new or changed stream or cache through any broker. Pure.

use std::time::Duration;

use felix_control::{ResourceKind, RoutesReport, ShardRef};

use super::{Broker, ShardState, Supervisor};

impl Supervisor {
    /// Takes a report, unless it is from a process that has been replaced.
    pub(crate) fn report_routes(&mut self, node_id: &str, report: RoutesReport) {
        if let Some(broker) =
            self.brokers.get_mut(node_id).filter(|broker| broker.process() == Some(report.process))
        {
            broker.routes = Some(report);
        }
    }

    pub(crate) fn is_serving(&self, shard: ShardRef, now: Duration) -> bool {
        self.condition(shard, now).is_some_and(|condition| condition.state == ShardState::Serving)
    }

    /// Whether every running broker routes by the assignment changes below `next_seq`.
    pub(crate) fn is_routed(&self, next_seq: u64, now: Duration) -> bool {
        self.have_all_reported(now, |report| report.next_seq >= next_seq)
    }

    /// Whether every running broker applies the changes to streams or caches below `next_seq`.
    pub(crate) fn is_applied(&self, kind: ResourceKind, next_seq: u64, now: Duration) -> bool {
        self.have_all_reported(now, |report| {
            let applied = match kind {
                ResourceKind::Stream => report.streams_next_seq,
                ResourceKind::Cache => report.caches_next_seq,
            };
            applied.is_some_and(|applied| applied >= next_seq)
        })
    }

    fn have_all_reported(&self, now: Duration, is_enough: impl Fn(RoutesReport) -> bool) -> bool {
        let is_awaited =
            |broker: &&Broker| self.is_up(&broker.node.node_id, now) && broker.process().is_some();
        self.brokers.values().filter(is_awaited).all(|broker| {
            broker.routes.is_some_and(|report| Some(report.process) == broker.process() && is_enough(report))
        })
    }
}
