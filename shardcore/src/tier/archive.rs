//! One shard's records in a store: its offloaded history, or a backup. Scope: one per use, on the tier thread.
//! Invariants: a manifest lists only objects that were read back, and an object is deleted only after a manifest has dropped
//! it or when none can list it any more. Each version is created conditionally, so a deposed leader cannot overwrite its
//! successor's; what it appends is committed, and therefore the same as on every replica. An archive never adopts another
//! writer's manifest: its user opens a new archive, and checks that against the shard.
//! Not here: reading (`archive::read`), deleting (`archive::clean`), damage (`archive::repair`), moves
//! (`archive::relocate`), compaction (`archive::compact`), what to append and when (`offload`, `backup`).

mod clean;
mod compact;
mod read;
mod relocate;
mod repair;
mod state;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use felix_datapath::logs::history::Filter;
use felix_logstore::holes::Holes;
use felix_logstore::record::{Batch, BatchKind};
use felix_runtime::failpoint;
use felix_wire::id::Offset;
use object_store::PutMode;
use object_store::path::Path;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout_at};

use super::bucket::{Bucket, from_document, to_document};
use super::cache::Cache;
use super::error::{Error, Result};
use super::manifest::{Extent, FORMAT, Manifest, fingerprint, has_records, number_of, sortable};
use super::uploads::UploadSettings;
pub(crate) use compact::Rewrite;
pub(crate) use relocate::Destination;
pub(crate) use repair::{Salvaged, gap};

/// An append commits after this long, so that a backlog frees local space step by step.
const APPEND_FOR: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(10);
/// Within those bounds an append lasts as long as this many uploads, because its last ones leave the store idle.
const APPEND_ROUNDS: u32 = 10;

/// Returns the first batches of a range of offsets, at least one.
pub(crate) trait Source: AsyncFn(Range<u64>) -> Result<Vec<Batch>> {}
impl<T: AsyncFn(Range<u64>) -> Result<Vec<Batch>>> Source for T {}

/// A handle to one shard's manifest and objects in a store.
pub(crate) struct Archive {
    bucket: Rc<Bucket>,
    cache: Rc<Cache>,
    dir: Path,
    /// The version that was opened, or the last one that this archive committed.
    manifest: RefCell<Rc<Manifest>>,
    /// No writer is known to have left objects that the manifest does not list.
    tidy: Cell<bool>,
    /// The version whose objects were listed last. What was ahead of it then is still ahead.
    listed: Cell<u64>,
    /// The version whose garbage has been deleted.
    collected: Cell<u64>,
    /// Older versions have been deleted. A bucket with versioning would list a marker for each of them.
    oldest: Cell<u64>,
}

impl Archive {
    /// Writes version 0 of the manifest, unless it exists.
    pub(crate) async fn create(bucket: &Bucket, dir: &Path, source: &str) -> Result<()> {
        bucket.check_writes().await?;
        if versions(bucket, dir, 0).await?.is_empty() {
            bucket.put(&manifest_path(dir, 0), to_document(&Manifest::new(source)), PutMode::Create).await?;
        }
        Ok(())
    }

    /// `None` if there is no manifest.
    pub(crate) async fn open(
        bucket: &Rc<Bucket>,
        cache: &Rc<Cache>,
        dir: Path,
    ) -> Result<Option<Rc<Archive>>> {
        let Some(version) = versions(bucket, &dir, 0).await?.pop() else { return Ok(None) };
        let manifest = load(bucket, &dir, version).await?;
        Ok(Some(Archive::with(bucket, cache, dir, manifest)))
    }

    /// The manifest with this version, without the listing that would show whether it is the newest.
    pub(crate) async fn manifest_at(bucket: &Bucket, dir: &Path, version: u64) -> Result<Option<Manifest>> {
        match load(bucket, dir, version).await {
            Err(Error::Overtaken) => Ok(None),
            manifest => manifest.map(Some),
        }
    }

    /// Whether the store has the known manifest and not its successor. Two reads cost a sixth of a listing. It can miss a
    /// writer that has deleted the successor but not the known version, so a commit does not rely on it.
    pub(crate) async fn is_unchanged(&self) -> Result<bool> {
        let known = self.manifest();
        Ok(self.bucket.get(&manifest_path(&self.dir, known.version + 1)).await?.is_none()
            && Archive::manifest_at(&self.bucket, &self.dir, known.version).await?.as_ref() == Some(&*known))
    }

    fn with(bucket: &Rc<Bucket>, cache: &Rc<Cache>, dir: Path, manifest: Manifest) -> Rc<Archive> {
        Rc::new(Archive {
            bucket: Rc::clone(bucket),
            cache: Rc::clone(cache),
            dir,
            manifest: RefCell::new(Rc::new(manifest)),
            tidy: Cell::new(false),
            listed: Cell::new(0),
            collected: Cell::new(0),
            oldest: Cell::new(0),
        })
    }

    pub(crate) fn manifest(&self) -> Rc<Manifest> {
        Rc::clone(&self.manifest.borrow())
    }

    /// Whether `source` agrees with the archive from its last record on. It does not if the shard has lost its disk and reused
    /// offsets, or another cluster has extended the archive. `held` is what the source has.
    pub(crate) async fn is_continued_by(
        self: &Rc<Self>,
        source: &impl Source,
        held: Range<u64>,
    ) -> Result<bool> {
        let Manifest { start, end, records_end, last, .. } = *self.manifest();
        let mut at = records_end.saturating_sub(1).max(start).max(held.start);
        while at < end && end <= held.end {
            let page = if_readable(source(at..end).await)?;
            let Some(batch) = page.first() else { break };
            let stored = match last {
                _ if at >= records_end => Some(None),
                Some(last) if at + 1 == end => Some(Some(last)),
                _ => if_readable(self.read(at..at + 1, 1, Filter::All).await)?
                    .first()
                    .map(|batch| fingerprint(batch, at)),
            };
            // A repair or compaction leaves a gap where the log had records.
            let (head, found) = (batch.head(), fingerprint(batch, at));
            let is_gap = head.kind == BatchKind::Skip || head.kept.is_some() && found.is_none();
            if !is_gap && stored.is_some_and(|stored| stored != found) {
                return Ok(false);
            }
            let next = batch.record_refs().map(|record| record.offset.0).find(|offset| *offset > at);
            at = next.unwrap_or(head.end().0).max(at + 1);
        }
        Ok(end <= held.end)
    }

    /// Copies batches from the end of the archive towards `until` for a few seconds, and commits them.
    pub(crate) async fn append(&self, source: &impl Source, until: u64) -> Result<()> {
        self.append_since(None, source, until).await
    }

    /// [`Archive::append`] for a backup. It fails if compaction has removed tombstones for values that the backup has.
    pub(crate) async fn append_to_backup(&self, source: &impl Source, until: u64) -> Result<()> {
        self.append_since(Some(self.manifest().began_ms), source, until).await
    }

    /// `backup_ms` is when the backup began, if the archive is one.
    async fn append_since(&self, backup_ms: Option<u64>, source: &impl Source, until: u64) -> Result<()> {
        self.bucket.check_writes().await?;
        let base = self.manifest();
        let was_tidy = self.tidy.replace(false);
        let (mut uploads, mut objects) = (JoinSet::new(), Vec::<Packed>::new());
        let (mut unreadable, mut failed) = (None, BTreeMap::new());
        let (began, limits) = (Instant::now(), &self.bucket.uploads);
        let duration = || (APPEND_ROUNDS * limits.latency()).clamp(*APPEND_FOR.start(), *APPEND_FOR.end());
        let mut object = Packed::at(base.end, base.records_end);
        while object.extent.end < until && (objects.is_empty() || began.elapsed() < duration()) {
            // A backup's step has a deadline, so it passes a backlog for one object and does not wait long for more.
            let slot = match backup_ms {
                None => Some(limits.slot().await),
                Some(_) if objects.is_empty() => Some(limits.urgent_slot().await),
                Some(_) => timeout_at(began + duration(), limits.slot()).await.ok(),
            };
            let Some(slot) = slot else { break };
            failed.extend(std::iter::from_fn(|| uploads.try_join_next()).filter_map(failure_of));
            if !failed.is_empty() {
                break;
            }
            object.continues_ms = (object.extent.end > base.start).then_some(backup_ms.unwrap_or(u64::MAX));
            // What was read before a failure is still worth committing.
            unreadable = object.fill(source, until, slot.settings).await.err();
            if object.extent.end > object.extent.base {
                let (bucket, bytes) = (Rc::clone(&self.bucket), std::mem::take(&mut object.bytes));
                let (path, index) = (self.name(&mut object.extent, &bytes), objects.len());
                uploads.spawn_local(async move { (index, bucket.upload(&path, bytes.into(), slot).await) });
                let following = Packed::at(object.extent.end, object.records_end);
                objects.push(std::mem::replace(&mut object, following));
            }
            if unreadable.is_some() {
                break;
            }
        }
        while let Some(uploaded) = uploads.join_next().await {
            failed.extend(failure_of(uploaded));
        }
        // The objects before the first failure are kept.
        let failed = failed.pop_first();
        objects.truncate(failed.as_ref().map_or(usize::MAX, |(index, _)| *index));
        self.commit_objects(objects, was_tidy).await?;
        self.tidy.set(was_tidy && failed.is_none());
        failed.map(|(_, error)| error).or(unreadable).map_or(Ok(()), Err)
    }

    /// Adds objects that have been uploaded to the manifest.
    async fn commit_objects(&self, objects: Vec<Packed>, is_tidy: bool) -> Result<()> {
        if objects.is_empty() {
            return Ok(());
        }
        // A stream that is compacted again later must look at these records too.
        let mut next = Manifest { cleaned: None, ..(*self.manifest()).clone() };
        for object in objects {
            (next.last, next.records_end) = (object.last, object.records_end);
            next.add_holes(&object.holes);
            next.needs_end = next.needs_end.max(object.needs_end);
            self.push(&mut next, object.extent).await?;
        }
        if is_tidy {
            next.swept = next.end;
        }
        failpoint::hit("tier.verified");
        self.commit(next).await
    }

    /// Records when the copy of a compacted stream begins.
    pub(crate) async fn begin(&self, now_ms: u64) -> Result<()> {
        self.commit(Manifest { began_ms: now_ms, ..(*self.manifest()).clone() }).await
    }

    /// Records that the offsets up to `until` are lost, so that readers get an error for them and uploads can continue.
    pub(crate) async fn append_hole(&self, until: u64, now_ms: u64) -> Result<()> {
        let mut next = Manifest { last: None, records_end: until, ..(*self.manifest()).clone() };
        let hole = Extent {
            end: until,
            newest_ms: now_ms,
            newest_event_ms: now_ms,
            commits: true,
            ..Extent::at(next.end)
        };
        self.push(&mut next, hole).await?;
        self.commit(next).await
    }

    /// Moves the start to `start`, which may be beyond the end. Call [`Archive::clean`] afterwards.
    pub(crate) async fn trim(&self, start: u64) -> Result<()> {
        let mut next = (*self.manifest()).clone();
        // The holes among the removed offsets stay until the next trim, so that the removed records can be counted.
        next.holes.retain(|hole| hole.end > next.start);
        while let Some(first) = next.drop_below(start) {
            let object = self.load(first).await;
            if first.level > 0 {
                next.unfold(&object?.entries);
                continue;
            }
            let mut rest = Extent::at(start);
            match object {
                Ok(object) => object.batches.iter().for_each(|batch| rest.add(batch)),
                Err(Error::Damaged { .. }) => {
                    rest = Extent { records: first.records.min(first.end - start), ..first.clone() }
                }
                Err(error) => return Err(error),
            }
            *first = Extent { name: first.name.clone(), crc32c: first.crc32c, base: start, ..rest };
        }
        self.commit(next).await
    }

    async fn push(&self, next: &mut Manifest, extent: Extent) -> Result<()> {
        next.push(extent);
        while let Some(entries) = next.take_full_index() {
            let (mut index, bytes) = (Extent::over(&entries), to_document(&entries));
            self.bucket.put_verified(&self.name(&mut index, &bytes), bytes).await?;
            next.push(index);
        }
        Ok(())
    }

    /// Gives a new object its name and checksum.
    fn name(&self, extent: &mut Extent, bytes: &[u8]) -> Path {
        extent.name = format!("{}-{:016x}.{}", sortable(extent.end), rand::random::<u64>(), extent.kind());
        extent.crc32c = crc32c::crc32c(bytes);
        self.path(&extent.name)
    }

    fn path(&self, name: &str) -> Path {
        self.dir.clone().join("data").join(name)
    }

    /// Stores a changed copy of a manifest as the next version.
    async fn commit(&self, mut next: Manifest) -> Result<()> {
        self.bucket.check_writes().await?;
        let base = self.manifest();
        if self.collected.get() == base.version {
            next.garbage.retain(|extent| !base.garbage.contains(extent));
        }
        // Without this check, a directory whose mount has gone would be started afresh.
        self.expect_version(next.version).await?;
        next.version += 1;
        assert!(next.is_sound(), "a manifest has no gaps");
        let (path, bytes) = (manifest_path(&self.dir, next.version), to_document(&next));
        self.bucket.put(&path, bytes.clone(), PutMode::Create).await?;
        failpoint::hit("tier.committed");
        match self.bucket.get(&path).await? {
            Some(stored) if stored == bytes => {}
            _ => return Err(Error::Overtaken),
        }
        // Creating a version also succeeds if it has been superseded and deleted.
        let stored = self.expect_version(next.version).await?;
        self.manifest.replace(Rc::new(next));
        let old = stored.iter().rev().skip(2).map(|version| manifest_path(&self.dir, *version));
        // The next commit tries again.
        if self.bucket.delete(old.collect()).await.is_ok() {
            self.oldest.set(base.version);
        }
        Ok(())
    }

    /// Returns the stored versions if `version` is the newest.
    async fn expect_version(&self, version: u64) -> Result<Vec<u64>> {
        let stored = versions(&self.bucket, &self.dir, self.oldest.get()).await?;
        match stored.last().cmp(&Some(&version)) {
            Ordering::Equal => Ok(stored),
            Ordering::Greater => Err(Error::Overtaken),
            Ordering::Less => Err(missing_manifest(&self.bucket, &self.dir)),
        }
    }

    /// The store's newest manifest, which must descend from the known one. It may list records that the shard lacks.
    async fn newest(&self) -> Result<Rc<Manifest>> {
        let known = self.manifest();
        let newest = Archive::open(&self.bucket, &self.cache, self.dir.clone()).await?;
        let newest =
            newest.map(|archive| archive.manifest()).filter(|manifest| manifest.descends_from(&known));
        newest.ok_or_else(|| missing_manifest(&self.bucket, &self.dir))
    }
}

/// The index and the error of an upload that has failed.
fn failure_of(joined: std::result::Result<(usize, Result<()>), JoinError>) -> Option<(usize, Error)> {
    let (index, result) = joined.expect("an upload does not panic");
    Some((index, result.err()?))
}

/// No batches if they are gone or damaged.
fn if_readable(page: Result<Vec<Batch>>) -> Result<Vec<Batch>> {
    match page {
        Err(Error::TooOld(_) | Error::Damaged { .. } | Error::LogDamaged { .. }) => Ok(Vec::new()),
        page => page,
    }
}

/// An object that is being filled.
struct Packed {
    extent: Extent,
    bytes: Vec<u8>,
    holes: Holes,
    last: Option<u32>,
    records_end: u64,
    needs_end: u64,
    /// Set if it follows other objects: when their copy began, or 0.
    continues_ms: Option<u64>,
}

impl Packed {
    fn at(base: u64, records_end: u64) -> Packed {
        Packed {
            extent: Extent::at(base),
            bytes: Vec::new(),
            holes: Holes::default(),
            last: None,
            records_end,
            needs_end: 0,
            continues_ms: None,
        }
    }

    fn add(&mut self, batch: &Batch) -> Result<()> {
        let (from, trace) = (Offset(self.extent.end), batch.trace().unwrap_or_default());
        if trace.purged_end > from && self.continues_ms.is_some_and(|began_ms| began_ms < trace.clean_ms) {
            return Err(Error::Conflict(
                "compaction has removed tombstones that this backup lacks, so it would bring deleted keys back; start a \
                 new backup with --name"
                    .into(),
            ));
        }
        // Compaction may have merged the batch with some that were copied before, and a repair's gap may cover those.
        let overlaps = self.continues_ms.is_some() && batch.head().base < from;
        let batch = &if overlaps { batch.suffix(from) } else { batch.clone() };
        self.extent.add(batch);
        self.holes.note(batch.head());
        self.bytes.extend_from_slice(batch.bytes());
        let records_end = match batch.head().kept {
            Some(_) => batch.record_refs().last().map(|record| record.offset.0 + 1),
            None => has_records(batch).then(|| batch.head().end().0),
        };
        self.records_end = records_end.unwrap_or(self.records_end);
        self.needs_end = self.needs_end.max(trace.needs_end.0);
        Ok(())
    }

    async fn fill(&mut self, source: &impl Source, until: u64, size: UploadSettings) -> Result<()> {
        self.bytes.reserve(size.buffer_bytes());
        while self.extent.end < until && self.bytes.len() < size.object_bytes {
            let from = self.extent.end;
            let batches = source(from..until).await?;
            for batch in &batches {
                if self.extent.end < until
                    && (batch.head().base.0..batch.head().end().0).contains(&self.extent.end)
                {
                    self.add(batch)?;
                }
            }
            let added = |batch: &&Batch| from < self.extent.end && batch.head().end().0 == self.extent.end;
            let Some(last) = batches.iter().rfind(added) else {
                return Err(Error::Unavailable(format!("the shard returned no batch at offset {from}")));
            };
            self.last = fingerprint(last, self.extent.end - 1);
        }
        Ok(())
    }
}

/// The error for a manifest that must exist.
pub(crate) fn missing_manifest(bucket: &Bucket, dir: &Path) -> Error {
    bucket.unavailable(format!(
        "the current manifest is missing from {dir}; check that every broker uses the same bucket, or has the same directory mounted"
    ))
}

fn manifest_path(dir: &Path, version: u64) -> Path {
    dir.clone().join("manifest").join(format!("{}.json", sortable(version)))
}

/// The versions of the stored manifests from `oldest` on, in order.
async fn versions(bucket: &Bucket, dir: &Path, oldest: u64) -> Result<Vec<u64>> {
    let after = if oldest == 0 { String::new() } else { sortable(oldest) };
    let names = bucket.list(&dir.clone().join("manifest"), &after).await?;
    Ok(names.iter().filter_map(|name| number_of(name)).collect())
}

async fn load(bucket: &Bucket, dir: &Path, version: u64) -> Result<Manifest> {
    let path = manifest_path(dir, version);
    let bytes: Bytes = bucket.get(&path).await?.ok_or(Error::Overtaken)?;
    let format = from_document::<serde_json::Value>(&bytes).and_then(|json| json.get("format")?.as_u64());
    if let Some(format) = format.filter(|format| *format > u64::from(FORMAT)) {
        return Err(bucket.unavailable(format!("{path} has format {format}; upgrade this broker")));
    }
    let manifest = from_document::<Manifest>(&bytes)
        .filter(|manifest| manifest.version == version && manifest.is_sound());
    manifest.ok_or_else(|| Error::Corrupt(bucket.describe(&path)))
}
