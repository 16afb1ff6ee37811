//! What a replica and its host exchange, and what the host must guarantee. Scope: values.

use felix_wire::id::{NodeId, Offset};

use crate::{Ballot, Batch, LOGS, Message, Position, Session};

/// Random for each set of files, so that a wiped broker does not vote in place of the replica that it lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaId(pub u64);

/// What a replica stores besides its logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    pub replica: ReplicaId,
    pub ballot: Ballot,
    /// It has lost nothing that it acknowledged. Recovery must clear this durably if settled writes may be gone.
    pub intact: bool,
    /// May lag.
    pub committed: [Offset; LOGS],
    /// It has never acknowledged an offset at or above these.
    pub ceilings: [Offset; LOGS],
}

impl State {
    /// The state of a replica with empty logs.
    pub fn new(replica: ReplicaId) -> State {
        let zero = [Offset(0); LOGS];
        State { replica, ballot: Ballot::default(), intact: true, committed: zero, ceilings: zero }
    }
}

/// A command or an event for the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Messages must arrive in order. If any may be lost, the host calls `link_failed`.
    Send {
        to: NodeId,
        message: Message,
    },
    Disk(DiskOp),
    /// The host responds with `page_read`.
    Read(Read),
    /// Everything below `end` is committed, and readable from the local log.
    Committed {
        log: usize,
        end: Offset,
    },
    /// The leader may acknowledge and deliver everything below `end` under its lease, although it is not committed.
    Released {
        log: usize,
        end: Offset,
    },
    /// Replies that waited for this round of `confirm`, or an earlier one, may be sent.
    Confirmed {
        round: u64,
    },
    /// This replica leads, and may serve once its projections have applied what is committed.
    Serving,
    /// It may no longer serve. Uncommitted writes have an unknown outcome, and unconfirmed reads must fail.
    NotServing,
    /// The control plane should appoint another leader.
    Resign,
    /// A majority lost unsynced writes, so committed records may be gone. Their offsets are skipped.
    PowerLost,
    /// The replica takes no further part. Its files must be kept.
    Halted(Halt),
}

/// A change to the replica's files. The host applies changes, and reports their completion, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOp {
    /// The host reports completion with `settled`.
    Append { log: usize, batch: Batch },
    /// Drops everything from `end` on.
    Truncate { log: usize, end: Offset },
    /// Atomically empties the log and moves it to `start`.
    Reset { log: usize, start: Position },
    /// Drops everything before `start`, and remembers its term.
    Trim { log: usize, start: Position },
    /// Makes all earlier changes durable, and then the state. The host reports completion with `synced`.
    Sync(State),
}

/// A request for a page of batches. It must include unsettled ones, or a busy leader's follower would never catch up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    pub log: usize,
    pub from: Offset,
    pub peer: NodeId,
    pub session: Session,
}

/// Why a replica stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    DiskFailed,
    /// A peer's log contradicts a committed record, or its batches do not follow this log.
    Diverged,
}

/// What a replica is doing in its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Following,
    /// It is the appointed leader, and waits for a majority of votes.
    Fencing,
    /// It has the votes, and is fetching or committing what it inherited.
    Recovering,
    Serving,
    /// It has paused its writes, and its successor holds all of them.
    HandingOver,
    /// It is the appointed leader, and asks to be replaced.
    Resigned,
    Halted(Halt),
}

/// A follower's progress as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowerReport {
    pub node: NodeId,
    /// The replica that answered the fence, whether it is a voter or not.
    pub replica: Option<ReplicaId>,
    /// It is intact, receives each batch as the leader appends it, and keeps storing them.
    pub in_sync: bool,
    /// Committed offsets that it has not acknowledged, in both logs. `None` while it is not attached.
    pub lag: Option<u64>,
}
