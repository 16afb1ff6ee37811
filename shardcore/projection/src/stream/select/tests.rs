//! Filtered and timed subscriptions against a filter at the client.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use felix_wire::Features;
use felix_wire::client::filter::Filter;
use felix_wire::client::{Entry, Records, timed};
use felix_wire::compression::{Codec, Compressed};
use felix_wire::frame::FrameReader;
use felix_wire::id::Offset;
use proptest::prelude::*;

use crate::stream::frame::{FrameLimits, View, cut};
use crate::stream::ring::{CompressedSlot, Page, Slot};
use crate::stream::subscription::{PageLimits, QueueLimits, SlowSubscriber, Subscription, SubscriptionKind};
use crate::stream::times::TimeChanges;

const FRAME: FrameLimits = FrameLimits { records_max: 16, bytes_max: 256 << 10 };
const PAGE: PageLimits = PageLimits { history: FRAME, live: FRAME };

/// A record's offset, the unused offsets before it, its time and its size.
type Seen = (u64, u64, u64, usize);

fn subscription(end: u64, logged: bool, frames_max: usize, key: Option<&'static str>) -> Subscription {
    let kind = SubscriptionKind {
        limits: QueueLimits { frames_max, bytes_max: 8 << 20 },
        policy: SlowSubscriber::DropNew,
        logged,
        offsets: true,
        skips: true,
        view: View::Timed,
        features: Features::LZ4 | Features::BINARY_MESSAGES,
    };
    let filter = key.map(|key| {
        let mut filter = Filter::default();
        filter.add_key(key.into());
        Arc::new(filter)
    });
    Subscription::new(Offset(0), Offset(end), kind, Bytes::new()).filtered(filter)
}

/// A batch of records with the key `yes` or `no` and a size. Unless it is compressed, every third record has a new time.
fn batch(base: u64, records: &[(bool, usize)], is_compressed: bool) -> Slot {
    let (value, mut later) = (vec![7; 80_000], TimeChanges::after(base));
    let run = Records::from_entries(records.iter().map(|(matches, len)| Entry {
        key: Some(if *matches { b"yes" } else { b"no" }),
        ..Entry::plain(&value[..*len])
    }));
    if let Some(body) = Compressed::new(Codec::Lz4, run.bytes()).filter(|_| is_compressed) {
        return Slot::new(Offset(base), base, run.with_compressed(body));
    }
    (0..records.len() as u64).for_each(|index| later.note(Offset(base + index), base + index / 3));
    Slot { later: later.finish(), ..Slot::new(Offset(base), base, run) }
}

/// Up to three batches, from the one that ends after `from`.
fn page(log: &[Slot], from: Offset) -> Page {
    let mut page = Page::default();
    for slot in log.iter().filter(|slot| slot.end() > from).take(3) {
        page.next = slot.end();
        match slot.compressed() {
            Some(whole @ CompressedSlot { .. }) => page.compressed.push(whole),
            None => page.slots.push(slot.clone()),
        }
    }
    page
}

/// What the frames cover, with adjacent ranges joined, and their records.
fn decode(bytes: Vec<u8>) -> (Vec<Range<u64>>, Vec<Seen>) {
    let (mut reader, mut covered, mut seen) =
        (FrameReader::new(16 << 20), Vec::<Range<u64>>::new(), Vec::new());
    reader.take_binary_messages();
    reader.push(bytes.into());
    while let Some(frame) = reader.next().unwrap() {
        let (timeline, records) = timed::open(&frame).unwrap().unwrap().events().unwrap();
        match covered.last_mut().filter(|last| last.end == timeline.covers.start.0) {
            Some(last) => last.end = timeline.covers.end.0,
            None => covered.push(timeline.covers.start.0..timeline.covers.end.0),
        }
        let describe = |(run, entry): (timed::Run, Entry<'_>)| {
            (run.base.0, run.skipped, run.appended_ms, entry.payload().len())
        };
        seen.extend(timeline.records().zip(records.entries()).map(describe));
    }
    (covered, seen)
}

fn drain(sub: &mut Subscription) -> Vec<u8> {
    sub.allow_scan(usize::MAX);
    std::iter::from_fn(|| sub.chunk().map(std::mem::take)).flatten().collect()
}

/// Replays `log`. The stream takes each number of bytes in `stalls`, and the subscription is then parked.
fn replay(log: &[Slot], key: Option<&'static str>, stalls: &[usize], work: usize) -> Vec<u8> {
    let end = log[log.len() - 1].end();
    let (mut sub, mut sent, mut unwritten) = (subscription(end.0, true, 64, key), Vec::new(), Bytes::new());
    for mut credit in stalls.iter().copied().chain([usize::MAX]) {
        while credit > 0 {
            if !unwritten.is_empty() {
                let taken = unwritten.split_to(credit.min(unwritten.len()));
                credit -= taken.len();
                sent.extend_from_slice(&taken);
            } else if let Some(chunk) = sub.chunk() {
                unwritten = std::mem::take(chunk);
            } else if sub.needs_scan() {
                sub.allow_scan(work);
            } else if let Some((from, _)) = sub.wants_page().filter(|(from, _)| *from < end) {
                sub.take_page(&page(log, from), Offset(u64::MAX), PAGE);
            } else {
                return sent;
            }
        }
        sub.park(&mut unwritten);
        assert!(!sub.is_broken());
    }
    unreachable!("the last credit is unlimited")
}

fn offer(sub: &mut Subscription, slot: &Slot) {
    cut(slot, Offset(0), FRAME, |frame| _ = sub.offer(&frame));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_replay_gets_what_a_filter_at_the_client_gets_however_it_is_interrupted(
        batches in prop::collection::vec(
            (
                prop_oneof![Just(0), 1..9_u64],
                prop::collection::vec((any::<bool>(), prop_oneof![8 => 0..900_usize, 1 => 14_000..80_000_usize]), 1..30),
                any::<bool>(),
            ),
            1..8,
        ),
        stalls in prop::collection::vec(1..70_000_usize, 0..12),
        work in 1..100_000_usize,
    ) {
        let (mut log, mut all, mut end) = (Vec::new(), Vec::new(), 0);
        for (gap, records, is_compressed) in &batches {
            let (slot, base) = (batch(end + gap, records, *is_compressed), end + gap);
            for (index, (matches, len)) in (0..).zip(records) {
                let time = if slot.compressed().is_some() { base } else { base + index / 3 };
                all.push((*matches, (base + index, if index == 0 { *gap } else { 0 }, time, *len)));
            }
            end = slot.end().0;
            log.push(slot);
        }
        for key in [None, Some("yes"), Some("neither")] {
            let is_wanted = |matches: bool| key.is_none_or(|key| matches && key == "yes");
            let wanted: Vec<_> = all.iter().filter(|(matches, _)| is_wanted(*matches)).map(|(_, seen)| *seen).collect();
            let (covered, seen) = decode(replay(&log, key, &stalls, work));
            prop_assert_eq!((covered.first(), covered.len(), seen), (Some(&(0..end)), 1, wanted));
        }
    }
}

#[test]
fn a_scan_stops_when_its_allowance_is_spent() {
    let log = [batch(0, &[(false, 1_000); 160], false)];
    let mut sub = subscription(160, true, 64, Some("yes"));
    sub.wants_page().unwrap();
    sub.take_page(&page(&log, Offset(0)), Offset(u64::MAX), PAGE);
    assert!(sub.chunk().is_none() && sub.needs_scan());
    sub.allow_scan(40_000);
    while sub.chunk().map(std::mem::take).is_some() {}
    assert_eq!((sub.undelivered(), sub.needs_scan()), (Offset(48), true));
    assert!((48_000..50_000).contains(&sub.scan_work()));
}

#[test]
fn a_live_filter_sends_its_position_only_on_request_or_at_its_end() {
    let mut sub = subscription(0, true, 64, Some("yes"));
    offer(&mut sub, &batch(0, &[(false, 10); 5], false));
    assert!(drain(&mut sub).is_empty() && sub.request_report());
    assert_eq!(decode(drain(&mut sub)).0.pop(), Some(0..5));
    assert!(!sub.request_report());
    offer(&mut sub, &Slot::new(Offset(5), 0, Records::from_payloads(["yes"])));
    sub.end(Bytes::new(), true);
    let (mut covered, seen) = decode(drain(&mut sub));
    assert_eq!((covered.pop(), seen, sub.is_done()), (Some(5..6), Vec::new(), true));
}

#[test]
fn only_the_records_that_a_slow_filter_dropped_are_a_gap() {
    let mut sub = subscription(0, false, 2, Some("yes"));
    for base in [0, 4, 8] {
        offer(&mut sub, &batch(base, &[(false, 10); 4], false));
    }
    let mut sent = drain(&mut sub);
    offer(&mut sub, &batch(12, &[(false, 10); 4], false));
    sent.extend(drain(&mut sub));
    assert_eq!((decode(sent), sub.dropped()), ((vec![0..8, 12..16], Vec::new()), 4));
}
