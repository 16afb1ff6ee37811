//! Checks that cache, counter, group and commit records match worked examples and the golden files.

use std::num::{NonZeroU32, NonZeroU64};

use bytes::Bytes;
use felix_datapath::projection::cache::expiry::Expiry;
use felix_datapath::projection::cache::receipts::Receipt;
use felix_datapath::projection::cache::record::{CacheRecord, encode_delete_tag, encode_put_tag, receipt_of};
use felix_datapath::projection::commit::kept::{KeptRecord, KeptValue};
use felix_datapath::projection::commit::record::{CommitRecord, StateChange};
use felix_datapath::projection::counter::record::CounterRecord;
use felix_datapath::projection::dedup::{Fingerprint, IdWindow, SavedIds};
use felix_datapath::projection::group::record::{self, Change, SavedClaims, Setting};
use felix_datapath::projection::producer::{
    Digest, IdempotentBatch, ProducerCore, SavedProducers, kafka_sequence,
};
use felix_wire::client::WriteTag;
use felix_wire::client::group::jobs::Failure;
use felix_wire::id::{ClaimToken, LeaseId, Offset, ProducerId, Sequence};

const EXAMPLES: [&str; 4] = [
    // A put of `felix` = `log` with an expiry.
    "01 01 05 00 00 68 e5 cf 8b 01 00 00 66 65 6c 69 78 6c 6f 67",
    // An add of -1 that gives 41.
    "01 01 05 00 ff ff ff ff ff ff ff ff 29 00 00 00 00 00 00 00 66 65 6c 69 78",
    // The group `workers` settles records 41 and 42, and has attempted 43 twice.
    "01 01 07 77 6f 72 6b 65 72 73 03 29 00 00 00 00 00 00 00 02 00 00 00 00 00 00 00
     04 2b 00 00 00 00 00 00 00 02 00 00 00 00 00 00 00",
    // A commit of the event `paid`, which sets `state` = `open` and deletes `cart`.
    "01 01 04 00 00 00 02 00 00 00 70 61 69 64 01 05 00 04 00 00 00 73 74 61 74 65 6f 70 65 6e
     02 04 00 63 61 72 74",
];

#[test]
fn each_kind_of_record_has_the_documented_bytes() {
    let byte = |text: &str| u8::from_str_radix(text, 16).expect("two hexadecimal digits");
    let [cache, counter, group, commit] =
        &EXAMPLES.map(|example| example.split_whitespace().map(byte).collect::<Bytes>());
    let put =
        CacheRecord::Put { key: b"felix", value: b"log", expiry: Expiry::from_millis(1_700_000_000_000) };
    let mut bytes = Vec::new();
    put.encode(&mut bytes);
    assert_eq!((CacheRecord::decode(cache), &bytes), (Ok(put), &cache.to_vec()));

    let add = CounterRecord::Add { key: b"felix", delta: -1, sum: 41 };
    let mut bytes = Vec::new();
    add.encode(&mut bytes);
    assert_eq!((CounterRecord::decode(counter), &bytes), (Ok(add), &counter.to_vec()));

    let changes = vec![Change::Done { base: 41, count: 2 }, Change::Attempts { at: 43, attempts: 2 }];
    let mut bytes = Vec::new();
    record::encode("workers", &changes, &mut bytes);
    assert_eq!((record::decode(group), &bytes), (Ok(("workers", changes)), &group.to_vec()));

    let changes =
        vec![StateChange::Put { key: b"state", value: b"open" }, StateChange::Delete { key: b"cart" }];
    let written = CommitRecord { event: b"paid", changes, id: None };
    assert_eq!(written.encode(1 << 20).as_ref(), Ok(commit));
    assert_eq!(CommitRecord::decode(commit), Ok(written));
}

const WRITTEN_MS: u64 = 1_700_000_000_000;

/// Checks that `encode` writes the golden record `name`, and returns it.
fn golden(name: &str, encode: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(&mut bytes);
    let line = format!("{name} {:x}", Bytes::from(bytes.clone()));
    let files = [
        include_str!("../golden/dedup.txt"),
        include_str!("../golden/saved-ids.txt"),
        include_str!("../golden/saved-producers.txt"),
    ];
    assert!(files.into_iter().flat_map(str::lines).any(|golden| golden == line), "{line}");
    bytes
}

#[test]
fn saved_ids_and_their_marks_match_the_golden_file() {
    let (id, mut window) = (Fingerprint::of(b"job-7"), IdWindow::starting_at(Offset(40)));
    window.date_gap(WRITTEN_MS - 3);
    window.mark_lost(WRITTEN_MS - 2);
    window.insert(Fingerprint::of(b"evicted"), 40, WRITTEN_MS - 1);
    window.insert(id, 41, WRITTEN_MS);
    window.trim(0, 1);
    let mut saved = SavedIds::default();
    let record = golden("saved-ids", |out| _ = window.save_page(Offset(0), Offset(60), out));
    assert_eq!(saved.replay(&record), Ok(true));
    assert_eq!((saved.end, saved.ids.get(id), saved.ids.len()), (Offset(60), Some(41), 1));
    assert!(saved.ids.has_lost() && saved.ids.is_shortened());
    saved.ids.restore_records(golden("marks", |out| out.extend(window.marks().flatten())).as_chunks().0);
    assert_eq!(saved.ids.gap(), window.gap());
}

#[test]
fn saved_producers_match_the_golden_file_and_complete_those_of_the_log() {
    let (mut leader, mut successor) = (ProducerCore::new(), ProducerCore::new());
    let sent = [(7, Sequence(0)), (8, kafka_sequence(1, 0)), (8, kafka_sequence(1, 2)), (7, Sequence(1))];
    for (base, (id, sequence)) in (40..).step_by(2).map(Offset).zip(sent) {
        let batch =
            IdempotentBatch::new((ProducerId(id), sequence), NonZeroU32::new(2).unwrap(), || Digest(9));
        leader.claimed(&batch, base);
        (base > Offset(45)).then(|| successor.replay(&batch, base));
    }
    let record = golden("saved-producers", |out| _ = leader.save_below(Offset(45), out));
    let mut saved = SavedProducers::default();
    assert_eq!(saved.replay(Offset(3), &record), Ok(true));
    let (older, end) = saved.take().unwrap();
    successor.restore_below(&older, Offset(45));
    assert_eq!((successor, end), (leader, Offset(46)));
}

#[test]
fn a_state_batch_matches_the_golden_file() {
    let values = vec![KeptValue { key: b"state", value: b"open", version: Offset(41) }];
    let record = KeptRecord { purged_end: Offset(7), values };
    let stored = record.encode();
    assert_eq!(format!("{stored:x}"), include_str!("../golden/kept-state.txt").trim_end());
    assert_eq!(KeptRecord::decode(&stored), Ok(record));
    // A record without values ends after 10 bytes.
    assert!((0..stored.len()).all(|len| len == 10 || KeptRecord::decode(&stored[..len]).is_err()));
}

#[test]
fn records_with_ids_match_the_golden_file() {
    let (id, mut window) = (Fingerprint::of_add(b"felix", b"job-7"), IdWindow::default());
    window.insert(id, 41, WRITTEN_MS);
    let ids: Vec<_> = window.stored(0..1).collect();
    let add = CounterRecord::AddOnce { key: b"felix", delta: -1, sum: 41, id };
    for (name, record) in [("add", add), ("ids", CounterRecord::Ids { ids: &ids })] {
        assert_eq!(CounterRecord::decode(&golden(name, |out| record.encode(out))), Ok(record));
    }
    let commit = CommitRecord { event: b"paid", changes: Vec::new(), id: Some(b"job-7") };
    let stored = golden("commit", |out| out.extend(commit.encode(100).unwrap()));
    assert_eq!(CommitRecord::decode(&stored), Ok(commit));
}

#[test]
fn tagged_cache_records_match_the_golden_file() {
    let tag = WriteTag { writer: NonZeroU64::MIN, sequence: 2, is_retry: false };
    let receipt = Receipt::of_put(tag, Offset(41), WRITTEN_MS);
    let put = CacheRecord::Put { key: b"felix", value: b"log", expiry: Expiry::NEVER };
    let stored = golden("put", |out| {
        encode_put_tag(tag, out);
        put.encode(out);
    });
    assert_eq!(CacheRecord::decode(&stored), Ok(put));
    assert_eq!(receipt_of(&stored, Offset(41), WRITTEN_MS), Some(receipt));

    let (delete, receipt) = (CacheRecord::Delete { key: b"felix" }, Receipt { version: None, ..receipt });
    let stored = golden("delete", |out| {
        encode_delete_tag(tag, Some(Offset(41)), out);
        delete.encode(out);
    });
    assert_eq!(CacheRecord::decode(&stored), Ok(delete));
    assert_eq!(receipt_of(&stored, Offset(50), WRITTEN_MS), Some(receipt));

    let restated = CacheRecord::Receipt { receipt: Receipt { at: Offset(0), ..receipt }, value: b"log" };
    assert_eq!(CacheRecord::decode(&golden("receipt", |out| restated.encode(out))), Ok(restated));
}

#[test]
fn due_times_workers_and_settings_match_their_golden_files() {
    let set = |setting, value| Change::Set { setting, value };
    let changes = vec![
        Change::Position { at: 41 },
        Change::Attempts { at: 43, attempts: 2 },
        Change::Due { at: 43, due_ms: 1_700_000_000_000 },
        Change::Holder { holder: 0x0102_0304_0506_0708.into(), grace_ms: 8_000 },
        set(Setting::Ordered, 1),
        set(Setting::BlockOnDeadLetter, u64::MAX),
        set(Setting::MaxAttempts, 7),
        set(Setting::Visibility, 60_000),
        set(Setting::Backoff, 0),
        set(Setting::BackoffMax, 300_000),
    ];
    let files: [&[u8]; 2] =
        [include_bytes!("../golden/group-changes.bin"), include_bytes!("../golden/group-changes-packed.bin")];
    for (golden, encode) in files.into_iter().zip([record::encode, record::encode_packed]) {
        let mut bytes = Vec::new();
        encode("workers", &changes, &mut bytes);
        assert_eq!((record::decode(golden), &bytes[..]), (Ok(("workers", changes.clone())), golden));
    }
}

#[test]
fn failures_and_saved_claims_match_the_golden_files() {
    let failure = Failure { reason: "timed out".into(), failed_at_ms: WRITTEN_MS, attempts: 5 };
    let bare = SavedClaims {
        base: 42,
        count: 3,
        attempts: 1,
        left_ms: 30_000,
        token: None,
        lease: None,
        single: false,
        member: Box::default(),
    };
    let (token, lease, member) =
        (Some(ClaimToken(0x0123_4567_89ab_cdef)), Some(LeaseId(7)), (*b"app\0w1").into());
    let full = SavedClaims { base: 45, count: 1, token, lease, single: true, member, ..bare };
    let changes = vec![
        Change::Dead { base: 41, count: 1 },
        Change::Failed { at: 41, failure: failure.into() },
        Change::Claims(bare.into()),
        Change::Claims(full.into()),
        Change::ForgetClaims,
    ];
    let files: [&[u8]; 2] =
        [include_bytes!("../golden/group-jobs.bin"), include_bytes!("../golden/group-jobs-packed.bin")];
    for (golden, encode) in files.into_iter().zip([record::encode, record::encode_packed]) {
        let mut bytes = Vec::new();
        encode("workers", &changes, &mut bytes);
        assert_eq!((record::decode(golden), &bytes[..]), (Ok(("workers", changes.clone())), golden));
    }
}
