//! Subscriptions and frames against small models.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use felix_wire::Features;
use felix_wire::client::{Entry, EventBatch, Records, RecordsBuilder};
use felix_wire::compression::{Codec, Compressed};
use felix_wire::frame::FrameReader;
use felix_wire::id::{CoreId, Offset};
use proptest::prelude::*;

use super::feed::Feed;
use super::frame::{Frame, FrameLimits, View, cut};
use super::ring::{CompressedSlot, Page, Slot};
use super::subscription::{
    Delivered, KEPT_BYTES_MAX, PageLimits, QueueLimits, SlowSubscriber, Subscription, SubscriptionKind,
};
use crate::id::SubToken;

const LIVE: FrameLimits = FrameLimits { records_max: 64, bytes_max: 256 << 10 };
const PAGE: PageLimits = PageLimits { history: LIVE, live: LIVE };

/// A subscription of a stream in memory.
fn kind(limits: QueueLimits, policy: SlowSubscriber) -> SubscriptionKind {
    SubscriptionKind {
        limits,
        policy,
        logged: false,
        offsets: true,
        skips: true,
        view: View::Values,
        features: Features::NONE,
    }
}

/// A batch whose payloads contain their offsets.
fn slot(base: u64, count: u32, len: usize) -> Slot {
    let payload = |i: u64| {
        let mut payload = vec![0; len.max(8)];
        payload[..8].copy_from_slice(&(base + i).to_be_bytes());
        payload
    };
    Slot::new(Offset(base), 0, Records::from_payloads((0..u64::from(count)).map(payload)))
}

/// A page that ends with its only batch.
fn page_of(slot: Slot) -> Page {
    Page { next: slot.end(), slots: vec![slot], ..Page::default() }
}

fn frames_of(slot: &Slot, from: u64, limits: FrameLimits) -> Vec<Arc<Frame>> {
    let mut frames = Vec::new();
    cut(slot, Offset(from), limits, |frame| frames.push(frame));
    frames
}

/// The batches in an event stream's bytes.
fn read_batches(bytes: &[u8]) -> Vec<EventBatch> {
    let mut reader = FrameReader::new(16 << 20);
    reader.push(Bytes::copy_from_slice(bytes));
    std::iter::from_fn(|| reader.next().unwrap())
        .map(|frame| EventBatch::decode(frame.flags, &frame.payload).unwrap())
        .collect()
}

/// The offsets in an event stream's bytes, each checked against its payload.
fn read_events(bytes: &[u8]) -> Vec<u64> {
    let mut seen = Vec::new();
    for batch in read_batches(bytes) {
        for event in batch.iter() {
            let named = u64::from_be_bytes(event.payload[..8].try_into().unwrap());
            assert_eq!(event.offset, Some(Offset(named)), "an event has the offset of its record");
            seen.push(named);
        }
    }
    seen
}

/// Takes up to `chunks` chunks, as a stream that is written.
fn drain(sub: &mut Subscription, chunks: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for _ in 0..chunks {
        let Some(chunk) = sub.chunk() else { break };
        out.extend_from_slice(&std::mem::take(chunk));
    }
    out
}

#[test]
fn a_frame_holds_at_most_64_records_and_256_kib_unless_it_is_one_record() {
    let counts = |slot: &Slot| frames_of(slot, 0, LIVE).iter().map(|f| f.count).collect::<Vec<_>>();
    assert_eq!(counts(&slot(0, 64, 10)), [64]);
    assert_eq!(counts(&slot(0, 130, 10)), [64, 64, 2]);
    assert_eq!(counts(&slot(0, 4, 100 << 10)), [2, 2]);
    assert_eq!(counts(&slot(0, 3, 300 << 10)), [1, 1, 1]);
}

#[test]
fn a_large_record_among_small_ones_is_alone_in_its_frame() {
    let sizes = [10usize, 300 << 10, 10, 10];
    let records = Records::from_payloads(sizes.iter().map(|len| vec![7u8; *len]));
    let frames = frames_of(&Slot::new(Offset(5), 0, records), 5, LIVE);
    let shape: Vec<_> = frames.iter().map(|f| (f.base.0, f.count)).collect();
    assert_eq!(shape, [(5, 1), (6, 1), (7, 2)]);
}

#[test]
fn cutting_begins_inside_a_slot_at_the_requested_offset() {
    let frames = frames_of(&slot(100, 10, 10), 107, LIVE);
    assert_eq!((frames.len(), frames[0].base, frames[0].count), (1, Offset(107), 3));
    assert!(frames_of(&slot(100, 10, 10), 110, LIVE).is_empty());
    assert_eq!(frames[0].starting_at(Offset(109)).count, 1);
}

#[test]
fn a_frame_without_offsets_is_the_plain_form() {
    let frame = &frames_of(&slot(3, 2, 10), 3, LIVE)[0];
    for offsets in [true, false] {
        let (head, body) = frame.chunks(View::Values, offsets);
        let batch = &read_batches(&[head, body].concat())[0];
        assert_eq!((batch.base_offset, batch.count()), (offsets.then_some(Offset(3)), 2));
    }
}

#[test]
fn a_feed_pulls_once_and_ignores_an_unrequested_page() {
    let mut feed = Feed::new(CoreId(0));
    assert_eq!(feed.wants_pull(|_| false), None, "it does not know where to begin");
    feed.confirmed(Offset(5));
    feed.confirmed(Offset(9));
    let page = page_of(slot(3, 4, 8));
    let mut seen = Vec::new();
    feed.take_page(&page, LIVE, |frame| seen.push(frame.base.0));
    assert_eq!((seen.len(), feed.end()), (0, Offset(5)));
    feed.subscribers.extend([SubToken(7), SubToken(8), SubToken(9)]);
    let requested = Cell::new(0);
    let full = |token| {
        requested.set(requested.get() + 1);
        token == SubToken(9)
    };
    assert_eq!(feed.wants_pull(full), None, "a full Block subscriber stops it");
    assert_eq!((feed.wants_pull(full), requested.get()), (None, 4), "that one is asked first");
    assert_eq!(feed.wants_pull(|_| false), Some(Offset(5)));
    assert_eq!(feed.wants_pull(|_| panic!("nobody is asked")), None, "one pull at a time");
    feed.take_page(&page, LIVE, |frame| seen.push(frame.base.0));
    assert_eq!((seen, feed.end()), (vec![5], Offset(7)));
}

#[test]
fn delivered_frames_records_and_bytes_are_reported_once() {
    let limits = QueueLimits { frames_max: 4, bytes_max: 600 };
    let hello = Bytes::from_static(b"hello");
    let mut sub = Subscription::new(Offset(0), Offset(0), kind(limits, SlowSubscriber::DropNew), hello);
    for frame in frames_of(&slot(0, 2, 20), 0, LIVE).into_iter().chain(frames_of(&slot(2, 3, 20), 0, LIVE)) {
        assert!(sub.offer(&frame));
    }
    assert_eq!(sub.take_delivered(), Delivered::default(), "nothing has left the queue");
    while let Some(chunk) = sub.chunk() {
        chunk.clear();
    }
    assert_eq!(sub.take_delivered(), Delivered { frames: 2, records: 5, payload_bytes: 100 });
    assert_eq!(sub.take_delivered(), Delivered::default());
}

/// One subscriber with the shard and feed that serve it.
struct TestShard {
    sub: Subscription,
    policy: SlowSubscriber,
    /// Batches in the ring, all offsets from `oldest` on.
    ring: Vec<Slot>,
    end: u64,
    feed_end: u64,
    requested: Option<u64>,
    start: u64,
    out: Vec<u8>,
    limits: QueueLimits,
    overdraft: usize,
}

impl TestShard {
    fn new(policy: SlowSubscriber, history: u64, start: u64) -> TestShard {
        let limits = QueueLimits { frames_max: 4, bytes_max: 600 };
        let ring: Vec<Slot> = (0..history).map(|i| slot(i * 3, 3, 20)).collect();
        let end = history * 3;
        let start = start.min(end);
        let sub = Subscription::new(Offset(start), Offset(end), kind(limits, policy), Bytes::new());
        TestShard {
            sub,
            policy,
            ring,
            end,
            feed_end: end,
            requested: None,
            start,
            out: Vec::new(),
            limits,
            overdraft: 0,
        }
    }

    fn publish(&mut self, count: u32) {
        self.ring.push(slot(self.end, count, 20));
        self.end += u64::from(count);
    }

    /// The feed reads and offers new frames, unless a Block subscriber is full.
    fn feed(&mut self) {
        if self.sub.blocks() {
            return;
        }
        self.overdraft = 0;
        let fresh: Vec<Slot> = self.ring.iter().filter(|s| s.end().0 > self.feed_end).cloned().collect();
        for slot in fresh {
            for frame in frames_of(&slot, self.feed_end, LIVE) {
                self.overdraft += frame.cost();
                self.sub.offer(&frame);
            }
        }
        self.feed_end = self.end;
    }

    fn request_page(&mut self) {
        if let Some((from, _)) = self.sub.wants_page() {
            assert!(self.requested.is_none(), "one page at a time");
            self.requested = Some(from.0);
        }
    }

    fn page(&mut self) {
        let Some(from) = self.requested.take() else { return };
        let held: Vec<Slot> = self.ring.iter().filter(|s| s.end().0 > from).take(2).cloned().collect();
        let next = held.last().map_or(Offset(self.end), Slot::end);
        self.overdraft = held.iter().map(|s| s.records.encoded_len() + 64 * 3).sum();
        self.sub.take_page(&Page { slots: held, next, ..Page::default() }, Offset(self.feed_end), PAGE);
    }

    /// Evicts the ring's oldest batch, except that the shard keeps a Block subscriber's history.
    fn evict(&mut self) {
        if self.policy != SlowSubscriber::Block
            && self.ring.len() > 1
            && self.ring[0].end().0 <= self.feed_end
        {
            self.ring.remove(0);
        }
    }

    fn check(&self) -> Result<Vec<u64>, TestCaseError> {
        let budget = self.limits.bytes_max + self.overdraft + 400;
        prop_assert!(self.sub.held_bytes() <= budget, "{} of {budget}", self.sub.held_bytes());
        let seen = read_events(&self.out);
        prop_assert!(seen.windows(2).all(|w| w[0] < w[1]), "{seen:?}");
        prop_assert!(seen.first().is_none_or(|first| *first >= self.start));
        Ok(seen)
    }
}

fn policies() -> impl Strategy<Value = SlowSubscriber> {
    prop_oneof![Just(SlowSubscriber::Block), Just(SlowSubscriber::DropNew), Just(SlowSubscriber::DropOld)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[test]
    fn history_joins_live_in_order_within_budget_and_every_loss_is_counted(
        policy in policies(),
        history in 0u64..6,
        start in 0u64..20,
        steps in proptest::collection::vec((0u8..7, 1u32..8), 0..150),
    ) {
        let mut shard = TestShard::new(policy, history, start);
        for (what, amount) in steps {
            match what {
                0 | 1 => shard.publish(amount),
                2 => shard.feed(),
                3 => shard.request_page(),
                4 => shard.page(),
                5 => shard.evict(),
                _ => shard.out.extend(drain(&mut shard.sub, amount as usize)),
            }
        }
        for _ in 0..100 {
            shard.out.extend(drain(&mut shard.sub, usize::MAX));
            shard.feed();
            shard.request_page();
            shard.page();
        }
        let seen = shard.check()?;
        let owed = shard.end - shard.start;
        prop_assert_eq!(seen.len() as u64 + shard.sub.dropped(), owed, "{:?}", seen);
        if policy == SlowSubscriber::Block {
            prop_assert_eq!(shard.sub.dropped(), 0);
        }
    }
}

fn offer(sub: &mut Subscription, base: u64) -> bool {
    sub.offer(&frames_of(&slot(base, 1, 20), base, LIVE)[0])
}

fn live(policy: SlowSubscriber, frames_max: usize) -> Subscription {
    let limits = QueueLimits { frames_max, bytes_max: 1 << 20 };
    Subscription::new(Offset(0), Offset(0), kind(limits, policy), Bytes::new())
}

#[test]
fn drop_old_keeps_the_newest_and_drop_new_the_oldest_until_half_is_free() {
    let mut old = live(SlowSubscriber::DropOld, 4);
    let mut new = live(SlowSubscriber::DropNew, 4);
    for base in 0..10 {
        offer(&mut old, base);
        offer(&mut new, base);
    }
    assert_eq!((old.dropped(), new.dropped()), (6, 6));
    assert_eq!(read_events(&drain(&mut old, usize::MAX)), [6, 7, 8, 9]);
    assert_eq!(read_events(&drain(&mut new, 2)), [0]);
    assert!(!offer(&mut new, 10), "three of four are still taken");
    assert_eq!(read_events(&drain(&mut new, 4)), [1, 2]);
    assert!(offer(&mut new, 11));
}

#[test]
fn an_ending_comes_after_the_queue_or_after_the_frame_on_its_way() {
    for after_queue in [true, false] {
        let mut sub = live(SlowSubscriber::DropNew, 8);
        for base in 0..3 {
            offer(&mut sub, base);
        }
        let mut out = drain(&mut sub, 1);
        assert_eq!(sub.undelivered(), Offset(1));
        sub.end(Bytes::from_static(b"last"), after_queue);
        assert!(!offer(&mut sub, 3), "nothing is queued behind an ending");
        out.extend_from_slice(&drain(&mut sub, usize::MAX));
        assert!(sub.is_done());
        let (events, last) = out.split_at(out.len() - 4);
        assert_eq!(last, b"last");
        assert_eq!(read_events(events), if after_queue { vec![0, 1, 2] } else { vec![0] });
    }
}

#[test]
fn an_ending_that_drops_what_was_to_leave_before_another_ending_replaces_that_when_there_is_a_log() {
    for (logged, expected, dropped) in [(true, &b"from 1"[..], 0), (false, &b"from 3"[..], 2)] {
        let limits = QueueLimits { frames_max: 8, bytes_max: 1 << 20 };
        let kind = SubscriptionKind { logged, ..kind(limits, SlowSubscriber::DropNew) };
        let mut sub = Subscription::new(Offset(0), Offset(0), kind, Bytes::new());
        (0..3).for_each(|base| assert!(offer(&mut sub, base)));
        assert_eq!(read_events(&drain(&mut sub, 2)), [0]);
        sub.end(Bytes::from_static(b"from 3"), true);
        sub.end(format!("from {}", sub.undelivered().0).into(), false);
        assert_eq!(drain(&mut sub, usize::MAX), expected, "records 1 and 2 have not left");
        assert!(sub.is_done() && sub.dropped() == dropped);
    }
}

/// The start of the page that the subscription requests.
fn requested_from(sub: &mut Subscription) -> Option<Offset> {
    sub.wants_page().map(|(from, _)| from)
}

#[test]
fn history_that_has_gone_altogether_is_counted_as_lost() {
    let limits = QueueLimits { frames_max: 4, bytes_max: 1 << 20 };
    let kind = kind(limits, SlowSubscriber::DropNew);
    let mut sub = Subscription::new(Offset(2), Offset(9), kind, Bytes::new());
    assert_eq!(requested_from(&mut sub), Some(Offset(2)));
    assert!(sub.take_page(&Page { slots: Vec::new(), next: Offset(9), ..Page::default() }, Offset(9), PAGE));
    assert_eq!(sub.dropped(), 7);
}

#[test]
fn the_rest_of_a_moved_shard_is_given_once_whatever_it_holds_for_others() {
    let limits = QueueLimits { frames_max: 100, bytes_max: 1 << 20 };
    let rest =
        Page { slots: (0..5).map(|i| slot(i * 3, 3, 20)).collect(), next: Offset(15), ..Page::default() };
    for (start, end) in [(0, 9), (4, 9), (9, 15), (15, 15)] {
        let block = SlowSubscriber::Block;
        let mut sub = Subscription::new(Offset(start), Offset(end), kind(limits, block), Bytes::new());
        sub.take_rest(&rest, PAGE);
        for frame in rest.slots.iter().flat_map(|s| frames_of(s, 0, LIVE)) {
            sub.offer(&frame);
        }
        assert_eq!(read_events(&drain(&mut sub, usize::MAX)), (start..15).collect::<Vec<_>>());
        assert_eq!(sub.dropped(), 0);
    }
}

/// A subscription of a durable stream with a queue of two frames.
fn logged(start: u64, end: u64) -> Subscription {
    let limits = QueueLimits { frames_max: 2, bytes_max: 1 << 20 };
    let kind = SubscriptionKind { logged: true, ..kind(limits, SlowSubscriber::DropNew) };
    Subscription::new(Offset(start), Offset(end), kind, Bytes::new())
}

#[test]
fn a_durable_subscription_that_does_not_keep_up_reads_the_log_and_loses_nothing() {
    let mut sub = logged(0, 0);
    for base in 0..10 {
        offer(&mut sub, base);
    }
    assert_eq!(read_events(&drain(&mut sub, usize::MAX)), [0, 1]);
    assert_eq!(requested_from(&mut sub), Some(Offset(2)));
    assert_eq!(requested_from(&mut sub), None, "one page at a time");
    assert!(!sub.take_page(&page_of(slot(2, 4, 8)), Offset(10), PAGE));
    assert_eq!(read_events(&drain(&mut sub, usize::MAX)), [2, 3, 4, 5]);
    assert_eq!(requested_from(&mut sub), Some(Offset(6)));
    assert!(sub.take_page(&page_of(slot(6, 4, 8)), Offset(10), PAGE));
    assert_eq!(read_events(&drain(&mut sub, usize::MAX)), [6, 7, 8, 9]);
    assert!(offer(&mut sub, 10), "it is live again");
    assert_eq!((sub.dropped(), read_events(&drain(&mut sub, usize::MAX))), (0, vec![10]));
}

#[test]
fn the_next_page_is_requested_while_the_previous_one_is_sent() {
    let mut sub = logged(0, 100);
    let (from, bytes_max) = sub.wants_page().unwrap();
    assert_eq!(from, Offset(0));
    let small = page_of(slot(0, 1, bytes_max / 2));
    assert!(!sub.take_page(&small, Offset(100), PAGE));
    assert_eq!(requested_from(&mut sub), Some(Offset(1)), "less than a page is queued");
    let large = page_of(slot(1, 1, bytes_max));
    assert!(!sub.take_page(&large, Offset(100), PAGE));
    assert_eq!(requested_from(&mut sub), None, "more than a page is queued");
    drain(&mut sub, usize::MAX);
    assert_eq!(requested_from(&mut sub), Some(Offset(2)));
}

#[test]
fn a_durable_subscription_reads_in_the_log_what_its_feed_did_not_see() {
    let mut sub = logged(0, 0);
    assert!(offer(&mut sub, 5), "it has to be looked at");
    assert_eq!(requested_from(&mut sub), Some(Offset(0)));
    assert!(sub.take_page(&page_of(slot(0, 6, 8)), Offset(6), PAGE));
    assert_eq!(read_events(&drain(&mut sub, usize::MAX)), [0, 1, 2, 3, 4, 5]);
    assert_eq!(sub.dropped(), 0);
}

#[test]
fn offsets_without_records_are_reported_as_skipped_not_lost() {
    let mut sub = logged(0, 9);
    assert_eq!(requested_from(&mut sub), Some(Offset(0)));
    let page = Page { next: Offset(9), ..page_of(slot(0, 1, 8)) };
    assert!(sub.take_page(&page, Offset(9), PAGE));
    assert!(offer(&mut sub, 9));
    assert_eq!(sub.dropped(), 0);
    let batches = read_batches(&drain(&mut sub, usize::MAX));
    assert_eq!(Vec::from_iter(batches.iter().map(|batch| batch.skipped_before)), [0, 8]);
}

#[test]
fn a_change_of_publisher_starts_a_frame_and_only_the_first_reports_the_gap() {
    let by = |name| Entry { publisher: name, ..Default::default() };
    let records = Records::from_entries([by(Some(&b"a"[..])), by(Some(b"a")), by(None)]);
    let frame = frames_of(&Slot { records, ..slot(10, 1, 1) }, 10, LIVE)[0].behind_gap(4);
    let shapes: Vec<_> = read_batches(&frame.chunks(View::Publishers, true).0)
        .into_iter()
        .map(|batch| (batch.base_offset, batch.skipped_before, batch.count(), batch.publisher))
        .collect();
    assert_eq!(shapes, [(Some(Offset(10)), 4, 2, Some("a".into())), (Some(Offset(12)), 0, 1, None)]);
}

/// Batches of 100 records, each 100 KB when uncompressed.
fn compressed_page(batches: std::ops::Range<u64>) -> Page {
    let compress = |index: u64| {
        let Slot { base, records, .. } = slot(index * 100, 100, 1_000);
        CompressedSlot {
            appended_ms: 0,
            base,
            count: 100,
            annotated: false,
            body: Compressed::new(Codec::Lz4, records.bytes()).unwrap(),
        }
    };
    Page { next: Offset(batches.end * 100), compressed: batches.map(compress).collect(), ..Page::default() }
}

fn replay_from(start: u64, features: Features) -> Subscription {
    let limits = QueueLimits { frames_max: 1_000, bytes_max: 1 << 20 };
    let kind = SubscriptionKind { logged: true, features, ..kind(limits, SlowSubscriber::Block) };
    Subscription::new(Offset(start), Offset(5_000), kind, Bytes::new())
}

#[test]
fn only_the_batch_that_a_reader_starts_in_is_decompressed_if_it_has_the_codec() {
    let mut sub = replay_from(90, Features::LZ4 | Features::BINARY_MESSAGES);
    sub.wants_page().unwrap();
    assert!(sub.take_page(&compressed_page(0..50), Offset(5_000), PAGE));
    assert_eq!(sub.depth(), 50);
    assert!(drain(&mut sub, 1_000).len() < 200_000);
    assert_eq!(sub.take_delivered(), Delivered { frames: 50, records: 4_910, payload_bytes: 4_910_000 });
}

#[test]
fn a_reader_without_the_codec_keeps_its_queue_limit_and_asks_for_smaller_pages() {
    let (mut sub, mut sizes) = (replay_from(0, Features::ZSTD | Features::BINARY_MESSAGES), Vec::new());
    while let Some((from, bytes)) = sub.wants_page() {
        sizes.push(bytes);
        sub.take_page(&compressed_page(from.0 / 100..50), Offset(5_000), PAGE);
        assert!(sub.queue_bytes() <= 1 << 20);
        drain(&mut sub, 1_000);
    }
    assert_eq!(sizes[..3], [256 << 10, 128 << 10, 64 << 10]);
    assert_eq!((sub.take_delivered().records, sub.dropped()), (5_000, 0));
}

#[test]
fn a_batch_that_cannot_be_decompressed_is_reported_and_not_skipped() {
    let (mut sub, mut page) = (replay_from(0, Features::NONE), compressed_page(0..3));
    page.compressed[1].body.run_len += 1;
    sub.wants_page().unwrap();
    assert!(!sub.take_page(&page, Offset(300), PAGE));
    assert_eq!((sub.next(), sub.take_unreadable()), (Offset(100), Some(Offset(100)..Offset(200))));
}

/// Replays 500 records to a client that stalls after each of these numbers of bytes, and is parked then.
fn replay_with_stalls(stalls: &[usize], view: View, page: impl Fn(Offset) -> Page) -> Vec<u8> {
    let limits = QueueLimits { frames_max: 1_000, bytes_max: 1 << 20 };
    let features = Features::LZ4 | Features::BINARY_MESSAGES;
    let kind = SubscriptionKind { logged: true, features, view, ..kind(limits, SlowSubscriber::Block) };
    let (mut sub, end) = (Subscription::new(Offset(30), Offset(500), kind, Bytes::new()), Offset(500));
    let (mut sent, mut unwritten) = (Vec::new(), Bytes::new());
    for mut credit in stalls.iter().copied().chain([usize::MAX]) {
        while credit > 0 {
            if !unwritten.is_empty() {
                let taken = unwritten.split_to(credit.min(unwritten.len()));
                credit -= taken.len();
                sent.extend_from_slice(&taken);
            } else if let Some(chunk) = sub.chunk() {
                unwritten = std::mem::take(chunk);
            } else if let Some((from, _)) = sub.wants_page().filter(|(from, _)| *from < end) {
                sub.take_page(&page(from), Offset(u64::MAX), PAGE);
            } else {
                return sent;
            }
        }
        sub.park(&mut unwritten);
        assert!(!sub.is_broken() && sub.held_bytes() == 0 && unwritten.len() <= 2 * KEPT_BYTES_MAX);
    }
    unreachable!("the last credit is unlimited")
}

/// A batch whose frames are large even when it is compressed. It is compressed if `form` is odd, and has keys from 2 on.
fn noisy_page(from: Offset, form: u8) -> Page {
    let base = from.0 / 100 * 100;
    let mut run = RecordsBuilder::default();
    for offset in base..base + 100 {
        let noise = (0..125_u64)
            .flat_map(|word| felix_runtime::crc::extend(offset as u32, &word.to_le_bytes()).to_le_bytes());
        let payload: Vec<u8> = noise.chain([0; 500]).collect();
        match form {
            0 | 1 => run.push(&payload),
            _ => run.push_entry(&Entry { key: Some(b"key"), ..Entry::stored(&payload, false) }),
        }
    }
    let (annotated, next) = (form >= 2, Offset(base + 100));
    let records = if annotated { run.finish_annotated() } else { run.finish() };
    if form.is_multiple_of(2) {
        return page_of(Slot::new(Offset(base), 0, records));
    }
    let body = Compressed::new(Codec::Lz4, records.bytes()).unwrap();
    Page {
        compressed: vec![CompressedSlot { base: Offset(base), count: 100, annotated, appended_ms: 0, body }],
        next,
        ..Page::default()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_parked_subscriber_gets_the_same_bytes_as_one_that_never_stalls(
        stalls in proptest::collection::vec(1..70_000_usize, 1..12),
        form in 0..4_u8,
        view in prop_oneof![Just(View::Values), Just(View::Entries)],
    ) {
        let pages: Vec<_> = (0..5).map(|index| noisy_page(Offset(index * 100), form)).collect();
        let page = |from: Offset| {
            let Page { slots, compressed, next } = &pages[from.0 as usize / 100];
            Page { slots: slots.clone(), compressed: compressed.clone(), next: *next }
        };
        prop_assert!(replay_with_stalls(&stalls, view, page) == replay_with_stalls(&[], view, page));
    }
}

#[test]
fn a_frame_that_the_log_no_longer_has_breaks_a_parked_subscription() {
    let parked = || {
        let mut sub = replay_from(0, Features::NONE);
        sub.wants_page().unwrap();
        sub.take_page(&noisy_page(Offset(0), 0), Offset(5_000), PAGE);
        drain(&mut sub, 1);
        sub.park(&mut Bytes::new());
        sub
    };
    let (mut changed, mut removed, mut moved) = (parked(), parked(), parked());
    while !changed.is_broken() {
        assert_eq!(changed.wants_page().unwrap().0, Offset(0));
        let other = page_of(slot(0, 100, 1_000));
        changed.take_page(&other, Offset(5_000), PAGE);
    }
    removed.wants_page().unwrap();
    removed.lose_until(Offset(100));
    moved.end(Bytes::from_static(b"moved"), true);
    for mut sub in [changed, removed, moved] {
        assert!(sub.is_broken() && sub.chunk().is_none());
    }
}

#[test]
fn a_stalled_subscriber_of_an_in_memory_stream_sheds_its_newest_frames() {
    let mut sub = live(SlowSubscriber::DropNew, 5);
    for offset in 0..6 {
        assert!(!sub.is_behind(Offset(offset)));
        sub.offer(&frames_of(&slot(offset, 1, 1_000), 0, LIVE)[0]);
    }
    assert!(sub.is_behind(Offset(6)));
    sub.shed(2_500);
    assert_eq!((read_events(&drain(&mut sub, 100)), sub.dropped()), (vec![0, 1], 4));
}
