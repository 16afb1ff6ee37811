//! What a log keeps when it is one replica of several. Scope: part of [`Log`].
//! Owns: the replica state, and the batches that the leader has not shipped yet.
//! Invariants: a shipped batch never grows, so all replicas have the same boundaries; the log appends nothing by itself.
//! Not here: making the state durable (`engine::changes`).

use felix_runtime::planted::{self, Defect};
use felix_wire::id::Offset;

use super::pieces::{Pending, Waiting};
use super::{AppendMeta, Claim, Log};
use crate::commit::ReplicaState;
use crate::id::Fsync;
use crate::record::Batch;

#[derive(Debug)]
pub(super) struct Replication {
    pub state: ReplicaState,
    /// The batches below this offset were shipped, or came from another replica.
    shipped: Offset,
    /// The batches from `shipped` on that were already submitted to the disk.
    submitted: Vec<Batch>,
}

impl Replication {
    pub(crate) fn new(state: ReplicaState, end: Offset) -> Box<Replication> {
        Box::new(Replication { state, shipped: end, submitted: Vec::new() })
    }

    pub(crate) fn keep_unshipped(&mut self, batches: &[Batch]) {
        let has_grown = |batch: &Batch| batch.head().base < self.shipped && self.shipped < batch.head().end();
        debug_assert!(
            !batches.iter().any(has_grown) || planted::is(Defect::OpenBatchShipped),
            "a shipped batch never grows"
        );
        self.submitted.extend(batches.iter().filter(|batch| batch.head().base >= self.shipped).cloned());
    }
}

impl Log {
    /// Whether the log belongs to a replica. It may then hold uncommitted records, and must not be served on its own.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.replication.is_some()
    }

    /// The stored state of a replicated log.
    #[must_use]
    pub fn replica(&self) -> Option<ReplicaState> {
        self.replication.as_ref().map(|replication| replication.state)
    }

    /// Whether the log itself keeps offsets from being reused after a power loss. For a replica, the leader does.
    pub(super) fn has_ceiling(&self) -> bool {
        self.config.policy != Fsync::OnCommit && !self.is_replicated()
    }

    /// Whether everything in it is durable, and no offsets are waiting to be skipped. Only then can a used log become
    /// replicated.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.claimed == self.durable_end() && self.skip_to.is_none()
    }

    /// Makes the log replicated, if it is unused or at rest. Returns whether it is replicated now.
    pub(crate) fn replicate(&mut self) -> bool {
        if !self.is_replicated() && (self.claimed == Offset(0) || self.is_at_rest()) {
            (self.skip_to, self.skip_floor, self.ceiling) = (None, Offset(0), Offset(0));
            self.replication = Some(Replication::new(ReplicaState::default(), self.claimed));
        }
        self.is_replicated()
    }

    pub(crate) fn update_replica(&mut self, state: ReplicaState) {
        if let Some(replication) = &mut self.replication {
            replication.state = replication.state.merge(state);
        }
    }

    /// Appends another replica's batch under this log's epoch and lineage.
    pub(crate) fn append_copy(&mut self, claim: Claim, batch: Batch) -> Batch {
        let head = batch.head();
        assert_eq!(claim.base(), head.base, "a copy keeps its offsets");
        if let Some(replication) = &mut self.replication {
            replication.shipped = head.end();
        }
        let meta = AppendMeta {
            generation: head.generation,
            timestamp_ms: head.timestamp_ms,
            producer: head.producer,
            annotated: head.annotated,
        };
        self.append_batch(claim, meta, batch)
    }

    pub(crate) fn has_unshipped(&self) -> bool {
        self.replication.as_ref().is_some_and(|replication| replication.shipped < self.appended)
    }

    /// Closes and returns the batches that were not shipped yet.
    pub(crate) fn take_unshipped(&mut self) -> Vec<Batch> {
        let Some(replication) = &mut self.replication else { return Vec::new() };
        let shipped = std::mem::replace(&mut replication.shipped, self.appended);
        let mut batches = std::mem::take(&mut replication.submitted);
        let first = self.pending.partition_point(|pending| pending.batch.end() <= shipped);
        if planted::is(Defect::OpenBatchShipped) {
            batches.extend(self.pending.range(first..).map(|pending| pending.batch.clone().finish()));
            return batches;
        }
        for pending in self.pending.split_off(first) {
            let batch = pending.batch.finish();
            batches.push(batch.clone());
            self.pending.push_back(Pending { batch: Waiting::Whole(batch), ..pending });
        }
        batches
    }
}
