//! Durable streams of a real broker when files are damaged, streams are deleted and recreated, or the volume is full.

mod drives;
mod resources;

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::slow::failover::health::Health;
use crate::support::cluster::{SMALL_FILES, TestCluster};
use crate::support::{copy, is_long, seed, until, within};
use felix_sdk::{
    BatchLimits, Bytes, Client, ErrorCode, Idempotence, Offset, Publisher, RetryClass, Start, SubscribeError,
};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

fn health(cluster: &TestCluster) -> Health {
    Health { url: cluster.control_plane.url.clone(), token: cluster.control_plane.operator_token.clone() }
}

/// A publisher that never retries, and so reports the first response. It waits until the stream's shards are assigned,
/// which can happen after the broker is ready.
async fn plain(client: &Client, stream: &str) -> Publisher {
    let is_assigned = |owner: &felix_sdk::ShardOwner| owner.unavailable.as_deref() != Some("not_assigned");
    until(stream, async || {
        client.shard_owners(stream).await.is_ok_and(|owners| owners.iter().all(is_assigned))
    })
    .await;
    let builder = client.publisher(stream).idempotent(Idempotence::Off).retry_refused(Duration::ZERO);
    builder.batch(BatchLimits::one_send_per_frame()).open().await.unwrap()
}

async fn publish(client: &Client, stream: &str, records: impl Iterator<Item = Bytes>) -> Vec<Bytes> {
    publish_in(client, stream, BatchLimits::default(), records).await
}

async fn publish_in(
    client: &Client,
    stream: &str,
    limits: BatchLimits,
    records: impl Iterator<Item = Bytes>,
) -> Vec<Bytes> {
    let publisher = client.publisher(stream).batch(limits).open().await.unwrap();
    let mut sent = Vec::new();
    for record in records {
        let receipt = publisher.send(record.clone(), None).await.unwrap();
        sent.push((record, receipt));
    }
    let mut records = Vec::new();
    for (at, (record, receipt)) in sent.into_iter().enumerate() {
        let published = receipt.await.unwrap();
        assert_eq!(published.offset.unwrap().get(), at as u64);
        records.push(record);
    }
    records
}

/// The first `count` records of a stream of one shard.
async fn read(client: &Client, stream: &str, count: usize) -> Result<Vec<Bytes>, SubscribeError> {
    let mut events = client.subscribe(stream).from(Start::Earliest).open().await?;
    let mut records = Vec::new();
    while records.len() < count {
        let event = within("a record", events.next()).await.expect("it goes on")?;
        assert_eq!(event.offset.unwrap().get(), records.len() as u64);
        records.push(event.payload);
    }
    Ok(records)
}

/// The records of a stream of one shard from `from` on, up to the end of `whole` or the damaged range that an error
/// names. Each must match `whole`.
async fn read_until_damage(
    client: &Client,
    stream: &str,
    from: usize,
    whole: &[Bytes],
) -> Option<Range<usize>> {
    let start = Start::Offset(Offset(from as u64));
    let mut events = client.subscribe(stream).from(start).open().await.unwrap();
    for (at, due) in whole.iter().enumerate().skip(from) {
        match within("a record", events.next()).await.expect("it goes on") {
            Ok(event) => {
                assert_eq!(event.offset.unwrap().get(), at as u64);
                assert_eq!(event.payload, *due, "offset {at}");
            }
            Err(error) => {
                assert_eq!(error.code(), Some(&ErrorCode::Storage), "{error}");
                assert_eq!(error.retry_class(), RetryClass::Fatal, "{error}");
                let damaged = range_in(&error.to_string());
                assert_eq!(damaged.start, at, "{error}");
                return Some(damaged);
            }
        }
    }
    None
}

/// The damaged range that a reader's error names.
fn range_in(text: &str) -> Range<usize> {
    let numbers: Vec<usize> = text.split(' ').filter_map(|word| word.parse().ok()).collect();
    assert!(numbers.len() == 3 && numbers[1] == numbers[2] && numbers[0] < numbers[1], "{text}");
    numbers[0]..numbers[1]
}

fn records(mark: &str, count: usize) -> impl Iterator<Item = Bytes> {
    (0..count).map(move |number| format!("{mark} {number} {}", "x".repeat(number % 900)).into())
}

/// The files below a directory that are not empty, sorted.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else if fs::metadata(&path).unwrap().len() > 0 {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Asserts that the shard is not served, and that every client gets the same message: what is wrong, where to look, and
/// that retrying will not help.
async fn assert_refused(client: &Client, stream: &str, why: &str) {
    let publisher = plain(client, stream).await;
    let error = publisher.send("more", None).await.unwrap().await.unwrap_err();
    let reported = |text: &str| text.contains("volume 0:/") && text.contains("felix-broker inspect log");
    assert_eq!(error.code(), Some(&ErrorCode::Storage), "{why}: {error}");
    assert_eq!(error.retry_class(), RetryClass::Fatal, "{why}: {error}");
    assert!(reported(&error.to_string()), "{why}: {error}");
    let error = read(client, stream, 1).await.unwrap_err();
    assert_eq!(error.code(), Some(&ErrorCode::Storage), "{why}: {error}");
    assert_eq!(error.retry_class(), RetryClass::Fatal, "{why}: {error}");
    assert!(reported(&error.to_string()), "{why}: {error}");
}

/// Starts the broker on files in which the stream `hurt` may be damaged, and `well` is not. Returns whether the damage was
/// reported, by refusing all access to the stream or by ending the read. Otherwise no record may be missing.
async fn is_reported(cluster: &mut TestCluster, hurt: &[Bytes], well: &[Bytes], why: &str) -> bool {
    let before = cluster.broker.log().len();
    cluster.broker.start();
    let client = cluster.sdk_client().await;
    assert_eq!(read(&client, "well", well.len()).await.unwrap(), well, "{why}");
    let refused = cluster.broker.metric("felix_log_refused");
    let reported = if refused > Some(0) {
        assert_eq!(refused, Some(1), "{why}");
        assert_refused(&client, "hurt", why).await;
        health(cluster).reports("hurt", 0, "log_refused").await;
        let log = cluster.broker.log();
        assert!(log[before..].contains("its shard is not served"), "{why}: {log}");
        true
    } else if let Some(damaged) = read_until_damage(&client, "hurt", 0, hurt).await {
        // Data that was durable at shutdown is not checked until it is read.
        health(cluster).reports("hurt", 0, "log_damaged").await;
        assert_eq!(read_until_damage(&client, "hurt", damaged.end, hurt).await, None, "{why}: {damaged:?}");
        true
    } else {
        health(cluster).recovers().await;
        false
    };
    client.close().await;
    cluster.broker.stop();
    reported
}

#[tokio::test]
async fn a_flipped_bit_in_a_stopped_brokers_files_is_refused_or_harmless() {
    let seed = seed().unwrap_or_else(rand::random);
    eprintln!("SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = TestCluster::durable(&[]);
    cluster.durable_stream("hurt", 1);
    let client = cluster.sdk_client().await;
    let hurt = publish(&client, "hurt", records("hurt", 4_000)).await;
    let hurt_log = cluster.broker.logs().pop().unwrap();
    cluster.durable_stream("well", 1);
    let well = publish(&client, "well", records("well", 500)).await;
    client.close().await;
    cluster.broker.stop();
    let (log, good) = (cluster.broker.path("data/log"), cluster.broker.path("good"));
    copy(&log, &good);
    let segments = files(&hurt_log);
    // Damage a record in the newest segment, which recovery reads, and then any record. The last segment may still be
    // empty.
    let in_use = |path: &&PathBuf| fs::read(path).unwrap()[4_096..].starts_with(b"FLXB");
    let newest = segments.iter().rfind(in_use).unwrap().clone();
    let all = [segments, files(&log.join("slots"))].concat();
    for number in 0..if is_long() { 10 } else { 4 } {
        let path = if number == 0 { newest.clone() } else { all[rng.random_range(0..all.len())].clone() };
        let len = fs::metadata(&path).unwrap().len();
        let at = if number == 0 { 4_096 + 96 + 30 } else { rng.random_range(0..len) };
        let mut bytes = fs::read(&path).unwrap();
        bytes[usize::try_from(at).unwrap()] ^= 1 << rng.random_range(0..8);
        fs::write(&path, bytes).unwrap();
        let why = format!("SEED={seed}, a bit of byte {at} of {}", path.display());
        assert!(is_reported(&mut cluster, &hurt, &well, &why).await || number > 0, "{why}");
        fs::remove_dir_all(&log).unwrap();
        copy(&good, &log);
    }
    assert!(!is_reported(&mut cluster, &hurt, &well, "what was copied is whole").await);
}

/// A batch in the middle of the log is damaged. Readers of its range get an error that says how to continue, the
/// records before and after it are intact, and publishing continues, including idempotent publishing.
#[tokio::test]
async fn a_damaged_batch_of_a_broker_takes_no_other_with_it_and_publishing_goes_on() {
    let mut cluster = TestCluster::durable(&[]);
    cluster.durable_stream("hurt", 1);
    let client = cluster.sdk_client().await;
    let small = BatchLimits::one_send_per_frame();
    let mut whole = publish_in(&client, "hurt", small, records("hurt", 4_000)).await;
    client.close().await;
    cluster.broker.stop();
    let oldest = &files(&cluster.broker.path("data/log/shards"))[0];
    let mut bytes = fs::read(oldest).unwrap();
    let begins = (4_096..bytes.len() - 4).step_by(8).filter(|at| bytes[*at..].starts_with(b"FLXB"));
    let at = begins.take(100).last().unwrap();
    let base = usize::try_from(u64::from_le_bytes(bytes[at + 24..at + 32].try_into().unwrap())).unwrap();
    bytes[at + 110] ^= 4;
    fs::write(oldest, bytes).unwrap();

    cluster.broker.start();
    let client = cluster.sdk_client().await;
    let damaged = read_until_damage(&client, "hurt", 0, &whole).await.expect("the damage is reported");
    assert_eq!(damaged, base..base + 1, "exactly the batch that is damaged");
    assert!(base > 50, "{base}: there is much before it");
    assert_eq!(read_until_damage(&client, "hurt", damaged.end, &whole).await, None);
    let inside = Start::Offset(Offset(damaged.end as u64 - 1));
    let mut events = client.subscribe("hurt").from(inside).open().await.unwrap();
    let error = events.next().await.expect("an end").unwrap_err();
    assert_eq!(range_in(&error.to_string()), damaged);
    let publisher = client.publisher("hurt").open().await.unwrap();
    for record in records("more", 50) {
        let published = publisher.send(record.clone(), None).await.unwrap().await.unwrap();
        assert_eq!(published.offset.unwrap().get(), whole.len() as u64);
        whole.push(record);
    }
    assert_eq!(read_until_damage(&client, "hurt", damaged.end, &whole).await, None);
    assert!(cluster.broker.metric("felix_log_read_errors_total") >= Some(2));
    health(&cluster).reports("hurt", 0, "log_damaged").await;
    client.close().await;
    cluster.broker.stop();
}

/// Publishes until it is aborted or the stream is gone.
async fn load(client: Client, stream: &'static str) {
    let publisher = client.publisher(stream).open().await.unwrap();
    for number in 0_u64.. {
        let receipt = publisher.send(format!("load {number}"), Bytes::from(format!("{number}"))).await;
        let Ok(receipt) = receipt else { return };
        if number % 32 == 0 && receipt.await.is_err() {
            return;
        }
        tokio::time::sleep(Duration::from_micros(500)).await;
    }
}

/// Asserts that every record up to `ends` belongs to this incarnation.
async fn read_incarnation(client: &Client, mark: &str, ends: &BTreeMap<u32, u64>) {
    let mut events = client.subscribe("again").from(Start::Earliest).open().await.unwrap();
    let mut next: BTreeMap<u32, u64> = BTreeMap::new();
    while next != *ends {
        let event = within("a record", events.next()).await.unwrap().unwrap();
        let expected = next.entry(event.shard).or_default();
        assert_eq!(event.offset.unwrap().get(), *expected);
        *expected += 1;
        let text = std::str::from_utf8(&event.payload).unwrap();
        assert!(text.starts_with(&format!("{mark} ")), "{text} in {mark}");
    }
}

/// Whether a program succeeds on a path.
fn run(program: &str, flags: &[&str], path: &Path) -> bool {
    Command::new(program).args(flags).arg(path).output().is_ok_and(|output| output.status.success())
}

/// A file system of its own. Unmounted when dropped.
struct Volume {
    root: PathBuf,
}

impl Volume {
    /// 64 MiB of ext4 on a loop device.
    fn mount(folder: &Path) -> Volume {
        let (image, root) = (folder.join("image"), folder.join("volume"));
        fs::create_dir_all(&root).unwrap();
        fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
        let ok = run("mkfs.ext4", &["-q", "-F", "-m", "0"], &image)
            && run("mount", &["-o", "loop", image.to_str().unwrap()], &root);
        assert!(ok, "cannot mount a loop device");
        Volume { root }
    }

    /// A tmpfs of 64 MiB.
    fn tmpfs(root: PathBuf) -> Volume {
        fs::create_dir_all(&root).unwrap();
        let ok = run("mount", &["-t", "tmpfs", "-o", "size=64m", "felix-test"], &root);
        assert!(ok, "cannot mount a tmpfs");
        Volume { root }
    }

    fn free_bytes(&self) -> u64 {
        let space = rustix::fs::statvfs(&self.root).unwrap();
        space.f_bavail * space.f_frsize
    }

    /// Fills the volume completely.
    fn take_all(&self) {
        let mut filler =
            fs::File::options().create(true).append(true).open(self.root.join("filler")).unwrap();
        for len in [1 << 20, 4 << 10, 1] {
            let bytes = vec![1; len];
            while filler.write_all(&bytes).is_ok() {}
        }
        let error = fs::write(self.root.join("more"), [1]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull, "{error}");
        fs::remove_file(self.root.join("more")).unwrap();
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Unmount lazily, because the broker may briefly outlive a failed test.
        run("umount", &["-l"], &self.root);
    }
}

/// Publishes 8 KiB records one at a time until the storage refuses one. Collects the acknowledged records, and returns
/// the refusal.
async fn fill(client: &Client, stream: &str, acked: &mut Vec<Bytes>) -> String {
    let publisher = plain(client, stream).await;
    for record in big_records(stream, 8_192).skip(acked.len()) {
        if let Err(refusal) = append(&publisher, record, acked).await {
            return refusal;
        }
    }
    panic!("64 MiB do not hold all this");
}

/// Publishes until a record is accepted again.
async fn writes_go_on(client: &Client, stream: &str, acked: &mut Vec<Bytes>) {
    let publisher = plain(client, stream).await;
    let record = Bytes::from(format!("{stream} again {}", acked.len()));
    until("an accepted record", async || append(&publisher, record.clone(), acked).await.is_ok()).await;
}

/// Publishes a record, which gets the next offset unless the storage refuses it.
async fn append(publisher: &Publisher, record: Bytes, acked: &mut Vec<Bytes>) -> Result<(), String> {
    let published = publisher.send(record.clone(), None).await.unwrap().await.map_err(|refusal| {
        assert_eq!(refusal.code(), Some(&ErrorCode::Storage), "{refusal}");
        refusal.to_string()
    })?;
    assert_eq!(published.offset.unwrap().get(), acked.len() as u64);
    acked.push(record);
    Ok(())
}

fn big_records(mark: &str, count: usize) -> impl Iterator<Item = Bytes> {
    (0..count).map(move |number| {
        let mut record = format!("{mark} {number} ").into_bytes();
        record.resize(8 << 10, b'.');
        record.into()
    })
}

/// Asserts that a single-shard stream holds a suffix of the acknowledged records, at least the newest 8 MiB.
async fn assert_newest(client: &Client, stream: &str, acked: &[Bytes]) {
    let mut events = client.subscribe(stream).from(Start::Earliest).open().await.unwrap();
    let mut next = None;
    let mut bytes = 0;
    while next != Some(acked.len()) {
        let event = within("a record", events.next()).await.unwrap().unwrap();
        let offset = usize::try_from(event.offset.unwrap().get()).unwrap();
        assert!(next.is_none_or(|next| next == offset), "{offset} after {next:?}");
        assert_eq!(event.payload, acked[offset], "offset {offset}");
        bytes += event.payload.len();
        next = Some(offset + 1);
    }
    assert!(bytes >= 8 << 20, "only {bytes} bytes were kept");
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_stream_recreated_many_times_under_load_never_shows_an_earlier_incarnation() {
        let incarnations = if is_long() { 100 } else { 10 };
        let mut cluster = TestCluster::durable(&["--controlplane-sync-interval-ms=50"]);
        let client = cluster.sdk_client().await;
        cluster.durable_stream("steady", 2);
        let steady = tokio::spawn(load(client.clone(), "steady"));
        let mut folders_before = Vec::new();
        for incarnation in 0..incarnations {
            cluster.durable_stream("again", 2);
            let mark = format!("life-{incarnation}");
            // A client that knows nothing of earlier incarnations.
            let fresh = cluster.sdk_client().await;
            let publisher = fresh.publisher("again").open().await.unwrap();
            let mut receipts = Vec::new();
            for record in records(&mark, 60) {
                let key = format!("key-{}", record.len() % 16);
                receipts.push(publisher.send(record, Bytes::from(key)).await.unwrap());
            }
            let mut ends: BTreeMap<u32, u64> = BTreeMap::new();
            for receipt in receipts {
                let published = receipt.await.unwrap();
                let end = ends.entry(published.shard).or_default();
                *end = (*end).max(published.offset.unwrap().get() + 1);
            }
            let records: u64 = ends.values().sum();
            assert_eq!(records, 60, "{mark} begins at offset 0: {ends:?}");
            read_incarnation(&fresh, &mark, &ends).await;
            let mut folders = cluster.broker.logs();
            assert_eq!(folders.len(), 4, "incarnation {incarnation}: {folders:?}");
            folders.retain(|folder| !folders_before.contains(folder));
            folders_before = cluster.broker.logs();
            assert!(incarnation == 0 || folders.len() == 2, "{mark} has folders of its own: {folders:?}");
            let loading = tokio::spawn(load(fresh.clone(), "again"));
            cluster.delete("again");
            until("the removal of its logs", async || cluster.broker.logs().len() <= 2).await;
            loading.abort();
            fresh.close().await;
        }
        steady.abort();
        client.close().await;
        cluster.broker.stop();
        cluster.broker.assert_no_complaint();
    }
}

mod privileged_mount {
    use super::*;

    #[tokio::test]
    async fn a_full_volume_refuses_writes_and_nothing_else_until_there_is_room() {
        let folder = tempfile::tempdir().unwrap();
        let volume = Volume::mount(folder.path());
        let storage = format!("--storage-dir={}", volume.root.join("log").display());
        let mut cluster = TestCluster::durable(&["--disk-low=8MiB", &storage]);
        let client = cluster.sdk_client().await;
        cluster.durable_stream("kept", 1);
        cluster.durable_stream("ballast", 1);
        let mut ballast = publish(&client, "ballast", big_records("ballast", 2_000)).await;
        let mut kept = publish(&client, "kept", big_records("kept", 400)).await;
        let refusal = fill(&client, "kept", &mut kept).await;
        assert!(refusal.contains("nearly full"), "{refusal}");
        // The other stream is refused too, and both stay readable.
        fill(&client, "ballast", &mut ballast).await;
        assert_eq!(read(&client, "kept", kept.len()).await.unwrap(), kept);
        assert_eq!(read(&client, "ballast", ballast.len()).await.unwrap(), ballast);
        // Both cores together have preserved the free-space reserve, and each change of state is logged once. Free space is
        // an estimate between readings, so writes may have resumed in between.
        let free = volume.free_bytes();
        assert!(free >= 8 << 20, "{free} bytes are free");
        let log = cluster.broker.log();
        assert_eq!(log.matches("nearly full").count(), 1 + log.matches("space again").count(), "{log}");
        // A restart does not help, and does no harm.
        client.close().await;
        cluster.broker.restart();
        let client = cluster.sdk_client().await;
        fill(&client, "kept", &mut kept).await;
        assert_eq!(read(&client, "kept", kept.len()).await.unwrap(), kept);
        health(&cluster).reports("kept", 0, "disk_full").await;
        cluster.delete("ballast");
        writes_go_on(&client, "kept", &mut kept).await;
        fill(&client, "kept", &mut kept).await;
        // Retention works on a full volume.
        cluster.keep_bytes("kept", 16 << 20);
        writes_go_on(&client, "kept", &mut kept).await;
        assert_newest(&client, "kept", &kept).await;
        health(&cluster).recovers().await;
        client.close().await;
        cluster.broker.stop();
        cluster.broker.start();
        let client = cluster.sdk_client().await;
        assert_newest(&client, "kept", &kept).await;
        client.close().await;
        cluster.broker.stop();
    }

    /// The whole data directory is on a drive without a free byte: the broker starts, reads and removes, and refuses writes
    /// until there is space.
    #[tokio::test]
    async fn a_broker_starts_without_a_free_byte_and_writes_go_on_when_there_is_space() {
        let mut cluster = TestCluster::stopped(&[&SMALL_FILES[..], &["--disk-low=4MiB"]].concat());
        let volume = Volume::tmpfs(cluster.broker.path("data"));
        cluster.broker.start();
        let client = cluster.sdk_client().await;
        cluster.durable_stream("kept", 1);
        cluster.durable_stream("ballast", 1);
        let mut ballast = publish(&client, "ballast", big_records("ballast", 1_600)).await;
        let mut kept = publish(&client, "kept", big_records("kept", 1_600)).await;
        client.close().await;
        for orderly in [false, true, false] {
            volume.take_all();
            if orderly {
                cluster.broker.stop();
            } else {
                cluster.broker.kill();
            }
            volume.take_all();
            cluster.broker.start();
            // The previous run's slots make room for this run's. If something else takes that space, the broker has nowhere
            // to record a deletion.
            cluster.broker.until_metric("felix_log_commit_slots_ready", 2..).await;
            let client = cluster.sdk_client().await;
            volume.take_all();
            let refusal = fill(&client, "kept", &mut kept).await;
            assert!(refusal.contains("nearly full"), "{refusal}");
            fill(&client, "ballast", &mut ballast).await;
            assert_eq!(read(&client, "kept", kept.len()).await.unwrap(), kept);
            assert_eq!(read(&client, "ballast", ballast.len()).await.unwrap(), ballast);
            client.close().await;
        }
        health(&cluster).reports("kept", 0, "disk_full").await;
        // Deletion makes space, and so does retention.
        let client = cluster.sdk_client().await;
        cluster.delete("ballast");
        writes_go_on(&client, "kept", &mut kept).await;
        volume.take_all();
        fill(&client, "kept", &mut kept).await;
        cluster.keep_bytes("kept", 4 << 20);
        writes_go_on(&client, "kept", &mut kept).await;
        fs::remove_file(volume.root.join("filler")).unwrap();
        health(&cluster).recovers().await;
        client.close().await;
        cluster.broker.stop();
    }
}
