//! The keys that one older shard still holds for a group, and the records that wait for them. Sans-io.
//! Scope: one per ordered group and older shard, until that shard holds no key.
//! Invariants: one question is in flight at a time; a key is released only after the older shard has reported each of its
//! records as settled.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::client::Earlier;
use felix_wire::id::Offset;

use crate::group::BACKLOG_MAX;
use crate::group::ranges::Ranges;
use crate::lineage::{Answer, Inquiry, KeyedRecord, Lineage, Question};

/// The most records that one question checks.
const CHECKS_MAX: usize = 4_096;
/// Unsettled records within this many offsets are read together.
const READ_SPAN: u64 = 8_192;
/// How often records are checked while others wait for them, and otherwise, when that only frees memory.
const BLOCKED_PAUSE: Duration = Duration::from_millis(200);
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// The memory of an entry in a set.
const ENTRY_BYTES: usize = 40;

#[derive(Debug, Default)]
pub(super) struct OlderShard {
    pub index: u32,
    boundary: u64,
    /// The unsettled records below this offset are in `unread` or `holders`, unless their keys did not move here.
    listed_end: u64,
    unread: Ranges,
    holders: BTreeSet<KeyedRecord>,
    /// Records of the group's own shard.
    blocked: BTreeSet<KeyedRecord>,
    /// When the question in flight was sent, and the holders that it checks.
    sent: Option<Tick>,
    checking: Vec<KeyedRecord>,
    /// Where the next check starts, if one question cannot cover every record.
    cursor: KeyedRecord,
    /// When the last conclusive check was sent.
    checked: Tick,
    /// When the last answer arrived. `None` if the next question is due at once.
    paused_at: Option<Tick>,
    /// The shard has more unsettled records than could be tracked, so their keys are not read yet.
    is_oversized: bool,
    failed: bool,
}

impl OlderShard {
    pub fn new(index: u32, boundary: u64) -> OlderShard {
        OlderShard { index, boundary, ..OlderShard::default() }
    }

    /// Whether all keys that it holds are known.
    pub fn is_read(&self) -> bool {
        self.listed_end >= self.boundary && self.unread.is_empty()
    }

    pub fn is_done(&self) -> bool {
        self.is_read() && self.holders.is_empty()
    }

    /// Whether reading the keys waits for the older shard to settle some records.
    pub fn is_paused(&self, is_full: bool) -> bool {
        !self.is_read() && (self.is_oversized || is_full && !self.holders.is_empty())
    }

    /// Whether a question is in flight.
    pub fn is_asking(&self) -> bool {
        self.sent.is_some()
    }

    /// Whether the last attempt to read keys failed.
    pub fn has_failed(&self) -> bool {
        self.failed && !self.is_read()
    }

    /// Whether it has yet to confirm, as of `until`, that the group must wait.
    pub fn is_undecided(&self, until: Tick) -> bool {
        !self.is_read() || !self.blocked.is_empty() && self.checked < until
    }

    pub fn holders(&self) -> usize {
        self.holders.len()
    }

    pub fn blocked(&self) -> usize {
        self.blocked.len()
    }

    pub fn blocked_by(&self) -> Option<Earlier> {
        let holder = self.holders.range(of_key(self.blocked.first()?.key)).next_back()?;
        Some(Earlier { shard: self.index, offset: Offset(holder.at) })
    }

    pub fn into_blocked(self) -> impl Iterator<Item = u64> {
        self.blocked.into_iter().map(|record| record.at)
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + ENTRY_BYTES * (self.holders.len() + self.blocked.len() + self.unread.ranges())
    }

    /// Sets a record aside if this shard holds its key, and returns whether it did.
    pub fn sets_aside(&mut self, record: KeyedRecord) -> bool {
        let is_held = self.holds(record.key);
        self.blocked.extend(is_held.then_some(record));
        is_held
    }

    /// Drops the blocked records that were finished without a delivery, among those that the next check covers.
    pub fn forget_finished(&mut self, is_finished: impl Fn(u64) -> bool) {
        for record in Vec::from_iter(page(&self.blocked, self.cursor).filter(|record| is_finished(record.at)))
        {
            self.blocked.remove(&record);
        }
    }

    /// When to call [`Self::ask`], given that the first poll's wait ends at `until`.
    pub fn next_question_at(&self, until: Tick) -> Option<Tick> {
        self.sent.is_none().then(|| match self.paused_at {
            None => Tick::ZERO,
            Some(at) if !self.is_read() => at + BLOCKED_PAUSE,
            Some(at) if self.blocked.is_empty() => at + IDLE_PAUSE,
            Some(at) if self.checked < until => until.min(at + BLOCKED_PAUSE),
            Some(at) => at + BLOCKED_PAUSE,
        })
    }

    /// The next question. `is_full`: there is no memory for more keys.
    pub fn ask(&mut self, group: &str, lineage: &Lineage, is_full: bool, now: Tick) -> Question {
        self.sent = Some(now);
        if self.is_read() || is_full && !self.holders.is_empty() {
            self.choose_checks();
            return Question::Settled {
                group: group.into(),
                offsets: self.checking.iter().map(|record| record.at).collect(),
            };
        }
        let Some((start, _)) = self.unread.iter().next() else {
            return Question::Unsettled { group: group.into(), offsets: self.listed_end..self.boundary };
        };
        let end =
            self.unread.within(start, start.saturating_add(READ_SPAN)).last().map_or(start, |(_, end)| end);
        Question::Keys { offsets: start..end, shard: lineage.shard, shards: lineage.shards }
    }

    /// A key's newest records settle last, so they show best whether it is still held.
    fn choose_checks(&mut self) {
        let next = Vec::from_iter(page(
            if self.blocked.is_empty() { &self.holders } else { &self.blocked },
            self.cursor,
        ));
        if let Some(last) = next.last() {
            self.cursor = KeyedRecord { at: last.at.saturating_add(1), ..*last };
        }
        self.checking = if self.blocked.is_empty() {
            next
        } else {
            let newest = |record: &KeyedRecord| {
                self.holders.range(of_key(record.key)).rev().take(CHECKS_MAX / next.len())
            };
            next.iter().flat_map(newest).copied().collect()
        };
    }

    /// Takes an answer, or `None` if there was none. Returns the records that no longer wait for this shard.
    pub fn answered(&mut self, inquiry: &Inquiry, answer: Option<Answer>, now: Tick) -> Vec<u64> {
        if self.sent.take_if(|sent| *sent == inquiry.sent).is_none() {
            return Vec::new();
        }
        let (checking, was_read) = (std::mem::take(&mut self.checking), self.is_read());
        self.failed = answer.is_none();
        let mut released = Vec::new();
        let goes_on = match (&inquiry.question, answer) {
            (Question::Unsettled { offsets, .. }, Some(Answer::Unsettled { ranges, next, .. }))
                if offsets.start == self.listed_end =>
            {
                let count = ranges
                    .iter()
                    .map(|range| range.end.saturating_sub(range.start))
                    .fold(0, u64::saturating_add);
                self.is_oversized = count > BACKLOG_MAX as u64;
                if !self.is_oversized {
                    ranges.into_iter().for_each(|range| self.unread.insert(range.start, range.end));
                    self.listed_end = next;
                }
                !self.is_oversized && !self.is_read()
            }
            (Question::Keys { offsets, .. }, Some(Answer::Keys { records, next })) => {
                self.holders.extend(records.into_iter().filter(|record| self.unread.contains(record.at)));
                self.unread.remove(offsets.start, next);
                !self.is_read()
            }
            (_, Some(Answer::Settled(settled))) => self.release(&checking, settled, &mut released),
            // A failure is reported after a pause, so the retry needs none.
            _ => !was_read,
        };
        self.paused_at = (!goes_on).then_some(now);
        if was_read && !goes_on {
            self.checked = inquiry.sent;
        }
        released
    }

    /// Forgets the holders that are settled. Returns whether another check is likely to find more.
    fn release(&mut self, checked: &[KeyedRecord], mut settled: Vec<u64>, released: &mut Vec<u64>) -> bool {
        settled.sort_unstable();
        let mut goes_on = 2 * settled.len() > CHECKS_MAX;
        for same in checked.chunk_by(|a, b| a.key == b.key) {
            let gone = same
                .iter()
                .filter(|record| settled.binary_search(&record.at).is_ok() && self.holders.remove(record))
                .count();
            let key = same[0].key;
            if self.holds(key) {
                goes_on |= gone == same.len();
            } else {
                released.extend(self.blocked.extract_if(of_key(key), |_| true).map(|record| record.at));
            }
        }
        goes_on
    }

    fn holds(&self, key: u64) -> bool {
        self.holders.range(of_key(key)).next().is_some()
    }
}

fn of_key(key: u64) -> RangeInclusive<KeyedRecord> {
    KeyedRecord { key, at: 0 }..=KeyedRecord { key, at: u64::MAX }
}

/// Up to [`CHECKS_MAX`] records from `cursor` on, wrapping around at the end.
fn page(records: &BTreeSet<KeyedRecord>, cursor: KeyedRecord) -> impl Iterator<Item = KeyedRecord> {
    records.range(cursor..).chain(records.range(..cursor)).copied().take(CHECKS_MAX)
}
