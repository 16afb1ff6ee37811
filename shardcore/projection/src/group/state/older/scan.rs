//! Reads the keys of an older shard's unsettled records, in bounded memory. Sans-io. Scope: one [`Scan`] at a time per
//! [`OlderShard`](super::shard::OlderShard).
//! Invariants: each unsettled record whose key has moved here becomes a holder, or its key enters the filter; the filter may
//! match too many keys, but never too few.
//!
//! A key that only the filter matches is *sought* by the next scan, which finds its newest record or shows that it has none.
//! So a false match costs one scan, however large the backlog is.

use std::collections::{BTreeMap, BTreeSet};

use felix_runtime::clock::Tick;

use crate::group::ranges::Ranges;
use crate::lineage::{InquiryReply, KeyedRecord, Lineage, Question};

/// Unsettled records within this many offsets are read together.
const READ_SPAN: u64 = 8_192;
/// A filter takes a byte for each record, within these limits.
const FILTER_BYTES_MAX: u64 = 1 << 20;
const SMALL_FILTER_BYTES_MAX: u64 = 4 << 10;
/// The most false matches that are remembered from earlier scans.
const ABSENT_MAX: usize = 1 << 14;

/// What a group has memory for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Room {
    #[default]
    Holders,
    Filter,
    /// Its tenant has used up its memory.
    SmallFilter,
}

/// The keys of the unsettled records from one offset on, as a Bloom filter.
#[derive(Debug)]
pub(super) struct Overflow {
    pub from: u64,
    filter: Box<[u8]>,
    /// Keys that are known to have no such record.
    absent: BTreeSet<u64>,
}

impl Overflow {
    fn new(from: u64, boundary: u64, room: Room) -> Overflow {
        let bytes_max = if room == Room::SmallFilter { SMALL_FILTER_BYTES_MAX } else { FILTER_BYTES_MAX };
        let bytes = boundary.saturating_sub(from).clamp(1, bytes_max);
        Overflow { from, filter: vec![0; bytes as usize].into(), absent: BTreeSet::new() }
    }

    pub(crate) fn may_hold(&self, key: u64) -> bool {
        self.bits(key).iter().all(|(byte, mask)| self.filter[*byte] & mask != 0)
            && !self.absent.contains(&key)
    }

    pub(crate) fn filter_bytes(&self) -> usize {
        self.filter.len()
    }

    pub(crate) fn entries(&self) -> usize {
        self.absent.len()
    }

    fn insert(&mut self, key: u64) {
        self.bits(key).into_iter().for_each(|(byte, mask)| self.filter[byte] |= mask);
    }

    fn bits(&self, key: u64) -> [(usize, u8); 3] {
        [0x9e37_79b9_7f4a_7c15_u64, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb].map(|factor| {
            let bit = (key.wrapping_mul(factor) >> 32) as usize;
            (bit / 8 % self.filter.len(), 1 << (bit % 8))
        })
    }
}

/// One pass over the unsettled records from some offset up to the boundary.
#[derive(Debug)]
pub(super) struct Scan {
    pub started: Tick,
    boundary: u64,
    /// The unsettled records below this offset have been read, or are in `unread`.
    listed_end: u64,
    unread: Ranges,
    pub overflow: Option<Overflow>,
    /// The newest record of each key that waits for this scan.
    sought: BTreeMap<u64, Option<u64>>,
}

impl Scan {
    pub(crate) fn new(from: u64, boundary: u64, sought: &BTreeSet<u64>, now: Tick) -> Scan {
        let sought = sought.iter().map(|key| (*key, None)).collect();
        Scan { started: now, boundary, listed_end: from, unread: Ranges::default(), overflow: None, sought }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.listed_end >= self.boundary && self.unread.is_empty()
    }

    pub(crate) fn entries(&self) -> usize {
        self.unread.ranges() + self.sought.len()
    }

    pub(crate) fn next_question(&self, group: &str, lineage: &Lineage) -> Question {
        let Some((start, _)) = self.unread.iter().next() else {
            return Question::Unsettled { group: group.into(), offsets: self.listed_end..self.boundary };
        };
        let end =
            self.unread.within(start, start.saturating_add(READ_SPAN)).last().map_or(start, |(_, end)| end);
        Question::Keys { offsets: start..end, shard: lineage.shard, shards: lineage.shards }
    }

    /// Takes the reply to its last question. Records become `holders` while there is room.
    pub(crate) fn handle_reply(
        &mut self,
        question: &Question,
        reply: InquiryReply,
        room: Room,
        holders: &mut BTreeSet<KeyedRecord>,
    ) {
        match (question, reply) {
            (Question::Unsettled { offsets, .. }, InquiryReply::Unsettled { ranges, next, .. })
                if offsets.start == self.listed_end =>
            {
                ranges.into_iter().for_each(|range| self.unread.insert(range.start, range.end));
                self.listed_end = next;
            }
            (Question::Keys { offsets, .. }, InquiryReply::Keys { records, next }) => {
                for record in records.into_iter().filter(|record| self.unread.contains(record.at)) {
                    if self.overflow.is_none() && room == Room::Holders {
                        holders.insert(record);
                        continue;
                    }
                    let overflow = || Overflow::new(record.at, self.boundary, room);
                    self.overflow.get_or_insert_with(overflow).insert(record.key);
                    self.sought.entry(record.key).and_modify(|newest| *newest = Some(record.at));
                }
                self.unread.remove(offsets.start, next);
            }
            _ => {}
        }
    }

    /// Returns what replaces the overflow `before`. The newest record of each sought key joins the `holders`.
    pub(crate) fn finish(
        self,
        before: Option<Overflow>,
        holders: &mut BTreeSet<KeyedRecord>,
    ) -> Option<Overflow> {
        let mut overflow = self.overflow?;
        overflow.absent = before
            .map(|earlier| earlier.absent)
            .filter(|earlier| earlier.len() <= ABSENT_MAX)
            .unwrap_or_default();
        for (key, newest) in self.sought {
            match newest {
                Some(at) => holders.insert(KeyedRecord { key, at }),
                None => overflow.absent.insert(key),
            };
        }
        Some(overflow)
    }
}
