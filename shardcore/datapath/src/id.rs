//! Identifiers and tokens that every layer of the broker shares. Scope: values.

use felix_wire::id::{CoreId, Offset, ShardIndex};

pub use crate::projection::id::SubToken;

/// The offset in the ack of a split batch whose parts are not consecutive. Kafka clients get it as -1, which means "unknown".
pub(crate) const NO_OFFSET: Offset = Offset(u64::MAX);

/// The kind of object that a route refers to. A stream and a cache may have the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Resource {
    Stream,
    Cache,
}

/// What a log of a shard is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LogRole {
    /// The records of a stream.
    Records,
    /// The changes of a cache.
    Cache,
    /// The adds to a cache's counters.
    Counters,
    /// The changes of the consumer groups of a stream's shard.
    Groups,
}

impl LogRole {
    /// The logs of one durable shard.
    pub fn of(resource: Resource) -> &'static [LogRole] {
        match resource {
            Resource::Stream => &[LogRole::Records, LogRole::Groups],
            Resource::Cache => &[LogRole::Cache, LogRole::Counters],
        }
    }

    pub(crate) fn word(self) -> &'static str {
        match self {
            LogRole::Records => "stream",
            LogRole::Cache => "cache",
            LogRole::Counters => "counters",
            LogRole::Groups => "groups",
        }
    }

    /// Whether the shard cannot be served without this log.
    pub fn is_vital(self) -> bool {
        self != LogRole::Groups
    }
}

/// One incarnation of a stream or cache on this node. Unique within the process and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StreamUid(pub u64);

/// One shard of one incarnation of a stream or cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ShardId {
    pub stream: StreamUid,
    pub shard: ShardIndex,
}

/// Names a publish at its sender; meaningless to the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct JobToken(pub u64);

/// Names a request at its sender; meaningless to the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestToken(pub u64);

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Requester {
    pub core: CoreId,
    pub token: RequestToken,
}

/// The reader of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Recipient {
    pub core: CoreId,
    pub token: SubToken,
}
