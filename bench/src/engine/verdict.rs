//! Bounds, and the outcome of comparing a value with one. Scope: plain values.
//! Not here: how rounds are reduced to that value, which each preset decides.

use std::fmt;

use serde::Serialize;

/// The bound that a ratio or an absolute value must meet.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Bound {
    AtMost(f64),
    AtLeast(f64),
    /// No further from 1 than this.
    Within(f64),
}

impl Bound {
    #[must_use]
    pub(crate) fn holds(self, value: f64) -> bool {
        match self {
            Bound::AtMost(most) => value <= most,
            Bound::AtLeast(least) => value >= least,
            Bound::Within(distance) => (value - 1.0).abs() <= distance,
        }
    }

    /// Whether the whole interval meets the bound or the whole interval misses it; `None` if it is on both sides.
    #[must_use]
    pub(crate) fn decide(self, (low, high): (f64, f64)) -> Option<bool> {
        let surrounds = matches!(self, Bound::Within(_)) && low < 1.0 && 1.0 < high;
        match (self.holds(low), self.holds(high)) {
            (true, true) => Some(true),
            (false, false) if !surrounds => Some(false),
            _ => None,
        }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bound::AtMost(most) if *most >= 1_000.0 => write!(f, "<= {most:.0}"),
            Bound::AtMost(most) => write!(f, "<= {most:.2}"),
            Bound::AtLeast(least) => write!(f, ">= {least:.2}"),
            Bound::Within(distance) => write!(f, "1 +- {distance:.2}"),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Holds,
    FallsShort,
    /// The metrics are inconclusive.
    #[default]
    NotJudged,
    /// The row is informational: it has a goal but no bound.
    Stated,
    /// It is not part of this run, or what it needs is not built.
    NotRun,
    /// A load failed, or was refused, lost or left unanswered.
    Failed,
}

impl Outcome {
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Outcome::Holds => "holds",
            Outcome::FallsShort => "FALLS SHORT",
            Outcome::NotJudged => "not judged",
            Outcome::Stated => "stated",
            Outcome::NotRun => "not run",
            Outcome::Failed => "FAILED",
        }
    }
}
