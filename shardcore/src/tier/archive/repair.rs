//! Finds damage in an archive, reads around it and replaces it. Scope: part of [`Archive`].
//! Invariants: a repair replaces only what cannot be read, and deletes no data object; the next [`Archive::clean`] does. That
//! must not run at the same time, because it would take a replacement for an orphan until it is committed.

use std::ops::Range;
use std::rc::Rc;

use felix_control::{BackupDamage, TIER_ITEMS_MAX, VerifyProgress};
use felix_datapath::logs::history::Filter;
use felix_logstore::checksum::Epoch;
use felix_logstore::holes::Holes;
use felix_logstore::id::Lineage;
use felix_logstore::record::{Batch, BatchHead, BatchKind, Encoder};
use felix_wire::id::{Generation, Offset};
use object_store::path::Path;
use tokio::time::Instant;

use super::read::decode;
use super::{APPEND_FOR, Archive, Packed, Source, load, versions};
use crate::tier::bucket::{Bucket, to_document};
use crate::tier::cache::Cache;
use crate::tier::error::{Error, Result};
use crate::tier::manifest::{Extent, Manifest, fingerprint, has_records, number_of, sortable};

/// An archive whose newest manifest may be unusable.
pub(crate) struct Salvaged {
    pub archive: Rc<Archive>,
    /// Why its manifest had to be rebuilt. The store does not have the rebuilt one.
    pub fault: Option<String>,
}

impl Salvaged {
    /// Opens an archive that should reach `until`. If its newest manifest is corrupt or gone, the one before it and the objects
    /// that follow take its place. `None` if there is no manifest.
    pub(crate) async fn open(
        bucket: &Rc<Bucket>,
        cache: &Rc<Cache>,
        dir: Path,
        until: u64,
    ) -> Result<Option<Salvaged>> {
        let (stored, mut corrupt) = (versions(bucket, &dir, 0).await?, None);
        let Some(&newest) = stored.last() else { return Ok(None) };
        for version in stored.into_iter().rev() {
            let mut manifest = match load(bucket, &dir, version).await {
                Err(Error::Corrupt(path)) => {
                    corrupt.get_or_insert(path);
                    continue;
                }
                manifest => Manifest { version: newest, ..manifest? },
            };
            let mut fault = corrupt.map(|path| format!("{path} is corrupt"));
            if manifest.end < until {
                fault.get_or_insert_with(|| {
                    format!("the newest manifest is missing from {}", bucket.describe(&dir))
                });
                add_unlisted(bucket, &dir.clone().join("data"), &mut manifest, until).await?;
            }
            return Ok(Some(Salvaged { archive: Archive::with(bucket, cache, dir, manifest), fault }));
        }
        Err(Error::Corrupt(corrupt.unwrap_or_default()))
    }

    /// Reads `offsets` for a few seconds.
    pub(crate) async fn verify(&self, offsets: Range<u64>) -> Result<VerifyProgress> {
        self.scan(offsets, false, async |_| Ok(None)).await
    }

    /// Also copies what is damaged from `source`, which must have the same records.
    pub(crate) async fn repair(&self, offsets: Range<u64>, source: &impl Source) -> Result<VerifyProgress> {
        if self.fault.is_some() {
            self.archive.commit((*self.archive.manifest()).clone()).await?;
        }
        self.scan(offsets, true, async |lost| self.archive.rewrite(lost, source).await).await
    }

    async fn scan(
        &self,
        offsets: Range<u64>,
        manifest_repaired: bool,
        rewrite: impl AsyncFn(Range<u64>) -> Result<Option<u64>>,
    ) -> Result<VerifyProgress> {
        let (archive, deadline) = (&self.archive, Instant::now() + *APPEND_FOR.start());
        let (mut next, mut damage) = (offsets.start, Vec::new());
        if let Some(problem) = self.fault.clone().filter(|_| next <= archive.manifest().start) {
            damage.push(BackupDamage { start: next, end: next, problem, repaired: manifest_repaired });
        }
        while next < offsets.end
            && (next == offsets.start || Instant::now() < deadline && damage.len() < TIER_ITEMS_MAX)
        {
            next = match archive.read(next..offsets.end, usize::MAX, Filter::All).await {
                Ok(page) => page.last().map_or(offsets.end, |last| last.head().end().0),
                // Retention has run in an offloaded history.
                Err(Error::TooOld(start)) => start,
                Err(Error::Damaged { offsets: lost, why: problem }) => {
                    let rewritten = rewrite(lost.clone()).await?;
                    let end = rewritten.unwrap_or(lost.end).min(offsets.end);
                    damage.push(BackupDamage { start: next, end, problem, repaired: rewritten.is_some() });
                    end
                }
                Err(error) => return Err(error),
            };
        }
        Ok(VerifyProgress { next: next.min(offsets.end), damage })
    }
}

impl Archive {
    /// Copies the first of the `lost` offsets again, and returns the end of the copy. `None` if the source lacks them too.
    async fn rewrite(&self, lost: Range<u64>, source: &impl Source) -> Result<Option<u64>> {
        let mut next = (*self.manifest()).clone();
        let mut object = Packed::at(lost.start, 0);
        match object.fill(source, lost.end, self.bucket.uploads.settings).await {
            Ok(()) if object.extent.end <= lost.end => {}
            Ok(()) | Err(Error::TooOld(_) | Error::Damaged { .. } | Error::LogDamaged { .. }) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
        let Packed { mut extent, bytes, holes, last, records_end, needs_end, .. } = object;
        next.needs_end = next.needs_end.max(needs_end);
        self.bucket.put_verified(&self.name(&mut extent, &bytes), bytes.into()).await?;
        let end = extent.end;
        if lost.start < next.end {
            // The rest of a damaged index is a hole until the following steps have filled it.
            let rest = Extent { end: lost.end, commits: true, ..Extent::at(end) };
            let parts = [extent, rest].into_iter().filter(|part| part.base < part.end).collect();
            self.replace(&mut next.extents, &lost, parts, &mut next.garbage).await?;
        } else {
            (next.last, next.records_end) = (last, records_end.max(next.records_end));
            next.add_holes(&holes);
            self.push(&mut next, extent).await?;
        }
        self.commit(next).await?;
        Ok(Some(end))
    }

    /// Puts `parts` in place of the damaged extent that covers `lost`, and writes the indexes above it again.
    async fn replace(
        &self,
        extents: &mut Vec<Extent>,
        lost: &Range<u64>,
        mut parts: Vec<Extent>,
        garbage: &mut Vec<Extent>,
    ) -> Result<()> {
        let at = extents.partition_point(|extent| extent.end <= lost.start);
        let old = extents.get(at).ok_or(Error::Overtaken)?.clone();
        match self.load(&old).await {
            Err(Error::Damaged { offsets, .. }) if offsets == *lost => {}
            Ok(index) if old.level > 0 => {
                let mut entries = index.entries.clone();
                Box::pin(self.replace(&mut entries, lost, parts, garbage)).await?;
                let (mut index, bytes) =
                    (Extent { level: old.level, ..Extent::over(&entries) }, to_document(&entries));
                self.bucket.put_verified(&self.name(&mut index, &bytes), bytes).await?;
                parts = vec![index];
            }
            Ok(_) | Err(Error::Damaged { .. }) => return Err(Error::Overtaken),
            Err(error) => return Err(error),
        }
        extents.splice(at..=at, parts);
        // At level 0 an index is deleted without its entries.
        garbage.push(Extent { level: 0, ..old });
        Ok(())
    }
}

/// Lists the sound objects that follow the manifest, up to `until`. Offsets that none of them has become holes.
async fn add_unlisted(bucket: &Bucket, dir: &Path, manifest: &mut Manifest, until: u64) -> Result<()> {
    for name in bucket.list(dir, &sortable(manifest.end)).await? {
        let follows = |end: &u64| *end > manifest.end && manifest.end < until && name.ends_with(".batches");
        let Some(end) = number_of(&name).filter(follows) else { continue };
        let bytes = bucket.get(&dir.clone().join(&*name)).await?.unwrap_or_default();
        // Each batch has its own checksum.
        let found = Extent { name, crc32c: crc32c::crc32c(&bytes), ..Extent::at(end) };
        let Some(object) = decode(&found, &bytes) else { continue };
        let base = object.batches.first().map_or(end, |first| first.head().base.0).max(manifest.end);
        if base > manifest.end {
            manifest.push(Extent { end: base, commits: true, ..Extent::at(manifest.end) });
        }
        let (mut extent, mut holes) = (Extent { base, end: base, ..found }, Holes::default());
        for batch in &object.batches {
            extent.add(batch);
            holes.note(batch.head());
            manifest.records_end = if has_records(batch) { extent.end } else { manifest.records_end };
        }
        manifest.last = object.batches.last().and_then(|last| fingerprint(last, end - 1));
        manifest.add_holes(&holes.within(Offset(base)..Offset(end)).collect());
        manifest.push(extent);
    }
    Ok(())
}

/// A batch without records for the first of `offsets`, like those that a repair leaves in a log.
pub(crate) fn gap(offsets: Range<u64>) -> Batch {
    let head = BatchHead {
        kind: BatchKind::Skip,
        base: Offset(offsets.start),
        count: u32::try_from(offsets.end - offsets.start).unwrap_or(u32::MAX),
        generation: Generation(0),
        lineage: Lineage(0),
        durable_end: Offset(offsets.start),
        timestamp_ms: 0,
        producer: None,
        annotated: false,
        kept: None,
    };
    Encoder::new(head, Epoch(1), 0).finish()
}
