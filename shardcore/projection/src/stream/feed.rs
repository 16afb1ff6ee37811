//! Reads one shard for all subscribers of one core. Sans-io.
//! Scope: one per core and generation of a shard with subscribers there. Owns: how far the core has read, and whether a
//! pull is in flight.
//! Invariants: plain frames arrive once and in offset order; no pull is sent while a Block subscriber's queue is full, so the
//! owner keeps the unread records and stops claiming at its limit.
//! Not here: the subscribers' queues (`subscription`), the ring (`shard`).

use std::sync::Arc;

use felix_wire::compression::Format;
use felix_wire::id::{CoreId, Offset};

use super::frame::{Frame, FrameLimits, cut};
use super::ring::Page;
use crate::id::SubToken;

/// Bytes requested per pull.
pub const PULL_BYTES: usize = 4 << 20;

/// One core's read position in a shard, shared by its subscribers there.
#[derive(Debug)]
pub struct Feed {
    pub owner: CoreId,
    /// Every subscription of the core on this shard.
    pub subscribers: Vec<SubToken>,
    /// Its subscribers report the sampled records that they send.
    pub is_traced: bool,
    /// One past the newest offset read; unknown until the first subscription is confirmed.
    end: Option<Offset>,
    pulling: bool,
    /// The subscription that last blocked the feed.
    blocked_by: Option<SubToken>,
}

impl Feed {
    /// A feed that has read nothing.
    pub fn new(owner: CoreId) -> Feed {
        Feed { owner, subscribers: Vec::new(), is_traced: false, end: None, pulling: false, blocked_by: None }
    }

    /// How far it has read.
    pub fn end(&self) -> Offset {
        self.end.unwrap_or(Offset(0))
    }

    /// Records that a subscription was confirmed with the shard ending at `end`. The first call sets the feed's start.
    pub fn confirmed(&mut self, end: Offset) {
        self.end.get_or_insert(end);
    }

    /// The offset to pull from, if the caller should send a pull now. `blocks` returns whether the feed must wait for a
    /// subscription. This runs on every write to every subscription, so it checks none while a pull is in flight, and
    /// otherwise checks the last blocker first.
    pub fn wants_pull(&mut self, blocks: impl Fn(SubToken) -> bool) -> Option<Offset> {
        let from = self.end?;
        if self.pulling || self.blocked_by.is_some_and(&blocks) {
            return None;
        }
        self.blocked_by = self.subscribers.iter().copied().find(|token| blocks(*token));
        if self.blocked_by.is_some() {
            return None;
        }
        self.pulling = true;
        Some(from)
    }

    /// Cuts the reply to a pull into frames.
    pub fn take_page(&mut self, page: &Page, limits: FrameLimits, each: impl FnMut(Arc<Frame>)) {
        if std::mem::take(&mut self.pulling) {
            self.take_rest(page, limits, each);
        } // otherwise it is for an earlier feed on this core
    }

    /// Cuts the records that the shard still held when it ended into frames.
    pub fn take_rest(&mut self, page: &Page, limits: FrameLimits, mut each: impl FnMut(Arc<Frame>)) {
        let from = self.end();
        for slot in page.slots.iter().filter(|s| s.end() > from) {
            // A subscriber that takes the whole batch in this form passes over the plain frames that follow.
            if let Some(whole) = slot.compressed().filter(|whole| whole.body.format != Format::Kafka) {
                let frame = Arc::new(Frame::compressed(whole, 0));
                if self.is_traced {
                    frame.find_sampled(&slot.records);
                }
                each(frame);
            }
            cut(slot, from, limits, &mut each);
        }
        self.end = Some(from.max(page.next));
    }
}
