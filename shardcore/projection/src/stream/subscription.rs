//! One subscriber: what it was sent, what waits for it, what it lost. Sans-io.
//! Scope: one per subscription, on the core of its connection. Owns: its queue of shared frames and the bytes being
//! written.
//! Invariants: frames leave in offset order, and no offset is sent twice; the queue exceeds its limit only by one pull
//! (policy Block) or by one batch of a history page (pages are requested at a quarter of the limit);
//! every skipped record is counted in `dropped`; a durable stream skips none, because a slow subscriber reads from the
//! log.
//! Not here: when the shard is read (`feed`), what a filter lets through (`select`), the QUIC stream (`turn`).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use felix_runtime::planted::{self, Defect};
use felix_wire::client::Records;
use felix_wire::client::filter::Filter;
use felix_wire::client::trace_context::Sampled;
use felix_wire::compression::Format;
use felix_wire::features::Features;
use felix_wire::id::Offset;
use felix_wire::limits::EXPANSION_MAX;

use super::frame::{Frame, FrameLimits, View, cut};
use super::parked::{Span, Tail};
use super::ring::{CompressedSlot, Page, Slot};
use super::select::{Selection, Selector};

/// The policy for a subscriber that does not keep up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SlowSubscriber {
    /// The shard stops claiming offsets until the subscriber has caught up.
    Block,
    /// New records are skipped for it until its queue has room.
    DropNew,
    /// Its oldest queued records are skipped.
    DropOld,
}

/// Bound of a subscriber's queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueLimits {
    pub frames_max: usize,
    pub bytes_max: usize,
}

/// The largest page requested. Two pages, one being sent and one being read, keep the disk and the network busy.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// The most that a parked subscription keeps of a chunk, instead of reading it again. Chunks that the writer has joined
/// from several frames must be smaller.
pub const KEPT_BYTES_MAX: usize = 32 << 10;
/// What it keeps of a larger chunk. This covers the header, which depends on more than the frame's records.
const KEPT_PREFIX_BYTES: usize = 1 << 10;

/// Returns the records of a batch, or `None` if it is corrupt.
pub type Decompress<'a> = &'a mut dyn FnMut(&CompressedSlot) -> Option<Records>;

/// A subscription's settings.
#[derive(Clone, Copy, Debug)]
pub struct SubscriptionKind {
    pub limits: QueueLimits,
    pub policy: SlowSubscriber,
    /// The stream is durable, so records that do not fit the queue are read from its log later.
    pub logged: bool,
    /// The client gets offsets.
    pub offsets: bool,
    /// The client is also notified of offsets without records.
    pub skips: bool,
    pub view: View,
    /// What the client announced, which includes its codecs.
    pub features: Features,
}

/// Frame limits for history and for live records, which are divided at the shard's end when the subscription began.
#[derive(Clone, Copy, Debug)]
pub struct PageLimits {
    pub history: FrameLimits,
    pub live: FrameLimits,
}

/// Whether a subscription is catching up or live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Reading pages below its feed. The flag is set while a page request is in flight.
    CatchUp { requested: bool },
    /// Gets the feed's frames.
    Live,
}

/// Totals written to a subscription's stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivered {
    pub frames: u64,
    pub records: u64,
    pub payload_bytes: u64,
}

/// One subscriber's cursor and queue of outgoing frames.
#[derive(Debug)]
pub struct Subscription {
    phase: Phase,
    /// The first offset not yet queued or sent.
    next: Offset,
    queue: VecDeque<Arc<Frame>>,
    queue_bytes: usize,
    kind: SubscriptionKind,
    /// End of the shard when it began.
    live_from: Offset,
    /// Offsets without records right before the next frame.
    gap: u64,
    /// By how much pages are made smaller, because they grow when they are decompressed.
    page_divisor: usize,
    /// The caller's limit for the latest page.
    page_bytes_max: usize,
    /// The frame that was staged last, and the part of it that must be read again.
    staged_span: Span,
    tail: Option<Box<Tail>>,
    /// A stored batch that could not be decompressed.
    unreadable: Option<Range<Offset>>,
    /// DropNew: skipping until half of the queue is free.
    skipping: bool,
    /// Chunks of the frame being written to the stream.
    staged: VecDeque<Bytes>,
    /// The lowest offset not yet staged.
    undelivered: Offset,
    ending: Option<Bytes>,
    ended: bool,
    dropped: u64,
    /// How many of the dropped records `take_dropped` has reported.
    dropped_reported: u64,
    /// Totals since the last `take_delivered`.
    delivered: Delivered,
    /// If set, it collects the sampled records of the frames that it stages, for the caller to take.
    pub sampled: Option<Vec<Sampled>>,
    selector: Option<Box<Selector>>,
}

impl Subscription {
    /// A subscription whose first record is `start`; live from the beginning when `start` is the shard's `end`. `hello`
    /// goes out before everything else.
    pub fn new(start: Offset, end: Offset, kind: SubscriptionKind, hello: Bytes) -> Subscription {
        let phase = if start >= end { Phase::Live } else { Phase::CatchUp { requested: false } };
        Subscription {
            phase,
            next: start,
            queue: VecDeque::new(),
            queue_bytes: 0,
            kind,
            live_from: end,
            gap: 0,
            page_divisor: 1,
            page_bytes_max: PAGE_BYTES_MAX,
            staged_span: Span::default(),
            tail: None,
            unreadable: None,
            skipping: false,
            staged: VecDeque::from([hello]),
            undelivered: start,
            ending: None,
            ended: false,
            dropped: 0,
            dropped_reported: 0,
            delivered: Delivered::default(),
            sampled: None,
            selector: None,
        }
    }

    /// Makes a new subscription send only the records that match. Its view must be `View::Timed`.
    pub fn filtered(self, filter: Option<Arc<Filter>>) -> Subscription {
        assert!(filter.is_none() || self.kind.view == View::Timed, "only timed frames can leave records out");
        Subscription { selector: filter.map(|filter| Box::new(Selector::new(filter, self.next))), ..self }
    }

    /// Makes a new subscription send only the records that also match one of `permitted`. Call it after `filtered`.
    pub fn limited_to(self, permitted: Option<Arc<[Filter]>>) -> Subscription {
        let Some(permitted) = permitted else { return self };
        let mut this = if self.selector.is_some() { self } else { self.filtered(Some(Arc::default())) };
        this.selector = this.selector.map(|selector| Box::new(selector.limited_to(permitted)));
        this
    }

    /// Whether its filter has frames to scan. If `chunk` then returns nothing, the caller should call `allow_scan`.
    #[inline]
    pub fn needs_scan(&self) -> bool {
        self.selector.is_some() && !self.queue.is_empty()
    }

    /// Lets its filter do about this much work, which is counted in bytes read from a log.
    pub fn allow_scan(&mut self, work: usize) {
        self.selector.iter_mut().for_each(|selector| selector.allow(work));
    }

    /// The work that its filter has done since `allow_scan`.
    pub fn scan_work(&self) -> usize {
        self.selector.as_ref().map_or(0, |selector| selector.work())
    }

    /// Has it send its position, if its filter has left out records since the last frame. Returns whether it will.
    pub fn request_report(&mut self) -> bool {
        self.selector.as_mut().is_some_and(|selector| selector.request_report())
    }

    /// The number of records dropped so far.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Totals written to the stream since the last call.
    pub fn take_delivered(&mut self) -> Delivered {
        std::mem::take(&mut self.delivered)
    }

    /// The number of records dropped since the last call.
    pub fn take_dropped(&mut self) -> u64 {
        self.dropped - std::mem::replace(&mut self.dropped_reported, self.dropped)
    }

    /// Frames queued.
    pub fn depth(&self) -> usize {
        self.queue.len()
    }

    /// Bytes queued; subscriptions of one shard hold the same frames.
    pub fn queue_bytes(&self) -> usize {
        self.queue_bytes
    }

    /// Changes the queue's byte limit. Frames already over it stay until they are written, or dropped under the policy.
    pub fn set_queue_bytes_max(&mut self, bytes_max: usize) {
        self.kind.limits.bytes_max = bytes_max;
    }

    /// The first offset that has not gone to the stream.
    pub fn undelivered(&self) -> Offset {
        self.undelivered
    }

    /// Whether the stream is durable.
    pub fn is_logged(&self) -> bool {
        self.kind.logged
    }

    /// The first offset that is neither staged nor queued.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Where to resume once the queue is written. Skipped offsets are read again, since only a later record reports them.
    pub fn resume_from(&self) -> Offset {
        Offset(self.next.0 - self.gap)
    }

    /// Bytes queued or staged.
    pub fn held_bytes(&self) -> usize {
        self.queue_bytes + self.staged.iter().map(Bytes::len).sum::<usize>()
    }

    /// The offset and size of the page that the caller should pull from the owner, if any. A page is requested while
    /// the previous one is being sent, so that reading and sending overlap.
    pub fn wants_page(&mut self) -> Option<(Offset, usize)> {
        self.needs_page().then(|| self.request_page(PAGE_BYTES_MAX))
    }

    /// Whether the caller should call `request_page`, now or when it has the memory.
    #[inline]
    pub fn needs_page(&self) -> bool {
        let frames_max = self.kind.limits.frames_max / 2;
        let has_room = || self.queue_bytes <= self.page_bytes() && self.queue.len() <= frames_max;
        self.phase == Phase::CatchUp { requested: false }
            && self.ending.is_none()
            && (self.queue.is_empty() || has_room())
    }

    /// The offset and stored size of a page that takes about `bytes_max` once it is queued.
    pub fn request_page(&mut self, bytes_max: usize) -> (Offset, usize) {
        (self.phase, self.page_bytes_max) = (Phase::CatchUp { requested: true }, bytes_max);
        let bytes = self.page_bytes().div_ceil(self.page_divisor);
        self.tail.as_ref().map_or((self.next, bytes), |tail| (tail.span.base, bytes.max(tail.page_bytes())))
    }

    /// Drops the queued frames of a durable stream, to read them from the log again. No page may be in flight. Returns
    /// false if the subscription has to send them, because it is ending.
    pub fn unqueue(&mut self) -> bool {
        debug_assert!(self.kind.logged && self.phase != Phase::CatchUp { requested: true });
        if self.ending.is_some() {
            return false;
        }
        (self.queue, self.queue_bytes, self.gap, self.unreadable) = (VecDeque::new(), 0, 0, None);
        (self.next, self.phase) = (self.undelivered, Phase::CatchUp { requested: false });
        true
    }

    /// Like `unqueue`, and also frees the frame that is being written. `unwritten` is what the stream has not taken of
    /// the latest chunk. It is replaced with a small copy, which the caller must write before it requests a page.
    pub fn park(&mut self, unwritten: &mut Bytes) {
        if !self.unqueue() {
            return;
        }
        let mut kept = Vec::new();
        for chunk in std::iter::once(std::mem::take(unwritten)).chain(self.staged.drain(..)) {
            // Only the last chunk of the staged frame can be large.
            let (prefix, rest) =
                chunk.split_at(if chunk.len() > KEPT_BYTES_MAX { KEPT_PREFIX_BYTES } else { chunk.len() });
            kept.extend_from_slice(prefix);
            if !rest.is_empty() {
                self.tail = Some(Box::new(Tail::new(self.staged_span, rest)));
            }
        }
        *unwritten = kept.into();
    }

    /// Drops the newest frames of an in-memory stream's queue, until it holds at most `bytes_max`.
    pub fn shed(&mut self, bytes_max: usize) {
        let may_drop =
            !self.kind.logged && self.kind.policy != SlowSubscriber::Block && self.ending.is_none();
        while may_drop
            && self.queue_bytes > bytes_max
            && self.queue.len() > 1
            && let Some(frame) = self.queue.pop_back()
        {
            self.queue_bytes -= frame.cost();
            self.lose(u64::from(frame.count));
        }
    }

    /// Whether it holds frames that the subscriptions at `feed_end` have passed or never had.
    pub fn is_behind(&self, feed_end: Offset) -> bool {
        self.queue.back().is_some_and(|last| last.end() < feed_end)
    }

    /// Whether its last frame is decided.
    pub fn is_ending(&self) -> bool {
        self.ending.is_some()
    }

    /// Whether it was parked within a frame that it cannot finish. The caller must reset its stream.
    #[inline]
    pub fn is_broken(&self) -> bool {
        self.tail.as_ref().is_some_and(|tail| tail.is_lost() || self.ending.is_some())
    }

    /// Takes the requested page. Returns true if it reached `feed_end`, which makes the subscription live.
    pub fn take_page(&mut self, page: &Page, feed_end: Offset, limits: PageLimits) -> bool {
        self.take_page_with(page, feed_end, limits, &mut CompressedSlot::records)
    }

    /// Like `take_page`, with the caller's way to decompress.
    pub fn take_page_with(
        &mut self,
        page: &Page,
        feed_end: Offset,
        limits: PageLimits,
        decompress: Decompress<'_>,
    ) -> bool {
        if self.phase != (Phase::CatchUp { requested: true }) || self.ending.is_some() {
            return false;
        }
        if let Some(tail) = &mut self.tail {
            let Some(bytes) = tail.rebuild(page, self.kind.view, self.kind.offsets) else {
                self.phase = Phase::CatchUp { requested: false };
                return false;
            };
            self.staged.push_back(bytes);
            self.tail = None;
        }
        if self.queue_page(page, limits, decompress) {
            self.pass(page.next);
        }
        let live = self.next >= feed_end;
        self.phase = if live { Phase::Live } else { Phase::CatchUp { requested: false } };
        live
    }

    /// The offsets of a batch that stopped the last page. The caller must end the subscription.
    pub fn take_unreadable(&mut self) -> Option<Range<Offset>> {
        self.unreadable.take()
    }

    /// Whether it gets its frames from the feed.
    pub fn is_live(&self) -> bool {
        self.phase == Phase::Live
    }

    /// About what the latest page was meant to take in the queue.
    pub fn page_bytes(&self) -> usize {
        (self.kind.limits.bytes_max / 4).min(self.page_bytes_max).clamp(1, PAGE_BYTES_MAX)
    }

    /// Returns false if the rest of the page has to be read again.
    fn queue_page(&mut self, page: &Page, limits: PageLimits, decompress: Decompress<'_>) -> bool {
        let (mut slots, mut compressed) = (page.slots.iter().peekable(), page.compressed.iter().peekable());
        let (before, page_bytes) = (self.queue_bytes, self.page_bytes());
        while slots.peek().is_some() || compressed.peek().is_some() {
            if self.kind.logged && self.queue_bytes - before >= 2 * page_bytes {
                self.page_divisor = EXPANSION_MAX.min(2 * self.page_divisor);
                return false;
            }
            if let Some(slot) =
                slots.next_if(|slot| compressed.peek().is_none_or(|next| slot.base < next.base))
            {
                self.queue_slot(slot, limits);
            } else if let Some(slot) =
                compressed.next().filter(|slot| !self.queue_compressed(slot, limits, decompress))
            {
                self.unreadable = Some(slot.base..slot.end());
                return false;
            }
        }
        if self.queue_bytes - before < page_bytes / 2 {
            self.page_divisor = self.page_divisor.div_ceil(2);
        }
        true
    }

    fn queue_slot(&mut self, slot: &Slot, limits: PageLimits) {
        if slot.end() <= self.next || slot.compressed().is_some_and(|whole| self.queue_whole(&whole)) {
            return;
        }
        self.pass(slot.base);
        let from = self.next.max(slot.base);
        self.next = slot.end();
        let limits = if from < self.live_from { limits.history } else { limits.live };
        cut(slot, from, limits, |frame| self.push(frame));
    }

    /// Returns false if the batch cannot be decompressed.
    fn queue_compressed(
        &mut self,
        slot: &CompressedSlot,
        limits: PageLimits,
        decompress: Decompress<'_>,
    ) -> bool {
        if slot.end() <= self.next || self.queue_whole(slot) {
            return true;
        }
        let Some(records) = decompress(slot) else { return false };
        self.queue_slot(&Slot::new(slot.base, slot.appended_ms, records), limits);
        true
    }

    /// Queues a batch without decompressing it, if the client can take it so.
    fn queue_whole(&mut self, slot: &CompressedSlot) -> bool {
        let takes = self.takes_compressed(slot);
        if takes {
            self.pass(slot.base);
            self.next = slot.end();
            self.push(Arc::new(Frame::compressed(slot.clone(), 0)));
        }
        takes
    }

    /// Whether the client reads the batch's codec and metadata, and wants all its records.
    fn takes_compressed(&self, slot: &CompressedSlot) -> bool {
        let SubscriptionKind { features, view, .. } = self.kind;
        let Format::Run(codec) = slot.body.format else { return false };
        features.contains(codec.feature() | Features::BINARY_MESSAGES)
            && (view.has_entries() || !slot.annotated)
            && self.selector.is_none()
            && slot.base >= self.next
    }

    /// Advances to `offset` if that is ahead. The skipped offsets are a gap in a log, or lost records in a ring.
    fn pass(&mut self, offset: Offset) {
        let passed = offset.0.saturating_sub(self.next.0);
        if passed == 0 {
            return;
        }
        self.next = offset;
        if self.kind.logged {
            self.gap += passed;
        } else {
            self.lose(passed);
        }
    }

    /// The requested page is gone: continues from `oldest`, the first offset that the log still holds.
    pub fn lose_until(&mut self, oldest: Offset) {
        self.tail.iter_mut().for_each(|tail| tail.lose());
        self.lose(oldest.0.saturating_sub(self.next.0));
        self.next = self.next.max(oldest);
        if self.queue.is_empty() {
            self.undelivered = self.undelivered.max(oldest);
        }
        self.phase = Phase::CatchUp { requested: false };
    }

    /// Gives a subscription that is catching up the records that the shard still held when it ended.
    pub fn take_rest(&mut self, rest: &Page, limits: PageLimits) {
        if let Phase::CatchUp { requested } = &mut self.phase {
            *requested = true;
            self.take_page(rest, rest.next, limits);
        }
    }

    /// Offers a frame from the feed. Returns true if the subscription has new work.
    pub fn offer(&mut self, frame: &Arc<Frame>) -> bool {
        if self.phase != Phase::Live || self.ending.is_some() || frame.end() <= self.next {
            return false;
        }
        if frame.compressed_slot().is_some_and(|slot| !self.takes_compressed(slot)) {
            return false;
        }
        if self.kind.logged {
            return self.offer_logged(frame);
        }
        if frame.base > self.next {
            self.lose(frame.base.0 - self.next.0);
        }
        let partial = frame.base < self.next;
        let frame = if partial { Arc::new(frame.starting_at(self.next)) } else { Arc::clone(frame) };
        self.next = frame.end();
        match self.kind.policy {
            SlowSubscriber::Block => {}
            SlowSubscriber::DropNew => {
                let frames_max = self.kind.limits.frames_max;
                let keep = if self.skipping { frames_max / 2 } else { frames_max };
                self.skipping = self.is_over(frame.cost(), keep);
                if self.skipping {
                    self.lose(u64::from(frame.count));
                    return false;
                }
            }
            SlowSubscriber::DropOld => {
                while self.is_over(frame.cost(), self.kind.limits.frames_max) && self.drop_oldest() {}
            }
        }
        self.push(frame);
        true
    }

    /// Drops nothing: a frame that does not fit, or that follows offsets the feed did not see, is read from the log.
    fn offer_logged(&mut self, frame: &Arc<Frame>) -> bool {
        let gap = frame.base > self.next;
        if gap || self.is_over(frame.cost(), self.kind.limits.frames_max) {
            self.phase = Phase::CatchUp { requested: false };
            return gap;
        }
        let partial = frame.base < self.next;
        let frame = if partial { Arc::new(frame.starting_at(self.next)) } else { Arc::clone(frame) };
        self.next = frame.end();
        self.push(frame);
        true
    }

    /// Whether nothing is queued or staged, so that no pending write will revisit the subscription.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.staged.iter().all(Bytes::is_empty)
    }

    /// Whether the feed must pause: the policy is Block, the queue is full, and the stream is not durable.
    pub fn blocks(&self) -> bool {
        self.kind.policy == SlowSubscriber::Block
            && !self.kind.logged
            && self.is_over(0, self.kind.limits.frames_max)
    }

    /// Ends the subscription after the queued frames (`after_queue`) or after the staged frame. `last` is the closing
    /// frame and may be empty. The first end wins, except that on a durable stream a later end that drops queued frames
    /// replaces it, since its resume offset would skip them. In memory the first end may name offsets of another
    /// incarnation, so it stays and the dropped records are lost.
    pub fn end(&mut self, last: Bytes, after_queue: bool) {
        if after_queue || self.queue.is_empty() {
            self.ending.get_or_insert(last);
            return;
        }
        if self.ending.is_none() || self.kind.logged {
            self.ending = Some(last);
        } else {
            self.lose(self.queue.iter().map(|frame| u64::from(frame.count)).sum());
        }
        self.queue.clear();
        self.queue_bytes = 0;
    }

    /// The chunk to write now, in `staged` order. None when nothing is ready.
    pub fn chunk(&mut self) -> Option<&mut Bytes> {
        while self.staged.front().is_some_and(Bytes::is_empty) {
            self.staged.pop_front();
        }
        if self.staged.is_empty() {
            self.stage();
        }
        self.staged.front_mut()
    }

    /// Whether everything is written, so the stream should be finished.
    pub fn is_done(&self) -> bool {
        self.ended && self.staged.iter().all(Bytes::is_empty)
    }

    fn stage(&mut self) {
        if self.selector.is_some() && self.stage_selection() {
            return;
        }
        if let Some(frame) = self.queue.pop_front() {
            self.queue_bytes -= frame.cost();
            (self.undelivered, self.staged_span) = (frame.end(), Span::of(&frame));
            if let Some(sampled) = &mut self.sampled {
                sampled.extend_from_slice(frame.sampled());
            }
            self.delivered.frames += 1;
            self.delivered.records += u64::from(frame.count);
            self.delivered.payload_bytes += frame.payload_bytes(self.kind.view) as u64;
            let (head, body) = frame.chunks(self.kind.view, self.kind.offsets);
            self.staged.push_back(head);
            self.staged.push_back(body);
        } else if let Some(last) = self.ending.as_mut().filter(|_| !self.ended && self.tail.is_none()) {
            self.ended = true;
            let last = std::mem::take(last);
            if !last.is_empty() {
                self.staged.push_back(last);
            }
        }
    }

    /// Scans the queue and stages the filter's next frame. Returns false if it has nothing left to scan or to send.
    fn stage_selection(&mut self) -> bool {
        // The end of a parked frame comes before any other.
        let Some(selector) = self.selector.as_mut().filter(|_| self.tail.is_none() && !self.ended) else {
            return false;
        };
        let is_live = self.phase == Phase::Live;
        while let Some(frame) = self.queue.front_mut() {
            let count = selector.scan(frame, !is_live);
            if count == 0 {
                break;
            }
            self.undelivered = selector.scanned();
            self.queue_bytes -= frame.cost();
            if count < frame.count {
                *frame = Arc::new(frame.starting_at(self.undelivered));
                self.queue_bytes += frame.cost();
                break;
            }
            self.queue.pop_front();
        }
        if self.queue.is_empty() {
            selector.rest(is_live);
        }
        // A client may be waiting for the end that the shard had when it subscribed.
        if selector.owes_report_below(self.live_from) || self.ending.is_some() && self.queue.is_empty() {
            selector.request_report();
        }
        let Some(Selection { head, large, records, payload_bytes }) = selector.finish(self.sampled.as_mut())
        else {
            return !self.queue.is_empty();
        };
        self.delivered.frames += 1;
        self.delivered.records += u64::from(records);
        self.delivered.payload_bytes += payload_bytes as u64;
        self.staged.push_back(head);
        if let Some(frame) = large {
            self.staged_span = Span::of(&frame);
            self.staged.push_back(frame.run().bytes().clone());
        }
        true
    }

    fn push(&mut self, frame: Arc<Frame>) {
        let gap = std::mem::take(&mut self.gap);
        let reports_gap =
            gap > 0 && self.kind.offsets && self.kind.skips && !planted::is(Defect::GapUnreported);
        let frame = if reports_gap { Arc::new(frame.behind_gap(gap)) } else { frame };
        self.queue_bytes += frame.cost();
        self.queue.push_back(frame);
    }

    fn is_over(&self, more_bytes: usize, frames_max: usize) -> bool {
        let bytes_over = self.queue_bytes + more_bytes > self.kind.limits.bytes_max;
        self.queue.len() >= frames_max.max(1) || (bytes_over && !self.queue.is_empty())
    }

    fn drop_oldest(&mut self) -> bool {
        let Some(frame) = self.queue.pop_front() else { return false };
        self.queue_bytes -= frame.cost();
        self.undelivered = frame.end();
        self.lose(u64::from(frame.count));
        true
    }

    fn lose(&mut self, records: u64) {
        self.dropped += records;
    }
}
