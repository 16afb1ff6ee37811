//! What takes all the keys of a shard at once: snapshots, and the current values of a watch.

use felix_wire::client::WriteTag;

use super::super::marks::Marks;
use super::super::receipts::Attempt;
use super::*;

fn watch_all(core: &mut CacheCore) -> WatchId {
    core.watch(Interest::Prefix(Box::default()), WatchFrom::Retained, LIMITS).unwrap()
}

#[test]
fn a_snapshot_keeps_its_layout_and_is_rejected_if_a_value_was_lost() {
    let mut cache = Logged::new(0);
    cache.put(b"a", b"old");
    cache.put_if(b"felix", b"value", Some(24), Condition::Always).unwrap();
    cache.put(b"a", b"");
    let tag = WriteTag { writer: 9.try_into().unwrap(), sequence: 4, is_retry: true };
    let receipt = Receipt::of_put(tag, Offset(2), 7);
    cache.core.receipts.insert(receipt);
    let mut snapshot = TestSnapshot::begin(&mut cache.core);
    assert!(snapshot.step(&mut cache.core));
    let words = [9_u64, 4, 2, 7].map(u64::to_le_bytes);
    let receipts = [&b"\x01\x10\x02\0\0\0\0\0\0\0\x01\x06\x01"[..], words.as_flattened()].concat();
    assert_eq!(snapshot.parts, [&receipts[..], b"\x01\x11\x01a\x04\0\0\0\x05felix\x01\0\x80\x08\x05"]);

    let restore = |snapshot: &TestSnapshot, holes: &Holes| {
        let mut core = CacheCore::new(LOGGED, Offset(0));
        snapshot.restore(&mut core, Offset(0), holes).map(|()| core)
    };
    let restored = restore(&snapshot, &Holes::from_iter([Offset(0)..Offset(1)])).unwrap();
    assert_eq!(restored.receipts.check(tag), Attempt::Repeated(receipt));
    assert_eq!((restored.len(), restored.live_bytes()), (2, cache.core.live_bytes()));
    assert!(restore(&snapshot, &Holes::from_iter([Offset(1)..Offset(2)])).is_err());
    snapshot.parts[1].pop();
    assert!(restore(&snapshot, &Holes::default()).is_err());
}

#[test]
fn the_values_that_a_watch_has_yet_to_read_take_under_a_byte_each() {
    let (mut marks, count) = (Marks::default(), 5_000_000);
    (0..count).for_each(|at| marks.insert(at));
    assert!(marks.count() == count && marks.memory_bytes() < count as usize / 2);
    assert!((0..1_000).all(|at| marks.first() == Some(at) && marks.remove(at) && !marks.remove(at)));
}

#[test]
fn values_that_change_or_move_during_the_collection_are_still_current_values() {
    let mut cache = Logged::new(0);
    [b"a", b"b", b"c", b"d"].into_iter().for_each(|key| _ = cache.put(key, b"1"));
    let id = watch_all(&mut cache.core);
    cache.core.collect(1);
    cache.put(b"b", b"2");
    cache.delete(b"c");
    let value = Bytes::from_static(b"1");
    cache.claim(Draft {
        key: b"a"[..].into(),
        change: Change::Copy { value, expiry: Expiry::NEVER, version: Offset(0) },
    });
    cache.settle();
    cache.log.trim(Offset(1));
    cache.core.collect(100);
    assert_eq!(cache.core.take_started(id).unwrap().unwrap().values, 4);
    assert!(cache.core.is_watched_below(Offset(2), 1_000) && !cache.core.is_watched_below(Offset(1), 1_000));
    assert!(!cache.core.is_watched_below(Offset(2), 60_000), "a stalled watch does not stop compaction");
    assert_eq!(text(&cache.drain(id)), ["b=1@1", "c=1@2", "d=1@3", "a=1@0", "b=2@4", "-c@5"]);
}

#[test]
fn a_watch_gets_all_values_of_a_large_in_memory_cache_although_they_are_being_evicted() {
    let mut core = CacheCore::new(Keeping::Memory { bytes_max: 200 << 20 }, Offset(0));
    let value = Bytes::from(vec![0; 100_000]);
    let put = |core: &mut CacheCore, number: u64| {
        let put = core.put(number.to_be_bytes(), value.clone(), Expiry::NEVER, Condition::Always, 0);
        let Ok(Put::Append(draft)) = put else { panic!("{put:?}") };
        core.apply(draft, 0);
    };
    (0..3_000).for_each(|number| put(&mut core, number));
    let (count, id) = (core.len() as u64, watch_all(&mut core));
    core.collect(u32::MAX);
    assert_eq!(core.take_started(id).unwrap().unwrap().values, count);
    let mut seen = Vec::new();
    for number in 0..count {
        if number % 4 == 0 {
            put(&mut core, 3_000 + number);
        }
        let Next::Event(event) = core.next_event(id) else { panic!("only {number} values") };
        assert!(core.watch_bytes() < 1 << 20);
        seen.push(event.at.0);
    }
    seen.sort_unstable();
    assert!(seen.into_iter().eq(3_000 - count..3_000));
}
