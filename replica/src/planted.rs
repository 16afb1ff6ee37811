//! Defects that tests plant to prove that the model finds them. Other builds compile them out.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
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
}

#[cfg(test)]
thread_local! {
    pub static PLANTED: std::cell::Cell<Option<Defect>> = const { std::cell::Cell::new(None) };
}

impl Defect {
    #[cfg(test)]
    pub fn planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    #[cfg(not(test))]
    pub const fn planted(self) -> bool {
        false
    }
}
