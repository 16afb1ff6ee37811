//! Copies of shards between brokers: their limits, their pace and their progress.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::is_default;
use felix_wire::text::show_bytes;

/// The most shards that a broker receives at a time.
pub const COPIES_MAX: u32 = 64;

/// Body and response of `PUT /v1/placement/limits`, and the response of `GET`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyLimits {
    /// Overrides every broker's `rebuild_bytes_per_sec`. It is at least 1 MiB, or 0 for no limit. With null, a broker
    /// without that setting uses idle capacity.
    #[serde(default)]
    pub bytes_per_sec: Option<u64>,
    /// How many shards of 64 MiB or more a broker receives at a time, from 1 to 64. Null means two for each core.
    #[serde(default)]
    pub copies: Option<u32>,
}

/// How fast a broker may send copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyOrders {
    /// As in `CopyLimits`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bytes_per_sec: Option<u64>,
    /// The share of the time in which copies without a limit run at full speed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub window_percent: Option<u8>,
}

/// How much a core has served its clients inside and outside the copy window, since its last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CopySample {
    /// What it has sent to replicas that do not vote yet.
    pub copied_bytes: u64,
    pub inside: ClientWork,
    pub outside: ClientWork,
}

/// What a core has served in some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClientWork {
    /// Payload bytes in either direction, plus 4,096 for each published record and each other request.
    pub bytes: u64,
    pub ms: u64,
}

/// What is left of one copy, or of several together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyEstimate {
    pub bytes_left: u64,
    /// How fast `bytes_left` has been falling.
    pub bytes_per_sec: u64,
    /// Null until it falls.
    pub seconds_left: Option<u64>,
}

impl CopyEstimate {
    /// Derives the time left.
    pub fn new(bytes_left: u64, bytes_per_sec: u64) -> CopyEstimate {
        let seconds_left = (bytes_per_sec > 0).then(|| bytes_left.div_ceil(bytes_per_sec));
        CopyEstimate { bytes_left, bytes_per_sec, seconds_left }
    }

    /// The sum of the copies, if there are any.
    pub fn total(copies: impl IntoIterator<Item = CopyEstimate>) -> Option<CopyEstimate> {
        copies.into_iter().reduce(|total, copy| {
            CopyEstimate::new(
                total.bytes_left.saturating_add(copy.bytes_left),
                total.bytes_per_sec.saturating_add(copy.bytes_per_sec),
            )
        })
    }
}

impl fmt::Display for CopyEstimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} left", show_bytes(self.bytes_left))?;
        match self.seconds_left {
            None => return Ok(()),
            Some(seconds @ ..120) => write!(f, ", about {seconds}s")?,
            Some(seconds @ ..7_200) => write!(f, ", about {}m", seconds / 60)?,
            Some(seconds) => write!(f, ", about {:.1}h", seconds as f64 / 3_600.0)?,
        }
        write!(f, " at {}/s", show_bytes(self.bytes_per_sec))
    }
}
