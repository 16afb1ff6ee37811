//! Lists a shard's keys and counters in pages. Scope: methods of [`CacheShard`].
//! Invariants: a page checks a bounded number of keys and holds a bounded number of bytes; a key that has a value
//! throughout the listing is returned once; a cursor from another incarnation of the shard is refused.

use super::{CacheShard, ShardCx};
use crate::shard::request::{KeysPage, KeysRequest, ListedKey, Reply, RequestRefused};

/// Keys checked per page, which takes under a millisecond.
const LOOKED_AT: u32 = 16_384;
/// The most keys in one page.
const KEYS_MAX: usize = 1_000;
/// Key bytes per page; the last key may exceed this.
const BYTES_MAX: usize = 64 << 10;

impl CacheShard {
    pub(super) fn list(&mut self, request: &KeysRequest, cx: &ShardCx<'_>) -> Reply {
        // Slots are valid only in this incarnation, which the millisecond of its first page identifies.
        let incarnation = *self.listed_ms.get_or_insert(cx.unix_ms);
        let from = match request.from {
            Some((of, _)) if of != incarnation => {
                let why = "the shard restarted during the listing; list again";
                return Reply::Refused(RequestRefused::Invalid(why.into()));
            }
            from => from.map_or(0, |(_, slot)| slot),
        };
        let end = if request.counters { self.counters.slots() } else { self.cache.slots() };
        let (mut keys, mut bytes, mut slot) = (Vec::new(), 0, from);
        while slot < end && slot - from < LOOKED_AT && keys.len() < KEYS_MAX && bytes < BYTES_MAX {
            let found = match request.counters {
                true => self.counters.counter_at(slot).map(|(key, sum)| (key, ListedKey::Sum(sum))),
                false => {
                    let key = self.cache.key_at(slot, cx.unix_ms);
                    key.map(|(key, version)| (key, ListedKey::Version(version)))
                }
            };
            if let Some((key, listed)) = found.filter(|(key, _)| key.starts_with(&request.prefix)) {
                bytes += key.len();
                keys.push((key.into(), listed));
            }
            slot += 1;
        }
        Reply::Keys(KeysPage { keys, next: (slot < end).then_some((incarnation, slot)) })
    }
}
