//! Defects that tests plant to prove that the model finds them. Other builds compile them out.

macro_rules! defects {
    ($($name:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[cfg_attr(not(test), expect(dead_code, reason = "only the model plants some of them"))]
        pub(crate) enum Defect { $($name,)* }

        #[cfg(test)]
        pub(crate) const DEFECTS: &[Defect] = &[$(Defect::$name,)*];
    };
}

defects! {
    VoteBeforeSync,
    RestartInSameTerm,
    LearnerCounted,
    DamagedVoterCounted,
    InheritedCommittedByCount,
    NoTruncation,
    TruncationToCommit,
    AckBeforeSettled,
    LeaderNotInMajority,
    ServingBeforeCommit,
    LongestLogIsBest,
    StaleConfirm,
    OldBallotAccepted,
    UncommittedApplied,
    TrimAboveCommit,
    TrimWithoutBarrier,
    RecoveryWithoutAllVoters,
    NoSkipAfterLoss,
    IntactBeforeCatchUp,
    TermNotSynced,
    TermSharedWithClone,
    HaltedKeepsLeading,
    OldSessionConfirmed,
    OldVotersIgnored,
    ChangeWithoutBarrier,
    LeaseWithoutMajority,
    LeaseOnlyAtAdmission,
    NoSkipAfterLease,
    HandoverWithoutReply,
    QueueOutlivesLink,
    // These three are mistakes of the model's control plane.
    ConcurrentChanges,
    RollbackKeepsId,
    RestoredVotersTrusted,
}

#[cfg(test)]
thread_local! {
    /// Per thread, so that tests can run in parallel and the state machine needs no test-only field.
    pub static PLANTED: std::cell::Cell<Option<Defect>> = const { std::cell::Cell::new(None) };
}

impl Defect {
    /// A planted defect breaks invariants on purpose, and the model must find it by its effects.
    #[cfg(test)]
    pub(crate) fn any_planted() -> bool {
        PLANTED.get().is_some()
    }

    #[cfg(not(test))]
    pub(crate) const fn any_planted() -> bool {
        false
    }

    #[cfg(test)]
    pub(crate) fn planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(crate) const fn planted(self) -> bool {
        false
    }
}
