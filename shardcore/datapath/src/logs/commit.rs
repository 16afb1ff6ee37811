//! Decides what is committed, for every kind of log. Scope: values and functions.
//! Invariants: no other code creates a [`Committed`] or reads a log's settled end. Acks, readers and retention follow
//! it.

use felix_logstore::log::Log;
use felix_replica::Replica;
use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::{LogAt, Logs};

/// Everything below `end` is committed, so it may be acknowledged and read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Committed {
    pub end: Offset,
}

/// What a majority of a shard's replicas has committed in one of its logs.
pub(crate) fn committed_by(protocol: &Replica, log: usize) -> Committed {
    Committed { end: protocol.committed(log) }
}

/// What a leader's clients may see: what is committed, and under `leader` consistency what it has released.
pub(crate) fn visible_at(protocol: &Replica, log: usize) -> Committed {
    debug_assert!(
        protocol.visible(log) <= protocol.ends()[log],
        "clients see only what the leader's log has"
    );
    Committed { end: protocol.visible(log) }
}

/// What is committed in an unreplicated log, or in a replicated one whose machine is opening.
pub(crate) fn committed_in(log: &Log) -> Committed {
    Committed { end: log.settled_end() }
}

impl Logs {
    /// What an unreplicated log commits once everything below `end` is as durable as its `fsync` policy requires.
    pub(crate) fn committed_alone(&self, at: LogAt, end: Offset) -> Committed {
        if planted::is(Defect::UnsettledServed) {
            return Committed { end: self.log(at).map_or(end, Log::claimed_end) };
        }
        debug_assert!(
            self.log(at).is_none_or(|log| log.is_replicated() || end <= log.settled_end()),
            "an ack never precedes the durability that `fsync` requires"
        );
        Committed { end }
    }
}
