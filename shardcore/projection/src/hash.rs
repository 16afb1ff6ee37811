//! The hasher for a core's maps. Scope: one alias.
//! Invariants: randomly seeded in a broker, because clients choose some keys; fixed in tests and the simulator, which
//! iterate over maps and must reproduce the same history from a seed.

#[cfg(not(any(test, feature = "sim")))]
pub type HashState = foldhash::fast::RandomState;
#[cfg(any(test, feature = "sim"))]
pub type HashState = foldhash::fast::FixedState;

/// A map with that hasher.
pub type Map<K, V> = std::collections::HashMap<K, V, HashState>;
