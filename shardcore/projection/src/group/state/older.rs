//! Makes a group on an added shard follow its keys from the older shards. Sans-io. Scope: part of [`Group`]; not durable.
//! Invariants: a group without settings first copies those of shard 0. An ordered group delivers nothing until it has read the
//! keys of the older shards' unsettled records, and then sets aside only the records with those keys. A poll starts the
//! questions. They go on without one while the group is held up, so that what it reports stays current.
//! Not here: one older shard (`shard`), reading its keys (`scan`), answering (`group::growth`).
//!
//! A new leader, and a group that was moved by a seek, reads the keys again. Records only ever settle between two such
//! readings, apart from a redriven dead letter, which had already released its key.

mod scan;
mod shard;

use std::sync::Arc;

use felix_control::StallCause;
use felix_runtime::clock::Tick;
use felix_wire::client::Earlier;
use felix_wire::routing::key_hash;

use super::{Extent, Group, STALLED_AFTER, Stall};
use crate::group::claims::{ConnectionId, Run, State};
use crate::lineage::{Inquiry, InquiryReply, KeyedRecord, Lineage, Question};
use scan::Room;
use shard::OlderShard;

/// About the most records of older shards that a group tracks one by one. A filter stands for the rest.
const HOLDERS_MAX: usize = 1 << 18;

/// What a group knows about the shards that are older than its own.
#[derive(Debug, Default)]
pub(super) struct Older {
    lineage: Option<Arc<Lineage>>,
    settings: Option<SettingsCopy>,
    /// The older shards that may hold keys.
    shards: Vec<OlderShard>,
}

/// The group has no settings, and has not seen those of shard 0.
#[derive(Debug)]
struct SettingsCopy {
    sent: Option<Tick>,
    /// A group that has already made progress here keeps working while shard 0 is unavailable.
    holds_polls: bool,
    failing_since: Option<Tick>,
}

impl Older {
    /// Whether the group may not deliver any record yet.
    #[inline]
    pub(crate) fn holds_polls(&self) -> bool {
        self.lineage.as_ref().is_some_and(|lineage| {
            lineage.boundaries.is_empty()
                || self.settings.as_ref().is_some_and(|copy| copy.holds_polls)
                || self.shards.iter().any(|shard| !shard.is_read())
        })
    }

    /// Whether a reply that is due shortly may give records to a poll whose wait ends at `until`.
    #[inline]
    pub(crate) fn is_undecided(&self, until: Tick) -> bool {
        self.settings.as_ref().is_some_and(|copy| copy.holds_polls)
            || self.shards.iter().any(|shard| shard.is_undecided(until))
    }

    /// Sets a record aside if an older one holds its key, and returns whether it did.
    #[inline]
    pub(crate) fn sets_aside(&mut self, at: u64, key: &[u8]) -> bool {
        if self.shards.is_empty() {
            return false;
        }
        let record = KeyedRecord { key: key_hash(key), at };
        self.shards.iter_mut().any(|shard| shard.sets_aside(record))
    }

    /// The number of records that are set aside.
    pub(crate) fn blocked(&self) -> usize {
        self.shards.iter().map(OlderShard::blocked).sum()
    }

    /// An older record that one of them waits for.
    pub(crate) fn blocked_by(&self) -> Option<Earlier> {
        self.shards.iter().find_map(OlderShard::blocked_by)
    }

    /// An older shard that has been asked for its settings or keys, and that every record waits for.
    pub(crate) fn awaited_shard(&self) -> Option<u32> {
        let reading = || self.shards.iter().find(|shard| shard.is_awaited()).map(|shard| shard.index);
        self.settings_failing_since().map(|_| 0).or_else(reading)
    }

    /// Why records have been waiting for an older shard, unless that is only for their keys' turn.
    pub(crate) fn stall(&self, now: Tick) -> Option<Stall> {
        match self.settings_failing_since() {
            Some(since) if now >= since + STALLED_AFTER => {
                Some(Stall { cause: StallCause::OlderUnavailable, awaited_shard: Some(0) })
            }
            _ => self.shards.iter().filter_map(|shard| shard.stall(now)).min_by_key(|stall| stall.cause),
        }
    }

    fn settings_failing_since(&self) -> Option<Tick> {
        self.settings.as_ref().filter(|copy| copy.holds_polls)?.failing_since
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.shards.iter().map(OlderShard::memory_bytes).sum()
    }

    fn holders(&self) -> usize {
        self.shards.iter().map(OlderShard::holders).sum()
    }
}

impl Group {
    /// Asks the older shards the questions that are due. `is_full`: the tenant has used up its memory.
    #[inline]
    pub(crate) fn follow_keys(
        &mut self,
        name: &str,
        lineage: Option<&Arc<Lineage>>,
        is_full: bool,
        now: Tick,
        out: &mut Vec<Inquiry>,
    ) {
        if self.backlog.older.lineage.as_ref().map(Arc::as_ptr) != lineage.map(Arc::as_ptr) {
            self.start_following(lineage);
        }
        let Some(lineage) = lineage else { return };
        let (until, older) = (self.waits.first().map(|(until, _)| *until), &mut self.backlog.older);
        let mut send = |to, question| out.push(Inquiry { to, group: Some(name.into()), sent: now, question });
        let is_wanted = until.is_some() || older.settings_failing_since().is_some();
        if let Some(copy) = older.settings.as_mut().filter(|copy| copy.sent.is_none() && is_wanted) {
            copy.sent = Some(now);
            send(0, Question::Unsettled { group: name.into(), offsets: 0..0 });
        }
        let room = match older.holders() {
            _ if is_full => Room::SmallFilter,
            HOLDERS_MAX.. => Room::Filter,
            _ => Room::Holders,
        };
        for shard in &mut older.shards {
            shard.room = room;
            if shard.next_question_at(until).is_some_and(|due| due <= now) {
                shard.forget_finished(|at| self.durable.is_finished(at));
                send(shard.index, shard.next_question(name, lineage, until, now));
            }
        }
    }

    #[cold]
    fn start_following(&mut self, lineage: Option<&Arc<Lineage>>) {
        let options = self.durable.options();
        let boundaries = lineage.map_or(&[][..], |lineage| &lineage.boundaries);
        let with_records = (0..).zip(boundaries).filter(|(_, boundary)| options.ordered && **boundary > 0);
        let older = Older {
            lineage: lineage.cloned(),
            settings: (options.is_default() && !boundaries.is_empty()).then_some(SettingsCopy {
                sent: None,
                holds_polls: true,
                failing_since: None,
            }),
            shards: with_records.map(|(index, boundary)| OlderShard::new(index, *boundary)).collect(),
        };
        let before = std::mem::replace(&mut self.backlog.older, older);
        before.shards.into_iter().flat_map(OlderShard::into_blocked).for_each(|at| self.make_ready(at));
    }

    /// When [`Self::follow_keys`] is next due.
    pub(super) fn next_question_at(&self) -> Option<Tick> {
        let until = self.waits.first().map(|(until, _)| *until);
        self.backlog.older.shards.iter().filter_map(|shard| shard.next_question_at(until)).min()
    }

    /// Takes an older shard's reply, or `None` if it gave none.
    pub(crate) fn handle_reply(
        &mut self,
        inquiry: &Inquiry,
        reply: Option<InquiryReply>,
        now: Tick,
        extent: Extent,
    ) {
        let Older { settings, shards, .. } = &mut self.backlog.older;
        if let Some(copy) = settings {
            if copy.sent.take_if(|sent| *sent == inquiry.sent).is_none() {
                return;
            }
            let Some(InquiryReply::Unsettled { options, .. }) = reply else {
                copy.failing_since.get_or_insert(now);
                copy.holds_polls &= self.durable.position().unwrap_or(0) == 0;
                return;
            };
            *settings = None;
            if self.durable.options().is_default() {
                self.configure(options, extent);
            }
        } else if let Some(shard) = shards.iter_mut().find(|shard| shard.index == inquiry.to) {
            let released = shard.handle_reply(inquiry, reply, now);
            shards.retain(|shard| !shard.is_done());
            released.into_iter().for_each(|at| self.make_ready(at));
        }
    }

    /// The first record that a consumer on `connection` must let pass before it takes later records of its key from another
    /// shard: one that can be delivered now, or that this connection or a member with a lease has claimed.
    pub(crate) fn first_pending(&self, connection: ConnectionId, extent: Extent) -> u64 {
        let is_pending = |run: &Run| match run.slot.state {
            State::Claimed { lease, connection: by, .. } => lease.is_some() || by == connection,
            State::Exhausted => false,
            _ => true,
        };
        let reached = self.next.max(extent.start).max(self.durable.position().unwrap_or(0));
        let unreached = self.durable.unfinished_from(reached);
        self.claims.within(0, unreached).find(is_pending).map_or(unreached, |run| run.start)
    }
}
