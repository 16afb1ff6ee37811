//! The state of each record in a group, which backups and bridges copy. It is part of the `group_details` extension; a broker
//! that lacks it ignores the request, and responds without `progress`.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The most entries of each list in an import. An exported page has up to three times as many.
pub const ENTRIES_MAX: usize = 4_096;

/// Both requests need permission to manage the group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgressRequest {
    /// Returns the page that begins at this offset.
    Export { from: u64 },
    /// Gives the listed records their state, cancels all claims, and returns an empty page. Dead letters stay dead, even if
    /// they are listed as acknowledged.
    Import(Progress),
}

/// The records that a group has worked on, lowest first. All others await their first attempt, or were redriven.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Acknowledged, discarded or skipped.
    pub acked: Vec<Range<u64>>,
    pub dead: Vec<Range<u64>>,
    pub retries: Vec<GroupRetry>,
    /// Where the next page begins, unless this is the last.
    pub next: Option<u64>,
}

impl Progress {
    /// The memory of its lists.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of_val(&self.acked[..]) + size_of_val(&self.dead[..]) + size_of_val(&self.retries[..])
    }
}

/// A record that awaits another attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupRetry {
    pub offset: u64,
    /// The failed attempts so far.
    pub attempts: u32,
    /// When its nack delay ends, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub due_ms: Option<u64>,
}
