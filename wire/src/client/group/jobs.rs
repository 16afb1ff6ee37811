//! Requests about single records of a group: why dead letters failed, and cancelling. They are part of the `group_details`
//! extension; a broker that lacks them responds without `jobs`.

use serde::{Deserialize, Serialize};

use crate::id::Offset;

/// Longer failure reasons are cut.
pub const REASON_LEN_MAX: usize = 512;
/// The most dead letters in one response. They fit an extension's body even if every byte of their reasons is escaped.
pub const DEAD_LETTERS_PAGE_MAX: usize = 500;

/// Both requests need permission to consume or to manage the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobsRequest {
    /// Lists the dead letters from an offset on, lowest first.
    DeadLetters { from: Offset, limit: usize },
    /// Finishes an unclaimed record without delivering it.
    Cancel {
        offset: Offset,
        /// If the shard lacks the group, respond with `missing` instead of creating it.
        #[serde(default)]
        if_exists: bool,
    },
}

/// The response to a [`JobsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobsResponse {
    DeadLetters(Vec<ListedDeadLetter>),
    Cancel(CancelOutcome),
}

/// A dead letter, and its failure if the group has stored that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedDeadLetter {
    pub offset: Offset,
    pub failure: Option<Failure>,
}

/// Why and when a record became a dead letter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Empty if the consumer gave none.
    pub reason: Box<str>,
    /// Milliseconds since 1970.
    pub failed_at_ms: u64,
    /// How often the record was delivered.
    pub attempts: u32,
}

/// What cancelling a record did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CancelOutcome {
    /// The group will not deliver the record.
    Cancelled,
    /// The record was already acknowledged, cancelled, dead-lettered or removed.
    Finished,
    /// A consumer holds the record, so nothing changed.
    Claimed,
}

/// The part of a failure reason that is stored.
#[must_use]
pub fn cut_reason(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(REASON_LEN_MAX)]
}
