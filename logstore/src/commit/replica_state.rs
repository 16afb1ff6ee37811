//! What a replicated log stores besides its batches. Scope: values.
//! Invariants: every mark of a replicated log carries its state, so a cut or a new start changes both atomically.
//! Not here: what the fields mean to the replication protocol (`felix_replica`).
//!
//! A deletion mark has no state. The highest lineage wins, then the highest revision.
//!
//! ```text
//! byte  size  field
//!    0     8  revision
//!    8     8  replica id
//!   16     8  ballot: term
//!   24     8  ballot: id of the leader's process
//!   32     8  commit offset; may lag
//!   40     8  ceiling: the replica acknowledged only lower offsets
//!   48     8  term of the record before the start offset
//!   56     1  1 once the replica id is set
//!   57     1  1 if intact
//!   58     1  1 if damaged
//! ```
//!
//! Until they are compacted, all replicas store the same batches, with the term as their generation. Epochs, lineages,
//! durable ends and segment boundaries are local. The ceilings in marks and segment headers are unused, because only a
//! leader skips offsets. A truncation mark with segment 0 empties the log and sets its start. At startup, a binary search
//! over the batches finds where each term ends.
//!
//! Each of a shard's two logs has its own state, written after both logs are synced. The replica has the higher of the two
//! ballots, and is intact only if both logs are.
//!
//! | Event | Result |
//! |---|---|
//! | Reboot, remount or copy without a graceful shutdown, unless `fsync` is `on_commit` | Not intact until it has caught up |
//! | A write or sync fails while settled records are unsynced | The same, after a restart |
//! | A round of the last run is missing after a crash | Not intact until it has caught up |
//! | The two logs have different ids, or one is new | A new replica id, which is not a voter |
//! | Catch-up or startup reads a damaged batch, or the log is repaired | Marked damaged, and rebuilt under a new salt. A sole voter instead starts a new term, which clears the mark |
//! | A log has records but no replica state | It becomes a replica only if its assignment has a `first_term`; batches of lower generations count as term 0 |
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use felix_wire::id::{Generation, Offset};

use crate::field::{Fields, Writer};

/// Bytes of an encoded state.
pub(crate) const REPLICA_STATE_BYTES: usize = 64;

/// The part of the state that the replication protocol sets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VoterState {
    /// The id of the replica, or `None` while it is being created.
    pub id: Option<u64>,
    /// The ballot: a term and the id of its leader's process.
    pub term: Generation,
    pub process: u64,
    /// Cleared when settled writes may have been lost.
    pub intact: bool,
    pub committed: Offset,
    pub ceiling: Offset,
}

/// The persistent state of a replicated log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplicaState {
    /// Orders the states of one lineage.
    pub revision: u64,
    pub voter: VoterState,
    /// The term of the batch before the start of the log.
    pub start_term: Generation,
    /// Records were found damaged, or the log was repaired. It is cleared when the replica is intact again, which only
    /// a shard's sole voter can become.
    pub damaged: bool,
}

impl ReplicaState {
    /// Combines two states of one lineage. The start only moves forward, so its term does too.
    pub(crate) fn merge(self, other: ReplicaState) -> ReplicaState {
        let newer = if other.revision > self.revision { other } else { self };
        ReplicaState { start_term: self.start_term.max(other.start_term), ..newer }
    }

    /// The state after a possible loss of settled writes.
    pub(crate) fn not_intact(self) -> ReplicaState {
        ReplicaState { voter: VoterState { intact: false, ..self.voter }, ..self }
    }

    /// The state after a certain loss of records.
    pub(crate) fn with_damage(self) -> ReplicaState {
        ReplicaState { damaged: true, ..self.not_intact() }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        Writer::new(out)
            .u64(self.revision)
            .u64(self.voter.id.unwrap_or(0))
            .u64(self.voter.term.0)
            .u64(self.voter.process)
            .u64(self.voter.committed.0)
            .u64(self.voter.ceiling.0)
            .u64(self.start_term.0)
            .u8(self.voter.id.is_some().into())
            .u8(self.voter.intact.into())
            .u8(self.damaged.into())
            .zeros(5);
    }

    pub(super) fn decode(fields: &mut Fields<'_>) -> Option<ReplicaState> {
        let (revision, id) = (fields.u64()?, fields.u64()?);
        let (term, process) = (Generation(fields.u64()?), fields.u64()?);
        let (committed, ceiling) = (Offset(fields.u64()?), Offset(fields.u64()?));
        let start_term = Generation(fields.u64()?);
        let (has_id, intact, damaged) = (fields.u8()? != 0, fields.u8()? != 0, fields.u8()? != 0);
        fields.bytes(5)?;
        let voter = VoterState { id: has_id.then_some(id), term, process, intact, committed, ceiling };
        Some(ReplicaState { revision, voter, start_term, damaged })
    }
}
