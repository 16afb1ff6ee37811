//! Identifiers of logs, segments and positions. Scope: values.
//! Invariants: a log never reuses a segment number; a position is assigned only once.
//! Not here: paths (`names`).

use std::fmt;

use felix_wire::id::Incarnation;

/// Identifies a log: a shard of one incarnation of a stream. `name` is a hash, so that no client-supplied text appears
/// in paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardKey {
    pub name: u128,
    pub incarnation: Incarnation,
}

impl fmt::Display for ShardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}-{:016x}", self.name, self.incarnation.0)
    }
}

/// The number of a segment in its log, rising from 1. Never reused, even after a truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentSeq(pub u64);

/// The period of a log's history in which bytes were written. It rises at every open, move and truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lineage(pub u64);

/// Counts the processes that have used a volume, in rising order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Run(pub u64);

/// Number of a commit round of one core in one run, from 1, without gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoundNumber(pub u64);

/// A byte position in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    pub segment: SegmentSeq,
    pub byte: u64,
}

/// What "acknowledged" means for a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Fsync {
    /// Durable.
    #[default]
    OnCommit,
    /// Written; durable within the engine's interval.
    Periodic,
    /// Written; durable only when the engine syncs for another reason.
    None,
}

impl Fsync {
    pub(crate) fn code(self) -> u8 {
        match self {
            Fsync::OnCommit => 0,
            Fsync::Periodic => 1,
            Fsync::None => 2,
        }
    }

    pub(crate) fn from_code(code: u8) -> Option<Fsync> {
        match code {
            0 => Some(Fsync::OnCommit),
            1 => Some(Fsync::Periodic),
            2 => Some(Fsync::None),
            _ => None,
        }
    }
}
