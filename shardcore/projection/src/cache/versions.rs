//! Converts between a cache's log offsets and the versions that clients see. Scope: values.
//! Invariants: shards and brokers exchange only offsets; a version from an earlier cache with the same name matches no
//! offset.
//! Not here: choosing the first version (the control plane).

use felix_wire::id::Offset;

use super::Condition;
use super::watch::WatchFrom;

/// The numbering of one cache. Clients also see the offsets of its watches in this numbering.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Versions {
    first: u64,
}

impl Versions {
    /// The write at offset 0 has the version `first`.
    pub fn starting_at(first: u64) -> Versions {
        Versions { first }
    }

    /// The version of the write at `offset`.
    #[inline]
    pub fn of(self, offset: Offset) -> Offset {
        Offset(self.first.saturating_add(offset.0))
    }

    /// The condition that a value has this version.
    pub fn condition(self, version: u64) -> Condition {
        // No log reaches the last offset.
        Condition::Version(Offset(version.checked_sub(self.first).unwrap_or(u64::MAX)))
    }

    /// Translates the start that a client requested. 0 stands for the beginning of any cache.
    pub fn watch_from(self, from: WatchFrom) -> WatchFrom {
        match from {
            WatchFrom::Offset(Offset(version @ 1..)) => version
                .checked_sub(self.first)
                .map_or(WatchFrom::EarlierCache, |at| WatchFrom::Offset(Offset(at))),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_an_earlier_cache_name_no_offset() {
        let versions = Versions::starting_at(1_000);
        assert_eq!(versions.condition(versions.of(Offset(7)).0), Condition::Version(Offset(7)));
        assert_eq!([0, 999].map(|old| versions.condition(old)), [Condition::Version(Offset(u64::MAX)); 2]);
        let at = |offset| WatchFrom::Offset(Offset(offset));
        let starts = [0, 999, 1_000, 1_007].map(|version| versions.watch_from(at(version)));
        assert_eq!(starts, [at(0), WatchFrom::EarlierCache, at(0), at(7)]);
    }
}
