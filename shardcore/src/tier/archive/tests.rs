mod compaction;

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_control::{Backup, Retention, StoreDefinition, StoreInfo};
use felix_datapath::logs::history::Filter;
use felix_datapath::projection::commit::record::{CommitRecord, StateChange};
use felix_datapath::projection::commit::{Found, StateCore};
use felix_datapath::projection::test_log::TestLog;
use felix_logstore::record::BatchKind;
use felix_runtime::sim::SimRng;
use felix_wire::id::Offset;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use tokio::task::LocalSet;
use tokio::time::timeout;

use super::read::SEQUENTIAL_BYTES;
use super::*;
use crate::tier::config::StoreConfig;
use crate::tier::uploads::{OBJECT_BYTES, SLOW_AFTER};

/// Each operation of the test store takes at least this long, so a timeout interrupts a writer between any two.
const OP: Duration = Duration::from_millis(1);

struct TestShard {
    bucket: Rc<Bucket>,
    log: TestLog,
}

impl TestShard {
    /// Batch `n` has three records of the time `time(n)`.
    async fn new(batches: u64, time: impl Fn(u64) -> u64) -> TestShard {
        let config = ThrottleConfig {
            wait_put_per_call: OP,
            wait_get_per_call: 5 * OP,
            wait_list_per_call: OP,
            wait_delete_per_call: OP,
            ..ThrottleConfig::default()
        };
        let mut shard = TestShard::over(
            StoreDefinition::default(),
            Some(Arc::new(ThrottledStore::new(InMemory::new(), config))),
        );
        for n in 0..batches {
            shard.log.append(&[0, 1, 2].map(|i| format!("{:0400}", 3 * n + i).into_bytes()), time(n));
        }
        Archive::create(&shard.bucket, &Path::from("0"), "id").await.unwrap();
        shard.open().await.trim(0).await.unwrap();
        shard
    }

    fn over(definition: StoreDefinition, client: Option<Arc<dyn object_store::ObjectStore>>) -> TestShard {
        let info = StoreInfo { name: "s".into(), region: "r".into(), location: "here".into() };
        TestShard {
            bucket: Rc::new(Bucket::new(StoreConfig { info, definition, client }, UploadSettings::default())),
            log: TestLog::default(),
        }
    }

    /// As a new process would.
    async fn open(&self) -> Rc<Archive> {
        Archive::open(&self.bucket, &Rc::new(Cache::new(1 << 20)), Path::from("0")).await.unwrap().unwrap()
    }

    fn source(&self) -> impl Source {
        async |offsets: Range<u64>| Ok(self.log.page(Offset(offsets.start), 2).unwrap().0)
    }

    async fn uploaded(&self) -> Rc<Archive> {
        let archive = self.open().await;
        archive.append(&self.source(), self.log.end.0).await.unwrap();
        archive
    }

    async fn objects(&self) -> BTreeSet<String> {
        self.bucket.list(&Path::from("0/data"), "").await.unwrap().into_iter().collect()
    }

    /// A new reader gets each record from the start to the end once.
    async fn assert_readable(&self) -> Rc<Archive> {
        let archive = self.open().await;
        let Manifest { start, end, .. } = *archive.manifest();
        let mut at = start;
        while at < end {
            let from = at;
            for record in
                archive.read(at..end, 20_000, Filter::All).await.unwrap().iter().flat_map(Batch::records)
            {
                if record.offset.0 >= from {
                    assert_eq!((record.offset.0, Some(record.payload)), (at, self.log.record(Offset(at))));
                    at += 1;
                }
            }
        }
        assert_eq!(archive.manifest().summary().records, end - start);
        archive
    }
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    LocalSet::new().block_on(&runtime.unwrap(), test);
}

#[test]
fn two_writers_that_are_killed_at_random_lose_nothing_and_leave_nothing_behind() {
    for seed in 0..60 {
        run(async {
            let (shard, rng) = (TestShard::new(200, |n| n).await, RefCell::new(SimRng::new(seed)));
            let below = |n: u64| rng.borrow_mut().next_u64() % n;
            let (acked_end, acked_start) = (Cell::new(0), Cell::new(0));
            let writer = async || {
                let mut archive = shard.open().await;
                for _ in 0..12 {
                    let Manifest { start, end, .. } = *archive.manifest();
                    let step = async {
                        match below(4) {
                            0 => archive.trim(start + below(end - start + 1) / 2).await?,
                            1 => archive.clean().await?,
                            _ => archive.append(&shard.source(), (end + 3 * below(30)).min(570)).await?,
                        }
                        acked_end.set(acked_end.get().max(archive.manifest().end));
                        acked_start.set(acked_start.get().max(archive.manifest().start));
                        Ok::<(), Error>(())
                    };
                    if timeout(OP * below(80) as u32, step).await != Ok(Ok(())) {
                        let reopened = Archive::open(&shard.bucket, &archive.cache, Path::from("0")).await;
                        archive = reopened.ok().flatten().unwrap_or(archive);
                    }
                }
            };
            tokio::join!(writer(), writer());
            let found = shard.assert_readable().await.manifest();
            assert!(found.end >= acked_end.get() && found.start >= acked_start.get(), "seed {seed}");

            let archive = shard.uploaded().await;
            archive.clean().await.unwrap();
            shard.assert_readable().await;
            archive.trim(600).await.unwrap();
            archive.clean().await.unwrap();
            // A writer that has been overtaken may still upload what its successor has already swept.
            let late = |name: &String| number_of(name).unwrap() <= found.swept;
            let left: Vec<_> = shard.objects().await.into_iter().filter(|name| !late(name)).collect();
            assert!(left.is_empty(), "seed {seed}: {left:?}");
        });
    }
}

#[test]
fn a_deposed_writer_cannot_commit_a_version_that_was_already_deleted() {
    run(async {
        let shard = TestShard::new(40, |n| n).await;
        let (deposed, leader) = (shard.open().await, shard.open().await);
        for until in [30, 60, 90, 120] {
            leader.append(&shard.source(), until).await.unwrap();
        }
        assert_eq!(versions(&shard.bucket, &leader.dir, 0).await, Ok(vec![4, 5]));
        assert_eq!(deposed.append(&shard.source(), 15).await, Err(Error::Overtaken));
        assert_eq!(leader.manifest(), shard.assert_readable().await.manifest());
        assert_eq!(deposed.manifest().end, 0, "it does not adopt an unchecked manifest");
    });
}

#[test]
fn a_manifest_stays_small_and_retention_drops_whole_objects() {
    run(async {
        let shard = TestShard::new(400, |n| 1_000 * n).await;
        let archive = shard.uploaded().await;
        assert!(shard.objects().await.len() > 100 && archive.manifest().extents.len() <= 9);
        let object_bytes = shard.log.bytes() / 100;
        let by_size = Retention { max_size_bytes: Some(10 * object_bytes), max_age_seconds: None };
        let by_age = Retention { max_size_bytes: None, max_age_seconds: Some(100) };
        assert_eq!(archive.retention_start(Retention::default(), 0, u64::MAX).await, Ok(0));
        assert_eq!(archive.retention_start(by_size, 0, 0).await, Ok(1_080));
        assert_eq!(archive.retention_start(by_size, 5 * object_bytes, 0).await, Ok(1_140));
        assert_eq!(archive.retention_start(by_age, 0, 302_000).await, Ok(600));

        let reader = shard.open().await;
        archive.trim(601).await.unwrap();
        archive.clean().await.unwrap();
        assert_eq!(shard.assert_readable().await.manifest().start, 601);
        assert_eq!(reader.read(0..9, 1, Filter::All).await, Err(Error::TooOld(601)));
    });
}

#[test]
fn a_missing_or_corrupt_object_is_damage_and_a_missing_manifest_an_outage() {
    run(async {
        let shard = TestShard::new(64, |n| n).await;
        shard.uploaded().await;
        let read = async |from| shard.open().await.read(from..192, 1, Filter::All).await;
        for name in shard.objects().await {
            let (path, last) = (Path::from("0/data").join(&*name), number_of(&name).unwrap() - 1);
            let sound = shard.bucket.get(&path).await.unwrap().unwrap();
            let mut flipped = sound.to_vec();
            flipped[sound.len() / 2] ^= 1;
            for bytes in [Some(flipped.into()), Some(sound.slice(..100)), None] {
                shard.bucket.delete(vec![path.clone()]).await.unwrap();
                if let Some(bytes) = bytes {
                    shard.bucket.put(&path, bytes, PutMode::Create).await.unwrap();
                }
                let result = read(last).await;
                assert!(
                    matches!(&result, Err(Error::Damaged { offsets, why }) if offsets.contains(&last) && why.contains(&name))
                );
            }
            shard.bucket.put(&path, sound, PutMode::Create).await.unwrap();
        }
        let archive = shard.assert_readable().await;
        let reader = shard.open().await;
        shard.bucket.delete_all(&Path::from("0")).await.unwrap();
        assert!(matches!(reader.read(0..3, 1, Filter::All).await, Err(Error::Unavailable(_))));
        assert!(matches!(archive.trim(3).await, Err(Error::Unavailable(_))));
        assert!(shard.bucket.list(&Path::from("0"), "").await.unwrap().is_empty());
    });
}

#[test]
fn the_objects_before_a_failed_upload_are_committed() {
    run(async {
        let shard = TestShard::new(40, |n| n).await;
        let (archive, source) = (shard.open().await, shard.source());
        archive.clean().await.unwrap();
        let lose_third = async {
            loop {
                if let Some(name) = shard.objects().await.into_iter().find(|name| number_of(name) == Some(36))
                {
                    return shard.bucket.delete(vec![archive.path(&name)]).await.unwrap();
                }
            }
        };
        let (result, ()) = tokio::join!(archive.append(&source, 120), lose_third);
        assert!(matches!(result, Err(Error::Unavailable(_))));
        assert_eq!(shard.assert_readable().await.manifest().end, 24);
        archive.append(&source, 120).await.unwrap();
        archive.clean().await.unwrap();
        let mut listed = BTreeSet::new();
        archive.collect_names(&archive.manifest().extents, 0, &mut listed).await.unwrap();
        assert_eq!((shard.objects().await, shard.assert_readable().await.manifest().end), (listed, 120));
    });
}

#[test]
fn a_backups_step_commits_in_time_behind_a_long_queue_of_uploads() {
    run(async {
        let shard = TestShard::new(40, |n| n).await;
        let (archive, source) = (shard.open().await, shard.source());
        for _ in 0..100 {
            let bucket = Rc::clone(&shard.bucket);
            tokio::task::spawn_local(async move {
                let _slot = bucket.uploads.slot().await;
                tokio::time::sleep(SLOW_AFTER).await;
            });
        }
        tokio::time::sleep(OP).await;
        let step = tokio::time::timeout(2 * SLOW_AFTER, archive.append_to_backup(&source, 120)).await;
        step.expect("the step waited for the whole queue").unwrap();
        assert!(shard.assert_readable().await.manifest().end > 0);
    });
}

#[test]
fn an_audit_without_a_listing_notices_another_writer_and_a_lost_manifest() {
    run(async {
        let shard = TestShard::new(40, |n| n).await;
        let (deposed, leader) = (shard.open().await, shard.open().await);
        assert_eq!(deposed.is_unchanged().await, Ok(true));
        for until in [30, 60, 90] {
            leader.append(&shard.source(), until).await.unwrap();
            assert_eq!((deposed.is_unchanged().await, leader.is_unchanged().await), (Ok(false), Ok(true)));
        }
        shard.bucket.delete(vec![manifest_path(&leader.dir, leader.manifest().version)]).await.unwrap();
        assert_eq!(leader.is_unchanged().await, Ok(false));
    });
}

#[test]
fn an_object_that_reads_back_differently_is_not_committed() {
    run(async {
        let shard = TestShard::new(4, |n| n).await;
        let (archive, source) = (shard.open().await, shard.source());
        let lose_upload = async {
            while shard.objects().await.is_empty() {}
            shard.bucket.delete_all(&Path::from("0/data")).await.unwrap();
        };
        let (result, ()) = tokio::join!(archive.append(&source, 12), lose_upload);
        assert!(matches!(result, Err(Error::Unavailable(why)) if why.contains("reads back differently")));
        assert_eq!(shard.open().await.manifest().end, 0);
    });
}

#[tokio::test]
async fn nothing_is_written_into_an_empty_mount_point() {
    let parent = tempfile::tempdir().unwrap();
    let root = parent.path().join("store");
    let shard = TestShard::over(
        StoreDefinition { directory: Some(root.clone()), ..StoreDefinition::default() },
        None,
    );
    let (bucket, path) = (&shard.bucket, Path::from("object"));
    bucket.put(&Path::from(crate::tier::identity::ID_FILE), "id".into(), PutMode::Create).await.unwrap();
    bucket.has_id.set(true);
    bucket.put_verified(&path, "records".into()).await.unwrap();

    std::fs::rename(&root, parent.path().join("unmounted")).unwrap();
    std::fs::create_dir(&root).unwrap();
    assert!(bucket.put_verified(&path, "records".into()).await.is_err());
    assert!(bucket.put(&path, "manifest".into(), PutMode::Create).await.is_err());
    assert_eq!(std::fs::read_dir(&root).unwrap().count(), 0);
}

#[test]
fn searches_by_time_agree_with_a_scan() {
    run(async {
        let time = |n: u64| 1 + n * 37 % 101;
        let shard = TestShard::new(100, time).await;
        let archive = shard.uploaded().await;
        for (from, at_ms) in
            [0, 100, 200].into_iter().flat_map(|from| (0..104).step_by(3).map(move |at| (from, at)))
        {
            let expected = (from / 3..100).find(|n| time(*n) >= at_ms).map(|n| 3 * n);
            for filter in [Filter::AppendedSince(at_ms), Filter::EventSince(at_ms)] {
                let found = archive.read(from..300, 1, filter).await.unwrap();
                assert_eq!(found.first().map(|batch| batch.head().base.0), expected, "{from} {filter:?}");
            }
        }
        let newest = archive.read(0..300, 1, Filter::NewestEventSince(0)).await.unwrap();
        assert_eq!(newest[0].head().timestamp_ms, 101);
    });
}

#[test]
fn a_shard_that_reused_offsets_does_not_continue_the_archive() {
    run(async {
        let (shard, other) = (TestShard::new(10, |n| n).await, TestShard::new(20, |n| n + 1).await);
        let archive = shard.uploaded().await;
        assert_eq!(archive.is_continued_by(&shard.source(), 0..30).await, Ok(true));
        assert_eq!(archive.is_continued_by(&shard.source(), 0..27).await, Ok(false));
        assert_eq!(archive.is_continued_by(&other.source(), 0..60).await, Ok(false));

        archive.append_hole(45, 1).await.unwrap();
        archive.append(&other.source(), 60).await.unwrap();
        assert!(
            matches!(archive.read(30..60, 1, Filter::All).await, Err(Error::Damaged { offsets, .. }) if offsets == (30..45))
        );
        assert_eq!(archive.read(45..60, 1, Filter::All).await.unwrap()[0].head().base.0, 45);
    });
}

#[test]
fn an_archive_that_ends_without_a_record_is_compared_too() {
    run(async {
        let (mut shard, mut other) = (TestShard::new(10, |n| n).await, TestShard::new(10, |n| n + 1).await);
        let longer = TestShard::new(11, |n| n).await;
        for log in [&mut shard.log, &mut other.log] {
            log.append_as(BatchKind::GenerationStart, &[Vec::new()], 1, None);
        }
        let archive = shard.uploaded().await;
        assert_eq!(archive.manifest().last, None);
        assert_eq!(archive.is_continued_by(&shard.source(), 0..31).await, Ok(true));
        assert_eq!(archive.is_continued_by(&other.source(), 0..31).await, Ok(false));
        assert_eq!(archive.is_continued_by(&longer.source(), 0..33).await, Ok(false));
        assert_eq!(longer.uploaded().await.is_continued_by(&shard.source(), 0..31).await, Ok(false));
    });
}

#[test]
fn the_gap_of_a_repaired_log_hides_no_uploaded_record() {
    // With 10 batches, the gap completes an index.
    for batches in [5, 10] {
        run(async {
            let (shard, end) = (TestShard::new(batches, |n| n).await, 3 * batches);
            let archive = shard.uploaded().await;
            archive.append(&async |_: Range<u64>| Ok(vec![gap(12..100)]), 100).await.unwrap();
            let manifest = archive.manifest();
            assert_eq!((manifest.holes.len(), manifest.holes.first()), (1, Some(&(end..100))));
            let released = Manifest { holes: Vec::from_iter(Some(12..100)), ..(*manifest).clone() };
            assert_eq!(released.known_holes().count_records(Offset(0)..Offset(end)), end);
        });
    }
}

#[test]
fn a_repair_replaces_any_object_index_or_newest_manifest() {
    run(async {
        let shard = TestShard::new(140, |n| n).await;
        shard.open().await.append(&shard.source(), 390).await.unwrap();
        shard.uploaded().await;
        let (cache, dir) = (|| Rc::new(Cache::new(1 << 20)), Path::from("0"));
        let open = async || Salvaged::open(&shard.bucket, &cache(), dir.clone(), 420).await.unwrap().unwrap();
        let count = shard.objects().await.len();
        assert!(shard.open().await.manifest().extents[0].level > 1);
        for case in 0..=count {
            let path = match case.checked_sub(1) {
                Some(_) => {
                    let names = shard.objects().await;
                    Path::from("0/data").join(&**names.iter().nth(case % names.len()).unwrap())
                }
                None => manifest_path(&dir, shard.open().await.manifest().version),
            };
            shard.bucket.put(&path, "bad".into(), PutMode::Overwrite).await.unwrap();
            let found = open().await.verify(0..420).await.unwrap();
            let [damage] = &found.damage[..] else { panic!("{found:?}") };
            assert!(found.next == 420 && !damage.repaired && damage.problem.contains(path.as_ref()));

            let expired = async |_| Err(Error::TooOld(420));
            let hopeless = open().await.repair(0..420, &expired).await.unwrap();
            assert_eq!(hopeless.damage[0].repaired, case == 0, "a manifest needs no records");
            let repaired = open().await.repair(0..420, &shard.source()).await.unwrap();
            assert!(repaired.next == 420 && repaired.damage.iter().all(|damage| damage.repaired));
            shard.open().await.clean().await.unwrap();
            shard.assert_readable().await;
            assert!(case == 0 || shard.bucket.get(&path).await.unwrap().is_none());
        }
    });
}

fn commit(log: &mut TestLog, key: &[u8]) -> Offset {
    let record =
        CommitRecord { event: b"event", changes: vec![StateChange::Put { key, value: b"value" }], id: None };
    log.append_as(BatchKind::Commit, &[record.encode(1 << 20).unwrap().to_vec()], 1, None)
}

async fn version_of(archive: &Archive, key: &[u8]) -> Option<Offset> {
    let snapshot = archive.save_state().await.unwrap().unwrap();
    let mut state = StateCore::decode(&snapshot.body, 0, Offset(0)..snapshot.end).unwrap();
    if let Found::InLog { version, .. } = state.get(key) { Some(version) } else { None }
}

#[test]
fn commit_state_comes_from_its_snapshot_or_else_from_a_replay() {
    run(async {
        let mut shard = TestShard::new(8, |n| n).await;
        let first = commit(&mut shard.log, b"first");
        assert_eq!(version_of(&*shard.uploaded().await, b"first").await, Some(first));
        let second = commit(&mut shard.log, b"second");
        assert_eq!(version_of(&*shard.uploaded().await, b"second").await, Some(second));

        let before = shard.bucket.read_bytes.get();
        assert_eq!(version_of(&*shard.open().await, b"first").await, Some(first));
        assert!(
            shard.bucket.read_bytes.get() - before < 2_000,
            "only the manifest and the snapshot are read"
        );

        let [name] = &shard.bucket.list(&Path::from("0/state"), "").await.unwrap()[..] else {
            panic!("one snapshot")
        };
        shard
            .bucket
            .put(&Path::from("0/state").join(&**name), "bad".into(), PutMode::Overwrite)
            .await
            .unwrap();
        let archive = shard.open().await;
        assert_eq!(version_of(&archive, b"first").await, Some(first));
        archive.trim(second.0).await.unwrap();
        assert_eq!(version_of(&archive, b"first").await, None);
    });
}

/// `FELIX_WRITE_GOLDEN=1` writes the sample, which is only right for a new format.
#[test]
fn the_golden_archive_is_read_whole() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/archive");
    let mut shard = TestShard::over(StoreDefinition::in_directory(root), None);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let key = commit(&mut shard.log, b"felix");
        (1..6)
            .for_each(|n| _ = shard.log.append(&[format!("record {n}").into_bytes()], 1_700_000_000_000 + n));
        if std::env::var_os("FELIX_WRITE_GOLDEN").is_some() {
            Archive::create(&shard.bucket, &Path::from("0"), "c1-7").await.unwrap();
            let archive = shard.open().await;
            for until in 1..=6 {
                let source =
                    async |offsets: Range<u64>| Ok(shard.log.page(Offset(offsets.start), 1).unwrap().0);
                archive.append(&source, until).await.unwrap();
            }
            archive.save_state().await.unwrap();
        }
        let archive = shard.assert_readable().await;
        assert_eq!((archive.manifest().end, archive.manifest().extents[0].level), (6, 1));
        assert_eq!(archive.is_continued_by(&shard.source(), 0..6).await, Ok(true));
        assert_eq!((version_of(&archive, b"felix").await, shard.bucket.errors.get()), (Some(key), 0));
        let stored = shard.bucket.get(&manifest_path(&archive.dir, 6)).await.unwrap();
        assert_eq!(stored, Some(to_document(&*archive.manifest())));
        let stored = shard.bucket.get(&Path::from("backup.json")).await.unwrap().unwrap();
        assert_eq!(to_document(&from_document::<Backup>(&stored).unwrap()), stored);
    });
}

#[test]
fn many_readers_download_each_object_once() {
    run(async {
        let shard = TestShard::new(1_600, |n| n).await;
        shard.uploaded().await;
        let cache = Rc::new(Cache::new(64 * OBJECT_BYTES as u64));
        let archive = Archive::open(&shard.bucket, &cache, Path::from("0")).await.unwrap().unwrap();
        let before = shard.bucket.read_bytes.get();
        for step in 0..100 {
            for from in (0..16).map(|reader| 300 * reader + 3 * step) {
                let page = archive.read(from..(from / 300 + 1) * 300, SEQUENTIAL_BYTES, Filter::All).await;
                assert_eq!(page.unwrap()[0].head().base.0, from);
            }
            assert!(cache.bytes() <= 64 * OBJECT_BYTES as u64);
        }
        let ratio = (shard.bucket.read_bytes.get() - before) as f64 / shard.log.bytes() as f64;
        assert!(ratio < 1.3, "{ratio}");
    });
}

#[test]
fn the_golden_manifest_of_a_compacted_history_is_read_whole() {
    let golden = include_str!("../../../tests/golden/compacted-manifest.json").trim_end();
    let manifest: crate::tier::manifest::Manifest = serde_json::from_str(golden).unwrap();
    let history = felix_datapath::projection::compact::HistoryCleaned::from(manifest.cleaned.unwrap());
    assert_eq!((manifest.rewritten, history.overdue_end.0, history.cleaned.tombstone_end.0), (7, 6, 5));
    assert_eq!(serde_json::to_string(&manifest).unwrap(), golden);
}
