//! Defects that tests plant to check that the simulator finds them. Scope: per thread; compiled only with the `sim`
//! feature.
//! Owns: which defect is planted on this thread. Invariants: without `plant` none is; at most one is.
//! Not here: what finds them (`felix-sim`).

/// A plausible bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// Commit rounds are acked when they are written, not when they are synced.
    AckBeforeSync,
    /// A segment counts as durable after a spill without a sync.
    SpillNotSynced,
    /// A slot is reused without a sync of the segments that it spilled to while it was open.
    EarlySpillNotSynced,
    /// A slot whose syncs were postponed is reused without them.
    PostponedSyncSkipped,
    /// A failed write, of a round or directly to a segment, counts as successful.
    FailedWriteIgnored,
    /// Recovery does not look at the last round.
    LastRoundDropped,
    /// After a power loss, offsets continue where the records end, even if higher offsets had been seen.
    CeilingIgnored,
    /// Producer state is not rebuilt from the log after a restart.
    ProducersForgotten,
    /// Claimed records are served and acked before they are settled.
    UnsettledServed,
    /// A recreated stream gets the log of the earlier stream with the same name.
    NamesakeLog,
    /// Gaps in the offsets are skipped without a notice.
    GapUnreported,
    /// Cache, counter and group requests get their response while the change is still being written to the log.
    ReplyBeforeSettled,
    /// Replay of a cache's log ignores deletes.
    DeleteForgotten,
    /// Cache values replayed from the log never expire.
    TtlForgotten,
    /// A retried idempotent add is applied twice.
    AddCountedTwice,
    /// Replay of a counter log ignores deduplication ids.
    AddIdsForgotten,
    /// Replay of a stream's log ignores deduplication ids.
    RecordIdsForgotten,
    /// Replay of a cache log ignores the tags that identify retried writes.
    WriteTagsForgotten,
    /// Replay of a group log ignores acks.
    AckForgotten,
    /// A delivered record is not claimed.
    ClaimNotHeld,
    /// A new leader delivers records without waiting for the workers that hold them.
    NoGrace,
    /// An ordered group does not restore the keys of reasserted claims.
    KeyForgotten,
    /// Replay of a group log ignores the due times of nacks.
    DelayForgotten,
    /// Groups ignore the delay headers of records.
    DeliverAtIgnored,
    /// A worker's crash dead-letters every record that was on its last attempt.
    NeighbourBlamed,
    /// A watch that falls behind resumes one change too late.
    WatchGap,
    /// A watch begins without some of the current values.
    ValueNotListed,
    /// Replay of a group log ignores seeks.
    SeekForgotten,
    /// Only the first change of a commit is applied.
    CommitHalf,
    /// A step of the wall clock counts as elapsed time.
    ClockStepTrusted,
    /// A replicated write is committed when its leader has settled it.
    LeaderCommitsAlone,
    /// A leader answers reads without confirming that it still leads.
    ReadNotConfirmed,
    /// A replica stays intact after it lost unsynced writes.
    PowerLossIgnored,
    /// A batch keeps growing after it was sent to followers.
    OpenBatchShipped,
    /// A replica is deleted because the assignments do not name it.
    UnassignedDeleted,
    /// A forward that waited for its owner is overtaken by later ones.
    ForwardReordered,
    /// The receiver of a link keeps a slot's offsets when the slot gets another session.
    LinkSlotNotReset,
    /// An in-memory shard that moves drops the records that it held for a lagging subscription.
    HeldRecordsDropped,
    /// A poll claims records before a majority has confirmed the leader, so they use up attempts undelivered.
    PollNotConfirmed,
    /// A failed log reports a boundary, although recovery may find more records.
    FailedLogBoundary,
    /// A log leaves a volume that has not recorded the move.
    MoveNotRecorded,
    /// A new shard accepts records before the older ones have reported their boundaries.
    NewShardOpensEarly,
    /// A shard reports its boundary while older records are still uncommitted.
    BoundaryBeforeCommit,
    /// A shard refuses an outdated shard count without checking whether it has stored an earlier attempt.
    RetryRefusedUnchecked,
    /// The originals of a compacted segment are removed before its name is durable.
    CompactedNameNotSynced,
    /// Compaction drops the headers of batches that producers may retry.
    CompactionForgetsProducers,
    /// Records that are not committed supersede others.
    UncommittedCompacted,
    /// A replica removes tombstones without regard to the others.
    TombstonesPurgedAlone,
    /// A repair puts a gap in place of damaged records that another replica has.
    RepairDropsRecords,
    /// A replica reports its logs as verified without reading them.
    VerifiedUnread,
    /// A bundle ack lists only the last success of its turn.
    BundleAckLost,
    /// A bundled batch is stored although it was routed by an outdated shard count.
    BundleWidthIgnored,
    /// A filter whose frame is complete passes over the rest of the batch that it was scanning.
    MatchPassedOver,
}

impl Defect {
    /// The defects that show on a single broker.
    pub const ALL: [Defect; 20] = [
        Defect::AckBeforeSync,
        Defect::SpillNotSynced,
        Defect::FailedWriteIgnored,
        Defect::LastRoundDropped,
        Defect::CeilingIgnored,
        Defect::ProducersForgotten,
        Defect::UnsettledServed,
        Defect::NamesakeLog,
        Defect::GapUnreported,
        Defect::ReplyBeforeSettled,
        Defect::DeleteForgotten,
        Defect::TtlForgotten,
        Defect::AddCountedTwice,
        Defect::AckForgotten,
        Defect::ClaimNotHeld,
        Defect::WatchGap,
        Defect::ValueNotListed,
        Defect::SeekForgotten,
        Defect::CommitHalf,
        Defect::ClockStepTrusted,
    ];

    /// The defects that show only in a cluster.
    pub const CLUSTER: [Defect; 7] = [
        Defect::UnassignedDeleted,
        Defect::LeaderCommitsAlone,
        Defect::ReadNotConfirmed,
        Defect::PowerLossIgnored,
        Defect::OpenBatchShipped,
        Defect::ForwardReordered,
        Defect::LinkSlotNotReset,
    ];

    /// Bugs that once lost or reordered records, and that few random plans reach.
    pub const REGRESSIONS: [Defect; 3] =
        [Defect::HeldRecordsDropped, Defect::PollNotConfirmed, Defect::FailedLogBoundary];

    /// The defects that show only when clients repeat writes.
    pub const REPEATS: [Defect; 3] =
        [Defect::AddIdsForgotten, Defect::RecordIdsForgotten, Defect::WriteTagsForgotten];

    /// The defects that show only while a stream gains shards.
    pub const GROWTH: [Defect; 3] =
        [Defect::NewShardOpensEarly, Defect::BoundaryBeforeCommit, Defect::RetryRefusedUnchecked];

    /// The defects that show only when clients send bundles.
    pub const BUNDLES: [Defect; 2] = [Defect::BundleAckLost, Defect::BundleWidthIgnored];

    /// The defects that only a work queue reveals.
    pub const QUEUES: [Defect; 5] = [
        Defect::NoGrace,
        Defect::KeyForgotten,
        Defect::DelayForgotten,
        Defect::DeliverAtIgnored,
        Defect::NeighbourBlamed,
    ];

    /// The defects that only a compacted stream reveals.
    pub const COMPACTION: [Defect; 4] = [
        Defect::CompactedNameNotSynced,
        Defect::CompactionForgetsProducers,
        Defect::UncommittedCompacted,
        Defect::TombstonesPurgedAlone,
    ];
}

#[cfg(any(test, feature = "sim"))]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Defect>> = const { std::cell::Cell::new(None) };
}

/// Plants a defect on this thread, or none.
#[cfg(any(test, feature = "sim"))]
pub fn plant(defect: Option<Defect>) {
    PLANTED.set(defect);
}

/// Whether that defect is planted.
#[cfg(any(test, feature = "sim"))]
#[must_use]
pub fn is(defect: Defect) -> bool {
    PLANTED.get() == Some(defect)
}

/// Whether that defect is planted: never in this build.
#[cfg(not(any(test, feature = "sim")))]
#[inline]
#[must_use]
pub const fn is(_defect: Defect) -> bool {
    false
}
