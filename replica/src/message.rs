//! What the replicas of a shard send each other. Scope: values. Not here: their encoding.

use std::ops::Range;

use bytes::Bytes;
use felix_wire::id::{Generation, Offset};

use crate::{LOGS, Position, Repair, ReplicaId};

/// One leadership: its term, and the random id of the leader's process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ballot {
    pub term: Generation,
    pub process: u64,
}

/// One conversation between a leader and a follower. The leader starts another whenever their link fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    pub ballot: Ballot,
    pub number: u64,
}

/// The unit of replication. All replicas store the same boundaries, until compaction merges committed batches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    pub term: Generation,
    pub offsets: Range<Offset>,
    pub content: Content,
}

impl Batch {
    /// The position after this batch.
    pub fn position(&self) -> Position {
        Position { term: self.term, end: self.offsets.end }
    }
}

/// What a batch holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    Records(Bytes),
    /// Opens a term. Committing it commits everything before it.
    Start,
    /// Covers offsets that lost records may have had.
    Skip,
}

/// A message in either direction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub session: Session,
    pub body: Body,
}

/// The content of a message. `log` is an index below [`LOGS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Starts a session: the follower must reject older ballots from now on.
    Fence,
    Vote(Vote),
    /// The sender holds a newer ballot.
    Revoked,
    /// The follower may copy the leader's logs, which end here.
    Attach([Offset; LOGS]),
    Status(Status),
    Ack(Ack),
    /// Requests the batches that follow a log whose terms, from its commit offset on, end at `terms`.
    Fetch {
        log: usize,
        terms: Vec<Position>,
    },
    /// Answers a fetch: the logs differ from `end` on.
    Truncate {
        log: usize,
        end: Offset,
    },
    /// Answers a fetch: the source has nothing before `start`.
    Reset {
        log: usize,
        start: Position,
    },
    /// Answers a fetch. After the `last` page, a leader sends new batches without another fetch.
    Page {
        log: usize,
        batches: Vec<Batch>,
        last: bool,
    },
    Append {
        log: usize,
        batch: Batch,
    },
    /// The sender cannot keep up with new batches, so the follower goes back to fetching.
    Lagging {
        log: usize,
    },
    /// The follower has left this session, or has none, and waits for a fence.
    Detached,
    /// From a follower, the offset up to which its first log is compacted; from the leader, the lowest of any member.
    /// Only replicas of compacted streams send it, and older brokers hold none of those.
    Cleaned(Offset),
    /// Between any two members. The host handles it, because a replica that is not open yet takes part too.
    Repair {
        log: usize,
        repair: Repair,
    },
}

/// The reply to a fence. Everything in it is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    pub replica: ReplicaId,
    pub intact: bool,
    pub starts: [Position; LOGS],
    pub ends: [Position; LOGS],
    pub ceilings: [Offset; LOGS],
    /// The latest [`Status::time_ms`] that it has seen. This alone is not durable.
    pub time_ms: u64,
}

/// The leader's state, sent when it changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The latest round of leadership confirmation.
    pub round: u64,
    /// The leader's clock at that round, so that its successor's does not start earlier.
    pub time_ms: u64,
    pub logs: [LogStatus; LOGS],
}

/// The leader's state of one log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStatus {
    pub start: Offset,
    pub committed: Offset,
    /// Followers sync up to here whatever their `fsync` policy, and do so before they adopt `start`.
    pub barrier: Offset,
}

/// A follower's progress, sent when it changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ack {
    pub intact: bool,
    pub round: u64,
    pub logs: [LogAck; LOGS],
}

/// How much of the leader's log a replica holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogAck {
    /// Its durable start.
    pub start: Offset,
    pub stored: Offset,
    pub synced: Offset,
    /// Its durable ceiling.
    pub ceiling: Offset,
}

impl Body {
    /// The log that the message is about, if it is about one.
    pub(crate) fn log(&self) -> Option<usize> {
        match self {
            Body::Fetch { log, .. }
            | Body::Truncate { log, .. }
            | Body::Reset { log, .. }
            | Body::Page { log, .. }
            | Body::Lagging { log }
            | Body::Repair { log, .. }
            | Body::Append { log, .. } => Some(*log),
            _ => None,
        }
    }
}
