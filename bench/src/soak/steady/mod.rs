//! A fixed, moderate load on streams, caches, counters and groups, with every response checked. Scope: one phase of
//! each cycle.
//! Owns: what is known of keys and counters from cycle to cycle.
//! Invariants: a phase ends when every request is answered and every record delivered, or at a deadline, when it
//! reports what is missing; each phase leaves the same keys, counters and groups.
//! Not here: the verdict (`judge`).

mod caches;
mod counters;
mod groups;
mod streams;

use std::time::Duration;

use tokio::time::Instant;

use super::SoakError;
use super::site::{self, Site};
use super::tally::{Ledger, Part};
pub(crate) use caches::Keys;
pub(crate) use counters::Sums;
pub(crate) use streams::{Checked, acked, mixed_batch, mixed_len, read, record};

/// How long to wait for work still in flight at the end of the phase, allowing for a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// What is known from cycle to cycle.
#[derive(Debug, Default)]
pub(crate) struct Known {
    keys: Keys,
    sums: Sums,
}

/// Runs until `until` and a little longer. Records include `cycle`, so that those of different cycles cannot be
/// confused.
///
/// # Errors
/// A client could not be created, or a stream or cache created at the start is missing.
pub(crate) async fn run(
    site: &Site,
    cycle: u32,
    until: Instant,
    known: &mut Known,
) -> Result<Ledger, SoakError> {
    let (durable, memory, caches, counters, groups) = tokio::join!(
        streams::run(site, site::DURABLE, Part::Durable, cycle, until),
        streams::run(site, site::MEMORY, Part::Memory, cycle, until),
        caches::run(site, until, &mut known.keys),
        counters::run(site, until, &mut known.sums),
        groups::run(site, cycle, until),
    );
    [durable, memory, caches, counters, groups].into_iter().collect()
}
