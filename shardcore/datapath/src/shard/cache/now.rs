//! Gets and puts that need neither the log nor a copy of their key. Scope: part of [`CacheShard`].
//! Invariants: anything that waits, fails or notifies a watch is left to [`CacheShard::request`].

use bytes::Bytes;
use felix_wire::client::{KeyRequest, KeyWhat, WriteTag};
use felix_wire::id::Offset;

use super::CacheShard;
use crate::projection::cache::Found;
use crate::projection::cache::expiry::Expiry;
use crate::projection::cache::receipts::{Attempt, Receipt};
use crate::shard::mail::Served;

/// The result of a get.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    pub value: Option<&'a Bytes>,
    pub version: Option<Offset>,
}

/// A reply that borrows from the cache.
#[derive(Debug, Clone, Copy)]
pub enum KeyReply<'a> {
    Value(Seen<'a>),
    Written,
}

impl CacheShard {
    /// Serves a request from memory. `Later` means that nothing was done.
    pub fn key_now(
        &mut self,
        request: &KeyRequest<'_>,
        tag: Option<WriteTag>,
        now_ms: u64,
    ) -> Served<KeyReply<'_>> {
        let key = request.key.as_bytes();
        let found = |value, version| Served::Now(KeyReply::Value(Seen { value, version }));
        match request.what {
            KeyWhat::Get => match self.cache.get(key, now_ms) {
                Found::Absent => found(None, None),
                Found::Here { value, version, .. } => found(Some(value), Some(version)),
                Found::Claimed(_) | Found::InLog { .. } => Served::Later(()),
            },
            KeyWhat::Put { ttl_ms }
                if tag.is_none_or(|tag| {
                    self.logs.is_none() && self.cache.receipts.check(tag) == Attempt::New
                }) =>
            {
                let at = self.cache.claimed_end();
                let value = (request.value.len(), || Bytes::copy_from_slice(request.value));
                match Expiry::after(now_ms, ttl_ms) {
                    Ok(expiry) if self.cache.put_at_once(key, value, expiry, now_ms) => {
                        if let Some(tag) = tag {
                            self.cache.receipts.insert(Receipt::of_put(tag, at, now_ms));
                        }
                        Served::Now(KeyReply::Written)
                    }
                    _ => Served::Later(()),
                }
            }
            _ => Served::Later(()),
        }
    }
}
