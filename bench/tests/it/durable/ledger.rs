//! What was published to one stream, and what a reader may therefore see. Scope: one per stream.
//! Owns: the outcome of every send, and the offsets of the acknowledged ones.
//! Invariants: a record contains its identity, which determines its bytes; every record read is compared with them.
//! Not here: sending and reading.

use std::collections::{BTreeMap, BTreeSet};

use felix_sdk::{Bytes, KeyMapping, PublishError, Published, shard_for};

/// The number of record keys; they cover all shards.
pub const KEYS: u32 = 24;

/// Identifies a record by its key and its sequence number within that key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub key: u32,
    pub number: u64,
}

/// Records of one key that were sent as one batch.
#[derive(Debug, Clone, Copy)]
pub struct Send {
    pub key: u32,
    pub first: u64,
    pub count: u32,
}

/// What a reader found, shard by shard, offset by offset from the first one.
pub type Content = BTreeMap<u32, BTreeMap<u64, Name>>;

/// The outcome of every record sent to one stream.
#[derive(Debug, Default)]
pub struct Ledger {
    incarnation: u64,
    pub shards: u32,
    /// Each new leader takes an offset that holds no record.
    pub replicated: bool,
    next: BTreeMap<u32, u64>,
    acked: BTreeMap<(u32, u64), Name>,
    not_written: BTreeSet<Name>,
    unknown: BTreeSet<Name>,
    /// Why the first unknown outcome occurred.
    pub why_unknown: Option<String>,
}

impl Ledger {
    /// An empty ledger. The first argument distinguishes its records from those of other streams.
    pub fn new(incarnation: u64, shards: u32) -> Ledger {
        Ledger { incarnation, shards, ..Ledger::default() }
    }

    pub fn replicated(self) -> Ledger {
        Ledger { replicated: true, ..self }
    }

    /// The next `count` records of a key, to be sent as one batch.
    pub fn make(&mut self, key: u32, count: u32) -> (Send, Vec<Bytes>) {
        let next = self.next.entry(key).or_default();
        let send = Send { key, first: *next, count };
        *next += u64::from(count);
        (send, names(send).map(|name| payload(self.incarnation, name)).collect())
    }

    /// Records the outcome of a send.
    ///
    /// # Errors
    /// The outcome is impossible.
    pub fn settle(&mut self, send: Send, outcome: &Result<Published, PublishError>) -> Result<(), String> {
        match outcome {
            Ok(Published { shard, offset: Some(offset) }) => {
                if *shard != shard_of(send.key, self.shards) {
                    return Err(format!("{send:?} went to shard {shard}"));
                }
                for (at, name) in (offset.get()..).zip(names(send)) {
                    if let Some(other) = self.acked.insert((*shard, at), name) {
                        return Err(format!("shard {shard}: offset {at} is {other:?} and {name:?}"));
                    }
                }
            }
            Ok(response) => return Err(format!("{send:?} was answered {response:?}")),
            Err(error) if error.is_outcome_unknown() => {
                self.why_unknown.get_or_insert_with(|| format!("{send:?}: {error}"));
                self.unknown.extend(names(send));
            }
            Err(_) => self.not_written.extend(names(send)),
        }
        Ok(())
    }

    /// Records that were acknowledged.
    pub fn acked(&self) -> usize {
        self.acked.len()
    }

    /// Records with an unknown outcome.
    pub fn unknown(&self) -> usize {
        self.unknown.len()
    }

    /// Identifies the record with these bytes.
    ///
    /// # Errors
    /// They are not a record of this stream.
    pub fn recognize(&self, shard: u32, offset: u64, bytes: &[u8]) -> Result<Name, String> {
        let at = || format!("shard {shard}, offset {offset}");
        let mut parts = bytes.splitn(4, |byte| *byte == b' ');
        let mut part = || std::str::from_utf8(parts.next()?).ok()?.parse::<u64>().ok();
        let (Some(incarnation), Some(key), Some(number)) = (part(), part(), part()) else {
            return Err(format!("{}: no record of ours: {:?}", at(), &bytes[..bytes.len().min(40)]));
        };
        let name = Name { key: u32::try_from(key).unwrap_or(u32::MAX), number };
        if incarnation != self.incarnation || self.next.get(&name.key).is_none_or(|next| number >= *next) {
            return Err(format!(
                "{}: {name:?} of {incarnation} was never sent to {}",
                at(),
                self.incarnation
            ));
        }
        if payload(incarnation, name) != bytes {
            return Err(format!("{}: {name:?} has other bytes", at()));
        }
        Ok(name)
    }

    /// Checks that every acknowledged record is at its acknowledged offset, with no duplicates, gaps or reordering.
    ///
    /// # Errors
    /// The first thing that is wrong.
    pub fn check(&self, content: &Content) -> Result<(), String> {
        for ((shard, offset), name) in &self.acked {
            let found = content.get(shard).and_then(|held| held.get(offset));
            if found != Some(name) {
                return Err(format!(
                    "shard {shard}, offset {offset}: {name:?} was acknowledged, {found:?} found"
                ));
            }
        }
        let mut last: BTreeMap<u32, u64> = BTreeMap::new();
        let mut unknown = self.unknown.clone();
        for (shard, held) in content {
            for (expected, (offset, name)) in (0..).zip(held) {
                if *offset != expected && !self.replicated {
                    return Err(format!("shard {shard}: {expected} is missing before {offset}"));
                }
                if shard_of(name.key, self.shards) != *shard {
                    return Err(format!("shard {shard}, offset {offset}: {name:?} belongs elsewhere"));
                }
                if self.not_written.contains(name) {
                    return Err(format!(
                        "shard {shard}, offset {offset}: {name:?} was said not to be written"
                    ));
                }
                // A deposed leader may still forward a publish that the client has given up on.
                if self.replicated && self.unknown.contains(name) {
                    unknown.take(name).ok_or_else(|| format!("shard {shard}: {name:?} is stored twice"))?;
                    continue;
                }
                let before = last.insert(name.key, name.number);
                if before.is_some_and(|before| before >= name.number) {
                    return Err(format!("shard {shard}, offset {offset}: {name:?} after {before:?}"));
                }
            }
        }
        let found: usize = content.values().map(BTreeMap::len).sum();
        if found > self.acked.len() + self.unknown.len() {
            return Err(format!(
                "{found} records, {} acked, {} unknown",
                self.acked.len(),
                self.unknown.len()
            ));
        }
        Ok(())
    }
}

fn names(send: Send) -> impl Iterator<Item = Name> {
    (send.first..).take(send.count as usize).map(move |number| Name { key: send.key, number })
}

/// The routing key of a key.
pub fn key_bytes(key: u32) -> Bytes {
    format!("key-{key}").into()
}

/// Where a key's records go.
pub fn shard_of(key: u32, shards: u32) -> u32 {
    shard_for(Some(&key_bytes(key)), shards, KeyMapping::JumpHash).0
}

/// The bytes of a record: usually a few hundred, occasionally many more.
pub fn payload(incarnation: u64, name: Name) -> Bytes {
    let mut state = (incarnation << 40) ^ (u64::from(name.key) << 32) ^ name.number;
    let mut draw = || {
        // splitmix64
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    };
    let len = match draw() % 100 {
        0 => 20_000 + draw() % 80_000,
        1..=9 => 1_000 + draw() % 4_000,
        10..=14 => 0,
        _ => draw() % 500,
    };
    let mut bytes = format!("{incarnation} {} {} ", name.key, name.number).into_bytes();
    let end = bytes.len() + len as usize;
    while bytes.len() < end {
        bytes.extend_from_slice(&draw().to_le_bytes());
    }
    bytes.truncate(end);
    bytes.into()
}
