//! The log's only checksum, CRC-32C. Scope: functions.
//! Invariants: every checksum in a file is seeded with the file's epoch, so stale bytes from an earlier use do not
//! validate.
//! Not here: which bytes a checksum covers (each format defines that).

pub use felix_runtime::crc::extend;

/// A random number that identifies one use of a file. A recycled file gets a new epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The initial value of checksums in this epoch.
    #[must_use]
    pub(crate) fn seed(self) -> u32 {
        extend(0, &self.0.to_le_bytes())
    }
}
