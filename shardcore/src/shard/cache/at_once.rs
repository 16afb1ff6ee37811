//! Gets and puts that are answered where they were read. Scope: functions of a shard of a cache.
//! Invariants: they do what the same request does that is asked in the general way (`super`); what has to wait for something,
//! is refused or is to be told to watches is left to that.
//! Not here: when a request may be answered at once (`session::cache`).

use bytes::Bytes;
use felix_wire::id::Offset;

use super::CacheShard;
use crate::projection::cache::Found;
use crate::projection::cache::expiry::Expiry;

/// What a get is answered with.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    pub value: Option<&'a Bytes>,
    pub version: Option<Offset>,
}

impl CacheShard {
    /// What a key has, when that is in memory.
    pub fn get_at_once(&mut self, key: &[u8], unix_ms: u64) -> Option<Seen<'_>> {
        if !self.is_served() {
            return None;
        }
        match self.cache.get(key, unix_ms) {
            Found::Absent => Some(Seen { value: None, version: None }),
            Found::Here { value, version, .. } => Some(Seen { value: Some(value), version: Some(version) }),
            Found::Claimed(_) | Found::InLog { .. } => None,
        }
    }

    /// Puts a value of so many bytes, when the cache is in memory; `value` gives it, with memory of its own. False when nothing
    /// was done.
    pub fn put_at_once(
        &mut self,
        key: &[u8],
        value: (usize, impl FnOnce() -> Bytes),
        ttl_ms: Option<u64>,
        unix_ms: u64,
    ) -> bool {
        let Ok(expiry) = Expiry::after(unix_ms, ttl_ms) else { return false };
        self.is_served() && self.cache.put_at_once(key, value, expiry, unix_ms)
    }

    fn is_served(&self) -> bool {
        self.broken().is_none() && !self.is_replaying()
    }
}
