//! The keys that one older shard still holds for a group, and the records that wait for them. Sans-io.
//! Scope: one per ordered group and older shard, until that shard holds no key.
//! Invariants: one question is in flight at a time; a key is released only after the older shard has reported each of its
//! records as settled.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use felix_control::StallCause;
use felix_runtime::clock::Tick;
use felix_wire::client::Earlier;
use felix_wire::id::Offset;

use super::scan::{Overflow, Room, Scan};
use crate::group::{STALLED_AFTER, Stall};
use crate::lineage::{Inquiry, InquiryReply, KeyedRecord, Lineage, Question};

/// The most records that one question checks.
const CHECKS_MAX: usize = 4_096;
/// How often records are checked while others wait for them, and otherwise, when that only frees memory.
const BLOCKED_PAUSE: Duration = Duration::from_millis(200);
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// The longest pause between two scans.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The memory of an entry in a set.
const ENTRY_BYTES: usize = 40;

#[derive(Debug, Default)]
pub(super) struct OlderShard {
    pub index: u32,
    boundary: u64,
    pub room: Room,
    /// The first scan is complete, so every key that it holds is in `holders` or matches `overflow`.
    is_read: bool,
    scan: Option<Box<Scan>>,
    /// No scan continues or begins before this time.
    scan_at: Tick,
    holders: BTreeSet<KeyedRecord>,
    overflow: Option<Overflow>,
    /// Records of the group's own shard.
    blocked: BTreeSet<KeyedRecord>,
    /// Their keys that match `overflow`, but have no holder.
    unconfirmed: BTreeSet<u64>,
    /// When the question in flight was sent, and the holders that it checks.
    sent: Option<Tick>,
    checking: Vec<KeyedRecord>,
    /// Where the next check starts, if one question cannot cover every record.
    cursor: KeyedRecord,
    /// When the last conclusive check was sent.
    checked: Tick,
    /// When the last check or the first scan ended. `None` if the next check is due at once.
    paused_at: Option<Tick>,
    failing_since: Option<Tick>,
}

impl OlderShard {
    pub(crate) fn new(index: u32, boundary: u64) -> OlderShard {
        OlderShard { index, boundary, ..OlderShard::default() }
    }

    /// Whether all keys that it holds are known.
    pub(crate) fn is_read(&self) -> bool {
        self.is_read
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_read && self.holders.is_empty() && self.overflow.is_none()
    }

    /// Whether the first scan is in progress.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.is_read && self.scan.is_some()
    }

    /// Whether it has yet to confirm, as of `until`, that the group must wait.
    pub(crate) fn is_undecided(&self, until: Tick) -> bool {
        !self.is_read || !self.unconfirmed.is_empty() || !self.blocked.is_empty() && self.checked < until
    }

    /// Why records have been waiting for this shard, unless that is only for their keys' turn.
    pub(crate) fn stall(&self, now: Tick) -> Option<Stall> {
        let has_lasted = |since: Option<Tick>| since.is_some_and(|since| now >= since + STALLED_AFTER);
        let cause = if self.is_read && self.blocked.is_empty() {
            return None;
        } else if has_lasted(self.failing_since) || has_lasted(self.sent) {
            StallCause::OlderUnavailable
        } else if !self.is_read && has_lasted(self.scan.as_ref().map(|scan| scan.started)) {
            StallCause::OlderBacklog
        } else {
            return None;
        };
        Some(Stall { cause, awaited_shard: Some(self.index) })
    }

    pub(crate) fn holders(&self) -> usize {
        self.holders.len()
    }

    pub(crate) fn blocked(&self) -> usize {
        self.blocked.len()
    }

    pub(crate) fn blocked_by(&self) -> Option<Earlier> {
        let holder = self.holders.range(of_key(self.blocked.first()?.key)).next_back()?;
        Some(Earlier { shard: self.index, offset: Offset(holder.at) })
    }

    pub(crate) fn into_blocked(self) -> impl Iterator<Item = u64> {
        self.blocked.into_iter().map(|record| record.at)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let overflows = self.overflow.iter().chain(self.scan.iter().flat_map(|scan| &scan.overflow));
        let overflow_bytes: usize =
            overflows.map(|overflow| overflow.filter_bytes() + ENTRY_BYTES * overflow.entries()).sum();
        let entries = self.holders.len() + self.blocked.len() + self.unconfirmed.len();
        size_of::<Self>()
            + overflow_bytes
            + ENTRY_BYTES * (entries + self.scan.as_ref().map_or(0, |scan| scan.entries()))
    }

    /// Sets a record aside if this shard may hold its key, and returns whether it did.
    pub(crate) fn sets_aside(&mut self, record: KeyedRecord) -> bool {
        let is_held = self.has_holder(record.key) || self.doubts(record.key);
        self.blocked.extend(is_held.then_some(record));
        is_held
    }

    /// Drops the blocked records that were finished without a delivery, among those that the next check covers.
    pub(crate) fn forget_finished(&mut self, is_finished: impl Fn(u64) -> bool) {
        for record in Vec::from_iter(page(&self.blocked, self.cursor).filter(|record| is_finished(record.at)))
        {
            self.blocked.remove(&record);
        }
    }

    /// When to call [`Self::next_question`]. The wait of the first poll ends at `until`, if there is a poll.
    pub(crate) fn next_question_at(&self, until: Option<Tick>) -> Option<Tick> {
        self.next_check_at(until)
            .into_iter()
            .chain(self.next_scan_at(until))
            .min()
            .filter(|_| self.sent.is_none())
    }

    fn next_check_at(&self, until: Option<Tick>) -> Option<Tick> {
        let is_failing = self.failing_since.is_some() && !self.blocked.is_empty();
        (self.is_read && (until.is_some() || is_failing)).then(|| match (self.paused_at, until) {
            (None, _) => Tick::ZERO,
            (Some(at), _) if self.blocked.is_empty() => at + IDLE_PAUSE,
            (Some(at), Some(until)) if self.checked < until => until.min(at + BLOCKED_PAUSE),
            (Some(at), _) => at + BLOCKED_PAUSE,
        })
    }

    fn next_scan_at(&self, until: Option<Tick>) -> Option<Tick> {
        // Once the holders are settled, another scan can replace the filter with holders.
        let is_useful = !self.is_read
            || self.scan.is_some()
            || !self.unconfirmed.is_empty()
            || self.holders.is_empty() && self.room == Room::Holders;
        (self.is_awaited() || is_useful && until.is_some()).then_some(self.scan_at)
    }

    /// The next question. `until` is as in [`Self::next_question_at`].
    pub(crate) fn next_question(
        &mut self,
        group: &str,
        lineage: &Lineage,
        until: Option<Tick>,
        now: Tick,
    ) -> Question {
        self.sent = Some(now);
        if self.next_check_at(until).is_some_and(|due| due <= now) {
            self.choose_checks();
            return Question::Settled {
                group: group.into(),
                offsets: self.checking.iter().map(|record| record.at).collect(),
            };
        }
        let from = self.overflow.as_ref().map_or(0, |overflow| overflow.from);
        let scan = || Box::new(Scan::new(from, self.boundary, &self.unconfirmed, now));
        self.scan.get_or_insert_with(scan).next_question(group, lineage)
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

    /// Takes a reply, or `None` if there was none. Returns the records that no longer wait for this shard.
    pub(crate) fn handle_reply(
        &mut self,
        inquiry: &Inquiry,
        reply: Option<InquiryReply>,
        now: Tick,
    ) -> Vec<u64> {
        if self.sent.take_if(|sent| *sent == inquiry.sent).is_none() {
            return Vec::new();
        }
        self.failing_since = reply.is_none().then(|| self.failing_since.unwrap_or(now));
        let mut released = Vec::new();
        if matches!(inquiry.question, Question::Settled { .. }) {
            let checking = std::mem::take(&mut self.checking);
            let goes_on = match reply {
                Some(InquiryReply::Settled(settled)) => self.release(&checking, settled, &mut released),
                _ => false,
            };
            self.paused_at = (!goes_on).then_some(now);
            if !goes_on {
                self.checked = inquiry.sent;
            }
        } else if let Some((reply, scan)) = reply.zip(self.scan.as_mut()) {
            scan.handle_reply(&inquiry.question, reply, self.room, &mut self.holders);
            if let Some(scan) = self.scan.take_if(|scan| scan.is_complete()) {
                released = self.finish_scan(*scan, now);
            }
        } else {
            self.scan_at = now + BLOCKED_PAUSE;
        }
        released
    }

    /// Returns the records whose keys turn out to be free.
    fn finish_scan(&mut self, scan: Scan, now: Tick) -> Vec<u64> {
        // Each scan reads the older shard's backlog again, so a long one is followed by a pause.
        self.scan_at = now + now.saturating_since(scan.started).min(SCAN_PAUSE_MAX);
        self.overflow = scan.finish(self.overflow.take(), &mut self.holders);
        if !std::mem::replace(&mut self.is_read, true) {
            self.paused_at = Some(now);
        }
        let mut released = Vec::new();
        for key in std::mem::take(&mut self.unconfirmed) {
            if !self.has_holder(key) {
                self.release_key(key, &mut released);
            }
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
            if self.has_holder(key) {
                goes_on |= gone == same.len();
            } else {
                self.release_key(key, released);
            }
        }
        goes_on
    }

    /// Releases the records of a key that has no holder, unless the next scan must confirm that first.
    fn release_key(&mut self, key: u64, released: &mut Vec<u64>) {
        if self.blocked.range(of_key(key)).next().is_some() && !self.doubts(key) {
            released.extend(self.blocked.extract_if(of_key(key), |_| true).map(|record| record.at));
        }
    }

    /// Whether the filter matches a key. If so, the next scan seeks it.
    fn doubts(&mut self, key: u64) -> bool {
        let matches = self.overflow.as_ref().is_some_and(|overflow| overflow.may_hold(key));
        self.unconfirmed.extend(matches.then_some(key));
        matches
    }

    fn has_holder(&self, key: u64) -> bool {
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
