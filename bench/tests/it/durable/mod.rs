//! A checked workload for durable streams: a writer, its readers, and the ledger that they share.

pub mod ledger;
pub mod places;
pub mod reading;
pub mod writing;

/// The pause of readers and writers between attempts.
const LOOK: std::time::Duration = std::time::Duration::from_millis(2);
