//! Quorum replication of one shard, as a sans-io state machine.
//!
//! A [`Replica`] takes assignments, peer messages and disk completions, and emits [`Output`]s for its host to carry out.
//! `docs/internals/replication.md` in the repository explains the protocol.

#![warn(unreachable_pub)]

mod assignment;
mod codec;
mod copy;
mod follower;
mod handover;
mod history;
mod host;
mod leader;
mod lease;
mod message;
#[cfg(test)]
mod model;
mod peer;
mod planted;
mod promotion;
mod repair;
mod replica;
mod storage;

pub use assignment::{Assignment, Member, Takeover, Voter};
pub use history::{History, Position, Span};
pub use host::{DiskOp, FollowerReport, Halt, Output, Phase, Read, ReplicaId, State};
pub use message::{Ack, Ballot, Batch, Body, Content, LogAck, LogStatus, Message, Session, Status, Vote};
pub use repair::{Repair, Search, SearchStep};
pub use replica::Replica;

/// Logs per shard: records and groups, or values and counters. They share a leader, but commit separately.
pub const LOGS: usize = 2;
