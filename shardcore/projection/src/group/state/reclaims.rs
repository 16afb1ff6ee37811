//! Remembers which connections of which members have reclaimed. Scope: one per group.
//! Invariants: it has at most `RECLAIMS_MAX` entries, and never refuses a new one. A shard is not notified when a
//! connection closes, so the entries that have gone unused the longest make room.

use std::collections::BTreeSet;

use crate::group::RECLAIMS_MAX;
use crate::group::claims::ConnectionId;

#[derive(Debug, Default)]
pub(super) struct Reclaims {
    recent: BTreeSet<(ConnectionId, Box<[u8]>)>,
    /// What `recent` held when it was last full.
    older: BTreeSet<(ConnectionId, Box<[u8]>)>,
}

impl Reclaims {
    /// Notes a request to reclaim, and returns whether it is the member's first on this connection.
    pub(super) fn is_first(&mut self, connection: ConnectionId, member: &[u8]) -> bool {
        let entry = (connection, member.into());
        let is_older = self.older.remove(&entry);
        let is_added = self.recent.insert(entry);
        if self.recent.len() >= RECLAIMS_MAX / 2 {
            self.older = std::mem::take(&mut self.recent);
        }
        is_added && !is_older
    }

    pub(super) fn len(&self) -> usize {
        self.recent.len() + self.older.len()
    }
}
