//! What a shard that was added to a stream asks the older shards, and their replies. Scope: values.
//! Invariants: a reply depends only on committed records below the older shard's boundary, and on committed group state. A
//! question changes nothing, so it can be repeated at any leader.
//! Not here: carrying them (`turn::inquiries`), acting on the replies (`shard::older_ids`, `group::state::older`).

use std::ops::Range;
use std::sync::Arc;

use felix_runtime::clock::Tick;
use felix_wire::client::group::details::GroupOptions;
use felix_wire::peer_layout;
use felix_wire::routing::shard_for_hash;

use crate::dedup::Fingerprint;

/// Where the keys of an added shard came from.
#[derive(Debug, PartialEq, Eq)]
pub struct Lineage {
    pub shard: u32,
    /// The stream's shard count once this shard was added.
    pub shards: u32,
    /// Its counts before that.
    pub earlier_counts: Vec<u32>,
    /// One offset for each older shard, above all its records of this shard's keys. Empty while the shard is being added.
    pub boundaries: Vec<u64>,
}

impl Lineage {
    /// The shards that had a key before this one, if it moved here. They may repeat.
    pub fn earlier_shards(&self, key_hash: u64) -> impl Iterator<Item = u32> {
        let has_moved = shard_for_hash(key_hash, self.shards) == self.shard;
        self.earlier_counts
            .iter()
            .filter(move |_| has_moved)
            .map(move |count| shard_for_hash(key_hash, *count))
    }
}

/// A question to an older shard. It gets exactly one reply or failure, unless its sender closes first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inquiry {
    pub to: u32,
    /// The group that waits for the reply, if one does.
    pub group: Option<Arc<str>>,
    pub sent: Tick,
    pub question: Question,
}

/// What an added shard wants to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// Which of these ids belong to writes below an offset.
    Ids { ids: Vec<Fingerprint>, below: u64 },
    /// A group's settings, and which of these records still hold their keys.
    Unsettled { group: Arc<str>, offsets: Range<u64> },
    /// Which of these records no longer do.
    Settled { group: Arc<str>, offsets: Vec<u64> },
    /// The keys of those records that belong to `shard` among `shards`.
    Keys { offsets: Range<u64>, shard: u32, shards: u32 },
}

/// The reply to the [`Question`] of the same name. If it has a `next`, it covers only the offsets below that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InquiryReply {
    /// One entry for each id. Without `has_more`, the shard remembers no id below the offset.
    Ids {
        offsets: Vec<Option<u64>>,
        has_more: bool,
    },
    Unsettled {
        options: GroupOptions,
        ranges: Vec<Range<u64>>,
        next: u64,
    },
    Settled(Vec<u64>),
    Keys {
        records: Vec<KeyedRecord>,
        next: u64,
    },
}

/// A record, by the routing hash of its key. A collision only makes two keys take turns.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyedRecord {
    pub key: u64,
    pub at: u64,
}

impl Question {
    /// The size of its lists.
    pub fn bytes(&self) -> usize {
        match self {
            Question::Ids { ids, .. } => size_of_val(&ids[..]),
            Question::Settled { offsets, .. } => size_of_val(&offsets[..]),
            Question::Unsettled { .. } | Question::Keys { .. } => 0,
        }
    }
}

peer_layout!(enum Question {
    0 => Ids { ids, below },
    1 => Unsettled { group, offsets },
    2 => Settled { group, offsets },
    3 => Keys { offsets, shard, shards },
});
peer_layout!(enum InquiryReply {
    0 => Ids { offsets, has_more },
    1 => Unsettled { options, ranges, next },
    2 => Settled(offsets),
    3 => Keys { records, next },
});
peer_layout!(struct KeyedRecord { key, at });
