//! Passes over the history of a compacted stream.

use std::collections::BTreeMap;

use felix_datapath::host::tier::Compaction;
use felix_datapath::projection::compact::{History, Rules};
use felix_logstore::checksum::Epoch;
use felix_logstore::id::Lineage;
use felix_logstore::record::{BatchHead, Encoder};
use felix_runtime::clock::{Reading, Timeline};
use felix_wire::client::Entry;
use felix_wire::id::Generation;
use tokio::sync::Semaphore;

use super::*;
use crate::tier::compaction::Compactor;

const STORED: u64 = 400;
const NOW_MS: u64 = 1_000_000;
const RULES: Rules = Rules {
    tombstone_ms: 10_000,
    min_lag_ms: 0,
    max_lag_ms: 1,
    segment_ms: 1,
    dirty_percent: 50,
    id_window_ms: 0,
    keys_max: 70,
};

/// The key of each record, and whether it has a value.
type Table = BTreeMap<u64, (Vec<u8>, bool)>;

/// A log of random updates. The store has the first [`STORED`] of them.
async fn restored(rng: &mut SimRng) -> TestShard {
    let mut shard = TestShard::new(0, |n| n).await;
    for base in (0..STORED + 60).step_by(4).map(Offset) {
        let head = BatchHead {
            kind: BatchKind::Data,
            base,
            count: 4,
            generation: Generation(1),
            lineage: Lineage(1),
            durable_end: base,
            timestamp_ms: 1,
            producer: None,
            annotated: true,
            kept: None,
        };
        let mut entry = || {
            let (key, value) = ((rng.next_u64() % 120).to_string(), rng.next_u64() % 4);
            let value = (value > 0).then_some(&[7; 400][..]);
            Entry { key: Some(key.as_bytes()), value, ..Entry::default() }.to_bytes()
        };
        let entries = [entry(), entry(), entry(), entry()];
        let mut encoder = Encoder::new(head, Epoch(7), entries.iter().map(Bytes::len).sum());
        entries.iter().for_each(|entry| encoder.push(1, entry));
        shard.log.batches.push(encoder.finish());
        shard.log.end = head.end();
    }
    shard.open().await.append(&shard.source(), STORED).await.unwrap();
    shard
}

fn table(batches: &[Batch], offsets: Range<u64>) -> Table {
    let mut table = Table::new();
    for batch in batches {
        for record in batch.record_refs().filter(|record| offsets.contains(&record.offset.0)) {
            let Entry { key, value, .. } = batch.entry(&record);
            table.insert(record.offset.0, (key.unwrap().to_vec(), value.is_some()));
        }
    }
    table
}

async fn stored_table(archive: &Rc<Archive>) -> Table {
    let (Manifest { start, end, .. }, mut batches) = ((*archive.manifest()).clone(), Vec::<Batch>::new());
    while let Some(at) = Some(batches.last().map_or(start, |last| last.head().end().0)).filter(|at| *at < end)
    {
        batches.extend(archive.read(at..end, usize::MAX, Filter::All).await.unwrap());
    }
    table(&batches, start..end)
}

/// Runs every pass that is due at this time.
async fn compact(shard: &TestShard, archive: &Archive, now_ms: u64) -> Result<()> {
    let timeline = Timeline::new(Reading { wall_ms: NOW_MS, uptime_ms: 0 });
    let (mut compactor, permits) = (Compactor::default(), Arc::new(Semaphore::new(1)));
    loop {
        archive.clean().await?;
        let summary = archive.manifest().summary();
        let (start, end) = (summary.start.unwrap(), summary.end);
        let history = History {
            start,
            end,
            records: summary.records,
            bytes: summary.bytes,
            newest_ms: 1,
            cleaned: summary.cleaned,
        };
        let due = history.due(shard.log.end, RULES, &timeline, now_ms);
        let due = due.map(|plan| Compaction {
            plan,
            bytes_per_sec: u64::MAX,
            has_local_records: true,
            merges: true,
        });
        if !compactor.step(archive, due, &permits, &shard.source()).await? {
            return Ok(());
        }
    }
}

#[test]
fn two_writers_that_are_killed_at_random_keep_the_latest_record_of_each_key_and_then_drop_tombstones() {
    for seed in 0..12 {
        run(async {
            let mut rng = SimRng::new(seed);
            let (shard, start) = (restored(&mut rng).await, rng.next_u64() % 30);
            shard.open().await.trim(start).await.unwrap();
            let rng = RefCell::new(rng);
            let writer = async || {
                for _ in 0..8 {
                    let lifetime = OP * (rng.borrow_mut().next_u64() % 300) as u32;
                    let cache = Rc::new(Cache::new(1 << 20));
                    if let Ok(Some(archive)) = Archive::open(&shard.bucket, &cache, Path::from("0")).await {
                        _ = timeout(lifetime, compact(&shard, &archive, NOW_MS)).await;
                    }
                }
            };
            tokio::join!(writer(), writer());

            let all = table(&shard.log.batches, start..u64::MAX);
            let latest: BTreeMap<_, _> =
                all.iter().map(|(offset, (key, _))| (key.clone(), *offset)).collect();
            let mut expected = table(&shard.log.batches, start..STORED);
            expected.retain(|offset, (key, _)| latest[key] == *offset);
            let archive = shard.open().await;
            compact(&shard, &archive, NOW_MS).await.unwrap();
            assert_eq!(stored_table(&shard.open().await).await, expected, "seed {seed}");

            compact(&shard, &archive, NOW_MS + 10 * RULES.tombstone_ms).await.unwrap();
            expected.retain(|_, (_, has_value)| *has_value);
            assert_eq!(stored_table(&shard.open().await).await, expected, "seed {seed}");
            let (manifest, mut listed) = (archive.manifest(), BTreeSet::new());
            assert_eq!(manifest.summary().records, expected.len() as u64);
            archive.collect_names(&manifest.extents, 0, &mut listed).await.unwrap();
            assert_eq!(shard.objects().await, listed, "seed {seed}");
        });
    }
}

#[test]
fn only_a_backup_refuses_records_whose_tombstones_have_expired() {
    run(async {
        let shard = restored(&mut SimRng::new(1)).await;
        let source = shard.open().await;
        for now_ms in [NOW_MS, NOW_MS + 10 * RULES.tombstone_ms] {
            compact(&shard, &source, now_ms).await.unwrap();
        }
        let read = async |offsets| source.read(offsets, 1, Filter::All).await;
        let copy = TestShard::new(0, |n| n).await.open().await;
        assert!(matches!(copy.append_to_backup(&read, STORED).await, Err(Error::Conflict(_))));
        copy.append(&read, STORED).await.unwrap();
        assert_eq!(stored_table(&copy).await, stored_table(&source).await);
    });
}

#[test]
fn a_move_copies_the_objects_that_were_replaced_after_its_first_pass() {
    run(async {
        let shard = restored(&mut SimRng::new(2)).await;
        let new = TestShard::over(StoreDefinition::default(), Some(Arc::new(InMemory::new())));
        let to = Destination { bucket: &new.bucket, dir: Path::from("0"), bytes: &Cell::new(0) };
        let archive = shard.open().await;
        archive.copy_objects(&to).await.unwrap();
        compact(&shard, &archive, NOW_MS).await.unwrap();
        archive.finish_copy(&to, "moved").await.unwrap();
        assert_eq!(stored_table(&new.open().await).await, stored_table(&archive).await);
    });
}
