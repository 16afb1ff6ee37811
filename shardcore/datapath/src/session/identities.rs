//! The identities of a connection, and what each may hold. Scope: part of [`Session`].
//! Invariants: an identity is a tenant, a subject and, on a shared connection, the client's number for a caller; a token
//! changes only its own identity; a slot is reused only when no stream or reader refers to it; readers end when a
//! new token lacks a permission that they may have been opened with.
//! Not here: checking tokens (`auth`).

use std::sync::Arc;

use super::{Cx, Session};
use crate::access::Principal;
use crate::count::tenants::{TenantSlot, Tenants};
use crate::projection::group::ConnectionId;

/// The most identities of one connection.
const IDENTITIES_MAX: usize = 1_024;
/// Beyond this many, a new caller takes the slot of an unused one. Fewer are not worth the search.
const CALLERS_KEPT: usize = 256;

/// Who a stream of the connection has authenticated as.
#[derive(Debug)]
pub(super) struct Identity {
    /// From the newest token.
    pub(super) principal: Arc<Principal>,
    /// The slot of its tenant's metrics.
    pub(super) tenant: TenantSlot,
    pub(super) expired: bool,
    /// It expires at the next sweep.
    pub(super) revoked: bool,
    /// Its new token may read less, so its readers end at the next sweep. Clients reopen those that are still allowed.
    pub(super) narrowed: bool,
    /// It has polled a group on this connection, as a client without claim tokens.
    pub(super) has_polled: bool,
    caller: Option<u64>,
    /// Used only by a caller.
    reading: Reading,
}

/// The subscriptions and watches of a connection, or of one caller of a shared connection. The core keeps the counts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    pub count: u32,
    /// Bytes of the watches' keys and prefixes.
    pub watched_bytes: usize,
}

impl Session {
    /// The counts that an identity's readers are limited by.
    pub fn reading(&mut self, identity: usize) -> &mut Reading {
        match self.identities.get_mut(identity).filter(|held| held.caller.is_some()) {
            Some(held) => &mut held.reading,
            None => &mut self.reading,
        }
    }

    /// The connection as consumer groups see it. Each caller counts as a connection of its own.
    pub(super) fn connection_of(&self, identity: usize) -> ConnectionId {
        let caller = self.identities.get(identity).and_then(|held| held.caller).unwrap_or(0);
        // These bits lie between the core and its count of connections.
        ConnectionId(self.number.0 ^ ((caller & 0xffff) << 32))
    }

    /// Finds or adds the identity of a token. Returns `None` if the connection already has too many.
    pub(super) fn identity_of(
        &mut self,
        principal: Arc<Principal>,
        caller: Option<u64>,
        tenants: &mut Tenants,
    ) -> Option<usize> {
        let same = |held: &Identity| {
            held.caller == caller
                && held.principal.tenant == principal.tenant
                && held.principal.subject == principal.subject
        };
        let Some(at) = self.identities.iter().position(same) else {
            return self.add_identity(principal, caller, tenants);
        };
        let has_readers = self.reading(at).count > 0;
        let held = &mut self.identities[at];
        if std::mem::take(&mut held.revoked) || principal.expires_s >= held.principal.expires_s {
            held.narrowed |= has_readers && !held.expired && !principal.reads_as_much_as(&held.principal);
            held.principal = principal;
        }
        held.expired = false;
        Some(at)
    }

    fn add_identity(
        &mut self,
        principal: Arc<Principal>,
        caller: Option<u64>,
        tenants: &mut Tenants,
    ) -> Option<usize> {
        let at = self.unused_slot(&principal.tenant).unwrap_or(self.identities.len());
        if at >= IDENTITIES_MAX {
            return None;
        }
        if !self.has_tenant(&principal.tenant) {
            tenants.quotas.connections.add(&principal.tenant, 1);
        }
        let (tenant, reading) = (tenants.slot(&principal.tenant), Reading::default());
        let new = Identity {
            principal,
            tenant,
            expired: false,
            revoked: false,
            narrowed: false,
            has_polled: false,
            caller,
            reading,
        };
        match self.identities.get_mut(at) {
            Some(slot) => *slot = new,
            None => self.identities.push(new),
        }
        Some(at)
    }

    /// Only a slot of the same tenant qualifies, so that the connection keeps counting towards the same quotas.
    fn unused_slot(&self, tenant: &str) -> Option<usize> {
        if !self.is_shared || self.identities.len() < CALLERS_KEPT {
            return None;
        }
        let mut has_stream = [false; IDENTITIES_MAX];
        self.streams.values().filter_map(|stream| stream.identity).for_each(|at| has_stream[at] = true);
        self.identities.iter().zip(has_stream).position(|(held, has_stream)| {
            held.caller.is_some()
                && !has_stream
                && held.reading.count == 0
                && *held.principal.tenant == *tenant
        })
    }

    /// Marks identities whose last token has expired or been revoked. Returns those whose readers must end.
    pub(super) fn expire_identities(&mut self, cx: &mut Cx<'_>) -> Vec<usize> {
        let leeway = cx.limits.token_leeway.as_secs();
        let mut ended = Vec::new();
        for (at, identity) in self.identities.iter_mut().enumerate() {
            let narrowed = std::mem::take(&mut identity.narrowed);
            if !identity.expired
                && (identity.revoked || identity.principal.expires_s.saturating_add(leeway) <= cx.now_s)
            {
                identity.expired = true;
                ended.push(at);
            } else if narrowed {
                ended.push(at);
            }
        }
        if !ended.is_empty() && self.identities.iter().all(|i| i.expired) {
            self.no_identity_since.get_or_insert(cx.now);
        }
        ended
    }
}
